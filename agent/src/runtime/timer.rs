//! A timer and a common beat for the loops that run several times a second while nothing happens.
//!
//! An idle agent spends most of its time on waking up with cold caches. tokio's timer wakes twice for a wait of more
//! than 64 ms, and loops that wake at the same moment share much of the cost.

use crate::runtime::overload;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The time from which beats are counted.
pub(crate) static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns the first multiple of `period` since [`EPOCH`] that is later than `after`.
pub(crate) fn next_beat(after: Instant, period: Duration) -> Instant {
    let phase = after.saturating_duration_since(*EPOCH).as_nanos().checked_rem(period.as_nanos()).unwrap_or(0);
    after + period - Duration::from_nanos(u64::try_from(phase).unwrap_or(0))
}

/// Waits for a multiple of `period`, which takes between half a period and one and a half. Overload stretches the period.
pub(crate) async fn sleep_to_beat(period: Duration) {
    let period = overload::stretch(period);
    let earliest = tokio::time::Instant::now() + period / 2;
    tokio::time::sleep_until(next_beat(earliest.into_std(), period).into()).await;
}

/// A timerfd. Without one, tokio's timer is used.
pub(crate) struct Timer(Option<AsyncFd<OwnedFd>>);

impl Timer {
    /// Creates a timer for the current runtime.
    #[allow(
        deprecated,
        reason = "the replacement is an unsafe fn; the timer owns its descriptor and never replaces it"
    )]
    pub fn new() -> Self {
        let descriptor = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC);
        Self(descriptor.ok().and_then(|descriptor| AsyncFd::with_interest(descriptor, Interest::READABLE).ok()))
    }

    /// Waits until `deadline`. Cancel safe.
    pub async fn sleep_until(&mut self, deadline: Instant) {
        // A deadline that has passed already shows that the caller was busy, and not that the host is.
        let is_in_time = Instant::now() < deadline;
        if self.wait(deadline).await.is_err() {
            tokio::time::sleep_until(deadline.into()).await;
        }
        if is_in_time {
            overload::record_wakeup(deadline);
        }
    }

    async fn wait(&self, deadline: Instant) -> io::Result<()> {
        let descriptor = self.0.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        // A loop whose deadlines have all passed must still let other tasks run.
        tokio::task::coop::consume_budget().await;
        // The readiness may be that of an earlier wait that was cancelled.
        while let Some(left) = deadline.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) {
            let it_value = Timespec::try_from(left).map_err(io::Error::other)?;
            timerfd_settime(
                descriptor,
                TimerfdTimerFlags::empty(),
                &Itimerspec { it_interval: Timespec::default(), it_value },
            )?;
            descriptor.readable().await?.clear_ready();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn beats_of_different_periods_coincide() {
        let at = |millis| *EPOCH + Duration::from_millis(millis);
        let beats = [(0, 100), (930, 100), (930, 200), (1, 1_000)]
            .map(|(after, period)| next_beat(at(after), Duration::from_millis(period)));
        assert_eq!(beats, [at(100), at(1_000), at(1_000), at(1_000)]);
    }

    #[tokio::test]
    async fn a_cancelled_wait_does_not_end_the_next_one_early() {
        let (mut timer, step) = (Timer::new(), Duration::from_millis(10));
        let _ = futures::FutureExt::now_or_never(timer.sleep_until(Instant::now() + step));
        tokio::time::sleep(2 * step).await;
        let deadline = Instant::now() + 3 * step;
        timer.sleep_until(deadline).await;
        assert!(Instant::now() >= deadline);
    }
}
