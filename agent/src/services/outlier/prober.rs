//! Decides which connection attempts the agent makes, and what their results prove. Pure; callers pass the time.
//!
//! Invariants:
//! - Any attempt that is accepted ends the suspicion or failure of its endpoint.
//! - No attempt that started before a stall is used after it.
//! - Each purpose of an attempt has a rate limit of its own, so that none starves another.

use crate::failover_timers::ejection::MIN_SUSPICION_DELAY;
use crate::failover_timers::ejection::{CALM_STEP_INTERVAL, MAX_LATENESS, STEP_INTERVAL};
use crate::services::outlier::active::Check;
use crate::services::outlier::attempts::{Attempt, AttemptId, Attempts};
use crate::services::outlier::budget::{BUSY_CLIENTS, Budget};
use crate::services::outlier::confirmation::{Confirmation, Verdict};
use crate::services::outlier::detector::{Detector, Outcome, Reason};
use crate::services::outlier::index::{EndpointIndex, Group};
use crate::services::outlier::rate::RateLimit;
use crate::services::outlier::search::{Endpoints, Searches};
use crate::services::outlier::traffic::{Silences, Traffic};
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
/// The rate limit of attempts that only ask whether a silent endpoint refuses, or how far away one is.
const INQUIRIES_PER_SECOND: u32 = 20;
const INQUIRY_BURST: u32 = 20;

/// How an attempt has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Response {
    pub(super) id: AttemptId,
    pub(super) outcome: Outcome,
}

/// What has happened since the last step.
pub(super) struct Observations {
    /// Read after the `responses` arrived.
    pub(super) traffic: Traffic,
    pub(super) responses: Vec<Response>,
    /// The active checks that are due.
    pub(super) checks: Vec<Check>,
    /// How much longer than usual an endpoint must be silent before it fails.
    pub(super) patience: Duration,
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
    /// The failing endpoints that have been silent for too long to be merely overloaded.
    pub(super) dead: Vec<SocketAddr>,
    /// The endpoints that have failed another client.
    pub(super) unanswered: Vec<SocketAddr>,
    /// The endpoints that have accepted an active check.
    pub(super) passed_checks: Vec<SocketAddr>,
    /// The endpoints whose host may have died.
    pub(super) suspected_hosts: Vec<SocketAddr>,
    /// When to step again, unless a response arrives earlier.
    pub(super) next_at: Instant,
    /// Whether the next step has nothing to do but to look for new unanswered SYNs.
    pub(super) is_calm: bool,
}

/// The probes of one node.
#[derive(Debug, Default)]
pub(super) struct Prober {
    pub(super) detector: Detector,
    pub(super) attempts: Attempts,
    pub(super) budget: Budget,
    silences: Silences,
    /// The patience of the current step.
    patience: Duration,
    /// The confirmations in progress, by suspect.
    confirmations: BTreeMap<SocketAddr, Confirmation>,
    searches: Searches,
    /// The endpoints whose round-trip time is to be measured again.
    doubtful_rtts: BTreeSet<SocketAddr>,
    confirmation_rate: RateLimit<CONFIRMATIONS_PER_SECOND, CONFIRMATION_BURST>,
    readmission_rate: RateLimit<READMISSION_PROBES_PER_SECOND, READMISSION_PROBE_BURST>,
    outage_rate: RateLimit<OUTAGE_PROBES_PER_SECOND, OUTAGE_PROBE_BURST>,
    inquiry_rate: RateLimit<INQUIRIES_PER_SECOND, INQUIRY_BURST>,
}

impl Prober {
    /// Takes in the observations and starts what is due. `missed` are the failing endpoints for which a traffic policy
    /// has no ready replacement.
    pub(super) fn step(
        &mut self,
        index: &EndpointIndex,
        missed: &BTreeSet<SocketAddr>,
        observed: Observations,
        now: Instant,
    ) -> Step {
        let mut step = Step {
            attempts: Vec::new(),
            probes: 0,
            failed: Vec::new(),
            recovered: Vec::new(),
            dead: Vec::new(),
            unanswered: Vec::new(),
            passed_checks: Vec::new(),
            suspected_hosts: Vec::new(),
            next_at: now + STEP_INTERVAL,
            is_calm: false,
        };
        self.patience = observed.patience;
        self.budget.prune(index, &self.detector, now);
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
        self.take_traffic(index, missed, &observed.traffic, &mut step, now);
        self.attempts.expire(now);
        self.advance_confirmations(index, &mut step, now);

        // Suspects come before active checks, with which they share a rate limit.
        let needed = self.groups_without_witness();
        for suspect in self.detector.suspects(&self.silences, now) {
            if self.start_confirmation(index, &needed, suspect.endpoint, Some(suspect.unanswered_since), now) {
                step.probes += 1;
            }
        }
        for check in observed.checks {
            // If an earlier check has failed, the clients are taken to be failing too.
            if check.is_under_load && !self.budget.has_accepted(check.endpoint) {
                self.budget.record_failure(index, check.endpoint, BUSY_CLIENTS, now);
            }
            if self.start_confirmation(index, &needed, check.endpoint, None, now) {
                step.probes += 1;
            }
        }
        self.inquire(index, &mut step, now);
        self.measure_again(index, now);

        let is_suspect = &|endpoint| self.confirmations.contains_key(&endpoint);
        let mut endpoints = Endpoints { index, detector: &mut self.detector, budget: &self.budget, is_suspect };
        let next_batch_at = self.searches.advance(&needed, &mut endpoints, &mut self.attempts, now);
        self.probe_failing(index, missed, &mut step, now);

        step.is_calm = next_batch_at.is_none() && self.is_calm();
        if step.is_calm {
            step.next_at = now + CALM_STEP_INTERVAL;
        }
        // Confirmations and searches have timers that are shorter than the interval between steps.
        if let Some(next_batch_at) = next_batch_at {
            step.next_at = step.next_at.min(next_batch_at);
        }
        for (&suspect, confirmation) in &self.confirmations {
            let due_at = confirmation.due_at(suspect, &self.detector);
            step.next_at = step.next_at.min(due_at);
        }
        step.attempts = self.attempts.take_new();
        for attempt in &step.attempts {
            self.budget.record_attempt(attempt.endpoint, now);
        }
        for &endpoint in &step.recovered {
            self.silences.end(endpoint);
        }
        step
    }

    fn is_calm(&self) -> bool {
        self.silences.iter().next().is_none()
            && self.detector.failing().next().is_none()
            && self.confirmations.is_empty()
            && self.attempts.is_empty()
    }

    /// Returns the endpoints that have answered none of the clients that keep trying, and are not known to refuse.
    pub(super) fn persistently_silent(&self, now: Instant) -> impl Iterator<Item = SocketAddr> {
        self.silences.iter().filter_map(move |(endpoint, silence)| {
            let is_overdue = now >= silence.persists_from? + self.detector.suspicion_delay(endpoint);
            (is_overdue && !self.budget.is_refusing(endpoint)).then_some(endpoint)
        })
    }

    /// Probes a failing endpoint at once, because there is reason to think that it has recovered.
    pub(super) fn probe_soon(&mut self, endpoint: SocketAddr) {
        if self.detector.failure(endpoint).is_some() {
            self.detector.probe_soon(endpoint);
            self.budget.forget(endpoint);
        }
    }

    /// Forgets an endpoint that is no longer watched. Its address may be another pod's when it returns.
    pub(super) fn forget(&mut self, endpoint: SocketAddr) {
        self.detector.forget(endpoint);
        self.budget.forget(endpoint);
        self.silences.end(endpoint);
        self.confirmations.remove(&endpoint);
        self.doubtful_rtts.remove(&endpoint);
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

    /// Takes in what clients have met.
    fn take_traffic(
        &mut self,
        index: &EndpointIndex,
        missed: &BTreeSet<SocketAddr>,
        traffic: &Traffic,
        step: &mut Step,
        now: Instant,
    ) {
        self.silences.record(traffic, self.patience, now);
        for answer in &traffic.answered {
            let endpoint = answer.endpoint;
            self.budget.record_answer(index, endpoint, answer.count, now);
            // A suspect that answers a client is overloaded, or drops only the probes.
            let suspected_at = self.confirmations.get(&endpoint).map(|it| it.unanswered_since.unwrap_or(it.started_at));
            if suspected_at.is_some_and(|at| at <= answer.at) {
                self.dismiss(endpoint, now);
            }
            // So is a failing endpoint that clients still use, because nothing replaces it.
            let is_refuted = self.detector.failure(endpoint).is_some_and(|failure| failure.since < answer.at);
            if is_refuted && missed.contains(&endpoint) {
                self.detector.end_failure(endpoint, now);
                step.recovered.push(endpoint);
            }
        }

        for (endpoint, silence) in self.silences.iter_mut() {
            if silence.uncounted == 0 || now < silence.since + self.detector.suspicion_delay(endpoint) {
                continue;
            }
            self.budget.record_failure(index, endpoint, std::mem::take(&mut silence.uncounted), now);
            if self.detector.failure(endpoint).is_some() {
                // The client's SYN has done the work of a readmission probe.
                self.budget.record_attempt(endpoint, now);
            }
            step.unanswered.push(endpoint);
        }

        if let Some(until) = traffic.complete_until {
            step.dead = self.detector.rule_out_overload(until);
            let is_relapse = |endpoint: &&SocketAddr| self.detector.failure(**endpoint).is_some_and(|it| it.is_relapse);
            step.suspected_hosts.extend(step.dead.iter().filter(is_relapse));
        }
    }

    /// Tries the silent endpoints that nothing else has tried lately, to tell those that refuse from the others.
    fn inquire(&mut self, index: &EndpointIndex, step: &mut Step, now: Instant) {
        for (endpoint, silence) in self.silences.iter_mut() {
            let is_tried = self.confirmations.contains_key(&endpoint) || self.detector.failure(endpoint).is_some();
            if is_tried || !silence.needs_inquiry() {
                continue;
            }
            if self.budget.allows(index, &self.detector, endpoint, now) && self.inquiry_rate.admit(now) {
                silence.inquired_at = now;
                self.attempts.start(endpoint, now);
                step.probes += 1;
            }
        }
    }

    fn take_response(&mut self, index: &EndpointIndex, response: Response, step: &mut Step, now: Instant) {
        let Some(endpoint) = self.attempts.finish(response.id) else {
            // The attempt has expired or was cancelled.
            return;
        };
        self.budget.record_outcome(endpoint, response.outcome, now);
        match response.outcome {
            Outcome::Accepted(rtt) => {
                if self.confirmations.get(&endpoint).is_some_and(|it| it.unanswered_since.is_none()) {
                    step.passed_checks.push(endpoint);
                }
                self.attempts.cancel(endpoint);
                self.dismiss(endpoint, now);
                self.doubt_if_slow(endpoint, rtt);
                let was_failing = self.detector.record_acceptance(endpoint, rtt, now);
                if was_failing {
                    step.recovered.push(endpoint);
                }
                self.offer_as_witness(index, endpoint, response.id, now);
            }
            Outcome::Failed(reason) => {
                if let Some(confirmation) = self.confirmations.get_mut(&endpoint) {
                    confirmation.on_failure(response.id, reason, index.is_external_local(endpoint), now);
                } else {
                    self.detector.record_failed_probe(endpoint, reason, now);
                }
            }
            Outcome::Inconclusive => self.dismiss(endpoint, now),
        }
    }

    /// Notes whether a handshake took much longer than the last. It may have waited for a retransmission or for ARP,
    /// and as the endpoint's round-trip time it would delay suspicions.
    fn doubt_if_slow(&mut self, endpoint: SocketAddr, rtt: Duration) {
        let delays_suspicion = rtt * 2 > MIN_SUSPICION_DELAY;
        let is_unusual = rtt > self.detector.rtt(endpoint) * 2;
        if delays_suspicion && is_unusual {
            self.doubtful_rtts.insert(endpoint);
        } else {
            self.doubtful_rtts.remove(&endpoint);
        }
    }

    /// Makes another attempt at the endpoints with a doubtful round-trip time, once their budget allows it.
    fn measure_again(&mut self, index: &EndpointIndex, now: Instant) {
        self.doubtful_rtts.retain(|&endpoint| {
            let may_start = self.budget.allows(index, &self.detector, endpoint, now) && self.inquiry_rate.admit(now);
            if may_start {
                self.attempts.start(endpoint, now);
            }
            !may_start
        });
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
        if confirmation.unanswered_since.is_some() {
            self.detector.record_false_alarm(endpoint, now);
        }
    }

    /// Advances each confirmation, and removes those that have ended.
    fn advance_confirmations(&mut self, index: &EndpointIndex, step: &mut Step, now: Instant) {
        self.confirmations.retain(|&suspect, confirmation| {
            let has_budget = || self.budget.allows(index, &self.detector, suspect, now);
            let verdict = confirmation.advance(suspect, &self.detector, has_budget, &mut self.attempts, now);
            if confirmation.needs_witness() && !confirmation.has_paid_for_witness {
                confirmation.has_paid_for_witness = true;
                self.budget.record_failure(index, suspect, 0, now);
            }
            let Some(Verdict::Failing(reason)) = verdict else { return verdict.is_none() };
            let is_recorded = self.detector.record_failure(suspect, reason, now);
            if is_recorded {
                self.attempts.cancel(suspect);
                step.failed.push(FailedEndpoint { endpoint: suspect, reason });
                // A host that refuses a connection is alive. After a relapse, overload has to be ruled out first.
                let is_relapse = self.detector.failure(suspect).is_some_and(|failure| failure.is_relapse);
                if reason != Reason::Refused && !is_relapse {
                    step.suspected_hosts.push(suspect);
                }
            }
            false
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
        // Active checks keep to a budget of their own while they pass.
        let is_routine = unanswered_since.is_none() && self.budget.has_accepted(endpoint);
        if !is_routine && !self.budget.allows(index, &self.detector, endpoint, now) {
            return false;
        }
        if !self.confirmation_rate.admit(now) {
            return false;
        }
        if unanswered_since.is_some() {
            self.detector.mark_suspected(endpoint, now);
        }
        self.silences.mark_examined(endpoint, now);
        let confirmation =
            Confirmation::start(endpoint, unanswered_since, groups, self.patience, &mut self.attempts, now);
        self.confirmations.insert(endpoint, confirmation);
        true
    }

    /// Starts the readmission probes that are due, and releases the endpoints that have been silent for too long.
    fn probe_failing(&mut self, index: &EndpointIndex, missed: &BTreeSet<SocketAddr>, step: &mut Step, now: Instant) {
        let released = self.detector.release_silent(now);
        step.recovered.extend(released);
        for probe in self.detector.due_probes(missed, now) {
            if !self.budget.allows(index, &self.detector, probe.endpoint, now) {
                continue;
            }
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
