//! Transfers leadership to another member.
//!
//! From the start of a transfer, a leader refuses reads and writes and sends no heartbeats. If the successor does not
//! take over, another member usually gets elected. If none can, openraft ends the transfer by an election on the old
//! leader, but only if elections are enabled there.
//!
//! Invariant: they are enabled on every leader with a working disk, even on a drained one (see
//! `Consensus::update_election_switch`). A leader holds no other election.

use crate::raft::Consensus;
use crate::raft::membership::{ManageError, TRANSFER_TIMEOUT};
use fairlead_proto::lock::MutexExt as _;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// After a failed transfer, a leader starts none by itself for this long. Each failure costs seconds without writes.
const RETRY_DELAY: Duration = Duration::from_secs(30);

impl Consensus {
    /// Transfers leadership to `successor` and returns the ID of the new leader, which may be a different member.
    pub(in crate::raft) async fn transfer_leadership(&self, successor: u64) -> Result<u64, ManageError> {
        self.update_election_switch();
        let mut leadership = self.subscribe_leadership();
        let result = self.inner.raft.trigger().transfer_leader(successor).await;
        result.map_err(|error| ManageError::Unavailable(error.to_string()))?;
        let own_id = self.inner.id;
        let transferred = leadership.wait_for(|leader| leader.is_some_and(|leader| leader != own_id));
        let transferred = timeout(TRANSFER_TIMEOUT + self.election_allowance(), transferred).await;
        let leader = transferred.ok().and_then(Result::ok).and_then(|leader| *leader);
        *self.inner.failover.transfer_failed_at.locked() = leader.is_none().then(Instant::now);
        leader.ok_or_else(|| ManageError::Unavailable("leadership transfer timed out".into()))
    }

    /// Returns whether a transfer to `successor` that no user has asked for is worth the pause that it causes.
    pub(in crate::raft) fn is_transfer_promising(&self, successor: u64) -> bool {
        let failed_at = *self.inner.failover.transfer_failed_at.locked();
        let has_failed_lately = failed_at.is_some_and(|at| at.elapsed() < RETRY_DELAY);
        !has_failed_lately && !self.is_member_slow(successor) && self.is_fast_quorum(|_| true)
    }
}
