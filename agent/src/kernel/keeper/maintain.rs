//! The loop that calls a feature's keepers when its input changes, and periodically to repair drift.

use crate::kernel::linux::spawn_in_namespace;
use fairlead_proto::lock::MutexExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The pause after a check is at least this many times as long as the check. Listing a chain starts iptables, and that
/// is slow on a host that is busy or has many rules.
const PAUSE_PER_CHECK_TIME: u32 = 20;
/// The longest pause that a slow check causes.
const MAX_PAUSE: Duration = Duration::from_secs(30);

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

impl Schedule {
    /// Returns the time until the next check, after one that took `check_time`.
    fn pause_after(self, check_time: Duration) -> Duration {
        let for_cost = (check_time * PAUSE_PER_CHECK_TIME).min(MAX_PAUSE);
        self.check_interval.max(for_cost)
    }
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
    let mut is_check = false;
    loop {
        let started = Instant::now();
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
        // Writing new rules takes longer than checking them, and says nothing about the next check.
        let pause = if is_check { schedule.pause_after(started.elapsed()) } else { schedule.check_interval };
        is_check = tokio::select! {
            biased;
            () = cancel.cancelled() => return,
            Ok(()) = input.changed() => false,
            () = tokio::time::sleep(pause), if status == Status::Installed => true,
            () = tokio::time::sleep(schedule.retry_delay), if status == Status::Failed => false,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::timeout;

    #[test]
    fn slow_checks_are_rarer() {
        let schedule = Schedule { check_interval: Duration::from_secs(2), retry_delay: Duration::from_secs(5) };
        for (check_millis, pause_seconds) in [(10, 2), (500, 10), (5_000, 30)] {
            assert_eq!(schedule.pause_after(Duration::from_millis(check_millis)), Duration::from_secs(pause_seconds));
        }
    }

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
