//! Fuzzes server-side apply with two managers that apply and one that updates, including admission and storage.
//!
//! An input is a JSON array: the configurations of managers "a" and "b", and a merge patch from a third manager.

use super::bodies::shape;
use super::driver::{Target, fuzz};
use super::patches::place;
use super::{tree, world};
use fairlead_kube::fields::{self, By, Managers, Refused};
use fairlead_kube::patch;
use fairlead_kube::schema_cursor::Place;
use fairlead_proto::internal::v1::{Command, Entry, command};
use fairlead_proto::manifest;
use fairlead_proto::v1::{Object, WriteOptions};
use fairlead_server::api::admit;
use fairlead_server::kube::view;
use fairlead_server::machine::Snapshot;
use serde_json::{Map, Value, json};
use std::sync::Arc;
use std::time::Duration;

const WORDS: [&str; 18] = [
    "\"metadata\"",
    "\"spec\"",
    "\"ports\"",
    "\"port\"",
    "\"protocol\"",
    "\"name\"",
    "\"labels\"",
    "null",
    "{}",
    "[]",
    "\"finalizers\"",
    "\"ownerReferences\"",
    "\"containers\"",
    "\"status\"",
    "\"conditions\"",
    "\"type\"",
    "\"selector\"",
    "\"managedFields\"",
];

fn by<'a>(manager: &'a str, now: &'a str) -> By<'a> {
    By { manager, subresource: "", now, force: false }
}

#[test]
fn server_side_apply() {
    let law = |input: &[u8]| match serde_json::from_slice(input) {
        Ok(Value::Array(parts)) if parts.len() == 3 => apply_law(&parts[0], &parts[1], &parts[2]),
        _ => "not three".to_owned(),
    };
    let structured = Some(tree::mutated as super::driver::Mutation);
    fuzz(&Target { name: "apply", words: &WORDS, structured, within: Duration::from_secs(2), law: &law });
}

const T: [&str; 5] = [
    "2026-01-01T00:00:01Z",
    "2026-01-01T00:00:02Z",
    "2026-01-01T00:00:03Z",
    "2026-01-01T00:00:04Z",
    "2026-01-01T00:00:05Z",
];

fn apply_law(a: &Value, b: &Value, change: &Value) -> String {
    let place = place(a);
    let first = match applied(None, a, (place, &by("a", T[0]))) {
        Ok(first) => first,
        Err(refused) => return format!("a {refused}"),
    };
    again(&first, a, (place, &by("a", T[1])));
    // A non-apply write by a third manager.
    let live = match patch::apply(patch::Type::Merge, &first, change, None) {
        Ok(changed) => {
            let updated = fields::update(Some(&first), &changed, place, &by("u", T[2]));
            managers(&updated);
            let same = fields::update(Some(&updated), &updated, place, &by("u", T[3]));
            assert_eq!(managers(&same), managers(&updated), "a no-op update changed managedFields: {updated}");
            updated
        }
        Err(_) => first,
    };
    let mine = by("b", T[3]);
    let (said, second) = match applied(Some(&live), b, (place, &mine)) {
        Ok(second) => ("merged".to_owned(), second),
        Err(Refused::Conflicts(conflicts)) => {
            assert!(!conflicts.0.is_empty() && conflicts.0.iter().all(|one| one.manager != "b"), "{conflicts}");
            let forced = applied(Some(&live), b, (place, &By { force: true, ..mine }));
            ("forced".to_owned(), forced.unwrap_or_else(|refused| panic!("forced apply was rejected: {refused}")))
        }
        Err(refused) => return format!("b {refused}"),
    };
    says(&second, b, Some(place));
    again(&second, b, (place, &by("b", T[4])));
    format!("{said} {} {}", shape(&second), stored_law(a, b, place))
}

fn applied(live: Option<&Value>, config: &Value, (place, by): (Place<'_>, &By<'_>)) -> Result<Value, Refused> {
    let result = fields::apply(live, config, place, by);
    if let Ok(object) = &result {
        managers(object);
    }
    result
}

/// Asserts that applying the same configuration again changes nothing and causes no conflict.
fn again(object: &Value, config: &Value, (place, by): (Place<'_>, &By<'_>)) {
    match applied(Some(object), config, (place, by)) {
        Ok(same) => assert_eq!(same, *object, "apply is not idempotent: {config}"),
        Err(refused) => panic!("repeated apply was rejected: {refused}"),
    }
}

/// Parses an object's `managedFields` and asserts that they serialize back unchanged.
fn managers(object: &Value) -> Managers {
    let managers = Managers::of(object).unwrap_or_else(|why| panic!("{why}: {object}"));
    let written = managers.clone().to_json();
    let entries = object.pointer("/metadata/managedFields").cloned().unwrap_or_else(|| json!([]));
    assert_eq!(written, entries);
    managers
}

/// Asserts that `object` has every string and boolean field of `config`, except those inside lists.
fn says(object: &Value, config: &Value, place: Option<Place<'_>>) {
    let Value::Object(fields) = config else { return };
    for (name, value) in fields {
        let inner = place.and_then(|place| place.field(name));
        // Applying to the main resource does not set these fields.
        let is_own = !["managedFields", "status"].contains(&name.as_str());
        match value {
            Value::Object(_) if is_own && inner.is_some() => {
                says(object.get(name).unwrap_or(&Value::Null), value, inner);
            }
            Value::String(_) | Value::Bool(_) if is_own => {
                assert_eq!(object.get(name), Some(value), "{name} of {config}")
            }
            _ => {}
        }
    }
}

/// Checks that apply is also idempotent through admission, the state machine and rendering.
fn stored_law(a: &Value, b: &Value, place: Place<'_>) -> String {
    let mut snapshot = world::founded();
    let a = &plain(a);
    let Some(first) = written(&mut snapshot, None, a, (place, &by("a", T[0]))) else {
        return "not admitted".to_owned();
    };
    let Some(same) = written(&mut snapshot, Some(&first), a, (place, &by("a", T[1]))) else {
        panic!("admitted configuration was rejected when applied again: {a}")
    };
    assert_eq!(bare(&same), bare(&first), "repeated apply changed the stored object: {a}");
    let b = named_as(b, &first);
    let Some(second) = written(&mut snapshot, Some(&first), &b, (place, &By { force: true, ..by("b", T[2]) })) else {
        return "stored once".to_owned();
    };
    let Some(same) = written(&mut snapshot, Some(&second), &b, (place, &by("b", T[3]))) else {
        panic!("admitted configuration was rejected when applied again: {b}")
    };
    assert_eq!(bare(&same), bare(&second), "repeated apply changed the stored object: {b}");
    "stored".to_owned()
}

/// Returns `config` without the metadata that only the server sets.
fn plain(config: &Value) -> Value {
    let mut config = config.clone();
    if let Some(metadata) = config.get_mut("metadata").and_then(Value::as_object_mut) {
        let said = ["name", "namespace", "labels", "annotations", "finalizers", "ownerReferences"];
        metadata.retain(|name, _| said.contains(&name.as_str()));
    }
    config
}

/// Returns `config` with the name and namespace of `object`.
fn named_as(config: &Value, object: &Object) -> Value {
    let mut config = plain(config);
    if let Some(fields) = config.as_object_mut() {
        let metadata = fields.entry("metadata").or_insert_with(|| Map::new().into());
        if let Some(metadata) = metadata.as_object_mut() {
            metadata.insert("name".into(), object.metadata().name.clone().into());
            metadata.insert("namespace".into(), object.metadata().namespace.clone().into());
        }
    }
    config
}

/// Renders `object` without the revision, which every write increases, and without the managers' timestamps, which
/// change whenever the server defaults an applied null again.
fn bare(object: &Object) -> Value {
    let mut value = view::render(object);
    if let Some(metadata) = value.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.shift_remove("resourceVersion");
        for entry in metadata.get_mut("managedFields").and_then(Value::as_array_mut).into_iter().flatten() {
            entry.as_object_mut().map(|entry| entry.shift_remove("time"));
        }
    }
    manifest::canonical(value)
}

/// Applies a configuration as the REST API does. Returns `None` if it is rejected, and panics on a conflict.
fn written(
    snapshot: &mut Snapshot,
    live: Option<&Object>,
    config: &Value,
    (place, by): (Place<'_>, &By<'_>),
) -> Option<Object> {
    let before = live.map(view::render);
    let after = match fields::apply(before.as_ref(), config, place, by) {
        Ok(after) => after,
        Err(Refused::Conflicts(conflicts)) => panic!("{conflicts}"),
        Err(_) => return None,
    };
    let mut admitted = admit::decode_value(after.clone(), &WriteOptions::default()).ok()?;
    let owners = after.pointer("/metadata/managedFields").cloned().unwrap_or_else(|| json!([]));
    admitted.object.metadata_mut()?.managed_fields = owners.to_string();
    admitted.object.metadata_mut()?.revision = 0;
    let put = match live {
        None => admit::create(&admitted, world::draw()).ok()?,
        Some(live) => admit::update(&admitted, live, false).ok()?,
    };
    let entry = Entry {
        at_ms: snapshot.state.at_ms() + 1000,
        command: Some(Command { kind: Some(command::Kind::Put(put)) }),
        ..Entry::default()
    };
    snapshot.apply(entry).object.map(Arc::unwrap_or_clone)
}
