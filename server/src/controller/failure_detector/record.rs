//! What the leader knows about one node, and the next step that follows from it. Pure.
//!
//! Invariants: anything heard from the node's agent cancels all evidence that is older. A node is lost only if the
//! leader has heard from another host since the reason arose, because until then it may be the one that is cut off.

use super::check::{CheckResult, Purpose, Verdict};
use crate::controller::lease::{grace_period, has_missed_heartbeats};
use crate::failover_timers::hosts::DEAD_AFTER;
use crate::failover_timers::leader::{
    BATCH_DELAY, DEATH_WINDOW, FINDING_LIFETIME, OWNER_SILENCE, RECONNECT_TIME, SUSPICION_LIFETIME,
};
use crate::sync::rate_limit::RateLimit;
use fairlead_proto::internal::v1::{LeaseEpoch, NodeOutage};
use std::ops::Range;
use std::time::{Duration, Instant};

/// Minimum interval between the starts of two checks of one node.
pub(super) const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks of an unreachable host whose expiry the mass failure guard holds back.
const UNREACHABLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between checks of endpoints that stay in service without an agent, unless the grace period is shorter. Each
/// sends them a SYN from several hosts, and firewalls such as ufw block a host after six in 30 s.
const IN_SERVICE_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Number of checks in a row that must find no endpoint in service, unless the first finds the host unreachable.
pub(super) const MAX_FAILED_CHECKS: u32 = 3;
/// How long after the grace period inconclusive checks are repeated before the agent counts as silent.
const INCONCLUSIVE_PERIOD: Duration = Duration::from_secs(5);
/// Number of new suspicions that one node may raise at once.
pub(super) const MAX_BURST_SUSPICIONS: u32 = 16;
/// Interval at which a node may raise one more suspicion.
pub(super) const SUSPICION_INTERVAL: Duration = Duration::from_millis(500);

/// The facts about a node that come from the replicated state and from heartbeats.
#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct NodeFacts {
    pub(super) lease: LeaseEpoch,
    /// When its last heartbeat arrived, if this leader knows of one.
    pub(super) heard: Option<Instant>,
    /// Whether its host may be checked, and its agent can check others.
    pub(super) host_checks: bool,
    /// Whether it owns a Layer2 address, and so sends a heartbeat every second.
    pub(super) owns_addresses: bool,
    /// Whether it announces any address, Layer2 or Routed.
    pub(super) announces_addresses: bool,
    /// Whether it runs on the leader's host, so that its messages say nothing about the leader's network.
    pub(super) shares_host: bool,
    /// Whether its stream ends on the leader, so that no other server's failure can hold up a query.
    pub(super) is_local: bool,
}

impl NodeFacts {
    /// Returns the node's outage, or `None` if its lease is live.
    pub(super) fn outage(&self) -> Option<NodeOutage> {
        self.lease.expired.then(|| self.lease.outage())
    }
}

/// Why a lease expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    HostUnreachable,
    /// The silence that has caused this outage has lasted.
    HostDead(NodeOutage),
    OwnerSilent,
    /// The host is unreachable and announces addresses, but the mass failure guard keeps its endpoints.
    OwnerUnreachable,
    /// The grace period is over, but the endpoints are in service.
    AgentSilent,
    /// The grace period is over, and no check could tell whether the endpoints are in service.
    Inconclusive,
    GracePeriodOver,
    NotInService,
    KeepTimeOver,
}

impl Cause {
    pub(super) fn outage(self) -> NodeOutage {
        match self {
            Self::HostUnreachable => NodeOutage::HostUnreachable,
            Self::HostDead(outage) => outage,
            Self::OwnerSilent | Self::OwnerUnreachable | Self::AgentSilent | Self::Inconclusive => {
                NodeOutage::AgentSilent
            }
            Self::GracePeriodOver | Self::NotInService | Self::KeepTimeOver => NodeOutage::Lost,
        }
    }

    /// Returns whether the expiry does not wait for the grace period.
    pub(super) fn is_early(self) -> bool {
        matches!(self, Self::HostUnreachable | Self::OwnerSilent | Self::OwnerUnreachable)
    }
}

/// What to do about a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Check(Purpose),
    Expire(Cause),
}

/// Other nodes' reports that a host does not respond.
#[derive(Debug)]
pub(super) struct Suspicion {
    pub(super) reporters: Vec<String>,
    pub(super) rtt: Duration,
    pub(super) reported_at: Instant,
}

/// A verdict that calls for an expiry.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) cause: Cause,
    verdict: Verdict,
    pub(super) witnesses: Vec<String>,
    check_started: Instant,
    found_at: Instant,
}

/// The leader's knowledge of one node during one lease epoch.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) facts: NodeFacts,
    /// How much longer than by default it may be silent before an early expiry.
    pub(super) patience: Duration,
    /// The time from which its silence is counted.
    pub(super) heard: Instant,
    owner_since: Option<Instant>,
    announcer_since: Option<Instant>,
    /// The latest time at which its silence may have been the fault of the leader's network.
    pub(super) cut_off_at: Option<Instant>,
    pub(super) suspicion: Option<Suspicion>,
    refuted_at: Option<Instant>,
    /// The start of the latest check that found the host unreachable or the owner silent.
    confirmed_at: Option<Instant>,
    /// From the start of the first check that found the host unreachable to the end of the latest, since its last sign of
    /// life.
    unreachable: Option<Range<Instant>>,
    /// The start of the latest check in which it did not answer as an observer.
    pub(super) absent_at: Option<Instant>,
    pub(super) finding: Option<Finding>,
    /// Its addresses were moved before the end of its grace period, and the guard still counts it.
    pub(super) is_expired_early: bool,
    /// The number of its checks so far, and when the last one started.
    pub(super) checks: u64,
    pub(super) last_check: Option<Instant>,
    /// The earliest time for a check that its silence, and not a suspicion, calls for.
    silence_check_at: Instant,
    /// The number of checks in a row that found no endpoint in service, and the start of the first.
    failed_checks: Option<(u32, Instant)>,
    /// Limits the suspicions that this node raises.
    pub(super) suspicion_limit: RateLimit,
}

/// Returns the limit of a node that has raised no suspicion, or only true ones.
pub(super) fn full_suspicion_limit(now: Instant) -> RateLimit {
    RateLimit::new(now, MAX_BURST_SUSPICIONS, SUSPICION_INTERVAL)
}

impl Record {
    /// Starts a record with a full grace period.
    pub(super) fn new(facts: NodeFacts, now: Instant) -> Self {
        Self {
            facts,
            patience: Duration::ZERO,
            heard: now,
            owner_since: None,
            announcer_since: None,
            cut_off_at: None,
            suspicion: None,
            refuted_at: None,
            confirmed_at: None,
            unreachable: None,
            absent_at: None,
            finding: None,
            is_expired_early: false,
            checks: 0,
            last_check: None,
            silence_check_at: now,
            failed_checks: None,
            suspicion_limit: full_suspicion_limit(now),
        }
    }

    /// Replaces the facts, and drops evidence that is too old.
    pub(super) fn update(&mut self, facts: NodeFacts, now: Instant) {
        let has_reconnected = facts.lease.stream != self.facts.lease.stream;
        if let Some(heard) = if has_reconnected { Some(now) } else { facts.heard } {
            self.hear(heard);
        }
        self.owner_since = facts.owns_addresses.then(|| self.owner_since.unwrap_or(now));
        self.announcer_since = facts.announces_addresses.then(|| self.announcer_since.unwrap_or(now));
        self.facts = facts;
        self.finding.take_if(|finding| now > finding.found_at + FINDING_LIFETIME);
        // Agents stop repeating a suspicion, but the guard may hold a confirmed one back for longer.
        if self.confirmed_at.is_none() || self.is_overdue(now) {
            self.suspicion.take_if(|suspicion| now > suspicion.reported_at + SUSPICION_LIFETIME);
        }
    }

    /// Records that the node's agent was running at `at`.
    pub(super) fn hear(&mut self, at: Instant) {
        self.heard = self.heard.max(at);
        if self.suspicion.take_if(|suspicion| suspicion.reported_at < at).is_some() {
            self.refuted_at = Some(at);
        }
        self.confirmed_at.take_if(|confirmed_at| *confirmed_at < at);
        self.unreachable.take_if(|period| period.start < at);
        self.absent_at.take_if(|absent_at| *absent_at < at);
        self.finding.take_if(|finding| finding.check_started < at);
        self.failed_checks.take_if(|(_, since)| *since < at);
    }

    /// Leaves a time during which the leader did not run out of the node's silence.
    pub(super) fn skip(&mut self, pause: Duration) {
        if self.facts.host_checks {
            self.heard += pause;
            self.owner_since = self.owner_since.map(|since| since + pause);
            self.finding = None;
        }
    }

    /// Applies the result of a check of this node.
    pub(super) fn apply(&mut self, purpose: Purpose, started: Instant, result: CheckResult, now: Instant) {
        if self.heard > started {
            return;
        }
        let verdict = result.verdict;
        let cause = match (purpose, verdict) {
            (_, Verdict::AgentAnswered) => {
                self.refute(now);
                self.hear(now);
                None
            }
            (Purpose::Suspicion | Purpose::Death, Verdict::HostResponded) => {
                self.refute(now);
                None
            }
            (Purpose::Death, Verdict::Inconclusive) => return,
            (Purpose::Death, _) => {
                self.record_unreachable(started, now);
                return;
            }
            (Purpose::Suspicion, Verdict::Unreachable) if self.suspicion.is_some() => Some(Cause::HostUnreachable),
            // Without a suspicion, a firewall may always have dropped the probes. That is enough to move addresses.
            (Purpose::Suspicion, Verdict::Unreachable | Verdict::Unconfirmed) => Some(Cause::OwnerUnreachable),
            (Purpose::Suspicion, _) => None,
            (Purpose::Owner, Verdict::AgentSilent) => Some(Cause::OwnerSilent),
            (Purpose::Owner, _) => {
                // No other agent answered either.
                self.cut_off_at = Some(now);
                None
            }
            (Purpose::Endpoints, _) => self.apply_to_endpoints(verdict, started, now),
        };
        if purpose != Purpose::Suspicion {
            // The pause leaves room for the check of a suspicion.
            let pause = match verdict {
                // Nothing is concluded while the agent may be reconnecting, and this finding is stale afterwards.
                Verdict::InService if self.is_reconnecting(now) => self.reconnect_time(),
                Verdict::InService => self.in_service_interval(),
                _ => MIN_CHECK_INTERVAL,
            };
            self.silence_check_at = now + pause;
        }
        if matches!(cause, Some(Cause::HostUnreachable | Cause::OwnerSilent)) {
            self.confirmed_at = Some(started);
        }
        if matches!(cause, Some(Cause::HostUnreachable | Cause::OwnerUnreachable)) {
            let since = self.record_unreachable(started, now);
            // The suspicion stands, so a later check decides.
            if started < since + self.patience {
                self.finding = None;
                return;
            }
        }
        let witnesses = result.witnesses;
        self.finding = cause.map(|cause| Finding { cause, verdict, witnesses, check_started: started, found_at: now });
    }

    /// Records a check that has found the host unreachable, and returns the start of the first such check.
    fn record_unreachable(&mut self, started: Instant, now: Instant) -> Instant {
        let since = self.unreachable.as_ref().map_or(started, |period| period.start);
        self.unreachable = Some(since..now);
        since
    }

    /// Returns whether an unreachable host has been waited for long enough.
    pub(super) fn is_dead(&self, now: Instant) -> bool {
        let has_lasted = |period: &Range<Instant>| period.end >= period.start + DEAD_AFTER + self.patience;
        self.unreachable.as_ref().is_some_and(has_lasted) || self.is_overdue(now)
    }

    /// Returns the step towards the verdict that a silent host is dead. Its check is timed to end when that is due.
    fn next_step_while_silent(&self, now: Instant) -> Option<Step> {
        let outage = self.facts.outage().filter(|_| self.facts.lease.may_return)?;
        if self.is_dead(now) {
            return Some(Step::Expire(Cause::HostDead(outage)));
        }
        let is_early = |period: &Range<Instant>| now + DEATH_WINDOW < period.start + DEAD_AFTER + self.patience;
        let is_due = !self.unreachable.as_ref().is_some_and(is_early) && self.has_waited(now, MIN_CHECK_INTERVAL);
        is_due.then_some(Step::Check(Purpose::Death))
    }

    /// Counts a check of the endpoints, and returns the expiry that it calls for. An inconclusive one is no failure.
    fn apply_to_endpoints(&mut self, verdict: Verdict, started: Instant, now: Instant) -> Option<Cause> {
        let is_live = self.facts.outage().is_none();
        match verdict {
            Verdict::InService => {
                self.failed_checks = None;
                is_live.then_some(Cause::AgentSilent)
            }
            // A live node that cannot be checked at all follows its lease.
            Verdict::Unreachable | Verdict::HostResponded | Verdict::Uncheckable
                if is_live || verdict != Verdict::Uncheckable =>
            {
                let (count, _) = self.failed_checks.get_or_insert((0, started));
                *count = count.saturating_add(1);
                let is_certain = *count >= MAX_FAILED_CHECKS || (is_live && verdict == Verdict::Unreachable);
                is_certain.then_some(Cause::NotInService)
            }
            _ => (is_live && now > self.grace_end() + INCONCLUSIVE_PERIOD).then_some(Cause::Inconclusive),
        }
    }

    fn refute(&mut self, now: Instant) {
        self.suspicion = None;
        self.confirmed_at = None;
        self.unreachable = None;
        self.refuted_at = Some(now);
    }

    /// Returns the next step for this node, before the mass failure guard and the limits on concurrency. `contact` is
    /// the latest time at which the leader heard from another host.
    pub(super) fn next_step(&self, now: Instant, keep_endpoints: Duration, contact: Option<Instant>) -> Option<Step> {
        if let Some(step) = self.next_step_while_silent(now) {
            return Some(step);
        }
        if let Some(cause) = self.due_expiry(now, keep_endpoints, contact) {
            return Some(Step::Expire(cause));
        }
        if !self.can_be_checked() || !self.has_waited(now, MIN_CHECK_INTERVAL) {
            return None;
        }
        let is_overdue = self.is_overdue(now);
        let is_silent_owner = self.facts.outage().is_none()
            && self.owner_since.is_some_and(|since| now > since.max(self.heard) + OWNER_SILENCE + self.patience);
        // These come first, so that repeated suspicions cannot keep a silent node in service.
        if now >= self.silence_check_at && (is_overdue || is_silent_owner) {
            return Some(Step::Check(if is_overdue { Purpose::Endpoints } else { Purpose::Owner }));
        }
        let is_due =
            self.suspicion.is_some() && (!self.is_confirmed() || self.has_waited(now, UNREACHABLE_CHECK_INTERVAL));
        is_due.then_some(Step::Check(Purpose::Suspicion))
    }

    fn due_expiry(&self, now: Instant, keep_endpoints: Duration, contact: Option<Instant>) -> Option<Cause> {
        let is_reconnecting = self.is_reconnecting(now);
        let has_contact = |since: Instant| self.facts.shares_host || contact >= Some(since);
        let stands = |since: Instant| now > since && !is_reconnecting && has_contact(since);
        if self.facts.outage() == Some(NodeOutage::Shutdown) {
            return self.is_overdue(now).then_some(Cause::GracePeriodOver);
        }
        if (!self.can_be_checked() || keep_endpoints.is_zero()) && stands(self.grace_end()) {
            return Some(Cause::GracePeriodOver);
        }
        if !self.can_be_checked() {
            return None;
        }
        if self.grace_end().checked_add(keep_endpoints).is_some_and(stands) {
            return Some(Cause::KeepTimeOver);
        }
        let finding = self.finding.as_ref()?;
        let is_live = self.facts.outage().is_none();
        match finding.cause {
            Cause::HostUnreachable if !finding.witnesses.is_empty() || has_contact(finding.check_started) => {
                Some(finding.cause)
            }
            Cause::OwnerSilent | Cause::AgentSilent if is_live && !is_reconnecting => Some(finding.cause),
            Cause::Inconclusive if is_live && stands(self.grace_end()) => Some(finding.cause),
            Cause::NotInService if self.failed_checks.is_some_and(|(_, since)| stands(since)) => Some(finding.cause),
            // Whichever side is cut off, the witnesses cannot use these endpoints. This cuts no connection.
            Cause::NotInService if finding.verdict == Verdict::Unreachable && !finding.witnesses.is_empty() => {
                Some(Cause::HostUnreachable)
            }
            _ => None,
        }
    }

    /// Returns the step that gets the node's addresses off a dead host while the mass failure guard holds.
    pub(super) fn next_step_as_announcer(&self, now: Instant) -> Option<Step> {
        let since = self.announcer_since.filter(|_| self.can_be_checked() && self.facts.outage().is_none())?;
        let is_unreachable = |finding: &Finding| {
            matches!(finding.verdict, Verdict::Unreachable | Verdict::Unconfirmed) && !finding.witnesses.is_empty()
        };
        if self.finding.as_ref().is_some_and(is_unreachable) {
            return Some(Step::Expire(Cause::OwnerUnreachable));
        }
        // It may have died long before it got an address, and agents stop repeating a suspicion.
        let is_new = self.last_check.is_none_or(|started| started < since);
        let interval = if is_new { MIN_CHECK_INTERVAL } else { UNREACHABLE_CHECK_INTERVAL };
        (self.is_in_doubt(now) && self.has_waited(now, interval)).then_some(Step::Check(Purpose::Suspicion))
    }

    /// Returns whether its host was found dead, and the expiry may not wait for the checks of other hosts.
    pub(super) fn is_urgent(&self, now: Instant) -> bool {
        let Some(finding) = &self.finding else { return false };
        // Nodes eject its endpoints themselves meanwhile, but an address may have no successor.
        let may_wait = now < finding.found_at + BATCH_DELAY && !self.facts.announces_addresses;
        finding.cause == Cause::HostUnreachable && !may_wait
    }

    fn has_waited(&self, now: Instant, interval: Duration) -> bool {
        self.last_check.is_none_or(|started| now >= started + interval)
    }

    fn grace_end(&self) -> Instant {
        self.heard + grace_period(&self.facts.lease)
    }

    pub(super) fn in_service_interval(&self) -> Duration {
        IN_SERVICE_CHECK_INTERVAL.min(grace_period(&self.facts.lease))
    }

    fn is_reconnecting(&self, now: Instant) -> bool {
        self.cut_off_at.is_some_and(|cut_off_at| now < cut_off_at + self.reconnect_time())
    }

    fn reconnect_time(&self) -> Duration {
        RECONNECT_TIME.min(grace_period(&self.facts.lease))
    }

    /// Returns whether the node has been overdue for longer than it takes to reconnect.
    pub(super) fn is_long_overdue(&self, now: Instant) -> bool {
        now > self.grace_end() + self.reconnect_time()
    }

    pub(super) fn silence(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.heard)
    }

    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        now > self.grace_end()
    }

    /// Returns whether the node's endpoints are in service and its host may be checked.
    pub(super) fn can_be_checked(&self) -> bool {
        self.facts.host_checks && matches!(self.facts.outage(), None | Some(NodeOutage::AgentSilent))
    }

    /// Returns whether the mass failure guard counts this node. An early expiry does not end that, or a large failure
    /// would pass as a series of small ones.
    pub(super) fn is_guarded(&self) -> bool {
        match self.facts.outage() {
            None | Some(NodeOutage::HostUnreachable) => true,
            Some(NodeOutage::AgentSilent) => self.is_expired_early,
            Some(NodeOutage::Shutdown | NodeOutage::Lost) => false,
        }
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.confirmed_at.is_some()
    }

    /// Returns whether a suspicion of this node was refuted a moment ago.
    pub(super) fn is_disputed(&self, now: Instant) -> bool {
        self.refuted_at.is_some_and(|refuted_at| now < refuted_at + SUSPICION_LIFETIME)
    }

    /// Returns whether there is evidence that the node has failed.
    pub(super) fn is_missing(&self, now: Instant) -> bool {
        self.facts.lease.expired || self.is_confirmed() || has_missed_heartbeats(&self.facts.lease, self.silence(now))
    }

    /// Returns whether the node has failed, or may turn out to have.
    pub(super) fn is_in_doubt(&self, now: Instant) -> bool {
        self.is_missing(now) || self.absent_at.is_some() || (self.suspicion.is_some() && !self.is_disputed(now))
    }
}
