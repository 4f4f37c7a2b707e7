//! Models what the kernel tells the agent about clients: the handshake sets, or else conntrack.

use crate::failover_timers::ejection::UNANSWERED_TIMEOUT;
use crate::services::outlier::detector::Reason;
use crate::services::outlier::readings::{Reading, Readings, Times};
use crate::services::outlier::state::State;
use crate::services::outlier::survey::{Connection, Surveys};
use crate::services::outlier::traffic::Traffic;
use crate::services::shared_table::handshakes::{RETRIED_TIMEOUT, USED_TIMEOUT};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Interval between surveys, and between readings of the endpoints that answer.
const SLOW_INTERVAL: Duration = Duration::from_millis(250);
/// The size of the cluster.
const NODES: u32 = 3;

pub(super) struct Kernel {
    has_sets: bool,
    unanswered: Times,
    retried: Times,
    used: Times,
    readings: Readings,
    surveys: Surveys,
    next_id: u32,
    next_slow_read_at: Instant,
}

impl Kernel {
    pub(super) fn new(has_sets: bool, epoch: Instant) -> Self {
        Self {
            has_sets,
            unanswered: Times::new(),
            retried: Times::new(),
            used: Times::new(),
            readings: Readings::default(),
            surveys: Surveys::default(),
            next_id: 0,
            next_slow_read_at: epoch,
        }
    }

    /// Records a client's SYN and what it met.
    pub(super) fn record(&mut self, endpoint: SocketAddr, fault: Option<Reason>, now: Instant) {
        if !self.has_sets {
            self.next_id += 1;
            // A reset removes the entry.
            if fault != Some(Reason::Refused) {
                self.surveys.add(endpoint, Connection { id: self.next_id, is_answered: fault.is_none() });
            }
            return;
        }
        if fault.is_none() {
            self.unanswered.remove(&endpoint);
            self.retried.remove(&endpoint);
            self.used.insert(endpoint, now);
            return;
        }
        let is_in = |set: &Times, timeout| set.get(&endpoint).is_some_and(|at| now < *at + timeout);
        let is_unanswered = is_in(&self.unanswered, UNANSWERED_TIMEOUT);
        if is_unanswered || is_in(&self.retried, RETRIED_TIMEOUT) {
            self.retried.insert(endpoint, now);
        }
        if !is_unanswered {
            self.unanswered.insert(endpoint, now);
        }
    }

    /// Does what the signal and the surveys do.
    pub(super) fn read(&mut self, state: &mut State, now: Instant) -> Traffic {
        let is_slow_read = now >= self.next_slow_read_at && (!self.has_sets || state.prober.budget.follows_clients());
        if is_slow_read {
            self.next_slow_read_at = now + SLOW_INTERVAL;
        }
        let mut traffic = Traffic { complete_until: is_slow_read.then_some(now), ..Traffic::default() };
        if self.has_sets {
            let live = |set: &mut Times, timeout| {
                set.retain(|_, at| now < *at + timeout);
                set.clone()
            };
            let reading = Reading {
                unanswered: live(&mut self.unanswered, UNANSWERED_TIMEOUT),
                retried: live(&mut self.retried, RETRIED_TIMEOUT),
                used: is_slow_read.then(|| live(&mut self.used, USED_TIMEOUT)),
                at: now,
                took: Duration::ZERO,
            };
            self.readings.advance(reading, &mut traffic);
        } else if is_slow_read {
            traffic = self.surveys.finish(now);
            state.checks.record_survey(&state.index, &traffic, NODES, now);
        }
        traffic
    }
}
