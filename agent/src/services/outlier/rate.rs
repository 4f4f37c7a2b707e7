//! A token bucket. Pure; callers pass the time.

use std::time::{Duration, Instant};

/// Admits `PER_SECOND` events a second on average, and `BURST` at once.
#[derive(Debug, Default)]
pub(super) struct RateLimit<const PER_SECOND: u32, const BURST: u32> {
    /// When the bucket is full again, or `None` if it has never been used. This time stands in for a count of tokens.
    full_at: Option<Instant>,
}

impl<const PER_SECOND: u32, const BURST: u32> RateLimit<PER_SECOND, BURST> {
    /// Takes a token if there is one.
    pub(super) fn admit(&mut self, now: Instant) -> bool {
        let time_per_token = Duration::from_secs(1) / PER_SECOND;
        // A full bucket gains no more tokens.
        let full_at = self.full_at.unwrap_or(now).max(now);
        let full_after_taking = full_at + time_per_token;
        // An empty bucket takes the time of `BURST` tokens to fill. Any longer means that there is no token to take.
        if full_after_taking > now + time_per_token * BURST {
            return false;
        }
        self.full_at = Some(full_after_taking);
        true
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
