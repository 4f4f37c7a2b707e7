//! Selects the checks of a scenario and runs them on what the workloads recorded.

use crate::history::{Anomaly, Verdict};
use crate::nemesis::{Class, Kind};
use crate::workload::RunContext;
use crate::{checker, scenario, validate};
use fairlead_proto::lock::MutexExt as _;
use std::ops::Range;
use std::sync::atomic::Ordering;

/// Runs the checks of the recorded observations and the logs.
pub(super) fn run_checks(context: &RunContext, scenario: &scenario::Scenario) -> Vec<(&'static str, Verdict)> {
    let history = context.history.locked().clone();
    let mut checks = checker::check(&history);
    let sessions = context.watched.locked();
    checks.push(("watches", validate::watches::check_watches(&sessions, &history)));
    checks.push(("addresses", validate::addresses::check_addresses(&sessions)));
    checks.push(("logs", check_logs(context, scenario)));
    checks
}

/// Runs the checks of the workloads that act on the nodes.
pub(super) fn check_nodes(context: &RunContext, scenario: &scenario::Scenario) -> Vec<(&'static str, Verdict)> {
    let changes = context.failover.changes.locked();
    if scenario.host_faults().is_some() {
        return vec![
            ("outages", validate::outages::check_outages(&changes, &context.failover.disturbances.locked())),
            ("owners", validate::owners::check_owners(&context.failover.periods.locked())),
        ];
    }
    let (observations, short_lease) = (context.sights.locked(), context.cluster.lease_test_host().name());
    vec![
        ("leases", validate::leases::check_leases(&observations, &context.deaths.locked())),
        ("silent agents", validate::leases::check_silent_agents(&observations, &context.silences.locked())),
        ("outages", validate::outages::check_live_nodes(&changes, &short_lease, scenario.has_pool_workload())),
        ("connections", check_connections(context)),
    ]
}

/// Runs the checks of the DNS answers from servers and agents.
pub(super) fn check_names(
    context: &RunContext,
    scenario: &scenario::Scenario,
    fault_phase: Range<u64>,
) -> Vec<(&'static str, Verdict)> {
    let (lookups, records) = (context.lookups.locked(), context.records.locked());
    // During an upgrade, agents may have no server that can confirm their answers.
    let disturbs_agents = scenario.faults.iter().any(|kind| matches!(kind, Kind::IsolateLeader | Kind::KillAgent));
    let period = if disturbs_agents && !scenario.has_upgrades() && scenario.host_faults().is_none() {
        validate::dns::period_of_fresh_answers(&lookups, fault_phase)
    } else {
        fault_phase.start..u64::MAX
    };
    let mut checks = vec![
        ("names", validate::dns::check_dns(&lookups, &records)),
        ("agent names", validate::dns::check_agent_dns(&context.agent_lookups.locked(), &records, &period)),
    ];
    // Earlier releases give stale NXDOMAIN answers.
    if !scenario.has_upgrades() {
        checks.push(("stale denials", validate::dns::check_stale_denials(&lookups)));
    }
    checks
}

/// Reports the connections through the ClusterIP that failed.
pub(super) fn check_connections(context: &RunContext) -> Verdict {
    let (answered, failed) = (&context.connections.answered, &context.connections.failed);
    let (answered, failed) = (answered.load(Ordering::Relaxed), failed.load(Ordering::Relaxed));
    let failures = context.connections.failures.locked();
    if failed > 0 || !failures.is_empty() {
        let message = format!("{failed} of {} connections failed: {}", answered + failed, failures.join("; "));
        return Verdict::Broken(vec![Anomaly { kind: "connection-failed", what: message, operations: Vec::new() }]);
    }
    if answered == 0 { Verdict::Unknown("no connection was made".to_owned()) } else { Verdict::Valid }
}

/// Reports panics in the logs of all servers and agents, and members whose state digest differed from the others'.
pub(super) fn check_logs(context: &RunContext, scenario: &scenario::Scenario) -> Verdict {
    // A member whose files were damaged is expected to be stopped.
    let may_diverge = scenario.faults.iter().any(|kind| kind.class() == Class::Corruption);
    let divergence = (!may_diverge).then_some(("diverged", "diverged from its peers"));
    let mut anomalies = Vec::new();
    for host in context.cluster.all_hosts() {
        let text = std::fs::read(context.cluster.log_path(host)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        for (kind, pattern) in [("panic", "panicked at")].into_iter().chain(divergence) {
            for line in text.lines().filter(|line| line.contains(pattern)).take(3) {
                anomalies.push(Anomaly { kind, what: format!("{}: {line}", host.name()), operations: Vec::new() });
            }
        }
    }
    if anomalies.is_empty() { Verdict::Valid } else { Verdict::Broken(anomalies) }
}
