//! Tells the node streams when the members' gRPC addresses change.
//!
//! A membership change need not advance the revision, so the streams would not notice it through their deltas.

use crate::raft::Consensus;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Notifies `changed` whenever the members' addresses change, until cancelled.
pub(crate) async fn notify_changes(consensus: Consensus, changed: watch::Sender<()>, cancel: CancellationToken) {
    let (mut snapshots, mut known) = (consensus.subscribe(), Vec::<String>::new());
    loop {
        let snapshot = snapshots.borrow_and_update().clone();
        let addresses = || snapshot.state.members().map(|member| &member.grpc_address);
        if !addresses().eq(&known) {
            known = addresses().cloned().collect();
            changed.send_replace(());
        }
        drop(snapshot);
        if !matches!(cancel.run_until_cancelled(snapshots.changed()).await, Some(Ok(()))) {
            return;
        }
    }
}
