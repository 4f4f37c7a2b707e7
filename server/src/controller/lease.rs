//! Expires node leases. Heartbeats stay in the leader's memory; only lease transitions go through the Raft log.
//!
//! A new leader gives every node a full grace period. If most nodes stop sending heartbeats at once, the fault is more
//! likely on the servers' side, so no lease expires and an alarm is raised. Nodes that stop at the same moment sent
//! their last heartbeats at different times, so that check counts every node that has missed some heartbeats, not only
//! those whose grace period is over.
//!
//! [`evaluate_leases`] is pure.

use crate::raft::Consensus;
use crate::raft::proposer::Proposer;
use crate::runtime::alarms;
use crate::sync::node_progress::{AgentStatus, ProgressTable};
use fairlead_proto::internal::v1::{ExpireNode, LeaseEpoch, command};
use fairlead_proto::mutant::{self, Mutant};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

#[doc(hidden)]
pub use crate::compat::controller::lease::*;

/// How often leases are evaluated.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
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
    let live: Vec<_> = leases.iter().filter(|lease| !lease.expired).collect();
    let silent_for = |fraction: f64| {
        let silent = live.iter().filter(move |lease| {
            let grace = Duration::from_secs(u64::from(lease.grace_seconds.max(1)));
            let since_heartbeat =
                heartbeats.get(&lease.node).map(|heartbeat| now.saturating_duration_since(heartbeat.heard));
            since_heartbeat.map_or(leader_for, |silence| silence.min(leader_for)) > grace.mul_f64(fraction)
        });
        silent.map(|lease| (*lease).clone()).collect::<Vec<_>>()
    };
    let (silent, missed) = (silent_for(1.0), silent_for(MISSED_GRACE_FRACTION));
    #[allow(clippy::cast_precision_loss, reason = "node counts are at most in the thousands")]
    let silent_fraction = missed.len() as f64 / live.len().max(1) as f64;
    if !silent.is_empty() && live.len() >= MASS_FAILURE_MIN_NODES && silent_fraction > MASS_FAILURE_FRACTION {
        return LeaseDecision { expire: Vec::new(), frozen: missed.into_iter().map(|lease| lease.node).collect() };
    }
    LeaseDecision { expire: silent, frozen: Vec::new() }
}

/// Expires the leases of silent nodes while this server is the leader.
pub async fn expire_leases(
    consensus: Consensus,
    proposer: Proposer,
    progress: Arc<ProgressTable>,
    alarms: Arc<alarms::Alarms>,
    cancel: CancellationToken,
) {
    let mut leader_since: Option<Instant> = None;
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = cancel.cancelled() => return,
            _ = tick.tick() => {}
        }
        if !consensus.is_leader() {
            if leader_since.take().is_some() {
                progress.clear();
                alarms.set("mass-failure", None);
                alarms.set("twins", None);
            }
            continue;
        }
        let now = Instant::now();
        let since = *leader_since.get_or_insert_with(|| {
            progress.start_leading(now);
            now
        });
        let leases: Vec<LeaseEpoch> = consensus.local_snapshot().state.leases().collect();
        let grants_fresh_grace = !mutant::is_on(Mutant::NoFreshGrace);
        let leader_for = if grants_fresh_grace { now.saturating_duration_since(since) } else { Duration::MAX };
        let decision = progress.with_statuses(|heartbeats| evaluate_leases(&leases, heartbeats, now, leader_for));
        let alarm = (!decision.frozen.is_empty()).then(|| {
            format!(
                "{} of {} nodes stopped sending heartbeats at the same time, so endpoint removal is frozen \
                     until most of them return; check the network between the servers and these nodes: {}",
                decision.frozen.len(),
                leases.iter().filter(|lease| !lease.expired).count(),
                decision.frozen.join(", ")
            )
        });
        alarms.set("mass-failure", alarm);
        alarms.set("twins", progress.duplicate_agents_alarm());
        for lease in decision.expire {
            tracing::warn!(
                node = lease.node,
                grace_s = lease.grace_seconds,
                "node missed its heartbeats; expiring its lease and removing its pods from the endpoints"
            );
            let command =
                command::Kind::ExpireNode(ExpireNode { node: lease.node.clone(), observed_lease: lease.epoch });
            if let Err(error) = proposer.propose(command).await {
                tracing::warn!(node = lease.node, %error, "failed to commit a lease expiry; will re-evaluate");
            }
        }
    }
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
