//! Field management for the two kinds of write: [`apply`] for server-side apply and [`update`] for all others.
//!
//! Invariants:
//! - Applying the same configuration a second time changes nothing.
//! - An apply conflicts if and only if it would change a field that another manager owns.
//! - A field that its manager no longer applies is removed, unless another manager owns it.
//!
//! The steps follow the order of apimachinery `managedfields/internal` and structured-merge-diff `merge/update.go`.

use std::fmt;

use serde_json::{Map, Value};

use super::super::schema_cursor::Place;
use super::conflicts::Conflicts;
use super::managers::{Entry, Managers, Operation};
use super::merge::{compare, is_same, merge, omit_empty, remove};
use super::set::{Set, Step};
use super::shape::{drop_null_keys, faults, owned, with_named};
use super::{MAX_DEPTH, is_shallow};

/// The annotation in which client-side `kubectl apply` stores the last applied configuration.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Maximum total size of an object's annotations (apimachinery `TotalAnnotationSizeLimitB`).
const ANNOTATIONS_MAX: usize = 256 * 1024;
/// The default manager name of `kubectl apply --server-side`.
const KUBECTL: &str = "kubectl";
/// The manager that is assigned the existing fields when an object without managers is first applied to.
const BEFORE: &str = "before-first-apply";
/// Metadata fields that are never owned, in addition to `apiVersion`, `kind` and `metadata` itself (apimachinery
/// `stripmeta.go`).
const UNOWNED: [&str; 9] = [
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
pub struct By<'a> {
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

impl By<'_> {
    fn manager(&self) -> &str {
        if self.manager.is_empty() { "unknown" } else { self.manager }
    }

    /// Returns the top-level fields that this request cannot change.
    fn reset(&self) -> &'static [&'static str] {
        match self.subresource {
            "" => &["status"],
            "status" => &["spec"],
            _ => &[],
        }
    }

    fn entry(&self, operation: Operation, version: &str, fields: Set) -> Entry {
        Entry {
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
pub enum Refused {
    /// The configuration would change fields that other managers own. Maps to 409 Conflict.
    Conflicts(Conflicts),
    /// The request is malformed. Maps to 400 BadRequest.
    BadRequest(String),
    /// The configuration does not match the schema or has duplicate list items. Maps to 400 BadRequest, whereas
    /// Kubernetes responds with a 500 that has no reason.
    Untyped(String),
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Conflicts(conflicts) => conflicts.fmt(f),
            Self::BadRequest(text) | Self::Untyped(text) => f.write_str(text),
        }
    }
}

impl std::error::Error for Refused {}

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
pub fn apply(live: Option<&Value>, config: &Value, place: Place<'_>, by: &By<'_>) -> Result<Value, Refused> {
    let version = config.get("apiVersion").and_then(Value::as_str).unwrap_or_default();
    let config = checked(live, config, place)?;
    let body = live.map_or_else(|| Value::Object(Map::new()), unmanaged);
    let mut managers = live.and_then(|live| Managers::of(live).ok()).unwrap_or_default();
    if managers.is_empty() && live.is_some() {
        let before = By { manager: BEFORE, ..*by };
        let written = compare(&nothing(), &body, place).without_top(by.reset()).written().difference(&unowned());
        if !written.is_empty() {
            managers.0.push(before.entry(Operation::Update, version, written));
        }
    }
    let stays = |(name, _): &(&String, &Value)| !by.reset().contains(&name.as_str());
    let wanted = config.iter().filter(stays).map(|(name, field)| (name.clone(), field.clone())).collect();
    let wanted = Value::Object(wanted);
    let mut was = body.clone();
    omit_empty(&mut was, Some(place));
    let act = Act { body: &body, was: &was, config: &wanted, place, by, version };
    let (mut object, managers) = match act.merged(managers.clone(), by.force) {
        Err(conflicts) if by.manager() == KUBECTL => {
            let Some(ours) = last_applied_fields(&body, version, place) else {
                return Err(Refused::Conflicts(conflicts));
            };
            let left: Vec<_> = conflicts.0.into_iter().filter(|one| !ours.has(&one.path.0)).collect();
            if !left.is_empty() {
                return Err(Refused::Conflicts(Conflicts(left)));
            }
            act.merged(managers, true).map_err(Refused::Conflicts)?
        }
        other => other.map_err(Refused::Conflicts)?,
    };
    if by.manager() == KUBECTL {
        renew_last_applied(&mut object, &config);
    }
    Ok(act.finished(live, object, managers))
}

/// Validates a configuration against the schema and returns its top-level fields.
///
/// Removes an empty `managedFields`, and nulls in server-set metadata and in list keys.
fn checked(live: Option<&Value>, config: &Value, place: Place<'_>) -> Result<Map<String, Value>, Refused> {
    if !is_shallow(config) || live.is_some_and(|live| !is_shallow(live)) {
        return Err(Refused::BadRequest(format!("exceeded max depth {MAX_DEPTH}")));
    }
    let Value::Object(fields) = config else {
        return Err(Refused::BadRequest("the applied configuration must be an object".to_owned()));
    };
    if fields.get("apiVersion").and_then(Value::as_str).unwrap_or_default().is_empty() {
        return Err(Refused::BadRequest("the applied configuration must set apiVersion".to_owned()));
    }
    let mut fields = fields.clone();
    // The server always sets metadata, so a null is treated as absent.
    fields.retain(|name, field| !(name == "metadata" && field.is_null()));
    if let Some(Value::Object(metadata)) = fields.get_mut("metadata") {
        if metadata.get("managedFields").and_then(Value::as_array).is_some_and(|entries| !entries.is_empty()) {
            return Err(Refused::BadRequest("metadata.managedFields must be nil".to_owned()));
        }
        metadata.remove("managedFields");
        metadata.retain(|name, field| !(field.is_null() && UNOWNED.contains(&name.as_str())));
    }
    let mut config = Value::Object(fields);
    drop_null_keys(&mut config, Some(place));
    let faults = faults(&config, place);
    let faults = match faults.as_slice() {
        [] => match config {
            Value::Object(fields) => return Ok(fields),
            _ => String::new(),
        },
        [one] => one.clone(),
        many => format!("errors:\n  {}", many.join("\n  ")),
    };
    Err(Refused::Untyped(format!("failed to create typed patch object ({}): {faults}", name_of(&config))))
}

/// Formats an object as `namespace/name; group/version, Kind=kind`, as apimachinery's errors do.
fn name_of(object: &Value) -> String {
    let text = |value: Option<&Value>| value.and_then(Value::as_str).unwrap_or_default().to_owned();
    let metadata = |name: &str| text(object.get("metadata").and_then(|metadata| metadata.get(name)));
    let version = text(object.get("apiVersion"));
    let version = if version.contains('/') { version } else { format!("/{version}") };
    format!("{}/{}; {version}, Kind={}", metadata("namespace"), metadata("name"), text(object.get("kind")))
}

/// Returns a copy of `object` without `metadata.managedFields`.
fn unmanaged(object: &Value) -> Value {
    let Value::Object(fields) = object else { return Value::Object(Map::new()) };
    let mut fields = fields.clone();
    if let Some(Value::Object(metadata)) = fields.get_mut("metadata") {
        metadata.remove("managedFields");
    }
    Value::Object(fields)
}

/// Returns the baseline for a newly created object: the empty structs that Kubernetes' Go types always have.
fn nothing() -> Value {
    let empty = || Value::Object(Map::new());
    Value::Object(["metadata", "spec", "status"].map(|name| (name.to_owned(), empty())).into_iter().collect())
}

/// Returns the set of fields that are never owned.
fn unowned() -> Set {
    let mut set = Set::default();
    for name in ["apiVersion", "kind", "metadata"] {
        set.insert(&[Step::field(name)]);
    }
    for name in UNOWNED {
        set.insert(&[Step::field("metadata"), Step::field(name)]);
    }
    set
}

/// The inputs of one apply request.
struct Act<'a> {
    /// The live object without `managedFields`.
    body: &'a Value,
    /// The same object with null fields and empty lists omitted, as the server stores it.
    was: &'a Value,
    config: &'a Value,
    place: Place<'a>,
    by: &'a By<'a>,
    version: &'a str,
}

impl Act<'_> {
    fn id(&self) -> (&str, Operation, &str, &str) {
        (self.by.manager(), Operation::Apply, "", self.by.subresource)
    }

    /// Returns the merged object and its updated managers.
    fn merged(&self, mut managers: Managers, force: bool) -> Result<(Value, Managers), Conflicts> {
        let last = managers.take(self.id());
        let own = owned(self.config, self.place);
        let mut object = merge(self.body, self.config, Some(self.place));
        if let Some(last) = &last {
            let others = managers.0.iter().fold(own.clone(), |all, entry| all.union(&entry.fields));
            object = self.pruned(&object, &others, &last.fields.clone().without_top(self.by.reset()));
        }
        let changes = compare(self.body, &object, self.place).without_top(self.by.reset());
        let written = changes.written();
        if !force {
            let mut owners: Vec<&Entry> = managers.0.iter().collect();
            owners.sort_by_key(|entry| entry.id());
            let with = |entry: &Entry| Conflicts::with(entry, &entry.fields.intersection(&written));
            let conflicts: Vec<_> = owners.into_iter().flat_map(with).collect();
            if !conflicts.is_empty() {
                return Err(Conflicts(conflicts));
            }
        }
        managers.lose(&written.union(&changes.removed));
        let mut entry = self.by.entry(Operation::Apply, self.version, own.difference(&unowned()));
        omit_empty(&mut object, Some(self.place));
        if is_same(self.was, &object) {
            // The object is unchanged, so keep the previous timestamp unless the manager's fields changed too.
            let same = last.filter(|last| last.fields == entry.fields && last.api_version == entry.api_version);
            entry.time = same.map_or(entry.time, |last| last.time);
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
    fn pruned(&self, object: &Value, others: &Set, last: &Set) -> Value {
        let named = |set: &Set| with_named(set, Some(self.place));
        let all = |object: &Value| named(&owned(object, self.place));
        let (last, had) = (named(last), all(object));
        let kept = all(&remove(object, &last, Some(self.place))).union(&named(others));
        let kept = all(&remove(object, &had.difference(&kept), Some(self.place)));
        let gone = had.difference(&kept).intersection(&last).difference(&unowned());
        match remove(object, &gone, Some(self.place)) {
            _ if gone.is_empty() => object.clone(),
            Value::Null => Value::Object(Map::new()),
            left => left,
        }
    }

    /// Attaches the managers to the merged object. Returns the live object unmodified if nothing changed.
    fn finished(&self, live: Option<&Value>, object: Value, managers: Managers) -> Value {
        let object = if live.is_some() && is_same(self.was, &object) { self.body.clone() } else { object };
        let object = managed(object, managers);
        live.filter(|live| is_same(live, &object)).cloned().unwrap_or(object)
    }
}

/// Appends `managedFields` to the object's metadata. Does nothing if there are no managers or the metadata is not an
/// object.
fn managed(mut object: Value, managers: Managers) -> Value {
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
    let text = metadata.get("annotations")?.get(LAST_APPLIED)?.as_str()?;
    serde_json::from_str(text).ok().filter(is_shallow)
}

/// Returns the fields that client-side `kubectl apply` owns: those in the last-applied annotation whose values are
/// unchanged in the live object.
///
/// Returns `None` if the annotation is missing or does not match `version` and the schema.
fn last_applied_fields(body: &Value, version: &str, place: Place<'_>) -> Option<Set> {
    let config = last_applied(body.get("metadata")?)?;
    let same_version = config.get("apiVersion").and_then(Value::as_str) == Some(version);
    if !same_version || !faults(&config, place).is_empty() {
        return None;
    }
    let changes = compare(&config, body, place);
    Some(owned(&config, place).difference(&changes.written()).difference(&changes.removed))
}

/// Updates the last-applied annotation, if the object has one, so that users can switch back to client-side apply
/// (apimachinery `lastappliedupdater.go`).
///
/// Removes the annotation if the annotations would exceed their size limit.
fn renew_last_applied(object: &mut Value, config: &Map<String, Value>) {
    let annotations = object.get_mut("metadata").and_then(|metadata| metadata.get_mut("annotations"));
    let Some(Value::Object(annotations)) = annotations else { return };
    if annotations.get(LAST_APPLIED).and_then(Value::as_str).unwrap_or_default().is_empty() {
        return;
    }
    let mut config = Value::Object(config.clone());
    if let Some(Value::Object(mine)) = config.get_mut("metadata").and_then(|metadata| metadata.get_mut("annotations")) {
        mine.remove(LAST_APPLIED);
    }
    config.sort_all_objects();
    let mut text = config.to_string();
    // Match Go's JSON encoder, which escapes these characters for HTML. They can occur only inside strings.
    for (char, escape) in [('<', "003c"), ('>', "003e"), ('&', "0026"), ('\u{2028}', "2028"), ('\u{2029}', "2029")] {
        text = text.replace(char, &format!("\\u{escape}"));
    }
    annotations.insert(LAST_APPLIED.to_owned(), Value::String(format!("{text}\n")));
    let size = |(name, value): (&String, &Value)| name.len() + value.as_str().map_or(0, str::len);
    if annotations.iter().map(size).sum::<usize>() > ANNOTATIONS_MAX {
        annotations.remove(LAST_APPLIED);
    }
}

/// Returns `new` with `metadata.managedFields` updated for a write other than an apply. `live` is `None` for a create.
///
/// The writer takes ownership of the fields that it changed, and removed fields lose their owners.
///
/// Setting `managedFields` to `[]` or `[{}]` clears it. If it is missing or invalid, the live object's is used. A live
/// object without managers stays without them. An object nested deeper than [`MAX_DEPTH`] keeps its managers unchanged.
#[must_use]
pub fn update(live: Option<&Value>, new: &Value, place: Place<'_>, by: &By<'_>) -> Value {
    if !new.is_object() {
        return new.clone();
    }
    let object = unmanaged(new);
    let before = || live.and_then(|live| Managers::of(live).ok()).unwrap_or_default();
    if !is_shallow(new) || live.is_some_and(|live| !is_shallow(live)) {
        return managed(object, before());
    }
    let mut managers = match Managers::of(new) {
        _ if !by.subresource.is_empty() => before(),
        _ if is_reset(new) => Managers::default(),
        Ok(given) if !given.is_empty() => given,
        _ => before(),
    };
    if managers.is_empty() && live.is_some() {
        return object;
    }
    let body = live.map_or_else(nothing, unmanaged);
    let changes = compare(&body, &object, place).without_top(by.reset());
    let written = changes.written();
    managers.lose(&written.union(&changes.removed));
    let own = written.difference(&unowned());
    let version = new.get("apiVersion").and_then(Value::as_str).unwrap_or_default();
    // An entry without an `apiVersion` would fail to parse later.
    if !own.is_empty() && !version.is_empty() {
        let mut entry = by.entry(Operation::Update, version, own);
        if let Some(last) = managers.take(entry.id()) {
            entry.fields = entry.fields.union(&last.fields);
        }
        managers.0.push(entry);
    }
    managers.cap_updates();
    managed(object, managers)
}

/// Returns `true` if the client set `managedFields` to `[]` or `[{}]` in order to clear it.
fn is_reset(object: &Value) -> bool {
    let entries = object.get("metadata").and_then(|metadata| metadata.get("managedFields")).and_then(Value::as_array);
    match entries.map(Vec::as_slice) {
        Some([]) => true,
        Some([Value::Object(entry)]) => entry.is_empty(),
        _ => false,
    }
}
