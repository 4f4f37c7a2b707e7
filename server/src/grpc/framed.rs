//! gRPC streams whose messages are encoded before they are sent: what many are told is encoded once, and a silent stream holds
//! no buffer. tonic's own encoder keeps, for each stream, as much room as its longest message took.

use crate::grpc::stream::Outlet;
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

/// Bytes before a message: whether it is compressed, and its length.
pub(super) const PREFIX: usize = 5;
/// Pieces longer than that are sent as they are, shorter ones copied together.
const COPIED: usize = 4 * 1024;

/// One message with its prefix ("Length-Prefixed-Message" of gRPC over HTTP/2), in one piece or several.
#[derive(Clone, Debug, Default)]
pub struct Framed {
    first: Bytes,
    /// The last one first.
    others: Vec<Bytes>,
}

impl Framed {
    /// A message that nobody else gets.
    #[must_use]
    pub fn of(message: &impl Message) -> Self {
        Self::new(None, &Bytes::new(), message)
    }

    /// A message of a field that is encoded already (empty: it has none), and the rest.
    #[must_use]
    pub fn with_field((tag, encoded): (u32, &Bytes), rest: &impl Message) -> Self {
        Self::new((!encoded.is_empty()).then_some((tag, encoded.len())), encoded, rest)
    }

    /// A message of one field, which is what is encoded already and the rest.
    #[must_use]
    pub fn of_field((tag, encoded): (u32, &Bytes), rest: &impl Message) -> Self {
        Self::new(Some((tag, encoded.len() + rest.encoded_len())), encoded, rest)
    }

    /// A field's tag and length, what is encoded, and the rest.
    fn new(field: Option<(u32, usize)>, encoded: &Bytes, rest: &impl Message) -> Self {
        let head = field.map_or(0, |(tag, length)| key_len(tag) + encoded_len_varint(length as u64));
        let (length, is_copied) = (head + encoded.len() + rest.encoded_len(), encoded.len() <= COPIED);
        let mut first = Vec::with_capacity(PREFIX + if is_copied { length } else { head });
        first.push(0); // Not compressed.
        first.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
        field.into_iter().for_each(|(tag, length)| begin_field(tag, length, &mut first));
        if !is_copied {
            return Self { first: first.into(), others: vec![rest.encode_to_vec().into(), encoded.clone()] };
        }
        first.extend_from_slice(encoded);
        rest.encode_raw(&mut first);
        Self { first: first.into(), others: Vec::new() }
    }

    /// A piece of what somebody else has framed.
    pub(super) fn piece(first: Bytes) -> Self {
        Self { first, others: Vec::new() }
    }

    pub(super) fn bytes(&self) -> usize {
        self.pieces().map(Bytes::len).sum()
    }

    fn pieces(&self) -> impl Iterator<Item = &Bytes> {
        std::iter::once(&self.first).chain(self.others.iter().rev())
    }

    /// Takes the next piece off. Only the last one can be empty.
    pub(super) fn take(&mut self) -> Option<Bytes> {
        (!self.first.is_empty()).then(|| std::mem::replace(&mut self.first, self.others.pop().unwrap_or_default()))
    }

    /// The message, as whoever gets it decodes it.
    ///
    /// # Errors
    /// INTERNAL: it is another one.
    pub fn message<T: Message + Default>(&self) -> Result<T, Status> {
        let bytes = self.pieces().cloned().collect::<Vec<_>>().concat();
        let message = bytes.split_at_checked(PREFIX).map(|(_, message)| message).unwrap_or_default();
        T::decode(message).map_err(|error| Status::internal(error.to_string()))
    }
}

/// What sends a stream's messages, and says how it ends. It is dropped as soon as its client is gone.
pub type Sends = BoxFuture<'static, Result<(), Status>>;

/// Answers a call with a stream, whose messages go through the outlet that `begin` gets.
pub async fn many<Begun>(begin: impl FnOnce(Outlet) -> Begun) -> http::Response<Body>
where
    Begun: Future<Output = Result<Sends, Status>>,
{
    let outlet = Outlet::default();
    let begun = begin(outlet.clone()).await;
    let mut response = response(begun.map(|sends| Answering { sends: Some(sends), ..Answering::default() }));
    response.extensions_mut().insert(outlet);
    response
}

/// Answers a call with one message.
#[must_use]
pub fn one(answer: Result<Framed, Status>) -> http::Response<Body> {
    response(answer.map(|message| Answering { message, ..Answering::default() }))
}

fn response(body: Result<Answering, Status>) -> http::Response<Body> {
    match body {
        Ok(body) => {
            let mut response = http::Response::new(Body::new(body));
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
            response
        }
        Err(status) => status.into_http(),
    }
}

/// The body of an answer.
#[derive(Default)]
struct Answering {
    /// What is left of its one message.
    message: Framed,
    sends: Option<Sends>,
    ended: bool,
}

impl http_body::Body for Answering {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(piece) = self.message.take() {
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        if self.ended {
            return Poll::Ready(None);
        }
        let end = ready!(self.sends.as_mut().map_or(Poll::Ready(Ok(())), |sends| sends.as_mut().poll(cx)));
        self.ended = true;
        let mut trailers = HeaderMap::new();
        match end {
            Ok(()) => drop(trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"))),
            Err(status) => status.add_header(&mut trailers)?,
        }
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.ended
    }

    /// No upper bound, with which the answer would have a length in its head.
    fn size_hint(&self) -> SizeHint {
        let mut hint = SizeHint::new();
        hint.set_lower(self.message.bytes() as u64);
        hint
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{ServerMessage, Welcome, server_message};
    use http_body_util::BodyExt as _;

    /// As it goes over the wire.
    async fn sent<T: Message + Default>(framed: Framed) -> T {
        let body = one(Ok(framed)).into_body().collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
        let bytes = body.to_bytes();
        let length = u32::try_from(bytes.len() - PREFIX).unwrap().to_be_bytes();
        assert_eq!(bytes[..PREFIX], [&[0][..], &length].concat());
        T::decode(&bytes[PREFIX..]).unwrap()
    }

    #[tokio::test]
    async fn a_message_is_the_same_in_one_piece_and_in_several() {
        for (length, server) in [0, 1, 200, COPIED, 3 * COPIED].into_iter().flat_map(|it| [(it, ""), (it, "n1")]) {
            let shared = Welcome { cluster_id: "x".repeat(length), ..Welcome::default() };
            let rest = Welcome { server: server.into(), ..Welcome::default() };
            let whole = Welcome { server: server.into(), ..shared.clone() };
            assert_eq!(sent::<Welcome>(Framed::of(&whole)).await, whole);
            assert_eq!(sent::<Welcome>(Framed::with_field((1, &shared.cluster_id.clone().into()), &rest)).await, whole);
            let outer: ServerMessage = sent(Framed::of_field((1, &shared.encode_to_vec().into()), &rest)).await;
            assert_eq!(outer.kind, Some(server_message::Kind::Welcome(whole)));
        }
    }
}
