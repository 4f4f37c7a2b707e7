//! Schedules the rescue of pending connections. Pure; callers pass the time.
//!
//! Conntrack sends a retransmitted SYN to the endpoint of the first one. A rescue deletes the unanswered entries of an
//! endpoint that is no longer chosen, so that the client's next SYN reaches another one.
//!
//! Each rescue walks the whole conntrack table. Most endpoints that leave a Service are healthy, so those are rescued
//! only if a SYN to them is unanswered.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// How long an endpoint that left a Service is observed. It covers a client's first retransmissions.
const DEPARTURE_WINDOW: Duration = Duration::from_secs(5);
/// Delay from the first scan to the second. A packet that matched the old rules may create its entry after the first.
const RESCAN_DELAY: Duration = Duration::from_millis(400);
/// Maximum number of endpoints that wait for a rescue. Further departures are ignored.
const MAX_WAITING: usize = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The endpoint left a Service at this time.
    Departed(Instant),
    /// The first scan is due.
    Due,
    /// The first scan started at this time.
    Scanned(Instant),
}

/// The endpoints whose pending connections may need a rescue.
#[derive(Debug, Default)]
pub(super) struct Rescues {
    waiting: BTreeMap<SocketAddr, Stage>,
}

impl Rescues {
    /// Adds an endpoint that the kernel's rules no longer choose because it failed.
    pub(super) fn add_ejected(&mut self, endpoint: SocketAddr) {
        self.waiting.insert(endpoint, Stage::Due);
    }

    /// Adds an endpoint that the kernel's rules no longer choose because the view changed.
    pub(super) fn add_departed(&mut self, endpoint: SocketAddr, now: Instant) {
        if self.waiting.len() >= MAX_WAITING {
            return;
        }
        // A departure is scanned only on a condition, so it must not replace a scan that is certain.
        if self.waiting.get(&endpoint) == Some(&Stage::Due) {
            return;
        }
        self.waiting.insert(endpoint, Stage::Departed(now));
    }

    /// Returns the endpoints to scan for now. `is_unanswered` is asked about each departed endpoint, with the time of
    /// its departure.
    pub(super) fn take_due(
        &mut self,
        now: Instant,
        is_unanswered: impl Fn(SocketAddr, Instant) -> bool,
    ) -> BTreeSet<SocketAddr> {
        let mut due = BTreeSet::new();
        self.waiting.retain(|&endpoint, stage| match *stage {
            // No connection is stuck so far. It is observed until its window ends.
            Stage::Departed(at) if !is_unanswered(endpoint, at) => now < at + DEPARTURE_WINDOW,
            // The first scan.
            Stage::Departed(_) | Stage::Due => {
                *stage = Stage::Scanned(now);
                due.insert(endpoint);
                true
            }
            Stage::Scanned(at) if now < at + RESCAN_DELAY => true,
            // The second scan is the last.
            Stage::Scanned(_) => {
                due.insert(endpoint);
                false
            }
        });
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of the scans in tenths of a second, if a SYN is unanswered from `unanswered_from` on.
    fn scans(add: impl FnOnce(&mut Rescues, SocketAddr, Instant), unanswered_from: u32) -> Vec<u32> {
        let (mut rescues, start) = (Rescues::default(), Instant::now());
        add(&mut rescues, ([10, 0, 0, 1], 80).into(), start);
        let is_scanned = |tick: &u32| {
            !rescues.take_due(start + Duration::from_millis(100) * *tick, |_, _| *tick >= unanswered_from).is_empty()
        };
        let scans = (0..100).filter(is_scanned).collect();
        assert!(rescues.waiting.is_empty());
        scans
    }

    #[test]
    fn ejected_endpoint_is_scanned_twice() {
        assert_eq!(scans(|rescues, endpoint, _| rescues.add_ejected(endpoint), u32::MAX), [0, 4]);
    }

    #[test]
    fn departed_endpoint_is_scanned_only_if_it_does_not_answer() {
        assert_eq!(scans(Rescues::add_departed, 10), [10, 14]);
        assert!(scans(Rescues::add_departed, 60).is_empty());
    }
}
