//! Checks that writes make progress. A history in which every write times out violates no safety guarantee, so the
//! other checks cannot tell a slow network that is tolerated from one that stops the cluster.

use super::{anomaly, verdict};
use crate::history::{Answer, Operation, Verdict};
use std::ops::Range;

/// Minimum number of acknowledged writes between the faults, and through each server after them.
const MIN_WRITES: usize = 5;
/// Maximum share of writes that may end with an unknown outcome while there is no fault.
const MAX_UNKNOWN_PERCENT: usize = 10;
/// Time after the last fault in which a restarted server may still be starting, or an election running.
const RECOVERY_NANOS: u64 = 5_000_000_000;

/// Checks the writes during the fault phase, which must have pauses between its faults, and those before and after it.
#[must_use]
pub fn check_progress(history: &[Operation], servers: u8, fault_phase: &Range<u64>) -> Verdict {
    let writes = || history.iter().filter(|operation| operation.is_write());
    let acknowledged = || writes().filter(|write| write.is_done());
    let mut anomalies = Vec::new();
    let during = acknowledged().filter(|write| fault_phase.contains(&write.called) && write.returned < fault_phase.end);
    let during = during.count();
    if during < MIN_WRITES {
        anomalies.push(anomaly("no-progress", format!("{during} writes were acknowledged in the fault phase")));
    }
    for node in 1..=servers {
        let after = acknowledged().filter(|write| write.node == node && write.called >= fault_phase.end).count();
        if after < MIN_WRITES {
            anomalies.push(anomaly("no-progress", format!("n{node} acknowledged {after} writes after the last fault")));
        }
    }
    let disturbed = fault_phase.start..fault_phase.end.saturating_add(RECOVERY_NANOS);
    let undisturbed = || writes().filter(|write| !disturbed.contains(&write.called));
    let unknown = undisturbed().filter(|write| matches!(write.answer, Answer::Unknown(_))).count();
    let total = unknown + undisturbed().filter(|write| write.is_done()).count();
    if unknown * 100 > total * MAX_UNKNOWN_PERCENT {
        let message = format!("{unknown} of {total} writes had an unknown outcome while there was no fault");
        anomalies.push(anomaly("writes-time-out", message));
    }
    verdict(anomalies)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Call;
    use crate::validate::anomaly_kinds;

    const SECOND: u64 = 1_000_000_000;

    /// Checks one write per second and server for a minute, with faults from second 10 to second 30.
    fn check(answer: impl Fn(u8, u64) -> Answer) -> Vec<&'static str> {
        let write = |node, second| Operation {
            process: 0,
            node,
            called: second * SECOND,
            returned: second * SECOND + 1,
            call: Call::Add(second),
            answer: answer(node, second),
        };
        let history: Vec<Operation> = (0..60).flat_map(|second| [write(1, second), write(2, second)]).collect();
        anomaly_kinds(check_progress(&history, 2, &(10 * SECOND..30 * SECOND)))
    }

    fn times_out_if(condition: bool) -> Answer {
        if condition { Answer::Unknown("request timed out".to_owned()) } else { Answer::Done { revision: 1 } }
    }

    #[test]
    fn writes_may_fail_during_faults_and_recovery() {
        assert_eq!(check(|_, _| times_out_if(false)), [""; 0]);
        assert_eq!(check(|_, second| times_out_if((14..35).contains(&second) || second == 50)), [""; 0]);
    }

    #[test]
    fn history_without_acknowledged_writes_is_broken() {
        assert_eq!(check(|_, _| times_out_if(true)), ["no-progress", "no-progress", "no-progress", "writes-time-out"]);
        assert_eq!(check(|_, _| Answer::Refused("no leader".to_owned())), ["no-progress"; 3]);
        assert_eq!(anomaly_kinds(check_progress(&[], 1, &(0..1))), ["no-progress"; 2]);
    }

    #[test]
    fn detects_partial_progress() {
        assert_eq!(check(|_, second| times_out_if((10..30).contains(&second))), ["no-progress"]);
        assert_eq!(check(|node, _| times_out_if(node == 2)), ["no-progress", "writes-time-out"]);
        assert_eq!(check(|_, second| times_out_if(second % 4 == 0)), ["writes-time-out"]);
    }
}
