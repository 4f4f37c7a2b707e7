//! Notices that the agent keeps waiting for a CPU, so that it can do less of its routine work meanwhile.
//!
//! Routine work wakes often and briefly, which schedulers favour. On an overcommitted hypervisor it would take the time
//! that the servers need to recover. This follows the local health multiplier of Lifeguard (Dadgar et al., 2018).
//!
//! Invariant: only routine intervals and timeouts are stretched. Work on a change or a suspicion keeps its pace.

use crate::failover_timers::OVERLOAD_FACTOR;
use fairlead_proto::lock::MutexExt as _;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The host is overloaded if timers are this late on average. A host that is merely busy wakes them within a few
/// milliseconds, and a kernel without high-resolution timers within ten.
const MAX_MEAN_LATENESS: Duration = Duration::from_millis(15);
/// No timer counts as later than this, so that a single pause of the host is no overload.
const MAX_SAMPLE: Duration = Duration::from_millis(80);
/// About this many of the latest timers make up the average.
const SAMPLES: u32 = 32;
/// How long an overload is assumed to last after its latest sign. Doing less hides the signs.
const HOLD: Duration = Duration::from_secs(10);

static LATENESS: Mutex<Lateness> = Mutex::new(Lateness::NONE);

/// Records that a timer, which was set in time, has only now been noticed.
pub(crate) fn record_wakeup(deadline: Instant) {
    let now = Instant::now();
    let mut lateness = LATENESS.locked();
    let was_overloaded = lateness.is_overloaded(now);
    lateness.record(now.saturating_duration_since(deadline), now);
    if lateness.is_overloaded(now) && !was_overloaded {
        tracing::info!("the agent keeps running late, probably for lack of CPU time, so it makes fewer routine checks");
    }
}

/// Returns an interval or a timeout, which is longer than `usual` while the host is overloaded.
pub(crate) fn stretch(usual: Duration) -> Duration {
    usual * factor()
}

/// Returns how many times longer than usual intervals and timeouts currently are.
pub(crate) fn factor() -> u32 {
    if LATENESS.locked().is_overloaded(Instant::now()) { OVERLOAD_FACTOR } else { 1 }
}

/// How late the agent's timers have been. Pure.
struct Lateness {
    mean: Duration,
    overloaded_until: Option<Instant>,
    /// When the last long pause ended.
    resumed_at: Option<Instant>,
}

impl Lateness {
    const NONE: Self = Self { mean: Duration::ZERO, overloaded_until: None, resumed_at: None };

    fn record(&mut self, lateness: Duration, now: Instant) {
        // Each of the agent's loops notices the same pause, which must count only once.
        let lateness = self.resumed_at.map_or(lateness, |at| lateness.min(now.saturating_duration_since(at)));
        if lateness > MAX_SAMPLE {
            self.resumed_at = Some(now);
        }
        self.mean = (self.mean * (SAMPLES - 1) + lateness.min(MAX_SAMPLE)) / SAMPLES;
        if self.mean > MAX_MEAN_LATENESS && lateness > MAX_MEAN_LATENESS {
            self.overloaded_until = Some(now + HOLD);
        }
    }

    fn is_overloaded(&self, now: Instant) -> bool {
        self.overloaded_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(timers: usize, late_ms: u64, now: Instant) -> Lateness {
        let mut lateness = Lateness::NONE;
        for _ in 0..timers {
            lateness.record(Duration::from_millis(late_ms), now);
        }
        lateness
    }

    #[test]
    fn a_coarse_clock_and_a_single_pause_are_no_overload() {
        let now = Instant::now();
        assert!(!after(1_000, 10, now).is_overloaded(now));
        assert!(!after(20, 60_000, now).is_overloaded(now));
    }

    #[test]
    fn repeated_pauses_are_an_overload() {
        let pause = Duration::from_millis(500);
        let mut now = Instant::now();
        let mut lateness = Lateness::NONE;
        for _ in 0..20 {
            now += pause;
            for _agent_loop in 0..3 {
                lateness.record(pause, now);
            }
        }
        assert!(lateness.is_overloaded(now));
    }

    #[test]
    fn overload_ends_a_fixed_time_after_the_last_late_timer() {
        let now = Instant::now();
        let mut lateness = after(100, 50, now);
        lateness.record(Duration::ZERO, now + HOLD / 2);
        assert!(lateness.is_overloaded(now + HOLD / 2));
        assert!(!lateness.is_overloaded(now + HOLD));
    }
}
