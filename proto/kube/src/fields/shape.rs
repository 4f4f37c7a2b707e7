//! Schema-driven traversal: computes the fields that a value owns and validates applied configurations.
//!
//! Each position in the schema has a [`Shape`] that determines how finely it is owned. A value whose type does not
//! match its schema is treated as atomic, so traversal never fails.

use std::collections::BTreeSet;

use serde_json::Value;

use super::super::schema_cursor::{ListType, SchemaCursor};
use super::set::{FieldPath, FieldSet, PathElement, Scalar};

/// The granularity at which a value is owned.
pub(super) enum Shape<'a> {
    /// An object or map whose fields are owned individually.
    Object,
    /// A list whose items are owned individually. Holds the item schema and the key fields; without key fields, items
    /// are identified by value.
    AssociativeList(SchemaCursor<'a>, Vec<&'a str>),
    /// A value that is owned as a whole.
    Atomic,
}

/// Returns the [`Shape`] at `cursor`. A field that is not in the schema is atomic.
pub(super) fn shape_at(cursor: Option<SchemaCursor<'_>>) -> Shape<'_> {
    let Some(cursor) = cursor else { return Shape::Atomic };
    if has_fields(cursor) {
        return if cursor.is_atomic_map() { Shape::Atomic } else { Shape::Object };
    }
    match (cursor.list_type(), cursor.item()) {
        (ListType::Set, Some(item_cursor)) => Shape::AssociativeList(item_cursor, Vec::new()),
        (ListType::Map(keys), Some(item_cursor)) if !keys.is_empty() => Shape::AssociativeList(item_cursor, keys),
        _ => Shape::Atomic,
    }
}

fn has_fields(cursor: SchemaCursor<'_>) -> bool {
    ["properties", "additionalProperties"].iter().any(|keyword| cursor.keyword(keyword).is_some_and(Value::is_object))
}

/// Returns `true` if `name` is a declared property of a struct, as opposed to a map key.
fn is_declared_field(cursor: SchemaCursor<'_>, name: &str) -> bool {
    cursor.keyword("properties").is_some_and(|fields| fields.get(name).is_some())
}

/// Returns `true` for a struct that is always present in Kubernetes' types. OpenAPI v3 gives such a struct the default
/// `{}`.
pub(super) fn is_always_present(cursor: Option<SchemaCursor<'_>>) -> bool {
    let default = cursor.and_then(|cursor| cursor.keyword("default")).and_then(Value::as_object);
    default.is_some_and(serde_json::Map::is_empty) && matches!(shape_at(cursor), Shape::Object)
}

/// Returns `true` for a missing value, null, `{}` and `[]`.
pub(super) fn is_absent_or_empty(value: Option<&Value>) -> bool {
    match value {
        None | Some(Value::Null) => true,
        Some(Value::Object(fields)) => fields.is_empty(),
        Some(Value::Array(items)) => items.is_empty(),
        Some(_) => false,
    }
}

/// Returns the path element that identifies a list item. A missing key takes the schema's default, as a Service port's
/// `protocol` does.
fn item_element(item: &Value, cursor: SchemaCursor<'_>, keys: &[&str]) -> Result<PathElement, String> {
    if keys.is_empty() {
        return Scalar::from_json(item).filter(|scalar| *scalar != Scalar::Null).map(PathElement::Value).ok_or_else(
            || {
                match item {
                    Value::Object(_) => "associative list without keys has an element that's a map type",
                    Value::Array(_) => "not supported: associative list with lists as elements",
                    _ => "associative list without keys has an element that's an explicit null",
                }
                .to_owned()
            },
        );
    }
    let fields = match item {
        Value::Object(fields) => fields,
        Value::Null => return Err("associative list with keys may not have a null element".to_owned()),
        _ => return Err("associative list with keys may not have non-map elements".to_owned()),
    };
    let mut key_values = Vec::with_capacity(keys.len());
    for key in keys {
        let default =
            || cursor.field(key).and_then(|field| field.keyword("default")).filter(|default| !default.is_null());
        let Some(value) = fields.get(*key).or_else(default) else {
            let omits = "associative list with keys has an element that omits key field";
            return Err(format!("{omits} {key:?} (and doesn't have default value)"));
        };
        let scalar = Scalar::from_json(value).ok_or_else(|| format!("key field {key:?} is not a scalar"))?;
        key_values.push(((*key).to_owned(), scalar));
    }
    key_values.sort();
    Ok(PathElement::Key(key_values))
}

/// Removes null key fields from list items. Decoding later treats them as absent, so item identity must do the same.
pub(super) fn drop_null_keys(value: &mut Value, cursor: Option<SchemaCursor<'_>>) {
    match (shape_at(cursor), value) {
        (Shape::Object, Value::Object(fields)) => {
            fields
                .iter_mut()
                .for_each(|(name, field)| drop_null_keys(field, cursor.and_then(|cursor| cursor.field(name))));
        }
        (Shape::AssociativeList(item_cursor, keys), Value::Array(items)) => {
            for value in items {
                if let Value::Object(fields) = value {
                    fields.retain(|name, field| !(field.is_null() && keys.contains(&name.as_str())));
                }
                drop_null_keys(value, Some(item_cursor));
            }
        }
        _ => {}
    }
}

/// Returns the path element of every item. Returns `None` if an item cannot be identified, in which case the list is
/// treated as atomic.
pub(super) fn item_elements(items: &[Value], cursor: SchemaCursor<'_>, keys: &[&str]) -> Option<Vec<PathElement>> {
    items.iter().map(|item| item_element(item, cursor, keys).ok()).collect()
}

/// Returns the fields that an applied configuration owns (structured-merge-diff's `ToFieldSet`).
#[must_use]
pub fn owned_fields(value: &Value, cursor: SchemaCursor<'_>) -> FieldSet {
    collect_owned(value, Some(cursor)).0
}

/// Returns the owned fields below `value`, and whether `value` itself is an owned leaf.
fn collect_owned(value: &Value, cursor: Option<SchemaCursor<'_>>) -> (FieldSet, bool) {
    let mut set = FieldSet::default();
    match (shape_at(cursor), value) {
        (Shape::Object | Shape::AssociativeList(..), Value::Null) => (set, false),
        (Shape::Object, Value::Object(fields)) => {
            for (name, field) in fields {
                let element = PathElement::field(name);
                let (child, is_leaf) = collect_owned(field, cursor.and_then(|cursor| cursor.field(name)));
                let is_empty = field.is_null() || field.as_object().is_some_and(serde_json::Map::is_empty);
                if is_leaf || is_empty || !cursor.is_some_and(|cursor| is_declared_field(cursor, name)) {
                    set.members.insert(element.clone());
                }
                set.insert_child(element, child);
            }
            (set, false)
        }
        (Shape::AssociativeList(item_cursor, keys), Value::Array(items)) => {
            let Some(elements) = item_elements(items, item_cursor, &keys) else { return (set, true) };
            for (element, value) in elements.into_iter().zip(items) {
                // A duplicated item is owned, but its children are not.
                if set.members.insert(element.clone()) {
                    set.insert_child(element, collect_owned(value, Some(item_cursor)).0);
                } else {
                    set.children.remove(&element);
                }
            }
            (set, false)
        }
        _ => (set, true),
    }
}

/// Adds the declared parent fields of every field in `set`, so that owning `.spec.a` keeps `.spec` from being pruned.
pub(super) fn with_declared_parents(set: &FieldSet, cursor: Option<SchemaCursor<'_>>) -> FieldSet {
    let mut expanded = FieldSet { members: set.members.clone(), ..FieldSet::default() };
    for (element, child) in &set.children {
        let child_cursor = match element {
            PathElement::Field(name) => {
                if cursor.is_some_and(|cursor| is_declared_field(cursor, name)) {
                    expanded.members.insert(element.clone());
                }
                cursor.and_then(|cursor| cursor.field(name))
            }
            _ => cursor.and_then(SchemaCursor::item),
        };
        expanded.children.insert(element.clone(), with_declared_parents(child, child_cursor));
    }
    expanded
}

/// Maximum number of validation errors reported for one configuration.
const MAX_ERRORS: usize = 20;

/// Validates a configuration against the schema and returns up to [`MAX_ERRORS`] messages, worded as in
/// structured-merge-diff `typed/validate.go`.
///
/// Reports undeclared fields, values of the wrong shape, and list items that are duplicated or cannot be identified. A
/// scalar of the wrong type is left for the decoder of the merged object to reject.
pub(super) fn validation_errors(value: &Value, cursor: SchemaCursor<'_>) -> Vec<String> {
    let mut errors = Vec::new();
    validate_value(value, cursor, &mut FieldPath::default(), &mut errors);
    errors
}

/// Records an error at `path`, unless [`MAX_ERRORS`] have been recorded already.
fn push_error(path: &FieldPath, errors: &mut Vec<String>, text: &str) {
    if errors.len() < MAX_ERRORS {
        let path = path.to_string();
        errors.push(if path.is_empty() { text.to_owned() } else { format!("{path}: {text}") });
    }
}

/// Returns the first 64 characters of a value's JSON, for error messages.
fn abbreviate(value: &Value) -> String {
    value.to_string().chars().take(64).collect()
}

fn validate_value(value: &Value, cursor: SchemaCursor<'_>, path: &mut FieldPath, errors: &mut Vec<String>) {
    let kind = cursor.keyword("type").and_then(Value::as_str).unwrap_or_default();
    if has_fields(cursor) {
        match value {
            Value::Null => {}
            Value::Object(fields) => {
                for (name, field) in fields {
                    path.0.push(PathElement::field(name));
                    match cursor.field(name) {
                        Some(child_cursor) => validate_value(field, child_cursor, path, errors),
                        None if allows_unknown_fields(cursor) => {}
                        None => push_error(path, errors, "field not declared in schema"),
                    }
                    path.0.pop();
                }
            }
            other => push_error(path, errors, &format!("expected map, got {}", abbreviate(other))),
        }
    } else if let Some(item_cursor) = cursor.item() {
        match value {
            Value::Null => {}
            Value::Array(items) => validate_items(items, cursor, item_cursor, path, errors),
            other => push_error(path, errors, &format!("expected list, got {}", abbreviate(other))),
        }
    } else if ["string", "integer", "number", "boolean"].contains(&kind) && (value.is_object() || value.is_array()) {
        push_error(path, errors, &format!("expected {kind}, got {}", abbreviate(value)));
    }
}

fn allows_unknown_fields(cursor: SchemaCursor<'_>) -> bool {
    let is_true = |keyword| cursor.keyword(keyword).and_then(Value::as_bool) == Some(true);
    is_true("x-kubernetes-preserve-unknown-fields") || is_true("additionalProperties")
}

fn validate_items(
    items: &[Value],
    list_cursor: SchemaCursor<'_>,
    item_cursor: SchemaCursor<'_>,
    path: &mut FieldPath,
    errors: &mut Vec<String>,
) {
    let keys = match list_cursor.list_type() {
        ListType::Atomic => None,
        ListType::Set => Some(Vec::new()),
        ListType::Map(keys) => Some(keys),
    };
    let mut seen = BTreeSet::new();
    for (index, value) in (0_i64..).zip(items) {
        let element = match keys.as_ref().map(|keys| item_element(value, item_cursor, keys)) {
            None => PathElement::Index(index),
            Some(Ok(element)) => element,
            Some(Err(text)) => {
                push_error(path, errors, &format!("element {index}: {text}"));
                return;
            }
        };
        if !seen.insert(element.clone()) {
            push_error(path, errors, &format!("duplicate entries for key {element}"));
        }
        path.0.push(element);
        validate_value(value, item_cursor, path, errors);
        path.0.pop();
    }
}
