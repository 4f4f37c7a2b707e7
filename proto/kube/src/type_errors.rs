//! Describes JSON type mismatches in the wording of Go's JSON decoder, as Kubernetes does. Pure.
//!
//! Use this only after decoding has failed. The schema is less precise than the Rust types, so it can describe an error
//! but cannot replace validation.

use crate::patch::go_format;
use crate::schema_cursor::SchemaCursor;
use serde_json::Value;

/// Describes the first field whose type differs from the schema, for example `json: cannot unmarshal string into Go
/// struct field ServicePort.spec.ports.port of type int32`.
#[must_use]
pub fn describe_first(value: &Value, schema: SchemaCursor<'_>) -> Option<String> {
    find_mismatch(value, schema, "", &mut Vec::new())
}

fn find_mismatch<'v>(
    value: &'v Value,
    schema: SchemaCursor<'_>,
    struct_name: &str,
    path: &mut Vec<&'v str>,
) -> Option<String> {
    if let Some(kind) = mismatched_kind(value, schema) {
        let (path, expected) = (path.join("."), go_type(schema));
        return Some(format!(
            "json: cannot unmarshal {kind} into Go struct field {struct_name}.{path} of type {expected}"
        ));
    }
    match value {
        Value::Object(fields) => fields.iter().find_map(|(name, field)| {
            let inner = schema.field(name)?;
            // Go's error path includes struct fields but not map keys.
            let is_struct_field = schema.keyword("properties").is_some_and(|properties| properties.get(name).is_some());
            if !is_struct_field {
                return find_mismatch(field, inner, struct_name, path);
            }
            path.push(name);
            let found = find_mismatch(field, inner, short_name(schema), path);
            path.pop();
            found
        }),
        Value::Array(items) => {
            let inner = schema.item()?;
            items.iter().find_map(|item| find_mismatch(item, inner, struct_name, path))
        }
        _ => None,
    }
}

/// Returns Go's name for the kind of `value` if it does not match the schema. Returns `None` if it matches, or is one
/// of several forms that the type accepts.
fn mismatched_kind(value: &Value, schema: SchemaCursor<'_>) -> Option<String> {
    let keyword = |name: &str| schema.keyword(name).and_then(Value::as_str).unwrap_or_default();
    let fits = match (keyword("type"), value) {
        (_, Value::Null) => true,
        ("string", Value::Number(_)) => keyword("format") == "int-or-string" || short_name(schema) == "Quantity",
        ("string", _) => value.is_string(),
        ("integer", Value::Number(number)) => {
            let integer = number.as_i64();
            let is_valid_integer = if keyword("format") == "int32" {
                integer.is_some_and(|integer| i32::try_from(integer).is_ok())
            } else {
                integer.is_some()
            };
            return (!is_valid_integer).then(|| format!("number {number}"));
        }
        ("integer" | "number", _) => value.is_number(),
        ("boolean", _) => value.is_boolean(),
        ("array", _) => value.is_array(),
        ("object", _) => value.is_object(),
        _ => true,
    };
    (!fits).then(|| go_format::json_type_name(value).to_owned())
}

fn go_type(schema: SchemaCursor<'_>) -> String {
    let keyword = |name: &str| schema.keyword(name).and_then(Value::as_str).unwrap_or_default();
    match keyword("type") {
        "integer" => if keyword("format") == "int32" { "int32" } else { "int64" }.to_owned(),
        "number" => "float64".to_owned(),
        "boolean" => "bool".to_owned(),
        "array" => format!("[]{}", schema.item().map(go_type).unwrap_or_default()),
        "object" if schema.name().is_none() => {
            format!("map[string]{}", schema.field("").map_or_else(|| "string".to_owned(), go_type))
        }
        _ if schema.name().is_some() => format!("v1.{}", short_name(schema)),
        _ => "string".to_owned(),
    }
}

/// Returns the name of a schema definition without its package.
fn short_name(schema: SchemaCursor<'_>) -> &str {
    schema.name().and_then(|name| name.rsplit('.').next()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::openapi;
    use serde_json::json;

    fn describe(kind: &str, value: &Value) -> Option<String> {
        describe_first(value, SchemaCursor::for_definition(openapi::definitions(), kind).unwrap())
    }

    #[test]
    fn describes_first_mismatch_like_go() {
        for (value, expected) in [
            (json!({"spec": {"ports": [{"port": 80}, {"port": "80"}]}}), "string ServicePort.spec.ports.port int32"),
            (json!({"spec": {"ports": [{"port": 1.5}]}}), "number 1.5 ServicePort.spec.ports.port int32"),
            (json!({"spec": {"ports": {}}}), "object ServiceSpec.spec.ports []v1.ServicePort"),
            (json!({"spec": 5}), "number Service.spec v1.ServiceSpec"),
            (json!({"metadata": {"labels": {"a": 5}}}), "number ObjectMeta.metadata.labels string"),
            (json!({"metadata": {"labels": "a"}}), "string ObjectMeta.metadata.labels map[string]string"),
            (
                json!({"spec": {"publishNotReadyAddresses": "x"}}),
                "string ServiceSpec.spec.publishNotReadyAddresses bool",
            ),
        ] {
            let found = describe("io.k8s.api.core.v1.Service", &value).unwrap();
            let found = found.replace("json: cannot unmarshal ", "");
            assert_eq!(found.replace("into Go struct field ", "").replace("of type ", ""), expected);
        }
    }

    #[test]
    fn accepts_int_or_string_and_quantity_forms() {
        let ports = json!([{"port": 80, "targetPort": "http"}, {"port": 81, "targetPort": 80}]);
        assert_eq!(
            describe("io.k8s.api.core.v1.Service", &json!({"spec": {"ports": ports}, "unknown": {"a": []}})),
            None
        );
        let node = json!({"status": {"capacity": {"cpu": 4, "memory": "1Gi"}}, "metadata": null});
        assert_eq!(describe("io.k8s.api.core.v1.Node", &node), None);
    }
}
