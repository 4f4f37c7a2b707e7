//! The gRPC response to a list. It is encoded from the stored objects as the client reads it, so it is never in memory
//! as a whole.

use crate::api::list::{ListItem, StoredPage};
use bytes::Bytes;
use fairlead_proto::v1::ListResponse;
use fairlead_proto::wire::begin_field;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use http_body::{Frame, SizeHint};
use prost::Message as _;
use prost::encoding::{encoded_len_varint, key_len};
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;

/// Protobuf field number of `items` in [`ListResponse`].
const ITEMS_TAG: u32 = 1;
/// The size in bytes at which a chunk ends.
const CHUNK_BYTES: usize = 64 * 1024;

/// Builds the response whose message is the [`ListResponse`] of `page`.
pub(in crate::api) fn list_response(page: StoredPage) -> http::Response<Body> {
    let StoredPage { items, revision, token, remaining } = page;
    let rest = ListResponse { items: Vec::new(), revision, continue_token: token, remaining };
    let field_len = |length: usize| key_len(ITEMS_TAG) + encoded_len_varint(length as u64) + length;
    let length = rest.encoded_len() + items.iter().map(|item| field_len(item.encoded_len())).sum::<usize>();
    let mut chunk = vec![0]; // Not compressed.
    chunk.extend(u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    let unsent_bytes = chunk.len() + length;
    rest.encode_raw(&mut chunk);
    let body = ListBody { chunk, items: items.into_iter(), unsent_bytes, ended: false };
    let mut response = http::Response::new(Body::new(body));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

struct ListBody {
    /// The start of the next chunk.
    chunk: Vec<u8>,
    items: std::vec::IntoIter<ListItem>,
    unsent_bytes: usize,
    ended: bool,
}

impl http_body::Body for ListBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut chunk = std::mem::take(&mut self.chunk);
        while chunk.len() < CHUNK_BYTES
            && let Some(item) = self.items.next()
        {
            let encoded = item.encoding();
            begin_field(ITEMS_TAG, encoded.len(), &mut chunk);
            chunk.extend_from_slice(&encoded);
        }
        self.unsent_bytes = self.unsent_bytes.saturating_sub(chunk.len());
        if !chunk.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(chunk.into()))));
        }
        if std::mem::replace(&mut self.ended, true) {
            return Poll::Ready(None);
        }
        let trailers = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.ended
    }

    /// Sets no upper bound, because an exact size would add a `content-length` header to the response.
    fn size_hint(&self) -> SizeHint {
        let mut hint = SizeHint::new();
        hint.set_lower(self.unsent_bytes as u64);
        hint
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::list::stored_list;
    use crate::machine::fixtures::{World, service};
    use fairlead_proto::v1::{Kind, ListRequest};
    use http_body_util::BodyExt as _;

    #[tokio::test]
    async fn chunks_make_up_the_list_response() {
        let mut world = World::new();
        for index in 0..8 {
            let mut service = service(&format!("web{index}"));
            service.metadata.as_mut().unwrap().annotations.insert("note".into(), "x".repeat(CHUNK_BYTES / 3));
            world.create(service);
        }
        for (kind, limit) in [(Kind::Service, 0), (Kind::Service, 5), (Kind::Namespace, 0), (Kind::Pod, 0)] {
            let request = ListRequest { kind: kind.into(), limit, ..ListRequest::default() };
            let body = list_response(stored_list(&world.snapshot, &request, 0).unwrap()).into_body();
            let announced = http_body::Body::size_hint(&body).lower();
            let bytes = body.collect().await.unwrap().to_bytes();
            let (prefix, message) = bytes.split_at(5);
            assert_eq!(announced, bytes.len() as u64);
            assert_eq!(prefix[1..], u32::try_from(message.len()).unwrap().to_be_bytes());
            let expected = stored_list(&world.snapshot, &request, 0).unwrap().into_response();
            assert_eq!(ListResponse::decode(message).unwrap(), expected);
        }
    }
}
