//! A minimal replacement for the part of the `base2histogram` crate that openraft uses, at 2 KB per histogram.
//!
//! When the first value is recorded, the original crate builds 26 MiB of lookup tables for sixteen precisions, although
//! openraft needs only one.
//!
//! A bucket is identified by a value's highest set bit and the two bits after it. That gives four buckets per power of
//! two, and a relative error of at most 1/8.

use std::fmt;
use std::marker::PhantomData;

/// Number of buckets per power of two.
const BUCKETS_PER_POWER: usize = 4;
/// Total number of buckets, enough for any `u64`.
const BUCKETS: usize = BUCKETS_PER_POWER * 63;

/// A histogram of `u64` values. The type parameter exists only to match the API that openraft expects.
#[derive(Clone, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    counts: Box<[u64; BUCKETS]>,
    total: u64,
    slots: PhantomData<T>,
}

/// The sample count and a fixed set of percentiles of a [`Histogram`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names are self-explanatory")]
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { samples, p50, p90, p99, p99_9, .. } = self;
        write!(f, "{samples} samples, p50 {p50}, p90 {p90}, p99 {p99}, p99.9 {p99_9}")
    }
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self { counts: Box::new([0; BUCKETS]), total: 0, slots: PhantomData }
    }
}

impl<T> fmt::Debug for Histogram<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Histogram({:?})", self.percentile_stats())
    }
}

impl<T> Histogram<T> {
    /// Creates an empty histogram.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Records one occurrence of `value`.
    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Records `times` occurrences of `value`.
    pub fn record_n(&mut self, value: u64, times: u64) {
        if let Some(count) = self.counts.get_mut(bucket_index(value)) {
            *count = count.saturating_add(times);
            self.total = self.total.saturating_add(times);
        }
    }

    /// Returns the number of recorded values.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Returns the midpoint of the bucket that contains `quantile` (0.0 to 1.0), or 0 if the histogram is empty.
    #[must_use]
    #[allow(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "an approximate rank is sufficient"
    )]
    pub fn percentile(&self, quantile: f64) -> u64 {
        let rank = (self.total as f64 * quantile).ceil().max(1.0) as u64;
        let mut cumulative = 0_u64;
        for (index, count) in self.counts.iter().enumerate() {
            cumulative = cumulative.saturating_add(*count);
            if cumulative >= rank {
                let (lower, upper) = (lower_bound(index), lower_bound(index + 1));
                return lower + (upper - lower) / 2;
            }
        }
        0
    }

    /// Returns the percentiles that openraft reports.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats {
            samples: self.total,
            p0_1: self.percentile(0.001),
            p1: self.percentile(0.01),
            p5: self.percentile(0.05),
            p10: self.percentile(0.1),
            p50: self.percentile(0.5),
            p90: self.percentile(0.9),
            p99: self.percentile(0.99),
            p99_9: self.percentile(0.999),
        }
    }
}

/// Returns the bucket index of `value`, derived from its three highest bits and their position.
fn bucket_index(value: u64) -> usize {
    let bits = (u64::BITS - value.leading_zeros()) as usize;
    match bits.checked_sub(3) {
        Some(shift) => BUCKETS_PER_POWER * (shift + 1) + ((value >> shift) as usize & (BUCKETS_PER_POWER - 1)),
        None => usize::try_from(value).unwrap_or_default(),
    }
}

/// Returns the smallest value in bucket `index`, or `u64::MAX` if `index` is past the last bucket.
fn lower_bound(index: usize) -> u64 {
    match (index / BUCKETS_PER_POWER).checked_sub(1) {
        Some(shift) if index < BUCKETS => ((index % BUCKETS_PER_POWER + BUCKETS_PER_POWER) as u64) << shift,
        Some(_) => u64::MAX,
        None => index as u64,
    }
}

/// A text rendering of several named histograms, one below the other.
#[derive(Clone, Debug)]
pub struct AsciiChart<T = ()>(Vec<(String, Histogram<T>)>);

impl<T> Default for AsciiChart<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> AsciiChart<T> {
    /// Creates an empty chart.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a named histogram to the chart.
    #[must_use]
    #[allow(clippy::should_implement_trait, reason = "openraft calls the method by this name")]
    pub fn add(mut self, name: &str, histogram: Histogram<T>) -> Self {
        self.0.push((name.to_owned(), histogram));
        self
    }

    /// Returns a value that displays the chart.
    #[must_use]
    pub fn detailed(&self) -> &Self {
        self
    }
}

impl<T> fmt::Display for AsciiChart<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, histogram) in &self.0 {
            writeln!(f, "{name}")?;
            for (index, count) in histogram.counts.iter().enumerate().filter(|(_, count)| **count > 0) {
                // One character per two percent, so at most fifty.
                let bar = usize::try_from(count.saturating_mul(50) / histogram.total.max(1)).unwrap_or_default();
                writeln!(f, "{:>20} {count:>12} {}", lower_bound(index), "#".repeat(bar))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_fall_within_bucket_bounds() {
        for value in
            (0..5_000).chain((3..64).flat_map(|bit| [(1 << bit) - 1, 1 << bit, (1 << bit) + 1])).chain([u64::MAX])
        {
            let index = bucket_index(value);
            assert!(index < BUCKETS && lower_bound(index) <= value, "{value} in {index}");
            assert!(value < lower_bound(index + 1) || (index + 1 == BUCKETS), "{value} in {index}");
        }
    }

    #[test]
    fn percentile_error_is_at_most_one_eighth() {
        let mut histogram = Histogram::<()>::new();
        assert_eq!(histogram.percentile(0.5), 0);
        (1..=10_000).for_each(|value| histogram.record(value));
        let stats = histogram.percentile_stats();
        for (estimate, exact) in [(stats.p1, 100), (stats.p50, 5_000), (stats.p99, 9_900), (stats.p99_9, 9_990)] {
            assert!(estimate.abs_diff(exact) <= exact / 8, "{estimate} for {exact}");
        }
        assert_eq!(stats.samples, 10_000);
        let text = AsciiChart::new().add("all", histogram).detailed().to_string();
        assert!(text.starts_with("all\n") && text.contains('#'), "{text}");
    }
}
