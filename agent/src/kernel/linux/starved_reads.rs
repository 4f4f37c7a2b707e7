//! Lets a read of the iptables rules finish while the agent keeps changing them.
//!
//! `iptables-nft-save` starts over whenever the rules have changed meanwhile. Under constant change it would use a whole
//! core and never end, and drift would go unnoticed.
//!
//! Invariant: a read delays at most one change, for a limited time.

use fairlead_proto::lock::{MutexExt as _, ignore_poison};
use std::collections::HashMap;
use std::sync::{Condvar, Mutex};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

/// How long changes may keep a read from finishing.
const STARVED_AFTER: Duration = Duration::from_secs(2);
/// How long a change then waits for the read.
const MAX_WAIT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Undisturbed,
    Interrupted,
    Awaited,
    /// Waiting did not help, for example because another program changes the rules too.
    GivenUp,
}

impl Stage {
    /// Returns the stage of a read of this age when a change is about to be made.
    fn before_change(self, age: Duration) -> Self {
        match self {
            Self::Interrupted if age >= STARVED_AFTER => Self::Awaited,
            Self::Undisturbed | Self::Interrupted => Self::Interrupted,
            Self::Awaited | Self::GivenUp => Self::GivenUp,
        }
    }
}

/// The reads in progress, with the time at which each started.
#[derive(Debug, Default)]
pub(super) struct Reads {
    running: Mutex<HashMap<ThreadId, (Instant, Stage)>>,
    ended: Condvar,
}

impl Reads {
    pub(super) fn run<T>(&self, read: impl FnOnce() -> T) -> T {
        let thread = std::thread::current().id();
        self.running.locked().insert(thread, (Instant::now(), Stage::Undisturbed));
        let result = read();
        self.running.locked().remove(&thread);
        self.ended.notify_all();
        result
    }

    /// Call this before each change.
    pub(super) fn wait_for_starved(&self) {
        let mut running = self.running.locked();
        running.values_mut().for_each(|(started, stage)| *stage = stage.before_change(started.elapsed()));
        drop(ignore_poison(self.ended.wait_timeout_while(running, MAX_WAIT, |running| {
            running.values().any(|(_, stage)| *stage == Stage::Awaited)
        })));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the ages, in seconds, of the read at those changes that wait for it.
    fn waits(changes: &[u64]) -> Vec<u64> {
        let mut stage = Stage::Undisturbed;
        let is_delayed = |age: &u64| {
            stage = stage.before_change(Duration::from_secs(*age));
            stage == Stage::Awaited
        };
        changes.iter().copied().filter(is_delayed).collect()
    }

    #[test]
    fn only_one_change_waits_for_a_starved_read() {
        assert_eq!(waits(&[0, 1, 2, 7, 8, 60]), [2]);
    }

    #[test]
    fn no_change_waits_for_a_read_that_is_merely_slow() {
        assert!(waits(&[10]).is_empty());
    }
}
