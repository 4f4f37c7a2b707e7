//! Schema-driven traversal: computes the fields that a value owns and validates applied configurations.
//!
//! Each position in the schema has a [`Shape`] that determines how finely it is owned. A value whose type does not
//! match its schema is treated as atomic, so traversal never fails.

use std::collections::BTreeSet;

use serde_json::Value;

use super::super::schema_cursor::{List, Place};
use super::set::{Path, Scalar, Set, Step};

/// The granularity at which a value is owned.
pub(super) enum Shape<'a> {
    /// An object or map whose fields are owned individually.
    Object,
    /// A list whose items are owned individually. Holds the item schema and the key fields; without key fields, items
    /// are identified by value.
    Items(Place<'a>, Vec<&'a str>),
    /// A value that is owned as a whole.
    Whole,
}

/// Returns the [`Shape`] at `cursor`. A field that is not in the schema is atomic.
pub(super) fn shape(place: Option<Place<'_>>) -> Shape<'_> {
    let Some(place) = place else { return Shape::Whole };
    if has_fields(place) {
        return if place.is_atomic_map() { Shape::Whole } else { Shape::Object };
    }
    match (place.list(), place.item()) {
        (List::Set, Some(item)) => Shape::Items(item, Vec::new()),
        (List::Map(keys), Some(item)) if !keys.is_empty() => Shape::Items(item, keys),
        _ => Shape::Whole,
    }
}

fn has_fields(place: Place<'_>) -> bool {
    ["properties", "additionalProperties"].iter().any(|word| place.says(word).is_some_and(Value::is_object))
}

/// Returns `true` if `name` is a declared property of a struct, as opposed to a map key.
fn is_named(place: Place<'_>, name: &str) -> bool {
    place.says("properties").is_some_and(|fields| fields.get(name).is_some())
}

/// Returns `true` for a struct that is always present in Kubernetes' types. OpenAPI v3 gives such a struct the default
/// `{}`.
pub(super) fn is_always_there(place: Option<Place<'_>>) -> bool {
    let default = place.and_then(|place| place.says("default")).and_then(Value::as_object);
    default.is_some_and(serde_json::Map::is_empty) && matches!(shape(place), Shape::Object)
}

/// Returns `true` for a missing value, null, `{}` and `[]`.
pub(super) fn is_void(value: Option<&Value>) -> bool {
    match value {
        None | Some(Value::Null) => true,
        Some(Value::Object(fields)) => fields.is_empty(),
        Some(Value::Array(items)) => items.is_empty(),
        Some(_) => false,
    }
}

/// Returns the path element that identifies a list item. A missing key takes the schema's default, as a Service port's
/// `protocol` does.
fn step_of(item: &Value, place: Place<'_>, keys: &[&str]) -> Result<Step, String> {
    if keys.is_empty() {
        return Scalar::from_json(item).filter(|scalar| *scalar != Scalar::Null).map(Step::Value).ok_or_else(|| {
            match item {
                Value::Object(_) => "associative list without keys has an element that's a map type",
                Value::Array(_) => "not supported: associative list with lists as elements",
                _ => "associative list without keys has an element that's an explicit null",
            }
            .to_owned()
        });
    }
    let fields = match item {
        Value::Object(fields) => fields,
        Value::Null => return Err("associative list with keys may not have a null element".to_owned()),
        _ => return Err("associative list with keys may not have non-map elements".to_owned()),
    };
    let mut found = Vec::with_capacity(keys.len());
    for key in keys {
        let default = || place.field(key).and_then(|field| field.says("default")).filter(|default| !default.is_null());
        let Some(value) = fields.get(*key).or_else(default) else {
            let omits = "associative list with keys has an element that omits key field";
            return Err(format!("{omits} {key:?} (and doesn't have default value)"));
        };
        let scalar = Scalar::from_json(value).ok_or_else(|| format!("key field {key:?} is not a scalar"))?;
        found.push(((*key).to_owned(), scalar));
    }
    found.sort();
    Ok(Step::Key(found))
}

/// Removes null key fields from list items. Decoding later treats them as absent, so item identity must do the same.
pub(super) fn drop_null_keys(value: &mut Value, place: Option<Place<'_>>) {
    match (shape(place), value) {
        (Shape::Object, Value::Object(fields)) => {
            fields
                .iter_mut()
                .for_each(|(name, field)| drop_null_keys(field, place.and_then(|place| place.field(name))));
        }
        (Shape::Items(item, keys), Value::Array(items)) => {
            for value in items {
                if let Value::Object(fields) = value {
                    fields.retain(|name, field| !(field.is_null() && keys.contains(&name.as_str())));
                }
                drop_null_keys(value, Some(item));
            }
        }
        _ => {}
    }
}

/// Returns the path element of every item. Returns `None` if an item cannot be identified, in which case the list is
/// treated as atomic.
pub(super) fn steps(items: &[Value], place: Place<'_>, keys: &[&str]) -> Option<Vec<Step>> {
    items.iter().map(|item| step_of(item, place, keys).ok()).collect()
}

/// Returns the fields that an applied configuration owns (structured-merge-diff's `ToFieldSet`).
#[must_use]
pub fn owned(value: &Value, place: Place<'_>) -> Set {
    below(value, Some(place)).0
}

/// Returns the owned fields below `value`, and whether `value` itself is an owned leaf.
fn below(value: &Value, place: Option<Place<'_>>) -> (Set, bool) {
    let mut set = Set::default();
    match (shape(place), value) {
        (Shape::Object | Shape::Items(..), Value::Null) => (set, false),
        (Shape::Object, Value::Object(fields)) => {
            for (name, field) in fields {
                let step = Step::field(name);
                let (child, itself) = below(field, place.and_then(|place| place.field(name)));
                let is_bare = field.is_null() || field.as_object().is_some_and(serde_json::Map::is_empty);
                if itself || is_bare || !place.is_some_and(|place| is_named(place, name)) {
                    set.members.insert(step.clone());
                }
                set.graft(step, child);
            }
            (set, false)
        }
        (Shape::Items(item, keys), Value::Array(items)) => {
            let Some(steps) = steps(items, item, &keys) else { return (set, true) };
            for (step, value) in steps.into_iter().zip(items) {
                // A duplicated item is owned, but its children are not.
                if set.members.insert(step.clone()) {
                    set.graft(step, below(value, Some(item)).0);
                } else {
                    set.children.remove(&step);
                }
            }
            (set, false)
        }
        _ => (set, true),
    }
}

/// Adds the declared parent fields of every field in `set`, so that owning `.spec.a` keeps `.spec` from being pruned.
pub(super) fn with_named(set: &Set, place: Option<Place<'_>>) -> Set {
    let mut all = Set { members: set.members.clone(), ..Set::default() };
    for (step, child) in &set.children {
        let inner = match step {
            Step::Field(name) => {
                if place.is_some_and(|place| is_named(place, name)) {
                    all.members.insert(step.clone());
                }
                place.and_then(|place| place.field(name))
            }
            _ => place.and_then(Place::item),
        };
        all.children.insert(step.clone(), with_named(child, inner));
    }
    all
}

/// Maximum number of validation errors reported for one configuration.
const FAULTS_MAX: usize = 20;

/// Validates a configuration against the schema and returns up to [`MAX_ERRORS`] messages, worded as in
/// structured-merge-diff `typed/validate.go`.
///
/// Reports undeclared fields, values of the wrong shape, and list items that are duplicated or cannot be identified. A
/// scalar of the wrong type is left for the decoder of the merged object to reject.
pub(super) fn faults(value: &Value, place: Place<'_>) -> Vec<String> {
    let mut faults = Vec::new();
    check(value, place, &mut (Path::default(), &mut faults));
    faults
}

/// Records an error. `state` holds the current path and the errors found so far.
fn fault(told: &mut (Path, &mut Vec<String>), text: &str) {
    if told.1.len() < FAULTS_MAX {
        let path = told.0.to_string();
        told.1.push(if path.is_empty() { text.to_owned() } else { format!("{path}: {text}") });
    }
}

/// Returns the first 64 characters of a value's JSON, for error messages.
fn brief(value: &Value) -> String {
    value.to_string().chars().take(64).collect()
}

fn check(value: &Value, place: Place<'_>, told: &mut (Path, &mut Vec<String>)) {
    let kind = place.says("type").and_then(Value::as_str).unwrap_or_default();
    if has_fields(place) {
        match value {
            Value::Null => {}
            Value::Object(fields) => {
                for (name, field) in fields {
                    told.0.0.push(Step::field(name));
                    match place.field(name) {
                        Some(inner) => check(field, inner, told),
                        None if keeps_unknown(place) => {}
                        None => fault(told, "field not declared in schema"),
                    }
                    told.0.0.pop();
                }
            }
            other => fault(told, &format!("expected map, got {}", brief(other))),
        }
    } else if let Some(item) = place.item() {
        match value {
            Value::Null => {}
            Value::Array(items) => check_items(items, (place, item), told),
            other => fault(told, &format!("expected list, got {}", brief(other))),
        }
    } else if ["string", "integer", "number", "boolean"].contains(&kind) && (value.is_object() || value.is_array()) {
        fault(told, &format!("expected {kind}, got {}", brief(value)));
    }
}

fn keeps_unknown(place: Place<'_>) -> bool {
    let is_true = |word| place.says(word).and_then(Value::as_bool) == Some(true);
    is_true("x-kubernetes-preserve-unknown-fields") || is_true("additionalProperties")
}

fn check_items(items: &[Value], (list, item): (Place<'_>, Place<'_>), told: &mut (Path, &mut Vec<String>)) {
    let keys = match list.list() {
        List::Atomic => None,
        List::Set => Some(Vec::new()),
        List::Map(keys) => Some(keys),
    };
    let mut seen = BTreeSet::new();
    for (index, value) in (0_i64..).zip(items) {
        let step = match keys.as_ref().map(|keys| step_of(value, item, keys)) {
            None => Step::Index(index),
            Some(Ok(step)) => step,
            Some(Err(text)) => {
                fault(told, &format!("element {index}: {text}"));
                return;
            }
        };
        if !seen.insert(step.clone()) {
            fault(told, &format!("duplicate entries for key {step}"));
        }
        told.0.0.push(step);
        check(value, item, told);
        told.0.0.pop();
    }
}
