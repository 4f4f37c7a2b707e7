//! gRPC responses made of pre-encoded messages.
//!
//! Data sent to many clients is encoded only once, and an idle stream holds no buffer. In contrast, tonic's encoder
//! retains a buffer per stream that is as large as its largest message.

use crate::transport::grpc::stream::MessageSender;
use bytes::Bytes;
use fairlead_proto::wire::begin_field;
use futures::future::BoxFuture;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use http_body::{Frame, SizeHint};
use prost::Message;
use prost::encoding::{encoded_len_varint, key_len};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tonic::Status;
use tonic::body::Body;

/// Length of the message prefix: a compression flag and the message length.
pub(super) const PREFIX: usize = 5;
/// Pre-encoded data up to this size in bytes is copied into one buffer. Larger data is shared as a separate chunk.
const MAX_COPY_BYTES: usize = 4 * 1024;

/// An encoded message with its prefix ("Length-Prefixed-Message" in gRPC over HTTP/2), in one or more chunks.
#[derive(Clone, Debug, Default)]
pub struct Framed {
    first: Bytes,
    /// The remaining chunks, in reverse order.
    remaining: Vec<Bytes>,
}

impl Framed {
    /// Encodes a message that shares no data with other messages.
    #[must_use]
    pub fn encode(message: &impl Message) -> Self {
        Self::new(None, &Bytes::new(), message)
    }

    /// Encodes a message that consists of field `tag` with the pre-encoded value `encoded`, followed by the fields of
    /// `rest`. The field is omitted if `encoded` is empty.
    #[must_use]
    pub fn with_encoded_field(tag: u32, encoded: &Bytes, rest: &impl Message) -> Self {
        Self::new((!encoded.is_empty()).then_some((tag, encoded.len())), encoded, rest)
    }

    /// Encodes a message whose only field, `tag`, is a nested message made of `encoded` followed by the fields of
    /// `rest`.
    #[must_use]
    pub fn nested_in_field(tag: u32, encoded: &Bytes, rest: &impl Message) -> Self {
        Self::new(Some((tag, encoded.len() + rest.encoded_len())), encoded, rest)
    }

    /// Concatenates the prefix, the tag and length of `field` if any, `encoded` and `rest`.
    fn new(field: Option<(u32, usize)>, encoded: &Bytes, rest: &impl Message) -> Self {
        let field_header_len = field.map_or(0, |(tag, length)| key_len(tag) + encoded_len_varint(length as u64));
        let (length, is_copied) =
            (field_header_len + encoded.len() + rest.encoded_len(), encoded.len() <= MAX_COPY_BYTES);
        let mut first = Vec::with_capacity(PREFIX + if is_copied { length } else { field_header_len });
        first.push(0); // Not compressed.
        first.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
        field.into_iter().for_each(|(tag, length)| begin_field(tag, length, &mut first));
        if !is_copied {
            return Self { first: first.into(), remaining: vec![rest.encode_to_vec().into(), encoded.clone()] };
        }
        first.extend_from_slice(encoded);
        rest.encode_raw(&mut first);
        Self { first: first.into(), remaining: Vec::new() }
    }

    /// Wraps a chunk of data that is already framed.
    pub(super) fn from_chunk(first: Bytes) -> Self {
        Self { first, remaining: Vec::new() }
    }

    pub(super) fn byte_len(&self) -> usize {
        self.chunks().map(Bytes::len).sum()
    }

    fn chunks(&self) -> impl Iterator<Item = &Bytes> {
        std::iter::once(&self.first).chain(self.remaining.iter().rev())
    }

    /// Removes and returns the next chunk. Only the last chunk can be empty, so an empty chunk marks the end.
    pub(super) fn pop_chunk(&mut self) -> Option<Bytes> {
        (!self.first.is_empty()).then(|| std::mem::replace(&mut self.first, self.remaining.pop().unwrap_or_default()))
    }

    /// Decodes the message as a receiver would.
    ///
    /// # Errors
    /// Returns INTERNAL if the bytes are not a valid `T`.
    pub fn message<T: Message + Default>(&self) -> Result<T, Status> {
        let bytes = self.chunks().cloned().collect::<Vec<_>>().concat();
        let message = bytes.split_at_checked(PREFIX).map(|(_, message)| message).unwrap_or_default();
        T::decode(message).map_err(|error| Status::internal(error.to_string()))
    }
}

/// A future that sends a stream's messages and resolves to its final status. It is dropped when the client disconnects.
pub type SendFuture = BoxFuture<'static, Result<(), Status>>;

/// Builds a server-streaming response. `start` receives the [`MessageSender`] through which the messages are sent.
pub async fn streaming_response<Fut>(start: impl FnOnce(MessageSender) -> Fut) -> http::Response<Body>
where
    Fut: Future<Output = Result<SendFuture, Status>>,
{
    let sender = MessageSender::default();
    let started = start(sender.clone()).await;
    let mut response = grpc_response(
        started.map(|send_future| ResponseBody { send_future: Some(send_future), ..ResponseBody::default() }),
    );
    response.extensions_mut().insert(sender);
    response
}

/// Builds a unary response.
#[must_use]
pub fn unary_response(result: Result<Framed, Status>) -> http::Response<Body> {
    grpc_response(result.map(|message| ResponseBody { message, ..ResponseBody::default() }))
}

fn grpc_response(body: Result<ResponseBody, Status>) -> http::Response<Body> {
    match body {
        Ok(body) => {
            let mut response = http::Response::new(Body::new(body));
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
            response
        }
        Err(status) => status.into_http(),
    }
}

/// The body of a unary or streaming response.
#[derive(Default)]
struct ResponseBody {
    /// The unsent part of a unary response's message.
    message: Framed,
    send_future: Option<SendFuture>,
    ended: bool,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(chunk) = self.message.pop_chunk() {
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        if self.ended {
            return Poll::Ready(None);
        }
        let result =
            ready!(self.send_future.as_mut().map_or(Poll::Ready(Ok(())), |send_future| send_future.as_mut().poll(cx)));
        self.ended = true;
        let mut trailers = HeaderMap::new();
        match result {
            Ok(()) => drop(trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"))),
            Err(status) => status.add_header(&mut trailers)?,
        }
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.ended
    }

    /// Sets no upper bound, because an exact size would add a `content-length` header to the response.
    fn size_hint(&self) -> SizeHint {
        let mut hint = SizeHint::new();
        hint.set_lower(self.message.byte_len() as u64);
        hint
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{ServerMessage, Welcome, server_message};
    use http_body_util::BodyExt as _;

    /// Sends `framed` as a unary response and decodes the bytes of the body.
    async fn round_trip<T: Message + Default>(framed: Framed) -> T {
        let body = unary_response(Ok(framed)).into_body().collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
        let bytes = body.to_bytes();
        let length = u32::try_from(bytes.len() - PREFIX).unwrap().to_be_bytes();
        assert_eq!(bytes[..PREFIX], [&[0][..], &length].concat());
        T::decode(&bytes[PREFIX..]).unwrap()
    }

    #[tokio::test]
    async fn single_and_multi_chunk_encodings_are_equivalent() {
        for (length, server) in
            [0, 1, 200, MAX_COPY_BYTES, 3 * MAX_COPY_BYTES].into_iter().flat_map(|size| [(size, ""), (size, "n1")])
        {
            let shared = Welcome { cluster_id: "x".repeat(length), ..Welcome::default() };
            let rest = Welcome { server: server.into(), ..Welcome::default() };
            let expected = Welcome { server: server.into(), ..shared.clone() };
            assert_eq!(round_trip::<Welcome>(Framed::encode(&expected)).await, expected);
            assert_eq!(
                round_trip::<Welcome>(Framed::with_encoded_field(1, &shared.cluster_id.clone().into(), &rest)).await,
                expected
            );
            let outer: ServerMessage =
                round_trip(Framed::nested_in_field(1, &shared.encode_to_vec().into(), &rest)).await;
            assert_eq!(outer.kind, Some(server_message::Kind::Welcome(expected)));
        }
    }
}
