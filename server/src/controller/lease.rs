//! Expires node leases. Heartbeats stay in the leader's memory; only lease transitions go through the Raft log.
//!
//! A new leader gives every node a full grace period. If most nodes stop sending heartbeats at once, the fault is more
//! likely on the servers' side, so no lease expires and an alarm is raised. Nodes that stop at the same moment sent
//! their last heartbeats at different times, so that check counts every node that has missed some heartbeats, not only
//! those whose grace period is over.
//!
//! [`evaluate_leases`] is pure. `failure_detector` applies the same rules, and adds host checks to them.

use crate::controller::failure_detector::FailureDetection;
use crate::raft::Consensus;
use crate::raft::proposer::Proposer;
use crate::runtime::alarms;
use crate::sync::node_progress::{AgentStatus, ProgressTable};
use fairlead_proto::internal::v1::LeaseEpoch;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

#[doc(hidden)]
pub use crate::compat::controller::lease::*;

/// If more than this fraction of the live nodes is silent, no leases are expired.
const MASS_FAILURE_FRACTION: f64 = 0.55;
/// Fraction of its grace period after which a node counts as silent for the mass failure check. A node sends several
/// heartbeats per grace period.
const MISSED_GRACE_FRACTION: f64 = 0.5;
/// Minimum number of live nodes for the mass failure check. A fraction of fewer nodes is not meaningful.
const MASS_FAILURE_MIN_NODES: usize = 3;

/// The result of evaluating the leases.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LeaseDecision {
    /// The leases to expire.
    pub expire: Vec<LeaseEpoch>,
    /// The silent nodes, if there are so many that expiry is suspended. Empty otherwise.
    pub frozen: Vec<String>,
}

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

/// Like [`evaluate_leases`], given each lease with the time for which its node has been silent.
pub(super) fn evaluate_silences(silences: &[(&LeaseEpoch, Duration)]) -> LeaseDecision {
    let overdue = silences.iter().filter(|(lease, silence)| *silence > grace_period(lease));
    let overdue: Vec<LeaseEpoch> = overdue.map(|(lease, _)| (*lease).clone()).collect();
    let missed = silences.iter().filter(|(lease, silence)| has_missed_heartbeats(lease, *silence));
    if !overdue.is_empty() && is_mass_failure(missed.clone().count(), silences.len()) {
        return LeaseDecision { expire: Vec::new(), frozen: missed.map(|(lease, _)| lease.node.clone()).collect() };
    }
    LeaseDecision { expire: overdue, frozen: Vec::new() }
}

/// Returns how long the lease's node may be silent.
pub(super) fn grace_period(lease: &LeaseEpoch) -> Duration {
    Duration::from_secs(u64::from(lease.grace_seconds.max(1)))
}

/// Returns whether a node has been silent for long enough to count in the mass failure check.
pub(super) fn has_missed_heartbeats(lease: &LeaseEpoch, silence: Duration) -> bool {
    silence > grace_period(lease).mul_f64(MISSED_GRACE_FRACTION)
}

/// Returns whether so many of `total` nodes are missing that the fault is more likely on the servers' side.
#[allow(clippy::cast_precision_loss, reason = "node counts are at most in the thousands")]
pub(super) fn is_mass_failure(missing: usize, total: usize) -> bool {
    total >= MASS_FAILURE_MIN_NODES && missing as f64 / total as f64 > MASS_FAILURE_FRACTION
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

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(node: &str) -> LeaseEpoch {
        LeaseEpoch { node: node.into(), epoch: 1, grace_seconds: 5, ..LeaseEpoch::default() }
    }

    fn heartbeat_at(ago: u64, now: Instant) -> AgentStatus {
        AgentStatus {
            acknowledged: 0,
            mode: String::new(),
            error: String::new(),
            version: String::new(),
            metrics: String::new(),
            certificate_ends_s: 0,
            grace: Duration::from_secs(5),
            heard: now - Duration::from_secs(ago),
            workloads: None,
            run: String::new(),
            address: String::new(),
            server: "n1".into(),
        }
    }

    #[test]
    fn expires_single_silent_node_but_freezes_on_mass_failure() {
        let now = Instant::now() + Duration::from_secs(1_000);
        let leases = [lease("a"), lease("b"), lease("c")];
        let long = Duration::from_secs(100);
        let heartbeats = |ages: [u64; 3]| {
            ["a", "b", "c"]
                .into_iter()
                .zip(ages)
                .map(|(node, age)| (node.to_owned(), heartbeat_at(age, now)))
                .collect::<HashMap<_, _>>()
        };
        let one_silent = evaluate_leases(&leases, &heartbeats([1, 6, 1]), now, long);
        assert_eq!(one_silent.expire.iter().map(|lease| lease.node.as_str()).collect::<Vec<_>>(), ["b"]);
        let most_silent = evaluate_leases(&leases, &heartbeats([1, 6, 6]), now, long);
        assert_eq!((most_silent.expire.len(), most_silent.frozen), (0, vec!["b".to_owned(), "c".to_owned()]));
        // All nodes stopped at once, but their last heartbeats are spread over one heartbeat interval.
        let all_silent = evaluate_leases(&leases, &heartbeats([4, 6, 5]), now, long);
        assert_eq!((all_silent.expire.len(), all_silent.frozen.len()), (0, 3));
        assert_eq!(
            evaluate_leases(&leases, &heartbeats([4, 5, 5]), now, long),
            LeaseDecision::default(),
            "no grace period has ended"
        );
    }

    #[test]
    fn new_leader_gives_every_node_a_full_grace_period() {
        let now = Instant::now() + Duration::from_secs(1_000);
        let heartbeats = HashMap::from([("a".to_owned(), heartbeat_at(60, now))]);
        assert_eq!(evaluate_leases(&[lease("a")], &heartbeats, now, Duration::from_secs(4)), LeaseDecision::default());
        assert_eq!(
            evaluate_leases(&[lease("a")], &HashMap::new(), now, Duration::from_secs(4)),
            LeaseDecision::default()
        );
        assert_eq!(
            evaluate_leases(&[lease("a")], &HashMap::new(), now, Duration::from_secs(6)).expire.len(),
            1,
            "the node never sent a heartbeat"
        );
    }
}
