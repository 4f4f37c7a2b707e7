//! Remembers what probes have found about each endpoint, and when it may be probed again. Pure; callers pass the time.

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
/// Interval between the probes of an endpoint that nothing replaces: at first, and after [`LONG_OUTAGE`].
const OUTAGE_PROBE_INTERVAL: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(1));
const LONG_OUTAGE: Duration = Duration::from_secs(60);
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

/// A confirmed failure.
#[derive(Clone, Copy, Debug)]
pub(super) struct Failure {
    pub(super) reason: Reason,
    pub(super) since: Instant,
    pub(super) probed_at: Instant,
    next_probe_at: Instant,
    /// The number of probes that were made when they were due.
    probes: u32,
    /// When a silent endpoint gets connections again although it has accepted no probe.
    release_at: Option<Instant>,
}

impl Failure {
    /// Returns whether the last probe is old enough to be repeated because other endpoints fail.
    pub(super) fn may_be_probed_early(&self, now: Instant) -> bool {
        now >= self.probed_at + OUTAGE_PROBE_INTERVAL.0
    }
}

/// What earlier probes of an endpoint found.
#[derive(Clone, Copy, Debug)]
struct History {
    probed_at: Instant,
    rtt: Duration,
    /// The number of false alarms in quick succession, and when the last one ended.
    false_alarms: (u32, Instant),
    quiet_until: Instant,
    /// The number of failures in quick succession, and when the last one ended.
    recovered: Option<(u32, Instant)>,
}

/// The health of the endpoints that were ever suspected.
#[derive(Debug, Default)]
pub(super) struct Detector {
    failing: BTreeMap<SocketAddr, Failure>,
    histories: BTreeMap<SocketAddr, History>,
}

impl Detector {
    pub(super) fn failure(&self, endpoint: SocketAddr) -> Option<Failure> {
        self.failing.get(&endpoint).copied()
    }

    /// Returns the failing endpoints.
    pub(super) fn failing(&self) -> impl Iterator<Item = SocketAddr> {
        self.failing.keys().copied()
    }

    /// Returns the duration of the endpoint's last successful probe, or zero if none is remembered.
    pub(super) fn rtt(&self, endpoint: SocketAddr) -> Duration {
        self.histories.get(&endpoint).map_or(Duration::ZERO, |history| history.rtt)
    }

    /// Returns those of the `unanswered` endpoints that have been silent for too long, the least recently probed first.
    pub(super) fn suspects(
        &self,
        unanswered: &BTreeMap<SocketAddr, Instant>,
        now: Instant,
    ) -> Vec<(SocketAddr, Instant)> {
        let is_suspect = |(endpoint, since): &(SocketAddr, Instant)| {
            self.may_confirm(*endpoint, now)
                && now >= *since + (self.rtt(*endpoint) * 2).clamp(SUSPICION_DELAY.0, SUSPICION_DELAY.1)
        };
        let mut suspects: Vec<_> = unanswered.iter().map(|(at, since)| (*at, *since)).filter(is_suspect).collect();
        suspects.sort_by_cached_key(|(endpoint, _)| self.histories.get(endpoint).map(|history| history.probed_at));
        suspects
    }

    /// Returns whether a confirmation of the endpoint may start.
    pub(super) fn may_confirm(&self, endpoint: SocketAddr, now: Instant) -> bool {
        !self.failing.contains_key(&endpoint)
            && self.failing.len() < MAX_FAILING
            && self.histories.get(&endpoint).is_none_or(|history| now >= history.quiet_until)
    }

    /// Records that a confirmation has started, so that other suspects go first next time.
    pub(super) fn mark_suspected(&mut self, endpoint: SocketAddr, now: Instant) {
        self.history(endpoint, now);
    }

    /// Records that the suspicion about a SYN from `unanswered_since` was not confirmed.
    pub(super) fn record_false_alarm(&mut self, endpoint: SocketAddr, unanswered_since: Instant, now: Instant) {
        let history = self.history(endpoint, now);
        let (count, last_at) = history.false_alarms;
        let count = if now >= history.quiet_until + FALSE_ALARM_MEMORY { 0 } else { count };
        // The kernel keeps reporting one SYN until a client is answered. That must not delay the next real failure.
        let count = if count == 0 || unanswered_since > last_at { count.saturating_add(1) } else { count };
        history.false_alarms = (count, now);
        history.quiet_until = now + back_off(FALSE_ALARM_PAUSE, count - 1);
    }

    /// Records a confirmed failure. Returns `false` if there is no room for it.
    pub(super) fn record_failure(&mut self, endpoint: SocketAddr, reason: Reason, now: Instant) -> bool {
        if self.failing.len() >= MAX_FAILING {
            return false;
        }
        let history = self.history(endpoint, now);
        let repeats = history.recovered.filter(|(_, at)| now < *at + FAILURE_MEMORY).map_or(0, |(count, _)| count);
        (history.recovered, history.false_alarms) = (Some((repeats.saturating_add(1), now)), (0, now));
        let next_probe_at = now + back_off(HOLD_TIME, repeats);
        let release_at = (reason == Reason::Timeout).then_some(now + MAX_TIMEOUT_EJECTION);
        let failure = Failure { reason, since: now, probed_at: now, next_probe_at, probes: 0, release_at };
        self.failing.insert(endpoint, failure);
        true
    }

    /// Records a completed handshake, and returns whether the endpoint was failing.
    pub(super) fn record_acceptance(&mut self, endpoint: SocketAddr, rtt: Duration, now: Instant) -> bool {
        let was_failing = self.end_failure(endpoint, now);
        // Active checks visit every endpoint, and most have nothing worth remembering.
        if rtt * 2 >= SUSPICION_DELAY.0 || self.histories.contains_key(&endpoint) {
            self.history(endpoint, now).rtt = rtt;
        }
        was_failing
    }

    /// Records that a probe has failed, if the endpoint is failing.
    pub(super) fn record_failed_probe(&mut self, endpoint: SocketAddr, reason: Reason, now: Instant) {
        // A refusal shows that the probes are not dropped.
        if let Some(failure) = self.failing.get_mut(&endpoint).filter(|_| reason == Reason::Refused) {
            failure.release_at = failure.release_at.map(|_| now + MAX_TIMEOUT_EJECTION);
        }
    }

    /// Ends the failures of the endpoints that have been silent for [`MAX_TIMEOUT_EJECTION`], and returns them.
    pub(super) fn release_silent(&mut self, now: Instant) -> Vec<SocketAddr> {
        let overdue = self.failing.iter().filter(|(_, failure)| failure.release_at.is_some_and(|at| at <= now));
        let mut overdue: Vec<SocketAddr> = overdue.map(|(endpoint, _)| *endpoint).collect();
        overdue.retain(|endpoint| self.end_failure(*endpoint, now));
        overdue
    }

    /// Returns the failing endpoints to probe now, the most overdue first, and whether each is among the `missed` ones.
    /// Those do not wait for their hold time.
    pub(super) fn due_probes(&self, missed: &BTreeSet<SocketAddr>, now: Instant) -> Vec<(SocketAddr, bool)> {
        let with_time = |(endpoint, failure): (&SocketAddr, &Failure)| {
            let is_missed = missed.contains(endpoint);
            let early = is_missed.then(|| failure.probed_at + outage_probe_interval(failure.since, now));
            (early.map_or(failure.next_probe_at, |at| at.min(failure.next_probe_at)), *endpoint, is_missed)
        };
        let due: BTreeSet<_> = self.failing.iter().map(with_time).filter(|(at, ..)| *at <= now).collect();
        due.into_iter().map(|(_, endpoint, is_missed)| (endpoint, is_missed)).collect()
    }

    /// Records that an attempt has started, if the endpoint is failing.
    pub(super) fn mark_probed(&mut self, endpoint: SocketAddr, now: Instant) {
        let Some(failure) = self.failing.get_mut(&endpoint) else { return };
        failure.probed_at = now;
        if failure.next_probe_at <= now {
            failure.next_probe_at = now + back_off(PROBE_INTERVAL, failure.probes);
            failure.probes = failure.probes.saturating_add(1);
        }
    }

    /// Drops the hold time and back-off of an endpoint, because there is reason to think that it has recovered.
    pub(super) fn probe_soon(&mut self, endpoint: SocketAddr) {
        if let Some(failure) = self.failing.get_mut(&endpoint) {
            (failure.next_probe_at, failure.probes) = (failure.since, 0);
        }
    }

    pub(super) fn forget(&mut self, endpoint: SocketAddr) {
        self.failing.remove(&endpoint);
        self.histories.remove(&endpoint);
    }

    fn end_failure(&mut self, endpoint: SocketAddr, now: Instant) -> bool {
        let was_failing = self.failing.remove(&endpoint).is_some();
        if was_failing {
            let history = self.history(endpoint, now);
            history.recovered = Some((history.recovered.map_or(1, |(count, _)| count), now));
        }
        was_failing
    }

    /// Returns the history of an endpoint that is being probed.
    fn history(&mut self, endpoint: SocketAddr, now: Instant) -> &mut History {
        if self.histories.len() >= MAX_HISTORIES && !self.histories.contains_key(&endpoint) {
            let oldest = self.histories.iter().min_by_key(|(_, history)| history.probed_at).map(|(oldest, _)| *oldest);
            self.histories.retain(|other, _| Some(*other) != oldest);
        }
        let new =
            History { probed_at: now, rtt: Duration::ZERO, false_alarms: (0, now), quiet_until: now, recovered: None };
        let history = self.histories.entry(endpoint).or_insert(new);
        history.probed_at = now;
        history
    }
}

/// Returns the interval between probes while clients have had no working endpoint `since` some time.
pub(super) fn outage_probe_interval(since: Instant, now: Instant) -> Duration {
    if now < since + LONG_OUTAGE { OUTAGE_PROBE_INTERVAL.0 } else { OUTAGE_PROBE_INTERVAL.1 }
}

/// Doubles the first duration `count` times, up to the second.
fn back_off((first, longest): (Duration, Duration), count: u32) -> Duration {
    first.saturating_mul(2_u32.saturating_pow(count)).min(longest)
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
    fn only_new_false_alarms_lengthen_the_pause() {
        let (mut detector, start) = (Detector::default(), Instant::now());
        let mut now = start;
        let mut pause = |(idle, is_new): (u64, bool)| {
            now += Duration::from_secs(idle);
            detector.record_false_alarm(endpoint(1), if is_new { now } else { start }, now);
            wait(&mut now, |now| detector.may_confirm(endpoint(1), now))
        };
        assert_eq!([(0, false); 3].map(&mut pause), [250; 3]);
        assert_eq!([(0, true); 4].map(&mut pause), [500, 1_000, 2_000, 2_000]);
        assert_eq!(pause((10, true)), 250);
    }

    #[test]
    fn distant_endpoint_gets_more_time() {
        let (mut detector, start) = (Detector::default(), Instant::now());
        let delay = |detector: &Detector| {
            wait(&mut start.clone(), |now| !detector.suspects(&[(endpoint(1), start)].into(), now).is_empty())
        };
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
