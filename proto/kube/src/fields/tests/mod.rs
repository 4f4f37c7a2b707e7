//! Tests of field management against a reduced Service schema: Kubernetes' documented cases, and property tests.

use std::sync::LazyLock;

use fairlead_proto::model::Invalid;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::super::schema_cursor::{Definitions, Place};
use super::*;

mod client_side;
mod conflicts;
mod laws;
mod merging;
mod refusals;
mod updates;
mod written;

const T1: &str = "2026-01-01T00:00:01Z";
const T2: &str = "2026-01-01T00:00:02Z";
const LAST: &str = "kubectl.kubernetes.io/last-applied-configuration";

fn definitions() -> Definitions {
    let strings = json!({"type": "object", "additionalProperties": {"type": "string"}});
    let texts = |names: &[&str]| -> Value {
        Value::Object(names.iter().map(|name| ((*name).to_owned(), json!({"type": "string"}))).collect())
    };
    let list = |keys: Value, item: Value| json!({"type": "array", "items": item, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": keys});
    let with = |mut fields: Value, more: Value| {
        fields.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        json!({"type": "object", "properties": fields})
    };
    let port = with(
        texts(&["name", "appProtocol"]),
        json!({"port": {"type": "integer"}, "nodePort": {"type": "integer"},
            "protocol": {"type": "string", "default": "TCP"}, "targetPort": {"type": "string", "format": "int-or-string"}}),
    );
    let metadata = with(
        texts(&["name", "namespace", "creationTimestamp", "uid", "resourceVersion", "generateName"]),
        json!({"labels": strings, "annotations": strings, "generation": {"type": "integer"},
            "finalizers": {"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"},
            "managedFields": {"type": "array", "items": {"type": "object"}, "x-kubernetes-list-type": "atomic"},
            "ownerReferences": list(json!(["uid"]), with(texts(&["uid", "name", "kind", "apiVersion"]), json!({})))}),
    );
    let spec = with(
        texts(&["type", "clusterIP", "sessionAffinity"]),
        json!({"ports": list(json!(["port", "protocol"]), json!({"$ref": "#/definitions/Port"})),
            "selector": {"type": "object", "additionalProperties": {"type": "string"}, "x-kubernetes-map-type": "atomic"},
            "externalIPs": {"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "atomic"},
            "sessionAffinityConfig": with(json!({}), json!({"clientIP": with(json!({}),
                json!({"timeoutSeconds": {"type": "integer"}}))}))}),
    );
    let ingress =
        json!({"type": "array", "items": with(texts(&["ip"]), json!({})), "x-kubernetes-list-type": "atomic"});
    let status = with(
        json!({}),
        json!({"conditions": list(json!(["type"]), with(texts(&["type", "status", "reason"]), json!({}))),
            "loadBalancer": {"allOf": [{"$ref": "#/definitions/Balancer"}], "default": {}}}),
    );
    let service = with(
        texts(&["apiVersion", "kind"]),
        json!({"metadata": {"$ref": "#/definitions/Meta"}, "spec": spec, "status": status, "data": strings}),
    );
    let all = json!({"Service": service, "Port": port, "Meta": metadata, "Balancer": with(json!({}), json!({"ingress": ingress}))});
    all.as_object().unwrap().clone()
}

fn service(more: Value) -> Value {
    let mut all = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "namespace": "default"}});
    for (name, field) in more.as_object().unwrap() {
        match all.get_mut(name) {
            Some(Value::Object(old)) => old.extend(field.as_object().unwrap().clone()),
            _ => drop(all.as_object_mut().unwrap().insert(name.clone(), field.clone())),
        }
    }
    all
}

fn place() -> Place<'static> {
    static DEFINITIONS: LazyLock<Definitions> = LazyLock::new(definitions);
    Place::of(&DEFINITIONS, "Service").unwrap()
}

fn by(manager: &str) -> By<'_> {
    By { manager, subresource: "", now: T1, force: false }
}

fn applied(live: Option<&Value>, config: &Value, by: &By<'_>) -> Result<Value, Refused> {
    apply(live, config, place(), by)
}

fn ok(live: Option<&Value>, config: Value, by: &By<'_>) -> Value {
    applied(live, &config, by).unwrap()
}

fn updated(live: Option<&Value>, new: Value, by: &By<'_>) -> Value {
    update(live, &new, place(), by)
}

/// Returns the label `manager operation subresource` and the `fieldsV1` of each `managedFields` entry.
fn managers(object: &Value) -> Vec<(String, Value)> {
    let all = object["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
    let one = |entry: &Value| {
        let text = |name: &str| entry[name].as_str().unwrap_or_default().to_owned();
        let name = format!("{} {} {}", text("manager"), text("operation"), text("subresource"));
        (name.trim_end().to_owned(), entry["fieldsV1"].clone())
    };
    all.iter().map(one).collect()
}

fn fields(object: &Value, manager: &str) -> Value {
    managers(object).into_iter().find(|(name, _)| name == manager).map_or(Value::Null, |(_, fields)| fields)
}

fn without_managers(object: &Value) -> Value {
    let mut object = object.clone();
    object["metadata"].as_object_mut().unwrap().remove("managedFields");
    object
}

fn message(refused: Result<Value, Refused>) -> String {
    refused.unwrap_err().to_string()
}

/// Returns an object that `kubectl` applied and whose `data.key` a controller then changed with an update.
fn owned_by_update() -> Value {
    let base = ok(None, service(json!({"metadata": {"labels": {"l": "test"}}, "data": {"key": "a"}})), &by("kubectl"));
    let mut new = base.clone();
    new["data"]["key"] = json!("new");
    updated(Some(&base), new, &By { now: T2, ..by("kube-controller-manager") })
}
