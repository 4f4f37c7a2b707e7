//! Makes a leader step down if its heartbeats arrive but its [entries do not](crate::raft::replication::progress), or if
//! it keeps its quorum although too few voters have working links to it in both directions.
//!
//! It cannot transfer leadership, because no successor has its last entry or can be dialled. It falls silent instead, so
//! the others hold an election. If that brings no new leader, it carries on.

use crate::raft::Consensus;
use crate::raft::elections::drained::LEADERLESS_TIMEOUT;
use crate::raft::replication::progress::{Blockage, Position, ReplicationProgress, is_quorum};
use fairlead_proto::lock::MutexExt as _;
use openraft::async_runtime::WatchReceiver as _;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// For this long after stepping down, a member campaigns only as a last resort.
const HOLD_BACK: Duration = Duration::from_secs(300);
/// The election timeouts for which the others may be in an election. This leaves time for a split vote.
const SILENT_TIMEOUTS: u32 = 5;

impl Consensus {
    /// Returns whether this member has lately stepped down.
    pub(in crate::raft) fn is_held_back(&self) -> bool {
        self.inner.failover.held_back_until.locked().is_some()
    }

    /// Lets this member campaign again once [`HOLD_BACK`] has passed.
    pub(in crate::raft) fn expire_hold_back(&self) {
        let expired = self.inner.failover.held_back_until.locked().take_if(|until| *until <= Instant::now());
        if expired.is_some() {
            self.update_election_eligibility();
        }
    }

    /// Returns whether another member is known to lead.
    pub(in crate::raft) fn follows_another(&self) -> bool {
        self.inner.leader.borrow().is_some_and(|leader| leader != self.inner.id)
    }

    /// Returns the voters: two sets during a membership change, and otherwise one.
    pub(in crate::raft) fn voter_sets(&self) -> Vec<BTreeSet<u64>> {
        self.inner.raft.metrics().borrow_watched().membership_config.membership().get_joint_config().to_vec()
    }

    /// Adds the followers' current positions to `progress`.
    pub(in crate::raft) fn observe_replication(&self, progress: &mut ReplicationProgress, elapsed: Duration) {
        if self.follows_another() {
            *progress = ReplicationProgress::default();
            return;
        }
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let links = self.inner.peers.links();
        let mut responding = BTreeMap::new();
        for (id, matched) in metrics.replication.unwrap_or_default() {
            let responds = self.has_responded_within(id, self.timing().rpc_timeout()) && !self.is_member_stalled(id);
            if responds && id != self.inner.id {
                let transfer_steps =
                    self.inner.peers.data_connection(id).map_or(0, |data| data.traffic.resumed_writes());
                let matched = matched.map(|entry| entry.index);
                responding.insert(id, Position { matched, transfer_steps, cannot_vote: !links.can_vote(id) });
            }
        }
        progress.observe(&responding, metrics.last_log_index, elapsed);
    }

    /// Returns what has kept this leader from committing for `limit`, if anything has.
    pub(in crate::raft) fn blockage(&self, progress: &ReplicationProgress, limit: Duration) -> Option<Blockage> {
        progress.blockage(self.inner.id, &self.voter_sets(), limit)
    }

    /// Returns whether the other voters are a quorum, without those whose disks are too slow for an election.
    pub(in crate::raft) fn could_others_elect(&self) -> bool {
        self.is_fast_quorum(|id| id != self.inner.id)
    }

    /// Returns whether the `chosen` voters are a quorum, without those whose disks are too slow for an election.
    pub(in crate::raft) fn is_fast_quorum(&self, chosen: impl Fn(u64) -> bool) -> bool {
        let stored = self.inner.raft.metrics().borrow_watched().membership_config.clone();
        let fast = stored.membership().voter_ids().filter(|id| chosen(*id) && !self.is_member_slow(*id)).collect();
        is_quorum(stored.membership().get_joint_config(), &fast)
    }

    /// Stays silent until another member leads, or has had the time to get elected.
    pub(in crate::raft) async fn step_down(&self) {
        *self.inner.failover.held_back_until.locked() = Some(Instant::now() + HOLD_BACK);
        self.update_election_eligibility();
        let peers = &self.inner.peers;
        peers.is_stepping_down.store(true, Ordering::Relaxed);
        // Whatever arrives on a replication stream renews the lease too.
        peers.retire_data_connections();

        let mut leadership = self.subscribe_leadership();
        let replaced = leadership.wait_for(|leader| leader.is_some_and(|leader| leader != self.inner.id));
        let election = SILENT_TIMEOUTS * self.timing().election_timeout() + self.election_allowance();
        // The only possible successor may be one that campaigns as a last resort.
        let silence = LEADERLESS_TIMEOUT + election;
        if timeout(silence, replaced).await.is_err() {
            tracing::warn!("no other member is known to have been elected; sending heartbeats again");
        }
        peers.is_stepping_down.store(false, Ordering::Relaxed);
    }
}
