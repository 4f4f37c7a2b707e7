//! Checks node failure handling. A dead node's endpoint is removed, stays removed until the node reports again, and
//! then returns. A live node is never declared dead, however often the leader changes.
//!
//! During faults, a dead node's last heartbeat can be delayed by seconds and restore its endpoint for one more lease.
//! Outages are therefore only checked if they start after the faults have ended.

use super::{anomaly, verdict};
use crate::history::Verdict;
use crate::workload::lease::{Death, Sight};

/// Time limit for removing a dead node's endpoint when there are no faults. It allows for the 3 s lease, a new leader's
/// grace period and a busy machine.
const GOES: u64 = 12_000_000_000;
/// Time limit for the endpoint to return after the node recovers.
const COMES: u64 = 12_000_000_000;

/// Checks the observed endpoint states against the node's outages.
#[must_use]
pub fn leases(sights: &[Sight], deaths: &[Death]) -> Verdict {
    let mut found = Vec::new();
    if let Some(sight) = sights.iter().find(|sight| !sight.lost.is_empty()) {
        found.push(anomaly("live-node-taken-for-dead", format!("{sight:?}")));
    }
    let mut went = false;
    for (place, death) in deaths.iter().enumerate() {
        let next = deaths.get(place + 1).map_or(u64::MAX, |next| next.died);
        let gone = sights.iter().filter(|sight| sight.asked >= death.died && sight.answered <= death.revived);
        let gone = gone.filter(|sight| !sight.ready).min_by_key(|sight| sight.answered);
        went |= gone.is_some();
        if !death.peace {
            continue;
        }
        if let Some(gone) = gone {
            let again = |sight: &&Sight| sight.ready && sight.asked > gone.answered && sight.answered <= death.revived;
            if let Some(again) = sights.iter().find(again) {
                found.push(anomaly("dead-endpoint-back", format!("{again:?} after {gone:?}, within {death:?}")));
            }
        }
        if gone.is_none_or(|gone| gone.answered > death.died + GOES) {
            found.push(anomaly("dead-endpoint-stays", format!("{death:?}: {gone:?}")));
        }
        let back = |sight: &Sight| sight.ready && sight.asked >= death.revived && sight.answered < next;
        if !sights.iter().any(|sight| back(sight) && sight.answered <= death.revived + COMES) {
            found.push(anomaly("endpoint-not-back", format!("{death:?}")));
        }
    }
    if went || !found.is_empty() {
        verdict(found)
    } else {
        Verdict::Unknown("no endpoint removal was observed".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: u64 = 1_000_000_000;

    fn sight(asked: u64, ready: bool) -> Sight {
        Sight { node: 1, asked: asked * S, answered: asked * S + 1, ready, lost: Vec::new() }
    }

    fn kinds(sights: &[Sight], peace: bool) -> Vec<&'static str> {
        let death = Death { died: 10 * S, revived: 40 * S, peace };
        match leases(sights, &[death]) {
            Verdict::Valid => Vec::new(),
            Verdict::Unknown(_) => vec!["unknown"],
            Verdict::Broken(found) => found.iter().map(|anomaly| anomaly.kind).collect(),
        }
    }

    #[test]
    fn dead_node_endpoint_is_removed_until_recovery() {
        let good =
            [sight(5, true), sight(11, true), sight(14, false), sight(39, false), sight(41, false), sight(43, true)];
        assert_eq!(kinds(&good, true), [""; 0]);
        assert_eq!(kinds(&[sight(14, false), sight(20, true), sight(43, true)], true), ["dead-endpoint-back"]);
        assert_eq!(kinds(&[sight(14, true), sight(43, true)], true), ["dead-endpoint-stays"]);
        assert_eq!(kinds(&[sight(30, false), sight(43, true)], true), ["dead-endpoint-stays"], "too late");
        assert_eq!(kinds(&[sight(14, false), sight(43, false)], true), ["endpoint-not-back"]);
    }

    #[test]
    fn outage_during_faults_has_no_deadline() {
        assert_eq!(kinds(&[sight(30, false), sight(35, true), sight(43, false)], false), [""; 0]);
        assert_eq!(kinds(&[sight(14, true)], false), ["unknown"]);
    }

    #[test]
    fn overlapping_reads_may_see_either_state() {
        let long = Sight { answered: 20 * S, ..sight(13, true) };
        assert_eq!(kinds(&[sight(14, false), long, sight(43, true)], true), [""; 0]);
        let late = Sight { answered: 41 * S, ..sight(39, true) };
        assert_eq!(kinds(&[sight(14, false), late, sight(43, true)], true), [""; 0]);
    }

    #[test]
    fn detects_live_node_declared_dead() {
        let lost = Sight { lost: vec!["a1".to_owned()], ..sight(14, false) };
        assert_eq!(kinds(&[lost], false), ["live-node-taken-for-dead"]);
    }
}
