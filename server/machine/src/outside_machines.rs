//! Pods that stand for a machine outside the cluster, such as a managed database. Their node only probes the machine.
//!
//! While that node is drained or down, the same pod of another node takes over the address (see `conflicts`). Without one,
//! nobody knows whether the machine works, and it may be a virtual machine on that very host. It then remains an endpoint
//! of last resort, and keeps its connections.

use crate::State;
use crate::derive::{self, AGENT_NOT_RESPONDING};
use crate::node_addresses::{self, Ownership};
use crate::version::OUTSIDE_MACHINES_VERSION;
use fairlead_proto::model::workload::{Source, WorkloadAnnotations};
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Endpoint, Kind, Node, Pod, Service};
use std::net::IpAddr;

/// The reason of the conflict condition of a pod that waits to take an outside machine over.
pub const STANDS_BY: &str = "StandingBy";

/// Returns whether a workload file of `node` declares `pod` at an address that is not the node's.
#[must_use]
pub fn is_outside_machine(pod: &Pod, node: &Node) -> bool {
    let workload = pod.metadata.as_ref().and_then(|metadata| WorkloadAnnotations::parse(&metadata.annotations));
    let is_from_file = workload.is_some_and(|workload| workload.source == Source::File);
    let uses_host =
        || pod.spec.as_ref().is_some_and(|spec| spec.host_network) || derive::host_ports(pod).next().is_some();
    let address = pod.status.as_ref().and_then(|status| status.pod_ip.parse::<IpAddr>().ok());
    let is_foreign =
        |address: IpAddr| !address.is_loopback() && node_addresses::ownership_by(node, address) == Ownership::None;
    is_from_file && !uses_host() && address.is_some_and(is_foreign)
}

/// Like [`is_outside_machine`], for a stored pod, and from the machine version on that knows such pods.
pub(crate) fn is_outside(state: &State, pod: &Pod) -> bool {
    let node = derive::node_of(pod).and_then(|name| state.node(name));
    state.machine_version() >= OUTSIDE_MACHINES_VERSION && node.is_some_and(|node| is_outside_machine(pod, node))
}

/// Returns whether a node is drained or its host is down. An agent that is merely silent is usually restarting.
pub(crate) fn is_out_of_service(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| &status.conditions);
    let readiness = conditions.find(|condition| condition.is_readiness());
    let is_down = readiness.is_some_and(|ready| ready.status == "Unknown" && ready.reason != AGENT_NOT_RESPONDING);
    is_down || derive::is_draining(node)
}

/// Returns whether `pod` has a readiness. An agent reports none for an outside machine before its first probe.
pub(crate) fn has_readiness(pod: &Pod) -> bool {
    pod.status.iter().flat_map(|status| &status.conditions).any(|condition| condition.is_readiness())
}

/// Returns whether the readiness of `pod` comes from a probe, and not from an outage of its node.
pub(crate) fn is_probed(pod: &Pod) -> bool {
    has_readiness(pod) && !derive::is_on_unreachable_host(pod)
}

/// Returns whether `pod` is an outside machine that the same pod of another node should take over.
pub(crate) fn needs_successor(state: &State, pod: &Pod) -> bool {
    let node = derive::node_of(pod).and_then(|name| state.node(name));
    node.is_some_and(is_out_of_service) && is_outside(state, pod)
}

/// Returns whether `pod` is an outside machine that cannot take over yet, because it would refuse the clients.
pub(crate) fn awaits_probe(state: &State, pod: &Pod) -> bool {
    !is_probed(pod) && is_outside(state, pod)
}

/// Undoes what the loss or the drain of their node has done to the `endpoints` of outside machines that nobody probes.
pub(crate) fn keep_as_last_resort(state: &State, service: &Service, endpoints: &mut [Endpoint]) {
    let namespace = service.metadata.as_ref().map_or("", |metadata| metadata.namespace.as_str());
    let is_always_ready = service.spec.as_ref().is_some_and(|spec| spec.publish_not_ready_addresses);
    for endpoint in endpoints.iter_mut().filter(|endpoint| endpoint.lost || endpoint.terminating) {
        let object: Option<ObjectRef> = state.get(&Key::new(Kind::Pod, namespace, endpoint.pod_name.as_str()));
        let Some(object) = object.filter(|object| object.metadata().deletion_timestamp.is_empty()) else { continue };
        if object.as_pod().is_some_and(|pod| derive::is_on_unreachable_host(pod) && is_outside(state, pod)) {
            endpoint.lost = false;
            endpoint.terminating = false;
            endpoint.unreachable = !is_always_ready;
        }
    }
}
