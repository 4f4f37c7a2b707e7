//! Node leases as Kubernetes `Lease` objects. Heartbeats are held only in the servers' memory, so the objects are
//! synthesized from each node's last heartbeat. Pure.

use crate::kube::read::SyntheticList;
use crate::machine::Snapshot;
use fairlead_kube::table::TableKind;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{Kind, NodeProgress};
use serde_json::json;

/// The namespace in which Kubernetes stores node leases.
pub(super) const NAMESPACE: &str = "kube-node-lease";
/// Kubernetes' default node lease duration.
const DURATION_SECONDS: u32 = 40;

/// Returns one `Lease` for each node, unless a client has stored one under the same name.
#[must_use]
pub fn synthesize(snapshot: &Snapshot, nodes: &[NodeProgress], now_ms: u64) -> SyntheticList {
    let revision = snapshot.state.revision();
    let lease = |node: &NodeProgress| {
        let renewed = now_ms.saturating_sub(node.silent_ms);
        let instant = i64::try_from(renewed).ok().and_then(|instant| jiff::Timestamp::from_millisecond(instant).ok());
        let renewed = instant.map(|instant| format!("{instant:.6}")).unwrap_or_default();
        json!({
            "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "metadata": {"name": node.name, "namespace": NAMESPACE, "resourceVersion": revision.to_string()},
            "spec": {"holderIdentity": node.name, "leaseDurationSeconds": DURATION_SECONDS, "renewTime": renewed},
        })
    };
    let nodes = nodes.iter().filter(|node| !snapshot.state.has(&Key::new(Kind::Lease, NAMESPACE, &node.name)));
    SyntheticList { items: nodes.map(lease).collect(), revision, table: TableKind::Lease }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::World;

    #[test]
    fn renew_time_is_last_heartbeat() {
        let nodes = [NodeProgress { name: "n1".into(), silent_ms: 1_500, ..NodeProgress::default() }];
        let leases = synthesize(&World::new().snapshot, &nodes, 1_800_000_001_500);
        assert_eq!(leases.items[0]["spec"]["renewTime"], "2027-01-15T08:00:00.000000Z");
        assert_eq!(leases.items[0]["metadata"]["namespace"], "kube-node-lease");
    }
}
