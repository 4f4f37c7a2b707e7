//! Write proposals. They go to the local Raft node on the leader and are forwarded from other members. [`ProposeError`]
//! distinguishes a definite failure from an unknown outcome.
//!
//! Invariant: an entry is retried only if it was definitely not appended: it was never sent, or the receiver rejected
//! it. openraft returns `ForwardToLeader` before appending. An entry that was appended and then lost gives
//! `LogEntryDiscarded`, which is an unknown outcome.

use crate::raft::Consensus;
use crate::storage::raft_types::{Logged, TypeConfig};
use fairlead_proto::internal::v1::{Entry, Outcome};
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::trace;
use futures::{Stream, StreamExt as _};
use openraft::errors::{ClientWriteError, ForwardReason, RaftError};
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::Instrument as _;

/// Maximum number of proposals in flight on this member. Further proposals are rejected.
pub(crate) const MAX_PROPOSALS: usize = 4_096;
/// Total time allowed to find a leader, commit the entry and apply it on this member.
pub(crate) const DECIDED_WITHIN: Duration = Duration::from_secs(5);
const NO_QUORUM: &str = "no quorum confirmed the write within 5 s";
/// Initial and maximum delay between retries. The delay doubles each time, and a leader change cuts it short.
///
/// It starts small because a new leader rejects writes until a quorum has acknowledged it, which happens quickly and is
/// not signalled by a leader change.
const LOOK_AGAIN: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(50));

/// An entry's outcome and log index, or the reason why there is no outcome.
pub(crate) type Committed = Result<(Outcome, u64), ProposeError>;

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
        if trace::is_within() {
            // The log carries the trace to every member that applies the entry.
            span = tracing::info_span!(target: trace::TARGET, "raft.propose");
            entry.traceparent = trace::sampled(&span);
        }
        self.decide(entry.into()).instrument(span)
    }

    async fn decide(&self, logged: Logged) -> Result<Outcome, ProposeError> {
        let Ok(_permit) = self.inner.slots.try_acquire() else {
            let why = "too many requests: this server has reached its limit of in-flight writes";
            return Err(ProposeError::NotProposed(why.into()));
        };
        let until = Instant::now() + DECIDED_WITHIN;
        let mut refusal = String::from("no leader is elected");
        let mut leadership = self.subscribe_leadership();
        let (mut pause, longest) = LOOK_AGAIN;
        loop {
            let leader = timeout_at(until, leadership.wait_for(Option::is_some)).await;
            let Some(leader) = leader.ok().and_then(Result::ok).and_then(|leader| *leader) else {
                return Err(ProposeError::NotProposed(refusal));
            };
            let decided = timeout_at(until, self.propose_at(leader, logged.clone())).await;
            match decided {
                Ok(Err(ProposeError::NotProposed(why))) => refusal = why,
                Ok(Err(ProposeError::Unknown(why))) if mutant::is_on(Mutant::RetryAsNew) => refusal = why,
                Ok(decided) => return decided,
                Err(_) => {
                    let why = "the write was not confirmed within 5 s";
                    return Err(ProposeError::Unknown(why.into()));
                }
            }
            let _ = timeout(pause, leadership.changed()).await;
            pause = longest.min(2 * pause);
            if Instant::now() >= until || self.inner.cancel.is_cancelled() {
                return Err(ProposeError::NotProposed(refusal));
            }
        }
    }

    async fn propose_at(&self, leader: u64, logged: Logged) -> Result<Outcome, ProposeError> {
        if leader == self.inner.id {
            self.propose_here(logged).await
        } else {
            self.inner.forwarder.propose(leader, logged).await
        }
    }

    /// Proposes to the local Raft node without forwarding. On success, this member has applied the entry.
    async fn propose_here(&self, logged: Logged) -> Result<Outcome, ProposeError> {
        if !logged.is_known() {
            return Err(ProposeError::NotProposed("the entry has no command".into()));
        }
        let span = commit_span(&logged);
        let write = self.inner.raft.client_write(logged).instrument(span);
        match timeout(DECIDED_WITHIN, write).await {
            Ok(Ok(response)) => Ok(response.data),
            Ok(Err(RaftError::APIError(error))) => Err(undecided(&error)),
            Ok(Err(RaftError::Fatal(error))) => Err(ProposeError::Unknown(error.to_string())),
            Err(_) => Err(ProposeError::Unknown(NO_QUORUM.into())),
        }
    }

    /// Proposes forwarded entries to the local Raft node in order, and yields one result for each. The caller must have
    /// checked that every command is known.
    pub(crate) async fn propose_many_here(&self, entries: Vec<Logged>) -> impl Stream<Item = Committed> + use<> {
        let until = Instant::now() + DECIDED_WITHIN;
        let spans: Vec<_> = entries.iter().map(commit_span).collect();
        let written = self.inner.raft.client_write_many(entries).await;
        let results = written.map_err(|fatal| ProposeError::Unknown(fatal.to_string()));
        let results = results.map(|results| {
            results.map(|written| match written {
                Ok(Ok(done)) => Ok((done.response, done.log_id.index)),
                Ok(Err(error)) => Err(undecided(&error)),
                Err(fatal) => Err(ProposeError::Unknown(fatal.to_string())),
            })
        });
        in_order(spans, results, until)
    }
}

/// Yields one result per span, in order.
///
/// After a timeout or the end of `results`, all remaining results are unknown. A late result would otherwise be
/// attributed to the next entry, and openraft's stream panics if it is polled after its end.
fn in_order(
    spans: Vec<tracing::Span>,
    results: Result<impl Stream<Item = Committed> + Unpin, ProposeError>,
    until: Instant,
) -> impl Stream<Item = Committed> {
    futures::stream::unfold((spans.into_iter(), results), move |(mut spans, mut results)| async move {
        let span = spans.next()?;
        let why = match &mut results {
            Err(why) => why.clone(),
            Ok(stream) => match timeout_at(until, stream.next()).instrument(span).await {
                Ok(Some(committed)) => return Some((committed, (spans, results))),
                Ok(None) => ProposeError::Unknown("Raft stopped".into()),
                Err(_) => ProposeError::Unknown(NO_QUORUM.into()),
            },
        };
        Some((Err(why.clone()), (spans, Err(why))))
    })
}

/// Returns the span that covers an entry's replication and commit on the leader.
fn commit_span(logged: &Logged) -> tracing::Span {
    let parent = logged.traceparent();
    if parent.is_empty() || !trace::is_on() {
        return tracing::Span::none();
    }
    trace::child(tracing::info_span!(target: trace::TARGET, parent: None, "raft.commit"), &parent)
}

/// Classifies a write error. Only `ForwardToLeader` proves that the entry was not appended.
fn undecided(error: &ClientWriteError<TypeConfig>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) => {
            let reason = match forward.reason {
                ForwardReason::NotLeader => "this member is not the leader",
                ForwardReason::LeadershipTransfer => "leadership is being transferred to another member",
                ForwardReason::LeaseExpired => "no quorum has acknowledged the leader recently",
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

    fn outcome(index: u64) -> Committed {
        Ok((Outcome::default(), index))
    }

    #[tokio::test(start_paused = true)]
    async fn late_result_is_not_attributed_to_next_entry() {
        let (decide, results) = mpsc::unbounded_channel();
        let until = Instant::now() + DECIDED_WITHIN;
        let spans = vec![tracing::Span::none(); 3];
        let mut answers = Box::pin(in_order(spans, Ok(UnboundedReceiverStream::new(results)), until));
        decide.send(outcome(7)).unwrap();
        assert_eq!(answers.next().await, Some(outcome(7)));
        let unknown = Some(Err(ProposeError::Unknown(NO_QUORUM.into())));
        assert_eq!(answers.next().await, unknown);
        let _ignored = decide.send(outcome(8)); // The second entry's result, arriving too late.
        assert_eq!(answers.next().await, unknown);
        assert_eq!(answers.next().await, None);
    }

    #[tokio::test]
    async fn remaining_results_are_unknown_after_raft_stops() {
        // Like openraft's stream, this one panics if it is polled after its end.
        let ends = futures::stream::unfold(Some(1), |state| async move { Some((outcome(state?), None)) });
        let spans = vec![tracing::Span::none(); 4];
        let until = Instant::now() + DECIDED_WITHIN;
        let answers: Vec<_> = in_order(spans, Ok(Box::pin(ends)), until).collect().await;
        assert_eq!(answers[0], outcome(1));
        assert_eq!(answers[1..], vec![Err(ProposeError::Unknown("Raft stopped".into())); 3]);
    }
}
