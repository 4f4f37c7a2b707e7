//! Decides which workloads to report as not running, and remembers what their managers forget. Does no I/O.

use super::restarts::Restarts;
use crate::pods::workload::outcome::{Outcome, Phase};
use fairlead_proto::model::workload::internal::is_failure;
use fairlead_proto::v1::{InactiveState, InactiveWorkload, InactiveWorkloads};
use std::collections::BTreeMap;

/// A workload is reported once it has been down for this long, so that a restart is not.
const SETTLE_MS: u64 = 2_000;
/// How long the failure of a removed container is reported, because nothing is left that a user could remove.
const REMOVED_LIFETIME_MS: u64 = 60 * 60 * 1_000;

/// What a source says about a declared workload now.
#[derive(Clone)]
pub(super) struct Observation {
    /// The workload, without its state.
    pub workload: InactiveWorkload,
    /// `None` if its state cannot be determined at the moment.
    pub outcome: Option<Outcome>,
    /// When its container was created; 0 for a unit.
    pub created_ms: u64,
}

/// One file can declare several workloads, and several containers the same one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    namespace: String,
    name: String,
    source: String,
    origin: String,
}

impl Key {
    fn of(workload: &InactiveWorkload) -> Self {
        Self {
            namespace: workload.namespace.clone(),
            name: workload.name.clone(),
            source: workload.source.clone(),
            origin: workload.origin.clone(),
        }
    }
}

/// The workloads that do not run. Times are in milliseconds since the epoch.
#[derive(Default)]
pub(super) struct Ledger {
    inactive: BTreeMap<Key, InactiveWorkload>,
    restarts: BTreeMap<Key, Restarts>,
}

impl Ledger {
    /// Continues from the report of an earlier run of the agent.
    pub fn resume(report: InactiveWorkloads) -> Self {
        let inactive = report.workloads.into_iter().map(|workload| (Key::of(&workload), workload)).collect();
        Self { inactive, restarts: BTreeMap::new() }
    }

    /// Records the state of all workloads. Another one is no longer declared, unless `is_unreadable` says of it that
    /// its declaration cannot be read.
    pub fn update(
        &mut self,
        observations: &[Observation],
        is_unreadable: impl Fn(&InactiveWorkload) -> bool,
        now_ms: u64,
    ) {
        let mut previous = std::mem::take(self);
        for observation in observations {
            let key = Key::of(&observation.workload);
            let Some(outcome) = &observation.outcome else {
                self.inactive.extend(previous.inactive.remove_entry(&key));
                continue;
            };
            let earlier = previous.inactive.remove(&key);
            let mut restarts = previous.restarts.remove(&key).unwrap_or_else(|| match &earlier {
                Some(earlier) if earlier.state() == InactiveState::Restarting => {
                    Restarts::resumed(outcome.restarts, earlier.since_ms, now_ms)
                }
                _ => Restarts::new(outcome.restarts),
            });
            restarts.record(outcome.restarts, now_ms);
            match judge(&observation.workload, outcome, earlier, restarts, now_ms) {
                Some(workload) => self.inactive.insert(key.clone(), workload),
                None => self.inactive.remove(&key),
            };
            self.restarts.insert(key, restarts);
        }
        previous.inactive.retain(|_, workload| is_removed_failure(workload) || is_unreadable(workload));
        self.inactive.append(&mut previous.inactive);

        let has_expired = |workload: &InactiveWorkload| {
            is_removed_failure(workload) && now_ms.abs_diff(workload.since_ms) > REMOVED_LIFETIME_MS
        };
        self.inactive.retain(|_, workload| !has_expired(workload) && !is_replaced(workload, observations));
    }

    /// Returns the workloads to report.
    pub fn report(&self, now_ms: u64) -> InactiveWorkloads {
        let is_due = |workload: &&InactiveWorkload| {
            workload.state() == InactiveState::Restarting || is_settled(workload.since_ms, now_ms)
        };
        // That a file's container is missing adds nothing to the failure of that container.
        let is_redundant = |workload: &InactiveWorkload| {
            let is_explanation = |other| is_failure(other) && is_same_workload(other, workload);
            workload.removed && !is_failure(workload) && self.inactive.values().any(is_explanation)
        };
        let due = self.inactive.values().filter(is_due);
        InactiveWorkloads { workloads: due.filter(|workload| !is_redundant(workload)).cloned().collect(), omitted: 0 }
    }

    /// Returns whether the report can change through the passing of time alone.
    pub fn is_waiting(&self, now_ms: u64) -> bool {
        self.inactive.values().any(|workload| {
            is_removed_failure(workload)
                || workload.state() == InactiveState::Restarting
                || !is_settled(workload.since_ms, now_ms)
        })
    }
}

/// A time in the future counts too, because the clock may have been set back.
fn is_settled(since_ms: u64, now_ms: u64) -> bool {
    now_ms.abs_diff(since_ms) >= SETTLE_MS
}

fn is_removed_failure(workload: &InactiveWorkload) -> bool {
    workload.removed && workload.state() == InactiveState::Failed
}

fn is_same_workload(one: &InactiveWorkload, other: &InactiveWorkload) -> bool {
    one.namespace == other.namespace && one.name == other.name
}

/// Returns whether a container for the same workload was created after this one had ended, as in a deployment.
fn is_replaced(workload: &InactiveWorkload, observations: &[Observation]) -> bool {
    let is_successor =
        |other: &Observation| is_same_workload(&other.workload, workload) && other.created_ms > workload.since_ms;
    workload.state() != InactiveState::Restarting && observations.iter().any(is_successor)
}

/// Returns a workload with its state, or `None` if it runs. `earlier` is the previous result.
fn judge(
    workload: &InactiveWorkload,
    outcome: &Outcome,
    earlier: Option<InactiveWorkload>,
    restarts: Restarts,
    now_ms: u64,
) -> Option<InactiveWorkload> {
    let with_state = |state: InactiveState, since_ms, exit| {
        Some(InactiveWorkload { state: state.into(), since_ms, exit, ..workload.clone() })
    };
    // Podman shows a container as exited between two runs.
    let has_just_ended = outcome.ended_ms.is_some_and(|ended_ms| !is_settled(ended_ms, now_ms));
    let will_run = has_just_ended || matches!(outcome.phase, Phase::Running | Phase::AwaitingRestart { .. });
    if let Some(since_ms) = restarts.looping_since(outcome.phase == Phase::Running, now_ms).filter(|_| will_run) {
        let exit = outcome.exit.clone().or_else(|| earlier?.exit);
        return with_state(InactiveState::Restarting, since_ms, exit);
    }
    let since_ms = outcome.ended_ms.or(earlier.as_ref().map(|earlier| earlier.since_ms)).unwrap_or(now_ms);
    let state = match (outcome.phase, earlier) {
        (Phase::Running | Phase::AwaitingRestart { has_failed: false }, _) => return None,
        (Phase::AwaitingRestart { has_failed: true }, _) => InactiveState::Failed,
        // systemd forgets a failure when the host reboots.
        (Phase::NotStarted, Some(earlier)) => {
            let is_restarting = earlier.state() == InactiveState::Restarting;
            let state = if is_restarting { InactiveState::Failed } else { earlier.state() };
            return with_state(state, since_ms, earlier.exit);
        }
        (Phase::NotStarted, None) => InactiveState::Stopped,
        (Phase::EndedUnseen(_), Some(earlier)) if earlier.since_ms == since_ms => earlier.state(),
        (Phase::Ended(state) | Phase::EndedUnseen(state), _) => state,
    };
    with_state(state, since_ms, outcome.exit.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use InactiveState::{Failed, Restarting, Stopped};

    fn observed(origin: &str, phase: Phase, restarts: u32, ended_second: Option<u64>) -> Observation {
        let outcome = Outcome { phase, restarts, ended_ms: ended_second.map(|second| second * 1_000), exit: None };
        let workload = InactiveWorkload { name: "shop".into(), origin: origin.into(), ..InactiveWorkload::default() };
        Observation { workload, outcome: Some(outcome), created_ms: 0 }
    }

    fn failed_at(second: u64) -> Observation {
        observed("a", Phase::Ended(Failed), 0, Some(second))
    }

    /// Returns each reported state with the second since which it holds.
    fn step(ledger: &mut Ledger, second: u64, observations: &[Observation]) -> Vec<(InactiveState, u64)> {
        ledger.update(observations, |_| false, second * 1_000);
        let reported = ledger.report(second * 1_000).workloads;
        reported.iter().map(|workload| (workload.state(), workload.since_ms / 1_000)).collect()
    }

    #[test]
    fn failure_is_reported_after_a_moment_and_until_the_workload_runs_or_is_removed() {
        let mut ledger = Ledger::default();
        assert_eq!(step(&mut ledger, 101, &[failed_at(100)]), []);
        assert!(ledger.is_waiting(101_000));
        assert_eq!(step(&mut ledger, 102, &[failed_at(100)]), [(Failed, 100)]);
        ledger.update(&[], |_| true, 103_000);
        assert_eq!(ledger.report(103_000).workloads.len(), 1, "an unreadable declaration is not a removed one");
        assert_eq!(step(&mut ledger, 104, &[observed("a", Phase::Running, 0, None)]), []);
        assert_eq!(step(&mut ledger, 110, &[failed_at(105)]), [(Failed, 105)]);
        assert_eq!(step(&mut ledger, 111, &[]), []);
    }

    #[test]
    fn failure_outlasts_a_restart_of_the_agent_and_of_the_host() {
        let mut ledger = Ledger::default();
        step(&mut ledger, 110, &[failed_at(100)]);
        let after_restart = |observation| step(&mut Ledger::resume(ledger.report(110_000)), 200, &[observation]);
        assert_eq!(after_restart(observed("a", Phase::NotStarted, 0, None)), [(Failed, 100)]);
        assert_eq!(after_restart(observed("a", Phase::EndedUnseen(Stopped), 0, Some(100))), [(Failed, 100)]);
        assert_eq!(after_restart(observed("a", Phase::EndedUnseen(Stopped), 0, Some(150))), [(Stopped, 150)]);
    }

    #[test]
    fn third_restart_is_a_loop_until_the_program_keeps_running() {
        let mut ledger = Ledger::default();
        let running = |restarts| [observed("a", Phase::Running, restarts, None)];
        for (second, restarts) in [(100, 40), (110, 41), (115, 42)] {
            assert_eq!(step(&mut ledger, second, &running(restarts)), []);
        }
        assert_eq!(step(&mut ledger, 120, &running(43)), [(Restarting, 110)]);
        assert_eq!(step(&mut Ledger::resume(ledger.report(120_000)), 125, &running(44)), [(Restarting, 110)]);
        assert_eq!(step(&mut ledger, 149, &running(43)), [(Restarting, 110)]);
        assert_eq!(step(&mut ledger, 150, &running(43)), []);
        assert_eq!(step(&mut ledger, 160, &running(44)), [(Restarting, 110)]);
        assert_eq!(step(&mut ledger, 161, &running(0)), [], "a start by hand ends the series");
    }

    #[test]
    fn only_a_newer_container_replaces_a_failed_one() {
        let other = |created_ms| Observation { created_ms, ..observed("b", Phase::Running, 0, None) };
        assert_eq!(step(&mut Ledger::default(), 200, &[failed_at(100), other(50_000)]), [(Failed, 100)]);
        assert_eq!(step(&mut Ledger::default(), 200, &[failed_at(100), other(150_000)]), []);
    }

    #[test]
    fn failure_of_a_removed_container_is_kept_for_an_hour() {
        let (mut ledger, mut removed) = (Ledger::default(), failed_at(100));
        removed.workload.removed = true;
        step(&mut ledger, 110, &[removed]);
        assert_eq!(step(&mut ledger, 3_700, &[]), [(Failed, 100)]);
        assert_eq!(step(&mut ledger, 3_701, &[]), []);
    }
}
