//! Shared fixtures for the patch tests: a small Kubernetes-like schema and generators for documents and patches.

use super::*;
use proptest::prelude::*;
use serde_json::json;

use super::super::schema_cursor::Definitions;

mod duplicate_keys;
mod input_validation;
mod properties;
mod strategic;

/// Returns a schema with the same kinds of list as `ServiceSpec`, `PodSpec` and `ObjectMeta`.
pub(super) fn definitions() -> Definitions {
    let merged_list = |item: &str, key: &str, extra: Value| {
        let mut list = json!({"type": "array", "items": {"$ref": format!("#/definitions/{item}")},
            "x-kubernetes-patch-strategy": "merge", "x-kubernetes-patch-merge-key": key,
            "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": [key]});
        list.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        list
    };
    let scalar = json!({"type": "string"});
    let definitions = json!({
        "Object": {"properties": {
            "metadata": {"allOf": [{"$ref": "#/definitions/Meta"}]},
            "spec": {"$ref": "#/definitions/Spec"},
            "status": {"$ref": "#/definitions/Status"}
        }},
        "Meta": {"properties": {
            "labels": {"type": "object", "additionalProperties": scalar},
            "finalizers": {"type": "array", "items": scalar, "x-kubernetes-patch-strategy": "merge", "x-kubernetes-list-type": "set"},
            "ownerReferences": merged_list("Owner", "uid", json!({}))
        }},
        "Owner": {"properties": {"uid": scalar, "name": scalar}},
        "Spec": {"properties": {
            "ports": merged_list("Port", "port", json!({"x-kubernetes-list-map-keys": ["port", "protocol"]})),
            "containers": merged_list("Container", "name", json!({})),
            "volumes": merged_list("Volume", "name", json!({"x-kubernetes-patch-strategy": "merge,retainKeys"})),
            "strategy": {"allOf": [{"$ref": "#/definitions/Strategy"}], "x-kubernetes-patch-strategy": "retainKeys"},
            "whole": {"type": "object", "x-kubernetes-patch-strategy": "replace"},
            "keyless": {"type": "array", "items": {"type": "object"}, "x-kubernetes-patch-strategy": "merge"},
            "externalIPs": {"type": "array", "items": scalar, "x-kubernetes-list-type": "atomic"}
        }},
        "Port": {"properties": {"port": {"type": "integer"}, "protocol": scalar, "targetPort": {}, "name": scalar}},
        "Container": {"properties": {"name": scalar, "image": scalar, "args": {"type": "array", "items": scalar},
            "env": merged_list("Env", "name", json!({}))}},
        "Env": {"properties": {"name": scalar, "value": scalar}},
        "Volume": {"properties": {"name": scalar, "emptyDir": {"type": "object"}, "hostPath": {"type": "object"}}},
        "Strategy": {"properties": {"type": scalar, "rollingUpdate": {"type": "object"}}},
        "Status": {"properties": {
            "conditions": merged_list("Condition", "type", json!({})),
            "loadBalancer": {"type": "object", "properties": {
                "ingress": {"type": "array", "items": {"type": "object"}, "x-kubernetes-list-type": "atomic"}}}
        }},
        "Condition": {"properties": {"type": scalar, "status": scalar}}
    });
    definitions.as_object().unwrap().clone()
}

fn try_strategic_patch(live: &Value, patch: &Value) -> Result<Value, PatchError> {
    let definitions = definitions();
    apply(PatchType::Strategic, live, patch, SchemaCursor::for_definition(&definitions, "Object"))
}

/// Applies a strategic merge patch under `spec` and returns the resulting `spec`.
fn patch_spec(live: Value, patch: Value) -> Value {
    try_strategic_patch(&json!({"spec": live}), &json!({"spec": patch})).unwrap()["spec"].clone()
}

fn patch_spec_error(live: Value, patch: Value) -> PatchError {
    try_strategic_patch(&json!({"spec": live}), &json!({"spec": patch})).unwrap_err()
}

fn patch_metadata(live: Value, patch: Value) -> Value {
    try_strategic_patch(&json!({"metadata": live}), &json!({"metadata": patch})).unwrap()["metadata"].clone()
}

fn patch_ports(live: Value, patch: Value) -> Value {
    patch_spec(json!({"ports": live}), json!({"ports": patch}))["ports"].clone()
}

/// Generates arbitrary JSON from field names and values that are significant to patches.
pub(super) fn arbitrary_json() -> impl Strategy<Value = Value> {
    let names = prop::sample::select(vec![
        "metadata",
        "spec",
        "status",
        "labels",
        "finalizers",
        "ownerReferences",
        "uid",
        "ports",
        "port",
        "protocol",
        "containers",
        "name",
        "env",
        "volumes",
        "strategy",
        "type",
        "whole",
        "keyless",
        "conditions",
        "a/b",
        "m~n",
        "",
        "$patch",
        "$retainKeys",
        "$setElementOrder/ports",
        "$setElementOrder/finalizers",
        "$setElementOrder/containers",
        "$setElementOrder",
        "$deleteFromPrimitiveList/finalizers",
        "$deleteFromPrimitiveList",
    ]);
    let scalar = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        (-2_i64..4).prop_map(Value::from),
        Just(json!(1.0)),
        Just(json!(u64::MAX)),
        prop::sample::select(vec!["a", "b", "TCP", "UDP", "replace", "delete", "merge", "name"]).prop_map(Value::from),
    ];
    scalar.prop_recursive(5, 40, 6, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..5).prop_map(Value::Array),
            prop::collection::vec((names.clone(), inner), 0..6)
                .prop_map(|fields| fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()),
        ]
    })
}

/// Generates list items with distinct values for `key`, in random order.
fn keyed_items(key: &'static str, value_field: &'static str) -> impl Strategy<Value = Vec<Value>> {
    prop::collection::btree_map(0..5_u8, prop::option::of(0..3_u8), 0..5).prop_flat_map(move |items| {
        let items = items.into_iter().map(|(index, value)| match value {
            Some(value) => json!({ key: format!("k{index}"), value_field: value }),
            None => json!({ key: format!("k{index}") }),
        });
        Just(items.collect::<Vec<_>>()).prop_shuffle()
    })
}

/// Generates an object that is valid under the test schema.
pub(super) fn document() -> impl Strategy<Value = Value> {
    let port = (1..4_u8, prop::option::of(prop::sample::select(vec!["TCP", "UDP"])), 0..3_u8);
    let ports = prop::collection::vec(
        port.prop_map(|(port, protocol, target)| match protocol {
            Some(protocol) => json!({"port": port, "protocol": protocol, "targetPort": target}),
            None => json!({"port": port, "targetPort": target}),
        }),
        0..5,
    );
    let finalizers = prop::collection::vec(prop::sample::select(vec!["a", "b", "c", "d"]), 0..4);
    (ports, keyed_items("name", "image"), keyed_items("type", "status"), finalizers, 0..3_u8).prop_map(
        |(ports, containers, conditions, finalizers, label)| {
            json!({"metadata": {"labels": {"a": label, "b": "x"}, "finalizers": finalizers},
                "spec": {"ports": ports, "containers": containers, "strategy": {"type": label}},
                "status": {"conditions": conditions}})
        },
    )
}
