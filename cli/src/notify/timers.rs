//! Measures for how long problems have been there or gone, so that a short one sends nothing. Pure.
//!
//! The timers count observed time, and not the time of day. Another server can therefore continue them.

use super::Problem;
use super::ledger::MAX_PROBLEMS;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// A problem's timer runs back this many times slower than it runs forward. A program that crashes again and again never
/// fails for the whole delay, and must still be reported.
const RECOVERY_SLOWDOWN: u32 = 3;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Timer {
    pub elapsed: Duration,
    /// When it started, in seconds since the Unix epoch.
    pub since: i64,
    /// The latest look counted for it.
    has_advanced: bool,
}

/// The running timers, by the problem's key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Timers {
    /// For problems that are not in the ledger yet.
    present: BTreeMap<String, Timer>,
    /// For problems in the ledger that are no longer seen.
    absent: BTreeMap<String, Timer>,
}

impl Timers {
    pub fn is_empty(&self) -> bool {
        self.present.is_empty() && self.absent.is_empty()
    }

    /// Counts `step` for a problem that is not in the ledger, and returns its timer.
    pub fn count_present(&mut self, problem: &Problem, step: Duration) -> Timer {
        advance(&mut self.present, &problem.key, step, problem.began)
    }

    /// Counts `step` for a problem of the ledger that is not seen at `time`, and returns its timer.
    pub fn count_absent(&mut self, key: &str, step: Duration, time: i64) -> Timer {
        advance(&mut self.absent, key, step, time)
    }

    /// Runs back the timers of the new problems for which `is_gone` holds.
    pub fn recover(&mut self, step: Duration, is_gone: impl Fn(&str) -> bool) {
        self.present.retain(|key, timer| {
            if !is_gone(key) {
                return true;
            }
            timer.elapsed = timer.elapsed.saturating_sub(step / RECOVERY_SLOWDOWN);
            // A new timer is at zero, and would never start for a problem that only every second look finds.
            let has_advanced = std::mem::take(&mut timer.has_advanced);
            has_advanced || !timer.elapsed.is_zero()
        });
    }

    /// Stops the timers of absence, except those for which `keep` holds.
    pub fn retain_absent(&mut self, keep: impl Fn(&str) -> bool) {
        self.absent.retain(|key, _| keep(key));
    }

    pub fn present(&self, key: &str) -> Option<Timer> {
        self.present.get(key).copied()
    }

    pub fn stop_present(&mut self, key: &str) {
        self.present.remove(key);
    }
}

fn advance(timers: &mut BTreeMap<String, Timer>, key: &str, step: Duration, since: i64) -> Timer {
    if let Some(timer) = timers.get_mut(key) {
        timer.elapsed = timer.elapsed.saturating_add(step);
        timer.has_advanced = true;
        return *timer;
    }
    let timer = Timer { elapsed: Duration::ZERO, since, has_advanced: true };
    if timers.len() < MAX_PROBLEMS || key == super::QUORUM_KEY {
        timers.insert(key.to_owned(), timer);
    }
    timer
}
