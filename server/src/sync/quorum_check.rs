//! Detects when this server stops receiving changes.
//!
//! A server that has no quorum, or has stopped applying entries, cannot send changes to its nodes, and may be unable to
//! report their heartbeats. It therefore disconnects them, so that they can move to another server before their leases
//! expire. It ends its watches too. So does a server whose link to the leader cannot carry the nodes' writes.
//!
//! A server that is merely slow keeps its nodes for a while. They would all register again elsewhere, which adds
//! entries and handshakes to a cluster that may be overloaded already.

use crate::raft::{Consensus, ReadError};
use crate::runtime::{beat, starvation};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Interval between checks. A read may take 3 s, so nodes are disconnected within 5 s and a few round trips.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A server that lags at more checks in a row is taken to be slower than the others.
const MAX_LAGGING_CHECKS: u32 = 3;

/// The result of one check.
#[derive(Clone, Copy)]
enum Standing {
    /// No other server would serve the nodes better.
    Current,
    /// A follower that is seconds behind and applies entries, or a server that lacks the CPU time to tell.
    Lagging,
    CutOff,
}

/// Notifies the waiters of `quorum_lost` each time that this server should give up its nodes. Runs until cancelled.
pub async fn monitor(consensus: Consensus, quorum_lost: Arc<Notify>, cancel: CancellationToken) {
    tokio::select! {
        () = cancel.cancelled() => {}
        () = check_periodically(|| check(&consensus), &quorum_lost) => {}
    }
}

async fn check(consensus: &Consensus) -> Standing {
    let applied_before = consensus.status().applied_index;
    let (read, is_starved) = starvation::watch(consensus.read()).await;
    let standing = match read {
        _ if consensus.is_stalled() || consensus.is_leader_link_blocked() => Standing::CutOff,
        Ok(_) | Err(ReadError::Refused(_)) => Standing::Current,
        Err(ReadError::Behind { .. }) if consensus.is_leader() => Standing::Current,
        Err(_) if is_starved => Standing::Lagging,
        Err(ReadError::Behind { applied, index }) => {
            // Entries are applied in batches, so a member that has them may show no progress for a while.
            let has_entries = consensus.status().last_log_index >= index;
            if has_entries || applied > applied_before { Standing::Lagging } else { Standing::CutOff }
        }
        Err(ReadError::NoLeader(_)) => Standing::CutOff,
    };
    // Without a leader the server is not ready anyway, and it must become so as soon as one is elected.
    consensus.set_cut_off(matches!(standing, Standing::CutOff) && consensus.has_active_leader());
    standing
}

async fn check_periodically<F: Future<Output = Standing>>(check: impl Fn() -> F, quorum_lost: &Notify) {
    let mut lagging_checks = 0;
    loop {
        match check().await {
            Standing::Current => lagging_checks = 0,
            Standing::Lagging if lagging_checks < MAX_LAGGING_CHECKS => lagging_checks += 1,
            Standing::Lagging | Standing::CutOff => quorum_lost.notify_waiters(),
        }
        beat::sleep(CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn notifies_at_once_without_a_quorum_and_later_while_lagging() {
        let (standing, quorum_lost) = (Cell::new(Standing::Current), Notify::new());
        let notified_within = |seconds| tokio::time::timeout(Duration::from_secs(seconds), quorum_lost.notified());
        tokio::select! {
            () = check_periodically(|| async { standing.get() }, &quorum_lost) => {}
            () = async {
                assert!(notified_within(60).await.is_err(), "no notification while there is a quorum");
                standing.set(Standing::CutOff);
                assert!(notified_within(2).await.is_ok());
                standing.set(Standing::Current);
                assert!(notified_within(60).await.is_err(), "no notification after the quorum is restored");
                standing.set(Standing::Lagging);
                assert!(notified_within(2).await.is_err(), "a slow server keeps its nodes at first");
                assert!(notified_within(3).await.is_ok());
            } => {}
        }
    }
}
