//! Turns successive readings of the kernel's handshake sets into [`Traffic`]. Pure; callers pass the time.
//!
//! The kernel keeps no log. An element with a later time shows a new packet, and one that has gone before it expired
//! shows an answer.

use crate::failover_timers::ejection::UNANSWERED_TIMEOUT;
use crate::services::outlier::traffic::{Clients, Traffic};
use crate::services::shared_table::handshakes::RETRIED_TIMEOUT;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Two readings of one element give times that differ by less than this. The kernel's clock may tick every 10 ms.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(25);

/// When the kernel recorded each endpoint of a set.
pub(super) type Times = BTreeMap<SocketAddr, Instant>;

/// One reading of the sets.
#[derive(Debug)]
pub(super) struct Reading {
    /// The first unanswered SYN.
    pub(super) unanswered: Times,
    /// The latest unanswered SYN, if there were several.
    pub(super) retried: Times,
    /// The latest SYN-ACK, if that set was read.
    pub(super) used: Option<Times>,
    /// When the reading ended.
    pub(super) at: Instant,
    /// How long it took. Its times may be too late by that much.
    pub(super) took: Duration,
}

/// The last reading.
#[derive(Debug, Default)]
pub(super) struct Readings {
    unanswered: Times,
    retried: Times,
    used: Times,
    read_at: Option<Instant>,
}

impl Readings {
    /// Replaces the last reading, and adds what has happened since to `traffic`.
    pub(super) fn advance(&mut self, reading: Reading, traffic: &mut Traffic) {
        let tolerance = CLOCK_TOLERANCE + reading.took;
        let is_new = |old: &Times, endpoint, at: Instant| old.get(&endpoint).is_none_or(|old| at > *old + tolerance);

        let previous_at = self.read_at.unwrap_or(reading.at);
        let sets = [
            (&self.unanswered, &reading.unanswered, UNANSWERED_TIMEOUT),
            (&self.retried, &reading.retried, RETRIED_TIMEOUT),
        ];
        for (old, new, timeout) in sets {
            for (&endpoint, &recorded_at) in old {
                let is_gone = !new.contains_key(&endpoint);
                if is_gone && reading.at + tolerance < recorded_at + timeout {
                    traffic.answered.push(Clients { endpoint, at: previous_at, count: 0 });
                }
            }
        }
        for (&endpoint, &at) in &reading.unanswered {
            if !is_new(&self.unanswered, endpoint, at) {
                continue;
            }
            // The time of this element changes only if it was removed in between.
            let replaces_unexpired =
                self.unanswered.get(&endpoint).is_some_and(|old| at + tolerance < *old + UNANSWERED_TIMEOUT);
            if replaces_unexpired {
                traffic.answered.push(Clients { endpoint, at: previous_at, count: 0 });
            }
            traffic.unanswered.push(Clients { endpoint, at, count: 1 });
        }
        for (&endpoint, &at) in &reading.retried {
            if is_new(&self.retried, endpoint, at) {
                traffic.unanswered.push(Clients { endpoint, at, count: 1 });
            }
        }

        if let Some(used) = reading.used {
            for (&endpoint, &at) in &used {
                if is_new(&self.used, endpoint, at) {
                    let earliest = at.checked_sub(reading.took).unwrap_or(at);
                    traffic.answered.push(Clients { endpoint, at: earliest, count: 1 });
                }
            }
            self.used = used;
        }
        self.unanswered = reading.unanswered;
        self.retried = reading.retried;
        self.read_at = Some(reading.at);
    }

    /// Returns the number of elements about unanswered SYNs.
    pub(super) fn count_unanswered(&self) -> usize {
        self.unanswered.len() + self.retried.len()
    }

    /// Returns since when `endpoint` has left a SYN unanswered, if it has.
    pub(super) fn unanswered_since(&self, endpoint: SocketAddr) -> Option<Instant> {
        self.unanswered.get(&endpoint).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the time of each reading and of its first unanswered SYN, in milliseconds. Returns how many answers and
    /// SYNs the last one shows.
    fn last_news(readings: &[(u64, Option<u64>)]) -> (usize, usize) {
        let start = Instant::now();
        let time = |ms| start + Duration::from_millis(ms);
        let mut state = Readings::default();
        let mut traffic = Traffic::default();
        for &(at, first) in readings {
            let unanswered = first.map(|first| (([10, 0, 0, 1], 80).into(), time(first))).into_iter().collect();
            let reading = Reading { unanswered, retried: Times::new(), used: None, at: time(at), took: Duration::ZERO };
            traffic = Traffic::default();
            state.advance(reading, &mut traffic);
        }
        (traffic.answered.len(), traffic.unanswered.len())
    }

    #[test]
    fn only_an_element_that_goes_early_shows_an_answer() {
        assert_eq!(last_news(&[(100, Some(50))]), (0, 1));
        assert_eq!(last_news(&[(100, Some(50)), (200, Some(58))]), (0, 0), "the same SYN");
        assert_eq!(last_news(&[(100, Some(50)), (200, None)]), (1, 0));
        assert_eq!(last_news(&[(100, Some(50)), (200, Some(180))]), (1, 1));
        assert_eq!(last_news(&[(3_000, Some(50)), (3_100, None)]), (0, 0), "expired");
        assert_eq!(last_news(&[(3_000, Some(50)), (3_100, Some(3_060))]), (0, 1));
    }
}
