//! Decides which connection attempts the agent makes, and what their results prove. Pure; callers pass the time.
//!
//! Invariants:
//! - Any attempt that is accepted ends the suspicion or failure of its endpoint.
//! - No attempt that started before a stall is used after it.
//! - Each purpose of an attempt has a rate limit of its own, so that none starves another.

use crate::failover_timers::ejection::MIN_SUSPICION_DELAY;
use crate::failover_timers::ejection::UNANSWERED_TIMEOUT;
use crate::failover_timers::ejection::{MAX_LATENESS, STEP_INTERVAL};
use crate::outlier::attempts::{Attempt, AttemptId, Attempts};
use crate::outlier::confirmation::{Confirmation, Verdict};
use crate::outlier::detector::{Detector, Outcome, Reason};
use crate::outlier::index::{EndpointIndex, Group};
use crate::outlier::rate::RateLimit;
use crate::outlier::search::{Endpoints, Searches};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Maximum number of an endpoint's groups in which a witness is sought.
const MAX_GROUPS: usize = 8;

/// The rate limit of new confirmations.
const CONFIRMATIONS_PER_SECOND: u32 = 100;
const CONFIRMATION_BURST: u32 = 64;
/// The rate limit of probes of failing endpoints that have a replacement.
const READMISSION_PROBES_PER_SECOND: u32 = 20;
const READMISSION_PROBE_BURST: u32 = 20;
/// The rate limit of probes of failing endpoints that have none.
const OUTAGE_PROBES_PER_SECOND: u32 = 64;
const OUTAGE_PROBE_BURST: u32 = 16;

/// How an attempt has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Response {
    pub(super) id: AttemptId,
    pub(super) outcome: Outcome,
}

/// What has happened since the last step.
pub(super) struct Observations<'a> {
    /// Since when each endpoint has left a client's SYN unanswered. Read after the `responses` arrived.
    pub(super) unanswered: &'a BTreeMap<SocketAddr, Instant>,
    pub(super) responses: Vec<Response>,
    /// The endpoints whose active check is due.
    pub(super) checks: Vec<SocketAddr>,
    /// How much later than intended this step runs.
    pub(super) lateness: Duration,
}

/// An endpoint whose failure a step has confirmed.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailedEndpoint {
    pub(super) endpoint: SocketAddr,
    pub(super) reason: Reason,
}

/// The result of a step.
#[derive(Debug)]
pub(super) struct Step {
    /// The connection attempts to make now.
    pub(super) attempts: Vec<Attempt>,
    /// The number of confirmations and readmission probes that have started.
    pub(super) probes: u64,
    /// The endpoints that have started to fail.
    pub(super) failed: Vec<FailedEndpoint>,
    /// The endpoints that have stopped failing.
    pub(super) recovered: Vec<SocketAddr>,
    /// When to step again, unless a response arrives earlier.
    pub(super) next_at: Instant,
}

/// The probes of one node.
#[derive(Debug, Default)]
pub(super) struct Prober {
    pub(super) detector: Detector,
    pub(super) attempts: Attempts,
    /// The confirmations in progress, by suspect.
    confirmations: BTreeMap<SocketAddr, Confirmation>,
    searches: Searches,
    confirmation_rate: RateLimit<CONFIRMATIONS_PER_SECOND, CONFIRMATION_BURST>,
    readmission_rate: RateLimit<READMISSION_PROBES_PER_SECOND, READMISSION_PROBE_BURST>,
    outage_rate: RateLimit<OUTAGE_PROBES_PER_SECOND, OUTAGE_PROBE_BURST>,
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
        let mut step = Step {
            attempts: Vec::new(),
            probes: 0,
            failed: Vec::new(),
            recovered: Vec::new(),
            next_at: now + STEP_INTERVAL,
        };
        if observed.lateness > MAX_LATENESS {
            self.restart_after_stall();
        }
        for confirmation in self.confirmations.values_mut() {
            confirmation.postpone(observed.lateness);
        }

        // Responses come before timeouts, so that one that has arrived is never taken for silence.
        for response in observed.responses {
            self.take_response(index, response, &mut step, now);
        }
        self.attempts.expire(now);
        self.advance_confirmations(observed.unanswered, &mut step, now);

        // Suspects come before active checks, with which they share a rate limit.
        let needed = self.groups_without_witness();
        for suspect in self.detector.suspects(observed.unanswered, now) {
            if self.start_confirmation(index, &needed, suspect.endpoint, Some(suspect.unanswered_since), now) {
                step.probes += 1;
            }
        }
        for endpoint in observed.checks {
            if self.start_confirmation(index, &needed, endpoint, None, now) {
                step.probes += 1;
            }
        }

        let is_suspect = &|endpoint| self.confirmations.contains_key(&endpoint);
        let mut endpoints = Endpoints { index, detector: &mut self.detector, is_suspect };
        let next_batch_at = self.searches.advance(&needed, &mut endpoints, &mut self.attempts, now);
        self.probe_failing(missed, &mut step, now);

        // Confirmations and searches have timers that are shorter than the interval between steps.
        if let Some(next_batch_at) = next_batch_at {
            step.next_at = step.next_at.min(next_batch_at);
        }
        for (&suspect, confirmation) in &self.confirmations {
            let due_at = confirmation.due_at(suspect, &self.detector);
            step.next_at = step.next_at.min(due_at);
        }
        step.attempts = self.attempts.take_new();
        step
    }

    /// Forgets an endpoint that is no longer watched. Its address may be another pod's when it returns.
    pub(super) fn forget(&mut self, endpoint: SocketAddr) {
        self.detector.forget(endpoint);
        self.confirmations.remove(&endpoint);
        self.attempts.cancel(endpoint);
    }

    /// Discards what was in flight when the agent stopped running. Responses may have been lost in that time, and
    /// failing endpoints may have recovered.
    fn restart_after_stall(&mut self) {
        self.attempts.cancel_all();
        self.confirmations.clear();
        let failing: Vec<SocketAddr> = self.detector.failing().collect();
        for endpoint in failing {
            self.detector.probe_soon(endpoint);
        }
    }

    fn take_response(&mut self, index: &EndpointIndex, response: Response, step: &mut Step, now: Instant) {
        let Some(endpoint) = self.attempts.finish(response.id) else {
            // The attempt has expired or was cancelled.
            return;
        };
        match response.outcome {
            Outcome::Accepted(rtt) => {
                self.attempts.cancel(endpoint);
                self.dismiss(endpoint, now);
                self.measure_again_if_slow(endpoint, rtt, now);
                let was_failing = self.detector.record_acceptance(endpoint, rtt, now);
                if was_failing {
                    step.recovered.push(endpoint);
                }
                self.offer_as_witness(index, endpoint, response.id, now);
            }
            Outcome::Failed(reason) => {
                if let Some(confirmation) = self.confirmations.get_mut(&endpoint) {
                    confirmation.on_failure(response.id, reason, index.is_external_local(endpoint));
                } else {
                    self.detector.record_failed_probe(endpoint, reason, now);
                }
            }
            Outcome::Inconclusive => self.dismiss(endpoint, now),
        }
    }

    /// Makes another attempt if a handshake took much longer than the last. It may have waited for a retransmission or
    /// for ARP, and as the endpoint's round-trip time it would delay suspicions.
    fn measure_again_if_slow(&mut self, endpoint: SocketAddr, rtt: Duration, now: Instant) {
        let delays_suspicion = rtt * 2 > MIN_SUSPICION_DELAY;
        let is_unusual = rtt > self.detector.rtt(endpoint) * 2;
        if delays_suspicion && is_unusual {
            self.attempts.start(endpoint, now);
        }
    }

    /// Tells the searches and confirmations in the groups of `witness` that it has accepted the attempt `id`. It does
    /// not matter why that attempt was made.
    fn offer_as_witness(&mut self, index: &EndpointIndex, witness: SocketAddr, id: AttemptId, now: Instant) {
        for group in index.groups_of(witness) {
            self.searches.on_witness(&group, witness, now);
            for confirmation in self.confirmations.values_mut() {
                if confirmation.groups.contains(&group) {
                    confirmation.on_witness(witness, id, &self.attempts, now);
                }
            }
        }
    }

    /// Ends the endpoint's confirmation, if it has one, without a verdict.
    fn dismiss(&mut self, endpoint: SocketAddr, now: Instant) {
        let Some(confirmation) = self.confirmations.remove(&endpoint) else { return };
        // An active check was no alarm.
        if let Some(since) = confirmation.unanswered_since {
            self.detector.record_false_alarm(endpoint, since, now);
        }
    }

    /// Advances each confirmation, and removes those that have ended.
    fn advance_confirmations(&mut self, unanswered: &BTreeMap<SocketAddr, Instant>, step: &mut Step, now: Instant) {
        self.confirmations.retain(|&suspect, confirmation| {
            // A record that is newer than the confirmation is about another SYN.
            let is_still_unanswered = unanswered.get(&suspect).is_some_and(|since| *since <= confirmation.started_at);
            if let Some(since) = confirmation.unanswered_since
                && !is_still_unanswered
            {
                // Unless the kernel's record has expired, the suspect has answered a client. It is then overloaded, or
                // drops only the probes.
                let may_have_expired = now + STEP_INTERVAL >= since + UNANSWERED_TIMEOUT;
                if !may_have_expired {
                    self.detector.record_false_alarm(suspect, since, now);
                }
                return false;
            }
            match confirmation.advance(suspect, &self.detector, &mut self.attempts, now) {
                None => true,
                Some(Verdict::NoWitness) => false,
                Some(Verdict::Failing(reason)) => {
                    let is_recorded = self.detector.record_failure(suspect, reason, now);
                    if is_recorded {
                        self.attempts.cancel(suspect);
                        step.failed.push(FailedEndpoint { endpoint: suspect, reason });
                    }
                    false
                }
            }
        });
    }

    /// Returns the groups in which a suspect waits for a witness, each with such a suspect.
    fn groups_without_witness(&self) -> BTreeMap<Group, SocketAddr> {
        let mut groups = BTreeMap::new();
        for (&suspect, confirmation) in &self.confirmations {
            if !confirmation.needs_witness() {
                continue;
            }
            for group in &confirmation.groups {
                groups.insert(group.clone(), suspect);
            }
        }
        groups
    }

    /// Starts a confirmation if that is allowed and useful, and returns whether it has. `needed` are the
    /// [`Self::groups_without_witness`], and `unanswered_since` is `None` for an active check.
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
        // While no endpoint of a group accepts, one waiting suspect keeps the search going. Another would only wait
        // too, unless it can fail without a witness.
        let lacks_witness = |group: &Group| needed.contains_key(group) && self.searches.is_fruitless(group);
        if !index.is_external_local(endpoint) && groups.iter().all(lacks_witness) {
            return false;
        }
        if !self.confirmation_rate.admit(now) {
            return false;
        }
        if unanswered_since.is_some() {
            self.detector.mark_suspected(endpoint, now);
        }
        let confirmation = Confirmation::start(endpoint, unanswered_since, groups, &mut self.attempts, now);
        self.confirmations.insert(endpoint, confirmation);
        true
    }

    /// Starts the readmission probes that are due, and releases the endpoints that have been silent for too long.
    fn probe_failing(&mut self, missed: &BTreeSet<SocketAddr>, step: &mut Step, now: Instant) {
        let released = self.detector.release_silent(now);
        step.recovered.extend(released);
        for probe in self.detector.due_probes(missed, now) {
            let is_admitted =
                if probe.is_missed { self.outage_rate.admit(now) } else { self.readmission_rate.admit(now) };
            if !is_admitted {
                // It stays due, and a later probe may be under the other limit.
                continue;
            }
            self.detector.mark_probed(probe.endpoint, now);
            self.attempts.start(probe.endpoint, now);
            step.probes += 1;
        }
    }
}
