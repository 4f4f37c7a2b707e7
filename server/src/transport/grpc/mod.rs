//! The gRPC server for the client and peer ports: h2 with explicit limits, running tonic services.
//!
//! tonic's own server is not used because it cannot batch writes ([`cork`]) or evict idle connections, and because it
//! needs two tasks per stream ([`stream`]).
//!
//! For the most frequent calls, [`mod@call`] decodes requests and [`framed`] encodes responses without tonic's codec.

pub mod call;
pub mod cork;
mod error_format;
pub mod framed;
mod inline_calls;
pub mod stream;

use crate::runtime::poll_on_wake::poll_on_wake;
use crate::transport::connection_limit::{ConnectionLimit, ConnectionSlot, InFlightGuard};
use crate::transport::grpc::error_format::ErrorFormat;
use crate::transport::listener::Connection;
use crate::transport::{KEEPALIVE, MAX_HEADERS};
use futures::{FutureExt as _, Stream, StreamExt as _, TryFutureExt as _};
use h2::server::Builder;
use h2::{Ping, PingPong};
use std::convert::Infallible;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::body::Body;
use tower::Service;

/// The HTTP/2 flow-control window of a stream, in bytes.
pub(crate) const STREAM_WINDOW: u32 = 2 * 1024 * 1024;
/// The HTTP/2 flow-control window of a connection, in bytes.
pub(crate) const CONNECTION_WINDOW: u32 = 16 * 1024 * 1024;
/// Maximum number of streams per connection that are reset because of client protocol errors (RUSTSEC-2024-0003).
const MAX_ERROR_RESETS: usize = 1_024;

/// The reflection method under its older name, which Python's client uses. The messages of both versions are the same.
const REFLECTION_V1ALPHA: &str = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo";
const REFLECTION_V1: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";

/// Resource limits of a gRPC listener.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of open connections. At the limit, an idle connection is evicted to admit a new one.
    pub connections: usize,
    /// Maximum number of concurrent calls per connection, and of cancelled calls that wait to be discarded.
    pub streams: u32,
    /// Number of concurrent calls per connection that get their own task, which gives the lowest latency. Further calls
    /// run inline on the connection's task.
    pub tasks: usize,
    /// Maximum HTTP/2 frame size, in bytes.
    pub frame: u32,
}

impl Limits {
    /// Limits for the client port. The connection limit is below the listener's, which also counts connections that are
    /// waiting for a slot.
    pub const CLIENTS: Self = Self { connections: 16_000, streams: 1_024, tasks: 2, frame: 16 * 1024 };
    /// Limits for the peer port. Frames are large because each one costs the sender a system call.
    pub const MEMBERS: Self = Self { streams: 65_536, tasks: usize::MAX, frame: 256 * 1024, ..Self::CLIENTS };

    /// Lowers the connection limit to the share of open files that `port` has.
    pub(crate) fn within(self, port: crate::runtime::open_files::Port) -> Self {
        Self { connections: port.connections(self.connections), ..self }
    }
}

/// A gRPC service that is always ready, like tonic's services. `poll_ready` is never called.
pub trait Services:
    Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible, Future: Send> + Clone + Send + 'static
{
}

impl<S> Services for S where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible, Future: Send>
        + Clone
        + Send
        + 'static
{
}

/// Serves until cancelled, then waits for in-flight calls to finish. Each request carries its `Caller` as an extension.
pub async fn run_server(
    mut connections: impl Stream<Item = Connection> + Unpin,
    services: impl Services,
    limits: Limits,
    cancel: CancellationToken,
) {
    let (connection_limit, tracker) = (ConnectionLimit::new(limits.connections), TaskTracker::new());
    loop {
        let next = async { Some((connections.next().await?, connection_limit.acquire().await)) };
        let Some(Some((connection, slot))) = cancel.run_until_cancelled(next).await else { break };
        tracker.spawn(serve_connection(connection, slot, services.clone(), limits, cancel.clone()));
    }
    drop((connections, services));
    tracker.close();
    tracker.wait().await;
}

async fn serve_connection(
    connection: Connection,
    slot: ConnectionSlot,
    mut services: impl Services,
    limits: Limits,
    cancel: CancellationToken,
) {
    let caller = connection.caller();
    let (corked, cork) = cork::corked(connection);
    let (inline_tx, inline_rx) = mpsc::unbounded_channel();
    let serving = async {
        let handshake = tokio::time::timeout(2 * KEEPALIVE, http2_builder(limits).handshake(corked));
        let mut calls = Box::pin(cancel.run_until_cancelled(handshake)).await?.ok()?.ok()?;
        let mut keepalive_failed = poll_on_wake(keepalive(calls.ping_pong()?, || cork.last_read()));
        let mut shutdown = poll_on_wake(cancel.cancelled()).fuse();
        loop {
            tokio::select! {
                biased;
                () = &mut keepalive_failed => return Some(()),
                () = &mut shutdown => calls.graceful_shutdown(),
                next = calls.accept() => {
                    let (mut request, mut respond) = next?.ok()?;
                    if stream::is_cancelled(&mut respond) {
                        continue;
                    }
                    if request.uri().path() == REFLECTION_V1ALPHA {
                        *request.uri_mut() = http::Uri::from_static(REFLECTION_V1);
                    }
                    let in_flight = InFlightGuard::new(slot.requests.clone());
                    let error_format = ErrorFormat::for_request(request.headers());
                    request.extensions_mut().insert(caller.clone());
                    let response = call_with_timeout(&mut services, request.map(|body| Body::new(stream::RequestBody(body))));
                    let response = stream::send_response(response, respond, error_format).map(|_| drop(in_flight));
                    match slot.requests.load(Ordering::Relaxed) {
                        // The HTTP/2 stream limit excludes calls that were reset but are still running.
                        count if count > 2 * limits.streams as usize => return None,
                        count if count > limits.tasks => inline_tx.send(Box::pin(response)).ok()?,
                        _ => drop(tokio::spawn(response)),
                    }
                }
            }
        }
    };
    let mut serving = pin!(cork.drive(Box::pin(serving)));
    // Not `biased`: any branch could use up the task's cooperative budget on every poll and starve the others.
    tokio::select! {
        () = inline_calls::run(inline_rx) => {}
        // Poll once more on eviction, because the last response may not have been sent yet.
        () = poll_on_wake(slot.wanted.cancelled()) => drop(serving.as_mut().now_or_never()),
        _ = &mut serving => {}
    }
}

/// Calls the service, enforcing the client's `grpc-timeout`.
fn call_with_timeout<S: Services>(
    services: &mut S,
    request: http::Request<Body>,
) -> impl Future<Output = http::Response<Body>> + Send + use<S> {
    let time_limit = request.headers().get("grpc-timeout").and_then(|value| parse_grpc_timeout(value.to_str().ok()?));
    let response = services.call(request).unwrap_or_else(|never| match never {});
    let on_timeout = |_| Status::deadline_exceeded("deadline exceeded before the call completed").into_http();
    match time_limit {
        Some(time_limit) => tokio::time::timeout(time_limit, response).unwrap_or_else(on_timeout).boxed().left_future(),
        None => response.right_future(),
    }
}

/// Completes when a client that has been silent for [`KEEPALIVE`] fails to answer a ping.
async fn keepalive(mut pings: PingPong, last_read: impl Fn() -> Instant) {
    loop {
        let before = last_read();
        tokio::time::sleep_until(before + KEEPALIVE).await;
        if last_read() == before
            && !matches!(tokio::time::timeout(KEEPALIVE, pings.ping(Ping::opaque())).await, Ok(Ok(_)))
        {
            return;
        }
    }
}

fn http2_builder(limits: Limits) -> Builder {
    let mut builder = Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buffer_size(stream::SEND_BUFFER)
        .max_concurrent_streams(limits.streams)
        .max_frame_size(limits.frame)
        .max_header_list_size(MAX_HEADERS)
        // After a stall, every call that the client has cancelled meanwhile arrives at once. More than it may have open
        // closes the connection, which bounds the memory of a rapid reset attack (CVE-2023-44487).
        .max_pending_accept_reset_streams(limits.streams as usize)
        .max_local_error_reset_streams(Some(MAX_ERROR_RESETS));
    builder
}

/// Parses a `grpc-timeout` header ("Timeout" in gRPC over HTTP/2). Returns `None` if it is malformed.
fn parse_grpc_timeout(text: &str) -> Option<Duration> {
    let (count, unit) = text.split_at_checked(text.len().checked_sub(1).filter(|digits| *digits <= 8)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3_600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(count.parse().ok()?)
}

#[cfg(test)]
mod tests;
