//! Tells whether a container was stopped, has failed or has finished its job. Does no I/O.
//!
//! The exit code alone does not tell: `docker stop` often ends in 137, and so does a crash. Only the engine's events
//! show that a stop was requested.
//!
//! Podman usually sends no `stop` event, because its cleanup process handles the exit first. Three other signs replace it:
//! the status `stopping`, `StoppedByUser` in newer versions, and a second `cleanup` event in older ones.

use super::client::Event;
use super::responses::parse_signal;
use crate::pods::workload::container::has_process;
use crate::pods::workload::outcome::{
    NOT_STARTED, OUT_OF_MEMORY, Outcome, Phase, SIGNAL_EXIT_BASE, TERMINATED_EXIT_CODE, exit_by_signal, exit_with_code,
};
use fairlead_proto::v1::{InactiveState, WorkloadExit};
use nix::sys::signal::Signal;
use serde_json::Value;

const SIGKILL: i32 = Signal::SIGKILL as i32;
const KILLED_EXIT_CODE: i32 = SIGNAL_EXIT_BASE + SIGKILL;

/// A container's last inspection and its latest events. Times are in milliseconds since the epoch, and 0 if unknown.
#[derive(Default)]
pub(super) struct ContainerHistory {
    inspected: Option<Inspected>,
    stop_requested_ms: u64,
    killed_ms: u64,
    out_of_memory_ms: u64,
    died: Option<Death>,
    /// Number of `cleanup` events since `died`.
    cleanups: u32,
    /// The start of the last run that the list has shown as `stopping`.
    stopping_run_ms: Option<u64>,
}

struct Inspected {
    status: String,
    created_ms: u64,
    started_ms: u64,
    /// The end of its last run.
    death: Death,
    is_out_of_memory: bool,
    /// Podman also sets this for `podman kill`.
    is_stopped_by_user: bool,
    has_start_error: bool,
    restarts: u32,
    /// Whether the engine removes the container as soon as it ends.
    is_temporary: bool,
}

#[derive(Clone, Copy)]
struct Death {
    time_ms: u64,
    exit_code: i32,
}

impl ContainerHistory {
    /// Records the response of `/containers/ID/json`.
    pub fn record_inspection(&mut self, inspected: &Value) {
        let state = &inspected["State"];
        let exit_code = state["ExitCode"].as_i64().and_then(|code| i32::try_from(code).ok()).unwrap_or_default();
        let restarts = inspected["RestartCount"].as_u64().and_then(|count| u32::try_from(count).ok());
        self.inspected = Some(Inspected {
            status: state["Status"].as_str().unwrap_or_default().to_owned(),
            created_ms: parse_time(&inspected["Created"]),
            started_ms: parse_time(&state["StartedAt"]),
            death: Death { time_ms: parse_time(&state["FinishedAt"]), exit_code },
            is_out_of_memory: state["OOMKilled"] == true,
            is_stopped_by_user: state["StoppedByUser"] == true,
            has_start_error: state["Error"].as_str().is_some_and(|error| !error.is_empty()),
            restarts: restarts.unwrap_or_default(),
            is_temporary: inspected["HostConfig"]["AutoRemove"] == true,
        });
    }

    /// Records an event of this container, whose stop signal has the number `stop_signal`.
    pub fn record_event(&mut self, event: &Event, stop_signal: i64) {
        let time_ms = event.time_nanos / 1_000_000;
        let attribute = |name: &str| event.actor.attributes.get(name).map(String::as_str);
        let signal = parse_signal(attribute("signal").map(Value::from).as_ref());
        match event.action.as_str() {
            "stop" => self.stop_requested_ms = time_ms,
            // Docker sends this at the start of a stop, and the event above only after the container has ended.
            "kill" if signal == Some(stop_signal) && stop_signal != i64::from(SIGKILL) => {
                self.stop_requested_ms = time_ms;
            }
            "kill" if signal.is_none_or(|signal| signal == i64::from(SIGKILL)) => self.killed_ms = time_ms,
            "oom" => self.out_of_memory_ms = time_ms,
            "cleanup" => self.cleanups = self.cleanups.saturating_add(1),
            "die" | "died" => {
                self.cleanups = 0;
                let code = attribute("exitCode").or_else(|| attribute("containerExitCode"));
                self.died = code.and_then(|code| code.parse().ok()).map(|exit_code| Death { time_ms, exit_code });
            }
            _ => {}
        }
    }

    /// Records the container's status in the list.
    pub fn record_status(&mut self, status: &str) {
        if status == "stopping" {
            self.stopping_run_ms = self.inspected.as_ref().map(|inspected| inspected.started_ms);
        }
    }

    pub fn created_ms(&self) -> u64 {
        self.inspected.as_ref().map_or(0, |inspected| inspected.created_ms)
    }

    /// Returns whether the engine removes the container as soon as it ends, as after `docker run --rm`.
    pub fn is_temporary(&self) -> bool {
        self.inspected.as_ref().is_some_and(|inspected| inspected.is_temporary)
    }

    /// Returns `None` until the container has been inspected. The agent has had all events since `watched_since_ms`.
    pub fn outcome(&self, watched_since_ms: u64) -> Option<Outcome> {
        let inspected = self.inspected.as_ref()?;
        let (death, restarts) = (inspected.death, inspected.restarts);
        if has_process(&inspected.status) {
            let exit = self.died.map(|died| self.exit(inspected, died));
            return Some(Outcome { phase: Phase::Running, restarts, ended_ms: None, exit });
        }
        if inspected.has_start_error {
            let exit = Some(WorkloadExit { reason: NOT_STARTED.to_owned(), ..WorkloadExit::default() });
            return Some(Outcome { phase: Phase::Ended(InactiveState::Failed), restarts, ended_ms: None, exit });
        }
        if death.time_ms == 0 {
            return Some(Outcome::default());
        }
        let state = self.final_state(inspected, death);
        let phase = if inspected.status == "restarting" {
            Phase::AwaitingRestart { has_failed: death.exit_code != 0 }
        } else if death.time_ms >= watched_since_ms {
            Phase::Ended(state)
        } else if matches!(death.exit_code, 0 | KILLED_EXIT_CODE) && !inspected.is_out_of_memory {
            // That is how containers end when their host shuts down.
            Phase::EndedUnseen(InactiveState::Stopped)
        } else {
            Phase::EndedUnseen(state)
        };
        Some(Outcome { phase, restarts, ended_ms: Some(death.time_ms), exit: Some(self.exit(inspected, death)) })
    }

    /// Returns how a temporary container that is gone has failed, or `None` if it has not.
    pub fn failure_before_removal(&self, is_podman: bool) -> Option<Outcome> {
        let (inspected, death) = (self.inspected.as_ref()?, self.died?);
        // `docker rm --force` looks like a kill, and `podman rm --force` can leave no sign but the exit code.
        let is_plain_kill = self.exit(inspected, death) == exit_by_signal(SIGKILL);
        let was_removed_by_force = self.killed_ms > inspected.started_ms || (is_podman && is_plain_kill);
        if was_removed_by_force || self.final_state(inspected, death) != InactiveState::Failed {
            return None;
        }
        let (phase, exit) = (Phase::Ended(InactiveState::Failed), Some(self.exit(inspected, death)));
        Some(Outcome { phase, restarts: 0, ended_ms: Some(death.time_ms), exit })
    }

    fn final_state(&self, inspected: &Inspected, death: Death) -> InactiveState {
        if self.was_asked_to_stop(inspected) || death.exit_code == TERMINATED_EXIT_CODE {
            InactiveState::Stopped
        } else if death.exit_code == 0 {
            InactiveState::Completed
        } else {
            InactiveState::Failed
        }
    }

    fn was_asked_to_stop(&self, inspected: &Inspected) -> bool {
        let is_cleaned_up_twice =
            self.cleanups > 1 && self.died.is_some_and(|died| died.time_ms > inspected.started_ms);
        let was_stopping = self.stopping_run_ms == Some(inspected.started_ms);
        let is_stopped_by_podman = inspected.is_stopped_by_user || was_stopping || is_cleaned_up_twice;
        let was_killed = self.killed_ms > inspected.started_ms;
        self.stop_requested_ms > inspected.started_ms || (is_stopped_by_podman && !was_killed)
    }

    fn exit(&self, inspected: &Inspected, death: Death) -> WorkloadExit {
        let signal = death.exit_code.saturating_sub(SIGNAL_EXIT_BASE);
        let is_signal = Signal::try_from(signal).is_ok();
        let mut exit = if is_signal { exit_by_signal(signal) } else { exit_with_code(death.exit_code) };
        // The kernel may have killed only a child process, and long ago.
        let was_short_of_memory = inspected.is_out_of_memory || self.out_of_memory_ms > inspected.started_ms;
        if was_short_of_memory && signal == SIGKILL {
            OUT_OF_MEMORY.clone_into(&mut exit.reason);
        }
        exit
    }
}

/// The engines write the year 1 for a time that is not set.
fn parse_time(value: &Value) -> u64 {
    let time = value.as_str().and_then(|text| text.parse::<jiff::Timestamp>().ok());
    time.and_then(|time| u64::try_from(time.as_millisecond()).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use InactiveState::{Completed, Failed, Stopped};
    use serde_json::json;

    /// Returns a container that ran from second 10 to second 20, after `events` of the form `ACTION SIGNAL SECOND`.
    fn exited(exit_code: i32, events: &[&str]) -> ContainerHistory {
        let mut history = ContainerHistory::default();
        history.record_inspection(&json!({"State": {
            "Status": "exited", "ExitCode": exit_code,
            "StartedAt": "1970-01-01T00:00:10Z", "FinishedAt": "1970-01-01T01:00:20+01:00",
        }}));
        for event in events {
            let words: Vec<&str> = event.split(' ').collect();
            let attributes = json!({"signal": words[1], "exitCode": exit_code.to_string()});
            let time = words[2].parse::<u64>().unwrap() * 1_000_000_000;
            let event = json!({"Action": words[0], "Actor": {"Attributes": attributes}, "timeNano": time});
            history.record_event(&serde_json::from_value(event).unwrap(), 15);
        }
        history
    }

    #[test]
    fn events_tell_a_stop_from_a_crash() {
        for (exit_code, events, expected) in [
            (137, vec!["kill 15 11", "kill 9 20"], Stopped),
            (137, vec!["stop - 20"], Stopped),
            (0, vec!["stop - 20"], Stopped),
            (137, vec!["die - 20", "cleanup - 20", "cleanup - 20"], Stopped),
            (137, vec!["cleanup - 11", "die - 20", "cleanup - 20"], Failed),
            (143, vec![], Stopped),
            (137, vec![], Failed),
            (137, vec!["kill 9 20"], Failed),
            (1, vec!["stop - 9", "kill 1 15"], Failed),
            (0, vec![], Completed),
        ] {
            let outcome = exited(exit_code, &events).outcome(0).unwrap();
            assert_eq!((outcome.phase, outcome.ended_ms), (Phase::Ended(expected), Some(20_000)), "{events:?}");
        }
    }

    #[test]
    fn kill_that_the_agent_did_not_see_raises_no_alarm() {
        let unseen = |exit_code| exited(exit_code, &[]).outcome(30_000).unwrap().phase;
        assert_eq!([unseen(137), unseen(1)], [Phase::EndedUnseen(Stopped), Phase::EndedUnseen(Failed)]);
    }

    #[test]
    fn removed_container_is_remembered_only_after_a_crash() {
        let exit = exited(137, &["oom - 20", "die - 20"]).failure_before_removal(true).unwrap().exit.unwrap();
        assert_eq!((exit.signal.as_str(), exit.reason.as_str()), ("KILL", OUT_OF_MEMORY));
        assert_eq!(exited(137, &["kill 9 20", "die - 20"]).failure_before_removal(false), None);
        assert_eq!(exited(137, &["die - 20"]).failure_before_removal(true), None);
        assert_eq!(exited(0, &["die - 20"]).failure_before_removal(false), None);
    }
}
