//! Field management for the two kinds of write: [`apply`] for server-side apply and [`update`] for all others.
//!
//! Invariants:
//! - Applying the same configuration a second time changes nothing.
//! - An apply conflicts if and only if it would change a field that another manager owns.
//! - A field that its manager no longer applies is removed, unless another manager owns it.
//!
//! The steps follow the order of apimachinery `managedfields/internal` and structured-merge-diff `merge/update.go`.

use std::fmt;
use std::sync::LazyLock;

use serde_json::{Map, Value};

use super::super::schema_cursor::SchemaCursor;
use super::conflicts::Conflicts;
use super::managers::{ManagedFields, ManagedFieldsEntry, Operation};
use super::merge::{compare, merge, omit_empty, remove, semantically_equal};
use super::set::{FieldSet, PathElement};
use super::shape::{drop_null_keys, owned_fields, validation_errors, with_declared_parents};
use super::{MAX_DEPTH, is_within_max_depth};

/// The annotation in which client-side `kubectl apply` stores the last applied configuration.
const LAST_APPLIED_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Maximum total size of an object's annotations (apimachinery `TotalAnnotationSizeLimitB`).
const MAX_ANNOTATIONS_BYTES: usize = 256 * 1024;
/// The default manager name of `kubectl apply --server-side`.
const KUBECTL_MANAGER: &str = "kubectl";
/// The manager that is assigned the existing fields when an object without managers is first applied to.
const BEFORE_FIRST_APPLY_MANAGER: &str = "before-first-apply";
/// Metadata fields that are never owned, in addition to `apiVersion`, `kind` and `metadata` itself (apimachinery
/// `stripmeta.go`).
const UNOWNED_METADATA_FIELDS: [&str; 9] = [
    "name",
    "namespace",
    "creationTimestamp",
    "selfLink",
    "uid",
    "clusterName",
    "generation",
    "managedFields",
    "resourceVersion",
];

/// The field manager, time and options of a write request.
#[derive(Clone, Copy, Debug)]
pub struct WriteContext<'a> {
    /// The field manager's name. An empty name is recorded as `unknown`.
    pub manager: &'a str,
    /// The subresource being written, or empty for the main resource.
    ///
    /// A write to the main resource cannot change or own `status`, and a write to the status subresource cannot change
    /// or own `spec`. Kubernetes calls these the reset fields.
    pub subresource: &'a str,
    /// The current time, in RFC 3339 format.
    pub now: &'a str,
    /// Whether to take ownership of conflicting fields instead of failing.
    pub force: bool,
}

impl WriteContext<'_> {
    fn manager(&self) -> &str {
        if self.manager.is_empty() { "unknown" } else { self.manager }
    }

    /// Returns the top-level fields that this request cannot change.
    fn reset_fields(&self) -> &'static [&'static str] {
        match self.subresource {
            "" => &["status"],
            "status" => &["spec"],
            _ => &[],
        }
    }

    fn new_entry(&self, operation: Operation, version: &str, fields: FieldSet) -> ManagedFieldsEntry {
        ManagedFieldsEntry {
            manager: self.manager().to_owned(),
            operation,
            api_version: version.to_owned(),
            time: Some(self.now.to_owned()).filter(|now| !now.is_empty()),
            fields,
            subresource: self.subresource.to_owned(),
        }
    }
}

/// An error returned by [`apply`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApplyError {
    /// The configuration would change fields that other managers own. Maps to 409 Conflict.
    Conflicts(Conflicts),
    /// The request is malformed. Maps to 400 BadRequest.
    BadRequest(String),
    /// The configuration does not match the schema or has duplicate list items. Maps to 400 BadRequest, whereas
    /// Kubernetes responds with a 500 that has no reason.
    Untyped(String),
}

impl fmt::Display for ApplyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Conflicts(conflicts) => conflicts.fmt(f),
            Self::BadRequest(text) | Self::Untyped(text) => f.write_str(text),
        }
    }
}

impl std::error::Error for ApplyError {}

/// Merges an applied configuration into the live object, or creates the object if `live` is `None`.
///
/// The result has an updated `metadata.managedFields`. It equals the live object if there is nothing to write.
///
/// A live object with invalid `managedFields` is treated as having no managers. The manager `kubectl` also takes over
/// the fields last set by client-side `kubectl apply` (apimachinery `lastappliedmanager.go`) and keeps the last-applied
/// annotation up to date.
///
/// # Errors
/// Returns an error if the configuration conflicts with another manager and `force` is not set, does not match the
/// schema, contains `managedFields`, or is nested deeper than [`MAX_DEPTH`].
pub fn apply(
    live: Option<&Value>,
    config: &Value,
    cursor: SchemaCursor<'_>,
    context: &WriteContext<'_>,
) -> Result<Value, ApplyError> {
    let version = config.get("apiVersion").and_then(Value::as_str).unwrap_or_default();
    let config = validate_config(live, config, cursor)?;
    let live_body = live.map_or_else(|| Value::Object(Map::new()), without_managed_fields);
    let mut managers = live.and_then(|live| ManagedFields::from_object(live).ok()).unwrap_or_default();
    if managers.is_empty() && live.is_some() {
        let initial_context = WriteContext { manager: BEFORE_FIRST_APPLY_MANAGER, ..*context };
        let written = compare(&EMPTY_OBJECT, &live_body, cursor)
            .without_top_level(context.reset_fields())
            .added_or_modified()
            .difference(&UNOWNED_FIELDS);
        if !written.is_empty() {
            managers.0.push(initial_context.new_entry(Operation::Update, version, written));
        }
    }
    let is_writable = |(name, _): &(&String, &Value)| !context.reset_fields().contains(&name.as_str());
    let writable_config =
        config.iter().filter(is_writable).map(|(name, field)| (name.clone(), field.clone())).collect();
    let writable_config = Value::Object(writable_config);
    let mut normalized_live = live_body.clone();
    omit_empty(&mut normalized_live, Some(cursor));
    let request = ApplyRequest {
        live_body: &live_body,
        normalized_live: &normalized_live,
        config: &writable_config,
        cursor,
        context,
        version,
    };
    let (mut object, managers) = match request.merge_config(managers.clone(), &FieldSet::default()) {
        Err(conflicts) if context.manager() == KUBECTL_MANAGER => {
            let Some(client_side_fields) = last_applied_fields(&live_body, version, cursor) else {
                return Err(ApplyError::Conflicts(conflicts));
            };
            request.merge_config(managers, &client_side_fields).map_err(ApplyError::Conflicts)?
        }
        other => other.map_err(ApplyError::Conflicts)?,
    };
    if context.manager() == KUBECTL_MANAGER {
        update_last_applied(&mut object, &config);
    }
    Ok(request.finish(live, object, managers))
}

/// Validates a configuration against the schema and returns its top-level fields.
///
/// Removes an empty `managedFields`, and nulls in server-set metadata and in list keys.
fn validate_config(
    live: Option<&Value>,
    config: &Value,
    cursor: SchemaCursor<'_>,
) -> Result<Map<String, Value>, ApplyError> {
    if !is_within_max_depth(config) || live.is_some_and(|live| !is_within_max_depth(live)) {
        return Err(ApplyError::BadRequest(format!("exceeded max depth {MAX_DEPTH}")));
    }
    let Value::Object(fields) = config else {
        return Err(ApplyError::BadRequest("the applied configuration must be an object".to_owned()));
    };
    if fields.get("apiVersion").and_then(Value::as_str).unwrap_or_default().is_empty() {
        return Err(ApplyError::BadRequest("the applied configuration must set apiVersion".to_owned()));
    }
    let mut fields = fields.clone();
    // The server always sets metadata, so a null is treated as absent.
    fields.retain(|name, field| !(name == "metadata" && field.is_null()));
    if let Some(Value::Object(metadata)) = fields.get_mut("metadata") {
        if metadata.get("managedFields").and_then(Value::as_array).is_some_and(|entries| !entries.is_empty()) {
            return Err(ApplyError::BadRequest("metadata.managedFields must be nil".to_owned()));
        }
        metadata.remove("managedFields");
        metadata.retain(|name, field| !(field.is_null() && UNOWNED_METADATA_FIELDS.contains(&name.as_str())));
    }
    let mut config = Value::Object(fields);
    drop_null_keys(&mut config, Some(cursor));
    let errors = validation_errors(&config, cursor);
    let errors = match errors.as_slice() {
        [] => match config {
            Value::Object(fields) => return Ok(fields),
            _ => String::new(),
        },
        [error] => error.clone(),
        all_errors => format!("errors:\n  {}", all_errors.join("\n  ")),
    };
    Err(ApplyError::Untyped(format!("failed to create typed patch object ({}): {errors}", describe_object(&config))))
}

/// Formats an object as `namespace/name; group/version, Kind=kind`, as apimachinery's errors do.
fn describe_object(object: &Value) -> String {
    let text = |value: Option<&Value>| value.and_then(Value::as_str).unwrap_or_default().to_owned();
    let metadata = |name: &str| text(object.get("metadata").and_then(|metadata| metadata.get(name)));
    let version = text(object.get("apiVersion"));
    let version = if version.contains('/') { version } else { format!("/{version}") };
    format!("{}/{}; {version}, Kind={}", metadata("namespace"), metadata("name"), text(object.get("kind")))
}

/// Returns a copy of `object` without `metadata.managedFields`.
fn without_managed_fields(object: &Value) -> Value {
    let Value::Object(fields) = object else { return Value::Object(Map::new()) };
    let mut fields = fields.clone();
    if let Some(Value::Object(metadata)) = fields.get_mut("metadata") {
        metadata.remove("managedFields");
    }
    Value::Object(fields)
}

/// The baseline for a newly created object: the empty structs that Kubernetes' Go types always have.
static EMPTY_OBJECT: LazyLock<Value> = LazyLock::new(|| {
    let empty = || Value::Object(Map::new());
    Value::Object(["metadata", "spec", "status"].map(|name| (name.to_owned(), empty())).into_iter().collect())
});

/// The fields that are never owned.
static UNOWNED_FIELDS: LazyLock<FieldSet> = LazyLock::new(|| {
    let mut set = FieldSet::default();
    for name in ["apiVersion", "kind", "metadata"] {
        set.insert(&[PathElement::field(name)]);
    }
    for name in UNOWNED_METADATA_FIELDS {
        set.insert(&[PathElement::field("metadata"), PathElement::field(name)]);
    }
    set
});

/// The inputs of one apply request.
struct ApplyRequest<'a> {
    /// The live object without `managedFields`.
    live_body: &'a Value,
    /// The same object with null fields and empty lists omitted, as the server stores it.
    normalized_live: &'a Value,
    config: &'a Value,
    cursor: SchemaCursor<'a>,
    context: &'a WriteContext<'a>,
    version: &'a str,
}

impl ApplyRequest<'_> {
    fn manager_id(&self) -> (&str, Operation, &str, &str) {
        (self.context.manager(), Operation::Apply, "", self.context.subresource)
    }

    /// Returns the merged object and its updated managers. The fields in `taken_over` cause no conflicts.
    fn merge_config(
        &self,
        mut managers: ManagedFields,
        taken_over: &FieldSet,
    ) -> Result<(Value, ManagedFields), Conflicts> {
        let previous = managers.remove_entry(self.manager_id());
        let applied_fields = owned_fields(self.config, self.cursor);
        let mut object = merge(self.live_body, self.config, Some(self.cursor));
        if let Some(previous) = &previous {
            let mut still_owned = applied_fields.clone();
            managers.0.iter().for_each(|entry| still_owned.insert_all(entry.fields.clone()));
            object = self.prune(
                &object,
                &still_owned,
                &previous.fields.clone().without_top_level(self.context.reset_fields()),
            );
        }
        let changes = compare(self.live_body, &object, self.cursor).without_top_level(self.context.reset_fields());
        let written = changes.added_or_modified();
        if !self.context.force {
            let mut owners: Vec<&ManagedFieldsEntry> = managers.0.iter().collect();
            owners.sort_by_key(|entry| entry.manager_id());
            let conflicts = Conflicts::find(&owners, &written.difference(taken_over));
            if !conflicts.is_empty() {
                return Err(Conflicts(conflicts));
            }
        }
        managers.remove_fields(&written.union(&changes.removed));
        let mut entry =
            self.context.new_entry(Operation::Apply, self.version, applied_fields.difference(&UNOWNED_FIELDS));
        omit_empty(&mut object, Some(self.cursor));
        if semantically_equal(self.normalized_live, &object) {
            // The object is unchanged, so keep the previous timestamp unless the manager's fields changed too.
            let unchanged = previous
                .filter(|previous| previous.fields == entry.fields && previous.api_version == entry.api_version);
            entry.time = unchanged.map_or(entry.time, |previous| previous.time);
        }
        if !entry.fields.is_empty() {
            managers.0.push(entry);
        }
        Ok((object, managers))
    }

    /// Removes the fields that the manager applied previously and that no manager owns now.
    ///
    /// `still_owned` holds the fields of all other managers and of the new configuration. The children of a removed
    /// item or struct are removed with it, unless they are still owned.
    fn prune(&self, object: &Value, still_owned: &FieldSet, previous: &FieldSet) -> Value {
        let with_parents = |set: &FieldSet| with_declared_parents(set, Some(self.cursor));
        let fields_in = |object: &Value| with_parents(&owned_fields(object, self.cursor));
        let (previous, present) = (with_parents(previous), fields_in(object));
        let kept = fields_in(&remove(object, &previous, Some(self.cursor))).union(&with_parents(still_owned));
        let kept = fields_in(&remove(object, &present.difference(&kept), Some(self.cursor)));
        let to_remove = present.difference(&kept).intersection(&previous).difference(&UNOWNED_FIELDS);
        match remove(object, &to_remove, Some(self.cursor)) {
            _ if to_remove.is_empty() => object.clone(),
            Value::Null => Value::Object(Map::new()),
            remaining => remaining,
        }
    }

    /// Attaches the managers to the merged object. Returns the live object unmodified if nothing changed.
    fn finish(&self, live: Option<&Value>, object: Value, managers: ManagedFields) -> Value {
        let object = if live.is_some() && semantically_equal(self.normalized_live, &object) {
            self.live_body.clone()
        } else {
            object
        };
        let object = with_managed_fields(object, managers);
        live.filter(|live| semantically_equal(live, &object)).cloned().unwrap_or(object)
    }
}

/// Appends `managedFields` to the object's metadata. Does nothing if there are no managers or the metadata is not an
/// object.
fn with_managed_fields(mut object: Value, managers: ManagedFields) -> Value {
    if let Value::Object(fields) = &mut object
        && !managers.is_empty()
        && let Value::Object(metadata) = fields.entry("metadata").or_insert_with(|| Value::Object(Map::new()))
    {
        metadata.insert("managedFields".to_owned(), managers.to_json());
    }
    object
}

/// Parses the last-applied annotation that client-side `kubectl apply` left in `metadata`.
///
/// Returns `None` if it is missing, is not valid JSON or is nested deeper than [`MAX_DEPTH`].
#[must_use]
pub fn last_applied(metadata: &Value) -> Option<Value> {
    let text = metadata
        .get("annotations")?
        .get(LAST_APPLIED_ANNOTATION)?
        .as_str()
        .filter(|text| text.len() <= MAX_ANNOTATIONS_BYTES)?;
    serde_json::from_str(text).ok().filter(is_within_max_depth)
}

/// Returns the fields that client-side `kubectl apply` owns: those in the last-applied annotation whose values are
/// unchanged in the live object.
///
/// Returns `None` if the annotation is missing or does not match `version` and the schema.
fn last_applied_fields(live_body: &Value, version: &str, cursor: SchemaCursor<'_>) -> Option<FieldSet> {
    let config = last_applied(live_body.get("metadata")?)?;
    let same_version = config.get("apiVersion").and_then(Value::as_str) == Some(version);
    if !same_version || !validation_errors(&config, cursor).is_empty() {
        return None;
    }
    let changes = compare(&config, live_body, cursor);
    Some(owned_fields(&config, cursor).difference(&changes.added_or_modified()).difference(&changes.removed))
}

/// Updates the last-applied annotation, if the object has one, so that users can switch back to client-side apply
/// (apimachinery `lastappliedupdater.go`).
///
/// Removes the annotation if the annotations would exceed their size limit.
fn update_last_applied(object: &mut Value, config: &Map<String, Value>) {
    let annotations = object.get_mut("metadata").and_then(|metadata| metadata.get_mut("annotations"));
    let Some(Value::Object(annotations)) = annotations else { return };
    if annotations.get(LAST_APPLIED_ANNOTATION).and_then(Value::as_str).unwrap_or_default().is_empty() {
        return;
    }
    let mut config = Value::Object(config.clone());
    if let Some(Value::Object(config_annotations)) =
        config.get_mut("metadata").and_then(|metadata| metadata.get_mut("annotations"))
    {
        config_annotations.remove(LAST_APPLIED_ANNOTATION);
    }
    config.sort_all_objects();
    let mut text = config.to_string();
    // Match Go's JSON encoder, which escapes these characters for HTML. They can occur only inside strings.
    for (char, escape) in [('<', "003c"), ('>', "003e"), ('&', "0026"), ('\u{2028}', "2028"), ('\u{2029}', "2029")] {
        text = text.replace(char, &format!("\\u{escape}"));
    }
    annotations.insert(LAST_APPLIED_ANNOTATION.to_owned(), Value::String(format!("{text}\n")));
    let size = |(name, value): (&String, &Value)| name.len() + value.as_str().map_or(0, str::len);
    if annotations.iter().map(size).sum::<usize>() > MAX_ANNOTATIONS_BYTES {
        annotations.remove(LAST_APPLIED_ANNOTATION);
    }
}

/// Returns `new` with `metadata.managedFields` updated for a write other than an apply. `live` is `None` for a create.
///
/// The writer takes ownership of the fields that it changed, and removed fields lose their owners.
///
/// Setting `managedFields` to `[]` or `[{}]` clears it. If it is missing or invalid, the live object's is used. A live
/// object without managers stays without them. An object nested deeper than [`MAX_DEPTH`] keeps its managers unchanged.
#[must_use]
pub fn update(live: Option<&Value>, new: &Value, cursor: SchemaCursor<'_>, context: &WriteContext<'_>) -> Value {
    if !new.is_object() {
        return new.clone();
    }
    let object = without_managed_fields(new);
    let live_managers = live.and_then(|live| ManagedFields::from_object(live).ok()).unwrap_or_default();
    let live_body = live.map(without_managed_fields);
    let submitted = new.pointer("/metadata/managedFields");
    let managers = update_managers(live_body.as_ref(), live_managers, &object, submitted, cursor, context);
    with_managed_fields(object, managers)
}

/// Like [`update`], but takes and returns the managers apart from the objects, which must not have `managedFields`.
/// `submitted` is the `managedFields` of the request.
#[must_use]
pub fn update_managers(
    live: Option<&Value>,
    live_managers: ManagedFields,
    new: &Value,
    submitted: Option<&Value>,
    cursor: SchemaCursor<'_>,
    context: &WriteContext<'_>,
) -> ManagedFields {
    if !is_within_max_depth(new) || live.is_some_and(|live| !is_within_max_depth(live)) {
        return live_managers;
    }
    let mut managers = match ManagedFields::from_list(submitted) {
        _ if !context.subresource.is_empty() => live_managers,
        _ if clears_managed_fields(submitted) => ManagedFields::default(),
        Ok(requested) if !requested.is_empty() => requested,
        _ => live_managers,
    };
    if managers.is_empty() && live.is_some() {
        return managers;
    }
    let changes = compare(live.unwrap_or(&EMPTY_OBJECT), new, cursor).without_top_level(context.reset_fields());
    let mut written = changes.added;
    written.insert_all(changes.modified);
    managers.remove_fields(&written);
    managers.remove_fields(&changes.removed);
    written.remove_all(&UNOWNED_FIELDS);
    let version = new.get("apiVersion").and_then(Value::as_str).unwrap_or_default();
    // An entry without an `apiVersion` would fail to parse later.
    if !written.is_empty() && !version.is_empty() {
        let mut entry = context.new_entry(Operation::Update, version, written);
        if let Some(previous) = managers.remove_entry(entry.manager_id()) {
            entry.fields.insert_all(previous.fields);
        }
        managers.0.push(entry);
    }
    managers.cap_updates();
    managers
}

/// Returns `true` if the client set `managedFields` to `[]` or `[{}]` in order to clear it.
fn clears_managed_fields(submitted: Option<&Value>) -> bool {
    match submitted.and_then(Value::as_array).map(Vec::as_slice) {
        Some([]) => true,
        Some([Value::Object(entry)]) => entry.is_empty(),
        _ => false,
    }
}
