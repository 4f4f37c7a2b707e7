//! Schema-aware operations on objects: comparing, merging and removing fields.
//!
//! Invariants:
//! - Comparing a value with itself yields no changes.
//! - Merging removes no field of the live object.
//! - A merged list keeps the live order, except that items in the configuration follow the configuration's order.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::super::schema_cursor::SchemaCursor;
use super::set::{FieldSet, Number, PathElement};
use super::shape::{Shape, is_absent_or_empty, is_always_present, item_elements, shape_at};

/// Returns `true` if two values are semantically equal: 80 equals 80.0, and field order is ignored.
pub(super) fn semantically_equal(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => Number::from_json(a) == Number::from_json(b),
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| semantically_equal(a, b))
        }
        (Value::Object(a), Value::Object(b)) => {
            a.len() == b.len() && a.iter().all(|(name, a)| b.get(name).is_some_and(|b| semantically_equal(a, b)))
        }
        _ => a == b,
    }
}

/// Returns `true` if two values are equal and have their fields in the same order, which needs no lookups.
fn is_identical(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Array(a), Value::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_identical(a, b)),
        (Value::Object(a), Value::Object(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| a.0 == b.0 && is_identical(a.1, b.1))
        }
        _ => a == b,
    }
}

/// The differences between two objects (structured-merge-diff's `Comparison`). The three sets are disjoint.
#[derive(Clone, Debug, Default)]
pub(super) struct Comparison {
    /// Fields present only in the old object.
    pub(super) removed: FieldSet,
    /// Fields present in both objects, with different values.
    pub(super) modified: FieldSet,
    /// Fields present only in the new object.
    pub(super) added: FieldSet,
}

#[derive(Clone, Copy)]
enum ChangeKind {
    Removed,
    Modified,
    Added,
}

impl Comparison {
    fn record(&mut self, element: &PathElement, change: Option<ChangeKind>) {
        let set = match change {
            None => return,
            Some(ChangeKind::Removed) => &mut self.removed,
            Some(ChangeKind::Modified) => &mut self.modified,
            Some(ChangeKind::Added) => &mut self.added,
        };
        set.members.insert(element.clone());
    }

    /// Records the change of the field at `element` and the changes to its children.
    fn record_child(&mut self, element: &PathElement, (change, child): (Option<ChangeKind>, Self)) {
        self.record(element, change);
        let sets =
            [(&mut self.removed, child.removed), (&mut self.modified, child.modified), (&mut self.added, child.added)];
        for (set, child) in sets.into_iter().filter(|(_, child)| !child.is_empty()) {
            set.insert_child(element.clone(), child);
        }
    }

    /// Returns the fields that were added or modified.
    pub(super) fn added_or_modified(&self) -> FieldSet {
        self.modified.union(&self.added)
    }

    /// Drops the changes in and below the given top-level fields.
    pub(super) fn without_top_level(self, names: &[&str]) -> Self {
        Self {
            removed: self.removed.without_top_level(names),
            modified: self.modified.without_top_level(names),
            added: self.added.without_top_level(names),
        }
    }
}

/// Returns the differences between two objects.
pub(super) fn compare(old: &Value, new: &Value, cursor: SchemaCursor<'_>) -> Comparison {
    compare_values(Some(old), Some(new), Some(cursor)).1
}

/// Compares two values. Returns the change of the value itself and the changes to its children.
fn compare_values(
    old: Option<&Value>,
    new: Option<&Value>,
    cursor: Option<SchemaCursor<'_>>,
) -> (Option<ChangeKind>, Comparison) {
    let shape = shape_at(cursor);
    // Treat null objects and empty associative lists as absent, as the server's types do.
    let is_present = |value: &&Value| match shape {
        Shape::Object => !value.is_null(),
        Shape::AssociativeList(..) => !is_absent_or_empty(Some(value)),
        Shape::Atomic => true,
    };
    let (old, new) = (old.filter(is_present), new.filter(is_present));
    let always_present = is_always_present(cursor);
    let own_change = match (old, new) {
        (None, Some(_)) if !always_present => Some(ChangeKind::Added),
        (Some(_), None) if !always_present => Some(ChangeKind::Removed),
        _ => None,
    };
    let compare_atomic = || {
        let changed = match (old, new) {
            (Some(old), Some(new)) => !semantically_equal(old, new),
            // A struct that is always present counts as empty when it is missing.
            (Some(present), None) | (None, Some(present)) => always_present && !is_absent_or_empty(Some(present)),
            (None, None) => false,
        };
        (if changed { Some(ChangeKind::Modified) } else { own_change }, Comparison::default())
    };
    if is_absent_or_empty(old) && is_absent_or_empty(new) {
        return compare_atomic();
    }
    match shape {
        Shape::Object => match (as_fields(old), as_fields(new)) {
            (Some(old_children), Some(new_children)) => {
                (own_change, compare_fields(old_children, new_children, cursor))
            }
            _ => compare_atomic(),
        },
        Shape::AssociativeList(item_cursor, keys) => {
            let with_elements =
                |value| as_items(value).and_then(|items| Some((item_elements(items, item_cursor, &keys)?, items)));
            match (with_elements(old), with_elements(new)) {
                (Some(old_children), Some(new_children)) => {
                    (own_change, compare_items(old_children, new_children, item_cursor))
                }
                _ => compare_atomic(),
            }
        }
        Shape::Atomic => compare_atomic(),
    }
}

/// Returns the fields of an object, `Some(None)` for a missing or null value, and `None` for any other type.
fn as_fields(value: Option<&Value>) -> Option<Option<&Map<String, Value>>> {
    match value {
        None | Some(Value::Null) => Some(None),
        Some(Value::Object(fields)) => Some(Some(fields)),
        Some(_) => None,
    }
}

/// Returns the items of a list, an empty slice for a missing or null value, and `None` for any other type.
fn as_items(value: Option<&Value>) -> Option<&[Value]> {
    match value {
        None | Some(Value::Null) => Some(&[]),
        Some(Value::Array(items)) => Some(items),
        Some(_) => None,
    }
}

fn compare_fields(
    old_fields: Option<&Map<String, Value>>,
    new_fields: Option<&Map<String, Value>>,
    cursor: Option<SchemaCursor<'_>>,
) -> Comparison {
    let mut changes = Comparison::default();
    let names: BTreeSet<&String> = old_fields.into_iter().chain(new_fields).flat_map(Map::keys).collect();
    for name in names {
        let (old, new) = (
            old_fields.and_then(|old_fields| old_fields.get(name)),
            new_fields.and_then(|new_fields| new_fields.get(name)),
        );
        // A write leaves most fields alone, and this is cheaper than following them through the schema.
        if old.zip(new).is_some_and(|(old, new)| is_identical(old, new)) {
            continue;
        }
        changes.record_child(
            &PathElement::field(name),
            compare_values(old, new, cursor.and_then(|cursor| cursor.field(name))),
        );
    }
    changes
}

fn compare_items(
    old_items: (Vec<PathElement>, &[Value]),
    new_items: (Vec<PathElement>, &[Value]),
    item_cursor: SchemaCursor<'_>,
) -> Comparison {
    let mut changes = Comparison::default();
    let mut pairs: BTreeMap<PathElement, (Vec<&Value>, Vec<&Value>)> = BTreeMap::new();
    for (element, value) in old_items.0.into_iter().zip(old_items.1) {
        pairs.entry(element).or_default().0.push(value);
    }
    for (element, value) in new_items.0.into_iter().zip(new_items.1) {
        pairs.entry(element).or_default().1.push(value);
    }
    for (element, (old_items, new_items)) in &pairs {
        if let ([] | [_], [] | [_]) = (old_items.as_slice(), new_items.as_slice()) {
            changes.record_child(
                element,
                compare_values(old_items.first().copied(), new_items.first().copied(), Some(item_cursor)),
            );
            continue;
        }
        // Items with duplicate keys are compared atomically.
        if old_items.len() == new_items.len()
            && old_items.iter().zip(new_items).all(|(old, new)| semantically_equal(old, new))
        {
            continue;
        }
        if let [old] = old_items.as_slice() {
            changes.removed.insert_child(element.clone(), compare_values(Some(old), None, Some(item_cursor)).1.removed);
        }
        let change = match (old_items.is_empty(), new_items.is_empty()) {
            (true, _) => ChangeKind::Added,
            (_, true) => ChangeKind::Removed,
            _ => ChangeKind::Modified,
        };
        changes.record(element, Some(change));
        // If a single item replaces the duplicates, its children count as added.
        if let [new] = new_items.as_slice() {
            changes.added.insert_child(element.clone(), compare_values(None, Some(new), Some(item_cursor)).1.added);
        }
    }
    changes
}

/// Merges a configuration into a live value. The configuration wins where both set a field, and nothing is removed.
///
/// A null for an atomic value is kept, so that the change can be detected before [`omit_empty`] drops it.
pub(super) fn merge(live: &Value, config: &Value, cursor: Option<SchemaCursor<'_>>) -> Value {
    if is_absent_or_empty(Some(config)) && !is_absent_or_empty(Some(live)) && !matches!(shape_at(cursor), Shape::Atomic)
    {
        return live.clone();
    }
    match (shape_at(cursor), live, config) {
        (Shape::Object, Value::Object(live), Value::Object(config)) => {
            let mut fields = live.clone();
            for (name, field) in config {
                let field_cursor = cursor.and_then(|cursor| cursor.field(name));
                let merged = live.get(name).map_or_else(|| field.clone(), |old| merge(old, field, field_cursor));
                fields.insert(name.clone(), merged);
            }
            Value::Object(fields)
        }
        (Shape::AssociativeList(item_cursor, keys), Value::Array(live), Value::Array(config)) => {
            match (item_elements(live, item_cursor, &keys), item_elements(config, item_cursor, &keys)) {
                (Some(live_elements), Some(config_elements)) => {
                    Value::Array(merge_items(&live_elements, live, &config_elements, config, item_cursor))
                }
                _ => Value::Array(config.clone()),
            }
        }
        (_, _, config) => config.clone(),
    }
}

/// Merges the items of an associative list (structured-merge-diff `typed/merge.go`).
///
/// Items in both lists follow the configuration's order. An item found only in the live list stays ahead of the shared
/// item that it preceded.
fn merge_items(
    live_elements: &[PathElement],
    live_items: &[Value],
    config_elements: &[PathElement],
    config_items: &[Value],
    item_cursor: SchemaCursor<'_>,
) -> Vec<Value> {
    let configured: BTreeSet<&PathElement> = config_elements.iter().collect();
    let mut live_by_element: BTreeMap<&PathElement, Vec<(usize, &Value)>> = BTreeMap::new();
    for (index, (element, value)) in live_elements.iter().zip(live_items).enumerate() {
        live_by_element.entry(element).or_default().push((index, value));
    }
    let first_live_index = |element: &PathElement| {
        live_by_element.get(element).and_then(|occurrences| occurrences.first()).map(|(index, _)| *index)
    };
    // For each configuration item, the live index of the next shared item.
    let mut next_shared = Vec::with_capacity(config_elements.len());
    for element in config_elements.iter().rev() {
        next_shared.push(first_live_index(element).or_else(|| next_shared.last().copied().flatten()));
    }
    let mut merged = Vec::new();
    let mut remaining_live = live_elements.iter().zip(live_items).enumerate().peekable();
    for ((element, value), next_shared) in config_elements.iter().zip(config_items).zip(next_shared.into_iter().rev()) {
        let position = remaining_live.peek().map_or(live_elements.len(), |(index, _)| *index);
        let until = next_shared.filter(|next_shared| *next_shared >= position).unwrap_or(live_elements.len());
        while let Some((_, (old, live_item))) = remaining_live.next_if(|(index, _)| *index < until) {
            if !configured.contains(old) {
                merged.push(live_item.clone());
            }
        }
        let live_index = first_live_index(element);
        remaining_live.next_if(|(index, _)| Some(*index) == live_index);
        // An item that is duplicated in the live list is replaced, not merged.
        merged.push(match live_by_element.get(element).map(Vec::as_slice) {
            Some([(_, old)]) => merge(old, value, Some(item_cursor)),
            _ => value.clone(),
        });
    }
    merged.extend(
        remaining_live.filter(|(_, (old, _))| !configured.contains(old)).map(|(_, (_, live_item))| live_item.clone()),
    );
    merged
}

/// Returns `value` without the fields in `to_remove`.
///
/// An object or list that ends up empty becomes null, and so does an atomic value that loses a part.
pub(super) fn remove(value: &Value, to_remove: &FieldSet, cursor: Option<SchemaCursor<'_>>) -> Value {
    match (shape_at(cursor), value) {
        (Shape::Object, Value::Object(fields)) => {
            let mut kept = Map::new();
            for (name, field) in fields {
                let element = PathElement::field(name);
                if !to_remove.members.contains(&element) {
                    let field_cursor = cursor.and_then(|cursor| cursor.field(name));
                    kept.insert(name.clone(), remove_from_child(field, to_remove.children.get(&element), field_cursor));
                }
            }
            if kept.is_empty() { Value::Null } else { Value::Object(kept) }
        }
        (Shape::AssociativeList(item_cursor, keys), Value::Array(items)) => {
            let Some(elements) = item_elements(items, item_cursor, &keys) else { return value.clone() };
            let retained = elements.iter().zip(items).filter(|(element, _)| !to_remove.members.contains(*element));
            let kept: Vec<Value> = retained
                .map(|(element, value)| remove_from_child(value, to_remove.children.get(element), Some(item_cursor)))
                .collect();
            if kept.is_empty() { Value::Null } else { Value::Array(kept) }
        }
        (_, Value::Object(_) | Value::Array(_)) => Value::Null,
        _ => value.clone(),
    }
}

fn remove_from_child(value: &Value, to_remove: Option<&FieldSet>, cursor: Option<SchemaCursor<'_>>) -> Value {
    to_remove.map_or_else(|| value.clone(), |to_remove| remove(value, to_remove, cursor))
}

/// Drops null fields and empty associative lists, as the server's types do. Does not descend into atomic values.
pub(super) fn omit_empty(value: &mut Value, cursor: Option<SchemaCursor<'_>>) {
    match (shape_at(cursor), value) {
        (Shape::Object, Value::Object(fields)) => {
            let field_cursor = |name: &str| cursor.and_then(|cursor| cursor.field(name));
            let is_empty_list = |name: &str, field: &Value| {
                field.as_array().is_some_and(Vec::is_empty)
                    && matches!(shape_at(field_cursor(name)), Shape::AssociativeList(..))
            };
            fields.retain(|name, field| !field.is_null() && !is_empty_list(name, field));
            for (name, field) in fields {
                omit_empty(field, field_cursor(name));
            }
        }
        (Shape::AssociativeList(item_cursor, _), Value::Array(items)) => {
            items.iter_mut().for_each(|value| omit_empty(value, Some(item_cursor)))
        }
        _ => {}
    }
}
