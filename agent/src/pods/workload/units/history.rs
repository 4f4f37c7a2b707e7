//! Tells from a unit's properties whether it was stopped, has failed or has finished its job. Does no I/O.
//!
//! The properties come from signals too, because systemd unloads a unit that has ended well before it can be asked.

use crate::pods::workload::desired::WorkloadState;
use crate::pods::workload::outcome::{
    NOT_STARTED, OUT_OF_MEMORY, Outcome, Phase, TERMINATED_EXIT_CODE, exit_by_signal, exit_with_code,
};
use crate::pods::workload::unit_section;
use fairlead_proto::v1::{InactiveState, WorkloadExit};
use std::collections::BTreeMap;
use zbus::zvariant::{OwnedValue, Value};

/// The values of `ExecMainCode`; see `si_code` in waitid(2).
const CLD_EXITED: i64 = 1;
const CLD_KILLED: i64 = 2;
const CLD_DUMPED: i64 = 3;

/// The properties that are kept, of the interfaces of units and of services.
const PROPERTIES: [&str; 13] = [
    "ActiveState",
    "SubState",
    "InactiveExitTimestamp",
    "InactiveEnterTimestamp",
    "ActiveExitTimestampMonotonic",
    "Result",
    "NRestarts",
    "RemainAfterExit",
    "ExecMainCode",
    "ExecMainStatus",
    "ExecMainStartTimestampMonotonic",
    "ExecMainExitTimestampMonotonic",
    "ExecMainExitTimestamp",
];

/// The latest value of each of a unit's [`PROPERTIES`] that is known.
#[derive(Clone, Debug, Default)]
pub(super) struct UnitHistory {
    texts: BTreeMap<&'static str, String>,
    numbers: BTreeMap<&'static str, i64>,
    /// How the main process last ended. systemd forgets that when it starts the next one.
    last_exit: Option<WorkloadExit>,
}

impl UnitHistory {
    pub fn from_properties(properties: &BTreeMap<String, OwnedValue>) -> Self {
        let mut history = Self::default();
        for (name, value) in properties {
            history.set(name, value);
        }
        history
    }

    /// Records a property, if it is one of those that are kept.
    fn set(&mut self, name: &str, value: &Value<'_>) {
        let Some(name) = PROPERTIES.into_iter().find(|kept| *kept == name) else { return };
        let number = match value {
            Value::Str(text) => {
                self.texts.insert(name, text.as_str().to_owned());
                return;
            }
            Value::Bool(flag) => i64::from(*flag),
            Value::I32(number) => i64::from(*number),
            Value::U32(number) => i64::from(*number),
            Value::U64(number) => i64::try_from(*number).unwrap_or_default(),
            _ => return,
        };
        self.numbers.insert(name, number);
    }

    /// Takes over the properties that `newer` has.
    pub fn merge(&mut self, newer: Self) {
        self.texts.extend(newer.texts);
        self.numbers.extend(newer.numbers);
        self.last_exit = self.exit().or(newer.last_exit).or(self.last_exit.take());
    }

    /// Returns whether the unit has been started since systemd loaded it.
    pub fn has_started(&self) -> bool {
        self.number("InactiveExitTimestamp") != 0
    }

    pub fn is_active(&self) -> bool {
        self.text("ActiveState") == "active"
    }

    pub fn outcome(&self) -> Outcome {
        let restarts = u32::try_from(self.number("NRestarts")).unwrap_or_default();
        let (active, sub) = (self.text("ActiveState"), self.text("SubState"));
        if sub.starts_with("auto-restart") {
            let phase = Phase::AwaitingRestart { has_failed: self.text("Result") != "success" };
            return Outcome { phase, restarts, ended_ms: self.time_ms("ExecMainExitTimestamp"), exit: self.exit() };
        }
        if unit_section::state(active, sub) != WorkloadState::Stopped {
            return Outcome { phase: Phase::Running, restarts, ended_ms: None, exit: self.last_exit.clone() };
        }
        if active != "failed" && !self.has_started() {
            return Outcome::default();
        }
        let phase = Phase::Ended(self.final_state());
        Outcome { phase, restarts, ended_ms: self.time_ms("InactiveEnterTimestamp"), exit: self.exit() }
    }

    fn final_state(&self) -> InactiveState {
        let exit_code = self.exit().and_then(|exit| exit.code);
        if self.text("ActiveState") != "failed" {
            let is_job = exit_code == Some(0) && self.number("RemainAfterExit") == 0 && !self.was_asked_to_stop();
            return if is_job { InactiveState::Completed } else { InactiveState::Stopped };
        }
        // systemd also fails a unit that answers a stop with an exit code, or ignores it until it is killed.
        let is_stop_by_systemd = matches!(self.text("Result"), "oom-kill" | "watchdog" | "start-limit-hit");
        let is_terminated = self.text("Result") == "exit-code" && exit_code == Some(TERMINATED_EXIT_CODE);
        if is_terminated || (self.was_asked_to_stop() && !is_stop_by_systemd) {
            InactiveState::Stopped
        } else {
            InactiveState::Failed
        }
    }

    /// Returns whether the unit began to stop while its main process still ran. After a crash, the order is reversed.
    fn was_asked_to_stop(&self) -> bool {
        let main_process =
            self.number("ExecMainStartTimestampMonotonic")..self.number("ExecMainExitTimestampMonotonic");
        main_process.contains(&self.number("ActiveExitTimestampMonotonic"))
    }

    fn exit(&self) -> Option<WorkloadExit> {
        let status = i32::try_from(self.number("ExecMainStatus")).unwrap_or_default();
        let exit = match self.number("ExecMainCode") {
            CLD_EXITED => Some(exit_with_code(status)),
            CLD_KILLED | CLD_DUMPED => Some(exit_by_signal(status)),
            _ => None,
        };
        let reason = match self.text("Result") {
            "" | "success" => return exit,
            "oom-kill" => OUT_OF_MEMORY,
            "watchdog" => "watchdog timeout",
            "timeout" => "timeout",
            "start-limit-hit" => "started too often",
            // A command such as `ExecStartPre=` has failed.
            _ if exit.is_none() => NOT_STARTED,
            _ => return exit,
        };
        Some(WorkloadExit { reason: reason.to_owned(), ..exit.unwrap_or_default() })
    }

    fn text(&self, name: &str) -> &str {
        self.texts.get(name).map_or("", String::as_str)
    }

    fn number(&self, name: &str) -> i64 {
        self.numbers.get(name).copied().unwrap_or_default()
    }

    fn time_ms(&self, name: &str) -> Option<u64> {
        u64::try_from(self.number(name) / 1_000).ok().filter(|time| *time != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use InactiveState::{Completed, Failed, Stopped};

    /// When the unit left the active state. Its main process ran from 100 to 200.
    const ON_REQUEST: u64 = 150;
    const BY_ITSELF: u64 = 201;
    const IN_AN_EARLIER_RUN: u64 = 50;

    fn ended(active: &str, result: &str, (code, status): (i64, i32), left_active: u64) -> UnitHistory {
        let mut history = UnitHistory::default();
        for (name, value) in [
            ("ActiveState", Value::from(active)),
            ("Result", Value::from(result)),
            ("ExecMainCode", Value::from(i32::try_from(code).unwrap())),
            ("ExecMainStatus", Value::from(status)),
            ("InactiveExitTimestamp", Value::from(1_000_u64)),
            ("InactiveEnterTimestamp", Value::from(7_000_u64)),
            ("ExecMainStartTimestampMonotonic", Value::from(100_u64)),
            ("ExecMainExitTimestampMonotonic", Value::from(200_u64)),
            ("ActiveExitTimestampMonotonic", Value::from(left_active)),
        ] {
            history.set(name, &value);
        }
        history
    }

    #[test]
    fn only_an_end_that_nobody_asked_for_is_a_failure() {
        for (active, result, exit, left_active, expected) in [
            ("failed", "signal", (CLD_KILLED, 9), BY_ITSELF, Failed),
            ("failed", "core-dump", (CLD_DUMPED, 11), BY_ITSELF, Failed),
            ("failed", "exit-code", (CLD_EXITED, 1), IN_AN_EARLIER_RUN, Failed),
            ("failed", "oom-kill", (CLD_KILLED, 15), ON_REQUEST, Failed),
            ("failed", "start-limit-hit", (CLD_KILLED, 15), ON_REQUEST, Failed),
            ("failed", "exit-code", (CLD_EXITED, 143), BY_ITSELF, Stopped),
            ("failed", "exit-code", (CLD_EXITED, 1), ON_REQUEST, Stopped),
            ("failed", "timeout", (CLD_KILLED, 9), ON_REQUEST, Stopped),
            ("inactive", "success", (CLD_KILLED, 15), ON_REQUEST, Stopped),
            ("inactive", "success", (CLD_EXITED, 0), ON_REQUEST, Stopped),
            ("inactive", "success", (CLD_EXITED, 0), BY_ITSELF, Completed),
        ] {
            let outcome = ended(active, result, exit, left_active).outcome();
            assert_eq!((outcome.phase, outcome.ended_ms), (Phase::Ended(expected), Some(7)), "{result} {exit:?}");
        }
    }

    #[test]
    fn exit_is_described_and_outlasts_an_automatic_restart() {
        let mut history = UnitHistory::default();
        assert_eq!(history.outcome().phase, Phase::NotStarted);
        history.merge(ended("failed", "oom-kill", (CLD_KILLED, 9), BY_ITSELF));
        let expected = WorkloadExit { code: None, signal: "KILL".into(), reason: OUT_OF_MEMORY.into() };
        assert_eq!(history.outcome().exit.as_ref(), Some(&expected));
        history.merge(ended("active", "success", (0, 0), BY_ITSELF));
        assert_eq!((history.outcome().phase, history.outcome().exit), (Phase::Running, Some(expected)));
    }
}
