//! Fast failover: replaces a crashed leader without waiting for the election timeout.
//!
//! When the leader's replication stream breaks, its port refuses connections and a majority confirms this, one follower
//! campaigns immediately. A leader that only goes silent (a dead host or a partition) refuses nothing, and is replaced
//! after the normal election timeout. A leader that restarted has lost its leadership and campaigns immediately itself.
//!
//! Invariant: a member requests votes only once a majority would grant them, so one broken link cannot disrupt a
//! healthy leader. A voter ignores an unexpired lease only for the exact vote that it agreed to replace, or when that
//! leader is the candidate. Reads never rely on leases.

use crate::raft::core_state;
use crate::raft::{Consensus, Inner};
use crate::storage::codec;
use crate::storage::raft_types::{self, LogId, TypeConfig};
use fairlead_proto::internal::v1::{LostRequest, LostResponse, Vote};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::tls::probe_tcp;
use openraft::raft::{VoteRequest, VoteResponse};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Number of connection attempts before a leader counts as alive. A dying process closes its sockets one at a time.
const PROBE_ATTEMPTS: u32 = 10;
/// Delay between connection attempts.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for one connection attempt, besides two round trips. A timeout is not evidence of a crash.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);
/// Campaign delay per voter with a lower ID, besides the election allowance, which prevents split votes.
const CAMPAIGN_STAGGER: Duration = Duration::from_millis(150);
/// How long to wait for another voter to probe the leader and respond.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(1_000);
/// How many times a restarted leader campaigns, in case its peers are also still starting.
const RESTART_CAMPAIGN_ATTEMPTS: u32 = 10;
/// Delay between those campaigns.
const RESTART_CAMPAIGN_INTERVAL: Duration = Duration::from_millis(200);
/// How long a voter's agreement to replace the leader stays valid.
const AGREEMENT_TTL: Duration = Duration::from_secs(2);

/// This member's fast failover state.
pub(in crate::raft) struct FailoverState {
    /// ID of the leader whose replication stream broke most recently.
    broken_stream: watch::Sender<Option<u64>>,
    /// The leader's vote that this member agreed to replace, and when.
    agreed_vote: Mutex<Option<(Vote, Instant)>>,
    /// The vote whose holder has been silent for the election timeout.
    expired_lease: Mutex<Option<Vote>>,
    /// Set while this member leads, but no quorum has responded within the election timeout.
    pub(in crate::raft) quorum_lost: AtomicBool,
    /// Set after this member has stepped down because it could not commit.
    pub(in crate::raft) held_back_until: Mutex<Option<tokio::time::Instant>>,
    /// When this member's last transfer of leadership failed, if it did.
    pub(in crate::raft) transfer_failed_at: Mutex<Option<tokio::time::Instant>>,
    /// Set while this member campaigns although it is drained or held back.
    pub(in crate::raft) is_last_resort: AtomicBool,
    /// Set while this member's disk is stalled.
    pub(in crate::raft) is_stalled: AtomicBool,
    /// Set while its disk is too slow for an election.
    pub(in crate::raft) is_disk_slow: AtomicBool,
}

impl Default for FailoverState {
    fn default() -> Self {
        Self {
            broken_stream: watch::Sender::new(None),
            agreed_vote: Mutex::default(),
            expired_lease: Mutex::default(),
            quorum_lost: AtomicBool::new(false),
            held_back_until: Mutex::default(),
            transfer_failed_at: Mutex::default(),
            is_last_resort: AtomicBool::new(false),
            is_stalled: AtomicBool::new(false),
            is_disk_slow: AtomicBool::new(false),
        }
    }
}

impl FailoverState {
    pub(in crate::raft) fn set_expired_lease(&self, vote: Option<Vote>) {
        *self.expired_lease.locked() = vote;
    }

    /// Returns whether the holder of this member's vote has been silent for the election timeout.
    pub(in crate::raft) fn is_leader_silent(&self) -> bool {
        self.expired_lease.locked().is_some()
    }

    fn has_lease_expired(&self, vote: &Vote) -> bool {
        self.expired_lease.locked().as_ref() == Some(vote)
    }

    fn record_agreement(&self, vote: Vote) {
        *self.agreed_vote.locked() = Some((vote, Instant::now()));
    }

    fn has_agreed_to_replace(&self, vote: &Vote) -> bool {
        let agreed = self.agreed_vote.locked();
        agreed.as_ref().is_some_and(|(agreed, agreed_at)| agreed == vote && agreed_at.elapsed() < AGREEMENT_TTL)
    }
}

/// Guard owned by an incoming replication stream. Reports the stream as broken if it is dropped before a clean end.
pub(in crate::raft) struct AppendStreamGuard {
    consensus: Consensus,
    /// The sender's ID, known after the first message.
    pub(in crate::raft) from: Option<u64>,
    /// Whether the stream ended cleanly.
    pub(in crate::raft) ended: bool,
}

impl AppendStreamGuard {
    pub(in crate::raft) fn new(consensus: Consensus) -> Self {
        Self { consensus, from: None, ended: false }
    }
}

impl Drop for AppendStreamGuard {
    fn drop(&mut self) {
        if !self.ended && self.from.is_some() {
            self.consensus.inner.failover.broken_stream.send_replace(self.from);
        }
    }
}

impl Consensus {
    /// Attempts a fast failover whenever a leader's replication stream breaks.
    pub(in crate::raft) async fn run_fast_failover(self) {
        let mut broken = self.inner.failover.broken_stream.subscribe();
        loop {
            tokio::select! {
                () = self.inner.cancel.cancelled() => return,
                changed = broken.changed() => if changed.is_err() { return },
            }
            let leader = *broken.borrow_and_update();
            let Some(leader) = leader else { continue };
            tokio::select! {
                () = self.inner.cancel.cancelled() => return,
                () = self.replace_dead_leader(leader) => {}
            }
        }
    }

    /// Campaigns immediately if this member was the leader before it restarted. That leadership has certainly ended, so
    /// there is no need to wait for the election timeout.
    pub(in crate::raft) async fn campaign_after_restart(self) {
        use openraft::async_runtime::WatchReceiver as _;
        let mut first_term = None;
        for _ in 0..RESTART_CAMPAIGN_ATTEMPTS {
            let metrics = self.inner.raft.metrics().borrow_watched().clone();
            // A newer term means that an election is in progress. Starting another would interrupt it.
            let term = metrics.vote.leader_id.term;
            let was_leader =
                metrics.vote.leader_id.node_id == self.inner.id && term > 0 && term == *first_term.get_or_insert(term);
            if !was_leader || metrics.current_leader.is_some() || !self.may_lead() || self.inner.cancel.is_cancelled() {
                return;
            }
            // Use a pre-vote before raising the term, because the peers may have elected another leader.
            if let Err(error) = self.inner.raft.trigger().elect(true).await {
                tracing::debug!(%error, "failed to trigger an election");
            }
            tokio::time::sleep(RESTART_CAMPAIGN_INTERVAL).await;
        }
    }

    /// Campaigns, after this member's stagger delay, if `leader` is down and a majority confirms it.
    async fn replace_dead_leader(&self, leader: u64) {
        let Some(vote) = self.leader_vote(leader) else { return };
        let voters = self.status().voters;
        if !voters.contains(&self.inner.id) || !self.may_lead() || !self.refuses_connections(leader).await {
            return;
        }
        let rank = voters.iter().filter(|id| **id != leader && **id < self.inner.id).count();
        let stagger = CAMPAIGN_STAGGER + self.election_allowance();
        tokio::time::sleep(stagger * u32::try_from(rank).unwrap_or(u32::MAX)).await;
        if self.leader_vote(leader).as_ref() != Some(&vote) {
            return; // Another member campaigned first.
        }
        let name = self.inner.peers.members().remove(&leader).map_or_else(|| leader.to_string(), |member| member.name);
        if !self.majority_confirms_failure(&vote, leader, &voters).await {
            tracing::info!(
                leader = name,
                "leader appears to be down, but no majority would elect this member; not starting an early election"
            );
            return;
        }
        if self.leader_vote(leader).as_ref() != Some(&vote) {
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
    async fn majority_confirms_failure(&self, vote: &Vote, leader: u64, voters: &BTreeSet<u64>) -> bool {
        let others = voters.iter().filter(|id| **id != self.inner.id && **id != leader);
        let requests = others.map(|id| async {
            let request = LostRequest { header: Some(self.peer_header(*id)), vote: Some(*vote) };
            let mut client = self.inner.peers.client(*id)?;
            let timeout = CONFIRMATION_TIMEOUT + 2 * self.round_trip();
            let response = tokio::time::timeout(timeout, client.lost(request)).await.ok()?.ok()?.into_inner();
            response.agreed.then(|| response.last_log_id.as_ref().map(codec::decode_log_id))
        });
        let agreed: Vec<Option<LogId>> = futures::future::join_all(requests).await.into_iter().flatten().collect();
        let own_last_log_id = self.last_log_id().await;
        agreed.len() + 1 > voters.len() / 2
            && agreed.iter().all(|peer_last_log_id| *peer_last_log_id <= own_last_log_id)
    }

    /// Serves a `Lost` request: probes the leader and, if it is down, agrees to replace it.
    pub(in crate::raft) async fn confirm_leader_failure(&self, request: LostRequest) -> LostResponse {
        let vote = request.vote.unwrap_or_default();
        let leader_is_down =
            self.leader_vote(vote.node_id) == Some(vote) && self.refuses_connections(vote.node_id).await;
        let agreed = leader_is_down && self.leader_vote(vote.node_id) == Some(vote);
        if agreed {
            self.inner.failover.record_agreement(vote);
        }
        LostResponse { agreed, last_log_id: self.last_log_id().await.as_ref().map(codec::encode_log_id) }
    }

    /// Returns this member's vote as last published, which may trail the one in Raft's core.
    pub(in crate::raft) fn current_vote(&self) -> raft_types::Vote {
        use openraft::async_runtime::WatchReceiver as _;
        self.inner.raft.metrics().borrow_watched().vote
    }

    /// Returns whether the lease of the leader with `vote` is void: it has expired, this member agreed that the leader is
    /// down, or the leader itself is the `candidate`.
    pub(in crate::raft) fn can_ignore_leader_lease(&self, vote: raft_types::Vote, candidate: u64) -> bool {
        let vote = codec::encode_vote(&vote);
        let failover = &self.inner.failover;
        vote.node_id == candidate || failover.has_agreed_to_replace(&vote) || failover.has_lease_expired(&vote)
    }

    /// Evaluates a pre-vote request as openraft does, but ignores the leader lease.
    pub(in crate::raft) async fn pre_vote_ignoring_lease(
        &self,
        request: &VoteRequest<TypeConfig>,
    ) -> VoteResponse<TypeConfig> {
        let vote = self.current_vote();
        let last = self.last_log_id().await;
        let granted = request.vote > vote && request.last_log_id >= last;
        VoteResponse::new(vote, last, granted)
    }

    /// Returns the committed vote of `leader` if this member currently follows it, and `None` otherwise.
    fn leader_vote(&self, leader: u64) -> Option<Vote> {
        use openraft::async_runtime::WatchReceiver as _;
        let Inner { id, raft, .. } = &*self.inner;
        let metrics = raft.metrics().borrow_watched().clone();
        let is_following = leader != *id && metrics.current_leader == Some(leader) && metrics.vote.committed;
        is_following.then(|| codec::encode_vote(&metrics.vote))
    }

    async fn last_log_id(&self) -> Option<LogId> {
        core_state::read(&self.inner.raft, |state| state.log_ids.last().copied()).await?
    }

    /// Returns whether the peer port of member `id` refuses connections, which means that its process has exited.
    async fn refuses_connections(&self, id: u64) -> bool {
        let Some(address) = self.inner.peers.members().remove(&id).map(|member| member.peer_address) else {
            return false;
        };
        for attempt in 0..PROBE_ATTEMPTS {
            if attempt > 0 {
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
            match tokio::time::timeout(PROBE_TIMEOUT + 2 * self.round_trip(), probe_tcp(&address)).await {
                Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return true,
                Ok(_) => {}
                Err(_) => return false,
            }
        }
        false
    }
}
