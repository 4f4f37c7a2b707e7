//! Keeps a host that lacks CPU time from failing its own readiness probes.
//!
//! A timeout counts only if the agent was able to run for much of it. Otherwise the workload may have answered unread,
//! or not have run either. The next attempt then gets more time, so a workload that really hangs still fails.

use crate::pods::readiness::check::ProbeResult;
use crate::pods::readiness::schedule::Timing;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};

/// How often the agent notes that it runs during a slow attempt. It is well below the 100 ms for which a CPU quota
/// throttles a process.
const TICK: Duration = Duration::from_millis(10);
/// The longest attempt, in timeouts. Its result counts in any case.
const MAX_TIMEOUTS: u32 = 16;

/// The time limit of one probe's attempts.
pub(super) struct Patience {
    timing: Timing,
    /// The limit of the next attempt, in timeouts.
    timeouts: AtomicU32,
}

impl Patience {
    pub(super) fn new(timing: Timing) -> Self {
        Self { timing, timeouts: AtomicU32::new(1) }
    }

    /// Calls `attempt` with its time limit, at most once per period, until there is a result that counts.
    pub(super) async fn conclusive_result<F>(&self, attempt: impl Fn(Duration) -> F) -> ProbeResult
    where
        F: Future<Output = ProbeResult>,
    {
        let needed = self.timing.timeout / 2;
        loop {
            let timeouts = self.timeouts.swap(1, Ordering::Relaxed);
            let limit = self.timing.timeout * timeouts;
            let started = Instant::now();
            let (result, ran_for) = with_running_time(attempt(limit)).await;
            let has_timed_out = started.elapsed() >= limit && result.as_ref().is_err_and(|failure| !failure.is_refused);
            if !has_timed_out {
                return result;
            }
            // The next attempt gets enough time if the agent's share of the CPU stays as it is.
            let suffices = |next: &u32| ran_for * *next >= needed * timeouts;
            self.timeouts.store((1..MAX_TIMEOUTS).find(suffices).unwrap_or(MAX_TIMEOUTS), Ordering::Relaxed);
            if ran_for >= needed || timeouts == MAX_TIMEOUTS {
                return result;
            }
            sleep_until(started + self.timing.period).await;
        }
    }
}

/// Also returns for how much of the wait this process was able to run.
async fn with_running_time<T>(work: impl Future<Output = T>) -> (T, Duration) {
    let mut work = pin!(work);
    let mut ran_for = Duration::ZERO;
    loop {
        match timeout(TICK, &mut work).await {
            Ok(output) => return (output, ran_for),
            Err(_) => ran_for += TICK,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::Probe;
    use std::cell::RefCell;

    /// Returns the result and the limits of the attempts, for a workload that answers after the agent has run `needed`
    /// times. It runs once per `pause_ms`.
    async fn probe(patience: &Patience, needed: u32, pause_ms: u64) -> (bool, Vec<u64>) {
        let limits = RefCell::new(Vec::new());
        let attempt = |limit: Duration| {
            limits.borrow_mut().push(limit.as_secs());
            let answer = async move {
                for _ in 0..needed {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            async move { timeout(limit, answer).await.map_err(|_| "timed out".to_owned().into()) }
        };
        let starve = async {
            loop {
                tokio::time::advance(Duration::from_millis(pause_ms)).await;
            }
        };
        tokio::select! {
            biased;
            result = patience.conclusive_result(attempt) => (result.is_ok(), limits.take()),
            () = starve => unreachable!(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_workload_that_hangs_fails() {
        let patience = &Patience::new(Timing::new(&Probe::default(), None));
        assert_eq!(probe(patience, 3, 1).await, (true, vec![1]));
        assert_eq!(probe(patience, u32::MAX, 1).await, (false, vec![1]));
        assert_eq!(probe(patience, 16, 105).await, (true, vec![1, 6]));
        assert_eq!(probe(patience, 3, 1_100).await, (true, vec![1, 16]));
        assert_eq!(probe(patience, u32::MAX, 105).await, (false, vec![1, 6]));
        assert_eq!(probe(patience, u32::MAX, 1).await, (false, vec![6]), "further failures count at once");
        assert_eq!(probe(patience, u32::MAX, 1).await, (false, vec![1]));
    }
}
