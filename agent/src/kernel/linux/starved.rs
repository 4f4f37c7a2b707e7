//! Pauses the agent's changes when they keep a program from reading the rules.
//!
//! `nft` and `iptables-nft-save` start over whenever any rule or element has changed meanwhile. Under constant change
//! they would use a whole core and never end, and drift would go unnoticed.
//!
//! Invariant: no change waits for a program that hangs, and each pause at least doubles a run's age before the next.

use fairlead_proto::lock::{MutexExt as _, ignore_poison};
use std::sync::{Condvar, Mutex};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

/// How long changes may keep a program from finishing.
const STARVED_AFTER: Duration = Duration::from_secs(2);

/// The programs that are running, by the thread that waits for each.
static RUNS: Mutex<Vec<(ThreadId, Instant, Run)>> = Mutex::new(Vec::new());
static RUN_ENDED: Condvar = Condvar::new();

#[derive(Default)]
struct Run {
    uses_cpu: bool,
    is_interrupted: bool,
    is_awaited: bool,
    /// The age at which the last pause for it was to end.
    paused_until: Duration,
}

impl Run {
    /// Decides whether a change waits for this run, for at most `limit`.
    fn before_change(&mut self, age: Duration, limit: Duration) {
        self.is_awaited = self.uses_cpu && self.is_interrupted && age >= STARVED_AFTER.max(self.paused_until * 2);
        self.is_interrupted = true;
        if self.is_awaited {
            self.paused_until = age + limit;
        }
    }
}

/// The calling thread's run of a program, which lasts until this is dropped.
pub(super) struct Tracked(ThreadId);

impl Tracked {
    pub(super) fn start() -> Self {
        let thread = std::thread::current().id();
        RUNS.locked().push((thread, Instant::now(), Run::default()));
        Self(thread)
    }

    pub(super) fn set_uses_cpu(&self, uses_cpu: bool) {
        if let Some((_, _, run)) = RUNS.locked().iter_mut().find(|(thread, ..)| *thread == self.0) {
            run.uses_cpu = uses_cpu;
        }
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        RUNS.locked().retain(|(thread, ..)| *thread != self.0);
        RUN_ENDED.notify_all();
    }
}

/// Waits at most `limit` for the programs that earlier changes have starved. Usually there are none.
pub(super) fn wait_before_change(limit: Duration) {
    let mut runs = RUNS.locked();
    runs.iter_mut().for_each(|(_, started, run)| run.before_change(started.elapsed(), limit));
    let waited = RUN_ENDED.wait_timeout_while(runs, limit, |runs| runs.iter().any(|(_, _, run)| run.is_awaited));
    if ignore_poison(waited).1.timed_out() {
        tracing::warn!("a program is still reading the rules after a pause in changes; drift may be found late");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the ages of a run at each change, in seconds. Returns those of the changes that wait for it.
    fn pauses(uses_cpu: bool, changes: impl Iterator<Item = u64>) -> Vec<u64> {
        let mut run = Run { uses_cpu, ..Run::default() };
        let waits = |age: &u64| {
            run.before_change(Duration::from_secs(*age), Duration::from_secs(5));
            run.is_awaited
        };
        changes.filter(waits).collect()
    }

    #[test]
    fn pauses_for_a_starved_program_become_rarer() {
        assert_eq!(pauses(true, 0..100), [2, 14, 38, 86]);
    }

    #[test]
    fn no_change_waits_for_a_program_that_is_merely_slow_or_hangs() {
        assert!(pauses(true, 10..11).is_empty());
        assert!(pauses(false, 0..100).is_empty());
    }
}
