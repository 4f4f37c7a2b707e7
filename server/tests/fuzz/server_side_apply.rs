//! Fuzzes server-side apply with two managers that apply and one that updates, including admission and storage.
//!
//! An input is a JSON array: the configurations of managers "a" and "b", and a merge patch from a third manager.

use super::bodies::describe_shape;
use super::driver::{Target, fuzz};
use super::patches::schema_for;
use super::{fixtures, tree};
use fairlead_kube::fields::{self, ApplyError, ManagedFields, WriteContext};
use fairlead_kube::patch;
use fairlead_kube::schema_cursor::SchemaCursor;
use fairlead_proto::internal::v1::{Command, Entry, command};
use fairlead_proto::manifest;
use fairlead_proto::v1::{Object, WriteOptions};
use fairlead_server::api::admission;
use fairlead_server::kube::view;
use fairlead_server::machine::Snapshot;
use serde_json::{Map, Value, json};
use std::sync::Arc;
use std::time::Duration;

const DICTIONARY: [&str; 18] = [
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

fn write_context<'a>(manager: &'a str, now: &'a str) -> WriteContext<'a> {
    WriteContext { manager, subresource: "", now, force: false }
}

#[test]
fn server_side_apply() {
    let property = |input: &[u8]| match serde_json::from_slice(input) {
        Ok(Value::Array(parts)) if parts.len() == 3 => check_apply(&parts[0], &parts[1], &parts[2]),
        _ => "not three".to_owned(),
    };
    let structured = Some(tree::mutate_json as super::driver::Mutation);
    fuzz(&Target {
        name: "apply",
        dictionary: &DICTIONARY,
        structured,
        cpu_limit: Duration::from_secs(2),
        check: &property,
    });
}

const TIMESTAMPS: [&str; 5] = [
    "2026-01-01T00:00:01Z",
    "2026-01-01T00:00:02Z",
    "2026-01-01T00:00:03Z",
    "2026-01-01T00:00:04Z",
    "2026-01-01T00:00:05Z",
];

fn check_apply(config_a: &Value, config_b: &Value, merge_patch: &Value) -> String {
    let schema = schema_for(config_a);
    let first = match checked_apply(None, config_a, schema, &write_context("a", TIMESTAMPS[0])) {
        Ok(first) => first,
        Err(error) => return format!("a {error}"),
    };
    assert_idempotent(&first, config_a, schema, &write_context("a", TIMESTAMPS[1]));
    // A non-apply write by a third manager.
    let live = match patch::apply(patch::PatchType::Merge, &first, merge_patch, None) {
        Ok(changed) => {
            let updated = fields::update(Some(&first), &changed, schema, &write_context("u", TIMESTAMPS[2]));
            checked_managers(&updated);
            let unchanged = fields::update(Some(&updated), &updated, schema, &write_context("u", TIMESTAMPS[3]));
            assert_eq!(
                checked_managers(&unchanged),
                checked_managers(&updated),
                "a no-op update changed managedFields: {updated}"
            );
            updated
        }
        Err(_) => first,
    };
    let writer_b = write_context("b", TIMESTAMPS[3]);
    let (outcome, second) = match checked_apply(Some(&live), config_b, schema, &writer_b) {
        Ok(second) => ("merged".to_owned(), second),
        Err(ApplyError::Conflicts(conflicts)) => {
            assert!(
                !conflicts.0.is_empty() && conflicts.0.iter().all(|conflict| conflict.manager != "b"),
                "{conflicts}"
            );
            let forced = checked_apply(Some(&live), config_b, schema, &WriteContext { force: true, ..writer_b });
            ("forced".to_owned(), forced.unwrap_or_else(|error| panic!("forced apply was rejected: {error}")))
        }
        Err(error) => return format!("b {error}"),
    };
    assert_contains_config(&second, config_b, Some(schema));
    assert_idempotent(&second, config_b, schema, &write_context("b", TIMESTAMPS[4]));
    format!("{outcome} {} {}", describe_shape(&second), check_stored_apply(config_a, config_b, schema))
}

fn checked_apply(
    live: Option<&Value>,
    config: &Value,
    schema: SchemaCursor<'_>,
    writer: &WriteContext<'_>,
) -> Result<Value, ApplyError> {
    let result = fields::apply(live, config, schema, writer);
    if let Ok(object) = &result {
        checked_managers(object);
    }
    result
}

/// Asserts that applying the same configuration again changes nothing and causes no conflict.
fn assert_idempotent(object: &Value, config: &Value, schema: SchemaCursor<'_>, writer: &WriteContext<'_>) {
    match checked_apply(Some(object), config, schema, writer) {
        Ok(reapplied) => assert_eq!(reapplied, *object, "apply is not idempotent: {config}"),
        Err(error) => panic!("repeated apply was rejected: {error}"),
    }
}

/// Parses an object's `managedFields` and asserts that they serialize back unchanged.
fn checked_managers(object: &Value) -> ManagedFields {
    let managers = ManagedFields::from_object(object).unwrap_or_else(|error| panic!("{error}: {object}"));
    let serialized = managers.clone().to_json();
    let entries = object.pointer("/metadata/managedFields").cloned().unwrap_or_else(|| json!([]));
    assert_eq!(serialized, entries);
    managers
}

/// Asserts that `object` has every string and boolean field of `config`, except those inside lists.
fn assert_contains_config(object: &Value, config: &Value, schema: Option<SchemaCursor<'_>>) {
    let Value::Object(fields) = config else { return };
    for (name, value) in fields {
        let inner = schema.and_then(|schema| schema.field(name));
        // Applying to the main resource does not set these fields.
        let is_applied = !["managedFields", "status"].contains(&name.as_str());
        match value {
            Value::Object(_) if is_applied && inner.is_some() => {
                assert_contains_config(object.get(name).unwrap_or(&Value::Null), value, inner);
            }
            Value::String(_) | Value::Bool(_) if is_applied => {
                assert_eq!(object.get(name), Some(value), "{name} of {config}")
            }
            _ => {}
        }
    }
}

/// Checks that apply is also idempotent through admission, the state machine and rendering.
fn check_stored_apply(config_a: &Value, config_b: &Value, schema: SchemaCursor<'_>) -> String {
    let mut snapshot = fixtures::new_cluster();
    let config_a = &without_server_metadata(config_a);
    let Some(first) = apply_and_store(&mut snapshot, None, config_a, schema, &write_context("a", TIMESTAMPS[0])) else {
        return "not admitted".to_owned();
    };
    let Some(reapplied) =
        apply_and_store(&mut snapshot, Some(&first), config_a, schema, &write_context("a", TIMESTAMPS[1]))
    else {
        panic!("admitted configuration was rejected when applied again: {config_a}")
    };
    assert_eq!(normalize(&reapplied), normalize(&first), "repeated apply changed the stored object: {config_a}");
    let config_b = with_name_from(config_b, &first);
    let Some(second) = apply_and_store(
        &mut snapshot,
        Some(&first),
        &config_b,
        schema,
        &WriteContext { force: true, ..write_context("b", TIMESTAMPS[2]) },
    ) else {
        return "stored once".to_owned();
    };
    let Some(reapplied) =
        apply_and_store(&mut snapshot, Some(&second), &config_b, schema, &write_context("b", TIMESTAMPS[3]))
    else {
        panic!("admitted configuration was rejected when applied again: {config_b}")
    };
    assert_eq!(normalize(&reapplied), normalize(&second), "repeated apply changed the stored object: {config_b}");
    "stored".to_owned()
}

/// Returns `config` without the metadata that only the server sets.
fn without_server_metadata(config: &Value) -> Value {
    let mut config = config.clone();
    if let Some(metadata) = config.get_mut("metadata").and_then(Value::as_object_mut) {
        let client_fields = ["name", "namespace", "labels", "annotations", "finalizers", "ownerReferences"];
        metadata.retain(|name, _| client_fields.contains(&name.as_str()));
    }
    config
}

/// Returns `config` with the name and namespace of `object`.
fn with_name_from(config: &Value, object: &Object) -> Value {
    let mut config = without_server_metadata(config);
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
fn normalize(object: &Object) -> Value {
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
fn apply_and_store(
    snapshot: &mut Snapshot,
    live: Option<&Object>,
    config: &Value,
    schema: SchemaCursor<'_>,
    writer: &WriteContext<'_>,
) -> Option<Object> {
    let before = live.map(view::render);
    let after = match fields::apply(before.as_ref(), config, schema, writer) {
        Ok(after) => after,
        Err(ApplyError::Conflicts(conflicts)) => panic!("{conflicts}"),
        Err(_) => return None,
    };
    let mut admitted = admission::decode_value(after.clone(), &WriteOptions::default()).ok()?;
    let managed_fields = after.pointer("/metadata/managedFields").cloned().unwrap_or_else(|| json!([]));
    admitted.object.metadata_mut()?.managed_fields = managed_fields.to_string();
    admitted.object.metadata_mut()?.revision = 0;
    let put = match live {
        None => admission::create(&admitted, fixtures::fixed_random_values()).ok()?,
        Some(live) => admission::update(&admitted, live, false).ok()?,
    };
    let entry = Entry {
        at_ms: snapshot.state.at_ms() + 1000,
        command: Some(Command { kind: Some(command::Kind::Put(put)) }),
        ..Entry::default()
    };
    snapshot.apply(entry).object.map(Arc::unwrap_or_clone)
}
