//! Member draining. A drained member still votes but gives up leadership.
//!
//! The flag is stored in the replicated state, so it survives a restart. While the machine version is too old for that,
//! the member holds the flag in memory until it restarts.
//!
//! Invariant: draining never leaves the cluster leaderless. If only a drained member has the last committed entry, no
//! other member can be elected. It therefore campaigns after a period without a leader, and transfers leadership as
//! soon as another member can take it.

use crate::raft::Consensus;
use crate::raft::membership::{ManageError, Managed, changed};
use fairlead_proto::internal::v1::{SetDrained, command};
use fairlead_proto::v1::DrainRequest;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// First machine version that stores the drained flag in the replicated state.
const KEPT_SINCE: u32 = 2;
/// How long a drained member waits without a leader before it campaigns. This gives the others several elections.
const NOBODY_ELSE: Duration = Duration::from_secs(5);
/// How often a drained member checks for a leader.
const LOOK_EVERY: Duration = Duration::from_millis(500);

impl Consensus {
    /// Returns whether this member is drained and so avoids being the leader.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.inner.drained.load(Ordering::Acquire)
    }

    /// Drains this member, or undoes the drain.
    pub(super) async fn drain(&self, drain: &DrainRequest) -> Managed {
        if drain.name != self.inner.name {
            return Err(ManageError::Refused(format!("this member is {}, not {}", self.inner.name, drain.name)));
        }
        if drain.undo {
            self.keep_drained(false).await?;
            return Ok(changed(format!("{} is no longer drained and may become the leader", drain.name)));
        }
        self.others_may_lead().await?;
        let kept = self.keep_drained(true).await?;
        if self.is_leader() {
            let handed = match self.heir().await {
                Some(heir) => self.hand_over(heir).await.map(|_| ()),
                None => Err(ManageError::Refused("no other voter is available to take over leadership".into())),
            };
            if let Err(error) = handed {
                self.keep_drained(false).await?;
                return Err(error);
            }
        }
        let until = if kept { "until --undo" } else { "until --undo or a restart" };
        Ok(changed(format!("{} is drained: it votes but does not lead, {until}", drain.name)))
    }

    /// Sets the drained flag. Returns whether it was also replicated, which requires [`PERSISTED_DRAIN_VERSION`].
    async fn keep_drained(&self, drained: bool) -> Result<bool, ManageError> {
        let kept = self.local().state.machine_version() >= KEPT_SINCE;
        if kept {
            self.settle(command::Kind::SetDrained(SetDrained { id: self.inner.id, drained })).await?;
        }
        self.set_drained(drained);
        Ok(kept)
    }

    fn set_drained(&self, drained: bool) {
        self.inner.drained.store(drained, Ordering::Release);
        self.may_elect();
    }

    /// Enables or disables elections on this member according to [`Consensus::may_lead`].
    pub(super) fn may_elect(&self) {
        self.inner.raft.runtime_config().elect(self.may_lead());
    }

    /// Returns whether this member may become the leader: it is not drained, rejoining or failed.
    pub(super) fn may_lead(&self) -> bool {
        !self.is_drained() && !self.is_returning() && self.failure().is_none()
    }

    /// Keeps this member's in-memory drained flag in sync with the replicated state.
    pub(super) async fn follow_drained(self) {
        let mut snapshots = self.subscribe();
        let mut known = None;
        loop {
            let told = {
                let state = &snapshots.borrow_and_update().state;
                let own = state.member(self.inner.id).map(|member| member.drained);
                own.filter(|_| state.machine_version() >= KEPT_SINCE)
            };
            match (known, told) {
                // Preserve a drain that was requested before the machine version could store it.
                (None, Some(false)) => {}
                (_, Some(drained)) if known != told => self.set_drained(drained),
                _ => {}
            }
            known = told.or(known);
            tokio::select! {
                () = self.inner.cancel.cancelled() => return,
                changed = snapshots.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Campaigns while drained if no other member gets elected, then transfers leadership as soon as possible.
    pub(super) async fn stand_in(self) {
        let mut leaderless = Duration::ZERO;
        loop {
            tokio::select! {
                () = self.inner.cancel.cancelled() => return,
                () = tokio::time::sleep(LOOK_EVERY) => {}
            }
            if !self.is_drained() || self.is_returning() || self.failure().is_some() {
                leaderless = Duration::ZERO;
                continue;
            }
            let leader = *self.inner.leader.borrow();
            match leader {
                None => {
                    leaderless += LOOK_EVERY;
                    if leaderless == NOBODY_ELSE {
                        tracing::warn!("no other member was elected; campaigning although this member is drained");
                        self.inner.raft.runtime_config().elect(true);
                    }
                }
                Some(leader) if leader == self.inner.id => {
                    if let Some(heir) = self.heir().await
                        && let Err(error) = self.hand_over(heir).await
                    {
                        tracing::debug!(%error, "failed to transfer leadership from this drained member; retrying");
                    }
                }
                Some(_) if leaderless > Duration::ZERO => {
                    leaderless = Duration::ZERO;
                    self.may_elect();
                }
                Some(_) => {}
            }
        }
    }

    /// Checks that enough other voters are reachable and undrained: two, so that one may fail, or one in a smaller
    /// cluster.
    async fn others_may_lead(&self) -> Result<(), ManageError> {
        let voters = self.status().voters;
        let others = voters.iter().filter(|id| **id != self.inner.id);
        let asked = futures::future::join_all(others.map(|id| self.status_of(*id))).await;
        let willing = asked.into_iter().flatten().filter(|status| !status.drained).count();
        if willing >= 2.min(voters.len().saturating_sub(1)).max(1) {
            return Ok(());
        }
        Err(ManageError::Refused(format!(
            "too few other voters are reachable and undrained ({willing}); restore or undrain one first"
        )))
    }
}
