//! Serves DNS over TCP (RFC 7766).
//!
//! Invariants: a new client is never left waiting, because at the connection limit the connection that has gone longest
//! without a complete query is closed. A connection buffers at most one read of requests and one reply.

use super::MAX_REQUEST_BYTES;
use crate::message::Origin;
use crate::responder::{Responder, Step};
use futures::stream::{FuturesUnordered, StreamExt as _};
use hickory_server::net::xfer::Protocol;
use nix::sys::resource::{Resource, getrlimit};
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, Id, JoinSet};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Maximum number of open connections.
const MAX_CONNECTIONS: usize = 1024;
/// A connection is closed if it sends no complete query, or does not read a reply, for this long (RFC 7766 6.2.3).
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of a connection's pipelined queries that are answered together.
const MAX_PIPELINED: usize = 32;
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
    let limit = MAX_CONNECTIONS.min(descriptors / 3).max(1);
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
        if open.len() >= limit {
            let oldest = open.iter().min_by_key(|(_, (_, activity))| activity.last()).map(|(id, _)| *id);
            oldest.and_then(|id| open.remove(&id)).into_iter().for_each(|(task, _)| task.abort());
        }
        let activity = Activity { clock: clock.clone(), last: Arc::default() };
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
}

impl Activity {
    fn record(&self) {
        self.last.store(self.clock.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
    }

    fn last(&self) -> u64 {
        self.last.load(Ordering::Relaxed)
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

    async fn answer_until_closed(&mut self, cancel: &CancellationToken) -> io::Result<()> {
        self.stream.set_nodelay(true)?;
        let mut buffer = Vec::new();
        loop {
            let messages = tokio::select! {
                biased;
                messages = timeout(IDLE_TIMEOUT, self.read_messages(&mut buffer)) => messages??,
                () = cancel.cancelled() => return Ok(()),
            };
            if messages.is_empty() {
                return Ok(());
            }
            self.activity.record();
            self.answer(messages).await?;
        }
    }

    /// Reads until `buffer` holds a complete message, and takes those that it holds. Returns none at the end of the
    /// stream.
    async fn read_messages(&mut self, buffer: &mut Vec<u8>) -> io::Result<Vec<(Vec<u8>, Origin)>> {
        loop {
            let messages = take_messages(buffer)?;
            buffer.reserve_exact((MAX_REQUEST_BYTES + 2).saturating_sub(buffer.len()));
            if !messages.is_empty() || self.stream.read_buf(buffer).await? == 0 {
                return Ok(messages.into_iter().map(|message| (message, self.origin)).collect());
            }
        }
    }

    /// Answers pipelined queries, not necessarily in order. They share one round of the barrier.
    async fn answer(&mut self, messages: Vec<(Vec<u8>, Origin)>) -> io::Result<()> {
        let (responder, received, mut steps) = (self.responder.clone(), Instant::now(), Vec::new());
        let mut waiting = responder.admit(messages, |step, _| steps.push(step)).into_iter();
        let ticket = (waiting.len() > 0).then(|| responder.barrier.enter(waiting.len()));
        let mut forwarding = FuturesUnordered::new();
        loop {
            for step in steps.drain(..) {
                match step {
                    Step::Reply(reply) => self.write(&reply).await?,
                    Step::Forward(forward) => forwarding.push(responder.forward(forward)),
                }
            }
            // One at a time, because a reply can have 64 KiB.
            let Some((question, ticket)) = waiting.next().zip(ticket) else { break };
            let freshness = responder.barrier.wait(ticket).await;
            responder.answer(vec![question], freshness, received, |step, _| steps.push(step));
        }
        while let Some(reply) = forwarding.next().await {
            self.write(&reply).await?;
        }
        Ok(())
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

/// Removes up to [`MAX_PIPELINED`] complete length-prefixed messages from `buffer`.
fn take_messages(buffer: &mut Vec<u8>) -> io::Result<Vec<Vec<u8>>> {
    let (mut rest, mut messages) = (buffer.as_slice(), Vec::new());
    while messages.len() < MAX_PIPELINED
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
