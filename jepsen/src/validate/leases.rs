//! Checks node failure handling. A dead node's endpoint is removed, stays removed until the node reports again, and
//! then returns. A live node is never declared dead, however often the leader changes.
//!
//! A node whose pod still accepts connections is not dead: it is marked not ready, but keeps its endpoint.
//!
//! During faults, a dead node's last heartbeat can be delayed by seconds and restore its endpoint for one more lease.
//! Outages are therefore only checked if they start after the faults have ended.

use super::{anomaly, verdict};
use crate::history::Verdict;
use crate::workload::lease::{EndpointObservation, NodeOutage, SilentAgent};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::validate::leases::*;

/// Time limit for removing a dead node's endpoint when there are no faults. It allows for the 3 s lease, a new leader's
/// grace period, three checks of the pod (4.5 s) and a busy machine.
const MAX_REMOVAL_NANOS: u64 = 16_000_000_000;
/// Time limit for the endpoint to return after the node recovers.
const MAX_RETURN_NANOS: u64 = 12_000_000_000;

/// Checks the observed endpoint states against the node's outages.
#[must_use]
pub fn check_leases(observations: &[EndpointObservation], outages: &[NodeOutage]) -> Verdict {
    let mut anomalies = Vec::new();
    if let Some(observation) = observations.iter().find(|observation| !observation.lost.is_empty()) {
        anomalies.push(anomaly("live-node-taken-for-dead", format!("{observation:?}")));
    }
    let mut saw_removal = false;
    for (index, outage) in outages.iter().enumerate() {
        let next_outage = outages.get(index + 1).map_or(u64::MAX, |next_outage| next_outage.died);
        let removed = observations
            .iter()
            .filter(|observation| observation.asked >= outage.died && observation.answered <= outage.revived);
        let removed = removed.filter(|observation| !observation.ready).min_by_key(|observation| observation.answered);
        saw_removal |= removed.is_some();
        if !outage.peace {
            continue;
        }
        if let Some(removed) = removed {
            let reappeared = |observation: &&EndpointObservation| {
                observation.ready && observation.asked > removed.answered && observation.answered <= outage.revived
            };
            if let Some(reappeared) = observations.iter().find(reappeared) {
                anomalies.push(anomaly(
                    "dead-endpoint-back",
                    format!("{reappeared:?} after {removed:?}, within {outage:?}"),
                ));
            }
        }
        if removed.is_none_or(|removed| removed.answered > outage.died + MAX_REMOVAL_NANOS) {
            anomalies.push(anomaly("dead-endpoint-stays", format!("{outage:?}: {removed:?}")));
        }
        let has_returned = |observation: &EndpointObservation| {
            observation.ready && observation.asked >= outage.revived && observation.answered < next_outage
        };
        if !observations
            .iter()
            .any(|observation| has_returned(observation) && observation.answered <= outage.revived + MAX_RETURN_NANOS)
        {
            anomalies.push(anomaly("endpoint-not-back", format!("{outage:?}")));
        }
    }
    if saw_removal || !anomalies.is_empty() {
        verdict(anomalies)
    } else {
        Verdict::Unknown("no endpoint removal was observed".to_owned())
    }
}

/// Checks the observed endpoint states against the periods in which only the node's agent was stopped.
#[must_use]
pub fn check_silent_agents(observations: &[EndpointObservation], silences: &[SilentAgent]) -> Verdict {
    let mut anomalies = Vec::new();
    for silence in silences {
        let mut during =
            observations.iter().filter(|seen| seen.asked >= silence.began && seen.answered <= silence.ended);
        if let Some(removed) = during.find(|seen| !seen.ready) {
            anomalies.push(anomaly("live-endpoint-removed", format!("{removed:?} within {silence:?}")));
        }
        if !silence.marked_not_ready {
            anomalies.push(anomaly("silent-node-stays-ready", format!("{silence:?}")));
        }
    }
    verdict(anomalies)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn observation(sent_seconds: u64, ready: bool) -> EndpointObservation {
        EndpointObservation {
            node: 1,
            asked: sent_seconds * SECOND,
            answered: sent_seconds * SECOND + 1,
            ready,
            lost: Vec::new(),
        }
    }

    fn anomaly_kinds(observations: &[EndpointObservation], after_faults: bool) -> Vec<&'static str> {
        let outage = NodeOutage { died: 10 * SECOND, revived: 40 * SECOND, peace: after_faults };
        crate::validate::anomaly_kinds(check_leases(observations, &[outage]))
    }

    #[test]
    fn silent_agent_keeps_its_endpoint() {
        let kinds = |observations: &[EndpointObservation], marked_not_ready| {
            let silence = SilentAgent { began: 10 * SECOND, ended: 15 * SECOND, marked_not_ready };
            crate::validate::anomaly_kinds(check_silent_agents(observations, &[silence]))
        };
        assert_eq!(kinds(&[observation(9, false), observation(14, true), observation(16, false)], true), [""; 0]);
        assert_eq!(kinds(&[observation(14, false)], true), ["live-endpoint-removed"]);
        assert_eq!(kinds(&[observation(14, true)], false), ["silent-node-stays-ready"]);
    }

    #[test]
    fn dead_node_endpoint_is_removed_until_recovery() {
        let good = [
            observation(5, true),
            observation(11, true),
            observation(14, false),
            observation(39, false),
            observation(41, false),
            observation(43, true),
        ];
        assert_eq!(anomaly_kinds(&good, true), [""; 0]);
        assert_eq!(
            anomaly_kinds(&[observation(14, false), observation(20, true), observation(43, true)], true),
            ["dead-endpoint-back"]
        );
        assert_eq!(anomaly_kinds(&[observation(14, true), observation(43, true)], true), ["dead-endpoint-stays"]);
        assert_eq!(
            anomaly_kinds(&[observation(30, false), observation(43, true)], true),
            ["dead-endpoint-stays"],
            "too late"
        );
        assert_eq!(anomaly_kinds(&[observation(14, false), observation(43, false)], true), ["endpoint-not-back"]);
    }

    #[test]
    fn outage_during_faults_has_no_deadline() {
        assert_eq!(
            anomaly_kinds(&[observation(30, false), observation(35, true), observation(43, false)], false),
            [""; 0]
        );
        assert_eq!(anomaly_kinds(&[observation(14, true)], false), ["unknown"]);
    }

    #[test]
    fn overlapping_reads_may_see_either_state() {
        let long = EndpointObservation { answered: 20 * SECOND, ..observation(13, true) };
        assert_eq!(anomaly_kinds(&[observation(14, false), long, observation(43, true)], true), [""; 0]);
        let late = EndpointObservation { answered: 41 * SECOND, ..observation(39, true) };
        assert_eq!(anomaly_kinds(&[observation(14, false), late, observation(43, true)], true), [""; 0]);
    }

    #[test]
    fn detects_live_node_declared_dead() {
        let lost = EndpointObservation { lost: vec!["a1".to_owned()], ..observation(14, false) };
        assert_eq!(anomaly_kinds(&[lost], false), ["live-node-taken-for-dead"]);
    }
}
