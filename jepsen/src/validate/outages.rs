//! Checks failure detection against what the harness did to each host.
//!
//! - A node is declared unreachable, or loses its endpoint, only if its host was cut off.
//! - It is marked not ready, or loses an address, only then or if its agent was stopped for long enough. A cut between
//!   two hosts may move addresses too, because connections through either of them fail.
//! - A host that is cut off is found long before its lease expires, and returns to service afterwards.

use super::{anomaly, verdict};
use crate::history::{Anomaly, Verdict};
use crate::nemesis::hosts::HostFault;
use crate::workload::failover::Disturbance;
use crate::workload::failover::changes::{Changes, State, View};
use std::collections::BTreeMap;

/// The reason of a Node's Ready condition if its host does not respond.
const HOST_UNREACHABLE: &str = "HostUnreachable";
/// The reason if its host responds but its agent does not.
const AGENT_SILENT: &str = "AgentNotResponding";
const SECOND: u64 = 1_000_000_000;
/// How long after a disturbance a watcher may first see its effect. An election can delay the commit.
const MAX_EFFECT_DELAY: u64 = 10 * SECOND;
/// The earliest effect of stopping an owner's agent: 10 s after its last heartbeat, which may be a little overdue.
const MIN_SILENCE: u64 = 8 * SECOND;
/// Time limit for finding a host that is cut off, when the servers have no faults. The grace period is 40 s.
const MAX_DETECTION: u64 = 10 * SECOND;

/// Checks the Nodes in a run in which no host is cut off. None may be declared unreachable, and only `short_lease` may
/// be marked not ready. If nodes own addresses, the faults may also keep an agent silent for long enough to move them.
#[must_use]
pub fn check_live_nodes(changes: &Changes, short_lease: &str, has_owners: bool) -> Verdict {
    if changes.is_empty() {
        return Verdict::Unknown("no watcher saw a Node".to_owned());
    }
    let anomalies = changes.iter().filter_map(|(revision, change)| {
        let State::Node { name, outage: Some(reason) } = &change.state else { return None };
        let is_allowed = reason != HOST_UNREACHABLE && (name == short_lease || has_owners && reason == AGENT_SILENT);
        let message = format!("{name} is {reason} at revision {revision}, {} ms", change.seen / 1_000_000);
        (!is_allowed).then(|| anomaly("live-node-taken-for-dead", message))
    });
    verdict(anomalies.collect())
}

/// Checks that every outage and every move of an address has a cause, and that every awaited cut was found.
#[must_use]
pub fn check_outages(changes: &Changes, disturbances: &[Disturbance]) -> Verdict {
    let mut anomalies = unexplained_changes(changes, disturbances);
    let mut saw_cut = false;
    for cut in disturbances.iter().filter(|cut| cut.awaited && HostFault::CUTS.contains(&cut.fault)) {
        saw_cut = true;
        let deadline = cut.ended.min(cut.began + MAX_DETECTION);
        let mut view = View::default();
        changes.values().filter(|change| change.seen <= deadline).for_each(|change| view.apply(&change.state));
        if view.outages.get(&cut.node).is_none_or(|reason| reason != HOST_UNREACHABLE) {
            anomalies.push(anomaly("dead-host-not-found", format!("{cut:?}: {view:?}")));
        } else if view.serving.contains(&cut.node) {
            anomalies.push(anomaly("dead-endpoint-stays", format!("{cut:?}: {view:?}")));
        }
    }
    let last = View::latest(changes);
    if !last.outages.is_empty() || disturbances.iter().any(|healed| !last.serving.contains(&healed.node)) {
        anomalies.push(anomaly("host-not-back", format!("at the end of the run: {last:?}")));
    }
    if saw_cut || !anomalies.is_empty() {
        verdict(anomalies)
    } else {
        Verdict::Unknown("no host was cut off after the faults".to_owned())
    }
}

/// When the present owner got an address, and from whom.
#[derive(Default)]
struct Tenure {
    since: u64,
    predecessor: Option<String>,
}

/// Returns true if a disturbance can have made a successor take an address from `owner`, which had it from `since` until
/// `seen`. A takeover needs no quorum, so while the servers have faults it may be recorded at any later time.
fn explains_takeover(cause: &Disturbance, owner: &str, since: u64, seen: u64) -> bool {
    let is_relevant =
        cause.fault == HostFault::CutFromPeer || cause.node == owner && HostFault::CUTS.contains(&cause.fault);
    is_relevant && !cause.awaited && cause.began <= seen && since <= cause.ended + MAX_EFFECT_DELAY
}

fn unexplained_changes(changes: &Changes, disturbances: &[Disturbance]) -> Vec<Anomaly> {
    let (mut anomalies, mut view) = (Vec::new(), View::default());
    let mut tenures: BTreeMap<&str, Tenure> = BTreeMap::new();
    for (revision, change) in changes {
        let follows = |node: &str, faults: &[HostFault], min_delay: u64| {
            let mut causes = disturbances.iter().filter(|cause| cause.node == node && faults.contains(&cause.fault));
            causes.any(|cause| (cause.began + min_delay..=cause.ended + MAX_EFFECT_DELAY).contains(&change.seen))
        };
        let was_cut = |node: &str| follows(node, &HostFault::CUTS, 0);
        let was_silent = |node: &str| was_cut(node) || follows(node, &HostFault::STOPS, MIN_SILENCE);
        let mut report = |kind: &'static str, what: String| {
            anomalies.push(anomaly(kind, format!("{what} at revision {revision}, {} ms", change.seen / 1_000_000)));
        };
        match &change.state {
            State::Node { name, outage: Some(reason) } if view.outages.get(name) != Some(reason) => {
                if !(reason == HOST_UNREACHABLE && was_cut(name) || reason == AGENT_SILENT && was_silent(name)) {
                    report("live-node-taken-for-dead", format!("{name} is {reason}"));
                }
            }
            State::Node { .. } => {}
            State::Endpoints(serving) => {
                for node in view.serving.difference(serving).filter(|node| !was_cut(node)) {
                    report("live-endpoint-removed", format!("the endpoint on {node} is not ready"));
                }
            }
            State::Address { ip, owner } if view.owners.get(ip) != owner.as_ref() => {
                let (former, tenure) = (view.owners.get(ip), tenures.entry(ip).or_default());
                if let Some(former) = former.filter(|former| !was_silent(former)) {
                    // The servers and a successor may have chosen different nodes when the owner before failed.
                    let is_correction = tenure
                        .predecessor
                        .as_ref()
                        .is_some_and(|failed| Some(failed) != owner.as_ref() && was_cut(failed));
                    let mut causes = disturbances.iter();
                    if !is_correction
                        && !causes.any(|cause| explains_takeover(cause, former, tenure.since, change.seen))
                    {
                        report("address-moved-without-cause", format!("{ip} moved from {former} to {owner:?}"));
                    }
                }
                *tenure = Tenure { since: change.seen, predecessor: former.cloned() };
            }
            State::Address { .. } => {}
        }
        view.apply(&change.state);
    }
    anomalies
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::validate::anomaly_kinds;
    use crate::workload::failover::changes::Change;

    fn node(name: &str, outage: Option<&str>) -> State {
        State::Node { name: name.to_owned(), outage: outage.map(str::to_owned) }
    }

    fn serving(nodes: &[&str]) -> State {
        State::Endpoints(nodes.iter().map(|node| (*node).to_owned()).collect())
    }

    fn owner(node: &str) -> State {
        State::Address { ip: "10.77.0.200".to_owned(), owner: Some(node.to_owned()) }
    }

    /// Numbers changes, each with its time in seconds.
    fn log(changes: Vec<(u64, State)>) -> Changes {
        (1..).zip(changes).map(|(revision, (at, state))| (revision, Change { seen: at * SECOND, state })).collect()
    }

    fn disturbance(node: &str, fault: HostFault, (began, ended): (u64, u64), awaited: bool) -> Disturbance {
        Disturbance { node: node.to_owned(), fault, began: began * SECOND, ended: ended * SECOND, awaited }
    }

    /// Returns the changes when `a2` is found at `found` and returns at 121 s.
    fn cut_of_a2(found: u64) -> Vec<(u64, State)> {
        vec![
            (found, node("a2", Some(HOST_UNREACHABLE))),
            (found, serving(&["a1"])),
            (121, node("a2", None)),
            (121, serving(&["a1", "a2"])),
        ]
    }

    /// Checks a run in which `a1` owns the address and suffers `fault` from 10 s to 25 s, and `a2` is cut off from
    /// 100 s to 120 s.
    fn check_run(fault: HostFault, early: Vec<(u64, State)>, late: Vec<(u64, State)>) -> Vec<&'static str> {
        let changes = log([vec![(0, serving(&["a1", "a2"])), (0, owner("a1"))], early, late].concat());
        let disturbances =
            [disturbance("a1", fault, (10, 25), false), disturbance("a2", HostFault::LinkDown, (100, 120), true)];
        anomaly_kinds(check_outages(&changes, &disturbances))
    }

    fn check(fault: HostFault, early: Vec<(u64, State)>) -> Vec<&'static str> {
        check_run(fault, early, cut_of_a2(101))
    }

    fn outage_of_a1(at: u64, reason: &str) -> Vec<(u64, State)> {
        vec![(at, node("a1", Some(reason))), (50, node("a1", None))]
    }

    #[test]
    fn only_a_cut_makes_a_host_unreachable() {
        for fault in HostFault::CUTS {
            assert_eq!(check(fault, outage_of_a1(11, HOST_UNREACHABLE)), [""; 0]);
            for at in [9, 36] {
                assert_eq!(check(fault, outage_of_a1(at, HOST_UNREACHABLE)), ["live-node-taken-for-dead"]);
            }
        }
        for fault in HostFault::SURVIVABLE {
            assert_eq!(check(fault, Vec::new()), [""; 0]);
            assert_eq!(check(fault, outage_of_a1(21, HOST_UNREACHABLE)), ["live-node-taken-for-dead"]);
            let removal = vec![(21, serving(&["a2"])), (26, serving(&["a1", "a2"]))];
            assert_eq!(check(fault, removal), ["live-endpoint-removed"]);
        }
    }

    #[test]
    fn only_a_long_stop_makes_an_agent_silent() {
        assert_eq!(check(HostFault::KillAgent, outage_of_a1(20, AGENT_SILENT)), [""; 0]);
        for (fault, at, reason) in [
            (HostFault::KillAgent, 14, AGENT_SILENT),
            (HostFault::Loss, 20, AGENT_SILENT),
            (HostFault::KillAgent, 20, "NodeStatusUnknown"),
        ] {
            assert_eq!(check(fault, outage_of_a1(at, reason)), ["live-node-taken-for-dead"]);
        }
    }

    #[test]
    fn address_moves_only_from_a_failed_owner() {
        assert_eq!(check(HostFault::Blackhole, vec![(11, owner("a2"))]), [""; 0]);
        assert_eq!(check(HostFault::PauseAgent, vec![(20, owner("a2"))]), [""; 0]);
        assert_eq!(check(HostFault::PauseAgent, vec![(13, owner("a2"))]), ["address-moved-without-cause"]);
        assert_eq!(check(HostFault::Loss, vec![(20, owner("a2"))]), ["address-moved-without-cause"]);
        let moves_back = vec![(11, owner("a2")), (26, owner("a1"))];
        assert_eq!(check(HostFault::Blackhole, moves_back), ["address-moved-without-cause"]);
    }

    #[test]
    fn takeover_may_be_recorded_late_and_may_correct_the_servers() {
        assert_eq!(check(HostFault::Blackhole, vec![(60, owner("a3"))]), [""; 0]);
        assert_eq!(check(HostFault::CutFromPeer, vec![(12, owner("a3"))]), [""; 0]);
        assert_eq!(check(HostFault::Blackhole, vec![(11, owner("a2")), (11, owner("a2")), (13, owner("a3"))]), [""; 0]);
        for moves in [vec![(9, owner("a3"))], vec![(11, owner("a2")), (60, owner("a3"))]] {
            assert_eq!(check(HostFault::Blackhole, moves), ["address-moved-without-cause"]);
        }
    }

    #[test]
    fn cut_host_is_found_and_returns() {
        let check_late = |late| check_run(HostFault::Loss, Vec::new(), late);
        assert_eq!(check_late(Vec::new()), ["dead-host-not-found"]);
        assert_eq!(check_late(cut_of_a2(115)), ["dead-host-not-found"]);
        for (missing, kind) in [(1, "dead-endpoint-stays"), (2, "host-not-back"), (3, "host-not-back")] {
            let mut late = cut_of_a2(101);
            late.remove(missing);
            assert_eq!(check_late(late), [kind]);
        }
        assert_eq!(anomaly_kinds(check_outages(&Changes::new(), &[])), ["unknown"]);
    }

    #[test]
    fn nodes_stay_ready_without_cuts() {
        let kinds = |name, reason, has_owners| {
            anomaly_kinds(check_live_nodes(&log(vec![(1, node(name, Some(reason)))]), "a3", has_owners))
        };
        assert_eq!(kinds("a3", "NodeStatusUnknown", false), [""; 0]);
        assert_eq!(kinds("a1", AGENT_SILENT, true), [""; 0]);
        assert_eq!(kinds("a1", AGENT_SILENT, false), ["live-node-taken-for-dead"]);
        assert_eq!(kinds("a1", "NodeStatusUnknown", true), ["live-node-taken-for-dead"]);
        assert_eq!(kinds("a3", HOST_UNREACHABLE, true), ["live-node-taken-for-dead"]);
        assert_eq!(anomaly_kinds(check_live_nodes(&Changes::new(), "a3", false)), ["unknown"]);
    }
}
