//! A token bucket that limits what one agent can make the servers do.

use std::time::{Duration, Instant};

/// A token bucket, represented by the time at which it is full again.
#[derive(Debug)]
pub(crate) struct RateLimit {
    full_at: Instant,
    burst: u32,
    refill_interval: Duration,
}

impl RateLimit {
    /// Creates a full bucket of `burst` tokens, which gains one token per `refill_interval`.
    pub(crate) fn new(now: Instant, burst: u32, refill_interval: Duration) -> Self {
        Self { full_at: now, burst, refill_interval }
    }

    /// Returns the time until a token is available.
    pub(crate) fn delay(&self, now: Instant) -> Duration {
        self.full_at.saturating_duration_since(now).saturating_sub(self.refill_interval * self.burst.saturating_sub(1))
    }

    /// Spends a token.
    pub(crate) fn spend(&mut self, now: Instant) {
        self.full_at = self.full_at.max(now) + self.refill_interval;
    }

    /// Spends a token if one is available.
    pub(crate) fn try_spend(&mut self, now: Instant) -> bool {
        let is_available = self.delay(now).is_zero();
        if is_available {
            self.spend(now);
        }
        is_available
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_burst_then_spaces_tokens() {
        let mut now = Instant::now();
        let mut limit = RateLimit::new(now, 10, Duration::from_secs(5));
        for _ in 0..2 {
            let mut pauses = Vec::new();
            for _ in 0..12 {
                assert!(limit.try_spend(now));
                let delay = limit.delay(now);
                assert!(delay.is_zero() || !limit.try_spend(now));
                pauses.push(delay.as_secs());
                now += delay;
            }
            assert_eq!(pauses, [0, 0, 0, 0, 0, 0, 0, 0, 0, 5, 5, 5]);
            now += Duration::from_secs(3_600);
        }
    }
}
