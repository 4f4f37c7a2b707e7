//! Runs code in a network namespace.
//!
//! A namespace is a property of a thread, and a socket belongs to the namespace of the thread that opened it. Work for
//! another namespace therefore gets a thread of its own. Everywhere here, `None` means the caller's namespace.
//!
//! | The work is | The caller may block | The caller is async |
//! |---|---|---|
//! | Blocking | [`in_namespace`] | [`spawn_in_namespace`] |
//! | Async | [`EventLoop::block_on`] | [`EventLoop::run`] |

use crate::kernel::KernelError;
use fairlead_proto::simulation::spawn_blocking;
use nix::sched::{CloneFlags, setns};
use std::io;
use std::path::{Path, PathBuf};
use tokio::task::LocalSet;

/// Runs `work` on a new thread inside the given network namespace, or on the current thread if `namespace` is `None`.
///
/// # Errors
/// Returns [`KernelError::Namespace`] if the namespace cannot be entered or the new thread panics.
pub fn in_namespace<T: Send>(namespace: Option<&Path>, work: impl FnOnce() -> T + Send) -> Result<T, KernelError> {
    let Some(path) = namespace else {
        return Ok(work());
    };
    let enter_and_run = || {
        let file = std::fs::File::open(path)?;
        setns(&file, CloneFlags::CLONE_NEWNET)?;
        Ok(work())
    };
    on_new_thread(enter_and_run).map_err(|source| KernelError::Namespace { path: path.display().to_string(), source })
}

/// Like [`in_namespace`], on the blocking pool. The work starts when the future is first polled, and then completes
/// even if the future is dropped.
///
/// # Errors
/// The namespace cannot be entered, or `work` panics.
pub(crate) async fn spawn_in_namespace<T: Send + 'static>(
    namespace: Option<PathBuf>,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let result = spawn_blocking(move || in_namespace(namespace.as_deref(), work)).await?;
    result.map_err(io::Error::other)
}

/// A single-threaded runtime in a network namespace, for one task.
///
/// The task is not delayed by the agent's other tasks, and need not be `Send`. Whatever it spawns stays in the
/// namespace, including `spawn_blocking` and `spawn_local`.
pub(crate) struct EventLoop {
    name: &'static str,
    namespace: Option<PathBuf>,
    waits_for_blocking_calls: bool,
}

impl EventLoop {
    /// `name` is given to the threads that run the task's blocking calls.
    pub(crate) fn new(name: &'static str, namespace: Option<&Path>) -> Self {
        Self { name, namespace: namespace.map(Path::to_owned), waits_for_blocking_calls: true }
    }

    /// Ends as soon as the task does. By default the loop also waits for the task's blocking calls, so that no change to
    /// the kernel outlives it.
    pub(crate) fn abandon_blocking_calls(mut self) -> Self {
        self.waits_for_blocking_calls = false;
        self
    }

    /// Runs `task` to its end. Dropping the future does not stop the task.
    ///
    /// # Errors
    /// The namespace cannot be entered, the runtime cannot be started, or the task panics.
    pub(crate) async fn run<T: Send + 'static>(self, task: impl AsyncFnOnce() -> T + Send + 'static) -> io::Result<T> {
        tokio::task::spawn_blocking(move || self.enter_and_run(task)).await?
    }

    /// Like [`Self::run`], but blocks, so `task` may borrow.
    pub(crate) fn block_on<T: Send>(self, task: impl AsyncFnOnce() -> T + Send) -> io::Result<T> {
        // The caller may be on a thread of another runtime, where starting this one would panic.
        on_new_thread(|| self.enter_and_run(task))
    }

    fn enter_and_run<T: Send>(&self, task: impl AsyncFnOnce() -> T + Send) -> io::Result<T> {
        let run = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().thread_name(self.name).build()?;
            let output = LocalSet::new().block_on(&runtime, task());
            if !self.waits_for_blocking_calls {
                runtime.shutdown_background();
            }
            Ok(output)
        };
        in_namespace(self.namespace.as_deref(), run).map_err(io::Error::other)?
    }
}

/// Runs `work` on a thread that starts in the caller's namespace, and waits for it.
fn on_new_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let joined = std::thread::scope(|scope| scope.spawn(work).join());
    joined.unwrap_or_else(|_| Err(io::Error::other("the namespace thread panicked")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const MISSING: &str = "/nonexistent/namespace";

    #[tokio::test]
    async fn missing_namespace_is_an_error_that_names_it() {
        let blocking = spawn_in_namespace(Some(MISSING.into()), || ()).await;
        let event_loop = EventLoop::new("test", Some(Path::new(MISSING))).run(async || ()).await;
        for result in [blocking, event_loop] {
            assert!(result.unwrap_err().to_string().contains(MISSING));
        }
    }

    #[tokio::test]
    async fn panic_is_an_error() {
        assert!(spawn_in_namespace(None, || panic!("expected")).await.is_err());
        assert!(EventLoop::new("test", None).run(async || panic!("expected")).await.is_err());
    }

    #[tokio::test]
    async fn block_on_works_inside_another_runtime() {
        let task = async || tokio::task::spawn_local(async { 7 }).await.unwrap();
        assert_eq!(EventLoop::new("test", None).block_on(task).unwrap(), 7);
    }

    #[test]
    fn abandoned_blocking_call_does_not_delay_the_end() {
        let (release, released) = std::sync::mpsc::channel::<()>();
        let task = async move || {
            let (started, has_started) = tokio::sync::oneshot::channel();
            tokio::task::spawn_blocking(move || {
                started.send(()).unwrap();
                released.recv_timeout(Duration::from_secs(30))
            });
            has_started.await.unwrap();
        };
        EventLoop::new("test", None).abandon_blocking_calls().block_on(task).unwrap();
        assert!(release.send(()).is_ok(), "the call must still be running");
    }
}
