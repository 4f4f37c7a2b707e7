//! Makes the observations from which [`Health`] follows, and refuses the reads that a member's state rules out.
//!
//! A member that has no quorum, or has stopped applying entries, cannot send changes to its nodes, and may be unable to
//! report their heartbeats. It therefore disconnects them, so that they can move to another server before their leases
//! expire. It ends its watches too.

use crate::machine::{Snapshot, State};
use crate::raft::health::{Check, Data, Health, ReadRecord, Storage, describe_state};
use crate::raft::reads::read::READ_TIMEOUT;
use crate::raft::{Consensus, ReadError};
use crate::runtime::{beat, starvation};
use fairlead_proto::lock::MutexExt as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Interval between checks. A read may take 3 s, so nodes are disconnected within 4 s and a few round trips.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of the first check, for which stale reads wait. A leader contacts a restarted member within this time.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stale read waits for a member to catch up. This outlasts the first check.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Returns whether the cluster has its ID, its ranges and its first namespaces. No write can succeed before that.
fn is_initialized(state: &State) -> bool {
    !state.settings().cluster_id.is_empty() && !state.is_history_pending()
}

/// Starts the record of the reads of member `id`, which has loaded `state` from its disk.
pub(in crate::raft) fn initial_record(id: u64, state: &State) -> ReadRecord {
    // A member's record is appended when it joins, and again after a restore. Whoever has applied it has all that was
    // committed by then.
    ReadRecord::new(is_initialized(state) && state.member(id).is_some())
}

impl Consensus {
    /// Returns this member's health. It waits neither for the disk nor for Raft's core loop.
    pub(crate) fn health(&self) -> Health {
        let (reads, has_caught_up) = {
            let record = self.inner.read_record.locked();
            (record.reads, record.has_caught_up)
        };
        let data = if self.is_rejoining() {
            Data::Lost
        } else if !self.is_initialized() {
            Data::Uninitialized
        } else if has_caught_up {
            Data::Complete
        } else {
            Data::Partial
        };
        Health {
            storage: self.storage_condition(),
            data,
            reads,
            is_leader_link_blocked: self.is_leader_link_blocked(),
            hears_leader: self.has_active_leader(),
            is_other_serving: self.inner.peers.is_any_serving(),
        }
    }

    fn storage_condition(&self) -> Storage {
        if self.inner.failure.borrow().is_some() {
            Storage::Failed
        } else if self.is_stalled() {
            Storage::Stalled
        } else if self.inner.failover.is_disk_slow.load(Ordering::Relaxed) {
            Storage::Slow
        } else {
            Storage::Working
        }
    }

    /// Returns whether this member has applied the entry that initializes the cluster.
    fn is_initialized(&self) -> bool {
        is_initialized(&self.inner.published.borrow().snapshot.state)
    }

    /// Returns the reason to give to a caller while the cluster is not initialized, and `None` afterwards.
    pub(crate) fn initialization_error(&self) -> Option<String> {
        (!self.is_initialized()).then(|| {
            "the cluster is not initialized yet; a new cluster waits for a majority of its members, and a dual-stack \
             one for all of them"
                .to_owned()
        })
    }

    /// Returns the error for a caller that this member's state keeps it from serving.
    pub(crate) fn refusal(&self) -> ReadError {
        let state = describe_state(&self.inner.name, self.health().state());
        ReadError::Refused(format!("{state}; try another server"))
    }

    /// Returns this member's own state if it [may answer from that](Health::allows_stale_reads), and otherwise tries a
    /// linearizable read.
    ///
    /// # Errors
    /// Fails if the member is behind the others and does not catch up at once.
    pub(crate) async fn read_stale(&self) -> Result<Arc<Snapshot>, ReadError> {
        if !self.health().allows_stale_reads() {
            let confirmed = self.read_within(CATCH_UP_TIMEOUT).await;
            let is_current = confirmed.is_ok() && self.is_initialized();
            if !is_current && !self.health().allows_stale_reads() {
                return Err(self.refusal());
            }
        }
        Ok(self.local_snapshot())
    }

    /// Checks with linearizable reads that this member keeps up with a quorum, forever.
    pub(in crate::raft) async fn watch_reads(&self) {
        let mut timeout = FIRST_CHECK_TIMEOUT;
        loop {
            // While reads fail slowly, one is always waiting. That one notices at once when they work again.
            tokio::join!(self.check_reads(timeout), beat::sleep(CHECK_INTERVAL));
            timeout = READ_TIMEOUT;
        }
    }

    async fn check_reads(&self, timeout: Duration) {
        if let Some(check) = self.try_read(timeout).await {
            self.inner.read_record.locked().record_check(check);
        }
        let health = self.health();
        if health.storage_fault().or(health.quorum_fault()).is_some() {
            self.inner.cut_off.notify_waiters();
        }
    }

    /// Returns `None` if the member itself refused the read, which says nothing about the quorum.
    async fn try_read(&self, timeout: Duration) -> Option<Check> {
        let applied_before = self.status().applied_index;
        let (read, is_starved) = starvation::watch(self.read_within(timeout)).await;
        Some(match read {
            Ok(_) => Check::Confirmed,
            Err(ReadError::Refused(_)) => return None,
            Err(ReadError::Behind { .. }) if self.is_leader() => Check::BehindAsLeader,
            Err(ReadError::Behind { applied, index }) => {
                // Entries are applied in batches, so a member that has them may show no progress for a while.
                let has_entries = self.status().last_log_index >= index;
                if has_entries || applied > applied_before || is_starved { Check::Behind } else { Check::Blocked }
            }
            Err(ReadError::NoLeader(_)) if is_starved => Check::Starved,
            Err(ReadError::NoLeader(_)) => Check::Unanswered,
        })
    }
}
