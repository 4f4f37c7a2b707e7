//! The record of the pods that a drain has taken out of service, and that return when it is undone. Pure.
//!
//! `fairlead drain` keeps it in an annotation of the Node, from the drain until the pods are ready again.

use crate::machine::State;
use fairlead_proto::model::annotations::DRAIN;
use fairlead_proto::v1::{Endpoint, ObjectMeta};
use fairlead_proto::view::NamespacedName;
use std::collections::BTreeSet;

/// Node annotation: `NAMESPACE/NAME` of each such pod, separated by commas.
const DRAINED_PODS: &str = "drain.fairlead.io/pods";
/// The most pods in the record. A node has no more workloads, and their names fit into an object's annotations.
const MAX_PODS: usize = 500;

/// Reads the record from a Node's metadata.
#[must_use]
pub fn drained_pods(node: &ObjectMeta) -> BTreeSet<NamespacedName> {
    entries(node).map(|(namespace, name)| NamespacedName::new(namespace, name)).collect()
}

/// Replaces the record in a Node's metadata. An empty one is removed.
pub fn set_drained_pods(node: &mut ObjectMeta, pods: &BTreeSet<NamespacedName>) {
    if pods.is_empty() {
        node.annotations.remove(DRAINED_PODS);
        return;
    }
    let names: Vec<String> = pods.iter().take(MAX_PODS).map(ToString::to_string).collect();
    node.annotations.insert(DRAINED_PODS.to_owned(), names.join(","));
}

fn entries(node: &ObjectMeta) -> impl Iterator<Item = (&str, &str)> {
    let text = node.annotations.get(DRAINED_PODS).map_or("", String::as_str);
    text.split(',').take(MAX_PODS).filter_map(|entry| entry.split_once('/'))
}

/// Returns whether a removed endpoint's pod is deleted only to be created again, because its node's drain is being
/// undone. Its program keeps running, so its connections must not be cut.
pub(super) fn is_returning(state: &State, service: &NamespacedName, endpoint: &Endpoint) -> bool {
    let Some(node) = state.node(&endpoint.node_name).and_then(|node| node.metadata.as_ref()) else { return false };
    let pod = (service.namespace.as_str(), endpoint.pod_name.as_str());
    endpoint.terminating && !node.annotations.contains_key(DRAIN) && entries(node).any(|entry| entry == pod)
}
