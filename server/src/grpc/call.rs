//! What a client sends, cut into gRPC's messages. One that comes in one piece is not copied, and a silent stream holds no buffer.

use crate::grpc::framed::PREFIX;
use crate::pki::Identity;
use crate::pki::listener::Caller;
use bytes::{Buf as _, Bytes};
use http_body_util::BodyExt as _;
use prost::Message;
use std::marker::PhantomData;
use tonic::Status;
use tonic::body::Body;

/// A call whose messages are of one type.
pub struct Call<T> {
    /// Who calls; nobody, if the request came past the door.
    pub who: Identity,
    body: Body,
    pieces: Pieces,
    of: PhantomData<fn() -> T>,
}

impl<T: Message + Default> Call<T> {
    /// Each message may have `most` bytes.
    #[must_use]
    pub fn new(mut request: http::Request<Body>, most: usize) -> Self {
        let who = request.extensions_mut().remove::<Caller>().map_or(Identity::Anonymous, |caller| caller.identity);
        Self { who, body: request.into_body(), pieces: Pieces::new(most), of: PhantomData }
    }

    /// The message of a call that has one.
    ///
    /// # Errors
    /// As [`Self::message`]; INVALID_ARGUMENT if it has none.
    pub async fn only(&mut self) -> Result<T, Status> {
        self.message().await?.ok_or_else(|| Status::invalid_argument("the call has no message"))
    }

    /// The next message; `None`: the client has ended. Nothing is lost if it is given up.
    ///
    /// # Errors
    /// The connection's; as [`Pieces::message`]; INTERNAL if it is none.
    pub async fn message(&mut self) -> Result<Option<T>, Status> {
        loop {
            if let Some(message) = self.pieces.message()? {
                return T::decode(&*message).map(Some).map_err(|error| Status::internal(error.to_string()));
            }
            match self.body.frame().await.transpose()? {
                Some(frame) => self.pieces.add(frame.into_data().unwrap_or_default()),
                None if self.pieces.begun.is_empty() => return Ok(None),
                None => return Err(Status::internal("the call ends within a message")),
            }
        }
    }
}

/// Messages out of the pieces that they come in ("Length-Prefixed-Message" of gRPC over HTTP/2). Pure.
pub struct Pieces {
    most: usize,
    /// What earlier pieces had of the next message, prefix included. It grows with what comes, not with what is announced.
    begun: Vec<u8>,
    piece: Bytes,
}

impl Pieces {
    /// Each message may have `most` bytes.
    #[must_use]
    pub fn new(most: usize) -> Self {
        Self { most, begun: Vec::new(), piece: Bytes::new() }
    }

    /// Takes the next piece, after [`Self::message`] has said `None`.
    pub fn add(&mut self, piece: Bytes) {
        debug_assert!(self.piece.is_empty());
        self.piece = piece;
    }

    /// The next message, if all of it is there.
    ///
    /// # Errors
    /// OUT_OF_RANGE if it is too long; UNIMPLEMENTED if it is compressed.
    pub fn message(&mut self) -> Result<Option<Bytes>, Status> {
        let whole = if self.begun.is_empty() { self.length(&self.piece)? } else { None };
        let mut message = match whole.filter(|length| *length <= self.piece.len()) {
            Some(length) => self.take(length),
            None => {
                self.fill(PREFIX);
                let Some(length) = self.length(&self.begun)? else { return Ok(None) };
                self.fill(length);
                if self.begun.len() < length {
                    return Ok(None);
                }
                std::mem::take(&mut self.begun).into()
            }
        };
        message.advance(PREFIX);
        Ok(Some(message))
    }

    /// With its last byte a piece is let go: it is part of the connection's buffer.
    fn take(&mut self, most: usize) -> Bytes {
        if most < self.piece.len() { self.piece.split_to(most) } else { std::mem::take(&mut self.piece) }
    }

    fn fill(&mut self, length: usize) {
        let taken = self.take(length.saturating_sub(self.begun.len()));
        self.begun.extend_from_slice(&taken);
    }

    /// Bytes of the message that begins so, prefix included; `None`: they are too few to tell.
    fn length(&self, begin: &[u8]) -> Result<Option<usize>, Status> {
        let Some([compressed, length @ ..]) = begin.first_chunk::<PREFIX>() else { return Ok(None) };
        if *compressed != 0 {
            return Err(Status::unimplemented("messages may not be compressed"));
        }
        let (length, most) = (u32::from_be_bytes(*length) as usize, self.most);
        if length > most {
            return Err(Status::out_of_range(format!("the message is too large: {length} bytes, the limit is {most}")));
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
        fn messages_are_the_same_however_they_are_cut(
            said in vec(vec(any::<u8>(), 0..=20), 0..8),
            cuts in vec(0_usize..40, 0..30),
        ) {
            let framed = |message: &Vec<u8>| [&[0, 0, 0, 0, u8::try_from(message.len()).unwrap()], &message[..]].concat();
            let mut rest: Bytes = said.iter().flat_map(framed).collect();
            let (mut pieces, mut heard) = (Pieces::new(20), Vec::new());
            for cut in cuts.into_iter().chain([usize::MAX]) {
                pieces.add(rest.split_to(cut.min(rest.len())));
                heard.extend(std::iter::from_fn(|| pieces.message().unwrap()));
            }
            prop_assert_eq!(heard, said);
            prop_assert_eq!(pieces.begun.capacity(), 0);
        }
    }

    #[tokio::test]
    async fn what_is_too_long_compressed_cut_off_or_no_message_is_refused() {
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
                Call::<Goodbye>::new(http::Request::new(body), 8).only().await.unwrap_err().code(),
                code,
                "{bytes:?}"
            );
        }
    }
}
