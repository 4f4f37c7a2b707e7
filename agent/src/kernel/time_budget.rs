//! Limits an expensive operation to a fraction of the elapsed time, while allowing bursts.

use std::time::{Duration, Instant};

/// A token bucket of time. It refills at `1 / divisor` of the elapsed time, up to `capacity`.
#[derive(Debug)]
pub struct Budget {
    savings: Duration,
    share: u32,
    left: Duration,
    /// The instant from which the budget refills.
    at: Instant,
}

impl Budget {
    /// Creates a full budget of `capacity` that refills at `1 / divisor` of the elapsed time.
    #[must_use]
    pub fn new(share: u32, savings: Duration, now: Instant) -> Self {
        Self { savings, share, left: savings, at: now }
    }

    /// Deducts `cost` and returns when the operation may run again: `now` if the budget covered the cost, otherwise
    /// `now + cooldown`.
    pub fn spend(&mut self, cost: Duration, rest: Duration, now: Instant) -> Instant {
        self.left = self.savings.min(self.left + now.saturating_duration_since(self.at) / self.share);
        let rest = if cost <= self.left { Duration::ZERO } else { rest };
        self.left = self.left.saturating_sub(cost);
        // The cooldown pays for this run, so the budget does not refill during it.
        self.at = now + rest;
        self.at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_burst_then_limits_to_fraction() {
        let begun = Instant::now();
        let cost = Duration::from_millis(10);
        let mut budget = Budget::new(50, Duration::from_millis(200), begun);
        let mut now = begun;
        let mut times = 0;
        while now < begun + Duration::from_secs(100) {
            now = budget.spend(cost, cost * 50, now + cost);
            times += 1;
        }
        // 2% of 100 s, plus the initial burst.
        assert!((205..=225).contains(&times), "{times}");
        let later = now + Duration::from_secs(10);
        assert_eq!(budget.spend(cost, cost * 50, later), later, "the budget should have refilled");
    }

    #[test]
    fn exhausted_budget_imposes_cooldown() {
        let begun = Instant::now();
        let mut budget = Budget::new(10, Duration::from_secs(2), begun);
        let slow = Duration::from_millis(800);
        assert_eq!(budget.spend(slow, slow * 10, begun), begun);
        assert_eq!(budget.spend(slow, slow * 10, begun), begun);
        assert_eq!(budget.spend(slow, slow * 10, begun), begun + slow * 10);
    }
}
