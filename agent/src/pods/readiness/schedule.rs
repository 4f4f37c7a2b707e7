//! Decides when a probe runs: once per period, with extra attempts in between while a workload is starting.
//!
//! Invariant: extra attempts run only after a failure, and count only if they succeed. Thresholds therefore keep
//! counting periods.

use crate::pods::readiness::check::ProbeResult;
use crate::runtime::timer::next_beat;
use fairlead_proto::v1::Probe;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Pause before an extra attempt.
const EXTRA_INTERVAL: Duration = Duration::from_millis(500);
/// The same for `exec` probes, each of which starts a systemd unit.
const EXTRA_EXEC_INTERVAL: Duration = Duration::from_secs(1);
/// How long extra attempts continue. Some pods, such as standby databases, never become ready.
const EXTRA_WINDOW: Duration = Duration::from_secs(300);

/// Probes that pass gather on multiples of this time, so that an idle agent wakes once for several.
const BEAT: Duration = Duration::from_millis(500);

/// A probe's timing and thresholds, with the kubelet's defaults applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    pub initial_delay: Duration,
    pub period: Duration,
    pub timeout: Duration,
    pub success_threshold: u32,
    pub failure_threshold: u32,
    extra_interval: Duration,
}

impl Timing {
    /// Reads a probe's timing. `period_ms` replaces its period.
    pub fn new(probe: &Probe, period_ms: Option<u64>) -> Self {
        let seconds = |value: i32, default: u32| Duration::from_secs(u64::from(positive_or(value, default)));
        Self {
            initial_delay: seconds(probe.initial_delay_seconds, 0),
            period: period_ms.map_or(seconds(probe.period_seconds, 10), Duration::from_millis),
            timeout: seconds(probe.timeout_seconds, 1),
            success_threshold: positive_or(probe.success_threshold, 1),
            failure_threshold: positive_or(probe.failure_threshold, 3),
            extra_interval: if probe.exec.is_some() { EXTRA_EXEC_INTERVAL } else { EXTRA_INTERVAL },
        }
    }
}

/// Returns `value` if it is positive, otherwise `default`.
fn positive_or(value: i32, default: u32) -> u32 {
    u32::try_from(value).ok().filter(|value| *value > 0).unwrap_or(default)
}

/// The times at which one probe runs.
pub struct Schedule {
    timing: Timing,
    /// When the next regular attempt is due.
    due: Instant,
    /// When extra attempts end; `None` if they have not begun since the container was last ready.
    extra_until: Option<Instant>,
    has_failed: bool,
    was_ready: bool,
    follows_beat: bool,
}

impl Schedule {
    /// Creates a schedule whose first attempt is at `first`.
    pub fn new(timing: Timing, first: Instant, is_ready: bool) -> Self {
        Self { timing, due: first, extra_until: None, has_failed: false, was_ready: is_ready, follows_beat: false }
    }

    /// Lets an attempt come early once, to fall on the agent's beat from then on. Commands stay spread out, because
    /// starting one costs far more than waking up.
    pub(super) fn on_beat(self) -> Self {
        let is_command = self.timing.extra_interval == EXTRA_EXEC_INTERVAL;
        let fits = self.timing.period > BEAT && self.timing.period.as_millis().is_multiple_of(BEAT.as_millis());
        Self { follows_beat: fits && !is_command, ..self }
    }

    /// Runs `attempt` when it is due, and returns the next result that counts. `is_ready` is the container's readiness
    /// after the previous result.
    pub async fn next_result<F>(&mut self, is_ready: bool, attempt: impl Fn() -> F) -> ProbeResult
    where
        F: Future<Output = ProbeResult>,
    {
        if is_ready {
            (self.was_ready, self.extra_until) = (true, None);
        }
        while let Some(at) = self.next_extra_attempt() {
            sleep_until(at).await;
            if attempt().await.is_ok() {
                (self.due, self.has_failed) = (Instant::now() + self.timing.period, false);
                return Ok(());
            }
        }
        sleep_until(self.due).await;
        self.due = Instant::now() + self.timing.period;
        let result = attempt().await;
        if self.follows_beat && is_ready && result.is_ok() {
            self.due = next_beat((self.due - BEAT).into_std(), BEAT).into();
        }
        if self.due < Instant::now() && result.is_ok() {
            // The host may be overloaded, so the attempt that was missed is not made up for.
            self.due = Instant::now() + self.timing.period;
        }
        self.has_failed = result.is_err();
        // A port without a listener is the only sign that a process outside a unit or container restarts. A workload
        // that fails in another way may be overloaded, and gets no extra probes.
        if result.as_ref().is_err_and(|failure| !self.was_ready || failure.is_refused) {
            self.extra_until.get_or_insert(Instant::now() + EXTRA_WINDOW);
        }
        result
    }

    fn next_extra_attempt(&self) -> Option<Instant> {
        let at = Instant::now() + self.timing.extra_interval;
        (self.has_failed && at < self.extra_until?.min(self.due)).then_some(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pods::readiness::check::ProbeFailure;
    use std::cell::Cell;

    fn failure(message: &str) -> ProbeFailure {
        message.to_owned().into()
    }

    /// Follows a default probe that fails with `error` for `failing_ms`, and changes readiness at the first success or
    /// third failure. Returns the times of the results, in tenths of a second, and the number of attempts.
    async fn results(mut is_ready: bool, error: ProbeFailure, failing_ms: u128, count: usize) -> (Vec<u128>, u32) {
        let (start, attempts, mut times) = (Instant::now(), Cell::new(0), Vec::new());
        let mut schedule = Schedule::new(Timing::new(&Probe::default(), None), start, is_ready);
        let attempt = || {
            attempts.set(attempts.get() + 1);
            std::future::ready(if start.elapsed().as_millis() < failing_ms { Err(error.clone()) } else { Ok(()) })
        };
        while times.len() < count {
            let result = schedule.next_result(is_ready, &attempt).await;
            times.push(start.elapsed().as_millis() / 100);
            is_ready = result.is_ok() || (is_ready && times.len() < 3);
        }
        (times, attempts.get())
    }

    #[tokio::test(start_paused = true)]
    async fn new_workload_is_probed_quickly_and_only_regular_failures_count() {
        assert_eq!(results(false, failure("503"), 1_200, 3).await, (vec![0, 15, 115], 5));
        assert_eq!(results(false, failure("503"), 21_200, 4).await.0, [0, 100, 200, 215]);
    }

    #[tokio::test(start_paused = true)]
    async fn extra_attempts_end() {
        let after_window = results(false, failure("503"), u128::MAX, 32).await.1;
        assert_eq!(results(false, failure("503"), u128::MAX, 42).await.1, after_window + 10);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_restart_makes_a_workload_that_was_ready_be_probed_quickly() {
        let refused = ProbeFailure { is_refused: true, ..failure("nobody listens") };
        assert_eq!(results(true, refused, 21_200, 4).await, (vec![0, 100, 200, 215], 6));
        let quoted = failure("health rpc probe failed: database: Connection refused");
        assert_eq!(results(true, quoted, 21_200, 4).await, (vec![0, 100, 200, 300], 4));
        assert_eq!(results(true, failure("503"), 21_200, 4).await, (vec![0, 100, 200, 300], 4));
    }

    #[test]
    fn timing_uses_kubelet_defaults() {
        let seconds = Duration::from_secs;
        let defaults = Timing {
            initial_delay: seconds(0),
            period: seconds(10),
            timeout: seconds(1),
            success_threshold: 1,
            failure_threshold: 3,
            extra_interval: EXTRA_INTERVAL,
        };
        assert_eq!(Timing::new(&Probe::default(), None), defaults);
        assert_eq!(Timing::new(&Probe { period_seconds: -1, ..Probe::default() }, None), defaults);
        assert_eq!(Timing::new(&Probe { period_seconds: 2, ..Probe::default() }, None).period, seconds(2));
        assert_eq!(Timing::new(&Probe::default(), Some(250)).period, seconds(1) / 4);
    }
}
