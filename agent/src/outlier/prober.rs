//! Decides which connection attempts the agent makes, and what their results prove. Pure; callers pass the time.
//!
//! Invariants:
//! - Any attempt that is accepted ends the suspicion or failure of its endpoint.
//! - No attempt that started before a stall is used after it.
//! - Each purpose of an attempt has a rate limit of its own, so that none starves another.

use crate::kernel::linux::HandshakeTable;
use crate::outlier::attempts::{AttemptId, Attempts};
use crate::outlier::confirmation::{Confirmation, Verdict};
use crate::outlier::detector::{Detector, Outcome, Reason, SUSPICION_DELAY};
use crate::outlier::index::{EndpointIndex, Group};
use crate::outlier::rate::RateLimit;
use crate::outlier::search::{Endpoints, Searches};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Longest time between two steps.
pub(super) const STEP_INTERVAL: Duration = Duration::from_millis(100);
/// A step that is later than this follows a stall.
const MAX_LATENESS: Duration = Duration::from_millis(500);
/// Maximum number of an endpoint's groups in which a witness is sought.
const MAX_GROUPS: usize = 8;

/// What has happened since the last step.
pub(super) struct Observations<'a> {
    /// Since when each endpoint has left a client's SYN unanswered. Read after the `responses` arrived.
    pub(super) unanswered: &'a BTreeMap<SocketAddr, Instant>,
    pub(super) responses: Vec<(AttemptId, Outcome)>,
    /// The endpoints whose active check is due.
    pub(super) checks: Vec<SocketAddr>,
    /// How much later than intended this step runs.
    pub(super) lateness: Duration,
}

/// The result of a step.
#[derive(Debug)]
pub(super) struct Step {
    /// The connection attempts to make now.
    pub(super) attempts: Vec<(AttemptId, SocketAddr)>,
    /// The number of confirmations and readmission probes that have started.
    pub(super) probes: u64,
    pub(super) failed: Vec<(SocketAddr, Reason)>,
    pub(super) recovered: Vec<SocketAddr>,
    /// When to step again, unless a response arrives earlier.
    pub(super) next_at: Instant,
}

/// The probes of one node.
#[derive(Debug, Default)]
pub(super) struct Prober {
    pub(super) detector: Detector,
    pub(super) attempts: Attempts,
    confirmations: BTreeMap<SocketAddr, Confirmation>,
    searches: Searches,
    confirmation_rate: RateLimit<100, 64>,
    readmission_rate: RateLimit<20, 20>,
    outage_rate: RateLimit<64, 16>,
}

impl Prober {
    /// Takes in the observations and starts what is due. `missed` are the failing endpoints for which a traffic policy
    /// has no ready replacement.
    pub(super) fn step(
        &mut self,
        index: &EndpointIndex,
        missed: &BTreeSet<SocketAddr>,
        observed: Observations<'_>,
        now: Instant,
    ) -> Step {
        let next_at = now + STEP_INTERVAL;
        let mut step = Step { attempts: Vec::new(), probes: 0, failed: Vec::new(), recovered: Vec::new(), next_at };
        if observed.lateness > MAX_LATENESS {
            self.attempts.cancel_all();
            self.confirmations.clear();
            self.detector.failing().collect::<Vec<_>>().into_iter().for_each(|at| self.detector.probe_soon(at));
        }
        self.confirmations.values_mut().for_each(|confirmation| confirmation.postpone(observed.lateness));
        for (id, outcome) in observed.responses {
            self.take_response(index, id, outcome, &mut step, now);
        }
        self.attempts.expire(now);
        self.advance_confirmations(observed.unanswered, &mut step, now);
        let needed = self.groups_without_witness();
        let suspects =
            self.detector.suspects(observed.unanswered, now).into_iter().map(|(at, since)| (at, Some(since)));
        for (endpoint, since) in suspects.chain(observed.checks.into_iter().map(|endpoint| (endpoint, None))) {
            step.probes += u64::from(self.start_confirmation(index, &needed, endpoint, since, now));
        }
        let is_suspect = &|endpoint| self.confirmations.contains_key(&endpoint);
        let mut endpoints = Endpoints { index, detector: &mut self.detector, is_suspect };
        let next_batch_at = self.searches.advance(&needed, &mut endpoints, &mut self.attempts, now);
        self.probe_failing(missed, &mut step, now);
        let due =
            self.confirmations.iter().map(|(suspect, confirmation)| confirmation.due_at(*suspect, &self.detector));
        step.next_at = due.chain(next_batch_at).fold(next_at, Instant::min);
        step.attempts = self.attempts.take_new();
        step
    }

    /// Forgets an endpoint that is no longer watched. Its address may be another pod's when it returns.
    pub(super) fn forget(&mut self, endpoint: SocketAddr) {
        self.detector.forget(endpoint);
        self.confirmations.remove(&endpoint);
        self.attempts.cancel(endpoint);
    }

    fn take_response(&mut self, index: &EndpointIndex, id: AttemptId, outcome: Outcome, step: &mut Step, now: Instant) {
        let Some(endpoint) = self.attempts.finish(id) else { return };
        match outcome {
            Outcome::Accepted(rtt) => {
                self.attempts.cancel(endpoint);
                self.dismiss(endpoint, now);
                // A first slow handshake may have waited for a retransmission or for ARP, and would delay suspicions.
                if rtt * 2 > SUSPICION_DELAY.0 && rtt > self.detector.rtt(endpoint) * 2 {
                    self.attempts.start(endpoint, now);
                }
                step.recovered.extend(self.detector.record_acceptance(endpoint, rtt, now).then_some(endpoint));
                for group in index.groups_of(endpoint) {
                    self.searches.on_witness(&group, endpoint, now);
                    let waiting = self.confirmations.values_mut().filter(|other| other.groups.contains(&group));
                    waiting.for_each(|other| other.on_witness(endpoint, id, &self.attempts, now));
                }
            }
            Outcome::Failed(reason) => match self.confirmations.get_mut(&endpoint) {
                Some(confirmation) => confirmation.on_failure(id, reason, index.is_external_local(endpoint)),
                None => self.detector.record_failed_probe(endpoint, reason, now),
            },
            Outcome::Inconclusive => self.dismiss(endpoint, now),
        }
    }

    /// Ends a confirmation without a verdict.
    fn dismiss(&mut self, endpoint: SocketAddr, now: Instant) {
        if let Some(since) = self.confirmations.remove(&endpoint).and_then(|ended| ended.unanswered_since) {
            self.detector.record_false_alarm(endpoint, since, now);
        }
    }

    fn advance_confirmations(&mut self, unanswered: &BTreeMap<SocketAddr, Instant>, step: &mut Step, now: Instant) {
        let Self { confirmations, detector, attempts, .. } = self;
        confirmations.retain(|suspect, confirmation| {
            let is_unanswered = || unanswered.get(suspect).is_some_and(|since| *since <= confirmation.started_at);
            if let Some(since) = confirmation.unanswered_since.filter(|_| !is_unanswered()) {
                // Unless the kernel's record has expired, the suspect has answered a client. It is then overloaded, or
                // drops only the probes.
                if now + STEP_INTERVAL < since + HandshakeTable::UNANSWERED_TIMEOUT {
                    detector.record_false_alarm(*suspect, since, now);
                }
                return false;
            }
            let verdict = confirmation.advance(*suspect, detector, attempts, now);
            if let Some(Verdict::Failing(reason)) = verdict
                && detector.record_failure(*suspect, reason, now)
            {
                attempts.cancel(*suspect);
                step.failed.push((*suspect, reason));
            }
            verdict.is_none()
        });
    }

    /// Returns the groups in which a suspect waits for a witness, each with such a suspect.
    fn groups_without_witness(&self) -> BTreeMap<Group, SocketAddr> {
        let waiting = self.confirmations.iter().filter(|(_, confirmation)| confirmation.needs_witness());
        waiting.flat_map(|(suspect, waiting)| waiting.groups.iter().map(|group| (group.clone(), *suspect))).collect()
    }

    /// Returns whether the confirmation has started.
    fn start_confirmation(
        &mut self,
        index: &EndpointIndex,
        needed: &BTreeMap<Group, SocketAddr>,
        endpoint: SocketAddr,
        unanswered_since: Option<Instant>,
        now: Instant,
    ) -> bool {
        if self.confirmations.contains_key(&endpoint) || !self.detector.may_confirm(endpoint, now) {
            return false;
        }
        let groups: Vec<Group> = index.groups_of(endpoint).take(MAX_GROUPS).collect();
        // While no endpoint of a group accepts, one waiting suspect keeps the search going.
        let is_pointless = !index.is_external_local(endpoint)
            && groups.iter().all(|group| needed.contains_key(group) && self.searches.is_fruitless(group));
        if is_pointless || !self.confirmation_rate.admit(now) {
            return false;
        }
        if unanswered_since.is_some() {
            self.detector.mark_suspected(endpoint, now);
        }
        let confirmation = Confirmation::start(endpoint, unanswered_since, groups, &mut self.attempts, now);
        self.confirmations.insert(endpoint, confirmation);
        true
    }

    fn probe_failing(&mut self, missed: &BTreeSet<SocketAddr>, step: &mut Step, now: Instant) {
        step.recovered.extend(self.detector.release_silent(now));
        for (endpoint, is_missed) in self.detector.due_probes(missed, now) {
            if if is_missed { self.outage_rate.admit(now) } else { self.readmission_rate.admit(now) } {
                self.detector.mark_probed(endpoint, now);
                self.attempts.start(endpoint, now);
                step.probes += 1;
            }
        }
    }
}
