//! The rules by which `failure_detector` expires node leases. Pure.
//!
//! Heartbeats stay in the leader's memory; only lease transitions go through the Raft log.
//!
//! A new leader gives every node a full grace period. If most nodes stop sending heartbeats at once, the fault is more
//! likely on the servers' side, so no lease expires and an alarm is raised. Nodes that stop at the same moment sent
//! their last heartbeats at different times, so that check counts every node that has missed some heartbeats, not only
//! those whose grace period is over.

use fairlead_proto::internal::v1::LeaseEpoch;
use std::time::Duration;

#[cfg(not(without_compat))]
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

/// Decides which leases to expire, given each with the time for which its node has been silent.
pub(crate) fn evaluate_silences(silences: &[(&LeaseEpoch, Duration)]) -> LeaseDecision {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expires_single_silent_node_but_freezes_on_mass_failure() {
        let lease = |node: &str| LeaseEpoch { node: node.into(), epoch: 1, grace_seconds: 5, ..LeaseEpoch::default() };
        let leases = ["a", "b", "c"].map(lease);
        let evaluate = |silent_s: [u64; 3]| {
            evaluate_silences(&leases.iter().zip(silent_s.map(Duration::from_secs)).collect::<Vec<_>>())
        };
        assert_eq!(evaluate([1, 6, 1]), LeaseDecision { expire: vec![lease("b")], frozen: Vec::new() });
        assert_eq!(evaluate([1, 6, 6]), LeaseDecision { expire: Vec::new(), frozen: vec!["b".into(), "c".into()] });
        // All nodes stopped at once, but their last heartbeats are spread over one heartbeat interval.
        let all_silent = evaluate([4, 6, 5]);
        assert_eq!((all_silent.expire.len(), all_silent.frozen.len()), (0, 3));
        assert_eq!(evaluate([4, 5, 5]), LeaseDecision::default(), "no grace period has ended");
    }
}
