//! The servers' part in path probes: they choose the nodes that a node tests on demand, and pass one node's report
//! about another to that node. Neither needs a leader.

use crate::machine::State;
use crate::sync::session::Sessions;
use fairlead_proto::v1::{DataplaneQuery, DataplaneRequest, PathReport};
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;

/// Number of other nodes whose NodePorts and LoadBalancer addresses a node tests on demand.
const PEERS: usize = 2;
/// Timeout for passing a report on. The observer repeats it for as long as it holds.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The live nodes, ordered by name.
pub(crate) struct Ring(Vec<String>);

impl Ring {
    pub(crate) fn new(state: &State) -> Self {
        Self(state.leases().filter(|lease| !lease.expired).map(|lease| lease.node).collect())
    }

    /// Returns the nodes that follow `node`, so that every live node is tested by as many as it tests.
    pub(crate) fn peers_of(&self, node: &str) -> Vec<String> {
        let (before, after) = self.0.split_at(self.0.partition_point(|name| name.as_str() <= node));
        after.iter().chain(before).filter(|name| *name != node).take(PEERS).cloned().collect()
    }
}

/// Returns true if a report is about another node, which is live and whose agent understands it.
pub(super) fn is_deliverable(state: &State, report: &PathReport) -> bool {
    report.node != report.observer
        && state.is_live(&report.node)
        && state.failover_support(&report.node).is_some_and(|support| support.takeover)
}

/// Passes a report to its node. Every member gets it, because only the leader knows which one holds the node's stream,
/// and a stream on this member may be one that the node has abandoned.
pub(super) async fn deliver(sessions: Arc<Sessions>, report: PathReport) {
    let consensus = &sessions.consensus;
    let own_id = consensus.status().id;
    let others = consensus.members().into_iter().filter(|member| member.id != own_id);
    let requests = others.map(|member| {
        let request =
            DataplaneRequest { node: report.node.clone(), path_report: Some(report.clone()), ..Default::default() };
        async move { consensus.peer_client(member.id).await.ok()?.dataplane(request).await.ok() }
    });
    let deliveries = futures::future::join(deliver_locally(&sessions, &report), join_all(requests));
    let _ = tokio::time::timeout(DELIVERY_TIMEOUT, deliveries).await;
}

/// Passes a report to its node if that is connected to this member.
pub(crate) async fn deliver_locally(sessions: &Sessions, report: &PathReport) {
    let query = DataplaneQuery { path_report: Some(report.clone()), ..DataplaneQuery::default() };
    let _ = tokio::time::timeout(DELIVERY_TIMEOUT, sessions.links.query_dataplane(&report.node, query)).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::World;

    #[test]
    fn peers_are_the_next_live_nodes() {
        let mut world = World::newest();
        let peers = |world: &World, node| Ring::new(world.state()).peers_of(node).join(",");
        world.node_up("b", "192.0.2.2");
        assert_eq!(peers(&world, "b"), "");
        world.node_up("d", "192.0.2.4");
        assert_eq!([peers(&world, "b"), peers(&world, "d")], ["d", "b"]);
        for (node, address) in [("a", "192.0.2.1"), ("c", "192.0.2.3"), ("e", "192.0.2.5")] {
            world.node_up(node, address);
        }
        world.expire("c");
        assert_eq!(["a", "b", "c", "d", "e"].map(|node| peers(&world, node)), ["b,d", "d,e", "d,e", "e,a", "a,b"]);
    }
}
