//! Table rows for the record kinds and for ReplicaSets.

use crate::table::network::{format_selector, load_balancer_addresses};
use crate::table::{NONE, age_cell, array_at, int_at, name_cell, str_at, str_at_or, strings_at, value_at};
use serde_json::{Map, Value};

/// Maximum number of hosts listed in an Ingress's cell. The rest are only counted.
const MAX_HOSTS: usize = 3;

pub(super) fn deployment_cells(object: &Value, now: i64) -> Vec<Value> {
    vec![
        name_cell(object),
        ready_cell(object),
        status_cell(object, "updatedReplicas"),
        status_cell(object, "availableReplicas"),
        age_cell(object, now),
        containers_cell(object, "name"),
        containers_cell(object, "image"),
        selector_cell(object),
    ]
}

pub(super) fn replica_set_cells(object: &Value, now: i64) -> Vec<Value> {
    vec![
        name_cell(object),
        desired_replicas(object).to_string().into(),
        status_cell(object, "replicas"),
        status_cell(object, "readyReplicas"),
        age_cell(object, now),
        containers_cell(object, "name"),
        containers_cell(object, "image"),
        selector_cell(object),
    ]
}

pub(super) fn stateful_set_cells(object: &Value, now: i64) -> Vec<Value> {
    vec![
        name_cell(object),
        ready_cell(object),
        age_cell(object, now),
        containers_cell(object, "name"),
        containers_cell(object, "image"),
    ]
}

pub(super) fn daemon_set_cells(object: &Value, now: i64) -> Vec<Value> {
    vec![
        name_cell(object),
        status_cell(object, "desiredNumberScheduled"),
        status_cell(object, "currentNumberScheduled"),
        status_cell(object, "numberReady"),
        status_cell(object, "updatedNumberScheduled"),
        status_cell(object, "numberAvailable"),
        format_selector(value_at(object, &["spec", "template", "spec", "nodeSelector"])).into(),
        age_cell(object, now),
        containers_cell(object, "name"),
        containers_cell(object, "image"),
        selector_cell(object),
    ]
}

pub(super) fn config_map_cells(object: &Value, now: i64) -> Vec<Value> {
    let keys = key_count(object, "data") + key_count(object, "binaryData");
    vec![name_cell(object), keys.to_string().into(), age_cell(object, now)]
}

pub(super) fn secret_cells(object: &Value, now: i64) -> Vec<Value> {
    let keys = key_count(object, "data").to_string();
    vec![name_cell(object), str_at(object, &["type"]).into(), keys.into(), age_cell(object, now)]
}

pub(super) fn ingress_cells(object: &Value, now: i64) -> Vec<Value> {
    let ports = if array_at(object, &["spec", "tls"]).is_empty() { "80" } else { "80, 443" };
    vec![
        name_cell(object),
        str_at_or(object, &["spec", "ingressClassName"], NONE).into(),
        format_hosts(array_at(object, &["spec", "rules"])).into(),
        Vec::from_iter(load_balancer_addresses(object)).join(",").into(),
        ports.into(),
        age_cell(object, now),
    ]
}

pub(super) fn ingress_class_cells(object: &Value, now: i64) -> Vec<Value> {
    let parameter = |field| str_at(object, &["spec", "parameters", field]);
    let parameters = match (parameter("kind"), parameter("apiGroup")) {
        ("", _) => NONE.to_owned(),
        (kind, "") => format!("{kind}/{}", parameter("name")),
        (kind, group) => format!("{kind}.{group}/{}", parameter("name")),
    };
    vec![name_cell(object), str_at(object, &["spec", "controller"]).into(), parameters.into(), age_cell(object, now)]
}

pub(super) fn resource_quota_cells(object: &Value, now: i64) -> Vec<Value> {
    let hard = value_at(object, &["status", "hard"]).as_object();
    let mut keys: Vec<&str> = hard.into_iter().flat_map(Map::keys).map(String::as_str).collect();
    keys.sort_unstable();
    let cell = |is_limit: bool| {
        let amount = |field: &str, key: &str| str_at_or(object, &["status", field, key], "0");
        let keys = keys.iter().copied().filter(|key| key.starts_with("limits.") == is_limit);
        let entries = keys.map(|key| format!("{key}: {}/{}", amount("used", key), amount("hard", key)));
        Value::from(entries.collect::<Vec<_>>().join(", "))
    };
    vec![name_cell(object), cell(false), cell(true), age_cell(object, now)]
}

/// Formats the `spec.selector` of a Deployment or a similar kind in the syntax of the `labelSelector` parameter.
#[must_use]
pub fn format_label_selector(selector: &Value) -> String {
    let labels = value_at(selector, &["matchLabels"]).as_object().into_iter().flatten();
    let labels = labels.map(|(key, value)| (key.as_str(), format!("{key}={}", value.as_str().unwrap_or_default())));
    let expressions = array_at(selector, &["matchExpressions"]).iter().map(|expression| {
        let (key, mut values) = (str_at(expression, &["key"]), strings_at(expression, &["values"]));
        values.sort_unstable();
        let text = match str_at(expression, &["operator"]) {
            "In" => format!("{key} in ({})", values.join(",")),
            "NotIn" => format!("{key} notin ({})", values.join(",")),
            "DoesNotExist" => format!("!{key}"),
            _ => key.to_owned(),
        };
        (key, text)
    });
    let mut requirements: Vec<_> = labels.chain(expressions).collect();
    requirements.sort_by_key(|(key, _)| *key);
    requirements.into_iter().map(|(_, text)| text).collect::<Vec<_>>().join(",")
}

fn selector_cell(object: &Value) -> Value {
    let selector = format_label_selector(value_at(object, &["spec", "selector"]));
    if selector.is_empty() { NONE.into() } else { selector.into() }
}

fn desired_replicas(object: &Value) -> i64 {
    value_at(object, &["spec", "replicas"]).as_i64().unwrap_or(1)
}

fn ready_cell(object: &Value) -> Value {
    format!("{}/{}", int_at(object, &["status", "readyReplicas"]), desired_replicas(object)).into()
}

fn status_cell(object: &Value, field: &str) -> Value {
    int_at(object, &["status", field]).to_string().into()
}

/// Lists one field of each container in the pod template.
fn containers_cell(object: &Value, field: &str) -> Value {
    let containers = array_at(object, &["spec", "template", "spec", "containers"]).iter();
    containers.map(|container| str_at(container, &[field])).collect::<Vec<_>>().join(",").into()
}

fn key_count(object: &Value, field: &str) -> usize {
    value_at(object, &[field]).as_object().map_or(0, Map::len)
}

fn format_hosts(rules: &[Value]) -> String {
    let hosts: Vec<_> = rules.iter().map(|rule| str_at(rule, &["host"])).filter(|host| !host.is_empty()).collect();
    match hosts.split_at_checked(MAX_HOSTS) {
        _ if hosts.is_empty() => "*".to_owned(),
        Some((shown, rest)) if !rest.is_empty() => format!("{} + {} more...", shown.join(","), rest.len()),
        _ => hosts.join(","),
    }
}
