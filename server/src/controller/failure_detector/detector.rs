//! The failure detector's state machine. It takes leases, heartbeats, suspicions and check results, and returns the
//! checks to start and the leases to expire. Pure: the caller supplies the time.
//!
//! The mass failure guard has two levels. An expiry at the end of a grace period follows the rules of `lease`, as if no
//! node had been expired early. An early expiry also counts the nodes that are unreachable or still under suspicion.
//! Neither level keeps an address on a host that does not answer.
//!
//! A cluster that is too small for the guard relies on `contact` to tell a dead host from a leader that is cut off.

use super::check::{Check, CheckResult, MAX_OBSERVERS, Purpose, Verdict};
use super::contact::Contact;
use super::record::{Cause, NodeFacts, Record, Step, Suspicion, full_suspicion_limit};
use crate::controller::lease::{evaluate_silences, grace_period, has_missed_heartbeats, is_mass_failure};
use crate::failover_timers::leader::{DEATH_WINDOW, ENDPOINTS_WINDOW, MIN_WINDOW, PAUSE_THRESHOLD};
use fairlead_proto::host_check::MAX_WINDOW;
use fairlead_proto::internal::v1::{ExpireNode, LeaseEpoch, NodeOutage};
use fairlead_proto::mutant::{self, FailoverMutant, Mutant};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Maximum number of concurrent checks of suspicions, and of all other checks.
pub(super) const MAX_CHECKS: usize = 16;
/// Number of checks that an agent runs at once. It answers further ones as inconclusive.
pub(super) const MAX_CHECKS_PER_OBSERVER: usize = 8;
/// Maximum number of expiries that are being committed.
const MAX_EXPIRIES: usize = 64;
/// Pause between two expiries of one node, so that one that fails is not repeated in a loop.
const EXPIRY_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A lease to expire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Expiry {
    pub(super) command: ExpireNode,
    pub(super) cause: Cause,
    pub(super) silence: Duration,
}

/// What the caller must do. It reports each check and expiry back when it has ended.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Decision {
    pub(super) checks: Vec<Check>,
    pub(super) expiries: Vec<Expiry>,
    /// The missing nodes, if there are so many that expiry is suspended. Empty otherwise.
    pub(super) frozen: Vec<String>,
    /// The number of nodes that the guard counts.
    pub(super) guarded: usize,
}

#[derive(Debug)]
struct RunningCheck {
    check: Check,
    started: Instant,
    /// The leader was paused during the check, so its result is ignored.
    is_interrupted: bool,
}

/// The state of failure detection during one term of leadership.
#[derive(Debug)]
pub(super) struct Detector {
    keep_endpoints: Duration,
    /// How much longer than by default a host or an owner may be silent. The next [`Self::observe`] applies it.
    pub(super) patience: Duration,
    /// Whether the machine version tells a silent host from a dead one.
    pub(super) awaits_death: bool,
    elected_at: Instant,
    now: Instant,
    contact: Contact,
    /// Every node that is not lost.
    nodes: BTreeMap<String, Record>,
    /// The running check of each node.
    running: BTreeMap<String, RunningCheck>,
    /// The nodes with an expiry in progress (`None`), or the time at which they may have another.
    expiring: BTreeMap<String, Option<Instant>>,
}

impl Detector {
    /// Creates the detector of a new leader, which gives every node a full grace period.
    pub(super) fn new(now: Instant, keep_endpoints: Duration) -> Self {
        Self {
            keep_endpoints,
            patience: Duration::ZERO,
            awaits_death: false,
            elected_at: now,
            now,
            contact: Contact::default(),
            nodes: BTreeMap::new(),
            running: BTreeMap::new(),
            expiring: BTreeMap::new(),
        }
    }

    /// Advances the time and replaces the facts about all nodes. Call it before the other inputs of the same moment,
    /// and well within every [`PAUSE_THRESHOLD`]. `has_peers` says whether other members are responding to the leader.
    pub(super) fn observe(&mut self, now: Instant, nodes: Vec<NodeFacts>, has_peers: bool) {
        self.contact.observe(now, &nodes, has_peers);
        let gap = now.saturating_duration_since(std::mem::replace(&mut self.now, now));
        if gap > PAUSE_THRESHOLD {
            self.nodes.values_mut().for_each(|record| record.skip(gap));
            self.running.values_mut().for_each(|running| running.is_interrupted = true);
        }
        self.expiring.retain(|_, retry_at| retry_at.is_none_or(|retry_at| now < retry_at));
        let mut previous = std::mem::take(&mut self.nodes);
        for facts in nodes.into_iter().filter(|facts| facts.outage() != Some(NodeOutage::Lost)) {
            let name = facts.lease.node.clone();
            let known = previous.remove(&name).filter(|record| record.facts.lease.epoch == facts.lease.epoch);
            let mut record = known.unwrap_or_else(|| Record::new(facts.clone(), now));
            if mutant::is_on(Mutant::NoFreshGrace) && now == self.elected_at {
                record.heard = now.checked_sub(2 * grace_period(&facts.lease)).unwrap_or(now);
            }
            record.patience = self.patience;
            record.update(facts, now);
            self.nodes.insert(name, record);
        }
    }

    /// Records that `reporter` gets no response from the host of `node`. `rtt` is the earlier round-trip time.
    pub(super) fn suspect(&mut self, reporter: &str, node: &str, rtt: Duration) {
        let now = self.now;
        let Some(suspect) = self.nodes.get(node).filter(|record| record.can_be_checked()) else { return };
        let is_new = suspect.suspicion.is_none();
        let source = self.nodes.get_mut(reporter).filter(|record| !record.facts.lease.expired && reporter != node);
        if !source.is_some_and(|record| !is_new || record.suspicion_limit.try_spend(now)) {
            return;
        }
        let Some(suspect) = self.nodes.get_mut(node) else { return };
        let suspicion = suspect.suspicion.get_or_insert(Suspicion { reporters: Vec::new(), rtt, reported_at: now });
        (suspicion.rtt, suspicion.reported_at) = (suspicion.rtt.max(rtt), now);
        if suspicion.reporters.len() < MAX_OBSERVERS && !suspicion.reporters.iter().any(|name| name == reporter) {
            suspicion.reporters.push(reporter.to_owned());
        }
    }

    /// Records the result of the running check of `node`.
    pub(super) fn finish_check(&mut self, node: &str, result: CheckResult) {
        let Some(running) = self.running.remove(node).filter(|running| !running.is_interrupted) else { return };
        let started = running.started;
        for observer in &running.check.observers {
            let Some(record) = self.nodes.get_mut(observer) else { continue };
            if result.witnesses.contains(observer) {
                record.hear(started);
                record.absent_at = None;
                self.contact.record_answer(&record.facts, started);
            } else if result.absent.contains(observer) && record.heard <= started {
                record.absent_at = Some(started);
            }
        }
        let Some(record) = self.nodes.get_mut(node) else { return };
        if matches!(result.verdict, Verdict::AgentAnswered | Verdict::InService | Verdict::HostResponded) {
            self.contact.record_answer(&record.facts, started);
        }
        if result.verdict == Verdict::InService {
            self.contact.await_next_answer(&record.facts, started + 2 * record.in_service_interval());
        }
        let was_confirmed = record.is_confirmed();
        record.apply(running.check.purpose, started, result, self.now);
        // The limit is for false suspicions. One node may be the only one that can report a whole rack.
        let confirmed = record.suspicion.as_ref().filter(|_| record.is_confirmed() && !was_confirmed);
        for reporter in confirmed.map(|suspicion| suspicion.reporters.clone()).unwrap_or_default() {
            if let Some(record) = self.nodes.get_mut(&reporter) {
                record.suspicion_limit = full_suspicion_limit(self.now);
            }
        }
    }

    /// Records that the expiry of `node` is no longer in progress, whether or not it was committed.
    pub(super) fn finish_expiry(&mut self, node: &str) {
        self.expiring.insert(node.to_owned(), Some(self.now + EXPIRY_RETRY_DELAY));
    }

    /// Returns what follows from the inputs so far.
    pub(super) fn decide(&mut self) -> Decision {
        if mutant::is_failover_on(FailoverMutant::SilenceIsDeath) {
            self.take_silence_for_death();
        }
        let (now, contact) = (self.now, self.contact.latest());
        let guard = self.evaluate_guard();
        let is_frozen = !guard.frozen.is_empty();
        let unheard = self.note_cut_off();
        let frozen = if is_frozen { guard.frozen } else { unheard };
        let mut decision = Decision { guarded: guard.guarded.max(frozen.len()), frozen, ..Decision::default() };
        let is_batching = self.is_batching();
        let is_held = |step: &Step| match *step {
            Step::Expire(Cause::HostUnreachable) if is_batching => true,
            Step::Expire(cause) if cause.is_early() => guard.holds_early,
            Step::Check(Purpose::Suspicion | Purpose::Death) | Step::Expire(Cause::HostDead(_)) => false,
            Step::Expire(_) | Step::Check(_) => guard.holds_late,
        };
        let mut wanted = Vec::new();
        for (name, record) in &mut self.nodes {
            record.is_expired_early &= guard.holds_late || !record.is_overdue(now);
            let as_announcer = (guard.holds_early || guard.holds_late).then(|| record.next_step_as_announcer(now));
            let witnesses = record.finding.as_ref().map(|finding| finding.witnesses.clone()).unwrap_or_default();
            if is_frozen {
                // Nodes return one by one, so the rest need a new check when the guard opens.
                record.finding.take_if(|finding| finding.cause.is_early() || guard.holds_late);
            }
            let regular = || record.next_step(now, self.keep_endpoints, contact).filter(|step| !is_held(step));
            match as_announcer.flatten().or_else(regular).filter(|_| !self.expiring.contains_key(name)) {
                Some(Step::Expire(cause)) if self.expiring.len() < MAX_EXPIRIES => {
                    self.expiring.insert(name.clone(), None);
                    let mut expiry = start_expiry(record, cause, witnesses, now);
                    expiry.command.may_return &= self.awaits_death;
                    decision.expiries.push(expiry);
                }
                // Nodes that were never checked, or longest ago, come first.
                Some(Step::Check(purpose)) => wanted.push((record.last_check, name.clone(), purpose)),
                Some(Step::Expire(_)) | None => {}
            }
        }
        wanted.sort_by_key(|(last_check, ..)| *last_check);
        decision.checks = wanted.into_iter().filter_map(|(_, node, purpose)| self.start_check(node, purpose)).collect();
        decision
    }

    /// Returns whether the expiries of dead hosts should wait, because further hosts may be about to be found dead.
    /// Each batch makes every node compile the Services of its hosts.
    fn is_batching(&self) -> bool {
        let is_open =
            |running: &RunningCheck| running.check.purpose == Purpose::Suspicion && !running.check.is_disputed;
        let mut findings = self.nodes.values().filter_map(|record| record.finding.as_ref());
        self.running.values().any(is_open)
            && findings.any(|finding| finding.cause == Cause::HostUnreachable)
            && !self.nodes.values().any(|record| record.is_urgent(self.now))
    }

    /// Marks the nodes whose silence may be the fault of the leader's network, so that they get time to reconnect when
    /// it returns. Returns the overdue ones that are still in service if the leader hears no other host at all.
    fn note_cut_off(&mut self) -> Vec<String> {
        let now = self.now;
        let has_answers = self.contact.has_recent_answer(now);
        // Whether most nodes are silent, and whether all on other hosts are.
        let extent = |is_silent: &dyn Fn(&Record) -> bool| {
            let guarded = self.nodes.values().filter(|record| record.is_guarded());
            let is_mass = is_mass_failure(guarded.clone().filter(|record| is_silent(record)).count(), guarded.count());
            let mut remote = self.nodes.values().filter(|record| !record.facts.shares_host);
            (is_mass, !has_answers && remote.all(|record| record.facts.lease.expired || is_silent(record)))
        };
        let missed = extent(&|record| has_missed_heartbeats(&record.facts.lease, record.silence(now)));
        let overdue = extent(&|record| record.is_overdue(now));
        let mut unheard = Vec::new();
        for (name, record) in &mut self.nodes {
            // Nodes with rare heartbeats seem to miss some all the time, which must not hold others for ever.
            let (is_mass, is_alone) = if record.is_long_overdue(now) { overdue } else { missed };
            let is_alone = is_alone && !record.facts.shares_host;
            if (is_mass || is_alone) && !mutant::is_on(Mutant::NoFreshGrace) {
                record.cut_off_at = Some(now);
            }
            if is_alone && record.is_overdue(now) && !record.facts.lease.expired {
                unheard.push(name.clone());
            }
        }
        unheard
    }

    fn evaluate_guard(&self) -> Guard {
        let now = self.now;
        let guarded: Vec<&Record> = self.nodes.values().filter(|record| record.is_guarded()).collect();
        let silences: Vec<_> = guarded.iter().map(|record| (&record.facts.lease, record.silence(now))).collect();
        let mut frozen = evaluate_silences(&silences).frozen;
        let holds_late = !frozen.is_empty();
        let missing = guarded.iter().filter(|record| record.is_missing(now));
        let has_early_verdict = guarded.iter().any(|record| record.is_confirmed() && record.can_be_checked());
        if has_early_verdict && is_mass_failure(missing.clone().count(), guarded.len()) {
            frozen = missing.map(|record| record.facts.lease.node.clone()).collect();
        }
        let in_doubt = guarded.iter().filter(|record| record.is_in_doubt(now)).count();
        Guard { holds_early: is_mass_failure(in_doubt, guarded.len()), holds_late, frozen, guarded: guarded.len() }
    }

    fn start_check(&mut self, node: String, purpose: Purpose) -> Option<Check> {
        let is_same_class = |other: Purpose| (other == Purpose::Suspicion) == (purpose == Purpose::Suspicion);
        let concurrent = self.running.values().filter(|running| is_same_class(running.check.purpose)).count();
        if concurrent >= MAX_CHECKS || self.running.contains_key(&node) {
            return None;
        }
        let (now, observers) = (self.now, self.choose_observers(&node));
        if purpose == Purpose::Owner && observers.is_empty() {
            return None;
        }
        let record = self.nodes.get_mut(&node)?;
        let rtt = record.suspicion.as_ref().map_or(Duration::ZERO, |suspicion| suspicion.rtt);
        let shortest = match purpose {
            Purpose::Endpoints => ENDPOINTS_WINDOW,
            Purpose::Death => DEATH_WINDOW,
            Purpose::Suspicion | Purpose::Owner => MIN_WINDOW,
        };
        let window = rtt.saturating_mul(3).clamp(shortest, MAX_WINDOW);
        let check =
            Check { node, purpose, round: record.checks, observers, window, is_disputed: record.is_disputed(now) };
        (record.checks, record.last_check) = (record.checks + 1, Some(now));
        self.running
            .insert(check.node.clone(), RunningCheck { check: check.clone(), started: now, is_interrupted: false });
        Some(check)
    }

    /// Chooses the reporters, and then the nodes that are most likely to answer soon.
    fn choose_observers(&self, node: &str) -> Vec<String> {
        let suspicion = self.nodes.get(node).and_then(|record| record.suspicion.as_ref());
        let mut loads = BTreeMap::<&String, usize>::new();
        for observer in self.running.values().flat_map(|running| &running.check.observers) {
            *loads.entry(observer).or_default() += 1;
        }
        let rank = |name: &String, record: &Record| {
            let is_reporter = suspicion.is_some_and(|suspicion| suspicion.reporters.contains(name));
            let load = loads.get(name).copied().unwrap_or(0);
            let is_busy = load >= MAX_CHECKS_PER_OBSERVER;
            (
                record.is_in_doubt(self.now),
                is_busy,
                !is_reporter,
                !record.facts.is_local,
                load,
                record.silence(self.now),
            )
        };
        let able = self.nodes.iter().filter(|(_, record)| record.facts.host_checks && !record.facts.lease.expired);
        let mut ranked: Vec<_> =
            able.filter(|(name, _)| name.as_str() != node).map(|(name, record)| (rank(name, record), name)).collect();
        ranked.sort_unstable();
        ranked.into_iter().take(MAX_OBSERVERS).map(|(_, name)| name.clone()).collect()
    }

    /// The bug of [`FailoverMutant::SilenceIsDeath`].
    fn take_silence_for_death(&mut self) {
        let now = self.now;
        for record in self.nodes.values_mut().filter(|record| record.can_be_checked()) {
            if record.suspicion.is_some() || record.silence(now) > Duration::from_secs(3) || record.is_overdue(now) {
                let result = CheckResult { verdict: Verdict::Unreachable, witnesses: Vec::new(), absent: Vec::new() };
                record.suspicion = Some(Suspicion { reporters: Vec::new(), rtt: Duration::ZERO, reported_at: now });
                record.apply(Purpose::Suspicion, now, result, now);
            }
        }
    }
}

/// The state of the mass failure guard.
struct Guard {
    holds_early: bool,
    holds_late: bool,
    frozen: Vec<String>,
    guarded: usize,
}

fn start_expiry(record: &mut Record, cause: Cause, witnesses: Vec<String>, now: Instant) -> Expiry {
    record.is_expired_early |= matches!(cause, Cause::OwnerSilent | Cause::OwnerUnreachable);
    // The finding that moved the addresses also removes the endpoints, if the guard opens soon.
    record.finding.take_if(|finding| cause != Cause::OwnerUnreachable || finding.cause != Cause::HostUnreachable);
    let LeaseEpoch { node, epoch, .. } = &record.facts.lease;
    let may_return = matches!(cause, Cause::HostUnreachable | Cause::OwnerUnreachable) && !record.is_dead(now);
    let outage = cause.outage().into();
    let command = ExpireNode { node: node.clone(), observed_lease: *epoch, outage, witnesses, may_return };
    Expiry { command, cause, silence: record.silence(now) }
}
