//! Write proposals. They go to the local Raft node on the leader and are forwarded from other members. [`ProposeError`]
//! distinguishes a definite failure from an unknown outcome.
//!
//! Invariant: an entry is retried only if it was definitely not appended: it was never sent, or the receiver rejected
//! it. openraft returns `ForwardToLeader` before appending. An entry that was appended and then lost gives
//! `LogEntryDiscarded`, which is an unknown outcome.

use crate::raft::Consensus;
use crate::raft::peers::rate::transfer_allowance;
use crate::raft::writes::backlog::{SMALL_WRITE_BYTES, Ticket};
use crate::runtime::detached::Detached;
use crate::storage::raft_types::{EncodedEntry, TypeConfig};
use fairlead_proto::internal::v1::{Entry, Outcome};
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::trace;
use futures::{Stream, StreamExt as _};
use openraft::errors::{ClientWriteError, ForwardReason, RaftError};
use openraft::raft::WriteOption;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::Instrument as _;

/// Maximum number of proposals in flight on this member. Further proposals are rejected.
pub(crate) const MAX_PROPOSALS: usize = 4_096;
/// Total time allowed to find a leader, commit the entry and apply it on this member. A large entry gets more.
pub(crate) const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
const NO_QUORUM: &str = "no quorum confirmed the write in time";
const BUSY: &str = "too many requests: earlier writes are still being sent to the other servers";
const LEASE_EXPIRED: &str = "no quorum has acknowledged the leader recently";
const LINK_BLOCKED: &str = "this server's link to the leader does not carry large packets; try another server";
/// An entry of this size fits in one packet on any link, with its headers.
const SINGLE_PACKET_BYTES: usize = 1_000;
/// Initial and maximum delay between retries. The delay doubles each time, and a leader change cuts it short.
///
/// It starts small because a new leader rejects writes until a quorum has acknowledged it, which happens quickly and is
/// not signalled by a leader change.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(50));

/// An entry's outcome and log index, or the reason why there is no outcome.
pub(crate) type CommitResult = Result<(Outcome, u64), ProposeError>;

/// Error returned when a proposal produces no outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The entry was definitely not proposed, so a retry is safe.
    #[error("not proposed: {0}")]
    NotProposed(String),
    /// The entry may have been executed, or may still be.
    #[error("outcome unknown: {0}")]
    Unknown(String),
}

impl Consensus {
    /// Proposes an entry and waits until this member has applied it, so that the caller reads its own write.
    ///
    /// A follower that lags by more than a second returns the outcome before applying the entry.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn propose(&self, mut entry: Entry) -> impl Future<Output = Result<Outcome, ProposeError>> + Send {
        let mut span = tracing::Span::none();
        if trace::is_in_traced_call() {
            // The log carries the trace to every member that applies the entry.
            span = tracing::info_span!(target: trace::TARGET, "raft.propose");
            entry.traceparent = trace::sampled_context(&span);
        }
        if self.inner.published.borrow().snapshot.state.is_history_pending() {
            entry.history_seed = rand::random();
        }
        self.propose_with_retry(entry.into()).instrument(span)
    }

    async fn propose_with_retry(&self, entry: EncodedEntry) -> Result<Outcome, ProposeError> {
        let Ok(_permit) = self.inner.proposal_permits.try_acquire() else {
            let reason = "too many requests: this server has reached its limit of in-flight writes";
            return Err(ProposeError::NotProposed(reason.into()));
        };
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        let mut last_rejection = String::from("no leader is elected");
        let mut leadership = self.subscribe_leadership();
        let (mut backoff, max_backoff) = RETRY_BACKOFF;
        loop {
            self.check_disk()?;
            let leader = timeout_at(deadline, leadership.wait_for(Option::is_some)).await;
            let Some(leader) = leader.ok().and_then(Result::ok).and_then(|leader| *leader) else {
                return Err(ProposeError::NotProposed(last_rejection));
            };
            // It would not arrive, and would hold up the smaller writes behind it.
            if entry.encoded().len() > SINGLE_PACKET_BYTES && self.is_leader_link_blocked() {
                return Err(ProposeError::NotProposed(LINK_BLOCKED.into()));
            }
            match self.propose_at(leader, entry.clone(), deadline).await {
                Err(ProposeError::NotProposed(reason)) => last_rejection = reason,
                Err(ProposeError::Unknown(reason)) if mutant::is_on(Mutant::RetryAsNew) => last_rejection = reason,
                result => return result,
            }
            let _ = timeout(backoff, leadership.changed()).await;
            backoff = max_backoff.min(2 * backoff);
            if Instant::now() >= deadline || self.inner.cancel.is_cancelled() {
                return Err(ProposeError::NotProposed(last_rejection));
            }
        }
    }

    async fn propose_at(&self, leader: u64, entry: EncodedEntry, deadline: Instant) -> Result<Outcome, ProposeError> {
        if leader == self.inner.id {
            return self.propose_locally(entry, deadline).await.map(|(outcome, _)| outcome);
        }
        let bytes = entry.encoded().len();
        // Large writes wait here, because the leader could refuse them only after they have crossed the link.
        let ticket = if bytes > SMALL_WRITE_BYTES { Some(self.admit(&entry, deadline).await?) } else { None };
        if let Some((outcome, _)) = self.earlier_outcome(&entry) {
            return Ok(outcome);
        }
        let replaced = async {
            let _ = self.subscribe_leadership().wait_for(|new| new.is_some_and(|new| new != leader)).await;
            // A leader that has handed over still responds. One that has died must not hold up later writes.
            tokio::time::sleep(self.timing().rpc_timeout()).await;
        };
        let unknown = |reason: &str| Err(ProposeError::Unknown(reason.into()));
        let outcome = tokio::select! {
            biased;
            outcome = self.inner.forwarder.propose(leader, entry) => outcome?,
            () = replaced => return unknown("the leader was replaced before it confirmed the write"),
            () = tokio::time::sleep_until(deadline + forwarding_allowance(bytes)) => return unknown(NO_QUORUM),
        };
        if let Some(ticket) = ticket {
            ticket.committed();
        }
        Ok(outcome)
    }

    async fn admit(&self, entry: &EncodedEntry, deadline: Instant) -> Result<Ticket, ProposeError> {
        let (backlog, bytes, request) = (&self.inner.backlog, entry.encoded().len(), entry.request());
        if let Some(ticket) = backlog.try_admit(bytes, request.as_ref()) {
            return Ok(ticket);
        }
        let admitted = timeout_at(deadline, backlog.admit(bytes, request.as_ref())).await;
        admitted.map_err(|_| match backlog.is_unfinished(request.as_ref()) {
            true => ProposeError::Unknown("an earlier attempt of this write is still being replicated".into()),
            false => ProposeError::NotProposed(BUSY.into()),
        })
    }

    /// Returns the outcome of an earlier attempt of the entry's request, and an index by which that was applied.
    fn earlier_outcome(&self, entry: &EncodedEntry) -> Option<(Outcome, u64)> {
        let (client, sequence) = entry.request().filter(|_| !mutant::is_on(Mutant::NoDedupe))?;
        let published = self.inner.published.borrow().clone();
        Some((published.snapshot.state.repeated_outcome(&client, sequence)?, published.index))
    }

    fn check_disk(&self) -> Result<(), ProposeError> {
        self.stall_error().map_or(Ok(()), |reason| Err(ProposeError::NotProposed(reason)))
    }

    /// Refuses a write on a leader that is cut off or stalled, so that it can safely be retried elsewhere.
    fn check_quorum(&self) -> Result<(), ProposeError> {
        self.check_disk()?;
        let is_lost = self.inner.failover.quorum_lost.load(Ordering::Relaxed)
            || self.inner.peers.is_stepping_down.load(Ordering::Relaxed);
        if is_lost { Err(ProposeError::NotProposed(LEASE_EXPIRED.into())) } else { Ok(()) }
    }

    /// Proposes to the local Raft node without forwarding. On success, this member has applied the entry.
    pub(in crate::raft) async fn propose_locally(&self, entry: EncodedEntry, deadline: Instant) -> CommitResult {
        if !entry.has_known_command() {
            return Err(ProposeError::NotProposed("the entry has no command".into()));
        }
        self.check_quorum()?;
        let ticket = self.admit(&entry, deadline).await?;
        if let Some(earlier) = self.earlier_outcome(&entry) {
            return Ok(earlier);
        }
        let deadline = deadline + transfer_allowance(entry.encoded().len());
        let (raft, span) = (self.inner.raft.clone(), commit_span(&entry));
        // The entry stays in the log if its client leaves, so the ticket must stay too.
        let write = Detached::new(async move {
            let response = raft.client_write(entry).await.map_err(|error| match error {
                RaftError::APIError(error) => to_propose_error(&error),
                RaftError::Fatal(error) => ProposeError::Unknown(error.to_string()),
            })?;
            ticket.committed();
            Ok((response.data, response.log_id.index))
        });
        timeout_at(deadline, write).instrument(span).await.map_err(|_| ProposeError::Unknown(NO_QUORUM.into()))?
    }

    /// Returns a ticket for a forwarded entry that need not wait, and is no retry of one that was applied.
    pub(in crate::raft) fn admit_at_once(&self, entry: &EncodedEntry) -> Option<Ticket> {
        let bytes = Some(entry.encoded().len()).filter(|bytes| *bytes <= SMALL_WRITE_BYTES)?;
        let ticket = self.inner.backlog.try_admit(bytes, entry.request().as_ref())?;
        self.earlier_outcome(entry).is_none().then_some(ticket)
    }

    /// Proposes forwarded entries to the local Raft node in order, and yields one result for each. The caller must have
    /// checked that every command is known.
    pub(in crate::raft) async fn propose_batch_locally(
        &self,
        entries: Vec<EncodedEntry>,
        tickets: Vec<Ticket>,
    ) -> impl Stream<Item = CommitResult> + use<> {
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        let spans: Vec<_> = entries.iter().map(commit_span).collect();
        let results = match self.check_quorum() {
            Ok(()) => {
                let written = self.inner.raft.client_write_many(entries, WriteOption::default()).await;
                written.map_err(|fatal| ProposeError::Unknown(fatal.to_string()))
            }
            Err(error) => Err(error),
        };
        let results = results.map(|mut results| {
            let (sender, receiver) = futures::channel::mpsc::unbounded();
            // This outlasts the deadline, so that each ticket lasts for as long as its entry is in the log.
            tokio::spawn(async move {
                for ticket in tickets {
                    let Some(written) = results.next().await else { return };
                    let result = match written {
                        Ok(Ok(response)) => Ok((response.response, response.log_id.index)),
                        Ok(Err(error)) => Err(to_propose_error(&error)),
                        Err(fatal) => Err(ProposeError::Unknown(fatal.to_string())),
                    };
                    if result.is_ok() {
                        ticket.committed();
                    }
                    let _ = sender.unbounded_send(result);
                }
            });
            receiver
        });
        ordered_results(spans, results, deadline)
    }
}

/// Returns the additional time for an entry that crosses one link to the leader, and another from there.
pub(in crate::raft) fn forwarding_allowance(bytes: usize) -> Duration {
    2 * transfer_allowance(bytes)
}

/// Yields one result per span, in order.
///
/// After a timeout or the end of `results`, all remaining results are unknown. A late result would otherwise be
/// attributed to the next entry, and openraft's stream panics if it is polled after its end.
fn ordered_results(
    spans: Vec<tracing::Span>,
    results: Result<impl Stream<Item = CommitResult> + Unpin, ProposeError>,
    deadline: Instant,
) -> impl Stream<Item = CommitResult> {
    futures::stream::unfold((spans.into_iter(), results), move |(mut spans, mut results)| async move {
        let span = spans.next()?;
        let error = match &mut results {
            Err(error) => error.clone(),
            Ok(stream) => match timeout_at(deadline, stream.next()).instrument(span).await {
                Ok(Some(committed)) => return Some((committed, (spans, results))),
                Ok(None) => ProposeError::Unknown("Raft stopped".into()),
                Err(_) => ProposeError::Unknown(NO_QUORUM.into()),
            },
        };
        Some((Err(error.clone()), (spans, Err(error))))
    })
}

/// Returns the span that covers an entry's replication and commit on the leader.
fn commit_span(entry: &EncodedEntry) -> tracing::Span {
    let parent = entry.traceparent();
    if parent.is_empty() || !trace::is_enabled() {
        return tracing::Span::none();
    }
    trace::with_remote_parent(tracing::info_span!(target: trace::TARGET, parent: None, "raft.commit"), &parent)
}

/// Classifies a write error. Only `ForwardToLeader` proves that the entry was not appended.
fn to_propose_error(error: &ClientWriteError<TypeConfig>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) => {
            let reason = match forward.reason {
                ForwardReason::NotLeader => "this member is not the leader",
                ForwardReason::LeadershipTransfer => "leadership is being transferred to another member",
                ForwardReason::LeaseExpired => LEASE_EXPIRED,
            };
            ProposeError::NotProposed(reason.into())
        }
        other => ProposeError::Unknown(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    fn outcome(index: u64) -> CommitResult {
        Ok((Outcome::default(), index))
    }

    #[tokio::test(start_paused = true)]
    async fn late_result_is_not_attributed_to_next_entry() {
        let (result_tx, results) = mpsc::unbounded_channel();
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        let spans = vec![tracing::Span::none(); 3];
        let mut ordered = Box::pin(ordered_results(spans, Ok(UnboundedReceiverStream::new(results)), deadline));
        result_tx.send(outcome(7)).unwrap();
        assert_eq!(ordered.next().await, Some(outcome(7)));
        let unknown = Some(Err(ProposeError::Unknown(NO_QUORUM.into())));
        assert_eq!(ordered.next().await, unknown);
        let _ignored = result_tx.send(outcome(8)); // The second entry's result, arriving too late.
        assert_eq!(ordered.next().await, unknown);
        assert_eq!(ordered.next().await, None);
    }

    #[tokio::test]
    async fn remaining_results_are_unknown_after_raft_stops() {
        // Like openraft's stream, this one panics if it is polled after its end.
        let single_result = futures::stream::unfold(Some(1), |state| async move { Some((outcome(state?), None)) });
        let spans = vec![tracing::Span::none(); 4];
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        let ordered: Vec<_> = ordered_results(spans, Ok(Box::pin(single_result)), deadline).collect().await;
        assert_eq!(ordered[0], outcome(1));
        assert_eq!(ordered[1..], vec![Err(ProposeError::Unknown("Raft stopped".into())); 3]);
    }
}
