//! Tells the node streams when their `Welcome` is outdated: the members' gRPC addresses or the failover patience have
//! changed.
//!
//! Neither is part of a view, so the streams would not notice it through their deltas.

use crate::raft::Consensus;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Notifies `changed` whenever the members' addresses or the patience change, until cancelled.
pub(crate) async fn notify_changes(consensus: Consensus, changed: watch::Sender<()>, cancel: CancellationToken) {
    let mut snapshots = consensus.subscribe();
    let mut known_addresses = Vec::<String>::new();
    let mut known_patience = 0;
    loop {
        let snapshot = snapshots.borrow_and_update().clone();
        let addresses = || snapshot.state.members().map(|member| &member.grpc_address);
        let patience = snapshot.state.failover_patience_seconds();
        if !addresses().eq(&known_addresses) || patience != known_patience {
            known_addresses = addresses().cloned().collect();
            known_patience = patience;
            changed.send_replace(());
        }
        drop(snapshot);
        if !matches!(cancel.run_until_cancelled(snapshots.changed()).await, Some(Ok(()))) {
            return;
        }
    }
}
