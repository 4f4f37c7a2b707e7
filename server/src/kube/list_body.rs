//! The body of a list response. A large one is rendered in chunks as the client reads it, so it is never in memory as a
//! whole.

use crate::api::objects::ObjectsService;
use crate::kube::response::{self, ApiResponse};
use crate::pki::Identity;
use axum::body::Body;
use axum::http::{HeaderMap, Response};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;
use std::io::{self, Write as _};

/// The size in bytes at which a chunk ends. A list that fits in one is not streamed.
const CHUNK_BYTES: usize = 1 << 20;

/// The syntax of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Syntax {
    Json,
    IndentedJson,
    Yaml,
}

/// A list whose items are rendered on demand.
pub(super) struct ListBody {
    /// The list's other fields.
    head: Value,
    /// The items, as JSON.
    items: Box<dyn Iterator<Item = Bytes> + Send>,
    /// The memory that the list keeps in use until it has been read, in bytes.
    pub held_bytes: usize,
    pub syntax: Syntax,
}

/// A list whose first chunk has been rendered.
pub(super) enum StartedList {
    Complete(ApiResponse),
    Partial(ListBody),
}

impl ListBody {
    pub(super) fn new(head: Value, items: impl Iterator<Item = Bytes> + Send + 'static, held_bytes: usize) -> Self {
        Self { head, items: Box::new(items), held_bytes, syntax: Syntax::Json }
    }

    pub(super) fn map_items(self, convert: fn(&[u8]) -> Bytes) -> Self {
        Self { items: Box::new(self.items.map(move |item| convert(&item))), ..self }
    }

    /// Renders the first chunk. Blocks.
    pub(super) fn start(mut self) -> StartedList {
        let (first, bytes) = self.next_items();
        if bytes >= CHUNK_BYTES {
            let items = Box::new(first.into_iter().chain(self.items));
            return StartedList::Partial(Self { items, held_bytes: self.held_bytes.max(bytes), ..self });
        }
        let body = [self.json_opening().as_bytes(), first.join(&b',').as_slice(), JSON_CLOSING].concat();
        StartedList::Complete(ApiResponse::json_bytes(body.into()))
    }

    /// Builds the streaming response for a client that sent `headers`. Each chunk takes a list permit of `identity`.
    pub(super) fn into_http(self, headers: &HeaderMap, objects: ObjectsService, identity: Identity) -> Response<Body> {
        let media_type = if self.syntax == Syntax::Yaml { "application/yaml" } else { "application/json" };
        let gzip = response::accepts_gzip(headers).then(|| GzEncoder::new(Vec::new(), Compression::fast()));
        let is_compressed = gzip.is_some();
        let encoder = ChunkEncoder { list: self, gzip, started: false, ended: false };
        let chunks = futures::stream::try_unfold(encoder, move |encoder| {
            // A task of its own, so that a connection that stops polling cannot keep a permit.
            let task = tokio::spawn(render_next(encoder, objects.clone(), identity.clone()));
            async move { task.await.map_err(io::Error::other)? }
        });
        response::with_body(Body::from_stream(chunks), media_type, is_compressed)
    }

    /// Returns the items of the next chunk and their size. If that is below [`CHUNK_BYTES`], they are the last ones.
    fn next_items(&mut self) -> (Vec<Bytes>, usize) {
        let (mut items, mut bytes) = (Vec::new(), 0);
        while bytes < CHUNK_BYTES
            && let Some(item) = self.items.next()
        {
            bytes += item.len();
            items.push(item);
        }
        (items, bytes)
    }

    fn items_field(&self) -> &'static str {
        if self.head["kind"] == "Table" { "rows" } else { "items" }
    }

    fn json_opening(&self) -> String {
        let mut head = self.head.to_string();
        head.pop();
        format!("{head},\"{}\":[", self.items_field())
    }
}

const JSON_CLOSING: &[u8] = b"]}\n";

async fn render_next(
    mut encoder: ChunkEncoder,
    objects: ObjectsService,
    identity: Identity,
) -> io::Result<Option<(Bytes, ChunkEncoder)>> {
    if encoder.ended {
        return Ok(None);
    }
    let render = move || encoder.next_chunk().map(|chunk| Some((chunk, encoder)));
    objects.list_limiter.run(&identity, render).await.map_err(io::Error::other)?
}

/// Encodes a list that has at least one item.
struct ChunkEncoder {
    list: ListBody,
    gzip: Option<GzEncoder<Vec<u8>>>,
    started: bool,
    ended: bool,
}

impl ChunkEncoder {
    fn next_chunk(&mut self) -> io::Result<Bytes> {
        let (items, bytes) = self.list.next_items();
        self.ended = bytes < CHUNK_BYTES;
        let (list, mut text) = (&self.list, Vec::with_capacity(bytes));
        let yaml = |value: &Value| serde_saphyr::to_string(value).map_err(|error| io::Error::other(error.to_string()));
        for item in items {
            match (list.syntax, std::mem::replace(&mut self.started, true)) {
                (Syntax::Yaml, false) => writeln!(text, "{}{}:", yaml(&list.head)?, list.items_field())?,
                (Syntax::Yaml, true) => {}
                (_, false) => text.extend(list.json_opening().into_bytes()),
                (_, true) => text.push(b','),
            }
            let parsed = || serde_json::from_slice::<Value>(&item);
            match list.syntax {
                Syntax::Json => text.extend_from_slice(&item),
                Syntax::IndentedJson => serde_json::to_writer_pretty(&mut text, &parsed()?)?,
                Syntax::Yaml => text.extend(yaml(&Value::Array(vec![parsed()?]))?.into_bytes()),
            }
        }
        if self.ended && list.syntax != Syntax::Yaml {
            text.extend_from_slice(JSON_CLOSING);
        }
        let Some(gzip) = &mut self.gzip else { return Ok(text.into()) };
        gzip.write_all(&text)?;
        if self.ended { gzip.try_finish() } else { gzip.flush() }?;
        Ok(std::mem::take(gzip.get_mut()).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::io::Read as _;

    fn list(count: usize, item_bytes: usize) -> (ListBody, Value) {
        let item = |index: usize| json!({"index": index, "lines": "a\n\n", "text": "x".repeat(item_bytes)});
        let items: Vec<Value> = (0..count).map(item).collect();
        let whole = json!({"kind": "SecretList", "items": items});
        (ListBody::new(json!({"kind": "SecretList"}), items.into_iter().map(|item| item.to_string().into()), 0), whole)
    }

    #[test]
    fn small_list_is_complete_at_once() {
        for (body, whole) in [list(0, 1), list(3, 1)] {
            let StartedList::Complete(response) = body.start() else { panic!("streamed") };
            assert_eq!(response.body, format!("{whole}\n"));
        }
    }

    #[test]
    fn chunks_make_up_the_list_in_every_syntax() {
        for (syntax, count) in [(Syntax::Json, 4), (Syntax::Json, 5), (Syntax::IndentedJson, 3), (Syntax::Yaml, 3)] {
            let (body, whole) = list(count, CHUNK_BYTES / 2);
            let StartedList::Partial(body) = body.start() else { panic!("not streamed") };
            let gzip = Some(GzEncoder::new(Vec::new(), Compression::fast()));
            let mut encoder = ChunkEncoder { list: ListBody { syntax, ..body }, gzip, started: false, ended: false };
            let chunks: Vec<Bytes> =
                std::iter::from_fn(|| (!encoder.ended).then(|| encoder.next_chunk().unwrap())).collect();
            assert_eq!(chunks.len(), count / 2 + 1);
            let mut text = String::new();
            flate2::read::GzDecoder::new(chunks.concat().as_slice()).read_to_string(&mut text).unwrap();
            let parsed: Value = match syntax {
                Syntax::Yaml => serde_saphyr::from_str(&text).unwrap(),
                _ => serde_json::from_str(&text).unwrap(),
            };
            assert!(parsed == whole, "{syntax:?}");
        }
    }
}
