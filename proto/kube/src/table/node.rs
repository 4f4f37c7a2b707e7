//! Table rows for Nodes, Namespaces and Leases.

use crate::table::{NONE, age_cell, array_at, condition_status, name_cell, str_at, str_at_or};
use serde_json::Value;
use std::collections::BTreeSet;

/// The prefix of label keys whose suffix is a role.
const ROLE_LABEL_PREFIX: &str = "node-role.kubernetes.io/";
/// The label whose value is a role.
const ROLE_LABEL: &str = "kubernetes.io/role";
const UNKNOWN: &str = "<unknown>";

pub(super) fn namespace_cells(object: &Value, now: i64) -> Vec<Value> {
    vec![name_cell(object), str_at(object, &["status", "phase"]).into(), age_cell(object, now)]
}

pub(super) fn lease_cells(object: &Value, now: i64) -> Vec<Value> {
    vec![name_cell(object), str_at(object, &["spec", "holderIdentity"]).into(), age_cell(object, now)]
}

pub(super) fn node_cells(object: &Value, now: i64) -> Vec<Value> {
    let node_info = |field: &str, fallback| str_at_or(object, &["status", "nodeInfo", field], fallback).into();
    vec![
        name_cell(object),
        format_status(object).into(),
        format_roles(object).into(),
        age_cell(object, now),
        node_info("kubeletVersion", ""),
        first_address(object, "InternalIP").into(),
        first_address(object, "ExternalIP").into(),
        node_info("osImage", UNKNOWN),
        node_info("kernelVersion", UNKNOWN),
        node_info("containerRuntimeVersion", UNKNOWN),
    ]
}

fn format_status(object: &Value) -> String {
    let ready = match condition_status(object, "Ready") {
        "" => "Unknown",
        "True" => "Ready",
        // This includes a node whose heartbeats have stopped, whose condition is "Unknown".
        _ => "NotReady",
    };
    let unschedulable = object.pointer("/spec/unschedulable").and_then(Value::as_bool) == Some(true);
    if unschedulable { format!("{ready},SchedulingDisabled") } else { ready.to_owned() }
}

/// Returns the sorted, comma-separated roles that a node's labels give it, or `<none>`.
#[must_use]
pub fn format_roles(object: &Value) -> String {
    let labels = object.pointer("/metadata/labels").and_then(Value::as_object);
    let role = |(key, value): (&'_ String, &'_ Value)| match key.strip_prefix(ROLE_LABEL_PREFIX) {
        Some(role) => Some(role.to_owned()),
        None if key == ROLE_LABEL => value.as_str().map(str::to_owned),
        None => None,
    };
    let roles: BTreeSet<String> =
        labels.into_iter().flatten().filter_map(role).filter(|role| !role.is_empty()).collect();
    if roles.is_empty() { NONE.to_owned() } else { roles.into_iter().collect::<Vec<_>>().join(",") }
}

fn first_address<'a>(object: &'a Value, address_type: &str) -> &'a str {
    let found =
        array_at(object, &["status", "addresses"]).iter().find(|address| str_at(address, &["type"]) == address_type);
    found.map_or(NONE, |address| str_at(address, &["address"]))
}
