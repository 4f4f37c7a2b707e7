//! Recent latencies, from which timeouts and diagnostics are derived.

use fairlead_proto::lock::MutexExt as _;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

/// Number of samples kept.
const SAMPLES: usize = 9;

/// The duration of this process's synced writes to the Raft log.
pub(crate) static FSYNC: Latency = Latency::new();

/// The latest samples of one latency.
#[derive(Debug)]
pub(crate) struct Latency(Mutex<VecDeque<Duration>>);

impl Latency {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(VecDeque::new()))
    }

    pub(crate) fn record(&self, sample: Duration) {
        let mut samples = self.0.locked();
        samples.truncate(SAMPLES - 1);
        samples.push_front(sample);
    }

    pub(crate) fn clear(&self) {
        self.0.locked().clear();
    }

    /// Returns the median, which a single stall does not move, or zero if there is no sample.
    pub(crate) fn median(&self) -> Duration {
        let mut samples: Vec<_> = self.0.locked().iter().copied().collect();
        samples.sort_unstable();
        samples.get(samples.len().saturating_sub(1) / 2).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_ignores_a_stall_and_follows_a_lasting_change() {
        let latency = Latency::new();
        assert_eq!(latency.median(), Duration::ZERO);
        [2, 5_000, 1].into_iter().for_each(|ms| latency.record(Duration::from_millis(ms)));
        assert_eq!(latency.median(), Duration::from_millis(2));
        (0..100).for_each(|_| latency.record(Duration::from_millis(1)));
        (0..5).for_each(|_| latency.record(Duration::from_millis(200)));
        assert_eq!(latency.median(), Duration::from_millis(200));
    }
}
