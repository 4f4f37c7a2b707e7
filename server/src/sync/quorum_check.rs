//! Tells a program when this server stops receiving changes. The server itself uses `Consensus::cut_off`.

use crate::raft::Consensus;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Notifies the waiters of `quorum_lost` each time that this server should give up its nodes. Runs until cancelled.
pub async fn monitor(consensus: Consensus, quorum_lost: Arc<Notify>, cancel: CancellationToken) {
    while cancel.run_until_cancelled(consensus.cut_off().notified()).await.is_some() {
        quorum_lost.notify_waiters();
    }
}
