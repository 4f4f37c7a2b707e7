//! Tracks which endpoints are failing: suspicion, confirmation, back-off and readmission. Pure; callers pass the time.
//!
//! Invariants:
//! - An endpoint starts to fail only when a probe has confirmed it.
//! - An endpoint has at most one probe in flight, and the rate of probes is limited.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// An endpoint is suspected once a SYN has been unanswered for twice its round-trip time, within these limits.
pub(super) const SUSPICION_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// First and longest pause after a suspicion that was not confirmed.
const FALSE_ALARM_PAUSE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(2));
/// False alarms that are further apart than this do not lengthen the pause.
const FALSE_ALARM_MEMORY: Duration = Duration::from_secs(5);
/// Shortest and longest time before the first readmission probe. It doubles when an endpoint fails again.
const HOLD_TIME: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// An endpoint that has worked for this long has the shortest hold time again.
const FAILURE_MEMORY: Duration = Duration::from_secs(60);
/// First and longest interval between readmission probes that fail.
const PROBE_INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(8));
/// A silent endpoint gets connections again after this long, in case only the agent's probes are dropped. If it is
/// still silent, those connections are rescued.
const MAX_TIMEOUT_EJECTION: Duration = Duration::from_secs(600);
/// Maximum number of confirmations per second, and in flight.
const MAX_CONFIRMATIONS: (u32, usize) = (100, 64);
/// Maximum number of readmission probes per second.
const MAX_READMISSION_PROBES: u32 = 20;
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

/// The result of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The endpoint completed a handshake, which took this long.
    Accepted(Duration),
    Failed(Reason),
    /// The probe says nothing about the endpoint, for example because it reaches no other endpoint either.
    Inconclusive,
}

/// A confirmed failure.
#[derive(Clone, Copy, Debug)]
pub(super) struct Failure {
    pub(super) reason: Reason,
    pub(super) since: Instant,
    next_probe_at: Instant,
    failed_probes: u32,
}

/// What earlier probes of an endpoint found.
#[derive(Clone, Copy, Debug)]
struct History {
    probed_at: Instant,
    rtt: Duration,
    false_alarms: u32,
    quiet_until: Instant,
    /// The number of failures in quick succession, and when the last one ended.
    recovered: Option<(u32, Instant)>,
}

/// Counts events in periods of one second.
#[derive(Debug, Default)]
struct RateLimit(Option<(Instant, u32)>);

impl RateLimit {
    fn admit(&mut self, limit: u32, now: Instant) -> bool {
        let current = self.0.filter(|(start, _)| now < *start + Duration::from_secs(1));
        let (start, count) = current.unwrap_or((now, 0));
        self.0 = Some((start, limit.min(count + 1)));
        count < limit
    }
}

/// The health of the endpoints that were ever suspected.
#[derive(Debug, Default)]
pub(super) struct Detector {
    failing: BTreeMap<SocketAddr, Failure>,
    histories: BTreeMap<SocketAddr, History>,
    confirming: BTreeSet<SocketAddr>,
    readmitting: BTreeSet<SocketAddr>,
    confirmation_rate: RateLimit,
    readmission_rate: RateLimit,
}

impl Detector {
    pub(super) fn failure(&self, endpoint: SocketAddr) -> Option<Failure> {
        self.failing.get(&endpoint).copied()
    }

    /// Returns the failing endpoints.
    pub(super) fn failing(&self) -> impl Iterator<Item = SocketAddr> {
        self.failing.keys().copied()
    }

    /// Returns the duration of the endpoint's last successful probe, or zero if there was none.
    pub(super) fn rtt(&self, endpoint: SocketAddr) -> Duration {
        self.histories.get(&endpoint).map_or(Duration::ZERO, |history| history.rtt)
    }

    /// Returns whether an endpoint that has left a SYN unanswered for `silence` should be probed.
    pub(super) fn is_suspect(&self, endpoint: SocketAddr, silence: Duration) -> bool {
        silence >= (self.rtt(endpoint) * 2).clamp(SUSPICION_DELAY.0, SUSPICION_DELAY.1)
    }

    /// Returns whether a confirmation may start now. If so, the caller must pass its outcome to
    /// [`Self::finish_confirmation`].
    pub(super) fn start_confirmation(&mut self, endpoint: SocketAddr, now: Instant) -> bool {
        !self.failing.contains_key(&endpoint)
            && !self.confirming.contains(&endpoint)
            && !self.readmitting.contains(&endpoint)
            && self.histories.get(&endpoint).is_none_or(|history| now >= history.quiet_until)
            && self.confirming.len() < MAX_CONFIRMATIONS.1
            && self.failing.len() + self.confirming.len() < MAX_FAILING
            && self.confirmation_rate.admit(MAX_CONFIRMATIONS.0, now)
            && self.confirming.insert(endpoint)
    }

    /// Records the outcome of a confirmation. `was_suspected` is `false` for an active check, whose success is no false
    /// alarm.
    pub(super) fn finish_confirmation(
        &mut self,
        endpoint: SocketAddr,
        outcome: Outcome,
        was_suspected: bool,
        now: Instant,
    ) {
        self.confirming.remove(&endpoint);
        if !was_suspected && matches!(outcome, Outcome::Accepted(rtt) if rtt * 2 < SUSPICION_DELAY.0) {
            return;
        }
        let history = self.record_probe(endpoint, outcome, now);
        if let Outcome::Failed(reason) = outcome {
            let recent = history.recovered.filter(|(_, at)| now < *at + FAILURE_MEMORY);
            let repeats = recent.map_or(0, |(count, _)| count);
            (history.recovered, history.false_alarms) = (Some((repeats + 1, now)), 0);
            let next_probe_at = now + back_off(HOLD_TIME, repeats);
            self.failing.insert(endpoint, Failure { reason, since: now, next_probe_at, failed_probes: 0 });
        } else {
            if now >= history.quiet_until + FALSE_ALARM_MEMORY {
                history.false_alarms = 0;
            }
            history.quiet_until = now + back_off(FALSE_ALARM_PAUSE, history.false_alarms);
            history.false_alarms = history.false_alarms.saturating_add(1);
        }
    }

    /// Returns the failing endpoints to probe now, the most overdue first. The caller must pass each outcome to
    /// [`Self::finish_readmission_probe`].
    pub(super) fn start_readmission_probes(&mut self, now: Instant) -> Vec<SocketAddr> {
        let is_due = |(endpoint, failure): &(&SocketAddr, &Failure)| {
            failure.next_probe_at <= now && !self.readmitting.contains(*endpoint)
        };
        let due: BTreeSet<_> =
            self.failing.iter().filter(is_due).map(|(endpoint, failure)| (failure.next_probe_at, *endpoint)).collect();
        let admitted = due.into_iter().take_while(|_| self.readmission_rate.admit(MAX_READMISSION_PROBES, now));
        let started: Vec<SocketAddr> = admitted.map(|(_, endpoint)| endpoint).collect();
        self.readmitting.extend(&started);
        started
    }

    /// Records the outcome of a readmission probe, and returns whether the endpoint has stopped failing.
    pub(super) fn finish_readmission_probe(&mut self, endpoint: SocketAddr, outcome: Outcome, now: Instant) -> bool {
        self.readmitting.remove(&endpoint);
        let Some(failure) = self.failing.get_mut(&endpoint) else { return false };
        let is_overdue = outcome != Outcome::Failed(Reason::Refused)
            && failure.reason == Reason::Timeout
            && now >= failure.since + MAX_TIMEOUT_EJECTION;
        if !matches!(outcome, Outcome::Accepted(_)) && !is_overdue {
            failure.next_probe_at = now + back_off(PROBE_INTERVAL, failure.failed_probes);
            failure.failed_probes = failure.failed_probes.saturating_add(1);
            return false;
        }
        self.failing.remove(&endpoint);
        let history = self.record_probe(endpoint, outcome, now);
        history.recovered = Some((history.recovered.map_or(1, |(count, _)| count), now));
        true
    }

    /// Forgets an endpoint that is no longer watched. A probe in flight still has to be finished.
    pub(super) fn forget(&mut self, endpoint: SocketAddr) {
        self.failing.remove(&endpoint);
        self.histories.remove(&endpoint);
    }

    fn record_probe(&mut self, endpoint: SocketAddr, outcome: Outcome, now: Instant) -> &mut History {
        if self.histories.len() >= MAX_HISTORIES && !self.histories.contains_key(&endpoint) {
            let oldest = self.histories.iter().min_by_key(|(_, history)| history.probed_at).map(|(oldest, _)| *oldest);
            self.histories.retain(|other, _| Some(*other) != oldest);
        }
        let new = History { probed_at: now, rtt: Duration::ZERO, false_alarms: 0, quiet_until: now, recovered: None };
        let history = self.histories.entry(endpoint).or_insert(new);
        history.probed_at = now;
        if let Outcome::Accepted(rtt) = outcome {
            history.rtt = rtt;
        }
        history
    }
}

/// Doubles the first duration `count` times, up to the second.
fn back_off((first, longest): (Duration, Duration), count: u32) -> Duration {
    first.saturating_mul(2_u32.saturating_pow(count)).min(longest)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(50);
    const FAST: Outcome = Outcome::Accepted(Duration::from_millis(1));
    const TIMEOUT: Outcome = Outcome::Failed(Reason::Timeout);

    fn endpoint(port: u16) -> SocketAddr {
        ([10, 0, 0, 1], port).into()
    }

    /// Waits until a confirmation of endpoint 1 may start and finishes it. Returns the wait in milliseconds.
    fn confirm(detector: &mut Detector, now: &mut Instant, outcome: Outcome) -> u128 {
        let start = *now;
        while !detector.start_confirmation(endpoint(1), *now) {
            *now += STEP;
        }
        detector.finish_confirmation(endpoint(1), outcome, true, *now);
        (*now - start).as_millis()
    }

    /// Waits for the next readmission probe of endpoint 1 and finishes it. Returns the wait in seconds.
    fn reprobe(detector: &mut Detector, now: &mut Instant, outcome: Outcome) -> u64 {
        let start = *now;
        while detector.start_readmission_probes(*now).is_empty() {
            *now += STEP;
        }
        assert!(detector.start_readmission_probes(*now).is_empty(), "one probe at a time");
        detector.finish_readmission_probe(endpoint(1), outcome, *now);
        (*now - start).as_secs()
    }

    #[test]
    fn unconfirmed_suspicions_back_off_and_eject_nothing() {
        let (mut detector, mut now) = (Detector::default(), Instant::now());
        let waits = [FAST, Outcome::Inconclusive, FAST, FAST, FAST, FAST].map(|o| confirm(&mut detector, &mut now, o));
        assert_eq!(waits, [0, 250, 500, 1_000, 2_000, 2_000]);
        assert!(detector.failure(endpoint(1)).is_none());
        now += Duration::from_secs(10);
        assert_eq!([FAST; 2].map(|outcome| confirm(&mut detector, &mut now, outcome)), [0, 250]);
    }

    #[test]
    fn distant_endpoint_gets_more_time() {
        let (mut detector, mut now) = (Detector::default(), Instant::now());
        let suspected = |detector: &Detector| {
            [99, 100, 399, 400].map(|silence| detector.is_suspect(endpoint(1), Duration::from_millis(silence)))
        };
        assert_eq!(suspected(&detector), [false, true, true, true]);
        confirm(&mut detector, &mut now, Outcome::Accepted(Duration::from_millis(200)));
        assert_eq!(suspected(&detector), [false, false, false, true]);
    }

    #[test]
    fn readmission_probes_back_off_until_one_succeeds() {
        let (mut detector, mut now) = (Detector::default(), Instant::now());
        confirm(&mut detector, &mut now, TIMEOUT);
        assert!(!detector.start_confirmation(endpoint(1), now));
        assert_eq!([TIMEOUT; 6].map(|outcome| reprobe(&mut detector, &mut now, outcome)), [1, 1, 2, 4, 8, 8]);
        assert!(detector.failure(endpoint(1)).is_some());
        reprobe(&mut detector, &mut now, FAST);
        assert!(detector.failure(endpoint(1)).is_none());
    }

    #[test]
    fn flapping_endpoint_stays_out_longer() {
        let (mut detector, mut now) = (Detector::default(), Instant::now());
        let mut flap = |pause: Duration| {
            now += pause;
            confirm(&mut detector, &mut now, TIMEOUT);
            reprobe(&mut detector, &mut now, FAST)
        };
        assert_eq!([STEP; 7].map(&mut flap), [1, 2, 4, 8, 16, 30, 30]);
        assert_eq!(flap(FAILURE_MEMORY), 1);
    }

    #[test]
    fn only_silent_endpoint_is_readmitted_without_successful_probe() {
        for (reason, is_readmitted) in [(Reason::Timeout, true), (Reason::Refused, false)] {
            let (mut detector, mut now) = (Detector::default(), Instant::now());
            confirm(&mut detector, &mut now, Outcome::Failed(reason));
            now += MAX_TIMEOUT_EJECTION;
            reprobe(&mut detector, &mut now, Outcome::Failed(reason));
            assert_eq!(detector.failure(endpoint(1)).is_none(), is_readmitted, "{reason:?}");
        }
    }

    #[test]
    fn probes_and_memory_are_bounded() {
        let (mut detector, mut now) = (Detector::default(), Instant::now());
        let in_flight = (0..500).filter(|port| detector.start_confirmation(endpoint(*port), now)).count();
        assert_eq!(in_flight, MAX_CONFIRMATIONS.1);
        for (outcome, failing) in [(FAST, 0), (TIMEOUT, MAX_FAILING)] {
            let mut detector = Detector::default();
            for second in 0..50 {
                now += Duration::from_secs(1);
                let mut started = 0;
                for endpoint in (second * 200..(second + 1) * 200).map(endpoint) {
                    if detector.start_confirmation(endpoint, now) {
                        detector.finish_confirmation(endpoint, outcome, true, now);
                        started += 1;
                    }
                }
                assert!(started <= MAX_CONFIRMATIONS.0);
            }
            assert!(detector.histories.len() <= MAX_HISTORIES);
            assert_eq!(detector.failing.len(), failing);
            assert_eq!(detector.start_readmission_probes(now).len(), failing.min(MAX_READMISSION_PROBES as usize));
        }
    }
}
