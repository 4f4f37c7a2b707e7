//! Table tests of Kubernetes' validation rules, and of the defaulting and round-trip invariants.

use crate::convert::{
    default_object, normalize_update, validate_create, validate_extra_fields_update, validate_new_pod_ips,
    validate_update, warnings,
};
use crate::manifest;
use crate::v1::{Endpoint, Endpoints, Object, object};
use serde_json::{Value, json};

mod address_pools;
mod manifests;
mod nodes;
mod pods;
mod services;
mod slices;

fn object(value: &Value) -> Object {
    let mut object = manifest::decode(value).unwrap().object;
    default_object(&mut object);
    object
}

fn service(spec: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "namespace": "default"}, "spec": spec})
}

fn pod(spec: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "default"}, "spec": spec})
}

fn problems(value: &Value) -> Vec<String> {
    validate_create(&object(value)).iter().map(ToString::to_string).collect()
}

/// Asserts that `outer` contains every field of `inner`.
fn assert_contains(outer: &Value, inner: &Value, path: &str) {
    match (outer, inner) {
        (Value::Object(outer), Value::Object(inner)) => {
            for (key, value) in inner.iter().filter(|(_, value)| !value.is_null()) {
                let path = format!("{path}.{key}");
                assert_contains(outer.get(key).unwrap_or_else(|| panic!("{path} is missing")), value, &path);
            }
        }
        (Value::Array(outer), Value::Array(inner)) => {
            assert_eq!(outer.len(), inner.len(), "{path}");
            for (index, (outer, inner)) in outer.iter().zip(inner).enumerate() {
                assert_contains(outer, inner, &format!("{path}[{index}]"));
            }
        }
        _ => assert_eq!(outer, inner, "{path}"),
    }
}
