//! Describes JSON type mismatches in the wording of Go's JSON decoder, as Kubernetes does. Pure.
//!
//! Use this only after decoding has failed. The schema is less precise than the Rust types, so it can describe an error
//! but cannot replace validation.

use crate::patch::text;
use crate::schema_cursor::Place;
use serde_json::Value;

/// Describes the first field whose type differs from the schema, for example `json: cannot unmarshal string into Go
/// struct field ServicePort.spec.ports.port of type int32`.
#[must_use]
pub fn first(value: &Value, place: Place<'_>) -> Option<String> {
    below(value, place, ("", &mut Vec::new()))
}

fn below<'v>(value: &'v Value, place: Place<'_>, (owner, path): (&str, &mut Vec<&'v str>)) -> Option<String> {
    if let Some(kind) = unfit(value, place) {
        let (path, wanted) = (path.join("."), go_type(place));
        return Some(format!("json: cannot unmarshal {kind} into Go struct field {owner}.{path} of type {wanted}"));
    }
    match value {
        Value::Object(fields) => fields.iter().find_map(|(name, field)| {
            let inner = place.field(name)?;
            // Go's error path includes struct fields but not map keys.
            let is_named = place.says("properties").is_some_and(|named| named.get(name).is_some());
            if !is_named {
                return below(field, inner, (owner, path));
            }
            path.push(name);
            let found = below(field, inner, (short(place), path));
            path.pop();
            found
        }),
        Value::Array(items) => {
            let inner = place.item()?;
            items.iter().find_map(|item| below(item, inner, (owner, path)))
        }
        _ => None,
    }
}

/// Returns Go's name for the kind of `value` if it does not match the schema. Returns `None` if it matches, or is one
/// of several forms that the type accepts.
fn unfit(value: &Value, place: Place<'_>) -> Option<String> {
    let word = |name: &str| place.says(name).and_then(Value::as_str).unwrap_or_default();
    let fits = match (word("type"), value) {
        (_, Value::Null) => true,
        ("string", Value::Number(_)) => word("format") == "int-or-string" || short(place) == "Quantity",
        ("string", _) => value.is_string(),
        ("integer", Value::Number(number)) => {
            let whole = number.as_i64();
            let is_whole = if word("format") == "int32" {
                whole.is_some_and(|whole| i32::try_from(whole).is_ok())
            } else {
                whole.is_some()
            };
            return (!is_whole).then(|| format!("number {number}"));
        }
        ("integer" | "number", _) => value.is_number(),
        ("boolean", _) => value.is_boolean(),
        ("array", _) => value.is_array(),
        ("object", _) => value.is_object(),
        _ => true,
    };
    (!fits).then(|| text::kind(value).to_owned())
}

fn go_type(place: Place<'_>) -> String {
    let word = |name: &str| place.says(name).and_then(Value::as_str).unwrap_or_default();
    match word("type") {
        "integer" => if word("format") == "int32" { "int32" } else { "int64" }.to_owned(),
        "number" => "float64".to_owned(),
        "boolean" => "bool".to_owned(),
        "array" => format!("[]{}", place.item().map(go_type).unwrap_or_default()),
        "object" if place.name().is_none() => {
            format!("map[string]{}", place.field("").map_or_else(|| "string".to_owned(), go_type))
        }
        _ if place.name().is_some() => format!("v1.{}", short(place)),
        _ => "string".to_owned(),
    }
}

/// Returns the name of a schema definition without its package.
fn short(place: Place<'_>) -> &str {
    place.name().and_then(|name| name.rsplit('.').next()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::openapi;
    use serde_json::json;

    fn of(kind: &str, value: &Value) -> Option<String> {
        first(value, Place::of(openapi::definitions(), kind).unwrap())
    }

    #[test]
    fn describes_first_mismatch_like_go() {
        for (value, wanted) in [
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
            let found = of("io.k8s.api.core.v1.Service", &value).unwrap();
            let found = found.replace("json: cannot unmarshal ", "");
            assert_eq!(found.replace("into Go struct field ", "").replace("of type ", ""), wanted);
        }
    }

    #[test]
    fn accepts_int_or_string_and_quantity_forms() {
        let ports = json!([{"port": 80, "targetPort": "http"}, {"port": 81, "targetPort": 80}]);
        assert_eq!(of("io.k8s.api.core.v1.Service", &json!({"spec": {"ports": ports}, "unknown": {"a": []}})), None);
        let node = json!({"status": {"capacity": {"cpu": 4, "memory": "1Gi"}}, "metadata": null});
        assert_eq!(of("io.k8s.api.core.v1.Node", &node), None);
    }
}
