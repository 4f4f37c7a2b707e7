//! Reduces objects to the entries that nodes need to enforce NetworkPolicies. Pure.

use crate::machine::State;
use crate::machine::derive::is_finished;
use crate::machine::history::ChangedObjects;
use crate::sync::view_items::node_item;
use fairlead_proto::model::annotations::{POLICY_AUDIT, SETTINGS_NAMESPACE};
use fairlead_proto::model::{host, pod_network, workload};
use fairlead_proto::v1::policy_entry::Kind as Entry;
use fairlead_proto::v1::{
    Kind, Node, Object, ObjectMeta, Pod, PolicyItem, PolicyMode, PolicyNamespace, PolicyNode, PolicyPod, PolicyPort,
    PolicySource, object,
};
use std::collections::BTreeMap;

/// The kinds that have entries.
pub(crate) const KINDS: [Kind; 4] = [Kind::Namespace, Kind::Node, Kind::NetworkPolicy, Kind::Pod];

/// The changes to the policy items between two revisions.
#[derive(Default)]
pub(super) struct PolicyDelta {
    /// Whether all earlier items are removed first.
    pub clear: bool,
    pub items: Vec<PolicyItem>,
}

/// Returns the items of a full view.
pub(super) fn all_items(state: &State) -> Vec<PolicyItem> {
    if state.policy_mode() == PolicyMode::Off {
        return Vec::new();
    }
    KINDS.into_iter().flat_map(|kind| state.list(kind, "")).flat_map(|object| items(&object)).collect()
}

/// Returns the changes that lead to `state`.
pub(super) fn delta(state: &State, changed: &ChangedObjects<'_>) -> PolicyDelta {
    let is_on = state.policy_mode() != PolicyMode::Off;
    let settings = changed.of_kind(Kind::Namespace).find(|(key, _)| key.name == SETTINGS_NAMESPACE);
    if let Some((key, _)) = settings {
        let [old, _] = changed.versions(key);
        let was_on = old.is_some_and(|old| PolicyMode::set_by(old.metadata()) != PolicyMode::Off);
        if was_on != is_on {
            return PolicyDelta { clear: true, items: all_items(state) };
        }
    }
    let mut delta = PolicyDelta::default();
    if !is_on {
        return delta;
    }
    for (key, _) in KINDS.into_iter().flat_map(|kind| changed.of_kind(kind)) {
        let [mut old, new] = changed.versions(key).map(|version| {
            let items = version.as_deref().map(items).unwrap_or_default();
            items.into_iter().map(|item| (item.key, item.entry)).collect::<BTreeMap<_, _>>()
        });
        for (key, entry) in new {
            if old.remove(&key).is_none_or(|old| old != entry) {
                delta.items.push(PolicyItem { key, entry });
            }
        }
        delta.items.extend(old.into_keys().map(|key| PolicyItem { key, entry: Vec::new() }));
    }
    delta
}

fn items(object: &Object) -> Vec<PolicyItem> {
    let for_nodes = |entry| match entry {
        Entry::Workload(pod) => Entry::Workload(without_local_fields(pod)),
        other => other,
    };
    entries(object).into_iter().map(for_nodes).map(PolicyItem::from).collect()
}

/// Removes what matters only on the pod's own node, so that a change of it costs the others nothing.
fn without_local_fields(pod: PolicyPod) -> PolicyPod {
    let PolicyPod { namespace, name, node, labels, placement, addresses, mut ports, .. } = pod;
    ports.iter_mut().for_each(|port| port.forwarded_to.clear());
    PolicyPod { namespace, name, node, labels, placement, addresses, ports, ..PolicyPod::default() }
}

/// Returns what policies need to know about an object.
pub(crate) fn entries(object: &Object) -> Vec<Entry> {
    let metadata = object.metadata();
    let name = metadata.name.clone();
    match &object.kind {
        Some(object::Kind::Namespace(_)) => {
            let mode = (name == SETTINGS_NAMESPACE).then(|| Entry::Mode(PolicyMode::set_by(metadata).into()));
            let audited = metadata.annotations.get(POLICY_AUDIT).is_some_and(|value| value == "true");
            let mut labels = metadata.labels.clone();
            labels.insert("kubernetes.io/metadata.name".to_owned(), name.clone());
            mode.into_iter().chain([Entry::Namespace(PolicyNamespace { name, labels, audited })]).collect()
        }
        Some(object::Kind::NetworkPolicy(policy)) => {
            let namespace = metadata.namespace.clone();
            vec![Entry::Policy(PolicySource { namespace, name, json: policy.extra_json.clone() })]
        }
        Some(object::Kind::Node(node)) => node_entries(name, node),
        Some(object::Kind::Pod(pod)) if !is_finished(pod) => vec![Entry::Pod(pod_entry(metadata, pod))],
        _ => Vec::new(),
    }
}

fn node_entries(name: String, node: &Node) -> Vec<Entry> {
    let report = host::stored_report(node).policy.unwrap_or_default();
    // A node can report only its own workloads.
    let workloads = report.workloads.into_iter().map(|pod| Entry::Workload(PolicyPod { node: name.clone(), ..pod }));
    let mut entries: Vec<Entry> = workloads.collect();
    entries.push(Entry::Node(PolicyNode {
        name,
        addresses: node_item(node).addresses,
        pod_cidrs: node.spec.as_ref().map(|spec| spec.pod_cidrs.clone()).unwrap_or_default(),
        in_pod_network: pod_network::of_node(node).is_some_and(|network| !network.cidrs.is_empty()),
        active: report.active,
        stamps: report.stamps,
        stamps_older_flows: report.stamps_older_flows,
        temporary_addresses: report.temporary_addresses,
    }));
    entries
}

fn pod_entry(metadata: &ObjectMeta, pod: &Pod) -> PolicyPod {
    let mut entry = PolicyPod {
        namespace: metadata.namespace.clone(),
        name: metadata.name.clone(),
        node: pod.spec.as_ref().map(|spec| spec.node_name.clone()).unwrap_or_default(),
        labels: metadata.labels.clone(),
        run: metadata.annotations.get(workload::RUN).cloned().unwrap_or_default(),
        ..PolicyPod::default()
    };
    // The object of a workload can outlast it, while another container already has its address.
    if metadata.annotations.contains_key(workload::MIRROR) {
        return entry;
    }
    if let Some(status) = &pod.status {
        let listed = std::iter::once(&status.pod_ip).chain(status.pod_ips.iter().map(|it| &it.ip));
        entry.addresses = listed.filter(|text| !text.is_empty()).cloned().collect();
        entry.addresses.dedup();
    }
    let ports = pod.spec.iter().flat_map(|spec| &spec.containers).flat_map(|container| &container.ports);
    for port in ports.filter(|port| !port.name.is_empty()) {
        entry.ports.push(PolicyPort {
            name: port.name.clone(),
            protocol: port.protocol.clone(),
            port: port.container_port.unsigned_abs(),
            ..PolicyPort::default()
        });
    }
    entry
}
