//! The `get` and `list` verbs: select objects from one snapshot and render them in the negotiated format.

use crate::api::authz::Verb;
use crate::api::list::{self, ListError, PageRequest};
use crate::api::{history, status};
use crate::kube::failure::{self, Failure};
use crate::kube::render_cache::{self, ItemFormat, RenderCache};
use crate::kube::request::{QueryOptions, ReadRevision, Target};
use crate::kube::response::ApiResponse;
use crate::kube::view::{View, ViewSelector, find_derived_slice, namespaced_name};
use crate::kube::{RestApi, synthetic};
use crate::machine::Snapshot;
use crate::pki::Identity;
use crate::runtime::time::now_ms;
use bytes::Bytes;
use fairlead_kube::accept::{MetaVersion, ResponseFormat};
use fairlead_kube::table::{self, IncludeObject, TableOptions};
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::Kind;
use serde_json::{Value, json};
use std::sync::Arc;

/// One page of a list, with its items already serialized.
struct RenderedPage {
    bytes: Vec<Bytes>,
    revision: u64,
    token: String,
    remaining: Option<u64>,
}

impl RestApi {
    /// Returns a snapshot that satisfies the query's `resourceVersion`.
    pub(super) async fn snapshot(&self, query: &QueryOptions) -> Result<Arc<Snapshot>, Failure> {
        match query.revision {
            ReadRevision::Newest => self.consensus.read().await.map_err(|error| status::read_failed(&error).into()),
            ReadRevision::Any => Ok(self.consensus.local_snapshot()),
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
            let synthetic = self.list_synthetic(identity, target, query).await?;
            let found = synthetic
                .items
                .into_iter()
                .find(|item| item.pointer("/metadata/name") == Some(&target.name.clone().into()));
            let found = found.ok_or_else(|| failure::not_found(target.resource, &target.name))?;
            return Ok(object_response(&found, target, format, query));
        };
        self.authorize_read(identity, view, target)?;
        let snapshot = self.snapshot(query).await?;
        let stored_key = view.stored_kind().map(|kind| Key::new(kind, &target.namespace, &target.name));
        let since = history::hidden_through(&snapshot, identity, &target.namespace);
        let live = stored_key.as_ref().and_then(|key| history::current_object(&snapshot, key));
        let found = match (live.filter(|object| object.metadata().revision > since), view) {
            (Some(object), _) if format == ResponseFormat::Json => {
                let bytes = self.render_cache.get_or_render(view, ItemFormat::Whole, std::slice::from_ref(&object));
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

    /// Returns a list, or one page of it.
    pub(super) async fn list(
        &self,
        identity: &Identity,
        target: &Target,
        query: &QueryOptions,
        format: ResponseFormat,
    ) -> Result<ApiResponse, Failure> {
        let now = now_seconds();
        let item_format = item_format_for(format, query.include, now);
        let rendered_page = match View::for_resource(target.resource) {
            Some(view) => {
                self.authorize_read(identity, view, target)?;
                let mut selector = parse_selector(view, target, query)?;
                let snapshot = match list::token_revision(&query.token).map_err(list_failure)? {
                    0 => self.snapshot(query).await?,
                    list_revision => self.objects.wait_for_revision(list_revision).await?,
                };
                selector.set_since(history::hidden_through(&snapshot, identity, &target.namespace));
                let page = requested_page(query);
                let cache = self.render_cache.clone();
                let is_unfiltered = query.labels.is_empty() && query.fields.is_empty();
                let _permit = self.objects.acquire_list_permit(identity).await?;
                let result = tokio::task::spawn_blocking(move || {
                    let result = list::page(&snapshot, &selector.bases, &page)?;
                    let bytes = match view {
                        View::Own(_) => cache.get_or_render(view, item_format, &result.items),
                        View::Slices | View::Addresses => render_derived(&selector, &cache, item_format, &result.items),
                    };
                    let remaining = (is_unfiltered && result.remaining > 0).then_some(result.remaining);
                    Ok(RenderedPage { bytes, revision: result.revision, token: result.token, remaining })
                });
                let result = result.await.map_err(|error| Failure::new(500, "InternalError", error.to_string()))?;
                result.map_err(|list_error| page_failure(list_error, &query.token))?
            }
            None => {
                let synthetic = self.list_synthetic(identity, target, query).await?;
                let bytes =
                    synthetic.items.iter().map(|item| render_synthetic(synthetic.table, item_format, item)).collect();
                RenderedPage { bytes, revision: synthetic.revision, token: String::new(), remaining: None }
            }
        };
        Ok(list_response(target, format, item_format, &rendered_page))
    }

    /// Lists the synthetic objects that the request selects.
    pub(super) async fn list_synthetic(
        &self,
        identity: &Identity,
        target: &Target,
        query: &QueryOptions,
    ) -> Result<SyntheticList, Failure> {
        let mut synthetic = self.synthesize(identity, target, query).await?;
        if !query.labels.is_empty() || !query.fields.is_empty() {
            let selector = ViewSelector::for_synthetic((&query.labels, &query.fields)).map_err(list_failure)?;
            synthetic.items.retain(|item| selector.matches(item));
        }
        synthetic.items.retain(|item| {
            let namespace = item.pointer("/metadata/namespace").and_then(Value::as_str).unwrap_or_default();
            target.namespace.is_empty() || namespace == target.namespace
        });
        Ok(synthetic)
    }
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

/// Objects that are synthesized on each read instead of being stored.
pub struct SyntheticList {
    /// The objects, as JSON.
    pub items: Vec<Value>,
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

/// Renders the items of a view in which one stored object can yield several items. Objects that the view serves
/// directly go through the cache; derived items are filtered by `selector`.
fn render_derived(
    selector: &ViewSelector,
    cache: &RenderCache,
    item_format: ItemFormat,
    objects: &[ObjectRef],
) -> Vec<Bytes> {
    let view = selector.view;
    let render_object = |object: &ObjectRef| {
        if view.serves_directly(object.object_kind()) {
            return cache.get_or_render(view, item_format, std::slice::from_ref(object));
        }
        let matching = view.render(object).into_iter().filter(|value| selector.matches(value));
        matching.map(|value| render_cache::serialize(view.table_kind(), item_format, &value)).collect()
    };
    objects.iter().flat_map(render_object).collect()
}

fn render_synthetic(table_kind: table::TableKind, item_format: ItemFormat, item: &Value) -> Bytes {
    render_cache::serialize(table_kind, item_format, item)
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
            ApiResponse::json(&table::render_table(table_kind_for(target), std::iter::once(value), options))
        }
        ResponseFormat::PartialObjectMetadata { version } => {
            ApiResponse::json(&table::partial_metadata(value, version))
        }
        _ => ApiResponse::json(value),
    }
}

/// Returns the table that displays the target's resource.
pub(super) fn table_kind_for(target: &Target) -> table::TableKind {
    View::for_resource(target.resource).map_or_else(|| synthetic::table_kind(target.resource), View::table_kind)
}

fn serialize_table(table_kind: table::TableKind, version: MetaVersion, metadata: &Value, rows: &[Bytes]) -> Bytes {
    let prefix = format!(
        "{{\"kind\":\"Table\",\"apiVersion\":\"{}\",\"metadata\":{metadata},\"columnDefinitions\":{},\"rows\":",
        version.api_version(),
        table::column_definitions(table_kind)
    );
    join_items(&prefix, rows)
}

/// Appends `items` to `prefix` as a JSON array and closes the enclosing object.
fn join_items(prefix: &str, items: &[Bytes]) -> Bytes {
    let length = items.iter().map(|item| item.len() + 1).sum::<usize>() + prefix.len() + 4;
    let mut buffer = Vec::with_capacity(length);
    buffer.extend_from_slice(prefix.as_bytes());
    buffer.push(b'[');
    for (index, item) in items.iter().enumerate() {
        if index > 0 {
            buffer.push(b',');
        }
        buffer.extend_from_slice(item);
    }
    buffer.extend_from_slice(b"]}\n");
    Bytes::from(buffer)
}

fn list_response(target: &Target, format: ResponseFormat, item_format: ItemFormat, page: &RenderedPage) -> ApiResponse {
    let mut metadata = json!({"resourceVersion": page.revision.to_string()});
    if !page.token.is_empty() {
        metadata["continue"] = page.token.clone().into();
    }
    if let Some(remaining) = page.remaining {
        metadata["remainingItemCount"] = remaining.into();
    }
    let resource = target.resource;
    let body = match (format, item_format) {
        (ResponseFormat::Table { version }, _) => {
            serialize_table(table_kind_for(target), version, &metadata, &page.bytes)
        }
        (_, ItemFormat::Partial(version)) => join_items(
            &format!(
                "{{\"kind\":\"PartialObjectMetadataList\",\"apiVersion\":\"{}\",\"metadata\":{metadata},\"items\":",
                version.api_version()
            ),
            &page.bytes,
        ),
        _ => join_items(
            &format!(
                "{{\"kind\":\"{}List\",\"apiVersion\":\"{}\",\"metadata\":{metadata},\"items\":",
                resource.kind,
                resource.api_version()
            ),
            &page.bytes,
        ),
    };
    ApiResponse::json_bytes(body)
}
