//! Schedules active checks, for a host that sees its clients only in conntrack. Pure; callers pass the time.
//!
//! A refused connection leaves no trace there, so an endpoint is checked when connections are missing:
//!
//! - Its port has had a *round* of connections, enough for each endpoint to get some, and it got none.
//! - It was under load, and its connections have *stopped*.
//!
//! The endpoints on this node are also checked in turn, because the node's addresses may depend on them.
//!
//! Invariant: at most 30 checks start per second, whatever the size of the cluster.

use crate::services::outlier::budget::REST;
use crate::services::outlier::index::{EndpointIndex, Group};
use crate::services::outlier::traffic::Traffic;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Minimum time between two batches of checks.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// Number of checks in a batch. The last is left to the endpoints on this node, if one of them is due.
const BATCH: usize = 3;
/// A round has this many connections for each endpoint of the port.
const CONNECTIONS_PER_ROUND: usize = 2;
/// An endpoint is under load after this many connections without a gap. A rate limiter would not have admitted them.
const LOAD_CONNECTIONS: u32 = 6;
/// A longer time without a connection is a gap.
const LOAD_GAP: Duration = Duration::from_millis(1_500);
/// Until an endpoint whose connections have stopped accepts, it is checked at this interval.
const STOPPED_INTERVAL: Duration = Duration::from_secs(1);
/// Its clients are assumed to keep trying for this long. An endpoint also counts as in use for this long.
const MEMORY: Duration = Duration::from_secs(120);
/// Minimum duration of a turn over this node's endpoints that are in use.
const IN_USE_TURN: Duration = Duration::from_millis(500);
/// Minimum duration of a turn over those that alone get a Service's external traffic.
const EXTERNAL_TURN: Duration = Duration::from_secs(5);
/// A round that has had no connection for this long is forgotten.
const ROUND_MEMORY: Duration = Duration::from_secs(600);
/// Maximum size of each collection.
const MAX_RECORDS: usize = 10_000;

/// A check that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Check {
    pub(super) endpoint: SocketAddr,
    /// Whether many clients are probably being refused.
    pub(super) is_under_load: bool,
}

/// The recent connections of an endpoint.
#[derive(Debug)]
struct Activity {
    answered_at: Instant,
    /// The number of connections since the last gap or check.
    streak: u32,
    /// When it is next checked, if the streak has stopped.
    next_check_at: Instant,
}

/// The connections of a port since its last round ended.
#[derive(Debug)]
struct Round {
    connections: usize,
    answering: BTreeSet<SocketAddr>,
    updated_at: Instant,
}

/// The checks of one node.
#[derive(Debug, Default)]
pub(super) struct ActiveChecks {
    activities: BTreeMap<SocketAddr, Activity>,
    rounds: BTreeMap<Group, Round>,
    /// The endpoints whose connections are missing, and whether each was under load.
    waiting: BTreeMap<SocketAddr, bool>,
    /// The last of those that was checked.
    cursor: Option<SocketAddr>,
    /// Endpoints that have accepted and have had no connection since, and when each may be checked again.
    resting: BTreeMap<SocketAddr, Instant>,
    /// The rest of the current turn over this node's endpoints.
    turn: VecDeque<SocketAddr>,
    next_batch_at: Option<Instant>,
    next_turn_at: Option<Instant>,
    next_external_turn_at: Option<Instant>,
    /// The number of nodes that may be checking the same idle endpoint.
    nodes: u32,
}

impl ActiveChecks {
    /// Takes in the result of a survey, in a cluster with this many `nodes`.
    pub(super) fn record_survey(&mut self, index: &EndpointIndex, traffic: &Traffic, nodes: u32, now: Instant) {
        self.nodes = nodes;
        self.resting.retain(|_, until| now < *until);
        self.activities.retain(|_, activity| now < activity.answered_at + MEMORY);
        self.rounds.retain(|_, round| now < round.updated_at + ROUND_MEMORY);
        for clients in &traffic.answered {
            if index.is_watched(clients.endpoint) {
                self.record_connections(index, clients.endpoint, clients.count, now);
            }
        }
        self.end_rounds(index);
        for (&endpoint, activity) in &mut self.activities {
            if activity.streak >= LOAD_CONNECTIONS && now >= activity.next_check_at {
                activity.next_check_at = now + STOPPED_INTERVAL;
                self.waiting.insert(endpoint, true);
            }
        }
    }

    fn record_connections(&mut self, index: &EndpointIndex, endpoint: SocketAddr, count: u32, now: Instant) {
        self.waiting.remove(&endpoint);
        self.resting.remove(&endpoint);
        let previous = self.activities.remove(&endpoint);
        // Surveys may be further apart than a gap, but then one of them has to show the whole streak.
        let earlier = previous.filter(|old| now < old.answered_at + LOAD_GAP).map_or(0, |old| old.streak);
        if self.activities.len() < MAX_RECORDS {
            let streak = earlier.saturating_add(count);
            self.activities.insert(endpoint, Activity { answered_at: now, streak, next_check_at: now + LOAD_GAP });
        }
        for port in index.groups_of(endpoint) {
            if self.rounds.len() >= MAX_RECORDS && !self.rounds.contains_key(&port) {
                continue;
            }
            let empty = || Round { connections: 0, answering: BTreeSet::new(), updated_at: now };
            let round = self.rounds.entry(port).or_insert_with(empty);
            round.connections += count as usize;
            round.answering.insert(endpoint);
            round.updated_at = now;
        }
    }

    /// Queues the endpoints that a complete round has passed over.
    fn end_rounds(&mut self, index: &EndpointIndex) {
        self.rounds.retain(|port, round| {
            if round.connections < index.count(port) * CONNECTIONS_PER_ROUND {
                return true;
            }
            for endpoint in index.in_turn(port, None) {
                let is_excused = round.answering.contains(&endpoint) || self.resting.contains_key(&endpoint);
                if !is_excused && self.waiting.len() < MAX_RECORDS {
                    self.waiting.entry(endpoint).or_insert(false);
                }
            }
            false
        });
    }

    /// Records that an endpoint has accepted a check, so that refusals do not explain its lack of connections.
    pub(super) fn record_acceptance(&mut self, endpoint: SocketAddr, now: Instant) {
        self.end_streak(endpoint);
        if self.resting.len() < MAX_RECORDS {
            // Together, all nodes then check an idle endpoint as often as one would.
            self.resting.insert(endpoint, now + REST * self.nodes.max(1));
        }
    }

    /// Stops the checks of an endpoint whose connections have stopped, because the reason is known.
    pub(super) fn end_streak(&mut self, endpoint: SocketAddr) {
        self.waiting.remove(&endpoint);
        if let Some(activity) = self.activities.get_mut(&endpoint) {
            activity.streak = 0;
        }
    }

    /// Returns the checks to make now, of endpoints for which `is_wanted` holds.
    pub(super) fn take_due(
        &mut self,
        index: &EndpointIndex,
        is_wanted: impl Fn(SocketAddr) -> bool,
        now: Instant,
    ) -> Vec<Check> {
        if self.next_batch_at.is_some_and(|at| now < at) {
            return Vec::new();
        }
        self.next_batch_at = Some(now + BATCH_INTERVAL);
        self.start_turn(index, now);

        let mut batch = Vec::new();
        let room = if self.turn.is_empty() { BATCH } else { BATCH - 1 };
        while batch.len() < room {
            let Some(check) = self.next_waiting() else { break };
            if is_wanted(check.endpoint) {
                batch.push(check);
            }
        }
        while batch.len() < BATCH {
            let Some(endpoint) = self.turn.pop_front() else { break };
            if is_wanted(endpoint) {
                batch.push(Check { endpoint, is_under_load: false });
            }
        }
        batch
    }

    /// Removes the next waiting endpoint in address order, so that each has its turn.
    fn next_waiting(&mut self) -> Option<Check> {
        let after_cursor = self.cursor.and_then(|cursor| self.waiting.range(cursor..).find(|(at, _)| **at != cursor));
        let (&endpoint, &is_under_load) = after_cursor.or_else(|| self.waiting.first_key_value())?;
        self.waiting.remove(&endpoint);
        self.cursor = Some(endpoint);
        Some(Check { endpoint, is_under_load })
    }

    /// Starts a turn over this node's endpoints if one is due.
    fn start_turn(&mut self, index: &EndpointIndex, now: Instant) {
        if !self.turn.is_empty() || self.next_turn_at.is_some_and(|at| now < at) {
            return;
        }
        self.next_turn_at = Some(now + IN_USE_TURN);
        let in_use = self.activities.keys().copied();
        let mut endpoints: BTreeSet<SocketAddr> = in_use.filter(|endpoint| index.is_on_node(*endpoint)).collect();
        if self.next_external_turn_at.is_none_or(|at| now >= at) {
            self.next_external_turn_at = Some(now + EXTERNAL_TURN);
            endpoints.extend(index.external_local());
        }
        self.turn.extend(endpoints);
    }
}
