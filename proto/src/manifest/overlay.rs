//! JSON overlays, which hold the manifest fields that the typed messages do not have. Objects are matched by key and
//! arrays by index, with null for an item that has no extra fields.
//!
//! Invariant: `join(base, difference(full, base)) == full`, wherever `base` does not contradict `full`.

use serde_json::{Map, Value};

/// Returns the fields of `full` that `base` lacks, or `None` if there are none.
pub fn difference(whole: &Value, ours: &Value) -> Option<Value> {
    match (whole, ours) {
        (Value::Object(whole), Value::Object(ours)) => {
            let mut rest = Map::new();
            for (key, value) in whole {
                let missing = match ours.get(key) {
                    None if value.is_null() => None,
                    None => Some(value.clone()),
                    Some(inner) => difference(value, inner),
                };
                if let Some(missing) = missing {
                    rest.insert(key.clone(), missing);
                }
            }
            (!rest.is_empty()).then_some(Value::Object(rest))
        }
        (Value::Array(whole), Value::Array(ours)) if whole.len() == ours.len() => {
            let rest: Vec<Value> =
                whole.iter().zip(ours).map(|(whole, ours)| difference(whole, ours).unwrap_or(Value::Null)).collect();
            rest.iter().any(|one| !one.is_null()).then_some(Value::Array(rest))
        }
        _ => None,
    }
}

/// Recursively sorts object keys, so that equal values serialize to the same text.
#[must_use]
pub fn canonical(value: Value) -> Value {
    match value {
        Value::Object(map) => {
            let mut entries: Vec<(String, Value)> =
                map.into_iter().map(|(key, value)| (key, canonical(value))).collect();
            entries.sort_by(|a, b| a.0.cmp(&b.0));
            Value::Object(entries.into_iter().collect())
        }
        Value::Array(list) => Value::Array(list.into_iter().map(canonical).collect()),
        other => other,
    }
}

/// Returns `overlay` with the top-level `field`, such as `status`, taken from `other`. Input that is not a JSON object
/// is treated as empty.
#[must_use]
pub fn with_part_of(overlay: &str, other: &str, part: &str) -> String {
    if overlay.is_empty() && other.is_empty() {
        return String::new();
    }
    let read = |text: &str| match serde_json::from_str(text) {
        Ok(Value::Object(fields)) => fields,
        _ => Map::new(),
    };
    let (mut fields, mut others) = (read(overlay), read(other));
    let taken = others.remove(part);
    if taken.is_none() && !fields.contains_key(part) {
        return overlay.to_owned();
    }
    fields.remove(part);
    fields.extend(taken.map(|taken| (part.to_owned(), taken)));
    if fields.is_empty() { String::new() } else { canonical(Value::Object(fields)).to_string() }
}

/// Merges `overlay` into `base`. On a conflict, `base` wins.
pub fn join(ours: &mut Value, overlay: &Value) {
    match (ours, overlay) {
        (Value::Object(ours), Value::Object(overlay)) => {
            for (key, value) in overlay {
                match ours.get_mut(key) {
                    Some(inner) => join(inner, value),
                    None => {
                        ours.insert(key.clone(), value.clone());
                    }
                }
            }
        }
        (Value::Array(ours), Value::Array(overlay)) => {
            for (ours, overlay) in ours.iter_mut().zip(overlay) {
                join(ours, overlay);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::with_part_of;

    #[test]
    fn replaces_top_level_field_from_other_overlay() {
        let check = |overlay: &str, other: &str, expected: &str| {
            assert_eq!(with_part_of(overlay, other, "status"), expected, "{overlay} with the status of {other}");
        };
        check("", "", "");
        check(r#"{"spec":{"a":1}}"#, "", r#"{"spec":{"a":1}}"#);
        check(r#"{"spec":{"a":1}}"#, r#"{"spec":{"a":2},"status":{"b":1}}"#, r#"{"spec":{"a":1},"status":{"b":1}}"#);
        check(r#"{"status":{"b":2}}"#, r#"{"status":{"b":1}}"#, r#"{"status":{"b":1}}"#);
        check(r#"{"status":{"b":2}}"#, r#"{"spec":{"a":2}}"#, "");
        check("", r#"{"status":{"b":1}}"#, r#"{"status":{"b":1}}"#);
    }
}
