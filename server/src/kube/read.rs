//! The `get` and `list` verbs: select objects from one snapshot and render them in the negotiated format.

use crate::api::authz::Verb;
use crate::api::list::{self, Page, Unlisted};
use crate::api::{history, status};
use crate::kube::answer::Answer;
use crate::kube::failure::{self, Failure};
use crate::kube::render_cache::{self, Form, Rendered};
use crate::kube::request::{Asked, Revision, Target};
use crate::kube::view::{Selected, View, key_of, rendered_slice};
use crate::kube::{Kube, leases, ranges};
use crate::machine::Snapshot;
use crate::pki::Identity;
use crate::runtime::time::now_ms;
use bytes::Bytes;
use fairlead_kube::accept::{Version, Wanted};
use fairlead_kube::table::{self, Include, Shape};
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::Kind;
use serde_json::{Value, json};
use std::sync::Arc;

/// One page of a list, with its items already serialized.
struct Items {
    bytes: Vec<Bytes>,
    revision: u64,
    token: String,
    remaining: Option<u64>,
}

impl Kube {
    /// Returns a snapshot that satisfies the query's `resourceVersion`.
    pub(super) async fn snapshot(&self, asked: &Asked) -> Result<Arc<Snapshot>, Failure> {
        match asked.revision {
            Revision::Newest => self.consensus.read().await.map_err(|error| status::unreadable(&error).into()),
            Revision::Any => Ok(self.consensus.local()),
            Revision::At(revision) => Ok(self.objects.reached(revision).await?),
        }
    }

    /// Checks that `identity` is allowed to read `target`.
    pub(super) fn may_read(&self, who: &Identity, view: View, target: &Target) -> Result<(), Failure> {
        Ok(self.objects.may(who, (Verb::Read, &read_key(view, target)))?)
    }

    /// Returns one object.
    pub(super) async fn get(
        &self,
        who: &Identity,
        target: &Target,
        (asked, wanted): (&Asked, Wanted),
    ) -> Result<Answer, Failure> {
        let Some(view) = View::of(target.resource) else {
            let all = self.made(who, target, asked).await?;
            let found =
                all.items.into_iter().find(|item| item.pointer("/metadata/name") == Some(&target.name.clone().into()));
            let found = found.ok_or_else(|| failure::not_found(target.resource, &target.name))?;
            return Ok(one(&found, (target, wanted), asked));
        };
        self.may_read(who, view, target)?;
        let snapshot = self.snapshot(asked).await?;
        let own = view.own().map(|kind| Key::new(kind, &target.namespace, &target.name));
        let since = history::since(&snapshot, who, &target.namespace);
        let live = own.as_ref().and_then(|key| history::now(&snapshot, key));
        let found = match (live.filter(|object| object.metadata().revision > since), view) {
            (Some(object), _) if wanted == Wanted::Json => {
                let bytes = self.rendered.all((view, Form::Whole), std::slice::from_ref(&object));
                return Ok(Answer::bytes(bytes.into_iter().next().unwrap_or_default()));
            }
            (Some(object), _) => view.render(&object).into_iter().next(),
            (None, View::Own(_)) => None,
            (None, View::Slices) => own.and_then(|key| rendered_slice(&snapshot.state, &key)),
            (None, View::Addresses) => {
                let expected_key = format!("{}/{}", target.namespace, target.name);
                let objects = snapshot.state.list(Kind::Service, "");
                objects.flat_map(|object| view.render(&object)).find(|value| key_of(value) == expected_key)
            }
        };
        let found = found.ok_or_else(|| failure::not_found(target.resource, &target.name))?;
        Ok(one(&found, (target, wanted), asked))
    }

    /// Returns a list, or one page of it.
    pub(super) async fn list(
        &self,
        who: &Identity,
        target: &Target,
        (asked, wanted): (&Asked, Wanted),
    ) -> Result<Answer, Failure> {
        let now = seconds();
        let form = form(wanted, asked.include, now);
        let items = match View::of(target.resource) {
            Some(view) => {
                self.may_read(who, view, target)?;
                let mut selected = selected(view, target, asked)?;
                let snapshot = match list::begun_at(&asked.token).map_err(unlisted)? {
                    0 => self.snapshot(asked).await?,
                    begun => self.objects.reached(begun).await?,
                };
                selected.since(history::since(&snapshot, who, &target.namespace));
                let page = page_of(asked);
                let rendered = self.rendered.clone();
                let unselective = asked.labels.is_empty() && asked.fields.is_empty();
                let _permit = self.objects.turn(who).await?;
                let listed = tokio::task::spawn_blocking(move || {
                    let listed = list::page(&snapshot, &selected.bases, &page)?;
                    let bytes = match view {
                        View::Own(_) => rendered.all((view, form), &listed.items),
                        View::Slices | View::Addresses => others(&selected, (&rendered, form), &listed.items),
                    };
                    let remaining = (unselective && listed.remaining > 0).then_some(listed.remaining);
                    Ok(Items { bytes, revision: listed.revision, token: listed.token, remaining })
                });
                let listed = listed.await.map_err(|error| Failure::new(500, "InternalError", error.to_string()))?;
                listed.map_err(|unlisted| expired(unlisted, &asked.token))?
            }
            None => {
                let made = self.made(who, target, asked).await?;
                let bytes = made.items.iter().map(|item| made_bytes(made.table, form, item)).collect();
                Items { bytes, revision: made.revision, token: String::new(), remaining: None }
            }
        };
        Ok(assembled(target, (wanted, form), &items))
    }

    /// Lists a resource that has no stored objects: Leases, built from node heartbeats, or ServiceCIDRs, built from the
    /// cluster settings.
    pub(super) async fn made(&self, who: &Identity, target: &Target, asked: &Asked) -> Result<Made, Failure> {
        self.objects.may(who, (Verb::Read, &Key::new(Kind::Node, "", "")))?;
        let snapshot = self.snapshot(asked).await?;
        let mut made = match target.resource.plural {
            "leases" => leases::made(&snapshot, &self.nodes.board().await.nodes, now_ms()),
            _ => ranges::made(&snapshot),
        };
        if !asked.labels.is_empty() || !asked.fields.is_empty() {
            let selected = Selected::of_made((&asked.labels, &asked.fields)).map_err(unlisted)?;
            made.items.retain(|item| selected.matches(item));
        }
        made.items.retain(|item| {
            let namespace = item.pointer("/metadata/namespace").and_then(Value::as_str).unwrap_or_default();
            target.namespace.is_empty() || namespace == target.namespace
        });
        Ok(made)
    }
}

/// Returns the key that a caller must be allowed to read in order to see `target`.
pub(super) fn read_key(view: View, target: &Target) -> Key {
    match view.own() {
        Some(kind) if kind.is_namespaced() => Key::new(kind, &target.namespace, &target.name),
        Some(kind) => Key::new(kind, "", &target.name),
        // IPAddresses are cluster-scoped, so they require read access to Services in all namespaces.
        None => Key::new(Kind::Service, "", ""),
    }
}

/// Objects that are synthesized on each read instead of being stored.
pub struct Made {
    /// The objects, as JSON.
    pub items: Vec<Value>,
    /// The revision of the snapshot they were built from.
    pub revision: u64,
    /// The table that displays them.
    pub table: table::Of,
}

/// Builds the selector for a request from its path and query.
pub(super) fn selected(view: View, target: &Target, asked: &Asked) -> Result<Selected, Failure> {
    let selected = Selected::parse(view, &target.namespace, (&asked.labels, &asked.fields)).map_err(unlisted)?;
    Ok(selected.named(&target.name))
}

pub(super) fn unlisted(unlisted: Unlisted) -> Failure {
    status::unlisted(unlisted).into()
}

/// Converts the error from fetching a page. If the page's revision has been compacted, the failure includes a token
/// that continues the list from the current state.
fn expired(why: Unlisted, token: &str) -> Failure {
    match (why, list::inconsistent(token)) {
        (Unlisted::Compacted { .. }, Some(token)) if !token.is_empty() => {
            let message = "The provided continue parameter is too old to display a consistent list result. You can start a \
                new list without the continue parameter, or use the continue token in this response to retrieve the \
                remainder of the results, which may then show objects as of different times.";
            let mut failure = Failure::new(410, "Expired", message);
            failure.token = token;
            failure
        }
        (why, _) => unlisted(why),
    }
}

fn page_of(asked: &Asked) -> Page {
    let at = match (asked.exact, asked.revision) {
        (Some(true), Revision::At(revision)) => Some(revision),
        _ => None,
    };
    Page { limit: asked.limit, token: asked.token.clone(), at }
}

/// Renders the items of a view in which one stored object can yield several items. Objects that the view serves
/// directly go through the cache; derived items are filtered by `selector`.
fn others(selected: &Selected, (cache, form): (&Rendered, Form), objects: &[ObjectRef]) -> Vec<Bytes> {
    let view = selected.view;
    let one = |object: &ObjectRef| {
        if view.shows(object.object_kind()) {
            return cache.all((view, form), std::slice::from_ref(object));
        }
        let matching = view.render(object).into_iter().filter(|value| selected.matches(value));
        matching.map(|value| render_cache::bytes(view.table(), form, &value)).collect()
    };
    objects.iter().flat_map(one).collect()
}

fn made_bytes(of: table::Of, form: Form, item: &Value) -> Bytes {
    render_cache::bytes(of, form, item)
}

/// Returns how each item must be rendered for a response in `format`.
pub(super) fn form(wanted: Wanted, include: Include, now: i64) -> Form {
    match wanted {
        Wanted::Table { version } => Form::Row(include, version, now),
        Wanted::PartialObjectMetadata { version } | Wanted::PartialObjectMetadataList { version } => {
            Form::Partial(version)
        }
        _ => Form::Whole,
    }
}

/// Returns this server's current time in seconds since the Unix epoch.
pub(super) fn seconds() -> i64 {
    i64::try_from(now_ms() / 1000).unwrap_or(i64::MAX)
}

/// Builds the response for a single object in the negotiated format.
pub(super) fn one(value: &Value, (target, wanted): (&Target, Wanted), asked: &Asked) -> Answer {
    match wanted {
        Wanted::Table { version } => {
            let revision = value.pointer("/metadata/resourceVersion").cloned().unwrap_or_default();
            let metadata = json!({"resourceVersion": revision});
            let shape = Shape { metadata, include: asked.include, version, now: seconds(), ..Shape::default() };
            Answer::json(&table::table(table_of(target), std::iter::once(value), shape))
        }
        Wanted::PartialObjectMetadata { version } => Answer::json(&table::partial(value, version)),
        _ => Answer::json(value),
    }
}

/// Returns the table that displays the target's resource.
pub(super) fn table_of(target: &Target) -> table::Of {
    match (View::of(target.resource), target.resource.plural) {
        (Some(view), _) => view.table(),
        (None, "leases") => table::Of::Lease,
        (None, _) => table::Of::ServiceCidr,
    }
}

fn table_bytes((of, version): (table::Of, Version), metadata: &Value, rows: &[Bytes]) -> Bytes {
    let head = format!(
        "{{\"kind\":\"Table\",\"apiVersion\":\"{}\",\"metadata\":{metadata},\"columnDefinitions\":{},\"rows\":",
        version.api_version(),
        table::columns(of)
    );
    joined(&head, rows)
}

/// Appends `items` to `prefix` as a JSON array and closes the enclosing object.
fn joined(head: &str, items: &[Bytes]) -> Bytes {
    let length = items.iter().map(|item| item.len() + 1).sum::<usize>() + head.len() + 4;
    let mut text = Vec::with_capacity(length);
    text.extend_from_slice(head.as_bytes());
    text.push(b'[');
    for (number, item) in items.iter().enumerate() {
        if number > 0 {
            text.push(b',');
        }
        text.extend_from_slice(item);
    }
    text.extend_from_slice(b"]}\n");
    Bytes::from(text)
}

fn assembled(target: &Target, (wanted, form): (Wanted, Form), items: &Items) -> Answer {
    let mut metadata = json!({"resourceVersion": items.revision.to_string()});
    if !items.token.is_empty() {
        metadata["continue"] = items.token.clone().into();
    }
    if let Some(remaining) = items.remaining {
        metadata["remainingItemCount"] = remaining.into();
    }
    let resource = target.resource;
    let body = match (wanted, form) {
        (Wanted::Table { version }, _) => table_bytes((table_of(target), version), &metadata, &items.bytes),
        (_, Form::Partial(version)) => joined(
            &format!(
                "{{\"kind\":\"PartialObjectMetadataList\",\"apiVersion\":\"{}\",\"metadata\":{metadata},\"items\":",
                version.api_version()
            ),
            &items.bytes,
        ),
        _ => joined(
            &format!(
                "{{\"kind\":\"{}List\",\"apiVersion\":\"{}\",\"metadata\":{metadata},\"items\":",
                resource.kind,
                resource.api_version()
            ),
            &items.bytes,
        ),
    };
    Answer::bytes(body)
}
