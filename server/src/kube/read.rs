//! The `get` and `list` verbs: select objects from one snapshot and render them in the negotiated format.

use crate::api::authz::Verb;
use crate::api::list::{self, ListError, ListItem, PageRequest};
use crate::api::{history, status};
use crate::kube::failure::{self, Failure};
use crate::kube::list_body::{ListBody, StartedList};
use crate::kube::render_cache::{self, ItemFormat, RenderCache};
use crate::kube::request::{QueryOptions, ReadRevision, Target};
use crate::kube::response::ApiResponse;
use crate::kube::view::{View, ViewSelector, find_derived_slice, namespaced_name};
use crate::kube::{RestApi, synthetic};
use crate::machine::{Packed, Snapshot};
use crate::pki::Identity;
use crate::runtime::time::now_ms;
use bytes::Bytes;
use fairlead_kube::accept::ResponseFormat;
use fairlead_kube::table::{self, IncludeObject, TableOptions};
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::Kind;
use serde_json::{Value, json};
use std::sync::Arc;

/// A larger object, in encoded bytes, is rendered like a list: off the runtime's threads, and only a few at a time.
const MAX_INLINE_BYTES: usize = 16 << 10;

impl RestApi {
    /// Returns a snapshot that satisfies the query's `resourceVersion`.
    pub(super) async fn snapshot(&self, query: &QueryOptions) -> Result<Arc<Snapshot>, Failure> {
        match query.revision {
            ReadRevision::Newest => self.consensus.read().await.map_err(|error| status::read_failed(&error).into()),
            ReadRevision::Any => Ok(self.objects.read_stale().await?),
            ReadRevision::At(revision) => Ok(self.objects.wait_for_revision(revision).await?),
        }
    }

    /// Checks that `identity` is allowed to read `target`.
    pub(super) fn authorize_read(&self, identity: &Identity, view: View, target: &Target) -> Result<(), Failure> {
        Ok(self.objects.authorize(identity, Verb::Read, &authorization_key(view, target))?)
    }

    /// Returns one object.
    pub(super) async fn get(
        &self,
        identity: &Identity,
        target: &Target,
        query: &QueryOptions,
        format: ResponseFormat,
    ) -> Result<ApiResponse, Failure> {
        let Some(view) = View::for_resource(target.resource) else {
            let mut items = self.list_synthetic(identity, target, query).await?.items;
            let found = items.find(|item| item["metadata"]["name"] == target.name);
            let found = found.ok_or_else(|| failure::not_found(target.resource, &target.name))?;
            return Ok(object_response(&found, target, format, query));
        };
        self.authorize_read(identity, view, target)?;
        let snapshot = self.snapshot(query).await?;
        let since = history::hidden_through(&snapshot, identity, &target.namespace);
        if is_cheap_to_get(&snapshot, view, target) {
            return get_object(&snapshot, &self.render_cache, view, target, since, format, query);
        }
        let (cache, target, query) = (self.render_cache.clone(), target.clone(), query.clone());
        let get = move || get_object(&snapshot, &cache, view, &target, since, format, &query);
        self.build_list(identity, get).await?
    }

    /// Returns a list, or one page of it.
    pub(super) async fn list(
        &self,
        identity: &Identity,
        target: &Target,
        query: &QueryOptions,
        format: ResponseFormat,
    ) -> Result<StartedList, Failure> {
        let item_format = item_format_for(format, query.include, now_seconds());
        let Some(view) = View::for_resource(target.resource) else {
            let SyntheticList { items, revision, table } = self.list_synthetic(identity, target, query).await?;
            let items = items.map(move |item| render_cache::serialize(table, item_format, &item));
            let list = ListBody::new(list_head(target, format, revision), items, 0);
            return self.build_list(identity, move || list.start()).await;
        };
        self.authorize_read(identity, view, target)?;
        let mut selector = parse_selector(view, target, query)?;
        let snapshot = match list::token_revision(&query.token).map_err(list_failure)? {
            0 => self.snapshot(query).await?,
            list_revision => self.objects.wait_for_revision(list_revision).await?,
        };
        selector.set_since(history::hidden_through(&snapshot, identity, &target.namespace));
        let mut node_leases = self.node_leases(identity, target, query).await?;
        let (request, cache, target) = (requested_page(query), self.render_cache.clone(), target.clone());
        let is_unfiltered = query.labels.is_empty() && query.fields.is_empty();
        let build = move || {
            let page = list::stored_page(&snapshot, &selector.bases, &request)?;
            let mut head = list_head(&target, format, page.revision);
            if !page.token.is_empty() {
                head["metadata"]["continue"] = page.token.into();
                // They are on the last page.
                node_leases.clear();
            }
            if is_unfiltered && page.remaining > 0 {
                head["metadata"]["remainingItemCount"] = page.remaining.into();
            }
            let held_bytes = page.items.iter().map(ListItem::encoded_len).sum();
            let items = page.items.into_iter();
            let items = items.flat_map(move |item| render_items(&selector, &cache, item_format, &item.object()));
            let leases = node_leases.into_iter();
            let leases = leases.map(move |lease| render_cache::serialize(table::TableKind::Lease, item_format, &lease));
            Ok(ListBody::new(head, items.chain(leases), held_bytes).start())
        };
        self.build_list(identity, build).await?.map_err(|error| page_failure(error, &query.token))
    }

    /// Runs `build` with a list permit, off the runtime threads.
    pub(super) async fn build_list<T: Send + 'static>(
        &self,
        identity: &Identity,
        build: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        Ok(self.objects.list_limiter.run(identity, build).await?)
    }

    /// Lists the synthetic objects that the request selects.
    pub(super) async fn list_synthetic(
        &self,
        identity: &Identity,
        target: &Target,
        query: &QueryOptions,
    ) -> Result<SyntheticList<LazyItems>, Failure> {
        let synthetic = self.synthesize(identity, target, query).await?;
        let is_filtered = !query.labels.is_empty() || !query.fields.is_empty();
        let selector = is_filtered.then(|| ViewSelector::for_synthetic((&query.labels, &query.fields)));
        let (selector, namespace) = (selector.transpose().map_err(list_failure)?, target.namespace.clone());
        let is_selected = move |item: &Value| {
            (namespace.is_empty() || item["metadata"]["namespace"] == namespace)
                && selector.as_ref().is_none_or(|selector| selector.matches(item))
        };
        Ok(SyntheticList { items: Box::new(synthetic.items.filter(is_selected)), ..synthetic })
    }
}

/// Returns whether the item at `target` is found and rendered in little time.
fn is_cheap_to_get(snapshot: &Snapshot, view: View, target: &Target) -> bool {
    let View::Own(kind) = view else {
        // A derived item is searched for among all items of its source objects.
        return false;
    };
    let stored = snapshot.state.packed(&Key::new(kind, &target.namespace, &target.name));
    stored.map_or(0, Packed::size_bytes) <= MAX_INLINE_BYTES
}

/// Finds and renders the item at `target`. An object that was last written at or before revision `since` is hidden.
fn get_object(
    snapshot: &Snapshot,
    cache: &RenderCache,
    view: View,
    target: &Target,
    since: u64,
    format: ResponseFormat,
    query: &QueryOptions,
) -> Result<ApiResponse, Failure> {
    let stored_key = view.stored_kind().map(|kind| Key::new(kind, &target.namespace, &target.name));
    let live = stored_key.as_ref().and_then(|key| history::current_object(snapshot, key));
    let found = match (live.filter(|object| object.metadata().revision > since), view) {
        (Some(object), _) if format == ResponseFormat::Json => {
            let bytes = cache.get_or_render(view, ItemFormat::Whole, std::slice::from_ref(&object));
            return Ok(ApiResponse::json_bytes(bytes.into_iter().next().unwrap_or_default()));
        }
        (Some(object), _) => view.render(&object).into_iter().next(),
        (None, View::Own(_)) => None,
        (None, View::Slices) => stored_key.and_then(|key| find_derived_slice(&snapshot.state, &key)),
        (None, View::Addresses) => {
            let expected_key = format!("{}/{}", target.namespace, target.name);
            let objects = snapshot.state.list(Kind::Service, "");
            objects.flat_map(|object| view.render(&object)).find(|value| namespaced_name(value) == expected_key)
        }
    };
    let found = found.ok_or_else(|| failure::not_found(target.resource, &target.name))?;
    Ok(object_response(&found, target, format, query))
}

/// Returns the key that a caller must be allowed to read in order to see `target`.
pub(super) fn authorization_key(view: View, target: &Target) -> Key {
    match view.stored_kind() {
        Some(kind) if kind.is_namespaced() => Key::new(kind, &target.namespace, &target.name),
        Some(kind) => Key::new(kind, "", &target.name),
        // IPAddresses are cluster-scoped, so they require read access to Services in all namespaces.
        None => Key::new(Kind::Service, "", ""),
    }
}

/// Synthetic objects that are built one at a time.
pub(super) type LazyItems = Box<dyn Iterator<Item = Value> + Send>;

/// Objects that are synthesized on each read instead of being stored.
pub struct SyntheticList<Items = Vec<Value>> {
    /// The objects, as JSON.
    pub items: Items,
    /// The revision of the snapshot they were built from.
    pub revision: u64,
    /// The table that displays them.
    pub table: table::TableKind,
}

/// Builds the selector for a request from its path and query.
pub(super) fn parse_selector(view: View, target: &Target, query: &QueryOptions) -> Result<ViewSelector, Failure> {
    let selector =
        ViewSelector::parse(view, &target.namespace, (&query.labels, &query.fields)).map_err(list_failure)?;
    Ok(selector.with_name(&target.name))
}

pub(super) fn list_failure(error: ListError) -> Failure {
    status::list_failed(error).into()
}

/// Converts the error from fetching a page. If the page's revision has been compacted, the failure includes a token
/// that continues the list from the current state.
fn page_failure(error: ListError, token: &str) -> Failure {
    match (error, list::inconsistent_token(token)) {
        (ListError::Compacted { .. }, Some(token)) if !token.is_empty() => {
            let message = "The provided continue parameter is too old to display a consistent list result. You can start a \
                new list without the continue parameter, or use the continue token in this response to retrieve the \
                remainder of the results, which may then show objects as of different times.";
            let mut failure = Failure::new(410, "Expired", message);
            failure.token = token;
            failure
        }
        (error, _) => list_failure(error),
    }
}

fn requested_page(query: &QueryOptions) -> PageRequest {
    let at = match (query.exact, query.revision) {
        (Some(true), ReadRevision::At(revision)) => Some(revision),
        // Without `resourceVersionMatch`, Kubernetes reads a paginated list at exactly the given revision.
        (None, ReadRevision::At(revision)) if query.limit > 0 => Some(revision),
        _ => None,
    };
    PageRequest { limit: query.limit, token: query.token.clone(), at }
}

/// Renders the items that one stored object yields. Objects that the view serves directly go through the cache; derived
/// items are filtered by `selector`.
fn render_items(
    selector: &ViewSelector,
    cache: &RenderCache,
    item_format: ItemFormat,
    object: &ObjectRef,
) -> Vec<Bytes> {
    let view = selector.view;
    if matches!(view, View::Own(_)) || view.serves_directly(object.object_kind()) {
        return cache.get_or_render(view, item_format, std::slice::from_ref(object));
    }
    let matching = view.render(object).into_iter().filter(|value| selector.matches(value));
    matching.map(|value| render_cache::serialize_item(view.layout(), item_format, &value)).collect()
}

/// Returns how each item must be rendered for a response in `format`.
pub(super) fn item_format_for(format: ResponseFormat, include: IncludeObject, now: i64) -> ItemFormat {
    match format {
        ResponseFormat::Table { version } => ItemFormat::Row(include, version, now),
        ResponseFormat::PartialObjectMetadata { version } | ResponseFormat::PartialObjectMetadataList { version } => {
            ItemFormat::Partial(version)
        }
        _ => ItemFormat::Whole,
    }
}

/// Returns this server's current time in seconds since the Unix epoch.
pub(super) fn now_seconds() -> i64 {
    i64::try_from(now_ms() / 1000).unwrap_or(i64::MAX)
}

/// Builds the response for a single object in the negotiated format.
pub(super) fn object_response(
    value: &Value,
    target: &Target,
    format: ResponseFormat,
    query: &QueryOptions,
) -> ApiResponse {
    match format {
        ResponseFormat::Table { version } => {
            let revision = value.pointer("/metadata/resourceVersion").cloned().unwrap_or_default();
            let metadata = json!({"resourceVersion": revision});
            let options = TableOptions {
                metadata,
                include: query.include,
                version,
                now: now_seconds(),
                ..TableOptions::default()
            };
            ApiResponse::json(&table_kind_for(target).render_table(std::iter::once(value), options))
        }
        ResponseFormat::PartialObjectMetadata { version } => {
            ApiResponse::json(&table::partial_metadata(value, version))
        }
        _ => ApiResponse::json(value),
    }
}

/// Returns the table that displays the target's resource.
pub(super) fn table_kind_for(target: &Target) -> table::Layout {
    View::for_resource(target.resource).map_or_else(|| synthetic::table_kind(target.resource).into(), View::layout)
}

/// Returns the fields of a list at `revision`, apart from its items.
pub(super) fn list_head(target: &Target, format: ResponseFormat, revision: u64) -> Value {
    let metadata = json!({"resourceVersion": revision.to_string()});
    match format {
        ResponseFormat::Table { version } => json!({
            "kind": "Table", "apiVersion": version.api_version(), "metadata": metadata,
            "columnDefinitions": table_kind_for(target).column_definitions(),
        }),
        ResponseFormat::PartialObjectMetadata { version } | ResponseFormat::PartialObjectMetadataList { version } => {
            json!({"kind": "PartialObjectMetadataList", "apiVersion": version.api_version(), "metadata": metadata})
        }
        _ => {
            let (kind, version) = (format!("{}List", target.resource.kind), target.resource.api_version());
            json!({"kind": kind, "apiVersion": version, "metadata": metadata})
        }
    }
}
