//! Handles client-side `kubectl apply` of Service ports that share a port number.
//!
//! kubectl computes its patch by port number alone, so the patch may omit a port or mix up two (`mergeMap` of deletions
//! and changes in patch.go). However, the patch carries the full new configuration in the last-applied annotation, and
//! the live object carries the previous one. A three-way merge by number and protocol recovers the intended ports.

use crate::fields::last_applied;
use fairlead_proto::manifest;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

/// Returns the ports that a client-side apply intends, if several ports share a number. Returns `None` if the patch
/// should be applied as written.
pub(super) fn intended_ports(live: &Value, patch: &Map<String, Value>) -> Option<Value> {
    let changed = |name: &str| patch.get("spec").is_some_and(|spec| spec.get(name).is_some());
    if !changed("ports") {
        return None;
    }
    let configured = take_ports(last_applied(patch.get("metadata")?)?)?;
    let live_ports = live.pointer("/spec/ports")?;
    if !has_duplicate_port_numbers(&configured) && !has_duplicate_port_numbers(live_ports) {
        return None;
    }
    let last_applied_ports = live.get("metadata").and_then(last_applied).and_then(take_ports);
    let spec = |ports: &Value| json!({"spec": {"ports": ports}});
    let mut merged =
        manifest::three_way(last_applied_ports.as_ref().map(spec).as_ref(), &spec(live_ports), &spec(&configured));
    merged.pointer_mut("/spec/ports").map(Value::take)
}

/// Extracts `spec.ports` from a configuration.
fn take_ports(mut configuration: Value) -> Option<Value> {
    configuration.pointer_mut("/spec/ports").map(Value::take).filter(Value::is_array)
}

fn has_duplicate_port_numbers(ports: &Value) -> bool {
    let mut numbers = BTreeSet::new();
    let ports = ports.as_array().into_iter().flatten();
    ports.filter_map(|port| port.get("port")?.as_i64()).any(|number| !numbers.insert(number))
}
