//! Chooses the one server that sends. Pure.
//!
//! A server first publishes its claim, and sends only after it has then seen that nobody else claims. Of two servers that
//! reach each other, at least one therefore sees the other's claim.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a server may be silent before another one starts to send in its place. It covers a restart.
pub const TAKEOVER_DELAY: Duration = Duration::from_secs(10);

/// A server that has a receiver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    pub id: u64,
    pub has_quorum: bool,
    /// It is the sender, or about to be.
    pub claims: bool,
    /// Its place in the queue. A server that fails to deliver goes to the end.
    pub turn: u64,
}

impl Candidate {
    /// The lowest rank wins. A claim outranks the ID, so that a server that keeps restarting does not disturb the sender.
    fn rank(&self) -> (bool, bool, u64, u64) {
        (!self.has_quorum, !self.claims, self.turn, self.id)
    }
}

/// Returns the best of the candidates that claim.
pub fn sender_among(candidates: impl IntoIterator<Item = Candidate>) -> Option<Candidate> {
    candidates.into_iter().filter(|candidate| candidate.claims).min_by_key(Candidate::rank)
}

/// One server's part in the election.
#[derive(Debug, Default)]
pub struct Election {
    pub own: Candidate,
    pub may_send: bool,
    /// Since when each member that does not respond has been silent.
    silent_since: BTreeMap<u64, Duration>,
    last_turn: u64,
}

impl Election {
    pub fn new(id: u64) -> Self {
        Self { own: Candidate { id, ..Candidate::default() }, ..Self::default() }
    }

    /// Takes in what the other members said after [`Self::own`] was last published.
    pub fn update(&mut self, now: Duration, has_quorum: bool, others: &[Candidate], silent: &[u64]) {
        self.silent_since = silent.iter().map(|id| (*id, self.silent_since.get(id).copied().unwrap_or(now))).collect();
        self.last_turn = others.iter().map(|other| other.turn).fold(self.last_turn, u64::max);
        if has_quorum && !self.own.has_quorum {
            // The majority may have had a sender all along.
            self.own.claims = false;
        }
        self.own.has_quorum = has_quorum;

        let has_published_claim = self.own.claims;
        self.own.claims = others.iter().all(|other| self.own.rank() < other.rank());
        // A server without a quorum sends nothing but that, so it does not hold up one that has a quorum.
        let has_rival = others.iter().any(|other| other.claims && (other.has_quorum || !has_quorum));
        let is_anyone_newly_silent = self.silent_since.values().any(|since| now < *since + TAKEOVER_DELAY);
        let may_start = has_published_claim && !is_anyone_newly_silent;
        self.may_send = self.own.claims && !has_rival && (self.may_send || may_start);
    }

    /// Lets the other servers try first. One of them may have the route or the URL that this one lacks.
    pub fn resign(&mut self) {
        self.last_turn = self.last_turn.saturating_add(1);
        self.own.turn = self.last_turn;
        self.own.claims = false;
        self.may_send = false;
    }
}
