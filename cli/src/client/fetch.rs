//! Fetches objects for display, by name or by list, along with the extra data that wide tables need.
//!
//! EndpointSlices include both the stored ones and those rendered from Endpoints.

use crate::client::Session;
use crate::client::connect::ServerPool;
use crate::client::failure::Failure;
use crate::client::files::Files;
use crate::client::kinds::Resource;
use crate::client::output::{DisplayObject, sorted_pairs, str_at};
use crate::client::table::rows::{EndpointCount, TableContext};
use crate::client::targets::Targets;
use fairlead_agent::plan::internal::EndpointState;
use fairlead_proto::manifest;
use fairlead_proto::model::Key;
use fairlead_proto::model::selector::LabelSelector;
use fairlead_proto::v1::{GetRequest, HistoryEvent, HistoryRequest, Kind, ListRequest, Object, Problem};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Objects per page unless `--chunk-size` is given.
pub const DEFAULT_CHUNK_SIZE: u32 = 500;

/// Selects which objects of a resource type to fetch.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    /// The namespace. Empty means all namespaces.
    pub namespace: String,
    /// The label selector (`-l`).
    pub labels: String,
    /// The field selector (`--field-selector`).
    pub fields: String,
    /// Objects per page. Zero disables paging.
    pub chunk_size: u32,
    /// The revision at which to read named objects. Zero means the latest.
    pub revision: u64,
}

/// The objects that a command line selects, and the errors for those that could not be fetched.
pub struct Selection {
    /// The objects, in command-line order.
    pub objects: Vec<DisplayObject>,
    /// One error for each name or manifest that failed.
    pub failures: Vec<Failure>,
}

impl ServerPool {
    /// Lists all objects of a kind in `namespace`, or in all namespaces if that is empty.
    ///
    /// # Errors
    /// Fails if a request is rejected or no server responds in time.
    pub async fn list_all(&self, kind: Kind, namespace: &str) -> Result<Vec<Object>, Failure> {
        let (namespace, limit) = (namespace.to_owned(), DEFAULT_CHUNK_SIZE);
        self.list_pages(ListRequest { kind: kind.into(), namespace, limit, ..ListRequest::default() }).await
    }

    /// Lists every page of objects.
    ///
    /// # Errors
    /// Fails if a request is rejected or no server responds in time.
    pub async fn list_pages(&self, mut request: ListRequest) -> Result<Vec<Object>, Failure> {
        let mut objects = Vec::new();
        loop {
            let page = self.list(request.clone()).await?;
            objects.extend(page.items);
            if page.continue_token.is_empty() {
                return Ok(objects);
            }
            request.continue_token = page.continue_token;
        }
    }
}

impl Session {
    /// Gets the stored object at `key`.
    ///
    /// # Errors
    /// Fails if the request fails, with `NotFound` if the object does not exist.
    pub async fn get_object(&self, key: &Key) -> Result<Object, Failure> {
        let response = self.servers.get(GetRequest { key: Some(key.to_wire()), ..GetRequest::default() }).await?;
        response.object.ok_or_else(|| Failure::local("the server's response contains no object"))
    }

    /// Gets the named object in the session's namespace, for display.
    ///
    /// # Errors
    /// Fails if a request fails, with `NotFound` if the object does not exist.
    pub async fn get_by_name(&self, resource: &'static Resource, name: &str) -> Result<DisplayObject, Failure> {
        if !resource.is_stored() {
            let filter = Filter { namespace: self.namespace.clone(), ..Filter::default() };
            let objects = self.list(resource, &filter).await?;
            return find_by_name(objects, name).ok_or_else(|| not_found_failure(resource, name));
        }
        if let (Some(source), Some(_)) = (resource.rendered_from(), manifest::record_of_slice(name)) {
            let mut slices = Vec::new();
            for record in manifest::records_of_slice(name) {
                match self.get_object(&Key::new(source.kind, self.namespace.as_str(), record)).await {
                    Err(failure) if failure.is_not_found() => {}
                    result => slices.extend(to_display_objects(resource, &result?, &Filter::default())?),
                }
            }
            return find_by_name(slices, name).ok_or_else(|| not_found_failure(resource, name));
        }
        let object = self.get_object(&Key::new(resource.kind, self.namespace.as_str(), name)).await?;
        Ok(DisplayObject { resource, value: manifest::render(&object) })
    }

    /// Gets the named object as it was at `revision`, for display.
    ///
    /// # Errors
    /// Fails if the request fails, with `NotFound` if the object did not exist at that revision.
    pub async fn get_by_name_at(
        &self,
        resource: &'static Resource,
        name: &str,
        revision: u64,
    ) -> Result<DisplayObject, Failure> {
        let key = Key::new(resource.must_be_stored()?.kind, self.namespace.as_str(), name);
        Ok(DisplayObject { resource, value: manifest::render(&self.object_at(&key, revision).await?) })
    }

    /// Lists the objects of a resource type that match `filter`, for display.
    ///
    /// # Errors
    /// Fails if a request fails or a selector is invalid.
    pub async fn list(&self, resource: &'static Resource, filter: &Filter) -> Result<Vec<DisplayObject>, Failure> {
        if resource.kind == Kind::Event {
            let events = self.events(&filter.namespace, None).await?;
            return Ok(events.iter().map(|event| DisplayObject { resource, value: event_manifest(event) }).collect());
        }
        let mut objects = self.list_stored(resource, filter).await?;
        if let Some(source) = resource.rendered_from() {
            // Rendered slices have their own labels and names, so the selectors are applied after rendering.
            let unfiltered = Filter { labels: String::new(), fields: String::new(), ..filter.clone() };
            objects.extend(self.list_stored(source, &unfiltered).await?);
        }
        let mut rendered = Vec::new();
        for object in objects {
            rendered.extend(to_display_objects(resource, &object, filter)?);
        }
        if resource.rendered_from().is_some() {
            let sort_key = |item: &DisplayObject| {
                [str_at(&item.value, "/metadata/namespace"), str_at(&item.value, "/metadata/name")].map(str::to_owned)
            };
            rendered.sort_by_cached_key(sort_key);
        }
        Ok(rendered)
    }

    /// Lists the stored objects that match `filter`, fetching every page.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn list_stored(&self, resource: &Resource, filter: &Filter) -> Result<Vec<Object>, Failure> {
        let mut request = ListRequest {
            kind: resource.kind as i32,
            namespace: if resource.is_namespaced() { filter.namespace.clone() } else { String::new() },
            limit: filter.chunk_size,
            ..ListRequest::default()
        };
        (request.label_selector, request.field_selector) = (filter.labels.clone(), filter.fields.clone());
        self.servers.list_pages(request).await
    }

    /// Returns recent events, oldest first, optionally only those for `key`.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn events(&self, namespace: &str, key: Option<&Key>) -> Result<Vec<HistoryEvent>, Failure> {
        let request = HistoryRequest { namespace: namespace.to_owned(), key: key.map(Key::to_wire), limit: 0 };
        Ok(self.servers.history(request).await?.events)
    }

    /// Fetches the named objects and the whole resource types in `targets`.
    ///
    /// # Errors
    /// Fails if a list fails or no server is available. Server errors for single names go into [`Selection::failures`].
    pub async fn select(&self, targets: &Targets, filter: &Filter) -> Result<Selection, Failure> {
        let mut selection = Selection { objects: Vec::new(), failures: Vec::new() };
        for (resource, name) in &targets.named {
            let result = match filter.revision {
                0 => self.get_by_name(resource, name).await,
                revision => self.get_by_name_at(resource, name, revision).await,
            };
            match result {
                Ok(object) => selection.objects.push(object),
                Err(failure @ Failure::Server(_)) => selection.failures.push(failure),
                Err(failure) => return Err(failure),
            }
        }
        for resource in &targets.types {
            selection.objects.extend(self.list(resource, filter).await?);
        }
        Ok(selection)
    }

    /// Fetches the objects that the manifests in `files` identify.
    ///
    /// # Errors
    /// Fails if a file cannot be read or no server is available. Errors for single objects go into
    /// [`Selection::failures`].
    pub async fn select_files(&self, files: &Files, verb: &str) -> Result<Selection, Failure> {
        let mut selection = Selection { objects: Vec::new(), failures: Vec::new() };
        for document in files.documents(verb)? {
            let result = match document.identify(self) {
                Ok((resource, key)) => self
                    .get_object(&key)
                    .await
                    .map(|object| DisplayObject { resource, value: manifest::render(&object) }),
                Err(failure) => Err(failure),
            };
            match result {
                Ok(fetched) => selection.objects.push(fetched),
                Err(failure @ (Failure::Connection(_) | Failure::UnknownOutcome(_))) => return Err(failure),
                Err(failure) => selection.failures.push(failure),
            }
        }
        Ok(selection)
    }

    /// Fetches the endpoint counts and node status that table rows need in addition to their objects.
    ///
    /// Node status is requested only if a column shows it, and is left unknown if that request fails.
    ///
    /// # Errors
    /// Fails if the Endpoints cannot be listed.
    pub async fn fetch_table_context(&self, objects: &[DisplayObject], wide: bool) -> Result<TableContext, Failure> {
        let mut context = TableContext::default();
        let needs_endpoints = wide && objects.iter().any(|object| object.resource.kind == Kind::Service);
        let needs_nodes = objects.iter().any(|object| object.resource.kind == Kind::Node);
        if needs_endpoints {
            context.endpoints = self.count_endpoints(objects).await?;
        }
        if (needs_endpoints || needs_nodes)
            && let Ok(status) = self.servers.status().await
        {
            context.servers = status.members.into_iter().map(|member| member.name).collect();
            context.nodes = Some(status.nodes);
        }
        Ok(context)
    }

    /// Counts the endpoints of the Services among `objects`, by namespace and name.
    ///
    /// # Errors
    /// Fails if the Endpoints cannot be listed.
    pub async fn count_endpoints(
        &self,
        objects: &[DisplayObject],
    ) -> Result<BTreeMap<(String, String), EndpointCount>, Failure> {
        let mut counts = BTreeMap::new();
        let services = objects.iter().filter(|object| object.resource.kind == Kind::Service);
        let namespaces: BTreeSet<&str> = services.map(|object| str_at(&object.value, "/metadata/namespace")).collect();
        let namespace = match Vec::from_iter(namespaces).as_slice() {
            [] => return Ok(counts),
            [only] => (*only).to_owned(),
            _ => String::new(),
        };
        let filter = Filter { namespace, chunk_size: DEFAULT_CHUNK_SIZE, ..Filter::default() };
        for object in self.list_stored(Resource::from_kind(Kind::Endpoints), &filter).await? {
            let Some(record) = object.as_endpoints() else { continue };
            let metadata = object.metadata();
            let ready = record.endpoints.iter().filter(|endpoint| EndpointState::of(endpoint).is_healthy()).count();
            let count = EndpointCount { ready, total: record.endpoints.len(), revision: metadata.revision };
            counts.insert((metadata.namespace.clone(), metadata.name.clone()), count);
        }
        Ok(counts)
    }
}

fn find_by_name(mut objects: Vec<DisplayObject>, name: &str) -> Option<DisplayObject> {
    let index = objects.iter().position(|object| str_at(&object.value, "/metadata/name") == name)?;
    Some(objects.swap_remove(index))
}

/// Converts a stored object for display as `resource`: either the object itself, or the EndpointSlices rendered from it
/// that match `filter`.
///
/// # Errors
/// Fails if a selector is invalid.
pub fn to_display_objects(
    resource: &'static Resource,
    object: &Object,
    filter: &Filter,
) -> Result<Vec<DisplayObject>, Failure> {
    if object.object_kind() == resource.kind {
        return Ok(vec![DisplayObject { resource, value: manifest::render(object) }]);
    }
    let bad_request = |problem: String| {
        Failure::Server(Box::new(Problem { reason: "BadRequest".into(), message: problem, ..Problem::default() }))
    };
    let labels = LabelSelector::parse(&filter.labels)
        .map_err(|problem| bad_request(format!("unable to parse requirement: {problem}")))?;
    let mut slices = Vec::new();
    for value in object.as_endpoints().map(manifest::render_slices).unwrap_or_default() {
        let slice_labels = sorted_pairs(value.pointer("/metadata/labels"))
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect();
        if labels.matches(&slice_labels) && fields_match(&filter.fields, &value).map_err(bad_request)? {
            slices.push(DisplayObject { resource, value });
        }
    }
    Ok(slices)
}

/// Evaluates a field selector. Only `metadata.name` and `metadata.namespace` are supported.
fn fields_match(selector: &str, value: &Value) -> Result<bool, String> {
    for term in selector.split(',').filter(|term| !term.is_empty()) {
        let (field, expected, equal) =
            match (term.split_once("!="), term.split_once("==").or_else(|| term.split_once('='))) {
                (Some((field, expected)), _) => (field, expected, false),
                (None, Some((field, expected))) => (field, expected, true),
                (None, None) => return Err(format!("invalid selector: {selector:?}; can't understand {term:?}")),
            };
        let pointer = match field {
            "metadata.name" => "/metadata/name",
            "metadata.namespace" => "/metadata/namespace",
            _ => return Err(format!("field label not supported: {field}")),
        };
        if (str_at(value, pointer) == expected) != equal {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Builds a `NotFound` error with the server's wording.
pub fn not_found_failure(resource: &Resource, name: &str) -> Failure {
    let group = if resource.group.is_empty() { String::new() } else { format!(".{}", resource.group) };
    let message = format!("{}{group} {name:?} not found", resource.plural);
    Failure::Server(Box::new(Problem { reason: "NotFound".into(), message, ..Problem::default() }))
}

/// Converts a [`HistoryEvent`] to a Kubernetes Event manifest.
pub fn event_manifest(event: &HistoryEvent) -> Value {
    let key = event.key.as_ref().map(Key::from_wire);
    let api_version = key.as_ref().map_or("v1", |key| key.kind.api_version());
    let (kind, namespace, name) =
        key.map_or(("", String::new(), String::new()), |key| (key.kind.title(), key.namespace, key.name));
    json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {
            "name": format!("{name}.{:016x}", event.revision),
            "namespace": if namespace.is_empty() { "default" } else { &namespace },
            "resourceVersion": event.revision.to_string(),
            "creationTimestamp": event.time,
        },
        "involvedObject": {"apiVersion": api_version, "kind": kind, "namespace": namespace, "name": name},
        "type": event.r#type,
        "reason": event.reason,
        "message": event.message,
        "firstTimestamp": event.time,
        "lastTimestamp": event.time,
        "count": 1,
        "source": {"component": "fairlead"},
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::kinds::SLICES;
    use fairlead_proto::v1::{Endpoints, ObjectMeta};

    #[test]
    fn filters_slices_by_their_own_labels_and_names() {
        let metadata = ObjectMeta { name: "web".into(), namespace: "default".into(), ..ObjectMeta::default() };
        let object = Object::from(Endpoints { metadata: Some(metadata), derived: true, ..Endpoints::default() });
        let count = |labels: &str, fields: &str| {
            let filter = Filter { labels: labels.into(), fields: fields.into(), ..Filter::default() };
            to_display_objects(&SLICES, &object, &filter).map(|slices| slices.len())
        };
        assert_eq!(count("kubernetes.io/service-name=web", ""), Ok(1));
        assert_eq!(count("kubernetes.io/service-name=other", ""), Ok(0));
        assert_eq!(count("", "metadata.namespace=default,metadata.name!=web"), Ok(1));
        assert_eq!(count("", "metadata.namespace==other"), Ok(0));
        for (labels, fields, expected) in [
            ("a in", "", "unable to parse requirement"),
            ("", "spec.x=1", "field label not supported: spec.x"),
            ("", "x", "invalid selector"),
        ] {
            assert!(count(labels, fields).unwrap_err().text().contains(expected), "{labels} {fields}");
        }
        assert_eq!(
            not_found_failure(&SLICES, "x").text(),
            "Error from server (NotFound): endpointslices.discovery.k8s.io \"x\" not found"
        );
    }
}
