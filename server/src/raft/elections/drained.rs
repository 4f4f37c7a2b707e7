//! Member draining. A drained member still votes but gives up leadership.
//!
//! The flag is stored in the replicated state, so it survives a restart. While the machine version is too old for that,
//! the member holds the flag in memory until it restarts.
//!
//! Invariant: draining never leaves the cluster leaderless. If only a drained member has the last committed entry, no
//! other member can be elected. It therefore campaigns after a period without a leader, and transfers leadership as
//! soon as another member can take it. A member that has [stepped down](super::step_down) campaigns by the same rule.

use crate::raft::Consensus;
use crate::raft::membership::{ManageError, ManageResult, changed_response};
use crate::runtime::beat;
use fairlead_proto::internal::v1::{SetDrained, command};
use fairlead_proto::v1::DrainRequest;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// First machine version that stores the drained flag in the replicated state.
const PERSISTED_DRAIN_VERSION: u32 = 2;
/// How long a drained member waits without a leader before it campaigns. This gives the others several elections.
pub(in crate::raft) const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a drained member checks for a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Consensus {
    /// Returns whether this member is drained and so avoids being the leader.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.inner.drained.load(Ordering::Acquire)
    }

    /// Drains this member, or undoes the drain.
    pub(in crate::raft) async fn drain(&self, request: &DrainRequest) -> ManageResult {
        if request.name != self.inner.name {
            return Err(ManageError::Refused(format!("this member is {}, not {}", self.inner.name, request.name)));
        }
        if request.undo {
            self.persist_drained(false).await?;
            return Ok(changed_response(format!("{} is no longer drained and may become the leader", request.name)));
        }
        self.check_other_leader_candidates().await?;
        let persisted = self.persist_drained(true).await?;
        if self.is_leader() {
            let transferred = match self.choose_successor().await {
                Some(successor) => self.transfer_leadership(successor).await.map(|_| ()),
                None => Err(ManageError::Refused("no other voter is available to take over leadership".into())),
            };
            if let Err(error) = transferred {
                // The cluster may be holding an election now. The flag stays if it cannot be undone.
                return Err(match self.persist_drained(false).await {
                    Ok(_) => error,
                    Err(_) => ManageError::Unavailable(format!("{error}; {} may still be drained", request.name)),
                });
            }
        }
        let until = if persisted { "until --undo" } else { "until --undo or a restart" };
        Ok(changed_response(format!("{} is drained: it votes but does not lead, {until}", request.name)))
    }

    /// Sets the drained flag. Returns whether it was also replicated, which requires [`PERSISTED_DRAIN_VERSION`].
    async fn persist_drained(&self, drained: bool) -> Result<bool, ManageError> {
        let persisted = self.local_snapshot().state.machine_version() >= PERSISTED_DRAIN_VERSION;
        if persisted {
            self.propose_checked(command::Kind::SetDrained(SetDrained { id: self.inner.id, drained })).await?;
        }
        self.set_drained(drained);
        Ok(persisted)
    }

    fn set_drained(&self, drained: bool) {
        self.inner.drained.store(drained, Ordering::Release);
        self.update_election_eligibility();
    }

    /// Enables or disables elections on this member according to [`Consensus::may_lead`].
    pub(in crate::raft) fn update_election_eligibility(&self) {
        self.inner.failover.is_last_resort.store(false, Ordering::Relaxed);
        self.update_election_switch();
    }

    /// Tells openraft whether its own timer may start an election. A leader needs that to end a failed
    /// [transfer](super::hand_over).
    pub(in crate::raft) fn update_election_switch(&self) {
        let is_working_leader = self.inner.raft.is_leader() && self.has_working_storage();
        self.inner.raft.runtime_config().elect(self.may_campaign() || is_working_leader);
    }

    /// Returns whether this member campaigns when it has no leader.
    pub(in crate::raft) fn may_campaign(&self) -> bool {
        self.may_lead() || (self.inner.failover.is_last_resort.load(Ordering::Relaxed) && self.has_working_storage())
    }

    /// Returns whether this member may become the leader: it is not drained, held back, rejoining, stalled or failed.
    pub(in crate::raft) fn may_lead(&self) -> bool {
        !self.avoids_leading() && !self.is_rejoining() && self.has_working_storage()
    }

    fn avoids_leading(&self) -> bool {
        self.is_drained() || self.is_held_back()
    }

    fn has_working_storage(&self) -> bool {
        !self.is_stalled() && self.failure().is_none()
    }

    /// Keeps this member's in-memory drained flag in sync with the replicated state.
    pub(in crate::raft) async fn watch_drained_flag(self) {
        let mut snapshots = self.subscribe();
        let mut previous = None;
        loop {
            let current = {
                let state = &snapshots.borrow_and_update().state;
                let flag = state.member(self.inner.id).map(|member| member.drained);
                flag.filter(|_| state.machine_version() >= PERSISTED_DRAIN_VERSION)
            };
            match (previous, current) {
                // Preserve a drain that was requested before the machine version could store it.
                (None, Some(false)) => {}
                (_, Some(drained)) if previous != current => self.set_drained(drained),
                _ => {}
            }
            previous = current.or(previous);
            tokio::select! {
                () = self.inner.cancel.cancelled() => return,
                changed = snapshots.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Returns how long this member leaves the election to the others.
    fn last_resort_delay(&self) -> Duration {
        if self.is_drained() {
            return LEADERLESS_TIMEOUT;
        }
        // The others get one election. No more, because they too may have stepped down, and writes have waited already.
        2 * self.timing().election_timeout()
    }

    /// Campaigns if no other member gets elected. A drained member then transfers leadership as soon as possible.
    pub(in crate::raft) async fn lead_as_last_resort(self) {
        let mut leaderless = Duration::ZERO;
        loop {
            tokio::select! {
                () = self.inner.cancel.cancelled() => return,
                () = beat::sleep(POLL_INTERVAL) => {}
            }
            self.expire_hold_back();
            self.update_election_switch();
            if !self.avoids_leading() || self.is_rejoining() || !self.has_working_storage() {
                leaderless = Duration::ZERO;
                continue;
            }
            // Raft still reports a dead leader until another member wins a pre-vote.
            let leader =
                self.inner.leader.borrow().filter(|_| self.is_leader() || !self.inner.failover.is_leader_silent());
            match leader {
                None => {
                    leaderless += POLL_INTERVAL;
                    let is_campaigning = self.inner.failover.is_last_resort.load(Ordering::Relaxed);
                    if !is_campaigning && leaderless >= self.last_resort_delay() {
                        tracing::warn!("no other member was elected; campaigning as a last resort");
                        self.inner.failover.is_last_resort.store(true, Ordering::Relaxed);
                        self.update_election_switch();
                    }
                }
                Some(leader) if leader == self.inner.id && self.is_drained() => {
                    if let Some(successor) = self.choose_successor().await
                        && self.is_transfer_promising(successor)
                        && let Err(error) = self.transfer_leadership(successor).await
                    {
                        tracing::debug!(%error, "failed to transfer leadership from this drained member; retrying");
                    }
                }
                Some(_) if leaderless > Duration::ZERO => {
                    leaderless = Duration::ZERO;
                    self.update_election_eligibility();
                }
                Some(_) => {}
            }
        }
    }

    /// Checks that enough other voters are reachable and undrained: two, so that one may fail, or one in a smaller
    /// cluster.
    async fn check_other_leader_candidates(&self) -> Result<(), ManageError> {
        let voters = self.status().voters;
        let others = voters.iter().filter(|id| **id != self.inner.id && !self.is_member_stalled(**id));
        let statuses = futures::future::join_all(others.map(|id| self.fetch_member_status(*id))).await;
        let eligible = statuses.into_iter().flatten().filter(|status| !status.drained).count();
        if eligible >= 2.min(voters.len().saturating_sub(1)).max(1) {
            return Ok(());
        }
        Err(ManageError::Refused(format!(
            "too few other voters are reachable and undrained ({eligible}); restore or undrain one first"
        )))
    }
}
