//! Limits an expensive operation to a fraction of the elapsed time, while allowing bursts.

use std::time::{Duration, Instant};

/// A token bucket of time. It refills at `1 / divisor` of the elapsed time, up to `capacity`.
#[derive(Debug)]
pub struct TimeBudget {
    capacity: Duration,
    divisor: u32,
    remaining: Duration,
    /// The instant from which the budget refills.
    refill_from: Instant,
}

impl TimeBudget {
    /// Creates a full budget of `capacity` that refills at `1 / divisor` of the elapsed time.
    #[must_use]
    pub fn new(divisor: u32, capacity: Duration, now: Instant) -> Self {
        Self { capacity, divisor, remaining: capacity, refill_from: now }
    }

    /// Deducts `cost` and returns when the operation may run again: `now` if the budget covered the cost, otherwise
    /// `now + cooldown`.
    pub fn spend(&mut self, cost: Duration, cooldown: Duration, now: Instant) -> Instant {
        self.remaining =
            self.capacity.min(self.remaining + now.saturating_duration_since(self.refill_from) / self.divisor);
        let cooldown = if cost <= self.remaining { Duration::ZERO } else { cooldown };
        self.remaining = self.remaining.saturating_sub(cost);
        // The cooldown pays for this run, so the budget does not refill during it.
        self.refill_from = now + cooldown;
        self.refill_from
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_burst_then_limits_to_fraction() {
        let start = Instant::now();
        let cost = Duration::from_millis(10);
        let mut budget = TimeBudget::new(50, Duration::from_millis(200), start);
        let mut now = start;
        let mut runs = 0;
        while now < start + Duration::from_secs(100) {
            now = budget.spend(cost, cost * 50, now + cost);
            runs += 1;
        }
        // 2% of 100 s, plus the initial burst.
        assert!((205..=225).contains(&runs), "{runs}");
        let later = now + Duration::from_secs(10);
        assert_eq!(budget.spend(cost, cost * 50, later), later, "the budget should have refilled");
    }

    #[test]
    fn exhausted_budget_imposes_cooldown() {
        let start = Instant::now();
        let mut budget = TimeBudget::new(10, Duration::from_secs(2), start);
        let slow = Duration::from_millis(800);
        assert_eq!(budget.spend(slow, slow * 10, start), start);
        assert_eq!(budget.spend(slow, slow * 10, start), start);
        assert_eq!(budget.spend(slow, slow * 10, start), start + slow * 10);
    }
}
