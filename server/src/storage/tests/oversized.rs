//! A data directory in which an older binary has stored an oversized Service.

use super::*;
use crate::machine::Snapshot;
use fairlead_proto::internal::v1::{StateMeta, StateRecord, StoredEvent, state_record};
use fairlead_proto::v1::{Endpoint, EndpointPort, Endpoints, Object};
use prost::Message as _;

#[tokio::test(flavor = "multi_thread")]
async fn opens_without_the_ports_and_the_history() {
    let ports = vec![EndpointPort { port: 1, ..EndpointPort::default() }; 2_000];
    let endpoint = |index| Endpoint { pod_name: format!("p{index:03}"), ports: ports.clone(), ..Endpoint::default() };
    let metadata = Some(ObjectMeta { name: "media".into(), namespace: "default".into(), ..ObjectMeta::default() });
    let endpoints = (0..501).map(endpoint).collect();
    let object = Object::from(Endpoints { metadata, endpoints, derived: true, large: true, ..Endpoints::default() });
    let (key, mut writes) = (object.key(), objects::writes_for(0, &object));
    let meta = StateMeta { format_version: 2, machine_version: 12, revision: 1, ..StateMeta::default() };
    let records =
        [state_record::Kind::Meta(StateMeta { compacted: 1, ..meta.clone() }), state_record::Kind::Object(object)];
    let stored = Snapshot::from_records(records.map(|kind| StateRecord { kind: Some(kind) })).unwrap();
    let put = |key, value| (keys::STATE, key, Some(value));
    writes.extend([
        put(keys::state(0, keys::tag::META, &[]), meta.encode_to_vec()),
        put(keys::state(0, keys::tag::DIGEST, &[]), stored.state.digest_hex().into_bytes()),
        put(keys::events(0, 1), StoredEvent { revision: 1, ..StoredEvent::default() }.encode_to_vec()),
    ]);
    let mut node = TestStorage::new();
    node.storage().writer.write(writes, None, false).await.unwrap();
    for _ in 0..2 {
        let published = node.reopen().machine.subscribe().0.borrow().clone();
        let object = published.snapshot.state.get(&key).unwrap();
        let endpoints = &object.as_endpoints().unwrap().endpoints;
        assert!(endpoints.len() == 501 && endpoints.iter().all(|endpoint| endpoint.ports.is_empty()));
        assert_eq!(published.snapshot.history.compacted(), 1);
    }
}
