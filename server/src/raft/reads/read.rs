//! Linearizable reads on any member, using batched ReadIndex rounds.
//!
//! Readers that are already queued share one round. A reader never joins a round that has started.
//!
//! Invariant: the round that serves a reader started after the reader arrived, and a quorum confirmed its index during
//! the round. The returned state is at least as new as that index.
//!
//! A follower's request carries its vote, which confirms the leader just as the response to a heartbeat would. Where the
//! two are a quorum, the leader responds without contacting anyone.

use crate::machine::Snapshot;
use crate::raft::Consensus;
use crate::raft::core_state;
use crate::raft::reads::read_stream::ReadIndexClient;
use crate::storage::codec;
use crate::storage::raft_types::{LogId, Vote};
use fairlead_proto::internal::v1::ReadIndexRequest;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::mutant::{self, Mutant};
use openraft::{ReadPolicy, ServerState};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

/// Timeout for a read, including any election that it has to wait for.
pub(in crate::raft) const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for one attempt within a round.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of round trips by which those timeouts grow. A follower's read takes one to the leader and up to two there,
/// and may have to wait as long for the previous round.
const ROUND_TRIPS_PER_READ: u32 = 6;
/// Delay between attempts within a round.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Maximum number of readers waiting for the next round.
const MAX_QUEUED_READERS: usize = 65_536;

/// Error returned when a linearizable read fails.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// There is no leader, or the leader cannot reach a quorum.
    #[error("no quorum: {0}")]
    NoLeader(String),
    /// A quorum confirmed the read index, but this member did not apply it in time.
    #[error("this member is lagging: it has applied log entry {applied} of {index}; try another member")]
    Behind {
        /// Last index that this member applied.
        applied: u64,
        /// Index that the read requires.
        index: u64,
    },
    /// This member is shutting down, overloaded or stalled, or did not reach the requested revision in time.
    #[error("read rejected: {0}")]
    Refused(String),
}

pub(crate) type Waiter = oneshot::Sender<Result<u64, ReadError>>;

/// Queue of readers waiting for the next ReadIndex round.
#[derive(Clone)]
pub(crate) struct ReadQueue {
    waiters: mpsc::Sender<Waiter>,
}

impl ReadQueue {
    pub(crate) fn new() -> (Self, mpsc::Receiver<Waiter>) {
        let (waiters, queue) = mpsc::channel(MAX_QUEUED_READERS);
        (Self { waiters }, queue)
    }
}

impl Consensus {
    /// Returns a state that reflects every write acknowledged before this call.
    ///
    /// # Errors
    /// Returns a [`ReadError`] after at most 3 s and a few round trips.
    pub async fn read(&self) -> Result<Arc<Snapshot>, ReadError> {
        self.read_at_least(0).await
    }

    /// Like [`Consensus::read`], with `within` in place of the 3 s.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn read_within(&self, within: Duration) -> Result<Arc<Snapshot>, ReadError> {
        self.read_until(self.read_deadline(within), 0).await
    }

    /// Like [`Consensus::read`], but also waits until the state has reached `revision`.
    ///
    /// # Errors
    /// Returns a [`ReadError`] after at most 3 s and a few round trips.
    pub async fn read_at_least(&self, revision: u64) -> Result<Arc<Snapshot>, ReadError> {
        self.read_until(self.read_deadline(READ_TIMEOUT), revision).await
    }

    /// Returns how much longer a read may take because of the distance between the members.
    pub(crate) fn read_allowance(&self) -> Duration {
        ROUND_TRIPS_PER_READ * self.round_trip()
    }

    fn read_deadline(&self, timeout: Duration) -> Instant {
        Instant::now() + timeout + self.read_allowance()
    }

    async fn read_until(&self, deadline: Instant, revision: u64) -> Result<Arc<Snapshot>, ReadError> {
        if mutant::is_on(Mutant::StaleRead) {
            return Ok(self.local_snapshot());
        }
        let mut index = self.read_index(deadline).await?;
        if mutant::is_on(Mutant::ReadBeforeApply) {
            index = 0;
        }
        let mut published = self.inner.published.clone();
        // A forked state has no revision to hand out until its first entry has started the new history.
        let reached =
            published.wait_for(|published| published.index >= index && !published.snapshot.state.is_history_pending());
        let confirmed = match timeout_at(deadline, reached).await {
            Ok(Ok(published)) => published.snapshot.clone(),
            _ => return Err(ReadError::Behind { applied: self.inner.published.borrow().index, index }),
        };
        self.inner.read_record.locked().record_success();
        if confirmed.state.revision() >= revision {
            return Ok(confirmed);
        }
        let reached = published.wait_for(|published| published.snapshot.state.revision() >= revision);
        match timeout_at(deadline, reached).await {
            Ok(Ok(published)) => Ok(published.snapshot.clone()),
            _ => Err(ReadError::Refused(format!("revision {revision} has not been reached yet"))),
        }
    }

    /// Returns a read index for the member `follower`, which had `follower_vote` after its readers arrived.
    pub(crate) async fn confirmed_index(&self, follower: u64, follower_vote: Option<Vote>) -> Result<u64, ReadError> {
        if let Some(follower_vote) = follower_vote {
            let id = self.inner.id;
            let index = core_state::read(&self.inner.raft, move |state| {
                let leader = LeaderState {
                    id,
                    vote: *state.vote_ref(),
                    committed: state.local_committed().copied(),
                    voter_sets: state.membership_state.effective().membership().get_joint_config(),
                };
                leader.index_confirmed_by(follower, follower_vote).filter(|_| state.server_state == ServerState::Leader)
            });
            if let Some(Some(index)) = index.await {
                return Ok(index);
            }
        }
        // Each follower has one request in flight, so waiting for this member's next round would only add latency.
        self.local_read_index().await.map_err(ReadError::NoLeader)
    }

    pub(crate) async fn read_index(&self, deadline: Instant) -> Result<u64, ReadError> {
        if let Some(reason) = self.stall_error() {
            return Err(ReadError::Refused(reason));
        }
        let (waiter, index_rx) = oneshot::channel();
        let queued = self.inner.read_queue.waiters.try_send(waiter);
        queued.map_err(|_| ReadError::Refused("too many reads are waiting".into()))?;
        match timeout_at(deadline, index_rx).await {
            Ok(Ok(index)) => index,
            Ok(Err(_)) => Err(ReadError::Refused("this member is shutting down".into())),
            Err(_) => Err(ReadError::NoLeader("no leader confirmed the read in time".into())),
        }
    }

    /// Serves queued readers until this member shuts down.
    pub(crate) async fn serve_reads(self, queue: mpsc::Receiver<Waiter>) {
        let client = ReadIndexClient::default();
        tokio::select! {
            () = self.inner.cancel.cancelled() => {}
            () = batch_reads(queue, || self.run_round(&client)) => {}
        }
    }

    async fn run_round(&self, client: &ReadIndexClient) -> Result<u64, ReadError> {
        let deadline = self.read_deadline(READ_TIMEOUT);
        let mut last_error = String::from("no leader is elected");
        while Instant::now() < deadline {
            let mut leadership = self.subscribe_leadership();
            let found = timeout_at(deadline, leadership.wait_for(Option::is_some)).await;
            let Some(leader) = found.ok().and_then(Result::ok).and_then(|leader| *leader) else {
                break;
            };
            let attempt = async {
                if leader == self.inner.id {
                    self.local_read_index().await
                } else {
                    self.remote_read_index(client, leader).await
                }
            };
            // A leader whose host has died never responds, and its successor can serve the read now.
            let replaced = async { leadership.wait_for(|new| new.is_some_and(|new| new != leader)).await.is_ok() };
            let result = tokio::select! {
                biased;
                result = timeout_at(self.read_deadline(ATTEMPT_TIMEOUT), attempt) => result,
                true = replaced => continue,
            };
            match result {
                Ok(Ok(index)) => return Ok(index),
                Ok(Err(error)) => last_error = error,
                Err(_) => "the leader did not confirm in time".clone_into(&mut last_error),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Err(ReadError::NoLeader(last_error))
    }

    async fn local_read_index(&self) -> Result<u64, String> {
        let confirmed = self.inner.raft.get_read_linearizer(ReadPolicy::ReadIndex).await;
        let linearizer = confirmed.map_err(|error| error.to_string())?;
        Ok(linearizer.read_log_id().index())
    }

    async fn remote_read_index(&self, client: &ReadIndexClient, leader: u64) -> Result<u64, String> {
        // A rejoining member may have forgotten a later vote. The metrics would not do: they trail the votes granted.
        let vote = match self.is_rejoining() {
            true => None,
            false => core_state::read(&self.inner.raft, |state| codec::encode_vote(state.vote_ref())).await,
        };
        let request = ReadIndexRequest { header: Some(self.peer_header(leader)), vote };
        client.request(&self.inner.peers, leader, request).await.map_err(|status| status.message().to_owned())
    }
}

/// What the leader knows at one instant after a follower's request has arrived.
struct LeaderState<'a> {
    id: u64,
    vote: Vote,
    committed: Option<LogId>,
    /// The voters: two sets during a membership change, and otherwise one.
    voter_sets: &'a [BTreeSet<u64>],
}

impl LeaderState<'_> {
    /// Returns the read index if the leader and `follower` alone confirm it.
    ///
    /// A later leader needs the vote of one of them, so none had been elected when the follower's readers arrived.
    fn index_confirmed_by(&self, follower: u64, follower_vote: Vote) -> Option<u64> {
        let is_majority = |voters: &BTreeSet<u64>| {
            voters.iter().filter(|voter| [self.id, follower].contains(voter)).count() > voters.len() / 2
        };
        let is_quorum = !self.voter_sets.is_empty() && self.voter_sets.iter().all(is_majority);
        let is_confirmed = is_quorum && follower_vote == self.vote && self.vote.leader_id.node_id == self.id;
        // Until it has committed an entry of its own, a leader does not know what its predecessors committed.
        let committed = self.committed.filter(|committed| committed.leader_id == self.vote.leader_id)?;
        is_confirmed.then_some(committed.index)
    }
}

/// Runs one round at a time. Readers that arrive during a round wait for the next one.
async fn batch_reads<F: Future<Output = Result<u64, ReadError>>>(
    mut queue: mpsc::Receiver<Waiter>,
    round: impl Fn() -> F,
) {
    let mut waiters = Vec::new();
    while queue.recv_many(&mut waiters, MAX_QUEUED_READERS).await > 0 {
        let result = round().await;
        if mutant::is_on(Mutant::LateRound) {
            tokio::time::sleep(RETRY_DELAY).await;
            let _ = timeout(Duration::ZERO, queue.recv_many(&mut waiters, MAX_QUEUED_READERS)).await;
        }
        for waiter in waiters.drain(..) {
            // The reader may have been cancelled; the others still need the result.
            let _ = waiter.send(result.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::internal::v1 as wire;
    use std::sync::atomic::{AtomicU64, Ordering};

    fn vote(term: u64, node_id: u64) -> Vote {
        codec::decode_vote(&wire::Vote { term, node_id, committed: true })
    }

    /// Returns the index that member 1, the leader of term 5, gives to member 2 without a heartbeat.
    fn index_for(voter_sets: &[&[u64]], committed_term: u64, follower_vote: Vote) -> Option<u64> {
        let voter_sets: Vec<BTreeSet<u64>> = voter_sets.iter().map(|voters| voters.iter().copied().collect()).collect();
        let committed = Some(codec::decode_log_id(&wire::LogId { term: committed_term, node_id: 1, index: 70 }));
        LeaderState { id: 1, vote: vote(5, 1), committed, voter_sets: &voter_sets }.index_confirmed_by(2, follower_vote)
    }

    #[test]
    fn follower_confirms_the_leader_only_if_the_two_are_a_quorum() {
        for voter_sets in [&[&[1, 2, 3][..]][..], &[&[1, 2]], &[&[1]], &[&[1, 2, 3], &[1, 2, 4]]] {
            assert_eq!(index_for(voter_sets, 5, vote(5, 1)), Some(70), "{voter_sets:?}");
        }
        for voter_sets in [&[&[1, 2, 3, 4][..]][..], &[&[1, 3, 4]], &[&[2, 3, 4]], &[&[1, 2, 3], &[1, 3, 4]], &[]] {
            assert_eq!(index_for(voter_sets, 5, vote(5, 1)), None, "{voter_sets:?}");
        }
    }

    #[test]
    fn follower_with_another_vote_does_not_confirm_the_leader() {
        for other in [vote(4, 1), vote(6, 1), vote(5, 3), vote(6, 2)] {
            assert_eq!(index_for(&[&[1, 2, 3]], 5, other), None, "{other}");
        }
    }

    #[test]
    fn new_leader_gives_no_index_before_its_first_commit() {
        assert_eq!(index_for(&[&[1, 2, 3]], 4, vote(5, 1)), None);
    }

    #[tokio::test(start_paused = true)]
    async fn reader_never_joins_round_in_progress() {
        let (queue_tx, queue) = mpsc::channel(16);
        let started_rounds = Arc::new(AtomicU64::new(0));
        let count = started_rounds.clone();
        // Each round returns its sequence number, which shows when it started relative to each reader.
        tokio::spawn(batch_reads(queue, move || {
            let number = count.fetch_add(1, Ordering::SeqCst) + 1;
            async move {
                tokio::time::sleep(Duration::from_millis(10)).await;
                Ok(number)
            }
        }));
        let mut readers = Vec::new();
        for pause in [0, 0, 3, 3, 3, 3, 9, 1, 0, 20, 5, 5] {
            tokio::time::sleep(Duration::from_millis(pause)).await;
            let (waiter, index_rx) = oneshot::channel();
            let started_before = started_rounds.load(Ordering::SeqCst);
            queue_tx.send(waiter).await.unwrap();
            readers.push((started_before, index_rx));
        }
        let mut readers_per_round = std::collections::BTreeMap::new();
        for (started_before, index_rx) in readers {
            let number = index_rx.await.unwrap().unwrap();
            assert!(number > started_before, "round {number} started before the reader arrived");
            *readers_per_round.entry(number).or_insert(0) += 1;
        }
        assert!(
            readers_per_round.values().any(|count| *count > 1),
            "queued readers should share a round: {readers_per_round:?}"
        );
    }
}
