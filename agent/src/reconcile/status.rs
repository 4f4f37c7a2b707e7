//! The agent's liveness check and one-line status, as reported to systemd.
//!
//! An idle reconcile loop answers pings. A busy one blocks, possibly for a long time on large rule sets, so being busy
//! counts as alive for up to [`MAX_BUSY_TIME`].
//!
//! Invariant: a liveness check never makes the loop read or change the kernel.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// A loop that is busy for longer than this is considered stuck. iptables-nft needs minutes for tens of thousands of
/// Services.
pub const LONGEST_WORK: Duration = Duration::from_secs(600);
/// Interval for checking whether a loop that has not answered a ping has become busy.
const LOOK: Duration = Duration::from_millis(200);

/// The liveness and status of an agent, updated by its tasks.
#[derive(Debug)]
pub struct Standing {
    asked: Notify,
    answers: watch::Sender<u64>,
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// When the loop became busy, or `None` while it is idle.
    works_since: Option<Instant>,
    mode: &'static str,
    progress: Option<watch::Receiver<Progress>>,
    /// The server that the agent is connected to.
    server: Option<String>,
}

impl Default for Standing {
    fn default() -> Self {
        Self { asked: Notify::new(), answers: watch::Sender::new(0), inner: Mutex::default() }
    }
}

impl Standing {
    /// Returns `true` once the loop answers a ping or is busy, and `false` if it has been busy for [`MAX_BUSY_TIME`].
    ///
    /// Waits indefinitely for a loop that is neither busy nor answering, so the caller must apply a timeout.
    pub async fn turns(&self) -> bool {
        let mut answers = self.answers.subscribe();
        self.asked.notify_one();
        loop {
            if let Some(since) = self.lock().works_since {
                return since.elapsed() < LONGEST_WORK;
            }
            if let Ok(changed) = tokio::time::timeout(LOOK, answers.changed()).await {
                return changed.is_ok();
            }
        }
    }

    /// Returns a human-readable, one-line status.
    #[must_use]
    pub fn line(&self) -> String {
        let inner = self.lock();
        let Some(progress) = inner.progress.as_ref().map(|progress| progress.borrow().clone()) else {
            return "starting".to_owned();
        };
        let serves = match (&progress.failed, progress.applied) {
            (Some((revision, why)), applied) => {
                format!("failed to apply revision {revision} ({why}), still at {applied}")
            }
            (None, 0) => "no view yet".to_owned(),
            (None, applied) => format!("serves revision {applied}"),
        };
        let stream = inner.server.as_ref().map_or("no server connection".to_owned(), |at| format!("connected to {at}"));
        format!("{}: {serves}; {stream}", inner.mode)
    }

    /// Waits for a liveness ping.
    pub(crate) async fn asked(&self) {
        self.asked.notified().await;
    }

    /// Answers a liveness ping.
    pub(crate) fn answer(&self) {
        self.answers.send_modify(|count| *count += 1);
    }

    /// Marks the loop as busy with work that may block. If it is busy already, the start time is unchanged.
    pub(crate) fn works(&self) {
        self.lock().works_since.get_or_insert_with(Instant::now);
    }

    /// Marks the loop as idle.
    pub(crate) fn waits(&self) {
        self.lock().works_since = None;
    }

    /// Sets the data plane mode and the progress that the status line shows.
    pub(crate) fn programs(&self, mode: &'static str, progress: watch::Receiver<Progress>) {
        let mut inner = self.lock();
        (inner.mode, inner.progress) = (mode, Some(progress));
    }

    /// Sets the server that the agent is connected to.
    pub(crate) fn connected(&self, server: Option<String>) {
        self.lock().server = server;
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The reconciler's progress in programming the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Version of the view (see [`Shared::announce`]) that was last applied or attempted.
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

    const SOON: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn responsive_or_busy_loop_is_alive() {
        let standing = Arc::new(Standing::default());
        let own = standing.clone();
        let answering = tokio::spawn(async move {
            loop {
                own.asked().await;
                own.answer();
            }
        });
        for _ in 0..3 {
            assert!(tokio::time::timeout(SOON, standing.turns()).await.unwrap());
        }
        answering.abort();
        let _ = answering.await;
        standing.works();
        assert!(standing.turns().await, "a busy loop is alive");
        standing.waits();
        let silent = tokio::time::timeout(Duration::from_millis(700), standing.turns()).await;
        assert!(silent.is_err(), "an idle loop that does not answer should time out");
        let (own, asking) = (standing.clone(), standing.clone());
        let asked = tokio::spawn(async move { asking.turns().await });
        own.asked().await;
        own.works();
        assert!(
            tokio::time::timeout(SOON, asked).await.unwrap().unwrap(),
            "a loop that becomes busy during a ping is alive"
        );
    }

    #[tokio::test]
    async fn loop_busy_for_too_long_is_not_alive() {
        let standing = Standing::default();
        standing.lock().works_since = Instant::now().checked_sub(LONGEST_WORK);
        standing.works();
        assert!(!standing.turns().await, "marking it busy again must not reset the start time");
    }

    #[test]
    fn status_line_shows_progress_and_connection() {
        let standing = Standing::default();
        assert_eq!(standing.line(), "starting");
        let (to, progress) = watch::channel(Progress::default());
        standing.programs("nftables", progress);
        assert_eq!(standing.line(), "nftables: no view yet; no server connection");
        standing.connected(Some("10.0.0.11:7400".into()));
        to.send_modify(|progress| progress.applied = 812);
        assert_eq!(standing.line(), "nftables: serves revision 812; connected to 10.0.0.11:7400");
        to.send_modify(|progress| progress.failed = Some((813, "no memory".into())));
        standing.connected(None);
        let line = standing.line();
        assert_eq!(line, "nftables: failed to apply revision 813 (no memory), still at 812; no server connection");
    }
}
