//! The announcer's time, and when a stall or a suspension of the host last interrupted it.

use crate::runtime::timer::EPOCH;
use std::time::{Duration, SystemTime};

/// The wall clock runs ahead of the monotonic one by more than this if the host was suspended. Less may be a correction
/// of the clock.
const SUSPENSION: Duration = Duration::from_secs(1);
/// After a stall, deltas that arrive within this time may have waited in a buffer.
const STALE_PERIOD: Duration = Duration::from_secs(1);

/// Returns the present as the responder counts it. Counting from [`EPOCH`] lets its probes share the agent's beat.
pub(super) fn now() -> Duration {
    EPOCH.elapsed()
}

/// A moment by both clocks. Only the wall clock runs while the host is suspended.
#[derive(Clone, Copy)]
struct Clocks {
    monotonic: Duration,
    wall: SystemTime,
}

impl Clocks {
    fn read() -> Self {
        Self { monotonic: now(), wall: SystemTime::now() }
    }

    fn was_suspended_since(self, earlier: Self) -> bool {
        // An error means that the wall clock was set back, which is no suspension.
        let Ok(passed) = self.wall.duration_since(earlier.wall) else { return false };
        let awake = self.monotonic - earlier.monotonic;
        passed > awake + SUSPENSION
    }
}

/// One waking of the loop.
pub(super) struct Wake {
    pub now: Duration,
    /// Whether the host was suspended since the previous one.
    pub was_suspended: bool,
}

/// When the loop has woken.
pub(super) struct Wakes {
    /// When it last woke.
    woke_at: Clocks,
    /// When it last woke from a stall or a suspension.
    resumed_at: Option<Duration>,
}

impl Wakes {
    pub fn new() -> Self {
        Self { woke_at: Clocks::read(), resumed_at: None }
    }

    /// Records that the loop is awake.
    pub fn record(&mut self) -> Wake {
        let clocks = Clocks::read();
        let was_suspended = clocks.was_suspended_since(self.woke_at);
        self.woke_at = clocks;
        Wake { now: clocks.monotonic, was_suspended }
    }

    /// Records that a stall or a suspension has ended.
    pub fn record_resumption(&mut self, now: Duration) {
        self.resumed_at = Some(now);
    }

    /// Returns whether a stall has ended within the last [`STALE_PERIOD`].
    pub fn has_just_resumed(&self, now: Duration) -> bool {
        self.resumed_at.is_some_and(|at| now < at + STALE_PERIOD)
    }

    pub fn has_stalled_since(&self, earlier: Duration) -> bool {
        self.resumed_at.is_some_and(|at| at > earlier)
    }
}
