//! Supervises the long-lived tasks of a server or an agent. If one exits before shutdown, the process stops.

use crate::simulation;
use std::collections::HashMap;
use std::convert::Infallible;
use std::fmt::Display;
use std::pin::Pin;
use std::time::Duration;
use tokio::runtime::Builder;
use tokio::task::{Id, JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

/// A task may exit without an error because something that it depends on has failed. This is how long to wait for the
/// task that reports the cause.
const ROOT_CAUSE_TIMEOUT: Duration = Duration::from_millis(500);

/// A set of named tasks that run until they are cancelled.
pub struct Tasks {
    set: JoinSet<Result<(), String>>,
    names: HashMap<Id, &'static str>,
    cancel: CancellationToken,
}

/// A task exited before shutdown was requested.
#[derive(Debug, thiserror::Error)]
#[error("task {name} ended: {why}")]
pub struct Ended {
    /// The task's name.
    pub name: &'static str,
    /// The task's error or panic message.
    pub why: String,
}

impl Tasks {
    /// Creates an empty set. Its tasks must exit when `cancel` is cancelled.
    #[must_use]
    pub fn new(cancel: CancellationToken) -> Self {
        Self { set: JoinSet::new(), names: HashMap::new(), cancel }
    }

    /// Spawns a task that can fail.
    pub fn spawn<E: Display>(
        &mut self,
        name: &'static str,
        task: impl Future<Output = Result<(), E>> + Send + 'static,
    ) {
        self.spawn_boxed(name, Box::pin(async move { task.await.map_err(|error| error.to_string()) }));
    }

    /// Not generic, so that tokio's code for a task is compiled once instead of for each caller.
    fn spawn_boxed(&mut self, name: &'static str, task: Pin<Box<dyn Future<Output = Result<(), String>> + Send>>) {
        let handle = self.set.spawn(task);
        self.names.insert(handle.id(), name);
    }

    /// Spawns a task that returns no error.
    pub fn spawn_infallible(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn(name, async move {
            task.await;
            Ok::<(), Infallible>(())
        });
    }

    /// Spawns a task on its own thread and runtime, so that it can block without delaying other tasks.
    pub fn spawn_on_thread(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        if simulation::is_enabled() {
            return self.spawn_infallible(name, task);
        }
        let run = move || Builder::new_current_thread().enable_time().build().map(|runtime| runtime.block_on(task));
        self.spawn(name, async move { tokio::task::spawn_blocking(run).await? });
    }

    /// Waits until the set is cancelled or a task exits. In the latter case, cancels the other tasks.
    ///
    /// # Errors
    /// Returns the task that exited before shutdown was requested.
    pub async fn wait(&mut self) -> Result<(), Ended> {
        let mut exit = tokio::select! {
            () = self.cancel.cancelled() => return Ok(()),
            Some(exit) = self.set.join_next_with_id() => exit,
        };
        if self.cancel.is_cancelled() {
            return Ok(());
        }
        let deadline = tokio::time::sleep(ROOT_CAUSE_TIMEOUT);
        tokio::pin!(deadline);
        while matches!(exit, Ok((_, Ok(())))) {
            tokio::select! {
                () = &mut deadline => break,
                Some(next) = self.set.join_next_with_id() => if !matches!(next, Ok((_, Ok(())))) {
                    exit = next;
                },
            }
        }
        self.cancel.cancel();
        let (id, why) = match exit {
            Ok((id, Ok(()))) => (id, "without an error".to_owned()),
            Ok((id, Err(error))) => (id, error),
            Err(error) => (error.id(), error.to_string()),
        };
        Err(Ended { name: self.names.get(&id).copied().unwrap_or("?"), why })
    }

    /// Cancels all tasks, waits up to `limit` for them to exit, and aborts the rest.
    pub async fn drain(mut self, limit: Duration) {
        self.cancel.cancel();
        let all = async { while self.set.join_next().await.is_some() {} };
        if tokio::time::timeout(limit, all).await.is_err() {
            tracing::warn!("aborting tasks that did not stop in time");
        }
    }
}

/// Returns the output of the task `name`, or `None` if it has none. Logs a panic, but not a cancellation, which is
/// normal at shutdown.
pub fn output_or_log<T>(name: &'static str, joined: Result<T, JoinError>) -> Option<T> {
    match joined {
        Ok(output) => Some(output),
        Err(error) => {
            if error.is_panic() {
                tracing::error!(task = name, %error, "a task panicked");
            }
            None
        }
    }
}

/// Runs `task`, and logs its name if it panics. This is for tasks that nobody joins.
///
/// The panic's own message on standard error names only a line of code, not the work that has stopped.
pub async fn log_panic<T>(name: &'static str, task: impl Future<Output = T>) -> T {
    let _guard = LogOnPanic(name);
    task.await
}

/// Logs the name of a task if it is dropped while the task unwinds.
struct LogOnPanic(&'static str);

impl Drop for LogOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tracing::error!(task = self.0, "a task panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[tokio::test]
    async fn logs_panics_but_not_cancellations() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(log.reopen().unwrap())).finish();
        let _default = tracing::subscriber::set_default(subscriber);
        let failing = async || "a bug".parse::<u8>().expect("a bug");

        assert_eq!(output_or_log("joined", tokio::spawn(failing()).await), None);
        assert!(tokio::spawn(log_panic("detached", failing())).await.unwrap_err().is_panic());
        assert_eq!(output_or_log("finished", tokio::spawn(log_panic("finished", async { 1 })).await), Some(1));
        let cancelled = tokio::spawn(log_panic("cancelled", std::future::pending::<()>()));
        tokio::task::yield_now().await;
        cancelled.abort();
        assert_eq!(output_or_log("cancelled", cancelled.await), None);

        let text = std::fs::read_to_string(log.path()).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 2, "{text}");
        assert!(lines[0].contains("joined") && lines[0].contains("a bug") && lines[1].contains("detached"), "{text}");
    }

    #[tokio::test(start_paused = true)]
    async fn reports_failed_task_instead_of_its_dependents() {
        let mut tasks = Tasks::new(CancellationToken::new());
        tasks.spawn_infallible("reader", async {});
        tasks.spawn("storage", async {
            tokio::time::sleep(ROOT_CAUSE_TIMEOUT / 2).await;
            Err("the disk is gone")
        });
        tasks.spawn_infallible("other", std::future::pending());
        assert_eq!(tasks.wait().await.unwrap_err().to_string(), "task storage ended: the disk is gone");
        let mut tasks = Tasks::new(CancellationToken::new());
        tasks.spawn_infallible("reader", async {});
        assert_eq!(tasks.wait().await.unwrap_err().to_string(), "task reader ended: without an error");
    }

    #[tokio::test]
    async fn reports_panic_of_task_on_its_own_thread() {
        let mut tasks = Tasks::new(CancellationToken::new());
        tasks.spawn_on_thread("reconcile", async { panic!("broken") });
        let error = tasks.wait().await.unwrap_err();
        assert!(error.name == "reconcile" && error.why.contains("panicked"), "{error}");
    }
}
