//! The evidence that the leader's own network works. Pure.
//!
//! A single server is its own quorum, so it stays the leader when it is cut off. Only something that came from another
//! host shows that a node's silence is the node's.

use super::record::NodeFacts;
use std::time::{Duration, Instant};

/// How long an answer counts as recent, unless the next one is known to come later.
const RECENT: Duration = Duration::from_secs(10);

/// When the leader last heard from other hosts.
#[derive(Debug, Default)]
pub(super) struct Contact {
    heartbeat: Option<Instant>,
    /// The latest answer to the leader's own requests: from another member, or during a check.
    answer: Option<Instant>,
    /// When the next answer of a host whose agent is stopped will be overdue.
    awaited_until: Option<Instant>,
}

impl Contact {
    /// Records the nodes' heartbeats, and whether other members are responding.
    pub(super) fn observe(&mut self, now: Instant, nodes: &[NodeFacts], has_peers: bool) {
        let remote = nodes.iter().filter(|facts| !facts.shares_host);
        self.heartbeat = remote.filter_map(|facts| facts.heard).chain(self.heartbeat).max();
        self.answer = self.answer.max(has_peers.then_some(now));
    }

    /// Records that a node's agent or host answered in a check that began at `started`.
    pub(super) fn record_answer(&mut self, from: &NodeFacts, started: Instant) {
        self.answer = self.answer.max((!from.shares_host).then_some(started));
    }

    /// Records that a node's host has answered, and is asked again only at such intervals that it has until `until`.
    pub(super) fn await_next_answer(&mut self, from: &NodeFacts, until: Instant) {
        if !from.shares_host {
            self.awaited_until = Some(until);
        }
    }

    /// Returns the latest time at which anything came from another host.
    pub(super) fn latest(&self) -> Option<Instant> {
        self.heartbeat.max(self.answer)
    }

    /// Returns whether answers are arriving as often as they do from a host whose agent is stopped.
    pub(super) fn has_recent_answer(&self, now: Instant) -> bool {
        let is_awaited = self.awaited_until.is_some_and(|until| now < until);
        is_awaited || self.answer.is_some_and(|answer| now < answer + RECENT)
    }
}
