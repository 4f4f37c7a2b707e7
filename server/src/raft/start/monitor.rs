//! Background tasks that follow openraft's metrics and stop a member that was removed.

use crate::machine::Snapshot;
use crate::raft::peers::greeting::Greeter;
use crate::raft::peers::{Peers, REMOVED_MESSAGE};
use crate::raft::recovery::rejoin;
use crate::runtime::beat;
use crate::storage::raft_types::MemberAddress;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// How often a member without a leader checks with its peers whether it was removed.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Tracks the leader and the membership, and reports a failure if Raft stops unexpectedly.
///
/// Watches only openraft's server metrics, because the full metrics change several times per entry.
pub(super) async fn watch_raft_metrics(
    raft: crate::raft::Raft,
    peers: Arc<Peers>,
    greeter: Arc<Greeter>,
    leader: watch::Sender<Option<u64>>,
    failure: watch::Sender<Option<String>>,
    cancel: CancellationToken,
) {
    use openraft::async_runtime::WatchReceiver as _;
    let mut metrics = raft.server_metrics();
    loop {
        let current = {
            let metrics = metrics.borrow_watched();
            let nodes = metrics.membership_config.membership().nodes();
            let members: BTreeMap<u64, MemberAddress> = nodes.map(|(id, node)| (*id, node.clone())).collect();
            // Keep the initial peers until Raft has a membership.
            if !members.is_empty() {
                greeter.set_membership(members);
            }
            metrics.current_leader
        };
        leader.send_if_modified(|previous| {
            let changed = *previous != current;
            if changed {
                log_leader_change(current, &peers);
                metrics::counter!("fairlead_raft_leader_changes_total").increment(1);
            }
            *previous = current;
            changed
        });
        tokio::select! {
            biased; // A requested shutdown is not a failure.
            () = cancel.cancelled() => return,
            changed = metrics.changed() => if changed.is_err() {
                let running_state = raft.metrics().borrow_watched().running_state.clone();
                let reason = running_state.map_or_else(|fatal| fatal.to_string(), |()| "Raft stopped".into());
                failure.send_replace(Some(reason));
                return;
            },
        }
    }
}

/// Logs a leader change. The message names the member, and the `leader` field holds its ID or `none`.
fn log_leader_change(leader: Option<u64>, peers: &Peers) {
    let Some(id) = leader else {
        tracing::info!(leader = %"none", "no leader: waiting for an election");
        return;
    };
    // A new leader can be known before the membership entry that names it has arrived.
    let name = peers.members().remove(&id).map_or_else(|| format!("member {id}"), |member| member.name);
    tracing::info!(leader = %id, "leader elected: {name}");
}

/// Names this member's history in its peer requests: at once if it is known, and otherwise when a fork has started one.
pub(super) fn announce_history(peers: &Arc<Peers>, mut snapshots: watch::Receiver<Arc<Snapshot>>) {
    let peers = peers.clone();
    let is_settled = move |snapshot: &Arc<Snapshot>| {
        let state = &snapshot.state;
        if state.is_forked() && !state.is_history_pending() {
            peers.history_id.get_or_init(|| state.history_id().to_owned());
        }
        !state.history_id().is_empty()
    };
    if !is_settled(&snapshots.borrow()) {
        tokio::spawn(async move { snapshots.wait_for(is_settled).await.is_ok() });
    }
}

/// Stops this member once its own log or a peer reports that it was removed.
pub(super) async fn stop_if_removed(
    own_id: u64,
    peers: Arc<Peers>,
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    leader: watch::Receiver<Option<u64>>,
    failure: watch::Sender<Option<String>>,
    cancel: CancellationToken,
) {
    let mut removed_by_peer = peers.subscribe_removed();
    // A removed member may only notice that it has no leader. Its peers then reject this query with the reason.
    let poll_peers = async {
        loop {
            beat::sleep(REMOVAL_CHECK_INTERVAL).await;
            if leader.borrow().is_none() {
                rejoin::query_peers(&peers).await;
            }
        }
    };
    let removed = tokio::select! {
        () = poll_peers => false,
        () = cancel.cancelled() => return,
        removed = snapshots.wait_for(|snapshot| snapshot.state.is_retired(own_id)) => removed.is_ok(),
        removed = removed_by_peer.wait_for(|removed| *removed) => removed.is_ok(),
    };
    if removed {
        failure.send_replace(Some(REMOVED_MESSAGE.into()));
    }
}
