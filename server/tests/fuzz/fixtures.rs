//! A small in-memory cluster, built with only admission and the state machine.

use fairlead_proto::internal::v1::{Command, Entry, InitCluster, SetMachineVersion, command};
use fairlead_proto::v1::{Object, WriteOptions};
use fairlead_server::api::admission::{self, RandomValues};
use fairlead_server::machine::{MACHINE_VERSION, Snapshot};
use serde_json::{Value, json};

/// Returns a cluster with the default address and port ranges, and the namespaces `default`, `kube-system` and `shop`.
pub fn new_cluster() -> Snapshot {
    let mut snapshot = Snapshot::default();
    let init = InitCluster {
        cluster_id: "cluster".into(),
        service_cidr: "10.96.0.0/12".into(),
        node_port_first: 30_000,
        node_port_last: 32_767,
        uids: vec!["uid-default".into(), "uid-kube-system".into()],
        machine_version: 0,
    };
    apply_command(&mut snapshot, command::Kind::InitCluster(init));
    apply_command(&mut snapshot, command::Kind::SetMachineVersion(SetMachineVersion { version: MACHINE_VERSION }));
    create(&mut snapshot, json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}));
    snapshot
}

/// Applies a command one second after the previous one, and asserts that it is accepted.
pub fn apply_command(snapshot: &mut Snapshot, kind: command::Kind) {
    let at_ms = snapshot.state.at_ms().max(1_700_000_000_000) + 1000;
    let applied = snapshot.apply(Entry { at_ms, command: Some(Command { kind: Some(kind) }), ..Entry::default() });
    assert!(applied.outcome.rejection.is_none(), "{:?}", applied.outcome.rejection);
}

/// Creates an object, and asserts that it is accepted.
pub fn create(snapshot: &mut Snapshot, manifest: Value) {
    let admitted = admission::decode_value(manifest, &WriteOptions::default()).unwrap();
    let put = admission::create(&admitted, fixed_random_values()).unwrap();
    apply_command(snapshot, command::Kind::Put(put));
}

/// Returns the fixed UID and name suffix that every new object gets.
pub fn fixed_random_values() -> RandomValues {
    RandomValues { uid: "0b7e1c1e-6d5d-4a70-9d3c-0a3a3f2b9c11".into(), suffix: "x7k2p".into() }
}

/// Runs a manifest through admission as a new object. Returns `None` if it is rejected.
pub fn admit_manifest(manifest: Value) -> Option<Object> {
    let admitted = admission::decode_value(manifest, &WriteOptions::default()).ok()?;
    admission::create(&admitted, fixed_random_values()).ok()?.object.map(|object| *object)
}
