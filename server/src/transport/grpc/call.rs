//! Decodes a request body into gRPC messages.
//!
//! A message that arrives in a single chunk is not copied, and an idle stream holds no buffer.

use crate::pki::Identity;
use crate::transport::grpc::framed::PREFIX;
use crate::transport::listener::Caller;
use bytes::{Buf as _, Bytes};
use http_body_util::BodyExt as _;
use prost::Message;
use std::marker::PhantomData;
use tonic::Status;
use tonic::body::Body;

/// The request side of a gRPC call with messages of type `T`.
pub struct Call<T> {
    /// The caller's identity. Anonymous if the request has no [`Caller`] extension.
    pub who: Identity,
    body: Body,
    deframer: Deframer,
    message_type: PhantomData<fn() -> T>,
}

impl<T: Message + Default> Call<T> {
    /// Wraps `request`, limiting each message to `max_bytes`.
    #[must_use]
    pub fn new(mut request: http::Request<Body>, max_bytes: usize) -> Self {
        let identity =
            request.extensions_mut().remove::<Caller>().map_or(Identity::Anonymous, |caller| caller.identity);
        Self { who: identity, body: request.into_body(), deframer: Deframer::new(max_bytes), message_type: PhantomData }
    }

    /// Reads the request message of a unary call.
    ///
    /// # Errors
    /// Fails like [`Self::message`], or with INVALID_ARGUMENT if the call has no message.
    pub async fn single_message(&mut self) -> Result<T, Status> {
        self.message().await?.ok_or_else(|| Status::invalid_argument("the request contains no message"))
    }

    /// Reads the next message, or returns `None` at the end of the request stream. This method is cancel safe.
    ///
    /// # Errors
    /// Returns transport errors, the errors of [`Deframer::message`], and INTERNAL for a truncated or undecodable
    /// message.
    pub async fn message(&mut self) -> Result<Option<T>, Status> {
        loop {
            if let Some(message) = self.deframer.message()? {
                return T::decode(&*message).map(Some).map_err(|error| Status::internal(error.to_string()));
            }
            match self.body.frame().await.transpose()? {
                Some(frame) => self.deframer.add(frame.into_data().unwrap_or_default()),
                None if self.deframer.partial.is_empty() => return Ok(None),
                None => return Err(Status::internal("the request stream ended in the middle of a message")),
            }
        }
    }
}

/// Reassembles gRPC messages ("Length-Prefixed-Message" in gRPC over HTTP/2) from body chunks. It performs no I/O.
pub struct Deframer {
    max_bytes: usize,
    /// The part of the next message received in earlier chunks, including the prefix. It grows with the bytes received,
    /// not with the announced length.
    partial: Vec<u8>,
    chunk: Bytes,
}

impl Deframer {
    /// Creates a deframer that limits each message to `max_bytes`.
    #[must_use]
    pub fn new(max_bytes: usize) -> Self {
        Self { max_bytes, partial: Vec::new(), chunk: Bytes::new() }
    }

    /// Adds the next chunk. Call this only after [`Self::message`] has returned `None`.
    pub fn add(&mut self, chunk: Bytes) {
        debug_assert!(self.chunk.is_empty());
        self.chunk = chunk;
    }

    /// Returns the next message if it has been received completely.
    ///
    /// # Errors
    /// Returns OUT_OF_RANGE if the message is too large, and UNIMPLEMENTED if it is compressed.
    pub fn message(&mut self) -> Result<Option<Bytes>, Status> {
        let message_length = if self.partial.is_empty() { self.framed_length(&self.chunk)? } else { None };
        let mut message = match message_length.filter(|length| *length <= self.chunk.len()) {
            Some(length) => self.take(length),
            None => {
                self.fill(PREFIX);
                let Some(length) = self.framed_length(&self.partial)? else { return Ok(None) };
                self.fill(length);
                if self.partial.len() < length {
                    return Ok(None);
                }
                std::mem::take(&mut self.partial).into()
            }
        };
        message.advance(PREFIX);
        Ok(Some(message))
    }

    /// Takes up to `max_bytes` from the current chunk. An exhausted chunk is released, because it shares the
    /// connection's buffer.
    fn take(&mut self, max_bytes: usize) -> Bytes {
        if max_bytes < self.chunk.len() { self.chunk.split_to(max_bytes) } else { std::mem::take(&mut self.chunk) }
    }

    fn fill(&mut self, length: usize) {
        let taken = self.take(length.saturating_sub(self.partial.len()));
        self.partial.extend_from_slice(&taken);
    }

    /// Returns the total length of the message that starts at `data`, or `None` if the prefix is incomplete.
    fn framed_length(&self, data: &[u8]) -> Result<Option<usize>, Status> {
        let Some([compressed, length @ ..]) = data.first_chunk::<PREFIX>() else { return Ok(None) };
        if *compressed != 0 {
            return Err(Status::unimplemented("compressed messages are not supported"));
        }
        let (length, max_bytes) = (u32::from_be_bytes(*length) as usize, self.max_bytes);
        if length > max_bytes {
            return Err(Status::out_of_range(format!(
                "the message is too large: {length} bytes, the limit is {max_bytes}"
            )));
        }
        Ok(Some(PREFIX + length))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::Goodbye;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use tonic::Code;

    proptest! {
        #[test]
        fn reassembles_messages_from_arbitrary_chunks(
            sent in vec(vec(any::<u8>(), 0..=20), 0..8),
            cuts in vec(0_usize..40, 0..30),
        ) {
            let framed = |message: &Vec<u8>| [&[0, 0, 0, 0, u8::try_from(message.len()).unwrap()], &message[..]].concat();
            let mut rest: Bytes = sent.iter().flat_map(framed).collect();
            let (mut deframer, mut received) = (Deframer::new(20), Vec::new());
            for cut in cuts.into_iter().chain([usize::MAX]) {
                deframer.add(rest.split_to(cut.min(rest.len())));
                received.extend(std::iter::from_fn(|| deframer.message().unwrap()));
            }
            prop_assert_eq!(received, sent);
            prop_assert_eq!(deframer.partial.capacity(), 0);
        }
    }

    #[tokio::test]
    async fn rejects_oversized_compressed_truncated_and_invalid_messages() {
        for (bytes, code) in [
            (&b"\0\0\0\0\x09"[..], Code::OutOfRange),
            (b"\0\xff\xff\xff\xff", Code::OutOfRange),
            (b"\x01\0\0\0\0", Code::Unimplemented),
            (b"", Code::InvalidArgument),
            (b"\0\0", Code::Internal),
            (b"\0\0\0\0\x02\x0a", Code::Internal),
            (b"\0\0\0\0\x01\xff", Code::Internal),
        ] {
            let body = Body::new(http_body_util::Full::new(Bytes::from_static(bytes)));
            assert_eq!(
                Call::<Goodbye>::new(http::Request::new(body), 8).single_message().await.unwrap_err().code(),
                code,
                "{bytes:?}"
            );
        }
    }
}
