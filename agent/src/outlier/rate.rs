//! A token bucket. Pure; callers pass the time.

use std::time::{Duration, Instant};

/// Admits `PER_SECOND` events a second on average, and `BURST` at once.
#[derive(Debug, Default)]
pub(super) struct RateLimit<const PER_SECOND: u32, const BURST: u32> {
    /// When the bucket is full again.
    full_at: Option<Instant>,
}

impl<const PER_SECOND: u32, const BURST: u32> RateLimit<PER_SECOND, BURST> {
    /// Takes a token if there is one.
    pub(super) fn admit(&mut self, now: Instant) -> bool {
        let interval = Duration::from_secs(1) / PER_SECOND;
        let full_at = self.full_at.map_or(now, |at| at.max(now)) + interval;
        let is_admitted = full_at <= now + interval * BURST;
        if is_admitted {
            self.full_at = Some(full_at);
        }
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admits_a_burst_and_then_the_rate() {
        let (mut limit, start) = (RateLimit::<10, 4>::default(), Instant::now());
        let admitted = |ms| (0..100).filter(|_| limit.admit(start + Duration::from_millis(ms))).count();
        assert_eq!([0, 99, 100, 300, 60_000].map(admitted), [4, 0, 1, 2, 4]);
    }
}
