//! Commits the expiry of a node's lease, for the leader's failure detector and for agents that leave.

use crate::raft::proposer::Proposer;
use fairlead_proto::internal::v1::{ExpireNode, NodeOutage, command};
use fairlead_proto::v1::WriteEffect;

/// Proposes an expiry and counts it. Returns the revision that includes it, or `None` if it may not have been applied.
pub(crate) async fn commit(proposer: &Proposer, expiry: ExpireNode) -> Option<u64> {
    let outage = outage_label(expiry.outage());
    let (effect, revision) = commit_uncounted(proposer, expiry).await?;
    if effect != WriteEffect::Unchanged {
        metrics::counter!("fairlead_node_lease_expiries_total", "outage" => outage).increment(1);
    }
    Some(revision)
}

/// Like [`commit`], for a command that confirms an earlier expiry. Also returns its effect.
pub(crate) async fn commit_uncounted(proposer: &Proposer, expiry: ExpireNode) -> Option<(WriteEffect, u64)> {
    let (node, outage) = (expiry.node.clone(), outage_label(expiry.outage()));
    let outcome = match proposer.propose(command::Kind::ExpireNode(expiry)).await {
        Ok(outcome) => outcome,
        Err(error) => {
            tracing::warn!(node, outage, %error, "failed to commit a lease expiry");
            return None;
        }
    };
    if let Some(rejection) = &outcome.rejection {
        tracing::warn!(node, outage, rejection = rejection.message, "lease expiry rejected");
        return None;
    }
    Some((outcome.effect(), outcome.revision))
}

fn outage_label(outage: NodeOutage) -> &'static str {
    match outage {
        NodeOutage::Lost => "lost",
        NodeOutage::AgentSilent => "agent-silent",
        NodeOutage::HostUnreachable => "host-unreachable",
        NodeOutage::Shutdown => "shutdown",
    }
}
