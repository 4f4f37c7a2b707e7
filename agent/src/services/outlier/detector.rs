//! Remembers what probes have found about each endpoint, and when it may be probed again. Pure; callers pass the time.
//!
//! An endpoint that leaves a client's SYN unanswered is a *suspect*. Its *confirmation* ends in a false alarm or in a
//! [`Failure`]. A failing endpoint gets *readmission probes* after a *hold time*, until it accepts one.

use crate::failover_timers::ejection::{MAX_SUSPICION_DELAY, MIN_SUSPICION_DELAY};
use crate::failover_timers::hosts::DEAD_AFTER;
use crate::services::outlier::traffic::Silences;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Pause after a suspicion that was not confirmed. It doubles with each further one.
const FIRST_FALSE_ALARM_PAUSE: Duration = Duration::from_millis(250);
/// The longest such pause, and so the most that false alarms delay the suspicion of a real failure.
const MAX_FALSE_ALARM_PAUSE: Duration = Duration::from_secs(2);
/// A false alarm that comes this long after the end of the last pause gets the first pause again.
const FALSE_ALARM_MEMORY: Duration = Duration::from_secs(5);
/// Time before the first readmission probe. It doubles when an endpoint fails again, so one that flaps stays out.
const FIRST_HOLD_TIME: Duration = Duration::from_secs(1);
/// The longest hold time.
const MAX_HOLD_TIME: Duration = Duration::from_secs(30);
/// An endpoint that has worked for this long has the shortest hold time again.
const FAILURE_MEMORY: Duration = Duration::from_secs(60);
/// Interval after the first readmission probe. It doubles with each one that fails.
const FIRST_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The longest such interval, and so the most that a recovery goes unnoticed after the hold time.
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(8);
/// A silent endpoint gets connections again after this long, in case only the agent's probes are dropped. If it is
/// still silent, those connections are rescued.
const MAX_TIMEOUT_EJECTION: Duration = Duration::from_secs(600);
/// Interval between the probes of an endpoint that nothing replaces. It is short, because clients fail meanwhile.
const OUTAGE_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The same after [`LONG_OUTAGE`].
const LONG_OUTAGE_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// An outage that has lasted this long is probed less often.
const LONG_OUTAGE: Duration = Duration::from_secs(60);
/// A failure by silence may be mere overload for this long after it was confirmed. With the confirmation, that spans
/// three answers of an endpoint that accepts once a second.
const OVERLOAD_PERIOD: Duration = Duration::from_millis(2_750);
/// Maximum number of failing endpoints. Further ones are not probed.
const MAX_FAILING: usize = 1_000;
/// Maximum number of endpoints with a [`History`]. The least recently probed one is dropped.
const MAX_HISTORIES: usize = 4_096;

/// How connections to an endpoint fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    Timeout,
    Refused,
    Unreachable,
}

impl Reason {
    pub(super) const ALL: [Self; 3] = [Self::Timeout, Self::Refused, Self::Unreachable];

    /// Returns the name in reports and metrics.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Timeout => "Timeout",
            Self::Refused => "Refused",
            Self::Unreachable => "Unreachable",
        }
    }
}

/// The response to a connection attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The endpoint completed a handshake, which took this long.
    Accepted(Duration),
    Failed(Reason),
    /// The attempt says nothing about the endpoint, for example because this node is out of sockets.
    Inconclusive,
}

/// An endpoint that has left a client's SYN unanswered for too long.
#[derive(Clone, Copy, Debug)]
pub(super) struct Suspect {
    pub(super) endpoint: SocketAddr,
    pub(super) unanswered_since: Instant,
}

/// A readmission probe that is due. The derived order puts the most overdue first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DueProbe {
    due_at: Instant,
    pub(super) endpoint: SocketAddr,
    /// Whether a traffic policy has no ready replacement for the endpoint.
    pub(super) is_missed: bool,
}

/// A confirmed failure.
#[derive(Clone, Copy, Debug)]
pub(super) struct Failure {
    pub(super) reason: Reason,
    /// When it was confirmed.
    pub(super) since: Instant,
    /// Whether the endpoint may still turn out to be overloaded, and not dead.
    pub(super) may_be_overload: bool,
    /// Whether its host may only have paused: it has not refused, and has not been silent for long enough to be dead.
    pub(super) may_be_pause: bool,
    /// Whether the endpoint fell silent shortly after an earlier suspicion, as an overloaded one does.
    pub(super) is_relapse: bool,
    /// When the last attempt to the endpoint started.
    pub(super) probed_at: Instant,
    /// When the next regular readmission probe is due.
    next_probe_at: Instant,
    /// The number of probes that were made when they were due.
    probes: u32,
    /// When a silent endpoint gets connections again although it has accepted no probe.
    release_at: Option<Instant>,
}

impl Failure {
    /// Returns whether the last probe is old enough to be repeated because other endpoints fail.
    pub(super) fn may_be_probed_early(&self, now: Instant) -> bool {
        now >= self.probed_at + OUTAGE_PROBE_INTERVAL
    }
}

/// What earlier probes of an endpoint found.
#[derive(Clone, Copy, Debug)]
struct History {
    probed_at: Instant,
    /// The duration of the last successful probe, or zero.
    rtt: Duration,
    false_alarms: Streak,
    /// The end of the pause after the last false alarm.
    quiet_until: Instant,
    failures: Streak,
}

/// Events of one kind in quick succession.
#[derive(Clone, Copy, Debug)]
struct Streak {
    count: u32,
    /// When the last one ended, or when it began if it still lasts.
    last_at: Instant,
}

impl Streak {
    fn empty(now: Instant) -> Self {
        Self { count: 0, last_at: now }
    }
}

/// The health of the endpoints that were ever suspected.
#[derive(Debug, Default)]
pub(super) struct Detector {
    failing: BTreeMap<SocketAddr, Failure>,
    histories: BTreeMap<SocketAddr, History>,
}

impl Detector {
    /// Returns the endpoint's failure, if it is failing.
    pub(super) fn failure(&self, endpoint: SocketAddr) -> Option<Failure> {
        self.failing.get(&endpoint).copied()
    }

    /// Returns the failing endpoints.
    pub(super) fn failing(&self) -> impl Iterator<Item = SocketAddr> {
        self.failing.keys().copied()
    }

    /// Returns the duration of the endpoint's last successful probe, or zero if none is remembered.
    pub(super) fn rtt(&self, endpoint: SocketAddr) -> Duration {
        match self.histories.get(&endpoint) {
            Some(history) => history.rtt,
            None => Duration::ZERO,
        }
    }

    /// Returns the endpoints with a silence that is too long and has not been examined, the least recently probed
    /// first.
    pub(super) fn suspects(&self, silences: &Silences, now: Instant) -> Vec<Suspect> {
        let mut suspects = Vec::new();
        for (endpoint, silence) in silences.iter() {
            let is_overdue = now >= silence.since + self.suspicion_delay(endpoint);
            if is_overdue && silence.is_unexamined && self.may_confirm(endpoint, now) {
                suspects.push(Suspect { endpoint, unanswered_since: silence.since });
            }
        }
        // Confirmations have a rate limit, so the suspects take turns. Those that were never probed sort first.
        suspects.sort_by_cached_key(|suspect| {
            let history = self.histories.get(&suspect.endpoint)?;
            Some(history.probed_at)
        });
        suspects
    }

    /// Returns how long the endpoint may leave a SYN unanswered.
    pub(super) fn suspicion_delay(&self, endpoint: SocketAddr) -> Duration {
        (self.rtt(endpoint) * 2).clamp(MIN_SUSPICION_DELAY, MAX_SUSPICION_DELAY)
    }

    /// Returns whether a confirmation of the endpoint may start.
    pub(super) fn may_confirm(&self, endpoint: SocketAddr, now: Instant) -> bool {
        if self.failing.contains_key(&endpoint) || self.failing.len() >= MAX_FAILING {
            return false;
        }
        match self.histories.get(&endpoint) {
            Some(history) => now >= history.quiet_until,
            None => true,
        }
    }

    /// Records that a confirmation has started, so that other suspects go first next time.
    pub(super) fn mark_suspected(&mut self, endpoint: SocketAddr, now: Instant) {
        self.touch_history(endpoint, now);
    }

    /// Records that a suspicion was not confirmed.
    pub(super) fn record_false_alarm(&mut self, endpoint: SocketAddr, now: Instant) {
        let history = self.touch_history(endpoint, now);
        let alarms = &mut history.false_alarms;
        if now >= history.quiet_until + FALSE_ALARM_MEMORY {
            alarms.count = 0;
        }
        alarms.count = alarms.count.saturating_add(1);
        alarms.last_at = now;
        history.quiet_until = now + back_off(FIRST_FALSE_ALARM_PAUSE, MAX_FALSE_ALARM_PAUSE, alarms.count - 1);
    }

    /// Records a confirmed failure. Returns `false` if there is no room for it.
    pub(super) fn record_failure(&mut self, endpoint: SocketAddr, reason: Reason, now: Instant) -> bool {
        if self.failing.len() >= MAX_FAILING {
            return false;
        }
        let history = self.touch_history(endpoint, now);
        let is_fresh = |streak: Streak| streak.count > 0 && now < streak.last_at + FALSE_ALARM_MEMORY;
        let may_be_overload = reason == Reason::Timeout;
        let is_relapse = may_be_overload && (is_fresh(history.false_alarms) || is_fresh(history.failures));
        let has_failed_recently = now < history.failures.last_at + FAILURE_MEMORY;
        let earlier_failures = if has_failed_recently { history.failures.count } else { 0 };
        history.failures = Streak { count: earlier_failures.saturating_add(1), last_at: now };
        history.false_alarms = Streak::empty(now);

        let hold_time = back_off(FIRST_HOLD_TIME, MAX_HOLD_TIME, earlier_failures);
        let release_at = match reason {
            // Only silence can mean that a firewall drops the probes and passes the clients.
            Reason::Timeout => Some(now + MAX_TIMEOUT_EJECTION),
            Reason::Refused | Reason::Unreachable => None,
        };
        let failure = Failure {
            reason,
            since: now,
            may_be_overload,
            // A pause of a few seconds makes the host's neighbor entry fail, and so the endpoint unreachable.
            may_be_pause: reason != Reason::Refused,
            is_relapse,
            probed_at: now,
            next_probe_at: now + hold_time,
            probes: 0,
            release_at,
        };
        self.failing.insert(endpoint, failure);
        true
    }

    /// Records a completed handshake, and returns whether the endpoint was failing.
    pub(super) fn record_acceptance(&mut self, endpoint: SocketAddr, rtt: Duration, now: Instant) -> bool {
        let was_failing = self.end_failure(endpoint, now);
        // Most witnesses and checked endpoints have nothing worth remembering.
        let is_distant = rtt * 2 >= MIN_SUSPICION_DELAY;
        if is_distant || self.histories.contains_key(&endpoint) {
            self.touch_history(endpoint, now).rtt = rtt;
        }
        was_failing
    }

    /// Records that a probe has failed, if the endpoint is failing.
    pub(super) fn record_failed_probe(&mut self, endpoint: SocketAddr, reason: Reason, now: Instant) {
        let Some(failure) = self.failing.get_mut(&endpoint) else { return };
        if reason == Reason::Refused {
            failure.may_be_pause = false;
        }
        // A refusal shows that the probes are not dropped, so the release can wait.
        if reason == Reason::Refused && failure.release_at.is_some() {
            failure.release_at = Some(now + MAX_TIMEOUT_EJECTION);
        }
    }

    /// Returns the failing endpoints that are no longer taken for overloaded, given that no client was answered until
    /// `unanswered_until`.
    pub(super) fn rule_out_overload(&mut self, unanswered_until: Instant) -> Vec<SocketAddr> {
        let mut dead = Vec::new();
        for (&endpoint, failure) in &mut self.failing {
            if failure.may_be_overload && unanswered_until >= failure.since + OVERLOAD_PERIOD {
                failure.may_be_overload = false;
                dead.push(endpoint);
            }
        }
        dead
    }

    /// Stops taking a failure for a pause once it has lasted for [`DEAD_AFTER`].
    pub(super) fn rule_out_pauses(&mut self, now: Instant) {
        for failure in self.failing.values_mut().filter(|failure| now >= failure.since + DEAD_AFTER) {
            failure.may_be_pause = false;
        }
    }

    /// Returns whether the endpoint is failing, and its host may only have paused.
    pub(super) fn may_have_paused(&self, endpoint: SocketAddr) -> bool {
        self.failing.get(&endpoint).is_some_and(|failure| failure.may_be_pause)
    }

    /// Ends the failures of the endpoints that have been silent for [`MAX_TIMEOUT_EJECTION`], and returns them.
    pub(super) fn release_silent(&mut self, now: Instant) -> Vec<SocketAddr> {
        let mut released = Vec::new();
        for (&endpoint, failure) in &self.failing {
            if failure.release_at.is_some_and(|at| at <= now) {
                released.push(endpoint);
            }
        }
        for &endpoint in &released {
            self.end_failure(endpoint, now);
        }
        released
    }

    /// Returns the readmission probes that are due, the most overdue first. `missed` are the failing endpoints for
    /// which a traffic policy has no ready replacement.
    pub(super) fn due_probes(&self, missed: &BTreeSet<SocketAddr>, now: Instant) -> Vec<DueProbe> {
        let mut due = Vec::new();
        for (&endpoint, failure) in &self.failing {
            let is_missed = missed.contains(&endpoint);
            let mut due_at = failure.next_probe_at;
            if is_missed {
                // Clients need the endpoint back, so neither its hold time nor its back-off applies.
                let early = failure.probed_at + outage_probe_interval(failure.since, now);
                due_at = due_at.min(early);
            }
            if due_at <= now {
                due.push(DueProbe { due_at, endpoint, is_missed });
            }
        }
        due.sort_unstable();
        due
    }

    /// Records that an attempt has started, if the endpoint is failing.
    pub(super) fn mark_probed(&mut self, endpoint: SocketAddr, now: Instant) {
        let Some(failure) = self.failing.get_mut(&endpoint) else { return };
        failure.probed_at = now;
        // An early probe leaves the schedule of the regular ones as it is.
        if failure.next_probe_at <= now {
            failure.next_probe_at = now + back_off(FIRST_PROBE_INTERVAL, MAX_PROBE_INTERVAL, failure.probes);
            failure.probes = failure.probes.saturating_add(1);
        }
    }

    /// Drops the hold time and back-off of an endpoint, because there is reason to think that it has recovered.
    pub(super) fn probe_soon(&mut self, endpoint: SocketAddr) {
        if let Some(failure) = self.failing.get_mut(&endpoint) {
            // A time in the past makes the probe due at once.
            failure.next_probe_at = failure.since;
            failure.probes = 0;
        }
    }

    /// Drops all that is known about the endpoint.
    pub(super) fn forget(&mut self, endpoint: SocketAddr) {
        self.failing.remove(&endpoint);
        self.histories.remove(&endpoint);
    }

    /// Ends the failure of an endpoint, and returns whether it had one.
    pub(super) fn end_failure(&mut self, endpoint: SocketAddr, now: Instant) -> bool {
        if self.failing.remove(&endpoint).is_none() {
            return false;
        }
        let failures = &mut self.touch_history(endpoint, now).failures;
        // The history may have been dropped while the endpoint was failing, but this failure still counts.
        failures.count = failures.count.max(1);
        failures.last_at = now;
        true
    }

    /// Returns the history of an endpoint, creating it if necessary, and marks it as the most recently probed.
    fn touch_history(&mut self, endpoint: SocketAddr, now: Instant) -> &mut History {
        if self.histories.len() >= MAX_HISTORIES && !self.histories.contains_key(&endpoint) {
            self.drop_oldest_history();
        }
        let history = self.histories.entry(endpoint).or_insert(History {
            probed_at: now,
            rtt: Duration::ZERO,
            false_alarms: Streak::empty(now),
            quiet_until: now,
            failures: Streak::empty(now),
        });
        history.probed_at = now;
        history
    }

    fn drop_oldest_history(&mut self) {
        let oldest = self.histories.iter().min_by_key(|(_, history)| history.probed_at);
        if let Some((&endpoint, _)) = oldest {
            self.histories.remove(&endpoint);
        }
    }
}

/// Returns the interval between probes while clients have had no working endpoint `since` some time.
pub(super) fn outage_probe_interval(since: Instant, now: Instant) -> Duration {
    if now < since + LONG_OUTAGE { OUTAGE_PROBE_INTERVAL } else { LONG_OUTAGE_PROBE_INTERVAL }
}

/// Doubles `first` a number of times, up to `longest`.
fn back_off(first: Duration, longest: Duration, doublings: u32) -> Duration {
    let factor = 2_u32.saturating_pow(doublings);
    first.saturating_mul(factor).min(longest)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(50);
    const FAST: Duration = Duration::from_millis(1);

    fn endpoint(port: u16) -> SocketAddr {
        ([10, 0, 0, 1], port).into()
    }

    /// Advances the time until `is_over` holds. Returns the wait in milliseconds.
    fn wait(now: &mut Instant, is_over: impl Fn(Instant) -> bool) -> u128 {
        let start = *now;
        while !is_over(*now) {
            *now += STEP;
        }
        (*now - start).as_millis()
    }

    /// Waits for the next readmission probe of endpoint 1, and returns the wait in milliseconds.
    fn reprobe(detector: &mut Detector, now: &mut Instant, is_missed: bool) -> u128 {
        let missed = is_missed.then_some(endpoint(1)).into_iter().collect();
        let waited = wait(now, |now| !detector.due_probes(&missed, now).is_empty());
        detector.mark_probed(endpoint(1), *now);
        waited
    }

    #[test]
    fn false_alarms_lengthen_the_pause() {
        let mut detector = Detector::default();
        let mut now = Instant::now();
        let mut pause = |idle: u64| {
            now += Duration::from_secs(idle);
            detector.record_false_alarm(endpoint(1), now);
            wait(&mut now, |now| detector.may_confirm(endpoint(1), now))
        };
        assert_eq!([0; 5].map(&mut pause), [250, 500, 1_000, 2_000, 2_000]);
        assert_eq!(pause(10), 250);
    }

    #[test]
    fn distant_endpoint_gets_more_time() {
        let (mut detector, start) = (Detector::default(), Instant::now());
        let delay = |detector: &Detector| detector.suspicion_delay(endpoint(1)).as_millis();
        assert_eq!(delay(&detector), 100);
        detector.record_acceptance(endpoint(1), Duration::from_millis(200), start);
        assert_eq!(delay(&detector), 400);
    }

    #[test]
    fn readmission_probes_back_off_unless_the_endpoint_is_missed() {
        let (mut detector, mut now) = (Detector::default(), Instant::now());
        detector.record_failure(endpoint(1), Reason::Timeout, now);
        assert!(!detector.may_confirm(endpoint(1), now));
        assert_eq!([(); 6].map(|()| reprobe(&mut detector, &mut now, false) / 1_000), [1, 1, 2, 4, 8, 8]);
        assert_eq!([(); 2].map(|()| reprobe(&mut detector, &mut now, true)), [250; 2]);
        detector.probe_soon(endpoint(1));
        assert_eq!([(); 2].map(|()| reprobe(&mut detector, &mut now, false)), [0, 1_000]);
        assert!(detector.record_acceptance(endpoint(1), FAST, now) && detector.failure(endpoint(1)).is_none());
    }

    #[test]
    fn flapping_endpoint_stays_out_longer() {
        let (mut detector, mut now) = (Detector::default(), Instant::now());
        let mut flap = |pause: Duration| {
            now += pause;
            detector.record_failure(endpoint(1), Reason::Timeout, now);
            let held = reprobe(&mut detector, &mut now, false) / 1_000;
            detector.record_acceptance(endpoint(1), FAST, now);
            held
        };
        assert_eq!([STEP; 7].map(&mut flap), [1, 2, 4, 8, 16, 30, 30]);
        assert_eq!(flap(FAILURE_MEMORY), 1);
    }

    #[test]
    fn only_silent_endpoint_is_readmitted_without_successful_probe() {
        let (mut detector, now) = (Detector::default(), Instant::now());
        for (port, reason) in [(1, Reason::Timeout), (2, Reason::Refused), (3, Reason::Timeout)] {
            detector.record_failure(endpoint(port), reason, now);
        }
        detector.record_failed_probe(endpoint(3), Reason::Refused, now + STEP);
        assert_eq!(detector.release_silent(now + MAX_TIMEOUT_EJECTION), [endpoint(1)]);
    }

    #[test]
    fn memory_is_bounded() {
        let (mut detector, now) = (Detector::default(), Instant::now());
        for endpoint in (0..4_200).map(endpoint) {
            detector.mark_suspected(endpoint, now);
            detector.record_failure(endpoint, Reason::Timeout, now);
        }
        assert_eq!((detector.histories.len(), detector.failing.len()), (MAX_HISTORIES, MAX_FAILING));
    }
}
