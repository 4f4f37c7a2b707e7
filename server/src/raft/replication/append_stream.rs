//! The leader's side of a replication stream: measures the link, and gives the stream up only if it makes no progress.

use crate::raft::peers::connections::Connection;
use crate::raft::peers::rate::{MIN_SAMPLE_BYTES, Rate};
use crate::raft::replication::network::{AppendResult, decode_append_response, network_error, status_to_rpc_error};
use crate::storage::with_batch_bytes;
use fairlead_proto::internal::v1::{AppendRequest, AppendResponse};
use fairlead_proto::lock::MutexExt as _;
use futures::stream::{self, BoxStream, Stream, StreamExt as _};
use prost::Message as _;
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// A batch should take this long to send. None of its entries is acknowledged before all have arrived.
const BATCH_TIME: Duration = Duration::from_millis(250);
const BATCH_BYTES: RangeInclusive<usize> = 32 * 1024..=2 * 1024 * 1024;
/// A large transfer may pause for this many stall timeouts in a row. It fills the link, so TCP has to recover from losses.
const MAX_TRANSFER_PAUSES: u32 = 3;

/// The requests of one stream that await a response. Clones share them.
#[derive(Clone, Default)]
pub(in crate::raft) struct Outstanding(Arc<Mutex<Requests>>);

#[derive(Default)]
struct Requests {
    /// The size of each request and when it was sent, oldest first.
    sent: VecDeque<(usize, Instant)>,
    last_response_at: Option<Instant>,
    rate: Rate,
}

impl Outstanding {
    fn add(&self, bytes: usize) {
        self.0.locked().sent.push_back((bytes, Instant::now()));
    }

    /// Returns the size at which the next batch ends.
    fn batch_bytes(&self) -> usize {
        self.0.locked().rate.bytes_in(BATCH_TIME, &BATCH_BYTES, Instant::now())
    }

    fn oldest_bytes(&self) -> Option<usize> {
        self.0.locked().sent.front().map(|(bytes, _)| *bytes)
    }

    fn complete_oldest(&self) {
        let (mut requests, now) = (self.0.locked(), Instant::now());
        let Some((bytes, sent_at)) = requests.sent.pop_front() else { return };
        // Until the previous response, the link was busy with other requests.
        let began_at = requests.last_response_at.replace(now).map_or(sent_at, |previous| previous.max(sent_at));
        requests.rate.record(bytes, now - began_at, now);
    }
}

/// Owns the requests that openraft reads from the log, and lends them to the HTTP/2 body.
///
/// A body on a stalled connection is neither polled nor dropped. If it owned a read that has begun, that would keep
/// openraft's log reader locked, and the next stream could send nothing.
pub(in crate::raft) struct RequestSource {
    requests: Arc<Mutex<BoxStream<'static, AppendRequest>>>,
    dropped: CancellationToken,
}

impl RequestSource {
    pub(in crate::raft) fn new(requests: BoxStream<'static, AppendRequest>) -> Self {
        Self { requests: Arc::new(Mutex::new(requests)), dropped: CancellationToken::new() }
    }

    /// Returns the body, which adds each request to `outstanding`. It ends when this source is dropped.
    pub(in crate::raft) fn body(&self, outstanding: Outstanding) -> impl Stream<Item = AppendRequest> + use<> {
        let requests = Arc::downgrade(&self.requests);
        let body = stream::poll_fn(move |cx| {
            let Some(requests) = requests.upgrade() else { return Poll::Ready(None) };
            let request = ready!(with_batch_bytes(outstanding.batch_bytes(), || requests.locked().poll_next_unpin(cx)));
            Poll::Ready(request.inspect(|request| outstanding.add(request.encoded_len())))
        });
        body.take_until(self.dropped.clone().cancelled_owned())
    }
}

impl Drop for RequestSource {
    fn drop(&mut self) {
        self.dropped.cancel();
    }
}

/// The responses of a replication stream. Yields an error and ends if outstanding requests go unanswered.
pub(in crate::raft) struct AppendResponses {
    pub(in crate::raft) stream: tonic::Streaming<AppendResponse>,
    pub(in crate::raft) connection: Connection,
    pub(in crate::raft) outstanding: Outstanding,
    /// How long a small request may go unanswered before the stream is closed and reopened.
    pub(in crate::raft) stall_timeout: Duration,
    /// Ends the requests when dropped.
    pub(in crate::raft) _source: RequestSource,
}

impl AppendResponses {
    pub(in crate::raft) async fn next(mut self) -> Option<(AppendResult, Option<Self>)> {
        let fail = |reason| Some((Err(network_error(reason)), None));
        let mut pauses = 0;
        loop {
            let awaited_bytes = self.outstanding.oldest_bytes();
            let has_progressed = self.connection.traffic.progress();
            let response = tokio::select! {
                biased;
                response = tokio::time::timeout(self.stall_timeout, self.stream.message()) => response,
                () = self.connection.retired.cancelled() => return fail("the connection was given up"),
            };
            let awaited_bytes = match (response, awaited_bytes) {
                (Ok(Ok(Some(response))), _) => {
                    self.outstanding.complete_oldest();
                    return Some((decode_append_response(&response), Some(self)));
                }
                (Ok(Ok(None)), _) => return None,
                (Ok(Err(status)), _) => {
                    self.connection.link.record_stall();
                    return Some((Err(status_to_rpc_error(&status)), None));
                }
                // The stream is just idle.
                (Err(_), None) => continue,
                (Err(_), Some(bytes)) => bytes,
            };
            pauses = if has_progressed() { 0 } else { pauses + 1 };
            let max_pauses = if awaited_bytes < MIN_SAMPLE_BYTES { 1 } else { MAX_TRANSFER_PAUSES };
            if pauses >= max_pauses {
                // A middlebox may have dropped the connection silently.
                self.connection.retire_stalled();
                return fail("the replication stream timed out");
            }
        }
    }
}
