//! Estimates how many bytes a link carries in a given time. Pure: the caller supplies the time.

use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::time::Instant;

/// The duration of a smaller transfer says more about the round trip and the disk than about the link.
pub(in crate::raft) const MIN_SAMPLE_BYTES: usize = 16 * 1024;
/// An older sample is ignored, because the link may have become slower while it was idle.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(10);
/// The slowest rate for which deadlines allow, in bytes per second. A link of 1 Mbit/s gives this to each of four
/// followers.
const MIN_BYTES_PER_SECOND: u64 = 30_000;

/// Returns how much longer a deadline is for a transfer of this size.
pub(crate) fn transfer_allowance(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64 / MIN_BYTES_PER_SECOND)
}

/// The latest measurement of a link.
#[derive(Clone, Copy, Default)]
pub(in crate::raft) struct Rate(Option<Sample>);

#[derive(Clone, Copy)]
struct Sample {
    bytes: usize,
    took: Duration,
    at: Instant,
}

impl Rate {
    pub(in crate::raft) fn record(&mut self, bytes: usize, took: Duration, now: Instant) {
        if bytes >= MIN_SAMPLE_BYTES {
            self.0 = Some(Sample { bytes, took, at: now });
        }
    }

    /// Returns the bytes that pass in `period`, within `bounds`. Without a recent sample, that is the lower bound.
    pub(in crate::raft) fn bytes_in(self, period: Duration, bounds: &RangeInclusive<usize>, now: Instant) -> usize {
        let sample = self.0.filter(|sample| now.saturating_duration_since(sample.at) < SAMPLE_LIFETIME);
        let bytes = sample.map_or(0, |it| it.bytes as u128 * period.as_micros() / it.took.as_micros().max(1));
        usize::try_from(bytes).unwrap_or(usize::MAX).clamp(*bounds.start(), *bounds.end())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_large_recent_transfers() {
        let (now, second, bounds) = (Instant::now(), Duration::from_secs(1), 1_000..=1_000_000);
        let mut rate = Rate::default();
        assert_eq!(rate.bytes_in(second, &bounds, now), 1_000);
        rate.record(100_000, 2 * second, now);
        rate.record(100, 2 * second, now);
        assert_eq!(rate.bytes_in(second, &bounds, now), 50_000);
        rate.record(100_000, Duration::ZERO, now);
        assert_eq!(rate.bytes_in(second, &bounds, now), 1_000_000);
        assert_eq!(rate.bytes_in(second, &bounds, now + SAMPLE_LIFETIME), 1_000);
    }
}
