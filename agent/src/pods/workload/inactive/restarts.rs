//! Tells a program that keeps restarting from one that has recovered. Does no I/O.

/// Number of automatic restarts in a row from which a program keeps restarting.
const MIN_RESTARTS: u32 = 3;
/// A restart that comes later than this after the previous one begins a new series.
const MAX_GAP_MS: u64 = 5 * 60 * 1_000;
/// A program has recovered once it has run for this long, and for twice the time between its last two restarts.
const MIN_RECOVERY_MS: u64 = 30_000;

/// The latest series of a program's automatic restarts. Times are in milliseconds since the epoch.
#[derive(Clone, Copy, Default)]
pub(super) struct Restarts {
    /// The manager's count when it was last seen.
    total: u32,
    in_series: u32,
    first_ms: u64,
    last_ms: u64,
    last_gap_ms: u64,
}

impl Restarts {
    /// Starts with the manager's count. The restarts in it may have been long ago, so they are no series.
    pub fn new(total: u32) -> Self {
        Self { total, ..Self::default() }
    }

    /// Continues a series that an earlier run of the agent has seen.
    pub fn resumed(total: u32, first_ms: u64, now_ms: u64) -> Self {
        Self { total, in_series: total, first_ms, last_ms: now_ms, last_gap_ms: 0 }
    }

    /// Records the manager's count.
    pub fn record(&mut self, total: u32, now_ms: u64) {
        if total < self.total {
            // Somebody has started the program by hand.
            *self = Self::new(0);
        }
        let added = total - self.total;
        if added == 0 {
            return;
        }
        let gap_ms = now_ms.abs_diff(self.last_ms);
        *self = if self.in_series == 0 || gap_ms > MAX_GAP_MS {
            Self { total, in_series: added, first_ms: now_ms, last_ms: now_ms, last_gap_ms: 0 }
        } else {
            let in_series = self.in_series.saturating_add(added);
            Self { total, in_series, first_ms: self.first_ms, last_ms: now_ms, last_gap_ms: gap_ms }
        };
    }

    /// Returns since when the program keeps restarting, if it does.
    pub fn looping_since(&self, is_running: bool, now_ms: u64) -> Option<u64> {
        let limit_ms = if is_running { MIN_RECOVERY_MS.max(2 * self.last_gap_ms) } else { MAX_GAP_MS };
        let is_recent = now_ms.abs_diff(self.last_ms) < limit_ms;
        (self.in_series >= MIN_RESTARTS && is_recent).then_some(self.first_ms)
    }
}
