//! Raft consensus: member startup, write proposals routed to the leader, and linearizable reads on any member.
//!
//! The rest of the server uses [`Consensus`], mainly through the methods in `writes` and `reads`. `start` creates it, and
//! `service` implements the peer API. `peers` connects to the other members, `replication` carries openraft's messages
//! to them, and `elections` decides who leads. `health` watches this member, and `recovery` deals with its lost data.
//!
//! Only this module and `storage`, which defines the Raft type parameters, depend on openraft.

mod config;
mod core_state;
mod elections;
pub mod fence;
pub(crate) mod health;
pub mod membership;
pub(crate) mod peers;
pub mod proposer;
mod reads;
mod recovery;
mod replication;
mod service;
mod start;
pub(crate) mod timing;
mod writes;

pub use reads::read::ReadError;
pub use service::PeerApi;
pub(crate) use start::Advertising;
pub use start::{ConsensusConfig, StartError};
pub use timing::{Timing, TimingError};
pub use writes::propose::ProposeError;

use crate::machine::Snapshot;
use crate::runtime::blocking;
use crate::runtime::notifier_slot::NotifierSlot;
use crate::runtime::trace_contexts::TraceContexts;
use crate::storage::disk::{ABANDON_AFTER, Disk};
use crate::storage::log_size::LogSize;
use crate::storage::raft_types::TypeConfig;
use crate::storage::{OpenTracker, Published, StateMachine};
use elections::fast_failover::FailoverState;
use fairlead_proto::internal::v1::{Member, PeerHeader, peer_client::PeerClient};
use health::liveness::ApplyProgress;
use peers::Peers;
use reads::read::ReadQueue;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use writes::forward::Forwarder;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::raft::*;

/// [`openraft::Raft`] with Fairlead's type parameters.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// A leader counts as active only if a quorum has acknowledged it within this time.
const ACTIVE_LEADER_WINDOW: Duration = Duration::from_secs(3);
/// How long a stopping leader waits for its leadership transfer to complete, besides the election allowance.
const SHUTDOWN_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// A member stops reporting itself as the leader after this long without a quorum acknowledgement.
const REPORTED_LEADER_WINDOW: Duration = Duration::from_secs(5);
/// How long to wait for storage to close after Raft has stopped.
const STORAGE_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Handle to this member's Raft node. Cheap to clone.
#[derive(Clone)]
pub struct Consensus {
    inner: Arc<Inner>,
}

struct Inner {
    name: String,
    data_dir: std::path::PathBuf,
    id: u64,
    raft: Raft,
    log_size: Arc<LogSize>,
    disk: Arc<Disk>,
    peers: Arc<Peers>,
    published: watch::Receiver<Published>,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    leader: watch::Receiver<Option<u64>>,
    read_queue: ReadQueue,
    /// Limits the number of proposals in flight.
    proposal_permits: Semaphore,
    backlog: writes::backlog::Backlog,
    forwarder: Forwarder,
    failure: watch::Sender<Option<String>>,
    cancel: CancellationToken,
    /// Set while this member is recovering lost data from its peers and must not vote.
    rejoining: Arc<AtomicBool>,
    /// Set while this member is drained and should not be the leader.
    drained: Arc<AtomicBool>,
    failover: FailoverState,
    cut_off: Arc<Notify>,
    read_record: Mutex<health::ReadRecord>,
    /// Tracks the members' addresses and data versions.
    greeter: Arc<peers::greeting::Greeter>,
    /// Serializes membership changes.
    membership_lock: tokio::sync::Mutex<()>,
    /// Trace contexts of recently applied changes.
    trace_contexts: Arc<TraceContexts>,
    notifier: NotifierSlot,
    storage_open: OpenTracker,
    apply_progress: Mutex<ApplyProgress>,
    #[cfg(test)]
    database: std::sync::Weak<crate::storage::Database>,
}

/// This member's view of the Raft state.
#[derive(Clone, Debug)]
pub struct RaftStatus {
    /// This member's ID.
    pub id: u64,
    /// This member's name.
    pub name: String,
    /// The leader's ID, if one is known.
    pub leader: Option<u64>,
    /// Current term.
    pub term: u64,
    /// Last applied index.
    pub applied_index: u64,
    /// Last index in the log.
    pub last_log_index: u64,
    /// IDs of the voters.
    pub voters: BTreeSet<u64>,
}

impl Consensus {
    /// Returns this member's latest published state. It may be stale; [`Consensus::read`] is linearizable.
    #[must_use]
    pub fn local_snapshot(&self) -> Arc<Snapshot> {
        self.inner.published.borrow().snapshot.clone()
    }

    /// Returns the cluster's fingerprint, which changes when the cluster is restored or recovered.
    #[must_use]
    pub fn fingerprint(&self) -> &str {
        self.inner.peers.fingerprint()
    }

    /// Returns this member's heartbeat interval and election timeout.
    #[must_use]
    pub fn timing(&self) -> Timing {
        self.inner.peers.timing()
    }

    /// Returns the latest published state, with the current term and the log index that the state reflects.
    #[must_use]
    pub fn snapshot_with_position(&self) -> (Arc<Snapshot>, (u64, u64)) {
        let term = self.status().term;
        let published = self.inner.published.borrow();
        (published.snapshot.clone(), (term, published.index))
    }

    /// Returns `(index, digest)` pairs for the latest state and for recent checkpoint indices, which all members share.
    #[must_use]
    pub fn digests(&self) -> Vec<(u64, String)> {
        let published = self.inner.published.borrow().clone();
        let mut digests: Vec<_> = published.digests.iter().cloned().collect();
        if digests.last().is_none_or(|(index, _)| *index < published.index) {
            digests.push((published.index, published.snapshot.state.digest_hex()));
        }
        digests
    }

    /// Fences this member because its state diverged from its peers'. It stops and cannot restart from this data
    /// directory.
    pub fn fence(&self, index: u64, reason: &str) {
        let message = format!("the state of this member diverged from its peers at index {index}: {reason}");
        if let Err(error) = blocking::in_place(|| fence::write_marker(&self.inner.data_dir, &message)) {
            tracing::error!(%error, "failed to write the fence marker");
        }
        self.inner.failure.send_replace(Some(message));
        self.inner.raft.runtime_config().elect(false);
    }

    /// Returns what is notified while this member receives no changes, so that streams move to another server.
    pub(crate) fn cut_off(&self) -> &Arc<Notify> {
        &self.inner.cut_off
    }

    /// Subscribes to published states. A slow receiver sees only the latest one.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.inner.snapshots.clone()
    }

    /// Returns the trace contexts of recently applied changes.
    #[must_use]
    pub fn trace_contexts(&self) -> &TraceContexts {
        &self.inner.trace_contexts
    }

    /// Returns the place of the notifier's status, which is part of this member's status.
    pub(crate) fn notifier(&self) -> &NotifierSlot {
        &self.inner.notifier
    }

    /// Returns whether this member believes that it is the leader. It does not while its disk is stalled.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.inner.raft.is_leader() && !self.is_stalled()
    }

    /// Returns whether this member is the leader and a quorum has acknowledged it in the last `within`.
    ///
    /// [`Consensus::is_leader`] alone is not enough: a partitioned leader still believes that it leads.
    #[must_use]
    pub fn is_leader_with_quorum(&self, within: Duration) -> bool {
        use openraft::Instant as _;
        use openraft::async_runtime::WatchReceiver as _;
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        // A single voter is its own quorum.
        let is_only_voter = metrics.membership_config.membership().voter_ids().count() == 1;
        let quorum_acked = metrics.last_quorum_acked.is_some_and(|acked| acked.elapsed() < within);
        metrics.current_leader == Some(self.inner.id) && (is_only_voter || quorum_acked) && !self.is_stalled()
    }

    /// Returns whether a leader contacted this member recently, or this member leads and has a quorum.
    ///
    /// Raft's own leader ID does not show this: it names a dead leader until another is elected.
    #[must_use]
    pub fn has_active_leader(&self) -> bool {
        self.inner.peers.has_recent_leader_contact() || self.is_leader_with_quorum(ACTIVE_LEADER_WINDOW)
    }

    /// Subscribes to the current leader's ID.
    #[must_use]
    pub fn subscribe_leadership(&self) -> watch::Receiver<Option<u64>> {
        self.inner.leader.clone()
    }

    /// Returns this member's view of the Raft state.
    #[must_use]
    pub fn status(&self) -> RaftStatus {
        use openraft::async_runtime::WatchReceiver as _;
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        RaftStatus {
            id: self.inner.id,
            name: self.inner.name.clone(),
            leader: metrics
                .current_leader
                .filter(|leader| *leader != self.inner.id || self.is_leader_with_quorum(REPORTED_LEADER_WINDOW)),
            term: metrics.current_term,
            applied_index: self.inner.published.borrow().index,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            voters: metrics.membership_config.membership().voter_ids().collect(),
        }
    }

    /// Returns whether this member is recovering lost data from its peers. It does not vote until it has caught up.
    #[must_use]
    pub fn is_rejoining(&self) -> bool {
        self.inner.rejoining.load(Ordering::Acquire)
    }

    /// Returns all members. One that has not registered in the replicated state yet has only its ID, name and peer
    /// address.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        let snapshot = self.local_snapshot();
        let addresses = self.inner.peers.members();
        addresses
            .into_iter()
            .map(|(id, address)| {
                let registered = snapshot.state.member(id).cloned();
                let member = registered.unwrap_or(Member { id, name: address.name, ..Member::default() });
                Member { peer_address: address.peer_address, ..member }
            })
            .collect()
    }

    /// Returns a client for the peer API of member `id`.
    ///
    /// # Errors
    /// Fails if `id` is not a member.
    pub async fn peer_client(&self, id: u64) -> Result<PeerClient<Channel>, ReadError> {
        self.inner.peers.client(id).ok_or_else(|| ReadError::NoLeader(format!("member {id} is not in the cluster")))
    }

    /// Returns the header for a request to member `to`.
    #[must_use]
    pub fn peer_header(&self, to: u64) -> PeerHeader {
        self.inner.peers.header(to)
    }

    /// Returns a human-readable summary of openraft's metrics.
    #[must_use]
    pub fn describe_raft(&self) -> String {
        use openraft::async_runtime::WatchReceiver as _;
        self.inner.raft.metrics().borrow_watched().to_string()
    }

    /// Returns the number of proposals from this member that are waiting for an outcome.
    #[must_use]
    pub fn in_flight_proposals(&self) -> usize {
        writes::propose::MAX_PROPOSALS.saturating_sub(self.inner.proposal_permits.available_permits())
    }

    /// Returns the free bytes on the data directory's file system as measured once a second, or `None` if they cannot
    /// be determined.
    #[must_use]
    pub fn free_bytes(&self) -> Option<u64> {
        self.inner.disk.free_bytes()
    }

    pub(crate) fn free_inodes(&self) -> Option<u64> {
        self.inner.disk.free_inodes()
    }

    /// Returns the fatal failure that stopped this member, if any.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.inner.failure.borrow().clone()
    }

    /// Waits for a fatal failure, such as a storage error, fencing or removal from the cluster, and returns its reason.
    pub async fn failed(&self) -> String {
        let mut failure = self.inner.failure.subscribe();
        let reason = failure.wait_for(Option::is_some).await.ok().and_then(|failure| failure.clone());
        match reason {
            Some(failure) => failure,
            None => std::future::pending().await,
        }
    }

    /// Transfers leadership if this member is the leader, stops Raft, and waits up to 5 s for storage to close.
    /// With a hung disk it returns before that.
    pub async fn shutdown(&self) {
        tokio::select! {
            biased;
            () = self.stop_raft() => {}
            () = self.inner.disk.calls.exceeds(ABANDON_AFTER) => {
                tracing::warn!("the disk does not respond; shutting down without waiting for storage");
                self.inner.cancel.cancel();
            }
        }
    }

    async fn stop_raft(&self) {
        if let Some(successor) = self.choose_successor().await
            && self.inner.raft.trigger().transfer_leader(successor).await.is_ok()
        {
            let mut leader = self.inner.leader.clone();
            let own_id = Some(self.inner.id);
            let transferred = leader.wait_for(|leader| leader.is_some() && *leader != own_id);
            if tokio::time::timeout(SHUTDOWN_TRANSFER_TIMEOUT + self.election_allowance(), transferred).await.is_err() {
                tracing::warn!("leadership transfer timed out; the remaining members will hold an election");
            }
        }
        self.inner.cancel.cancel();
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not stop cleanly");
        }
        let closed = async {
            while self.inner.storage_open.is_open() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        if tokio::time::timeout(STORAGE_CLOSE_TIMEOUT, closed).await.is_err() {
            tracing::warn!("storage is still open after Raft shut down");
        }
    }

    /// Purges the oldest log entries if the log exceeds `max_bytes`.
    ///
    /// openraft limits only the number of entries, and a few thousand large ones can fill a disk. Call this
    /// periodically: one call may only trigger the snapshot that the purge requires.
    pub async fn trim_log(&self, max_bytes: u64) {
        use openraft::async_runtime::WatchReceiver as _;
        let Some(purge_index) = self.inner.log_size.purge_target(max_bytes) else { return };
        let snapshot_index = self.inner.raft.metrics().borrow_watched().snapshot.map_or(0, |id| id.index);
        let trigger = self.inner.raft.trigger();
        // This fails only if Raft has stopped, which is reported elsewhere.
        let _ =
            if snapshot_index < purge_index { trigger.snapshot().await } else { trigger.purge_log(purge_index).await };
    }

    /// Chooses the next leader: the reachable, undrained voter with a working disk and the most up-to-date log. One that
    /// has a slow disk or has lately stepped down comes last.
    ///
    /// Returns `None` if this member is not the leader or no other voter qualifies.
    async fn choose_successor(&self) -> Option<u64> {
        use openraft::async_runtime::WatchReceiver as _;
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        if !metrics.state.is_leader() {
            return None;
        }
        let matched = metrics.replication?;
        let voters = metrics.membership_config.membership().voter_ids();
        let within = SHUTDOWN_TRANSFER_TIMEOUT + 2 * self.round_trip();
        let others = voters.filter(|id| *id != self.inner.id && self.has_responded_within(*id, within));
        let mut others: Vec<u64> = others.filter(|id| !self.is_member_stalled(*id)).collect();
        let fitness =
            |id: u64| (!self.is_member_slow(id), self.may_member_lead(id), matched.get(&id).copied().flatten());
        others.sort_by_key(|id| std::cmp::Reverse(fitness(*id)));
        // A drained member would reject the transfer, forcing a slower election.
        let statuses = others.iter().map(|id| async move { (*id, self.fetch_member_status(*id).await) });
        let statuses = futures::future::join_all(statuses).await;
        let eligible = statuses.iter().find(|(_, status)| status.as_ref().is_some_and(|status| !status.drained));
        eligible.map(|(id, _)| *id)
    }

    /// Returns whether member `id` has acknowledged this leader's heartbeats in the last `within`.
    fn has_responded_within(&self, id: u64, within: Duration) -> bool {
        use openraft::{Instant as _, async_runtime::WatchReceiver as _};
        if id == self.inner.id {
            return true;
        }
        let last_ack = self.inner.raft.metrics().borrow_watched().heartbeat.clone().unwrap_or_default();
        last_ack.get(&id).copied().flatten().is_some_and(|last_ack| last_ack.elapsed() < within)
    }
}

#[cfg(test)]
mod tests;
