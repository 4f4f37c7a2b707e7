//! The agent's liveness check and one-line status, as reported to systemd.
//!
//! An idle reconcile loop answers pings. A busy one blocks, possibly for a long time on large rule sets, so being busy
//! counts as alive for up to [`MAX_BUSY_TIME`].
//!
//! Invariant: a liveness check never makes the loop read or change the kernel.

use crate::kernel::mode::Mode;
use fairlead_proto::lock::MutexExt as _;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// A loop that is busy for longer than this is considered stuck. iptables-nft needs minutes for tens of thousands of
/// Services.
pub const MAX_BUSY_TIME: Duration = Duration::from_secs(600);
/// Interval for checking whether a loop that has not answered a ping has become busy.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The liveness and status of an agent, updated by its tasks.
#[derive(Debug)]
pub struct AgentStatus {
    /// Asks the reconcile loop for a sign of life.
    ping: Notify,
    /// Counts the loop's answers.
    pongs: watch::Sender<u64>,
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// When the loop became busy, or `None` while it is idle.
    busy_since: Option<Instant>,
    /// The name of the data plane.
    mode: &'static str,
    /// `None` while the agent is starting.
    progress: Option<watch::Receiver<Progress>>,
    /// The server that the agent is connected to.
    server: Option<String>,
    /// Why its last stream ended.
    connection_error: String,
}

impl Default for AgentStatus {
    fn default() -> Self {
        Self { ping: Notify::new(), pongs: watch::Sender::new(0), inner: Mutex::default() }
    }
}

impl AgentStatus {
    /// Returns `true` once the loop answers a ping or is busy, and `false` if it has been busy for [`MAX_BUSY_TIME`].
    ///
    /// Waits indefinitely for a loop that is neither busy nor answering, so the caller must apply a timeout.
    pub async fn is_alive(&self) -> bool {
        let mut pongs = self.pongs.subscribe();
        self.ping.notify_one();
        loop {
            if let Some(since) = self.inner.locked().busy_since {
                return since.elapsed() < MAX_BUSY_TIME;
            }
            // The loop may become busy instead of answering, so a timeout leads to another look at `busy_since`.
            if let Ok(changed) = tokio::time::timeout(BUSY_POLL_INTERVAL, pongs.changed()).await {
                return changed.is_ok();
            }
        }
    }

    /// Returns a human-readable, one-line status.
    #[must_use]
    pub fn status_line(&self) -> String {
        let inner = self.inner.locked();
        let Some(progress) = inner.progress.as_ref().map(|progress| progress.borrow().clone()) else {
            return "starting".to_owned();
        };
        let rules = match (&progress.failed, progress.applied) {
            (Some((revision, error)), applied) => {
                format!("failed to apply revision {revision} ({error}), still at {applied}")
            }
            (None, 0) => "no view yet".to_owned(),
            (None, applied) => format!("serves revision {applied}"),
        };
        let connection =
            inner.server.as_ref().map_or("no server connection".to_owned(), |server| format!("connected to {server}"));
        format!("{}: {rules}; {connection}", inner.mode)
    }

    /// Waits for a liveness ping.
    pub(crate) async fn pinged(&self) {
        self.ping.notified().await;
    }

    /// Answers a liveness ping.
    pub(crate) fn pong(&self) {
        self.pongs.send_modify(|count| *count += 1);
    }

    /// Marks the loop as busy with work that may block. If it is busy already, the start time is unchanged.
    pub(crate) fn mark_busy(&self) {
        self.inner.locked().busy_since.get_or_insert_with(Instant::now);
    }

    /// Marks the loop as idle.
    pub(crate) fn mark_idle(&self) {
        self.inner.locked().busy_since = None;
    }

    /// Sets the data plane mode and the progress that the status line shows.
    pub(crate) fn set_dataplane(&self, mode: Mode, progress: watch::Receiver<Progress>) {
        let mut inner = self.inner.locked();
        inner.mode = mode.name();
        inner.progress = Some(progress);
    }

    /// Sets the server that the agent is connected to.
    pub(crate) fn set_server(&self, server: Option<String>) {
        self.inner.locked().server = server;
    }

    pub(crate) fn set_connection_error(&self, error: String) {
        self.inner.locked().connection_error = error;
    }

    /// Returns the server that the agent is connected to, or else why its last stream ended.
    pub(crate) fn connection(&self) -> Result<String, String> {
        let inner = self.inner.locked();
        inner.server.clone().ok_or_else(|| inner.connection_error.clone())
    }
}

/// The reconciler's progress in programming the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Version of the view (see [`SharedView::publish`](crate::cluster::view::shared::SharedView::publish)) that was last
    /// applied or attempted.
    pub version: u64,
    /// The latest revision that was programmed successfully.
    pub applied: u64,
    /// Duration of the last successful update.
    pub took: Duration,
    /// The revision that failed and its error, or `None` if the last update succeeded.
    pub failed: Option<(u64, String)>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    const TIMEOUT: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn responsive_or_busy_loop_is_alive() {
        let status = Arc::new(AgentStatus::default());
        let loop_status = status.clone();
        let responder = tokio::spawn(async move {
            loop {
                loop_status.pinged().await;
                loop_status.pong();
            }
        });
        for _ in 0..3 {
            assert!(tokio::time::timeout(TIMEOUT, status.is_alive()).await.unwrap());
        }
        responder.abort();
        let _ = responder.await;
        status.mark_busy();
        assert!(status.is_alive().await, "a busy loop is alive");
        status.mark_idle();
        let silent = tokio::time::timeout(Duration::from_millis(700), status.is_alive()).await;
        assert!(silent.is_err(), "an idle loop that does not answer should time out");
        let (loop_status, checker) = (status.clone(), status.clone());
        let check = tokio::spawn(async move { checker.is_alive().await });
        loop_status.pinged().await;
        loop_status.mark_busy();
        assert!(
            tokio::time::timeout(TIMEOUT, check).await.unwrap().unwrap(),
            "a loop that becomes busy during a ping is alive"
        );
    }

    #[tokio::test]
    async fn loop_busy_for_too_long_is_not_alive() {
        let status = AgentStatus::default();
        status.inner.locked().busy_since = Instant::now().checked_sub(MAX_BUSY_TIME);
        status.mark_busy();
        assert!(!status.is_alive().await, "marking it busy again must not reset the start time");
    }

    #[test]
    fn status_line_shows_progress_and_connection() {
        let status = AgentStatus::default();
        assert_eq!(status.status_line(), "starting");
        let (progress_tx, progress) = watch::channel(Progress::default());
        status.set_dataplane(Mode::Nftables, progress);
        assert_eq!(status.status_line(), "nftables: no view yet; no server connection");
        status.set_server(Some("10.0.0.11:7400".into()));
        progress_tx.send_modify(|progress| progress.applied = 812);
        assert_eq!(status.status_line(), "nftables: serves revision 812; connected to 10.0.0.11:7400");
        progress_tx.send_modify(|progress| progress.failed = Some((813, "no memory".into())));
        status.set_server(None);
        let line = status.status_line();
        assert_eq!(line, "nftables: failed to apply revision 813 (no memory), still at 812; no server connection");
    }
}
