//! Kubernetes' strategic merge patch: a merge patch with schema-driven list merging and `$` directives.
//!
//! It follows sig-api-machinery/strategic-merge-patch.md in kubernetes/community, as implemented by apimachinery's
//! util/strategicpatch/patch.go:
//! - `$patch: replace` replaces a map, and `$patch: delete` empties it.
//! - `$retainKeys` removes all fields except those listed.
//! - `$setElementOrder/<list>` orders a list.
//! - `$deleteFromPrimitiveList/<list>` removes scalars from a list.
//!
//! For fields that are not in the schema, maps are merged and lists are replaced.
//!
//! Invariants: a patch's directives and null fields are never stored, and a patch without order directives is
//! idempotent.

use super::key::Key;
use super::list::{self, ElementOrder};
use super::{PatchError, SchemaCursor, client_side_apply, go_format};
use serde_json::{Map, Value};
use std::collections::BTreeSet;

const PATCH_DIRECTIVE: &str = "$patch";
const RETAIN_KEYS_DIRECTIVE: &str = "$retainKeys";
const SET_ORDER_PREFIX: &str = "$setElementOrder";
const DELETE_FROM_LIST_PREFIX: &str = "$deleteFromPrimitiveList";

const INVALID_RETAIN_KEYS: &str = "invalid patch format of retainKeys";
const INVALID_SET_ORDER: &str = "invalid patch format of setElementOrder list";
const INVALID_DELETE_FROM_LIST: &str = "invalid patch format of primitive list";

/// The role of a key in a patch map: a directive or an ordinary field.
enum PatchKey<'p> {
    Patch,
    Retain,
    Order(&'p str),
    Delete(&'p str),
    Plain,
}

impl<'p> PatchKey<'p> {
    fn parse(name: &'p str) -> Result<Self, PatchError> {
        let list_name =
            |rest: &'p str, message: &str| rest.strip_prefix('/').ok_or_else(|| PatchError::malformed(message));
        match name {
            PATCH_DIRECTIVE => Ok(Self::Patch),
            RETAIN_KEYS_DIRECTIVE => Ok(Self::Retain),
            _ => match (name.strip_prefix(SET_ORDER_PREFIX), name.strip_prefix(DELETE_FROM_LIST_PREFIX)) {
                (Some(rest), _) => list_name(rest, INVALID_SET_ORDER).map(Self::Order),
                (_, Some(rest)) => list_name(rest, INVALID_DELETE_FROM_LIST).map(Self::Delete),
                _ => Ok(Self::Plain),
            },
        }
    }
}

/// Returns a copy of `live` with the patch applied.
///
/// Differences from Kubernetes:
/// - Errors that Kubernetes reports as 500 are 422.
/// - Directives inside new values are executed. Kubernetes drops or even stores them.
/// - A scalar that the patch both adds to and deletes from a list is deleted. In Kubernetes the outcome is
///   nondeterministic.
pub(super) fn apply(
    live: &Value,
    patch: &Map<String, Value>,
    cursor: Option<SchemaCursor<'_>>,
) -> Result<Value, PatchError> {
    let mut fields = super::clone_fields(live);
    let Some(ports) = client_side_apply::intended_ports(live, patch) else {
        merge(&mut fields, patch, cursor)?;
        return Ok(Value::Object(fields));
    };
    let mut patch = patch.clone();
    if let Some(spec) = patch.get_mut("spec").and_then(Value::as_object_mut) {
        spec.retain(|name, _| name != "ports" && name != "$setElementOrder/ports");
    }
    merge(&mut fields, &patch, cursor)?;
    if let Some(spec) = fields.get_mut("spec").and_then(Value::as_object_mut) {
        spec.insert("ports".into(), ports);
    }
    Ok(Value::Object(fields))
}

/// Merges a patch into a map.
pub(super) fn merge(
    live: &mut Map<String, Value>,
    patch: &Map<String, Value>,
    cursor: Option<SchemaCursor<'_>>,
) -> Result<(), PatchError> {
    match patch.get(PATCH_DIRECTIVE).map(|directive| (directive, directive.as_str())) {
        None => merge_fields(live, patch, cursor),
        Some((_, Some("replace"))) => {
            live.clear();
            merge_fields(live, patch, cursor)
        }
        Some((_, Some("delete"))) => {
            live.clear();
            Ok(())
        }
        Some((other, _)) => Err(unknown_directive(other, patch)),
    }
}

/// Merges a patch's fields into a map, ignoring its `$patch` directive.
fn merge_fields(
    live: &mut Map<String, Value>,
    patch: &Map<String, Value>,
    cursor: Option<SchemaCursor<'_>>,
) -> Result<(), PatchError> {
    if let Some(names) = patch.get(RETAIN_KEYS_DIRECTIVE) {
        retain_keys(live, patch, names)?;
    }
    let mut to_remove = BTreeSet::new();
    let ordered = merge_ordered(live, patch, cursor)?;
    for (name, value) in patch {
        let is_plain = matches!(PatchKey::parse(name)?, PatchKey::Plain) && !ordered.contains(name.as_str());
        if is_plain && !merge_field(live, name, value, cursor)? {
            to_remove.insert(name.as_str());
        }
    }
    // Delete in one pass, so that the cost does not grow with the number of deletions.
    if !to_remove.is_empty() {
        live.retain(|name, _| !to_remove.contains(name.as_str()));
    }
    for (name, value) in patch {
        if let PatchKey::Delete(name) = PatchKey::parse(name)? {
            delete_scalars(live, name, value)?;
        }
    }
    Ok(())
}

/// Merges and orders the lists that have a `$setElementOrder`. Returns the names of the lists that it handled.
fn merge_ordered<'p>(
    live: &mut Map<String, Value>,
    patch: &'p Map<String, Value>,
    cursor: Option<SchemaCursor<'_>>,
) -> Result<BTreeSet<&'p str>, PatchError> {
    let mut merged = BTreeSet::new();
    for (field, order) in patch {
        let PatchKey::Order(name) = PatchKey::parse(field)? else { continue };
        let Value::Array(order) = order else { return Err(PatchError::malformed(INVALID_SET_ORDER)) };
        let cursor = cursor.and_then(|cursor| cursor.field(name));
        let order = ElementOrder { keys: list::item_keys(order, cursor)?, raw: order };
        let patch_items = patch.get(name).map(expect_list).transpose()?;
        if let Some(patch_items) = patch_items {
            order.check(patch_items, cursor)?;
        }
        let is_live = live.get(name).is_some_and(|live| !live.is_null());
        match (is_live, patch_items) {
            (false, None) => continue,
            (false, Some(patch_items)) => {
                drop(live.insert(name.to_owned(), Value::Array(materialize_items(patch_items, cursor)?)))
            }
            (true, _) => {}
        }
        let Some(items) = live.get_mut(name) else { continue };
        let Value::Array(items) = items else { return Err(not_a_list_error(items)) };
        let live_order = list::present_keys(items, cursor);
        match patch_items {
            Some(patch_items) if is_live && has_merge_strategy(cursor) => {
                list::merge(items, patch_items, cursor, &order.keys)?
            }
            Some(patch_items) if is_live => *items = materialize_items(patch_items, cursor)?,
            _ => {}
        }
        list::apply_order(items, cursor, &order.keys, &live_order)?;
        merged.insert(name);
    }
    Ok(merged)
}

/// Returns `true` if the list at `cursor` has the `merge` patch strategy.
fn has_merge_strategy(cursor: Option<SchemaCursor<'_>>) -> bool {
    cursor.is_some_and(|cursor| cursor.has_strategy("merge"))
}

fn expect_list(value: &Value) -> Result<&[Value], PatchError> {
    value.as_array().map(Vec::as_slice).ok_or_else(|| not_a_list_error(value))
}

fn not_a_list_error(value: &Value) -> PatchError {
    PatchError::unprocessable(format!("expected a []interface {{}}, but received a {}", go_format::go_type(value)))
}

/// Returns Kubernetes' error for an unknown `$patch` value.
pub(super) fn unknown_directive(directive: &Value, patch: &Map<String, Value>) -> PatchError {
    let map = go_format::format_value(&Value::Object(patch.clone()));
    PatchError::unprocessable(format!("unknown patch type: {} in map: {map}", go_format::format_value(directive)))
}

/// Merges one field. Returns `false` if the caller should remove the field.
fn merge_field(
    live: &mut Map<String, Value>,
    name: &String,
    value: &Value,
    cursor: Option<SchemaCursor<'_>>,
) -> Result<bool, PatchError> {
    let cursor = cursor.and_then(|cursor| cursor.field(name));
    let replaced = cursor.is_some_and(|cursor| cursor.has_strategy("replace"));
    match (live.get_mut(name), value) {
        (_, Value::Null) => return Ok(false),
        (Some(Value::Object(live)), Value::Object(patch)) if !replaced => {
            return merge(live, patch, cursor).map(|()| true);
        }
        (Some(Value::Array(live)), Value::Array(patch)) if has_merge_strategy(cursor) => {
            return list::merge(live, patch, cursor, &[]).map(|()| true);
        }
        _ => {}
    }
    Ok(match materialize(value, cursor)? {
        Some(value) => {
            live.insert(name.clone(), value);
            true
        }
        None => false,
    })
}

/// Removes the fields that `$retainKeys` does not list. Fails if the patch sets an unlisted field.
fn retain_keys(live: &mut Map<String, Value>, patch: &Map<String, Value>, names: &Value) -> Result<(), PatchError> {
    let names = names.as_array().and_then(|names| names.iter().map(Value::as_str).collect::<Option<BTreeSet<_>>>());
    let names = names.ok_or_else(|| PatchError::malformed(INVALID_RETAIN_KEYS))?;
    for (name, value) in patch {
        let sets_field = matches!(PatchKey::parse(name)?, PatchKey::Plain) && !value.is_null();
        if sets_field && !names.contains(name.as_str()) {
            return Err(PatchError::malformed(INVALID_RETAIN_KEYS));
        }
    }
    live.retain(|name, _| names.contains(name.as_str()));
    Ok(())
}

/// Removes scalars from a list, regardless of its patch strategy. Does nothing if the list does not exist.
fn delete_scalars(live: &mut Map<String, Value>, name: &str, scalars: &Value) -> Result<(), PatchError> {
    let scalars =
        scalars.as_array().and_then(|values| values.iter().map(Key::from_value).collect::<Option<BTreeSet<_>>>());
    let scalars = scalars.ok_or_else(|| PatchError::malformed(INVALID_DELETE_FROM_LIST))?;
    if let Some(Value::Array(items)) = live.get_mut(name) {
        items.retain(|item| Key::from_value(item).is_none_or(|key| !scalars.contains(&key)));
    }
    Ok(())
}

/// Converts a patch value that has no live counterpart into the value to store, by merging maps into empty ones.
/// Returns `None` if nothing should be stored.
pub(super) fn materialize(value: &Value, cursor: Option<SchemaCursor<'_>>) -> Result<Option<Value>, PatchError> {
    match value {
        Value::Null => Ok(None),
        Value::Object(fields) if fields.get(PATCH_DIRECTIVE).is_some_and(|directive| directive == "delete") => Ok(None),
        Value::Object(fields) => {
            let mut materialized = Map::new();
            merge(&mut materialized, fields, cursor)?;
            Ok(Some(Value::Object(materialized)))
        }
        Value::Array(items) => Ok(Some(Value::Array(materialize_items(items, cursor)?))),
        scalar => Ok(Some(scalar.clone())),
    }
}

/// Converts patch items into the items to store. Drops directive items and keeps null items.
pub(super) fn materialize_items(
    items: &[Value],
    list_cursor: Option<SchemaCursor<'_>>,
) -> Result<Vec<Value>, PatchError> {
    let cursor = list_cursor.and_then(SchemaCursor::item);
    let patch_items = items.iter().filter(|item| item.get(PATCH_DIRECTIVE).is_none());
    patch_items.map(|item| Ok(materialize(item, cursor)?.unwrap_or(Value::Null))).collect()
}

/// The role of an item in a patch list.
pub(super) enum PatchItem<'p> {
    Plain(&'p Map<String, Value>),
    /// Deletes the live items with the same merge key.
    Delete(&'p Map<String, Value>),
    /// Replaces the live list with the patch's other items.
    Replace,
}

impl<'p> PatchItem<'p> {
    /// Classifies an item by its `$patch` directive.
    ///
    /// # Errors
    /// Returns an error for any directive other than `delete` or `replace`. `merge` is valid only in schemas.
    pub(super) fn parse(item: &'p Map<String, Value>) -> Result<Self, PatchError> {
        match item.get(PATCH_DIRECTIVE).map(|directive| (directive, directive.as_str())) {
            None => Ok(Self::Plain(item)),
            Some((_, Some("delete"))) => Ok(Self::Delete(item)),
            Some((_, Some("replace"))) => Ok(Self::Replace),
            Some((_, Some("merge"))) => {
                Err(PatchError::unprocessable("merging lists cannot yet be specified in the patch"))
            }
            Some((other, _)) => Err(unknown_directive(other, item)),
        }
    }
}
