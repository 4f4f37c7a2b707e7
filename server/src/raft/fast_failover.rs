//! Fast failover: replaces a crashed leader without waiting for the election timeout.
//!
//! When the leader's replication stream breaks, its port refuses connections and a majority confirms this, one follower
//! campaigns immediately. A leader that only goes silent (a dead host or a partition) refuses nothing, and is replaced
//! after the normal election timeout. A leader that restarted has lost its leadership and campaigns immediately itself.
//!
//! Invariant: a member requests votes only once a majority would grant them, so one broken link cannot disrupt a
//! healthy leader. A voter ignores its leader's lease only for the exact vote that it agreed to replace, or when that
//! leader is the candidate. Reads never rely on leases.

use crate::raft::{Consensus, Inner};
use crate::storage::codec;
use crate::storage::raft_types::{LogId, TypeConfig};
use fairlead_proto::internal::v1::{LostRequest, LostResponse, Vote};
use fairlead_proto::tls::knock;
use openraft::raft::{VoteRequest, VoteResponse};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Number of connection attempts before a leader counts as alive. A dying process closes its sockets one at a time.
const ATTEMPTS: u32 = 10;
/// Delay between connection attempts.
const PAUSE: Duration = Duration::from_millis(20);
/// Timeout for one connection attempt. A timeout is not evidence of a crash.
const ATTEMPT: Duration = Duration::from_millis(200);
/// Campaign delay per voter with a lower ID, which prevents split votes.
const TURN: Duration = Duration::from_millis(150);
/// How long to wait for another voter to probe the leader and respond.
const ANSWER: Duration = Duration::from_millis(1_000);
/// How many times a restarted leader campaigns, in case its peers are also still starting.
const ASKS: u32 = 10;
/// Delay between those campaigns.
const ASK_AGAIN: Duration = Duration::from_millis(200);
/// How long a voter's agreement to replace the leader stays valid.
const HOLDS: Duration = Duration::from_secs(2);

/// This member's fast failover state.
pub(super) struct Suspicion {
    /// ID of the leader whose replication stream broke most recently.
    broken: watch::Sender<Option<u64>>,
    /// The leader's vote that this member agreed to replace, and when.
    agreed: Mutex<Option<(Vote, Instant)>>,
}

impl Default for Suspicion {
    fn default() -> Self {
        Self { broken: watch::Sender::new(None), agreed: Mutex::default() }
    }
}

impl Suspicion {
    fn agree(&self, vote: Vote) {
        *self.agreed.lock().unwrap_or_else(PoisonError::into_inner) = Some((vote, Instant::now()));
    }

    fn agreed_on(&self, vote: &Vote) -> bool {
        let agreed = self.agreed.lock().unwrap_or_else(PoisonError::into_inner);
        agreed.as_ref().is_some_and(|(agreed, at)| agreed == vote && at.elapsed() < HOLDS)
    }
}

/// Guard owned by an incoming replication stream. Reports the stream as broken if it is dropped before a clean end.
pub(super) struct Incoming {
    consensus: Consensus,
    /// The sender's ID, known after the first message.
    pub(super) from: Option<u64>,
    /// Whether the stream ended cleanly.
    pub(super) ended: bool,
}

impl Incoming {
    pub(super) fn new(consensus: Consensus) -> Self {
        Self { consensus, from: None, ended: false }
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if !self.ended && self.from.is_some() {
            self.consensus.inner.suspicion.broken.send_replace(self.from);
        }
    }
}

impl Consensus {
    /// Attempts a fast failover whenever a leader's replication stream breaks.
    pub(super) async fn follow_suspicion(self) {
        let mut broken = self.inner.suspicion.broken.subscribe();
        loop {
            tokio::select! {
                () = self.inner.cancel.cancelled() => return,
                changed = broken.changed() => if changed.is_err() { return },
            }
            let leader = *broken.borrow_and_update();
            let Some(leader) = leader else { continue };
            tokio::select! {
                () = self.inner.cancel.cancelled() => return,
                () = self.replace(leader) => {}
            }
        }
    }

    /// Campaigns immediately if this member was the leader before it restarted. That leadership has certainly ended, so
    /// there is no need to wait for the election timeout.
    pub(super) async fn stand_again(self) {
        use openraft::async_runtime::WatchReceiver as _;
        for _ in 0..ASKS {
            let metrics = self.inner.raft.metrics().borrow_watched().clone();
            let led = metrics.vote.leader_id.node_id == self.inner.id && metrics.vote.leader_id.term > 0;
            if !led || metrics.current_leader.is_some() || !self.may_lead() || self.inner.cancel.is_cancelled() {
                return;
            }
            // Use a pre-vote before raising the term, because the peers may have elected another leader.
            if let Err(error) = self.inner.raft.trigger().elect(true).await {
                tracing::debug!(%error, "failed to trigger an election");
            }
            tokio::time::sleep(ASK_AGAIN).await;
        }
    }

    /// Campaigns, after this member's stagger delay, if `leader` is down and a majority confirms it.
    async fn replace(&self, leader: u64) {
        let Some(vote) = self.follows(leader) else { return };
        let voters = self.status().voters;
        if !voters.contains(&self.inner.id) || !self.may_lead() || !self.is_gone(leader).await {
            return;
        }
        let before = voters.iter().filter(|id| **id != leader && **id < self.inner.id).count();
        tokio::time::sleep(TURN * u32::try_from(before).unwrap_or(u32::MAX)).await;
        if self.follows(leader).as_ref() != Some(&vote) {
            return; // Another member campaigned first.
        }
        let name = self.inner.peers.members().remove(&leader).map_or_else(|| leader.to_string(), |member| member.name);
        if !self.majority_finds(&vote, (leader, &voters)).await {
            tracing::info!(
                leader = name,
                "leader appears to be down, but no majority would elect this member; not starting an early election"
            );
            return;
        }
        tracing::warn!(leader = name, "leader is down; starting an early election");
        metrics::counter!("fairlead_raft_suspicions_total").increment(1);
        if let Err(error) = self.inner.raft.trigger().elect(false).await {
            tracing::debug!(%error, "failed to trigger an election");
        }
    }

    /// Returns whether a majority of the voters, including this member, confirms that the leader is down, and none of
    /// them has a newer log, which would prevent this member's election.
    async fn majority_finds(&self, vote: &Vote, (leader, voters): (u64, &BTreeSet<u64>)) -> bool {
        let others = voters.iter().filter(|id| **id != self.inner.id && **id != leader);
        let asked = others.map(|id| async {
            let request = LostRequest { header: Some(self.header(*id)), vote: Some(*vote) };
            let mut client = self.inner.peers.client(*id)?;
            let answer = tokio::time::timeout(ANSWER, client.lost(request)).await.ok()?.ok()?.into_inner();
            answer.agreed.then(|| answer.last_log_id.as_ref().map(codec::to_log_id))
        });
        let agreed: Vec<Option<LogId>> = futures::future::join_all(asked).await.into_iter().flatten().collect();
        let own = self.last_log_id().await;
        agreed.len() + 1 > voters.len() / 2 && agreed.iter().all(|log| *log <= own)
    }

    /// Serves a `Lost` request: probes the leader and, if it is down, agrees to replace it.
    pub(super) async fn lost(&self, request: LostRequest) -> LostResponse {
        let vote = request.vote.unwrap_or_default();
        let found = self.follows(vote.node_id) == Some(vote) && self.is_gone(vote.node_id).await;
        let agreed = found && self.follows(vote.node_id) == Some(vote);
        if agreed {
            self.inner.suspicion.agree(vote);
        }
        LostResponse { agreed, last_log_id: self.last_log_id().await.as_ref().map(codec::log_id) }
    }

    /// Returns whether the current leader's lease is void, because this member agreed that the leader is down or
    /// because the leader itself is the `candidate`.
    pub(super) fn has_no_leader_but(&self, candidate: u64) -> bool {
        use openraft::async_runtime::WatchReceiver as _;
        let vote = codec::vote(&self.inner.raft.metrics().borrow_watched().vote);
        vote.node_id == candidate || self.inner.suspicion.agreed_on(&vote)
    }

    /// Evaluates a pre-vote request as openraft does, but ignores the leader lease.
    pub(super) async fn would_vote(&self, request: &VoteRequest<TypeConfig>) -> VoteResponse<TypeConfig> {
        use openraft::async_runtime::WatchReceiver as _;
        let vote = self.inner.raft.metrics().borrow_watched().vote;
        let last = self.last_log_id().await;
        let granted = request.vote > vote && request.last_log_id >= last;
        VoteResponse::new(vote, last, granted)
    }

    /// Returns the committed vote of `leader` if this member currently follows it, and `None` otherwise.
    fn follows(&self, leader: u64) -> Option<Vote> {
        use openraft::async_runtime::WatchReceiver as _;
        let Inner { id, raft, .. } = &*self.inner;
        let metrics = raft.metrics().borrow_watched().clone();
        let follows = leader != *id && metrics.current_leader == Some(leader) && metrics.vote.committed;
        follows.then(|| codec::vote(&metrics.vote))
    }

    async fn last_log_id(&self) -> Option<LogId> {
        self.inner.raft.with_raft_state(|state| state.log_ids.last().copied()).await.ok()?
    }

    /// Returns whether the peer port of member `id` refuses connections, which means that its process has exited.
    async fn is_gone(&self, id: u64) -> bool {
        let Some(address) = self.inner.peers.members().remove(&id).map(|member| member.peer_address) else {
            return false;
        };
        for attempt in 0..ATTEMPTS {
            if attempt > 0 {
                tokio::time::sleep(PAUSE).await;
            }
            match tokio::time::timeout(ATTEMPT, knock(&address)).await {
                Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return true,
                Ok(_) => {}
                Err(_) => return false,
            }
        }
        false
    }
}
