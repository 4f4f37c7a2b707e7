//! Formats values as Go does, for messages that match Kubernetes': `map[name:web port:80]`.
//!
//! Invariant: the output is at most [`MAX_LEN`] bytes plus an ellipsis.

use serde_json::Value;

/// Maximum length of a formatted value in bytes, excluding the ellipsis.
const MAX_LEN: usize = 1024;

/// Formats a value like Go's `%v`, with fields sorted by name. Long output is truncated.
pub(super) fn format_value(value: &Value) -> String {
    let mut out = String::new();
    write_value(value, &mut out);
    truncate_with_ellipsis(out)
}

/// Formats a list like Go's `%v`. Long output is truncated.
pub(super) fn format_list(items: &[Value]) -> String {
    let mut out = String::new();
    write_list(items, &mut out);
    truncate_with_ellipsis(out)
}

/// Returns the name that Go's JSON decoder uses for the value's type.
pub(crate) fn json_type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Returns the Go type that the value decodes to.
pub(super) fn go_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "%!s(<nil>)",
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int64",
        Value::String(_) => "string",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
    }
}

fn truncate_with_ellipsis(mut out: String) -> String {
    if out.len() > MAX_LEN {
        out.truncate(out.floor_char_boundary(MAX_LEN));
        out.push_str("...");
    }
    out
}

fn write_value(value: &Value, out: &mut String) {
    if out.len() > MAX_LEN {
        return;
    }
    match value {
        Value::Null => out.push_str("<nil>"),
        Value::Bool(value) => out.push_str(if *value { "true" } else { "false" }),
        Value::Number(value) => out.push_str(&value.to_string()),
        Value::String(value) => write_text(value, out),
        Value::Array(items) => write_list(items, out),
        Value::Object(fields) => {
            let mut fields: Vec<_> = fields.iter().collect();
            fields.sort_unstable_by_key(|(name, _)| *name);
            out.push_str("map[");
            for (index, (name, value)) in fields.into_iter().enumerate() {
                if out.len() > MAX_LEN {
                    return;
                }
                out.push_str(if index > 0 { " " } else { "" });
                write_text(name, out);
                out.push(':');
                write_value(value, out);
            }
            out.push(']');
        }
    }
}

fn write_list(items: &[Value], out: &mut String) {
    out.push('[');
    for (index, item) in items.iter().enumerate() {
        if out.len() > MAX_LEN {
            return;
        }
        out.push_str(if index > 0 { " " } else { "" });
        write_value(item, out);
    }
    out.push(']');
}

fn write_text(text: &str, out: &mut String) {
    out.push_str(text.get(..text.floor_char_boundary(MAX_LEN + 4)).unwrap_or(text));
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn formats_maps_like_go_with_sorted_fields() {
        let value = json!({"protocol": "UDP", "port": 53, "more": [null, true, {"a": 1.5}]});
        assert_eq!(format_value(&value), "map[more:[<nil> true map[a:1.5]] port:53 protocol:UDP]");
    }

    #[test]
    fn truncates_long_values_at_char_boundary() {
        let long = "é".repeat(5000);
        for value in [json!(long), json!({ "name": long }), json!(vec!["ab"; 5000])] {
            let formatted = format_value(&value);
            assert!(formatted.len() <= MAX_LEN + 3 && formatted.ends_with("..."), "{}", formatted.len());
        }
    }
}
