//! Detects when this server stops receiving changes.
//!
//! A server that has no quorum, or lags by seconds, can neither send changes to its nodes nor report their heartbeats
//! to the leader. It therefore disconnects them, so that they can move to another server before their leases expire.
//! It ends its watches too.

use crate::raft::{Consensus, ReadError};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Interval between checks. A read may take 3 s, so nodes are disconnected within 4 s and a few round trips.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Notifies the waiters of `quorum_lost` each time a linearizable read fails for lack of a leader or because this
/// member lags or is stalled. Runs until cancelled.
pub async fn monitor(consensus: Consensus, quorum_lost: Arc<Notify>, cancel: CancellationToken) {
    let has_quorum = || async {
        !matches!(consensus.read().await, Err(ReadError::NoLeader(_) | ReadError::Behind { .. }))
            && !consensus.is_stalled()
    };
    tokio::select! {
        () = cancel.cancelled() => {}
        () = check_periodically(has_quorum, &quorum_lost) => {}
    }
}

async fn check_periodically<F: Future<Output = bool>>(has_quorum: impl Fn() -> F, quorum_lost: &Notify) {
    loop {
        if !has_quorum().await {
            quorum_lost.notify_waiters();
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicBool, Ordering};

    #[tokio::test(start_paused = true)]
    async fn notifies_only_while_quorum_is_lost() {
        let (has_quorum, quorum_lost) = (AtomicBool::new(true), Notify::new());
        let notified_within = |seconds| tokio::time::timeout(Duration::from_secs(seconds), quorum_lost.notified());
        tokio::select! {
            () = check_periodically(|| async { has_quorum.load(Ordering::Relaxed) }, &quorum_lost) => {}
            () = async {
                assert!(notified_within(60).await.is_err(), "no notification while there is a quorum");
                has_quorum.store(false, Ordering::Relaxed);
                assert!(notified_within(2).await.is_ok());
                has_quorum.store(true, Ordering::Relaxed);
                assert!(notified_within(60).await.is_err(), "no notification after the quorum is restored");
            } => {}
        }
    }
}
