//! The released lease controller, which checks no hosts. `controller::failure_detector` has replaced it.

use crate::controller::failure_detector::FailureDetection;
use crate::controller::lease::{LeaseDecision, evaluate_silences};
use crate::raft::Consensus;
use crate::raft::proposer::Proposer;
use crate::runtime::alarms;
use crate::sync::node_progress::{AgentStatus, ProgressTable};
use fairlead_proto::internal::v1::LeaseEpoch;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Decides which unexpired leases to expire.
///
/// `leader_for` is how long this server has been the leader. A node never counts as silent for longer than that, and a
/// node without any heartbeat counts as silent for exactly that long.
#[must_use]
pub fn evaluate_leases(
    leases: &[LeaseEpoch],
    heartbeats: &HashMap<String, AgentStatus>,
    now: Instant,
    leader_for: Duration,
) -> LeaseDecision {
    let silences = leases.iter().filter(|lease| !lease.expired).map(|lease| {
        let since_heartbeat = heartbeats.get(&lease.node).map(|status| now.saturating_duration_since(status.heard));
        (lease, since_heartbeat.map_or(leader_for, |silence| silence.min(leader_for)))
    });
    evaluate_silences(&silences.collect::<Vec<_>>())
}

/// Expires the leases of silent nodes while this server is the leader, without checking their hosts.
pub async fn expire_leases(
    consensus: Consensus,
    proposer: Proposer,
    progress: Arc<ProgressTable>,
    alarms: Arc<alarms::Alarms>,
    cancel: CancellationToken,
) {
    let (checker, keep_endpoints) = (None, Duration::ZERO);
    FailureDetection { consensus, proposer, progress, alarms, checker, keep_endpoints, is_single_host: true }
        .run(cancel)
        .await;
}
