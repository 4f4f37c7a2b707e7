//! Runs file operations on another thread, so that a disk that hangs delays the caller only once, and briefly.
//!
//! Invariant: a worker has at most one thread and one waiting operation. A newer operation replaces the waiting one, so
//! each must read or write the whole state.

use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::{hangs, simulation};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

/// How long the agent waits for its state directory or a host file before it continues without the result.
pub(crate) const DISK_WAIT: Duration = Duration::from_secs(1);

/// Runs the operations on one file, in order. Clones share the thread.
#[derive(Clone)]
pub(crate) struct DiskWorker(Arc<Shared>);

struct Shared {
    what: String,
    wait: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// When the current operation started, or `None` if there is no thread.
    busy_since: Option<Instant>,
    next: Option<Box<dyn FnOnce() + Send>>,
}

impl DiskWorker {
    /// Creates a worker whose callers wait for at most `wait`. `what` describes its operations to [`hangs::track`].
    pub(crate) fn new(what: String, wait: Duration) -> Self {
        Self(Arc::new(Shared { what, wait, state: Mutex::default() }))
    }

    /// Runs `work` and returns its result, or `None` if that takes too long. It then still runs, unless a later call
    /// replaces it first. Blocks, but not while an earlier operation is overdue.
    pub(crate) fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        if simulation::is_enabled() {
            return Some(work());
        }
        let (sender, result) = mpsc::channel();
        let deadline = self.start(move || drop(sender.send(work())));
        result.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()
    }

    /// Like [`Self::run`], but does not wait. Returns the time from which the worker is overdue.
    pub(crate) fn start(&self, work: impl FnOnce() + Send + 'static) -> Instant {
        let mut state = self.0.state.locked();
        state.next = Some(Box::new(work));
        let is_idle = state.busy_since.is_none();
        let deadline = *state.busy_since.get_or_insert_with(Instant::now) + self.0.wait;
        drop(state);
        let shared = self.0.clone();
        if is_idle && std::thread::Builder::new().name("disk".into()).spawn(move || shared.drain()).is_err() {
            self.0.drain();
        }
        deadline
    }

    /// Like [`Self::run`], without blocking the runtime.
    pub(crate) async fn run_async<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let worker = self.clone();
        simulation::spawn_blocking(move || worker.run(work)).await.ok().flatten()
    }
}

impl Shared {
    fn drain(&self) {
        loop {
            let mut state = self.state.locked();
            let work = state.next.take();
            state.busy_since = work.is_some().then(Instant::now);
            drop(state);
            let Some(work) = work else { return };
            let _call = hangs::track(self.what.as_str());
            work();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_operation_delays_one_call_and_only_the_newest_follows_it() {
        let worker = DiskWorker::new("writing a hung file".into(), DISK_WAIT);
        let ((release, released), (done, finished)) = (mpsc::channel::<()>(), mpsc::channel());
        assert_eq!(worker.run(move || released.recv().is_ok()), None);
        assert!(hangs::older_than(Duration::ZERO).contains(&"writing a hung file".to_owned()));
        let started = Instant::now();
        for number in 0..10 {
            let done = done.clone();
            assert_eq!(worker.run(move || done.send(number).is_ok()), None);
        }
        assert!(started.elapsed() < DISK_WAIT * 5);
        drop((release, done));
        assert_eq!(finished.iter().collect::<Vec<_>>(), [9]);
        assert_eq!(worker.run(|| 1), Some(1));
    }
}
