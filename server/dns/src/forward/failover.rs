//! Asks the upstreams of a zone in order until one gives a usable answer.
//!
//! The next upstream is asked as soon as one fails, or when it has been silent for the failover delay. A silent
//! upstream can still win.

use super::chain;
use super::limits::Limits;
use super::name_server::{Failure, NameServer};
use super::question::{ForwardError, Outcome, Question, Resolved, Segment};
use super::routes::Routes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::Name;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::time::sleep;

/// Resolves `question` as far as the upstreams of its zone are responsible. Each attempt takes a permit from `sockets`.
pub(super) async fn ask(routes: &Routes, question: &Question, sockets: &Semaphore, limits: &Limits) -> Outcome {
    let candidates = routes.candidates(&question.name);
    if candidates.is_empty() {
        return Err(ForwardError::Loop);
    }
    let mut remaining = candidates.iter();
    let mut attempts = FuturesUnordered::new();
    let mut deadline = std::pin::pin!(sleep(limits.deadline));
    let mut failure = Failure::Unreachable;
    let result = loop {
        if let Some(server) = remaining.next() {
            attempts.push(attempt(routes, server, question, sockets));
        }
        tokio::select! {
            biased;
            finished = attempts.next() => match finished {
                Some(Ok(segment)) => break Ok(segment),
                Some(Err(latest)) => failure = failure.max(latest),
                None => break Err(failure),
            },
            () = &mut deadline => break Err(failure),
            () = sleep(limits.failover_delay), if !remaining.as_slice().is_empty() => {}
        }
    };
    // This marks the silent upstreams as down. One that was only slow passes its health check at once.
    drop(attempts);
    for server in &candidates {
        server.start_due_tests();
    }
    match result {
        Ok(segment) => Ok(segment),
        Err(Failure::Rejected) => Ok(Segment { resolved: Resolved::from_code(ResponseCode::ServFail), next: None }),
        Err(Failure::Looping) => Err(ForwardError::Loop),
        Err(Failure::Unreachable) => Err(ForwardError::Unreachable),
    }
}

async fn attempt(
    routes: &Routes,
    server: &Arc<NameServer>,
    question: &Question,
    sockets: &Semaphore,
) -> Result<Segment, Failure> {
    let _permit = sockets.acquire().await.map_err(|_| Failure::Unreachable)?;
    let response = server.ask(question).await?;
    let is_trusted = |name: &Name| routes.zone_of(name) == Some(&server.zone);
    chain::extract(question, response, &is_trusted).ok_or(Failure::Rejected)
}
