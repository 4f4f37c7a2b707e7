//! Reads a pod's name, labels, readiness and ports.

use super::protocol_or_tcp;
use crate::client::changes::abbreviate;
use fairlead_proto::v1::{Pod, PodStatus};
use fairlead_server::machine::internal::STANDS_BY;
use fairlead_server::machine::{ADDRESS_CONFLICT, IPV6_CONFLICT};
use std::collections::BTreeMap;

/// Maximum length of the probe output shown for a pod, in characters.
const MAX_PROBE_OUTPUT_CHARS: usize = 200;

/// Returns the pod's name.
pub fn pod_name(pod: &Pod) -> &str {
    pod.metadata.as_ref().map_or("", |metadata| metadata.name.as_str())
}

/// Returns the pod's labels.
pub fn pod_labels(pod: &Pod) -> &BTreeMap<String, String> {
    static NO_LABELS: BTreeMap<String, String> = BTreeMap::new();
    pod.metadata.as_ref().map_or(&NO_LABELS, |metadata| &metadata.labels)
}

/// Returns the reason a pod is not ready, or `None` if it is ready.
pub fn not_ready_reason(pod: &Pod) -> Option<String> {
    let no_status = PodStatus::default();
    let status = pod.status.as_ref().unwrap_or(&no_status);
    if pod.metadata.as_ref().is_some_and(|metadata| !metadata.deletion_timestamp.is_empty()) {
        return Some("being deleted".to_owned());
    }
    // A pod whose status a client writes can be ready without a node.
    if !pod.is_ready() && pod.spec.as_ref().is_none_or(|spec| spec.node_name.is_empty()) {
        return Some("not assigned to a node".to_owned());
    }
    if status.pod_ip.is_empty() && status.pod_ips.is_empty() {
        return Some("no IP address yet".to_owned());
    }
    let Some(ready) = status.conditions.iter().find(|condition| condition.is_readiness()) else {
        return Some("readiness has not been reported yet".to_owned());
    };
    if ready.is_true() {
        return None;
    }
    let output = abbreviate(&ready.message.split_whitespace().collect::<Vec<_>>().join(" "), MAX_PROBE_OUTPUT_CHARS);
    let reason = if ready.reason.is_empty() { "not ready" } else { &ready.reason };
    Some(if output.is_empty() { reason.to_owned() } else { format!("{reason}: {output}") })
}

/// Returns whether a pod only waits to take an outside machine over from another node's pod.
pub(super) fn stands_by(pod: &Pod) -> bool {
    pod.status.iter().flat_map(|status| &status.conditions).any(|condition| condition.reason == STANDS_BY)
}

/// Returns the reason a pod is no endpoint if a pod on another node has its address.
pub(super) fn address_conflict_reason(pod: &Pod) -> Option<String> {
    let mut conditions = pod.status.iter().flat_map(|status| &status.conditions);
    let is_conflict = |name: &str| name == ADDRESS_CONFLICT || name == IPV6_CONFLICT;
    let conflict = conditions.find(|condition| is_conflict(&condition.r#type) && condition.is_true())?;
    Some(format!("{}: {}", conflict.r#type, conflict.message))
}

/// Returns the reason a pod is no endpoint if it has no address of any of the Service's IP families.
pub(super) fn wrong_family_reason(pod: &Pod, families: &[String]) -> Option<String> {
    let status = pod.status.as_ref()?;
    let addresses = status.pod_ips.iter().map(|entry| &entry.ip).chain([&status.pod_ip]).filter(|ip| !ip.is_empty());
    let mut pod_families = addresses.map(|address| if address.contains(':') { "IPv6" } else { "IPv4" });
    let is_served = families.is_empty() || pod_families.any(|own| families.iter().any(|family| family == own));
    (!is_served).then(|| format!("has no {} address", families.join(" or ")))
}

/// Returns the ports of a pod's containers, including sidecars.
fn container_ports(pod: &Pod) -> impl Iterator<Item = &fairlead_proto::v1::ContainerPort> {
    pod.spec.iter().flat_map(|spec| {
        let sidecars = spec.init_containers.iter().filter(|init_container| init_container.restart_policy == "Always");
        spec.containers.iter().chain(sidecars).flat_map(|container| &container.ports)
    })
}

pub(super) fn has_port(pod: &Pod, port_name: &str, port_protocol: &str) -> bool {
    container_ports(pod)
        .any(|port| port.name == port_name && protocol_or_tcp(&port.protocol) == protocol_or_tcp(port_protocol))
}

pub(super) fn port_names(pod: &Pod) -> Vec<String> {
    let named = container_ports(pod).filter(|port| !port.name.is_empty());
    named.map(|port| format!("{} ({})", port.name, protocol_or_tcp(&port.protocol))).collect()
}
