//! Asks the upstreams of a zone until one gives a usable answer, at the times that `order` sets.

use super::chain;
use super::health::Status;
use super::name_server::{Failure, NameServer};
use super::order::{self, Attempt, Next};
use super::question::{ForwardError, Outcome, Question, Resolved, Segment};
use super::routes::Routes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::Name;
use std::sync::Arc;
use std::time::Instant;

/// Resolves `question` as far as the upstreams of its zone are responsible. Also returns whether the answer is a
/// substitute for that of an earlier upstream.
pub(super) async fn ask(routes: &Routes, question: &Question) -> (Outcome, bool) {
    let candidates = routes.candidates(&question.name);
    if candidates.is_empty() {
        return (Err(ForwardError::Loop), false);
    }
    let deadline = Instant::now() + routes.limits.deadline(candidates.len());
    let mut result = ask_in_order(routes, &candidates, question, deadline).await;
    if let Ok((index, segment)) = &mut result
        && segment.is_nxdomain()
        && let Some(found) = Box::pin(ask_later_scopes(routes, &candidates[*index..], question)).await
    {
        *segment = found;
    }
    for server in &candidates {
        server.start_due_tests();
    }
    let outcome = match result {
        Ok((index, segment)) => return (Ok(segment), index > 0),
        Err(Failure::Rejected) => Ok(Segment { resolved: Resolved::from_code(ResponseCode::ServFail), next: None }),
        Err(Failure::Looping) => Err(ForwardError::Loop),
        Err(Failure::Unreachable) => Err(ForwardError::Unreachable),
    };
    (outcome, false)
}

/// Asks the scopes of systemd-resolved that follow the one of the first candidate, which has denied the name.
async fn ask_later_scopes(routes: &Routes, candidates: &[Arc<NameServer>], question: &Question) -> Option<Segment> {
    let scopes = candidates.chunk_by(|one, other| routes.scope_of(one) == routes.scope_of(other)).skip(1);
    let working = scopes.filter(|scope| scope.iter().any(|server| server.status() == Status::Up));
    // The denial must still reach the client in time.
    let deadline = Instant::now() + routes.limits.timeout / 2;
    let mut asked: FuturesUnordered<_> = working.map(|scope| ask_in_order(routes, scope, question, deadline)).collect();
    while let Ok(Some(result)) = tokio::time::timeout_at(deadline.into(), asked.next()).await {
        if let Some((_, segment)) = result.ok().filter(|(_, segment)| !segment.is_nxdomain()) {
            return Some(segment);
        }
    }
    None
}

/// Asks each candidate at most once. Returns an answer with the index of the one that gave it.
async fn ask_in_order(
    routes: &Routes,
    candidates: &[Arc<NameServer>],
    question: &Question,
    deadline: Instant,
) -> Result<(usize, Segment), Failure> {
    let started = Instant::now();
    let mut asked: Vec<(Instant, Option<Result<Segment, Failure>>)> = Vec::with_capacity(1);
    let mut in_flight = FuturesUnordered::new();
    loop {
        let attempts = asked.iter().zip(candidates).map(|((asked_at, result), server)| match result {
            None => Attempt::Pending(*asked_at - started, server.liveness(*asked_at)),
            Some(Ok(segment)) => Attempt::Answered { is_nxdomain: segment.is_nxdomain() },
            Some(Err(_)) => Attempt::Failed,
        });
        let now = Instant::now();
        let wake_at = match order::next(&attempts.collect::<Vec<_>>(), candidates.len(), &routes.limits) {
            Next::Accept(index, at) if started + at <= now => {
                return asked.swap_remove(index).1.unwrap_or(Err(Failure::Unreachable)).map(|found| (index, found));
            }
            Next::GiveUp => break,
            Next::Ask(_) | Next::Wait if deadline <= now => break,
            Next::Ask(at) if started + at <= now => {
                let index = asked.len();
                asked.push((now, None));
                in_flight.push(Box::pin(async move { (index, attempt(routes, &candidates[index], question).await) }));
                continue;
            }
            Next::Accept(_, at) | Next::Ask(at) => started + at,
            Next::Wait => deadline,
        };
        if let Ok(Some((index, result))) = tokio::time::timeout_at(wake_at.into(), in_flight.next()).await {
            asked[index].1 = Some(result);
        }
    }
    Err(asked.into_iter().filter_map(|(_, result)| result?.err()).max().unwrap_or(Failure::Unreachable))
}

async fn attempt(routes: &Routes, server: &Arc<NameServer>, question: &Question) -> Result<Segment, Failure> {
    let response = server.ask(question).await?;
    let is_trusted = |name: &Name| routes.zone_of(name) == Some(&server.zone);
    chain::extract(question, response, &is_trusted).ok_or(Failure::Rejected)
}
