//! Schedules active checks, for a host whose kernel cannot report unanswered SYNs. Pure; callers pass the time.
//!
//! Invariant: at most 30 checks start per second, whatever the size of the cluster.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Minimum time between two batches of checks. With three checks in a batch, it gives the limit of 30 a second.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// Number of endpoints in use in a batch. It also has one of all the endpoints.
const IN_USE_PER_BATCH: usize = 2;
/// Minimum duration of a round over the endpoints in use, so that none is checked more often in a small cluster.
const IN_USE_ROUND: Duration = Duration::from_millis(500);
/// Minimum duration of a round over all endpoints.
const FULL_ROUND: Duration = Duration::from_secs(5);

/// Two rounds of checks: a quick one over the endpoints that have connections, and a slow one over all.
pub(super) struct ActiveChecks {
    /// The endpoints that have connections.
    in_use: BTreeSet<SocketAddr>,
    /// The rest of the current round over `in_use`.
    queue: VecDeque<SocketAddr>,
    /// The endpoint that the round over all has reached, or `None` between rounds.
    cursor: Option<SocketAddr>,
    next_batch_at: Instant,
    next_in_use_round_at: Instant,
    next_full_round_at: Instant,
}

impl ActiveChecks {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            in_use: BTreeSet::new(),
            queue: VecDeque::new(),
            cursor: None,
            next_batch_at: now,
            next_in_use_round_at: now,
            next_full_round_at: now,
        }
    }

    /// Sets the endpoints in use, from the next round on.
    pub(super) fn set_in_use(&mut self, endpoints: BTreeSet<SocketAddr>) {
        self.in_use = endpoints;
    }

    /// Returns the endpoints to check now.
    ///
    /// `next_after` steps through all endpoints. It returns the first one for `None`, and `None` after the last one.
    pub(super) fn take_due(
        &mut self,
        now: Instant,
        next_after: impl FnOnce(Option<SocketAddr>) -> Option<SocketAddr>,
    ) -> Vec<SocketAddr> {
        if now < self.next_batch_at {
            return Vec::new();
        }
        self.next_batch_at = now + BATCH_INTERVAL;

        // The quick round. In a large cluster it takes longer than its minimum, since the batches do not grow.
        if self.queue.is_empty() && now >= self.next_in_use_round_at {
            self.queue.extend(&self.in_use);
            self.next_in_use_round_at = now + IN_USE_ROUND;
        }
        let count = self.queue.len().min(IN_USE_PER_BATCH);
        let mut batch: Vec<SocketAddr> = self.queue.drain(..count).collect();

        // The slow round.
        if self.cursor.is_some() {
            self.cursor = next_after(self.cursor);
        } else if now >= self.next_full_round_at {
            self.cursor = next_after(None);
            self.next_full_round_at = now + FULL_ROUND;
        }
        if let Some(endpoint) = self.cursor {
            batch.push(endpoint);
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the ports that are checked in ten seconds, if the endpoints have the ports 1 to `total`.
    fn checked(total: u16, in_use: impl Iterator<Item = u16>) -> Vec<u16> {
        let endpoint = |port| SocketAddr::from(([10, 0, 0, 1], port));
        let start = Instant::now();
        let mut checks = ActiveChecks::new(start);
        checks.set_in_use(in_use.map(endpoint).collect());
        let next_after = |previous: Option<SocketAddr>| {
            Some(previous.map_or(1, |previous| previous.port() + 1)).filter(|port| *port <= total).map(endpoint)
        };
        let due = (0..1_000).flat_map(|tick| checks.take_due(start + Duration::from_millis(10) * tick, next_after));
        due.map(|endpoint| endpoint.port()).collect()
    }

    #[test]
    fn endpoints_in_use_are_checked_more_often() {
        let ports = checked(3, [2].into_iter());
        assert_eq!([1, 2, 3].map(|port| ports.iter().filter(|checked| **checked == port).count()), [2, 22, 2]);
    }

    #[test]
    fn rate_does_not_grow_with_the_cluster() {
        assert_eq!(checked(50_000, 1..5_000).len(), 300);
    }
}
