//! Detects when this server stops receiving changes.
//!
//! A server that has no quorum, or lags by seconds, can neither send changes to its nodes nor report their heartbeats
//! to the leader. It therefore disconnects them, so that they can move to another server before their leases expire.

use crate::raft::{Consensus, ReadError};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Interval between checks. A read may take 3 s, so nodes are disconnected within 4 s.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Notifies the waiters of `quorum_lost` each time a linearizable read fails for lack of a leader or because this
/// member lags. Runs until cancelled.
pub async fn watch(consensus: Consensus, lost: Arc<Notify>, cancel: CancellationToken) {
    let reached =
        || async { !matches!(consensus.read().await, Err(ReadError::NoLeader(_) | ReadError::Behind { .. })) };
    tokio::select! {
        () = cancel.cancelled() => {}
        () = look(reached, &lost) => {}
    }
}

async fn look<F: Future<Output = bool>>(reached: impl Fn() -> F, lost: &Notify) {
    loop {
        if !reached().await {
            lost.notify_waiters();
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicBool, Ordering};

    #[tokio::test(start_paused = true)]
    async fn notifies_only_while_quorum_is_lost() {
        let (reached, lost) = (AtomicBool::new(true), Notify::new());
        let heard = |within| tokio::time::timeout(Duration::from_secs(within), lost.notified());
        tokio::select! {
            () = look(|| async { reached.load(Ordering::Relaxed) }, &lost) => {}
            () = async {
                assert!(heard(60).await.is_err(), "no notification while there is a quorum");
                reached.store(false, Ordering::Relaxed);
                assert!(heard(2).await.is_ok());
                reached.store(true, Ordering::Relaxed);
                assert!(heard(60).await.is_err(), "no notification after the quorum is restored");
            } => {}
        }
    }
}
