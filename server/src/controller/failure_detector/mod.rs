//! Failure detection on the leader: tells a dead host from a stopped agent, and expires the node's lease accordingly.
//!
//! `detector` decides, with one `record` per node. `checker` runs the checks that it asks for, on the `targets` of a
//! node, and `check` turns their observations into a verdict. `contact` and `own_host` tell whether the leader itself
//! is cut off. This file connects them to Raft and the clock.

mod check;
mod checker;
mod contact;
mod detector;
mod own_host;
mod record;
mod support;
mod targets;

pub(crate) use checker::Checker;

use crate::failover_timers::leader::TICK_INTERVAL;
use crate::machine::version::{FAILOVER_VERSION, FALLBACKS_VERSION};
use crate::raft::Consensus;
use crate::raft::proposer::Proposer;
use crate::runtime::alarms::Alarms;
use crate::runtime::beat;
use crate::sync::expiry;
use crate::sync::node_progress::ProgressTable;
use check::{Check, CheckResult, Verdict};
use detector::{Decision, Detector, Expiry};
use fairlead_proto::tasks::output_or_log;
use own_host::OwnHost;
use record::{Cause, NodeFacts};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// How long after its grace period a silent node's endpoints stay in service by default.
pub(crate) const DEFAULT_KEEP_ENDPOINTS: Duration = Duration::from_secs(15 * 60);
/// Minimum interval between evaluations, so that a flood of inputs is batched.
const MIN_INTERVAL: Duration = Duration::from_millis(5);
/// In a large cluster or on an overloaded host, that interval grows to this many times the duration of an evaluation.
const PAUSE_FACTOR: u32 = 10;
/// The longest such interval.
const MAX_INTERVAL: Duration = Duration::from_millis(50);
/// Other members count as responding if a quorum has acknowledged the leader within this time.
const PEER_WINDOW: Duration = Duration::from_secs(2);

/// The task that detects failed nodes while this server is the leader.
pub(crate) struct FailureDetection {
    pub(crate) consensus: Consensus,
    pub(crate) proposer: Proposer,
    /// The heartbeats of all nodes.
    pub(crate) progress: Arc<ProgressTable>,
    pub(crate) alarms: Arc<Alarms>,
    /// `None` if only leases decide.
    pub(crate) checker: Option<Checker>,
    pub(crate) keep_endpoints: Duration,
    /// Whether all nodes run on this host, so that the leader cannot be cut off from them.
    pub(crate) is_single_host: bool,
}

/// The state of one term as the leader. Dropping it cancels its checks and proposals.
struct Leadership {
    term: u64,
    detector: Detector,
    own_host: OwnHost,
    tasks: JoinSet<Finished>,
}

/// A check or an expiry of the named node that has ended.
enum Finished {
    Check(String, CheckResult),
    Expiry(String),
}

impl FailureDetection {
    /// Runs until cancelled.
    pub(crate) async fn run(self, cancel: CancellationToken) {
        let mut leadership: Option<Leadership> = None;
        let mut tick = beat::Ticker::new(TICK_INTERVAL);
        loop {
            let finished = tokio::select! {
                () = cancel.cancelled() => return,
                () = tick.tick() => None,
                Some(()) = async { self.checker.as_ref()?.sessions.suspicions.received.pushed().await; Some(()) } => None,
                Some(finished) = async { leadership.as_mut()?.tasks.join_next().await } => {
                    output_or_log("failure detection", finished)
                }
            };
            if !self.consensus.is_leader() {
                if leadership.take().is_some() {
                    self.progress.clear();
                    self.alarms.set("mass-failure", None);
                    self.alarms.set("twins", None);
                }
                continue;
            }
            let (status, now) = (self.consensus.status(), Instant::now());
            let was_replaced = leadership.take_if(|leadership| leadership.term != status.term).is_some();
            let current = leadership.get_or_insert_with(|| {
                self.progress.start_leading(now);
                let detector = Detector::new(now, self.keep_endpoints);
                Leadership { term: status.term, detector, own_host: OwnHost::default(), tasks: JoinSet::new() }
            });
            self.evaluate(current, finished.filter(|_| !was_replaced), &status.name, now);
            tokio::time::sleep((now.elapsed() * PAUSE_FACTOR).clamp(MIN_INTERVAL, MAX_INTERVAL)).await;
        }
    }

    /// Passes all inputs to the detector and carries out its decision.
    fn evaluate(&self, leadership: &mut Leadership, first: Option<Finished>, server: &str, now: Instant) {
        let Leadership { detector, own_host, tasks, .. } = leadership;
        // Collected before the state is read, so that the state includes the expiries that have ended.
        let mut finished = Vec::from_iter(first);
        while let Some(joined) = tasks.try_join_next() {
            finished.extend(output_or_log("failure detection", joined));
        }
        let has_peers = self.consensus.is_leader_with_quorum(PEER_WINDOW) && self.consensus.members().len() > 1;
        let state = &self.consensus.local_snapshot().state;
        detector.patience = Duration::from_secs(state.failover_patience_seconds().into());
        detector.awaits_death = state.machine_version() >= FALLBACKS_VERSION;
        detector.observe(now, self.node_facts(server, own_host), has_peers);
        for task in finished {
            match task {
                Finished::Check(node, result) => detector.finish_check(&node, result),
                Finished::Expiry(node) => detector.finish_expiry(&node),
            }
        }
        for entry in self.checker.iter().flat_map(|checker| checker.sessions.suspicions.received.take(now)) {
            let rtt = Duration::from_millis(entry.suspicion.rtt_ms.into());
            detector.suspect(&entry.reporter, &entry.suspicion.node, rtt);
        }
        let decision = detector.decide();
        self.alarms.set("mass-failure", mass_failure_alarm(&decision));
        self.alarms.set("twins", self.progress.duplicate_agents_alarm());
        for expiry in decision.expiries {
            tasks.spawn(expire(self.proposer.clone(), expiry));
        }
        let Some(checker) = &self.checker else { return };
        for check in decision.checks {
            tasks.spawn(run_check(checker.clone(), check));
        }
    }

    fn node_facts(&self, server: &str, own_host: &mut OwnHost) -> Vec<NodeFacts> {
        let state = &self.consensus.local_snapshot().state;
        let is_enabled = self.checker.is_some() && state.machine_version() >= FAILOVER_VERSION;
        let facts = state.leases().map(|lease| {
            let node = state.node(&lease.node);
            let host_checks = is_enabled && node.is_some_and(support::has_host_checks);
            let owns_addresses = host_checks && state.owns_addresses(&lease.node);
            let announces_addresses = owns_addresses || (host_checks && state.routes_addresses(&lease.node));
            let shares_host = self.is_single_host || node.is_some_and(|node| own_host.runs(node));
            NodeFacts {
                lease,
                heard: None,
                host_checks,
                owns_addresses,
                announces_addresses,
                shares_host,
                is_local: false,
            }
        });
        let mut facts: Vec<NodeFacts> = facts.collect();
        self.progress.with_statuses(|statuses| {
            for node in &mut facts {
                if let Some(status) = statuses.get(&node.lease.node) {
                    (node.heard, node.is_local) = (Some(status.heard), status.server == server);
                }
            }
        });
        facts
    }
}

async fn run_check(checker: Checker, check: Check) -> Finished {
    let result = checker.run(&check).await;
    // Most suspicions end by themselves. One that is repeated after its refutation may be due to a firewall.
    if check.is_disputed && matches!(result.verdict, Verdict::AgentAnswered | Verdict::HostResponded) {
        tokio::spawn(checker.refute(check.clone()));
    }
    let (node, verdict) = (check.node, result.verdict.label());
    metrics::counter!("fairlead_node_host_checks_total", "verdict" => verdict).increment(1);
    tracing::debug!(node, verdict, purpose = ?check.purpose, absent = ?result.absent, "checked a node's host");
    Finished::Check(node, result)
}

async fn expire(proposer: Proposer, expiry: Expiry) -> Finished {
    let message = match expiry.cause {
        Cause::HostUnreachable => "node's host is unreachable; removing its endpoints and moving its addresses",
        Cause::HostDead(_) => "node's host is dead; moving its Routed addresses and single active endpoints",
        Cause::OwnerSilent => "node's agent is silent; moving its addresses and keeping its endpoints",
        Cause::AgentSilent => "node missed its heartbeats, but its host responds; keeping its endpoints in service",
        Cause::OwnerUnreachable => {
            "node's host is unreachable during a mass failure; moving its addresses and keeping its endpoints"
        }
        Cause::Inconclusive => {
            "node missed its heartbeats, and checks of its host are inconclusive; keeping its endpoints"
        }
        Cause::GracePeriodOver => {
            "node missed its heartbeats; expiring its lease and removing its pods from the endpoints"
        }
        Cause::NotInService => "node missed its heartbeats and none of its endpoints responds; removing them",
        Cause::KeepTimeOver => "node has been silent for longer than --keep-endpoints allows; removing its endpoints",
    };
    let node = expiry.command.node.clone();
    tracing::warn!(node, silent_s = expiry.silence.as_secs(), witnesses = ?expiry.command.witnesses, "{message}");
    if matches!(expiry.cause, Cause::HostDead(_)) {
        expiry::commit_uncounted(&proposer, expiry.command).await;
    } else {
        expiry::commit(&proposer, expiry.command).await;
    }
    Finished::Expiry(node)
}

fn mass_failure_alarm(decision: &Decision) -> Option<String> {
    (!decision.frozen.is_empty()).then(|| {
        format!(
            "{} of {} nodes stopped sending heartbeats at the same time, so endpoint removal is frozen until most of \
             them return; check the network between the servers and these nodes: {}",
            decision.frozen.len(),
            decision.guarded,
            decision.frozen.join(", ")
        )
    })
}

#[cfg(test)]
mod tests;
