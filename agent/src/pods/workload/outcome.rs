//! What systemd or a container engine says about the last run of a program, in terms that both share.

use fairlead_proto::v1::{InactiveState, WorkloadExit};
use nix::sys::signal::Signal;
use std::time::SystemTime;

/// Shells and container engines report a death by signal as this plus the signal's number.
pub(super) const SIGNAL_EXIT_BASE: i32 = 128;
/// The exit code of a program that ends because of SIGTERM.
pub(super) const TERMINATED_EXIT_CODE: i32 = SIGNAL_EXIT_BASE + Signal::SIGTERM as i32;
pub(super) const OUT_OF_MEMORY: &str = "out of memory";
pub(super) const NOT_STARTED: &str = "could not be started";

/// The state of a unit or container, and how its last run ended.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Outcome {
    pub phase: Phase,
    /// How often its manager has restarted it automatically. A start by hand resets this.
    pub restarts: u32,
    /// When its last run ended, in milliseconds since the epoch.
    pub ended_ms: Option<u64>,
    pub exit: Option<WorkloadExit>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    /// It does not run, and its manager remembers no run.
    #[default]
    NotStarted,
    /// It is starting, running or stopping.
    Running,
    /// It has ended, and its manager will start it again.
    AwaitingRestart { has_failed: bool },
    /// It has ended.
    Ended(InactiveState),
    /// It ended while the agent was not watching, so that the state is a guess.
    EndedUnseen(InactiveState),
}

/// Describes the end of a process that the signal with this number has killed.
pub(super) fn exit_by_signal(number: i32) -> WorkloadExit {
    let name = Signal::try_from(number).map(|signal| signal.as_str().trim_start_matches("SIG").to_owned());
    WorkloadExit { signal: name.unwrap_or_else(|_| number.to_string()), ..WorkloadExit::default() }
}

pub(super) fn exit_with_code(code: i32) -> WorkloadExit {
    WorkloadExit { code: Some(code), ..WorkloadExit::default() }
}

/// Returns the wall clock in milliseconds since the epoch, as systemd and the engines use it.
pub(super) fn wall_clock_ms() -> u64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}
