//! Serves DNS over TCP (RFC 7766).
//!
//! Invariants: a new client is never left waiting, because at the connection limit the connection that has gone longest
//! without a complete query is closed. A connection buffers at most one read of requests and one reply, and a slow query
//! delays no other.

use super::MAX_REQUEST_BYTES;
use crate::barrier::Ticket;
use crate::message::{Origin, Question};
use crate::responder::{Responder, Step};
use futures::future::Either;
use futures::stream::{FuturesUnordered, StreamExt as _};
use hickory_server::net::xfer::Protocol;
use nix::sys::resource::{Resource, getrlimit};
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, Id, JoinSet};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Maximum number of open connections, and of those that have no query in flight.
const MAX_CONNECTIONS: usize = 8192;
const MAX_IDLE_CONNECTIONS: usize = 1024;
/// A connection is closed if it has no query in flight, or does not read a reply, for this long (RFC 7766 6.2.3).
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The connections share this many queries in flight, and each has at least the second number. It is not read meanwhile.
const MAX_PIPELINED: usize = 8192;
const MIN_PIPELINED: usize = 2;
/// Delay after a failed accept, which usually means that file descriptors are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Serves until `cancel` is cancelled and the queries that have arrived are answered.
pub(super) async fn serve(
    listener: TcpListener,
    responder: Arc<Responder>,
    cancel: CancellationToken,
) -> io::Result<()> {
    // Most file descriptors are left to the rest of the process.
    let descriptors =
        getrlimit(Resource::RLIMIT_NOFILE).map_or(usize::MAX, |(soft, _)| usize::try_from(soft).unwrap_or(usize::MAX));
    let limit = MAX_CONNECTIONS.min(descriptors / 8).max(1);
    let (mut tasks, clock) = (JoinSet::new(), Arc::new(AtomicU64::new(0)));
    let mut open: HashMap<Id, (AbortHandle, Activity)> = HashMap::new();
    while let Some(accepted) = cancel.run_until_cancelled(listener.accept()).await {
        while let Some(ended) = tasks.try_join_next_with_id() {
            open.remove(&ended.map_or_else(|error| error.id(), |(id, ())| id));
        }
        let (stream, client) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a DNS connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let idle = || open.values().filter(|(_, activity)| !activity.rank().0).count();
        if open.len() >= limit || (open.len() >= MAX_IDLE_CONNECTIONS && idle() >= MAX_IDLE_CONNECTIONS) {
            let oldest = open.iter().min_by_key(|(_, (_, activity))| activity.rank()).map(|(id, _)| *id);
            oldest.and_then(|id| open.remove(&id)).into_iter().for_each(|(task, _)| task.abort());
        }
        let activity = Activity { clock: clock.clone(), last: Arc::default(), is_busy: Arc::default() };
        activity.record();
        let origin =
            Origin { client, protocol: Protocol::Tcp, server: stream.local_addr().ok().map(|local| local.ip()) };
        let connection = Connection { stream, origin, responder: responder.clone(), activity: activity.clone() };
        let task = tasks.spawn(connection.run(cancel.clone()));
        open.insert(task.id(), (task, activity));
    }
    drop(listener);
    while tasks.join_next().await.is_some() {}
    Ok(())
}

/// Orders connections by their last query.
#[derive(Clone)]
struct Activity {
    /// A counter that all connections share.
    clock: Arc<AtomicU64>,
    last: Arc<AtomicU64>,
    is_busy: Arc<AtomicBool>,
}

impl Activity {
    fn record(&self) {
        self.last.store(self.clock.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Returns one connection's share of [`MAX_PIPELINED`].
    fn share(&self) -> usize {
        // The listener holds the clock once, and each connection twice.
        MIN_PIPELINED.max(MAX_PIPELINED / (Arc::strong_count(&self.clock) / 2).max(1))
    }

    /// Returns whether a query is in flight, and when the last one came. The lowest is closed first.
    fn rank(&self) -> (bool, u64) {
        (self.is_busy.load(Ordering::Relaxed), self.last.load(Ordering::Relaxed))
    }
}

struct Connection {
    stream: TcpStream,
    origin: Origin,
    responder: Arc<Responder>,
    activity: Activity,
}

impl Connection {
    async fn run(mut self, cancel: CancellationToken) {
        if let Err(error) = self.answer_until_closed(&cancel).await {
            tracing::debug!(client = %self.origin.client, %error, "DNS connection failed");
        }
    }

    /// Answers queries in the order in which their replies are ready (RFC 7766 6.2.1.1).
    async fn answer_until_closed(&mut self, cancel: &CancellationToken) -> io::Result<()> {
        self.stream.set_nodelay(true)?;
        let (responder, origin) = (self.responder.clone(), self.origin);
        let (mut buffer, mut in_flight, mut is_reading) = (Vec::new(), FuturesUnordered::new(), true);
        while is_reading || !in_flight.is_empty() {
            let (room, is_idle) = (self.activity.share().saturating_sub(in_flight.len()), in_flight.is_empty());
            self.activity.is_busy.store(!is_idle, Ordering::Relaxed);
            tokio::select! {
                biased;
                // One at a time, because a reply can have 64 KiB.
                Some(reply) = in_flight.next() => {
                    self.activity.is_busy.store(!in_flight.is_empty(), Ordering::Relaxed);
                    self.write(Vec::as_slice(&reply)).await?;
                }
                messages = self.read_messages(&mut buffer, room), if is_reading && room > 0 => {
                    let (messages, received) = (messages?, Instant::now());
                    is_reading = !messages.is_empty();
                    self.activity.record();
                    let start = |work| reply_to(&responder, work, origin, received);
                    let waiting = responder.admit(messages, |step, _| in_flight.push(start(Either::Left(step))));
                    // They share one round of the barrier.
                    let ticket = (!waiting.is_empty()).then(|| responder.barrier.enter());
                    let waiting = waiting.into_iter().filter_map(|(question, _)| Some((question, ticket?)));
                    in_flight.extend(waiting.map(|work| start(Either::Right(work))));
                }
                () = cancel.cancelled(), if is_reading => is_reading = false,
                () = tokio::time::sleep(IDLE_TIMEOUT), if is_idle => break,
            }
        }
        Ok(())
    }

    /// Reads until `buffer` holds a complete message, and takes up to `limit` of them. Returns none at the end of the
    /// stream. Cancel safe.
    async fn read_messages(&mut self, buffer: &mut Vec<u8>, limit: usize) -> io::Result<Vec<(Vec<u8>, Origin)>> {
        loop {
            let messages = take_messages(buffer, limit)?;
            buffer.reserve_exact((MAX_REQUEST_BYTES + 2).saturating_sub(buffer.len()));
            if !messages.is_empty() || self.stream.read_buf(buffer).await? == 0 {
                return Ok(messages.into_iter().map(|message| (message, self.origin)).collect());
            }
        }
    }

    async fn write(&mut self, reply: &[u8]) -> io::Result<()> {
        let length = u16::try_from(reply.len()).map_err(io::Error::other)?;
        let length = length.to_be_bytes();
        let (mut message, stream) = ([io::IoSlice::new(&length), io::IoSlice::new(reply)], &mut self.stream);
        let write = async {
            let mut rest = &mut message[..];
            while !rest.is_empty() {
                let written = stream.write_vectored(rest).await?;
                io::IoSlice::advance_slices(&mut rest, written);
            }
            Ok(())
        };
        timeout(IDLE_TIMEOUT, write).await?
    }
}

/// Takes a query through its remaining steps, beginning with the barrier if it has a ticket.
async fn reply_to(
    responder: &Responder,
    work: Either<Step, (Box<Question>, Ticket)>,
    origin: Origin,
    received: Instant,
) -> Vec<u8> {
    let mut next = Step::Reply(Vec::new());
    match work {
        Either::Left(step) => next = step,
        Either::Right((question, ticket)) => {
            let freshness = responder.barrier.wait(ticket).await;
            responder.answer(vec![(question, origin)], freshness, received, |step, _| next = step);
        }
    }
    match next {
        Step::Reply(reply) => reply,
        Step::Forward(forward) => Box::pin(responder.forward(forward)).await,
    }
}

/// Removes up to `limit` complete length-prefixed messages from `buffer`.
fn take_messages(buffer: &mut Vec<u8>, limit: usize) -> io::Result<Vec<Vec<u8>>> {
    let (mut rest, mut messages) = (buffer.as_slice(), Vec::new());
    while messages.len() < limit
        && let Some((length, body)) = rest.split_first_chunk()
    {
        let length = usize::from(u16::from_be_bytes(*length));
        if length > MAX_REQUEST_BYTES {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("a request of {length} bytes is too large"),
            ));
        }
        let Some((message, after)) = body.split_at_checked(length) else { break };
        messages.push(message.to_vec());
        rest = after;
    }
    buffer.drain(..buffer.len() - rest.len());
    Ok(messages)
}
