//! Limits the bytes that requests without an effect add to the audit log, so that they cannot rotate the changes away.
//! Performs no IO, and takes the time as a parameter.

use crate::pki::Identity;
use std::collections::BTreeMap;

/// The limit for all callers together. At this rate, filling the rotated files takes about a month.
const TOTAL: Rate = Rate { burst_bytes: 16 << 20, bytes_per_second: 100 };
/// The limit for each caller and [`Category`], so that one caller cannot hide the requests of another.
const PER_CALLER: Rate = Rate { burst_bytes: 512 << 10, bytes_per_second: 10 };
/// Maximum number of callers whose omitted requests are counted separately.
const MAX_NAMED_CALLERS: usize = 8;

/// Why a request had no effect. Each has its own limit, so that a caller's dry runs and mistakes hide no denial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Category {
    Denied,
    Other,
}

#[derive(Clone, Copy)]
struct Rate {
    burst_bytes: u64,
    bytes_per_second: u64,
}

/// A leaky bucket.
#[derive(Clone, Copy, Default)]
struct Bucket {
    bytes: u64,
    updated_at_s: u64,
}

impl Bucket {
    /// Returns the bucket at `now_s` with `bytes` added, or `None` if they do not fit.
    fn with_added(self, bytes: u64, rate: Rate, now_s: u64) -> Option<Self> {
        let bytes = self.bytes_at(rate, now_s) + bytes;
        (bytes <= rate.burst_bytes).then_some(Self { bytes, updated_at_s: now_s })
    }

    fn bytes_at(self, rate: Rate, now_s: u64) -> u64 {
        self.bytes.saturating_sub(now_s.saturating_sub(self.updated_at_s).saturating_mul(rate.bytes_per_second))
    }
}

/// The requests that were left out of the log.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Omitted {
    pub(super) total: u64,
    /// The counts of the first [`MAX_NAMED_CALLERS`] callers.
    pub(super) by_caller: BTreeMap<String, u64>,
}

/// Decides which requests without an effect are logged, and counts the others.
#[derive(Default)]
pub(super) struct RateLimit {
    total: Bucket,
    /// An entry is added only with a line that fits into `total`, which bounds their number.
    callers: BTreeMap<(String, Category), Bucket>,
    omitted: Omitted,
}

impl RateLimit {
    /// Returns whether a line of `bytes` may be written, and otherwise counts it as omitted.
    pub(super) fn admit(&mut self, identity: &Identity, category: Category, bytes: u64, now_s: u64) -> bool {
        let key = (identity.to_string().chars().take(260).collect::<String>(), category);
        let caller = self.callers.get(&key).copied().unwrap_or_default().with_added(bytes, PER_CALLER, now_s);
        if let (Some(caller), Some(total)) = (caller, self.total.with_added(bytes, TOTAL, now_s)) {
            self.callers.insert(key, caller);
            self.total = total;
            return true;
        }
        self.omitted.total += 1;
        if self.omitted.by_caller.len() < MAX_NAMED_CALLERS || self.omitted.by_caller.contains_key(&key.0) {
            *self.omitted.by_caller.entry(key.0).or_default() += 1;
        }
        false
    }

    /// Returns what was omitted since the last call, and forgets the callers whose buckets are empty.
    pub(super) fn take_omitted(&mut self, now_s: u64) -> Omitted {
        self.callers.retain(|_, bucket| bucket.bytes_at(PER_CALLER, now_s) > 0);
        std::mem::take(&mut self.omitted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE_BYTES: u64 = 1 << 10;

    fn admitted(limit: &mut RateLimit, user: &str, category: Category, attempts: u64, now_s: u64) -> u64 {
        let identity = Identity::user(user, Vec::new());
        (0..attempts).filter(|_| limit.admit(&identity, category, LINE_BYTES, now_s)).count() as u64
    }

    #[test]
    fn flood_of_one_caller_is_counted_and_hides_nobody_else() {
        let mut limit = RateLimit::default();
        assert_eq!(admitted(&mut limit, "eve", Category::Other, 2_000, 0), 512);
        assert_eq!(admitted(&mut limit, "eve", Category::Denied, 1, 0), 1);
        assert_eq!(admitted(&mut limit, "bob", Category::Other, 1, 0), 1);
        assert_eq!(limit.take_omitted(0), Omitted { total: 1_488, by_caller: [("user:eve".into(), 1_488)].into() });
        assert_eq!(limit.take_omitted(0), Omitted::default());
        assert_eq!(admitted(&mut limit, "eve", Category::Other, 100, 1_024), 10);
        limit.take_omitted(1_000_000);
        assert!(limit.callers.is_empty());
    }

    #[test]
    fn many_callers_share_one_limit() {
        let mut limit = RateLimit::default();
        let mut flood = |now_s| -> u64 {
            (0..100).map(|user| admitted(&mut limit, &format!("u{user}"), Category::Denied, 600, now_s)).sum()
        };
        assert_eq!(flood(0) * LINE_BYTES, TOTAL.burst_bytes);
        assert_eq!(flood(86_400), 86_400 * TOTAL.bytes_per_second / LINE_BYTES);
        assert_eq!(limit.take_omitted(86_400).by_caller.len(), MAX_NAMED_CALLERS);
    }
}
