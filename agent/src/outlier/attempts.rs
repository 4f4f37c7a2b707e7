//! The connection attempts that are in flight. Pure; callers pass the time.
//!
//! Invariant: the response to an attempt that has expired or was cancelled is never used.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// How long an attempt waits for a response. It is long enough for a distant endpoint.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of attempts in flight. The oldest, which is the least likely to be answered, makes room.
pub(super) const MAX_IN_FLIGHT: usize = 512;

/// Identifies an attempt. Later attempts have greater IDs.
pub(super) type AttemptId = u64;

/// The endpoint and start time of each attempt.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    in_flight: BTreeMap<AttemptId, (SocketAddr, Instant)>,
    next_id: AttemptId,
    /// The first ID that [`Self::take_new`] has not returned.
    first_new: AttemptId,
}

impl Attempts {
    pub(super) fn start(&mut self, endpoint: SocketAddr, now: Instant) {
        if self.in_flight.len() >= MAX_IN_FLIGHT {
            self.in_flight.pop_first();
        }
        self.in_flight.insert(self.next_id, (endpoint, now));
        self.next_id += 1;
    }

    /// Returns the ID that the next attempt will have.
    pub(super) fn next_id(&self) -> AttemptId {
        self.next_id
    }

    /// Returns the attempts that have started since the last call.
    pub(super) fn take_new(&mut self) -> Vec<(AttemptId, SocketAddr)> {
        let first = std::mem::replace(&mut self.first_new, self.next_id);
        self.in_flight.range(first..).map(|(id, (endpoint, _))| (*id, *endpoint)).collect()
    }

    pub(super) fn is_in_flight(&self, id: AttemptId) -> bool {
        self.in_flight.contains_key(&id)
    }

    /// Ends an attempt, and returns its endpoint if it was still in flight.
    pub(super) fn finish(&mut self, id: AttemptId) -> Option<SocketAddr> {
        self.in_flight.remove(&id).map(|(endpoint, _)| endpoint)
    }

    pub(super) fn cancel(&mut self, endpoint: SocketAddr) {
        self.in_flight.retain(|_, (other, _)| *other != endpoint);
    }

    pub(super) fn cancel_all(&mut self) {
        self.in_flight.clear();
    }

    pub(super) fn expire(&mut self, now: Instant) {
        while self.in_flight.first_key_value().is_some_and(|(_, (_, started))| now >= *started + ATTEMPT_TIMEOUT) {
            self.in_flight.pop_first();
        }
    }
}
