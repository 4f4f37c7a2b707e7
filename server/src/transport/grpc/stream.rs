//! Maps one gRPC call onto an HTTP/2 stream: reads the request body, and sends the response under flow control (RFC
//! 9113, 5.2).
//!
//! Invariant: the data queued for a client is bounded by `SEND_BUFFER`, `CREDIT` and the size of one send. A sender
//! with more data waits.

use crate::transport::grpc::error_format::ErrorFormat;
use crate::transport::grpc::framed::Framed;
use bytes::Bytes;
use fairlead_proto::lock::MutexExt as _;
use futures::FutureExt as _;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http_body::{Body as _, Frame};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use tonic::Status;
use tonic::body::Body;

/// Maximum number of bytes that one stream buffers for its connection.
pub(super) const SEND_BUFFER: usize = 256 * 1024;
/// Number of bytes that may be sent without checking flow control after a check has succeeded. Each check costs an
/// extra wake-up of the task.
const CREDIT: usize = 32 * 1024;
/// The credit of a new stream, in bytes.
const INITIAL_CREDIT: usize = 2 * 1024;

/// Adapts an h2 receive stream to an HTTP request body.
pub(super) struct RequestBody(pub(super) RecvStream);

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(match ready!(self.0.poll_data(cx)) {
            Some(Ok(chunk)) => {
                // This fails only if the stream has ended, in which case it needs no more capacity.
                let _ = self.0.flow_control().release_capacity(chunk.len());
                Some(Ok(Frame::data(chunk)))
            }
            Some(Err(error)) if error.reason() != Some(Reason::NO_ERROR) => Some(Err(error.into())),
            _ => None,
        })
    }
}

/// Sends messages directly on a call's HTTP/2 stream.
///
/// Placing it in a response's extensions lets that response's body send without an intermediate queue or task. It is
/// usable from the body's first poll onwards, and only by that body.
#[derive(Clone, Default)]
pub struct MessageSender(Arc<Mutex<Option<SendState>>>);

struct SendState {
    stream: SendStream<Bytes>,
    credit: usize,
}

impl MessageSender {
    /// Sends a message once flow control allows it. Returns `None` if the client is gone.
    ///
    /// This method is cancel safe: if the future is dropped, no part of the message is sent.
    pub async fn send(&self, message: Framed) -> Option<()> {
        tokio::task::consume_budget().await;
        poll_fn(|cx| {
            self.0.locked().as_mut().map_or(Poll::Ready(None), |state| state.poll_credit(cx, message.byte_len()))
        })
        .await?;
        self.send_now(message)
    }

    /// Sends a message if flow control allows it now. Returns `None` if it was not sent.
    pub fn try_send(&self, message: Framed) -> Option<()> {
        tokio::task::unconstrained(self.send(message)).now_or_never()?
    }

    /// Queues a message regardless of how much data is already waiting. Returns `None` if the client is gone.
    pub fn send_now(&self, mut message: Framed) -> Option<()> {
        let mut state = self.0.locked();
        std::iter::from_fn(|| message.pop_chunk())
            .try_for_each(|chunk| state.as_mut()?.stream.send_data(chunk, false).ok())
    }

    /// Sends `body` until it ends or the client is gone.
    async fn send_body(&self, mut body: Body, error_format: ErrorFormat) -> Option<()> {
        loop {
            let next = poll_fn(|cx| match Pin::new(&mut body).poll_frame(cx) {
                Poll::Pending => self
                    .0
                    .locked()
                    .as_mut()
                    .map_or(Poll::Ready(None), |state| state.stream.poll_reset(cx).map(|_| None)),
                next => next.map(Some),
            });
            let chunk = match next.await?.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(chunk))) => chunk,
                Some(Ok(Err(trailers))) => {
                    let mut trailers = trailers.into_trailers().ok()?;
                    error_format.rewrite(&mut trailers);
                    return self.0.locked().take()?.stream.send_trailers(trailers).ok();
                }
                Some(Err(_)) => {
                    return self.0.locked().take().map(|mut state| state.stream.send_reset(Reason::INTERNAL_ERROR));
                }
                None => return self.0.locked().take()?.stream.send_data(Bytes::new(), true).ok(),
            };
            self.send(Framed::from_chunk(chunk)).await?;
        }
    }
}

impl SendState {
    fn poll_credit(&mut self, cx: &mut Context<'_>, bytes: usize) -> Poll<Option<()>> {
        if bytes > self.credit {
            // Capacity is granted only once the client's window covers everything sent before.
            self.stream.reserve_capacity(1);
            while self.stream.capacity() == 0 {
                if !matches!(ready!(self.stream.poll_capacity(cx)), Some(Ok(_))) {
                    return Poll::Ready(None);
                }
            }
            self.credit = CREDIT;
        }
        self.credit = self.credit.saturating_sub(bytes);
        Poll::Ready(Some(()))
    }
}

/// Returns whether the client has already cancelled the call.
pub(super) fn is_cancelled(respond: &mut SendResponse<Bytes>) -> bool {
    respond.poll_reset(&mut Context::from_waker(Waker::noop())).is_ready()
}

/// Awaits the response and sends it. The response future is dropped as soon as the client resets the stream.
pub(super) async fn send_response(
    response: impl Future<Output = http::Response<Body>>,
    mut respond: SendResponse<Bytes>,
    error_format: ErrorFormat,
) -> Option<()> {
    let (sender, body) = {
        let (mut head, body) = tokio::select! {
            biased;
            response = response => response.into_parts(),
            _ = poll_fn(|cx| respond.poll_reset(cx)) => return None,
        };
        // A response without messages has its status in the headers.
        error_format.rewrite(&mut head.headers);
        let sender = head.extensions.remove::<MessageSender>().unwrap_or_default();
        let stream = respond.send_response(http::Response::from_parts(head, ()), body.is_end_stream()).ok()?;
        *sender.0.locked() = Some(SendState { stream, credit: INITIAL_CREDIT });
        (sender, body)
    };
    if body.is_end_stream() { Some(()) } else { sender.send_body(body, error_format).await }
}
