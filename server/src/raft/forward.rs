//! Write forwarding. One stream carries all of a follower's proposals to the leader in batches and returns their
//! outcomes.
//!
//! Invariant: a proposal counts as sent once the request body has dequeued it. Before that it was definitely not
//! proposed; after that only a response can establish its outcome. Each caller gets exactly one reply, even if the
//! stream breaks. A committed proposal is acknowledged once this member has applied it, so that the caller reads its
//! own write, unless [`LOCAL_APPLY_TIMEOUT`] expires first.

use crate::pki::Identity;
use crate::raft::peers::{Peers, never_sent};
use crate::raft::propose::DECIDED_WITHIN;
use crate::raft::service::PeerService;
use crate::raft::{Consensus, ProposeError};
use crate::storage::Published;
use crate::storage::raft_types::Logged;
use fairlead_proto::internal::v1::{
    Decision, ForwardRequest, ForwardResponse, Outcome, PeerHeader, Proposal, peer_client::PeerClient,
};
use futures::{FutureExt as _, Stream, StreamExt as _};
use prost::Message as _;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

/// Maximum number of proposals waiting to be sent.
const QUEUE: usize = 1_024;
/// Maximum number of proposals in one request.
const MOST: usize = 512;
/// Soft limit on the bytes of proposals or outcomes in one message.
const BYTES: usize = 1024 * 1024;
/// Maximum number of responses waiting to be sent on one stream.
const ANSWERS: usize = 64;
/// How long a committed write waits to be applied on this member. After that it is acknowledged anyway, and the caller
/// must read at the outcome's revision to see it.
const LAG: Duration = Duration::from_secs(1);
/// How often to check for overdue local applies and for a stalled stream.
const LOOK: Duration = Duration::from_millis(500);

/// The outcome of a proposal, or the reason why there is none.
type Decided = Result<Outcome, ProposeError>;
type Reply = oneshot::Sender<Decided>;

/// A proposal waiting to be sent.
struct Waiting {
    logged: Logged,
    reply: Reply,
}

/// Forwards proposals to the leader. The stream opens on first use and reopens after a failure or a leader change.
pub(crate) struct Forwarder {
    peers: Arc<Peers>,
    published: watch::Receiver<Published>,
    line: Mutex<Option<(u64, mpsc::Sender<Waiting>)>>,
}

impl Forwarder {
    pub(crate) fn new(peers: Arc<Peers>, published: watch::Receiver<Published>) -> Self {
        Self { peers, published, line: Mutex::default() }
    }

    /// Forwards a proposal to `leader` and waits for its outcome.
    pub(crate) async fn propose(&self, leader: u64, logged: Logged) -> Decided {
        let broke = || ProposeError::NotProposed("the connection to the leader broke before the write was sent".into());
        let (reply, decided) = oneshot::channel();
        let queue = self.queue(leader)?;
        queue.send(Waiting { logged, reply }).await.map_err(|_| broke())?;
        // A sent proposal always gets a reply, so a dropped sender means that it was never sent.
        decided.await.map_err(|_| broke())?
    }

    /// Returns the proposal queue of the stream to `leader`, opening the stream if necessary.
    fn queue(&self, leader: u64) -> Result<mpsc::Sender<Waiting>, ProposeError> {
        let mut line = self.line.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((to, queue)) = &*line
            && *to == leader
            && !queue.is_closed()
        {
            return Ok(queue.clone());
        }
        let unknown =
            || ProposeError::NotProposed(format!("the address of leader {leader} is not known to this member yet"));
        let client = self.peers.client(leader).ok_or_else(unknown)?;
        let (queue, waiting) = mpsc::channel(QUEUE);
        let body = Body { waiting, sent: Arc::default(), header: self.peers.header(leader) };
        tokio::spawn(run(client, body, self.published.clone()));
        *line = Some((leader, queue.clone()));
        Ok(queue)
    }
}

/// Proposals that were sent and await a response, keyed by their ID within the stream.
#[derive(Default)]
struct Sent(Mutex<State>);

#[derive(Default)]
struct State {
    closed: bool,
    next: u64,
    replies: BTreeMap<u64, (Instant, Reply)>,
}

impl Sent {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails every in-flight proposal and prevents more from being sent.
    fn close(&self, why: impl Fn() -> ProposeError) {
        let mut state = self.lock();
        state.closed = true;
        for (_, reply) in std::mem::take(&mut state.replies).into_values() {
            let _ = reply.send(Err(why()));
        }
    }

    /// Returns whether the oldest proposal has waited longer than the leader can take to respond.
    fn is_stalled(&self) -> bool {
        let oldest = self.lock().replies.first_key_value().map(|(_, (at, _))| *at);
        oldest.is_some_and(|at| at.elapsed() > DECIDED_WITHIN + LAG)
    }
}

/// Fails the remaining proposals with an unknown outcome. They may have been executed, so their callers must not treat
/// them as unsent.
impl Drop for Sent {
    fn drop(&mut self) {
        self.close(|| ProposeError::Unknown("the stream to the leader was closed".into()));
    }
}

/// The stream's request body, which batches queued proposals.
struct Body {
    waiting: mpsc::Receiver<Waiting>,
    sent: Arc<Sent>,
    header: PeerHeader,
}

impl Body {
    async fn next(mut self) -> Option<(ForwardRequest, Self)> {
        loop {
            let mut taken = vec![self.waiting.recv().await?];
            let mut bytes = 0;
            while bytes < BYTES
                && taken.len() < MOST
                && let Ok(next) = self.waiting.try_recv()
            {
                bytes += next.logged.encoded().len();
                taken.push(next);
            }
            let proposals = self.take(taken)?;
            if !proposals.is_empty() {
                return Some((ForwardRequest { header: Some(self.header.clone()), proposals }, self));
            }
        }
    }

    /// Registers a batch as in flight, skipping cancelled proposals. Returns `None` if the stream has closed.
    fn take(&self, taken: Vec<Waiting>) -> Option<Vec<Proposal>> {
        let mut state = self.sent.lock();
        if state.closed {
            return None; // Dropping the batch reports it to its callers as not proposed.
        }
        let now = Instant::now();
        let wanted = taken.into_iter().filter(|one| !one.reply.is_closed());
        let proposals = wanted.map(|one| {
            state.next += 1;
            let id = state.next;
            state.replies.insert(id, (now, one.reply));
            Proposal { id, entry: one.logged.encoded().clone() }
        });
        Some(proposals.collect())
    }
}

/// Drives one forwarding stream until it ends, then fails the proposals still in flight.
async fn run(mut client: PeerClient<Channel>, body: Body, published: watch::Receiver<Published>) {
    let sent = body.sent.clone();
    match client.forward(futures::stream::unfold(body, Body::next)).await {
        Ok(answers) => {
            let mut line = Line { sent: sent.clone(), published, decided: BTreeMap::new() };
            let why = line.receive(answers.into_inner()).await;
            sent.close(|| ProposeError::Unknown(format!("the leader did not respond: {why}")));
        }
        Err(status) if never_sent(&status) => {
            sent.close(|| ProposeError::NotProposed(format!("the leader is unreachable: {}", status.message())))
        }
        Err(status) => {
            sent.close(|| ProposeError::Unknown(format!("the leader did not respond: {}", status.message())));
        }
    }
}

/// Reads the leader's responses and replies to the callers.
struct Line {
    sent: Arc<Sent>,
    published: watch::Receiver<Published>,
    /// Committed proposals that this member has not applied yet, keyed by log index and proposal ID.
    decided: BTreeMap<(u64, u64), (Instant, Outcome, Reply)>,
}

/// Replies to every committed proposal, even if this member has not applied it yet.
impl Drop for Line {
    fn drop(&mut self) {
        self.release(Some(Duration::ZERO));
    }
}

impl Line {
    /// Dispatches responses until the stream ends, and returns the reason why it ended.
    async fn receive(&mut self, mut answers: Streaming<ForwardResponse>) -> String {
        let mut look = tokio::time::interval(LOOK);
        look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                answer = answers.message() => match answer {
                    Ok(Some(answer)) => answer.decisions.into_iter().for_each(|decision| self.hear(decision)),
                    Ok(None) => return "the stream was closed".into(),
                    Err(status) => return status.message().to_owned(),
                },
                changed = self.published.changed(), if !self.decided.is_empty() => {
                    if changed.is_err() {
                        return "this member is shutting down".into();
                    }
                    self.release(None);
                }
                _ = look.tick() => {
                    self.release(Some(LAG));
                    if self.sent.is_stalled() {
                        return "the request timed out".into();
                    }
                }
            }
        }
    }

    fn hear(&mut self, decision: Decision) {
        let Some((_, reply)) = self.sent.lock().replies.remove(&decision.id) else {
            return; // The proposal already has a reply, or its ID is unknown.
        };
        let (id, index) = (decision.id, decision.index);
        match decided(decision) {
            Ok(outcome) if self.published.borrow().index < index => {
                self.decided.insert((index, id), (Instant::now(), outcome, reply));
            }
            answer => drop(reply.send(answer)),
        }
    }

    /// Replies to the proposals that this member has applied, and to those that have waited at least `max_wait`.
    fn release(&mut self, late: Option<Duration>) {
        let applied = self.published.borrow_and_update().index;
        let mut behind = 0_u64;
        while let Some(first) = self.decided.first_entry() {
            if first.key().0 > applied {
                if late.is_none_or(|late| first.get().0.elapsed() < late) {
                    break;
                }
                behind += 1;
            }
            let (_, outcome, reply) = first.remove();
            let _ = reply.send(Ok(outcome));
        }
        if behind > 0 {
            tracing::warn!(
                writes = behind,
                applied,
                "acknowledged writes that this lagging member has not applied yet"
            );
        }
    }
}

fn decided(decision: Decision) -> Decided {
    match decision.outcome {
        Some(outcome) => Ok(outcome),
        None if !decision.not_proposed.is_empty() => Err(ProposeError::NotProposed(decision.not_proposed)),
        None => Err(ProposeError::Unknown(decision.unknown)),
    }
}

fn decision(id: u64, decided: Result<(Outcome, u64), ProposeError>) -> Decision {
    let none = Decision { id, ..Decision::default() };
    match decided {
        Ok((outcome, index)) => Decision { outcome: Some(outcome), index, ..none },
        Err(ProposeError::NotProposed(why)) => Decision { not_proposed: why, ..none },
        Err(ProposeError::Unknown(why)) => Decision { unknown: why, ..none },
    }
}

/// Serves a forwarding stream on the leader: proposes each entry and streams back the decisions.
pub(crate) fn answer(
    service: &PeerService,
    (who, requests): (Identity, Streaming<ForwardRequest>),
) -> impl Stream<Item = Result<ForwardResponse, Status>> + use<> {
    let (to, answers) = mpsc::channel(ANSWERS);
    tokio::spawn(take(service.clone(), (who, requests), to));
    tokio_stream::wrappers::ReceiverStream::new(answers)
}

type Answers = mpsc::Sender<Result<ForwardResponse, Status>>;

async fn take(service: PeerService, (who, mut requests): (Identity, Streaming<ForwardRequest>), to: Answers) {
    while let Ok(Some(request)) = requests.message().await {
        // Report rejections as decisions. A gRPC error would leave the follower unsure whether anything was proposed.
        let consensus = service.check(&who, request.header.as_ref()).and_then(|()| service.consensus().cloned());
        let (decisions, entries) = sort_out(request.proposals, consensus.as_ref().err());
        if !decisions.is_empty() && to.send(Ok(ForwardResponse { decisions })).await.is_err() {
            return;
        }
        if let (Ok(consensus), false) = (consensus, entries.0.is_empty()) {
            propose(&consensus, entries, &to).await;
        }
    }
}

/// Proposal IDs and their entries, in matching order.
type Entries = (Vec<u64>, Vec<Logged>);

/// Splits proposals into immediate rejections and entries to propose. If `rejection` is set, all are rejected.
fn sort_out(proposals: Vec<Proposal>, refused: Option<&Status>) -> (Vec<Decision>, Entries) {
    let (mut decisions, mut ids, mut entries) = (Vec::new(), Vec::new(), Vec::new());
    for proposal in proposals {
        let entry = match (refused, Logged::decode(&proposal.entry)) {
            (Some(why), _) => Err(why.message().to_owned()),
            (None, Ok(entry)) if entry.is_known() => Ok(entry),
            (None, Ok(_)) => {
                Err("the leader does not support this command; it may be running an older version".to_owned())
            }
            (None, Err(error)) => Err(format!("failed to decode the entry: {error}")),
        };
        match entry {
            Ok(entry) => {
                ids.push(proposal.id);
                entries.push(entry);
            }
            Err(why) => decisions.push(decision(proposal.id, Err(ProposeError::NotProposed(why)))),
        }
    }
    (decisions, (ids, entries))
}

/// Proposes a batch in stream order and spawns a task that sends the decisions.
async fn propose(consensus: &Consensus, (ids, entries): Entries, to: &Answers) {
    let results = consensus.propose_many_here(entries).await;
    // Zipping keeps each ID with its result, even when a poll below finds no result ready.
    let mut decisions =
        Box::pin(futures::stream::iter(ids).zip(results).map(|(id, result)| decision(id, result)).fuse());
    let to = to.clone();
    tokio::spawn(async move {
        while let Some(first) = decisions.next().await {
            let mut bytes = first.encoded_len();
            let mut together = vec![first];
            // Add decisions that are already available to the same response.
            while bytes < BYTES
                && let Some(Some(next)) = decisions.next().now_or_never()
            {
                bytes += next.encoded_len();
                together.push(next);
            }
            if to.send(Ok(ForwardResponse { decisions: together })).await.is_err() {
                return;
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::internal::v1::Entry;

    #[tokio::test]
    async fn drop_fails_in_flight_as_unknown_and_acknowledges_committed() {
        let (_queue, waiting) = mpsc::channel(1);
        let body = Body { waiting, sent: Arc::default(), header: PeerHeader::default() };
        let propose = || {
            let (reply, decided) = oneshot::channel();
            (Waiting { logged: Logged::from(Entry::default()), reply }, decided)
        };
        let (sent, forgotten) = propose();
        let (known, decided) = propose();
        assert_eq!(body.take(vec![sent, known]).unwrap().len(), 2);
        let nothing = Published { snapshot: Arc::default(), index: 0, digests: Arc::default() };
        let published = watch::channel(nothing).1;
        let mut line = Line { sent: body.sent.clone(), published, decided: BTreeMap::new() };
        let outcome = Outcome { revision: 7, ..Outcome::default() };
        line.hear(Decision { id: 2, index: 9, outcome: Some(outcome), ..Decision::default() });
        // Simulate a panic: both halves are dropped without being closed.
        drop((line, body));
        assert!(matches!(forgotten.await, Ok(Err(ProposeError::Unknown(_)))));
        assert_eq!(decided.await.unwrap().unwrap().revision, 7);
    }
}
