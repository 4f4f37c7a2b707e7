//! The connection attempts that are in flight. Pure; callers pass the time.
//!
//! This is only the record. The loop in `task` opens a socket for each new attempt, and closes it once the attempt is
//! not in flight.
//!
//! Invariant: the response to an attempt that has expired or was cancelled is never used.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// How long an attempt waits for a response. It is long enough for a distant endpoint.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of attempts in flight.
pub(super) const MAX_IN_FLIGHT: usize = 512;

/// Identifies an attempt. Later attempts have greater IDs.
pub(super) type AttemptId = u64;

/// One connection attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) id: AttemptId,
    pub(super) endpoint: SocketAddr,
    started_at: Instant,
}

/// The attempts that wait for a response.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    /// In the order of their IDs, so the oldest comes first.
    in_flight: BTreeMap<AttemptId, Attempt>,
    next_id: AttemptId,
    /// The first ID that [`Self::take_new`] has not returned.
    first_new: AttemptId,
}

impl Attempts {
    /// Adds an attempt, which the next call of [`Self::take_new`] returns.
    pub(super) fn start(&mut self, endpoint: SocketAddr, now: Instant) {
        if self.in_flight.len() >= MAX_IN_FLIGHT {
            // The oldest attempt is the least likely to be answered.
            self.in_flight.pop_first();
        }
        let id = self.next_id;
        self.next_id += 1;
        self.in_flight.insert(id, Attempt { id, endpoint, started_at: now });
    }

    /// Returns the ID that the next attempt will have.
    pub(super) fn next_id(&self) -> AttemptId {
        self.next_id
    }

    /// Returns the attempts that have started since the last call and are still in flight.
    pub(super) fn take_new(&mut self) -> Vec<Attempt> {
        let new = self.in_flight.range(self.first_new..);
        self.first_new = self.next_id;
        new.map(|(_, attempt)| *attempt).collect()
    }

    pub(super) fn is_in_flight(&self, id: AttemptId) -> bool {
        self.in_flight.contains_key(&id)
    }

    /// Ends an attempt, and returns its endpoint if it was still in flight.
    pub(super) fn finish(&mut self, id: AttemptId) -> Option<SocketAddr> {
        let attempt = self.in_flight.remove(&id)?;
        Some(attempt.endpoint)
    }

    /// Ends all attempts to `endpoint`.
    pub(super) fn cancel(&mut self, endpoint: SocketAddr) {
        self.in_flight.retain(|_, attempt| attempt.endpoint != endpoint);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    pub(super) fn cancel_all(&mut self) {
        self.in_flight.clear();
    }

    /// Ends the attempts that have waited for [`ATTEMPT_TIMEOUT`].
    pub(super) fn expire(&mut self, now: Instant) {
        while let Some(oldest) = self.in_flight.first_entry() {
            if now < oldest.get().started_at + ATTEMPT_TIMEOUT {
                break;
            }
            oldest.remove();
        }
    }
}
