//! The loop that calls a feature's keepers when its input changes, and periodically to repair drift.

use crate::kernel::linux::spawn_in_namespace;
use fairlead_proto::lock::MutexExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The outcome of syncing a keeper. That of several keepers is the greatest of theirs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Status {
    /// There are no rules, so nothing can drift.
    Absent,
    Installed,
    Failed,
}

/// When [`maintain`] syncs although the input has not changed.
#[derive(Clone, Copy)]
pub(crate) struct Schedule {
    /// While rules are installed. Reloading a firewall often flushes the whole ruleset.
    pub check_interval: Duration,
    /// After a failure.
    pub retry_delay: Duration,
}

/// Calls `sync` in `namespace` with the latest `input`, until cancelled. The rules stay in the kernel afterwards.
///
/// While the input is `None`, what an earlier run has left is not touched. `sync` may block.
pub(crate) async fn maintain<T: Clone + Send + 'static>(
    namespace: Option<PathBuf>,
    schedule: Schedule,
    mut input: watch::Receiver<Option<T>>,
    cancel: CancellationToken,
    sync: impl FnMut(T) -> Status + Send + 'static,
) {
    // Shared with the blocking pool, so that the keepers outlive a call that fails.
    let sync = Arc::new(Mutex::new(sync));
    loop {
        let latest = input.borrow_and_update().clone();
        let mut status = Status::Absent;
        if let Some(latest) = latest {
            let sync = sync.clone();
            // Not cancelled, so that no change outlives this task.
            let synced = spawn_in_namespace(namespace.clone(), move || sync.locked()(latest)).await;
            status = synced.unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot update the kernel's rules; retrying");
                Status::Failed
            });
        }
        tokio::select! {
            biased;
            () = cancel.cancelled() => return,
            Ok(()) = input.changed() => {}
            () = tokio::time::sleep(schedule.check_interval), if status == Status::Installed => {}
            () = tokio::time::sleep(schedule.retry_delay), if status == Status::Failed => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{Instant, timeout};

    #[tokio::test(start_paused = true)]
    async fn syncs_again_as_the_status_requires() {
        let schedule = Schedule { check_interval: Duration::from_secs(1), retry_delay: Duration::from_secs(5) };
        let (input, receiver) = watch::channel(None);
        let (called, mut calls) = tokio::sync::mpsc::unbounded_channel();
        let mut statuses = [Status::Failed, Status::Installed, Status::Absent].into_iter();
        let sync = move |()| {
            called.send(()).unwrap();
            statuses.next().unwrap()
        };
        let cancel = CancellationToken::new();
        let task = tokio::spawn(maintain(None, schedule, receiver, cancel.clone(), sync));
        let long = Duration::from_secs(60);
        assert!(timeout(long, calls.recv()).await.is_err(), "there is no input yet");

        input.send_replace(Some(()));
        let started = Instant::now();
        for seconds in [0, 5, 6] {
            calls.recv().await.unwrap();
            assert_eq!(started.elapsed().as_secs(), seconds);
        }
        assert!(timeout(long, calls.recv()).await.is_err(), "there is nothing to check");
        cancel.cancel();
        task.await.unwrap();
    }
}
