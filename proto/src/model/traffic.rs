//! The limits of traffic reports, and how their figures are added up and ordered.

use crate::v1::TrafficFigures;
use std::collections::BTreeMap;

/// The window of a request that names none.
pub const DEFAULT_WINDOW_SECONDS: u32 = 30;
/// The longest window. Agents remember no more.
pub const MAX_WINDOW_SECONDS: u32 = 60;
/// Maximum number of entries in each list of a report.
const MAX_ENTRIES: usize = 1_000;

impl TrafficFigures {
    /// Adds the figures of other connections.
    pub fn include(&mut self, other: &Self) {
        self.connections = self.connections.saturating_add(other.connections);
        self.refused = self.refused.saturating_add(other.refused);
        self.unanswered = self.unanswered.saturating_add(other.unanswered);
        self.denied = self.denied.saturating_add(other.denied);
        self.retried = self.retried.saturating_add(other.retried);
        self.connections_per_second += other.connections_per_second;
        self.failures_per_second += other.failures_per_second;
    }

    /// Returns the number of refused and unanswered connections.
    #[must_use]
    pub fn failures(&self) -> u64 {
        self.refused.saturating_add(self.unanswered)
    }
}

/// Adds up the figures of equal keys, and returns the sums with the most failures first, and then the busiest.
///
/// Sets `is_truncated` if entries are left out because a report's list is full.
pub fn rank<K: Ord>(
    entries: impl IntoIterator<Item = (K, TrafficFigures)>,
    is_truncated: &mut bool,
) -> Vec<(K, TrafficFigures)> {
    let mut sums: BTreeMap<K, TrafficFigures> = BTreeMap::new();
    for (key, figures) in entries {
        sums.entry(key).or_default().include(&figures);
    }
    // A connection fails some time after it was made, which may have been before the window.
    for figures in sums.values_mut() {
        figures.connections = figures.connections.max(figures.failures());
        figures.connections_per_second = figures.connections_per_second.max(figures.failures_per_second);
    }
    let mut ranked = Vec::from_iter(sums);
    // The sort is stable, so entries with equal figures stay in the order of their keys.
    ranked.sort_by(|(_, left), (_, right)| {
        let by_failures = right.failures_per_second.total_cmp(&left.failures_per_second);
        by_failures.then(right.connections_per_second.total_cmp(&left.connections_per_second))
    });
    *is_truncated |= ranked.len() > MAX_ENTRIES;
    ranked.truncate(MAX_ENTRIES);
    ranked
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rates(connections_per_second: f64, failures_per_second: f64) -> TrafficFigures {
        TrafficFigures { connections_per_second, failures_per_second, ..TrafficFigures::default() }
    }

    #[test]
    fn failing_entries_come_first_and_survive_the_limit() {
        let idle = (10..2_000).map(|key| (key, rates(0.5, 0.0)));
        let others = [(1, rates(9.0, 0.0)), (2, rates(5.0, 0.0)), (2, rates(5.0, 0.0)), (3_000, rates(0.1, 0.1))];
        let mut is_truncated = false;
        let ranked = rank(idle.chain(others), &mut is_truncated);
        assert_eq!(ranked[..3], [(3_000, rates(0.1, 0.1)), (2, rates(10.0, 0.0)), (1, rates(9.0, 0.0))]);
        assert_eq!((ranked.len(), is_truncated), (MAX_ENTRIES, true));
    }
}
