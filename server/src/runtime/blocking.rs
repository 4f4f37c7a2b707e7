//! Calls that may block on a disk: keeps them off the runtime's workers, and measures their time in flight.

use fairlead_proto::lock::MutexExt as _;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tokio::runtime::{Handle, RuntimeFlavor};

/// How often [`InFlight::exceeds`] looks at the calls.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs `work` on this thread, after handing the thread's other tasks to another if the runtime has several.
///
/// This is for rare calls in code that cannot await, such as `Drop`. Use `spawn_blocking` elsewhere.
pub(crate) fn in_place<T>(work: impl FnOnce() -> T) -> T {
    let has_workers = Handle::try_current().is_ok_and(|handle| handle.runtime_flavor() == RuntimeFlavor::MultiThread);
    if has_workers { tokio::task::block_in_place(work) } else { work() }
}

/// The start times of the calls that have not returned yet.
#[derive(Debug, Default)]
pub(crate) struct InFlight(Mutex<Vec<Instant>>);

/// Counts a call as in flight until it is dropped.
struct Call<'a>(&'a InFlight, Instant);

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let mut calls = self.0.0.locked();
        if let Some(position) = calls.iter().position(|started_at| *started_at == self.1) {
            calls.swap_remove(position);
        }
    }
}

impl InFlight {
    /// Runs `work`, and counts it as in flight meanwhile.
    pub(crate) fn track<T>(&self, work: impl FnOnce() -> T) -> T {
        let call = Call(self, Instant::now());
        self.0.locked().push(call.1);
        work()
    }

    /// Returns the age of the oldest call in flight, or zero if there is none.
    pub(crate) fn longest(&self) -> Duration {
        self.0.locked().iter().min().map(Instant::elapsed).unwrap_or_default()
    }

    /// Waits until a call has been in flight for `limit`.
    pub(crate) async fn exceeds(&self, limit: Duration) {
        while self.longest() < limit {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_calls_do_not_hide_one_that_hangs() {
        let (in_flight, pause) = (InFlight::default(), Duration::from_millis(20));
        in_flight.track(|| {
            std::thread::sleep(pause);
            in_flight.track(|| assert!(in_flight.longest() >= pause));
            assert!(in_flight.longest() >= pause);
        });
        assert_eq!(in_flight.longest(), Duration::ZERO);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn blocked_call_leaves_the_only_worker_to_other_tasks() {
        let waiting = tokio::spawn(async {
            let (sender, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            in_place(|| receiver.recv_timeout(Duration::from_secs(30)))
        });
        assert_eq!(waiting.await.unwrap(), Ok(()));
    }
}
