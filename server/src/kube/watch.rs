//! The `watch` verb: streams one line of JSON per event, as full objects, metadata or table rows. Watchers that use the
//! same format share the serialized objects.

use crate::api::history;
use crate::api::watch::lost;
use crate::api::watch::stream::{self, Lens, STREAM_BUFFER, Watcher};
use crate::kube::Kube;
use crate::kube::failure::Failure;
use crate::kube::read::{form, read_key, seconds, selected, table_of, unlisted};
use crate::kube::render_cache::{self, Form, Rendered};
use crate::kube::request::{Asked, Revision, Target};
use crate::kube::view::{Seen, Selected, View};
use crate::machine::{Change, Snapshot};
use crate::pki::Identity;
use axum::body::Body;
use axum::http::{HeaderValue, Response, header};
use bytes::{BufMut as _, Bytes, BytesMut};
use fairlead_kube::accept::Wanted;
use fairlead_kube::table::{self, Include};
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{EventType, Kind};
use futures::StreamExt as _;
use rand::Rng as _;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// A watch without `timeoutSeconds` ends after a random number of seconds in this range (one to two times
/// kube-apiserver's `--min-request-timeout`).
const LIFE_SECONDS: std::ops::Range<u64> = 1_800..3_600;

/// Encodes the events of one watch as lines of JSON.
struct Lines {
    selected: Selected,
    /// Synthetic items, which are sent with the initial state and never updated.
    made: Vec<Value>,
    rendered: Arc<Rendered>,
    wanted: Wanted,
    include: Include,
    /// The `apiVersion` and `kind` of the watched resource, for bookmarks.
    named: (String, &'static str),
    bookmarks: bool,
    /// Whether to send a bookmark at the end of the initial events.
    initial_end: bool,
    of: table::Of,
    /// Whether the table's column definitions have been sent.
    headed: AtomicBool,
}

impl Kube {
    /// Starts a watch and returns its streaming response.
    pub(super) async fn watch(
        &self,
        who: &Identity,
        target: &Target,
        (asked, wanted): (&Asked, Wanted),
    ) -> Result<Response<Body>, Failure> {
        let (mut selected, made) = match View::of(target.resource) {
            Some(view) => {
                self.may_read(who, view, target)?;
                (selected(view, target, asked)?, Vec::new())
            }
            None => {
                let made = self.made(who, target, &Asked { revision: Revision::Any, ..asked.clone() }).await?;
                (Selected::of_made((&asked.labels, &asked.fields)).map_err(unlisted)?, made.items)
            }
        };
        let from = self.start(asked).await?;
        selected.since(history::since(&self.consensus.local(), who, &target.namespace));
        let lens = Lines {
            selected,
            made,
            rendered: self.rendered.clone(),
            wanted,
            include: asked.include,
            named: (target.resource.api_version(), target.resource.kind),
            bookmarks: asked.bookmarks,
            initial_end: asked.initial_events == Some(true) && asked.bookmarks,
            of: table_of(target),
            headed: AtomicBool::new(false),
        };
        let (to, lines) = mpsc::channel(STREAM_BUFFER);
        let key = View::of(target.resource).map_or_else(|| Key::new(Kind::Node, "", ""), |view| read_key(view, target));
        let lost = lost(self.consensus.clone(), who.clone(), key);
        tokio::spawn(Watcher { lens, from, to }.run(self.consensus.subscribe(), lost, self.cancel.clone()));
        let life = asked.timeout_seconds.unwrap_or_else(|| rand::rng().random_range(LIFE_SECONDS));
        let until = Box::pin(tokio::time::sleep(Duration::from_secs(life.min(u64::from(u32::MAX)))));
        let lines = ReceiverStream::new(lines).filter_map(|line| async move {
            match line {
                Ok(line) => Some(Ok::<Bytes, std::convert::Infallible>(line)),
                // If the server becomes unavailable, end the stream without an error; the client starts a new watch.
                Err(ended) if ended.code() == tonic::Code::Unavailable => None,
                Err(ended) => Some(Ok(error(&Failure::from(ended)))),
            }
        });
        let mut response = Response::new(Body::from_stream(lines.take_until(until)));
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
        Ok(response)
    }

    /// Returns the revision after which the watch starts, or `None` if it starts with the current state. That state is
    /// at least as new as the query requires.
    async fn start(&self, asked: &Asked) -> Result<Option<u64>, Failure> {
        let with_state = match (asked.initial_events, asked.revision) {
            (Some(wanted), _) => wanted,
            (None, Revision::At(_)) => false,
            (None, Revision::Newest | Revision::Any) => true,
        };
        let snapshot = self.snapshot(asked).await?;
        if with_state {
            return Ok(None);
        }
        // A compacted revision is not rejected here. As in kube-apiserver, the watch starts and then reports the error
        // as an event (see `Watcher`), which makes clients relist.
        match asked.revision {
            Revision::At(revision) => Ok(Some(revision)),
            Revision::Newest | Revision::Any => Ok(Some(snapshot.state.revision())),
        }
    }
}

impl Lines {
    fn form(&self) -> Form {
        form(self.wanted, self.include, seconds())
    }

    fn object(&self, kind: EventType, object: &ObjectRef) -> Vec<Bytes> {
        let parts = self.rendered.all((self.selected.view, self.form()), std::slice::from_ref(object));
        parts.iter().map(|part| self.line(kind, part)).collect()
    }

    fn value(&self, kind: EventType, value: &Value) -> Bytes {
        self.line(kind, &render_cache::bytes(self.of, self.form(), value))
    }

    /// Wraps an already serialized item in a watch event.
    fn line(&self, kind: EventType, part: &[u8]) -> Bytes {
        let kind = match kind {
            EventType::Added => "ADDED",
            EventType::Deleted => "DELETED",
            _ => "MODIFIED",
        };
        let mut line = BytesMut::with_capacity(part.len() + 160);
        line.put_slice(format!("{{\"type\":\"{kind}\",\"object\":").as_bytes());
        if let Wanted::Table { version } = self.wanted {
            // Clients reuse the column definitions from the first event.
            let columns = if self.headed.swap(true, Ordering::Relaxed) { Value::Null } else { table::columns(self.of) };
            let head = format!("{{\"kind\":\"Table\",\"apiVersion\":\"{}\",\"metadata\":{{}}", version.api_version());
            line.put_slice(format!("{head},\"columnDefinitions\":{columns},\"rows\":[").as_bytes());
            line.put_slice(part);
            line.put_slice(b"]}");
        } else {
            line.put_slice(part);
        }
        line.put_slice(b"}\n");
        line.freeze()
    }
}

impl Lens for Lines {
    type Item = Bytes;

    fn since(&self) -> u64 {
        self.selected.bases.first().map_or(0, |base| base.since)
    }

    fn initial<'a>(&'a self, snapshot: &'a Snapshot) -> Box<dyn Iterator<Item = Bytes> + Send + 'a> {
        let view = self.selected.view;
        let made = self.made.iter().map(|value| self.value(EventType::Added, value));
        let objects = self.selected.bases.iter().flat_map(move |base| stream::selected(base, snapshot));
        Box::new(made.chain(objects.flat_map(move |object| {
            if view.shows(object.object_kind()) {
                return self.object(EventType::Added, &object);
            }
            let matching = view.render(&object).into_iter().filter(|value| self.selected.matches(value));
            matching.map(|value| self.value(EventType::Added, &value)).collect()
        })))
    }

    fn change(&self, change: &Change) -> Vec<Bytes> {
        let events = self.selected.changed(change).into_iter();
        let lines = events.map(|(kind, seen)| match seen {
            Seen::Object(object) => self.object(kind, &object),
            Seen::Value(value) => vec![self.value(kind, &value)],
        });
        lines.flatten().collect()
    }

    fn bookmark(&self, revision: u64, initial_end: bool) -> Option<Bytes> {
        if !self.bookmarks || (initial_end && !self.initial_end) {
            return None;
        }
        let mut metadata = json!({"resourceVersion": revision.to_string(), "creationTimestamp": null});
        if initial_end {
            metadata["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        let partial = json!({"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": metadata});
        let object = match self.wanted {
            Wanted::Table { version } => json!({
                "kind": "Table", "apiVersion": version.api_version(), "metadata": {"resourceVersion": revision.to_string()},
                "columnDefinitions": null, "rows": [{"cells": [], "object": partial}],
            }),
            Wanted::PartialObjectMetadata { .. } | Wanted::PartialObjectMetadataList { .. } => partial,
            _ => json!({"kind": self.named.1, "apiVersion": self.named.0, "metadata": metadata}),
        };
        let line = json!({"type": "BOOKMARK", "object": object});
        Some(Bytes::from(format!("{line}\n")))
    }
}

/// Encodes the `ERROR` event that ends a failed watch.
pub(super) fn error(failure: &Failure) -> Bytes {
    Bytes::from(format!("{}\n", json!({"type": "ERROR", "object": failure.status()})))
}
