//! JSON overlays, which hold the manifest fields that the typed messages do not have. Objects are matched by key and
//! arrays by index, with null for an item that has no extra fields.
//!
//! Invariant: `join(base, difference(full, base)) == full`, wherever `base` does not contradict `full`.

use serde_json::{Map, Value};

/// Returns the fields of `full` that `base` lacks, or `None` if there are none.
pub fn difference(full: &Value, base: &Value) -> Option<Value> {
    match (full, base) {
        (Value::Object(full), Value::Object(base)) => {
            let mut extra = Map::new();
            for (key, value) in full {
                let missing = match base.get(key) {
                    None if value.is_null() => None,
                    None => Some(value.clone()),
                    Some(inner) => difference(value, inner),
                };
                if let Some(missing) = missing {
                    extra.insert(key.clone(), missing);
                }
            }
            (!extra.is_empty()).then_some(Value::Object(extra))
        }
        (Value::Array(full), Value::Array(base)) if full.len() == base.len() => {
            let extra: Vec<Value> =
                full.iter().zip(base).map(|(full, base)| difference(full, base).unwrap_or(Value::Null)).collect();
            extra.iter().any(|item| !item.is_null()).then_some(Value::Array(extra))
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
pub fn with_field_from(overlay: &str, other: &str, field: &str) -> String {
    if overlay.is_empty() && other.is_empty() {
        return String::new();
    }
    let parse = |text: &str| match serde_json::from_str(text) {
        Ok(Value::Object(fields)) => fields,
        _ => Map::new(),
    };
    let (mut fields, mut other_fields) = (parse(overlay), parse(other));
    let replacement = other_fields.remove(field);
    if replacement.is_none() && !fields.contains_key(field) {
        return overlay.to_owned();
    }
    fields.remove(field);
    fields.extend(replacement.map(|replacement| (field.to_owned(), replacement)));
    if fields.is_empty() { String::new() } else { canonical(Value::Object(fields)).to_string() }
}

/// Merges `overlay` into `base`. On a conflict, `base` wins.
pub fn join(base: &mut Value, overlay: &Value) {
    match (base, overlay) {
        (Value::Object(base), Value::Object(overlay)) => {
            for (key, value) in overlay {
                match base.get_mut(key) {
                    Some(inner) => join(inner, value),
                    None => {
                        base.insert(key.clone(), value.clone());
                    }
                }
            }
        }
        (Value::Array(base), Value::Array(overlay)) => {
            for (base, overlay) in base.iter_mut().zip(overlay) {
                join(base, overlay);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::with_field_from;

    #[test]
    fn replaces_top_level_field_from_other_overlay() {
        let check = |overlay: &str, other: &str, expected: &str| {
            assert_eq!(with_field_from(overlay, other, "status"), expected, "{overlay} with the status of {other}");
        };
        check("", "", "");
        check(r#"{"spec":{"a":1}}"#, "", r#"{"spec":{"a":1}}"#);
        check(r#"{"spec":{"a":1}}"#, r#"{"spec":{"a":2},"status":{"b":1}}"#, r#"{"spec":{"a":1},"status":{"b":1}}"#);
        check(r#"{"status":{"b":2}}"#, r#"{"status":{"b":1}}"#, r#"{"status":{"b":1}}"#);
        check(r#"{"status":{"b":2}}"#, r#"{"spec":{"a":2}}"#, "");
        check("", r#"{"status":{"b":1}}"#, r#"{"status":{"b":1}}"#);
    }
}
