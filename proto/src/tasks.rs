//! Long-lived tasks: each has a name, each runs until cancelled; one that ends unasked stops the process.

use std::collections::HashMap;
use std::future::Future;
use std::time::Duration;
use tokio::task::{Id, JoinSet};
use tokio_util::sync::CancellationToken;

/// A task that ends without an error may have stood on something that failed, which another task says within this time.
const SAID_WITHIN: Duration = Duration::from_millis(500);

/// A named set of long-lived tasks.
pub struct Tasks {
    set: JoinSet<Result<(), String>>,
    names: HashMap<Id, &'static str>,
    cancel: CancellationToken,
}

/// A task ended although nobody asked it to.
#[derive(Debug, thiserror::Error)]
#[error("task {name} ended: {why}")]
pub struct Ended {
    /// The task's name.
    pub name: &'static str,
    /// What it said.
    pub why: String,
}

impl Tasks {
    /// An empty set whose tasks end with `cancel`.
    #[must_use]
    pub fn new(cancel: CancellationToken) -> Self {
        Self { set: JoinSet::new(), names: HashMap::new(), cancel }
    }

    /// Starts a task.
    pub fn spawn<E: std::fmt::Display>(
        &mut self,
        name: &'static str,
        task: impl Future<Output = Result<(), E>> + Send + 'static,
    ) {
        let handle = self.set.spawn(async move { task.await.map_err(|error| error.to_string()) });
        self.names.insert(handle.id(), name);
    }

    /// Starts a task that can't fail.
    pub fn spawn_quiet(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn(name, async move {
            task.await;
            Ok::<(), String>(())
        });
    }

    /// Runs until cancelled or until a task ends unasked; then cancels the others.
    ///
    /// # Errors
    /// The task that ended unasked.
    pub async fn until_end(&mut self) -> Result<(), Ended> {
        tokio::select! {
            () = self.cancel.cancelled() => Ok(()),
            Some(ended) = self.set.join_next_with_id() => {
                if self.cancel.is_cancelled() {
                    return Ok(());
                }
                let mut ended = ended;
                let late = tokio::time::sleep(SAID_WITHIN);
                tokio::pin!(late);
                while matches!(ended, Ok((_, Ok(())))) {
                    tokio::select! {
                        () = &mut late => break,
                        Some(next) = self.set.join_next_with_id() => if !matches!(next, Ok((_, Ok(())))) {
                            ended = next;
                        },
                    }
                }
                self.cancel.cancel();
                let (id, why) = match ended {
                    Ok((id, Ok(()))) => (id, "without an error".to_owned()),
                    Ok((id, Err(error))) => (id, error),
                    Err(error) => (error.id(), error.to_string()),
                };
                Err(Ended { name: self.names.get(&id).copied().unwrap_or("?"), why })
            }
        }
    }

    /// Waits for every task to end after cancellation, at most `limit`; what is left is aborted.
    pub async fn drain(mut self, limit: Duration) {
        self.cancel.cancel();
        let all = async { while self.set.join_next().await.is_some() {} };
        if tokio::time::timeout(limit, all).await.is_err() {
            tracing::warn!("some tasks did not end in time and are aborted");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_failed_is_named_and_not_what_ended_with_it() {
        let mut tasks = Tasks::new(CancellationToken::new());
        tasks.spawn_quiet("reader", async {});
        tasks.spawn("storage", async {
            tokio::time::sleep(SAID_WITHIN / 2).await;
            Err("the disk is gone")
        });
        tasks.spawn_quiet("other", std::future::pending());
        assert_eq!(tasks.until_end().await.unwrap_err().to_string(), "task storage ended: the disk is gone");
        let mut tasks = Tasks::new(CancellationToken::new());
        tasks.spawn_quiet("reader", async {});
        assert_eq!(tasks.until_end().await.unwrap_err().to_string(), "task reader ended: without an error");
    }
}
