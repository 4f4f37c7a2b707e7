//! Tests of field management against a reduced Service schema: Kubernetes' documented cases, and property tests.

use std::sync::LazyLock;

use fairlead_proto::model::Invalid;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::super::schema_cursor::{Definitions, SchemaCursor};
use super::*;

mod client_side;
mod conflicts;
mod field_sets;
mod merging;
mod properties;
mod updates;
mod validation;

const T1: &str = "2026-01-01T00:00:01Z";
const T2: &str = "2026-01-01T00:00:02Z";
const LAST_APPLIED_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";

fn definitions() -> Definitions {
    let string_map = json!({"type": "object", "additionalProperties": {"type": "string"}});
    let string_fields = |names: &[&str]| -> Value {
        Value::Object(names.iter().map(|name| ((*name).to_owned(), json!({"type": "string"}))).collect())
    };
    let keyed_list = |keys: Value, item: Value| json!({"type": "array", "items": item, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": keys});
    let object_schema = |mut fields: Value, extra: Value| {
        fields.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        json!({"type": "object", "properties": fields})
    };
    let port = object_schema(
        string_fields(&["name", "appProtocol"]),
        json!({"port": {"type": "integer"}, "nodePort": {"type": "integer"},
            "protocol": {"type": "string", "default": "TCP"}, "targetPort": {"type": "string", "format": "int-or-string"}}),
    );
    let metadata = object_schema(
        string_fields(&["name", "namespace", "creationTimestamp", "uid", "resourceVersion", "generateName"]),
        json!({"labels": string_map, "annotations": string_map, "generation": {"type": "integer"},
            "finalizers": {"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"},
            "managedFields": {"type": "array", "items": {"type": "object"}, "x-kubernetes-list-type": "atomic"},
            "ownerReferences": keyed_list(json!(["uid"]), object_schema(string_fields(&["uid", "name", "kind", "apiVersion"]), json!({})))}),
    );
    let spec = object_schema(
        string_fields(&["type", "clusterIP", "sessionAffinity"]),
        json!({"ports": keyed_list(json!(["port", "protocol"]), json!({"$ref": "#/definitions/Port"})),
            "selector": {"type": "object", "additionalProperties": {"type": "string"}, "x-kubernetes-map-type": "atomic"},
            "externalIPs": {"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "atomic"},
            "sessionAffinityConfig": object_schema(json!({}), json!({"clientIP": object_schema(json!({}),
                json!({"timeoutSeconds": {"type": "integer"}}))}))}),
    );
    let ingress = json!({"type": "array", "items": object_schema(string_fields(&["ip"]), json!({})), "x-kubernetes-list-type": "atomic"});
    let status = object_schema(
        json!({}),
        json!({"conditions": keyed_list(json!(["type"]), object_schema(string_fields(&["type", "status", "reason"]), json!({}))),
            "loadBalancer": {"allOf": [{"$ref": "#/definitions/Balancer"}], "default": {}}}),
    );
    let service = object_schema(
        string_fields(&["apiVersion", "kind"]),
        json!({"metadata": {"$ref": "#/definitions/Meta"}, "spec": spec, "status": status, "data": string_map}),
    );
    let schemas = json!({"Service": service, "Port": port, "Meta": metadata, "Balancer": object_schema(json!({}), json!({"ingress": ingress}))});
    schemas.as_object().unwrap().clone()
}

fn service(extra: Value) -> Value {
    let mut object =
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "namespace": "default"}});
    for (name, field) in extra.as_object().unwrap() {
        match object.get_mut(name) {
            Some(Value::Object(old)) => old.extend(field.as_object().unwrap().clone()),
            _ => drop(object.as_object_mut().unwrap().insert(name.clone(), field.clone())),
        }
    }
    object
}

fn service_schema() -> SchemaCursor<'static> {
    static DEFINITIONS: LazyLock<Definitions> = LazyLock::new(definitions);
    SchemaCursor::for_definition(&DEFINITIONS, "Service").unwrap()
}

fn as_manager(manager: &str) -> WriteContext<'_> {
    WriteContext { manager, subresource: "", now: T1, force: false }
}

fn try_apply(live: Option<&Value>, config: &Value, context: &WriteContext<'_>) -> Result<Value, ApplyError> {
    apply(live, config, service_schema(), context)
}

fn apply_ok(live: Option<&Value>, config: Value, context: &WriteContext<'_>) -> Value {
    try_apply(live, &config, context).unwrap()
}

fn run_update(live: Option<&Value>, new: Value, context: &WriteContext<'_>) -> Value {
    update(live, &new, service_schema(), context)
}

/// Returns the label `manager operation subresource` and the `fieldsV1` of each `managedFields` entry.
fn manager_entries(object: &Value) -> Vec<(String, Value)> {
    let entries = object["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
    let summarize = |entry: &Value| {
        let text = |name: &str| entry[name].as_str().unwrap_or_default().to_owned();
        let name = format!("{} {} {}", text("manager"), text("operation"), text("subresource"));
        (name.trim_end().to_owned(), entry["fieldsV1"].clone())
    };
    entries.iter().map(summarize).collect()
}

fn fields_owned_by(object: &Value, manager: &str) -> Value {
    manager_entries(object).into_iter().find(|(name, _)| name == manager).map_or(Value::Null, |(_, fields)| fields)
}

fn without_managers(object: &Value) -> Value {
    let mut object = object.clone();
    object["metadata"].as_object_mut().unwrap().remove("managedFields");
    object
}

fn error_message(result: Result<Value, ApplyError>) -> String {
    result.unwrap_err().to_string()
}

/// Returns an object that `kubectl` applied and whose `data.key` a controller then changed with an update.
fn applied_then_updated() -> Value {
    let base = apply_ok(
        None,
        service(json!({"metadata": {"labels": {"l": "test"}}, "data": {"key": "a"}})),
        &as_manager("kubectl"),
    );
    let mut new = base.clone();
    new["data"]["key"] = json!("new");
    run_update(Some(&base), new, &WriteContext { now: T2, ..as_manager("kube-controller-manager") })
}
