//! Bounds how long readers keep a worker thread of the runtime from Raft and from other requests.
//!
//! It is not enough that each reader yields now and then. The runtime runs its tasks in order, so a heartbeat would wait
//! for one turn of every reader. Readers that have had their turn therefore wait in a queue outside the runtime, which
//! lets only a few of them be runnable at a time.

use fairlead_proto::simulation;
use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// How long one reader may work before it joins the queue.
const TURN: Duration = Duration::from_millis(1);
/// How long all readers together may work on a thread before each joins the queue, even for its first turn.
const THREAD_LIMIT: Duration = Duration::from_millis(10);
/// A turn counts towards [`THREAD_LIMIT`] only beyond this length, so that a small event reaches thousands of watchers
/// without any of them having to queue.
const NEGLIGIBLE: Duration = Duration::from_micros(100);
/// The number of readers from one thread's queue that are runnable at a time.
const RUNNABLE_READERS: usize = 4;
/// What a step counts as in a simulation, which must not depend on the real clock.
const SIMULATED_STEP: Duration = Duration::from_micros(20);

thread_local! {
    static QUEUE: Arc<Semaphore> = Arc::new(Semaphore::new(RUNNABLE_READERS));
    /// The work of readers on this thread since one of them last let the other tasks run.
    static THREAD_USED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// The time that one reader has worked without letting other tasks run.
#[derive(Default)]
pub(crate) struct Turn {
    used: Duration,
}

impl Turn {
    /// Runs one short step of the reader's work. If its turn is over, it first waits for the next one.
    pub(crate) async fn run<T>(&mut self, step: impl FnOnce() -> T) -> T {
        if self.used >= TURN || THREAD_USED.get() >= THREAD_LIMIT {
            // Boxed, because every idle watcher would otherwise hold the memory for it.
            Box::pin(wait_in_queue()).await;
            self.used = Duration::ZERO;
        }
        let started = Instant::now();
        let output = step();
        let took = if simulation::is_enabled() { SIMULATED_STEP } else { started.elapsed() };
        self.used += took;
        if self.used > NEGLIGIBLE {
            THREAD_USED.set(THREAD_USED.get() + took);
        }
        output
    }
}

/// Waits for the readers that came earlier, and then lets the runtime poll its sockets and run its other tasks.
///
/// The place in the queue is given up before the work begins, so a client that stops reading holds up nobody.
async fn wait_in_queue() {
    let _place = QUEUE.with(Arc::clone).acquire_owned().await;
    tokio::task::yield_now().await;
    THREAD_USED.set(Duration::ZERO);
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    const READERS: usize = 100;

    /// Runs readers whose steps each take a whole turn. Returns the most steps that another task had to wait for.
    async fn longest_wait_in_steps(steps_per_reader: usize) -> usize {
        let done = Arc::new(AtomicUsize::new(0));
        for _ in 0..READERS {
            let done = done.clone();
            tokio::spawn(async move {
                let mut turn = Turn::default();
                for _ in 0..steps_per_reader {
                    turn.run(|| std::thread::sleep(TURN)).await;
                    done.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let (mut seen, mut longest) = (0, 0);
        while seen < READERS * steps_per_reader {
            tokio::task::yield_now().await;
            let now = done.load(Ordering::Relaxed);
            longest = longest.max(now - seen);
            seen = now;
        }
        longest
    }

    #[tokio::test]
    async fn other_tasks_wait_for_few_turns_however_many_readers_there_are() {
        // One step each is an event that is costly for every watcher. More are watchers that catch up.
        for steps_per_reader in [1, 3] {
            let longest = longest_wait_in_steps(steps_per_reader).await;
            assert!(longest < READERS / 3, "waited for {longest} steps");
        }
    }
}
