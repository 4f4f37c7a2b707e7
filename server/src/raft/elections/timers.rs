//! Sends heartbeats and starts elections on Fairlead's own schedule.
//!
//! openraft uses its heartbeat interval and its election timeout as RPC deadlines too, so values that give a fast
//! failover would rule out distant members and slow disks. It is therefore configured with the deadlines, and its own
//! timers remain only as a slow fallback. [`ElectionTimer`] makes the decisions.

use crate::raft::Consensus;
use crate::raft::core_state;
use crate::raft::elections::election_timer::{ElectionTimer, Role, Tick};
use crate::raft::replication::network::PeerConnection;
use crate::raft::replication::progress::is_quorum;
use crate::runtime::beat;
use crate::runtime::latency::FSYNC;
use crate::storage::codec;
use crate::storage::raft_types::{LogId, TypeConfig, Vote};
use fairlead_proto::internal::v1 as wire;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::Instant as _;
use openraft::ServerState;
use openraft::alias::InstantOf;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::VoteRequest;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The part of Raft's state that elections depend on.
struct VoteState {
    vote: Vote,
    /// When the vote changed or its holder made contact.
    renewed_at: Option<InstantOf<TypeConfig>>,
    is_leader: bool,
    last_log_id: Option<LogId>,
    /// The voters: two sets during a membership change, and otherwise one.
    voter_sets: Vec<BTreeSet<u64>>,
}

impl VoteState {
    fn has_progressed_since(&self, earlier: &Self) -> bool {
        self.vote != earlier.vote || self.renewed_at != earlier.renewed_at
    }

    fn is_quorum(&self, members: &BTreeSet<u64>) -> bool {
        is_quorum(&self.voter_sets, members)
    }
}

impl Consensus {
    /// Returns the round-trip time to the farthest member, or zero if none has been measured.
    pub(crate) fn round_trip(&self) -> Duration {
        self.inner.peers.round_trip()
    }

    /// Returns how much an election is prolonged by the measured network and disk latency. It takes two round trips,
    /// and both the candidate and its voters sync their vote twice.
    pub(crate) fn election_allowance(&self) -> Duration {
        (2 * self.round_trip() + 4 * FSYNC.median()).min(2 * self.timing().rpc_timeout())
    }

    /// Runs the timers, and watches the disk, the links and the reads, until this member shuts down.
    pub(in crate::raft) async fn run_timers(self) {
        let campaign_due = Notify::new();
        tokio::select! {
            () = self.inner.cancel.cancelled() => {}
            () = self.send_heartbeats() => {}
            _ = self.run_election_timer(&campaign_due) => {}
            () = self.run_campaigns(&campaign_due) => {}
            () = self.inner.peers.ping_periodically() => {}
            () = self.inner.peers.check_data_links() => {}
            () = self.watch_disk() => {}
            () = self.watch_links() => {}
            () = self.watch_reads() => {}
        }
    }

    async fn send_heartbeats(&self) {
        let mut leadership = self.subscribe_leadership();
        while leadership.wait_for(|leader| *leader == Some(self.inner.id)).await.is_ok() {
            // A stalled leader falls silent so that another is elected. If none can be, the silence would only cost its
            // term, and reads would fail until an election succeeds on slow disks.
            let gives_way = self.is_stalled() && self.could_others_elect();
            if !gives_way && self.inner.raft.trigger().heartbeat().await.is_err() {
                return;
            }
            beat::sleep(self.timing().heartbeat_interval()).await;
        }
    }

    /// Returns `None` once Raft has stopped.
    async fn run_election_timer(&self, campaign_due: &Notify) -> Option<()> {
        let own_id = self.inner.id;
        let mut timer = ElectionTimer::new(self.timing(), rand::random());
        let (mut previous, mut previous_ack, mut previous_tick) = (self.vote_state().await?, None, Instant::now());
        loop {
            let (state, now) = (self.vote_state().await?, Instant::now());
            let ack = self.inner.raft.metrics().borrow_watched().last_quorum_acked;
            let is_own_quorum = state.is_quorum(&BTreeSet::from([own_id]));
            let is_own_vote = state.vote.leader_id.node_id == own_id && state.vote.leader_id.term > 0;
            let role = match state.is_leader {
                true => Role::Leader,
                false if state.vote.committed && !is_own_vote => Role::Follower,
                false => Role::Electing,
            };
            let has_quorum = state.is_leader && (is_own_quorum || ack != previous_ack);
            let ack_age = if is_own_quorum { Some(Duration::ZERO) } else { ack.map(|at| at.elapsed()) };
            let vote_age = state.renewed_at.map(|at| at.elapsed());
            let decision = timer.advance(Tick {
                role,
                progressed: has_quorum || state.has_progressed_since(&previous),
                progress_age: ack_age.into_iter().chain(vote_age).min().unwrap_or_default(),
                elapsed: now - previous_tick,
                allowance: self.election_allowance(),
                jitter: rand::random(),
            });
            let failover = &self.inner.failover;
            failover.set_expired_lease(decision.lease_expired.then(|| codec::encode_vote(&state.vote)));
            failover.quorum_lost.store(state.is_leader && decision.lease_expired, Ordering::Relaxed);
            self.inner.peers.heartbeats_paused.store(decision.pause_heartbeats, Ordering::Relaxed);
            // The only voter has nobody to wait for.
            if decision.campaign || (is_own_quorum && !is_own_vote) {
                campaign_due.notify_one();
            }
            (previous, previous_ack, previous_tick) = (state, ack, now);
            beat::sleep(timer.period()).await;
        }
    }

    /// Campaigns whenever `due` is notified. A new campaign replaces one that still waits for responses.
    async fn run_campaigns(&self, due: &Notify) {
        due.notified().await;
        loop {
            tokio::select! {
                biased;
                _ = self.campaign() => due.notified().await,
                () = due.notified() => {}
            }
        }
    }

    /// Holds a pre-vote, and starts an election if a quorum would elect this member. openraft's own pre-vote would wait
    /// for its much longer lease.
    async fn campaign(&self) -> Option<()> {
        let (own_id, state) = (self.inner.id, self.vote_state().await?);
        let voters: BTreeSet<u64> = state.voter_sets.iter().flatten().copied().collect();
        if state.is_leader || !voters.contains(&own_id) || !self.may_campaign() {
            return None;
        }
        let term = state.vote.leader_id.term.saturating_add(1);
        let vote = codec::decode_vote(&wire::Vote { term, node_id: own_id, committed: false });
        let request = &VoteRequest::new(vote, state.last_log_id);
        let ask = |id: u64| async move {
            (id, PeerConnection::new(id, self.inner.peers.clone()).request_pre_vote(request).await)
        };
        let mut responses: FuturesUnordered<_> = voters.into_iter().filter(|id| *id != own_id).map(ask).collect();
        let mut granted = BTreeSet::from([own_id]);
        while !state.is_quorum(&granted) {
            match responses.next().await? {
                (id, Ok(response)) if response.vote_granted => drop(granted.insert(id)),
                // This member has missed a term. openraft adopts it during a pre-vote of its own.
                (_, Ok(response)) if response.vote > vote => self.inner.raft.trigger().elect(true).await.ok()?,
                _ => {}
            }
        }
        if self.vote_state().await?.has_progressed_since(&state) || !self.may_campaign() {
            return None;
        }
        self.inner.raft.trigger().elect(false).await.ok()
    }

    async fn vote_state(&self) -> Option<VoteState> {
        let state = core_state::read(&self.inner.raft, |state| VoteState {
            vote: *state.vote_ref(),
            renewed_at: state.vote_last_modified(),
            is_leader: state.server_state == ServerState::Leader,
            last_log_id: state.log_ids.last().copied(),
            voter_sets: state.membership_state.effective().membership().get_joint_config().to_vec(),
        });
        state.await
    }
}
