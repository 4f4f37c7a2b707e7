//! Sets a Node's `status.daemonEndpoints`, which is not a typed field.

use crate::manifest::overlay::with_field_from;
use crate::v1::Node;
use serde_json::{Map, Value, json};

const FIELD: &str = "daemonEndpoints";

/// Sets the port at which Prometheus' `node` role scrapes the node. Port 0 removes it.
pub fn set_kubelet_port(node: &mut Node, port: u32) {
    let overlay: Value = serde_json::from_str(&node.extra_json).unwrap_or_default();
    let mut status: Map<String, Value> = overlay["status"].as_object().cloned().unwrap_or_default();
    if port != 0 {
        status.insert(FIELD.to_owned(), json!({"kubeletEndpoint": {"Port": port}}));
    } else if status.remove(FIELD).is_none() {
        return;
    }
    let replacement = if status.is_empty() { String::new() } else { json!({"status": status}).to_string() };
    node.extra_json = with_field_from(&node.extra_json, &replacement, "status");
}
