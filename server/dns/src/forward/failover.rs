//! Asks the upstreams of a zone until one gives a usable answer, at the times that `order` sets.

use super::chain;
use super::health::Status;
use super::name_server::{Failure, NameServer};
use super::order::{self, Attempt, Next};
use super::question::{ForwardError, Origin, Outcome, Question, Resolved, Segment};
use super::routes::Routes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::Name;
use std::sync::Arc;
use std::time::Instant;

/// What the upstreams of a zone have to say about a question.
pub(super) struct Reply {
    pub outcome: Outcome,
    pub origin: Origin,
}

/// The answer that counts among those of several candidates.
struct Accepted {
    /// The position of the candidate that gave it.
    index: usize,
    segment: Segment,
}

/// The question at one candidate.
struct Asked {
    at: Instant,
    /// `None` while it has not ended.
    result: Option<Result<Segment, Failure>>,
}

/// Resolves `question` as far as the upstreams of its zone are responsible. The zone must have an upstream.
pub(super) async fn ask(routes: &Routes, question: &Question) -> Reply {
    let candidates = routes.candidates(&question.name);
    // Only upstreams that loop are left out.
    if candidates.is_empty() {
        return Reply { outcome: Err(ForwardError::Loop), origin: Origin::Preferred };
    }
    let deadline = Instant::now() + routes.limits.deadline(candidates.len());
    let mut result = ask_in_order(routes, &candidates, question, deadline).await;

    // As in systemd-resolved, one scope's records outweigh another's NXDOMAIN.
    if let Ok(accepted) = &mut result
        && accepted.segment.is_nxdomain()
    {
        let remaining = &candidates[accepted.index..];
        if let Some(found) = Box::pin(ask_later_scopes(routes, remaining, question)).await {
            accepted.segment = found;
        }
    }

    // A candidate that has just been given up on may need a health check.
    for server in &candidates {
        server.start_due_tests();
    }

    match result {
        Ok(Accepted { index, segment }) => {
            let origin = if index == 0 { Origin::Preferred } else { Origin::Substitute };
            Reply { outcome: Ok(segment), origin }
        }
        Err(failure) => Reply { outcome: outcome_of(failure), origin: Origin::Preferred },
    }
}

/// Returns the outcome of a question for which every upstream has failed.
fn outcome_of(failure: Failure) -> Outcome {
    match failure {
        Failure::Rejected => {
            let resolved = Resolved::from_code(ResponseCode::ServFail);
            Ok(Segment { resolved, next: None })
        }
        Failure::Looping => Err(ForwardError::Loop),
        Failure::Unreachable => Err(ForwardError::Unreachable),
    }
}

/// Asks the scopes of systemd-resolved that follow the one of the first candidate, which has denied the name. Returns
/// the first answer that does not deny it too.
async fn ask_later_scopes(routes: &Routes, candidates: &[Arc<NameServer>], question: &Question) -> Option<Segment> {
    // The denial must still reach the client in time.
    let deadline = Instant::now() + routes.limits.timeout / 2;

    // The scopes are asked at once, and the name servers within each in order.
    let scopes = candidates.chunk_by(|one, other| routes.scope_of(one) == routes.scope_of(other));
    let mut in_flight = FuturesUnordered::new();
    for scope in scopes.skip(1) {
        // A scope that is down would delay every denial.
        if scope.iter().any(|server| server.status() == Status::Up) {
            in_flight.push(ask_in_order(routes, scope, question, deadline));
        }
    }
    while let Ok(Some(result)) = tokio::time::timeout_at(deadline.into(), in_flight.next()).await {
        // A scope that fails leaves the denial standing.
        if let Ok(accepted) = result
            && !accepted.segment.is_nxdomain()
        {
            return Some(accepted.segment);
        }
    }
    None
}

/// Asks each candidate at most once, until an answer counts, all have failed, or the deadline has passed.
async fn ask_in_order(
    routes: &Routes,
    candidates: &[Arc<NameServer>],
    question: &Question,
    deadline: Instant,
) -> Result<Accepted, Failure> {
    let started = Instant::now();
    // One for each candidate so far. Most questions need only the first.
    let mut asked: Vec<Asked> = Vec::with_capacity(1);
    let mut in_flight = FuturesUnordered::new();
    loop {
        let now = Instant::now();
        let is_late = now >= deadline;
        let wake_at = match next_step(routes, candidates, &asked, started) {
            // An answer that is at hand is not lost to the deadline.
            Next::Accept(index, after) if now >= started + after => {
                // `order` accepts only a candidate that has answered.
                let result = asked.swap_remove(index).result;
                let segment = result.unwrap_or(Err(Failure::Unreachable))?;
                return Ok(Accepted { index, segment });
            }
            Next::Accept(_, after) => started + after,
            Next::GiveUp => break,
            Next::Ask(_) | Next::Wait if is_late => break,
            Next::Ask(after) if now >= started + after => {
                let index = asked.len();
                asked.push(Asked { at: now, result: None });
                in_flight.push(Box::pin(async move {
                    let result = ask_one(routes, &candidates[index], question).await;
                    (index, result)
                }));
                continue;
            }
            Next::Ask(after) => started + after,
            Next::Wait => deadline,
        };
        // A result and the end of the wait both lead to a new decision.
        if let Ok(Some((index, result))) = tokio::time::timeout_at(wake_at.into(), in_flight.next()).await {
            asked[index].result = Some(result);
        }
    }

    // The greatest failure is reported. A candidate that has not ended counts as unreachable, which is the least.
    let mut reported = Failure::Unreachable;
    for one in asked {
        if let Some(Err(failure)) = one.result {
            reported = reported.max(failure);
        }
    }
    Err(reported)
}

/// Lets `order` decide what to do about the candidates that were `asked`. Its times count from `started`.
fn next_step(routes: &Routes, candidates: &[Arc<NameServer>], asked: &[Asked], started: Instant) -> Next {
    let mut attempts = Vec::with_capacity(asked.len());
    for (one, server) in asked.iter().zip(candidates) {
        attempts.push(match &one.result {
            None => Attempt::Pending(one.at - started, server.liveness(one.at)),
            Some(Ok(segment)) => Attempt::Answered { is_nxdomain: segment.is_nxdomain() },
            Some(Err(_)) => Attempt::Failed,
        });
    }
    order::next(&attempts, candidates.len(), &routes.limits)
}

/// Asks one upstream, and reduces its response to the records that answer the question.
async fn ask_one(routes: &Routes, server: &Arc<NameServer>, question: &Question) -> Result<Segment, Failure> {
    let response = server.ask(question).await?;
    // An upstream is believed only about the names that would be sent to it.
    let is_trusted = |name: &Name| routes.zone_of(name) == Some(&server.zone);
    chain::extract(question, response, &is_trusted).ok_or(Failure::Rejected)
}
