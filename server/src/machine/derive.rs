//! Which endpoints a Service has. Pure.
//!
//! Law: the Endpoints record of a Service with a selector equals `derive(service, pods, nodes)` after every entry, apart from
//! what slices give (`slices`). A pod gives at most one endpoint, or on a dual-stack cluster one of each family that the
//! service has ([`endpoints`]), independent of all other pods, which is what makes a change cheap. The rules are Kubernetes'
//! endpoint slice controller's; a pod of a node whose pod network overlaps another's is no endpoint at all, and none at an
//! address that another node's pod has: packets to it might reach the wrong pod.

use crate::machine::conflicts::{CIDR_CONFLICT, address_conflict};
use crate::machine::ranges::{Stack, family_of};
use fairlead_proto::model::annotations;
use fairlead_proto::v1::{
    Condition, Container, ContainerPort, Endpoint, EndpointPort, Endpoints, Node, ObjectMeta, Pod, Service,
    ServicePort, int_or_string,
};
use std::net::IpAddr;

/// Label of the records of headless services, as Kubernetes' controllers set it.
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// Label with a node's zone, as in Kubernetes.
pub const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// The cluster's settings that endpoints depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// The cluster's address families.
    pub stack: Stack,
    /// A container port's `hostIP` counts. True from machine version 9 on.
    pub host_ips: bool,
}

impl From<Stack> for Rules {
    /// The rules before machine version 9.
    fn from(stack: Stack) -> Self {
        Self { stack, host_ips: false }
    }
}

/// The whole record of a service: metadata has name, namespace and labels only.
pub fn derive<'a>(
    service: &Service,
    pods: impl Iterator<Item = &'a Pod>,
    nodes: impl Fn(&str) -> Option<&'a Node>,
    rules: impl Into<Rules>,
) -> Endpoints {
    let rules = rules.into();
    let of_pod = |pod| endpoints(service, pod, node_of(pod).and_then(&nodes), rules);
    record(service, pods.flat_map(of_pod).collect(), rules.stack)
}

/// The record of a service's pods with these endpoints.
pub(super) fn record(service: &Service, mut endpoints: Vec<Endpoint>, stack: Stack) -> Endpoints {
    endpoints.shrink_to_fit();
    endpoints.sort_by(|one, other| (&one.address, &one.pod_name).cmp(&(&other.address, &other.pod_name)));
    let families = service.spec.as_ref().filter(|_| stack == Stack::Dual).map(|spec| spec.ip_families.clone());
    Endpoints {
        metadata: Some(metadata(service)),
        endpoints,
        derived: true,
        ip_families: families.unwrap_or_default(),
        ..Endpoints::default()
    }
}

/// True if the servers write this service's endpoints: it has a selector and isn't an ExternalName.
#[must_use]
pub fn is_derived(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| !spec.selector.is_empty() && spec.r#type != "ExternalName")
}

/// True if the service's selector matches a pod of its namespace.
#[must_use]
pub fn selects(service: &Service, pod: &Pod) -> bool {
    let (Some(of), Some(pod)) = (&service.metadata, &pod.metadata) else {
        return false;
    };
    let selector = service.spec.as_ref().filter(|_| is_derived(service)).map(|spec| &spec.selector);
    of.namespace == pod.namespace
        && selector.is_some_and(|selector| selector.iter().all(|(label, value)| pod.labels.get(label) == Some(value)))
}

/// What a pod contributes to a service; `node` is the pod's node if that exists.
#[must_use]
pub fn endpoints(service: &Service, pod: &Pod, node: Option<&Node>, rules: impl Into<Rules>) -> Vec<Endpoint> {
    let rules = rules.into();
    let stack = rules.stack;
    let Some(spec) = &service.spec else {
        return Vec::new();
    };
    let without_node = node_of(pod).is_some() && node.is_none() && !spec.publish_not_ready_addresses;
    if !selects(service, pod) || is_finished(pod) || without_node {
        return Vec::new();
    }
    let has_family = |address: IpAddr| spec.ip_families.iter().any(|family| family == family_of(address));
    let served = |address: &IpAddr| {
        (stack == Stack::Single || has_family(*address))
            && !has_condition(pod_conditions(pod), address_conflict(*address, stack))
    };
    let addresses = pod_addresses(pod, stack).into_iter().filter(served);
    addresses.filter_map(|address| endpoint(service, pod, node, Location::of(pod, node, address, rules))).collect()
}

/// One of a pod's addresses, and how its ports are reached there.
#[derive(Clone, Copy)]
struct Location {
    address: IpAddr,
    /// The address belongs to the pod's host, so published ports are reached at their `hostPort`.
    at_node: bool,
    /// See [`Rules::host_ips`].
    host_ips: bool,
}

impl Location {
    fn of(pod: &Pod, node: Option<&Node>, address: IpAddr, rules: Rules) -> Self {
        let is_nodes = node.is_some_and(|node| has_address(node, address));
        let at_node = is_nodes || (rules.host_ips && is_published_at(pod, address));
        Self { address, at_node, host_ips: rules.host_ips }
    }

    /// Orders the mappings of one container port: the one bound to this address first, then one bound to all addresses.
    fn rank(self, port: &ContainerPort) -> u8 {
        match port.host_ip.parse::<IpAddr>() {
            _ if !self.host_ips => 0,
            Ok(bound) if bound == self.address => 0,
            Ok(bound) if !bound.is_unspecified() || bound.is_ipv4() != self.address.is_ipv4() => 2,
            _ => 1,
        }
    }
}

/// The endpoint at one of the pod's addresses.
fn endpoint(service: &Service, pod: &Pod, node: Option<&Node>, location: Location) -> Option<Endpoint> {
    let publish = service.spec.as_ref().is_some_and(|spec| spec.publish_not_ready_addresses);
    if !location.at_node && node.is_some_and(is_conflicted) {
        return None;
    }
    let metadata = pod.metadata.as_ref()?;
    let spec = pod.spec.as_ref();
    let service_metadata = service.metadata.as_ref()?;
    let serving = has_condition(pod_conditions(pod), "Ready");
    let terminating = !metadata.deletion_timestamp.is_empty() || node.is_some_and(is_draining);
    let named =
        spec.filter(|spec| spec.subdomain == service_metadata.name && metadata.namespace == service_metadata.namespace);
    let ports = service.spec.iter().flat_map(|spec| &spec.ports);
    let mut ports: Vec<EndpointPort> = ports.filter_map(|port| endpoint_port(port, pod, location)).collect();
    // Most have one, and a new vector has room for four: of a large cluster's memory, megabytes.
    ports.shrink_to_fit();
    Some(Endpoint {
        address: location.address.to_string(),
        node_name: node_of(pod).unwrap_or_default().to_owned(),
        zone: node.and_then(|node| node.metadata.as_ref()?.labels.get(ZONE_LABEL).cloned()).unwrap_or_default(),
        hostname: named.map(|spec| spec.hostname.clone()).unwrap_or_default(),
        pod_name: metadata.name.clone(),
        pod_uid: metadata.uid.clone(),
        ready: publish || (serving && !terminating),
        serving,
        terminating,
        ports,
        weight: weight(metadata),
        lost: node.is_some_and(is_silent),
        slice: String::new(),
    })
}

/// A pod's share of new connections; `None` if it says nothing.
fn weight(metadata: &ObjectMeta) -> Option<u32> {
    annotations::parse_weight(metadata.annotations.get(annotations::WEIGHT)?)
}

/// Metadata that a derived record takes from its service.
pub(super) fn metadata(service: &Service) -> ObjectMeta {
    let none = ObjectMeta::default();
    let of = service.metadata.as_ref().unwrap_or(&none);
    let mut labels = of.labels.clone();
    if service.spec.as_ref().is_some_and(|spec| spec.cluster_ip == "None") {
        labels.insert(HEADLESS_LABEL.to_owned(), String::new());
    } else {
        labels.remove(HEADLESS_LABEL);
    }
    ObjectMeta { name: of.name.clone(), namespace: of.namespace.clone(), labels, ..ObjectMeta::default() }
}

/// The node that a pod is bound to, whether or not it exists.
#[must_use]
pub fn node_of(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref().map(|spec| spec.node_name.as_str()).filter(|node| !node.is_empty())
}

/// Where a pod is reached, at most one address a family; nowhere if it has none yet.
#[must_use]
pub fn pod_addresses(pod: &Pod, stack: Stack) -> Vec<IpAddr> {
    let Some(status) = &pod.status else {
        return Vec::new();
    };
    let listed = std::iter::once(&status.pod_ip).chain(status.pod_ips.iter().map(|one| &one.ip));
    let mut addresses: Vec<IpAddr> = Vec::new();
    for address in listed.filter_map(|text| text.parse::<IpAddr>().ok()) {
        let is_more = match stack {
            Stack::Single => addresses.is_empty(),
            Stack::Dual => addresses.iter().all(|one| one.is_ipv4() != address.is_ipv4()),
        };
        addresses.extend(is_more.then_some(address));
    }
    addresses
}

/// The addresses that no pod of another node may have too: those of a live pod with a network of its own.
pub(super) fn claimed_addresses(pod: &Pod, stack: Stack) -> Vec<IpAddr> {
    let own_network = !pod.spec.as_ref().is_some_and(|spec| spec.host_network);
    if own_network && node_of(pod).is_some() && !is_finished(pod) { pod_addresses(pod, stack) } else { Vec::new() }
}

/// The pod has run to its end.
pub fn is_finished(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| matches!(status.phase.as_str(), "Succeeded" | "Failed"))
}

/// True if the condition is there with status True.
pub(super) fn has_condition(conditions: &[Condition], name: &str) -> bool {
    conditions.iter().any(|condition| condition.r#type == name && condition.status == "True")
}

fn pod_conditions(pod: &Pod) -> &[Condition] {
    pod.status.as_ref().map_or(&[], |status| &status.conditions)
}

/// The node's pod network overlaps another's.
pub(super) fn is_conflicted(node: &Node) -> bool {
    node.status.as_ref().is_some_and(|status| has_condition(&status.conditions, CIDR_CONFLICT))
}

/// The node's agent was not heard of for too long.
fn is_silent(node: &Node) -> bool {
    let conditions = node.status.iter().flat_map(|status| &status.conditions);
    conditions.into_iter().any(|condition| condition.r#type == "Ready" && condition.status == "Unknown")
}

/// Its pods are to get nothing new.
fn is_draining(node: &Node) -> bool {
    node.metadata.as_ref().is_some_and(|metadata| metadata.annotations.contains_key(annotations::DRAIN))
}

fn has_address(node: &Node, address: IpAddr) -> bool {
    let listed = node.status.iter().flat_map(|status| &status.addresses);
    listed.filter_map(|one| one.address.parse::<IpAddr>().ok()).any(|one| one == address)
}

/// `None`: a named port that the pod lacks.
fn endpoint_port(port: &ServicePort, pod: &Pod, location: Location) -> Option<EndpointPort> {
    let target = port.target_port.as_ref().and_then(|target| target.value.as_ref());
    let protocol = protocol(&port.protocol);
    let number = match target {
        Some(int_or_string::Value::Str(name)) if !name.is_empty() => {
            containers(pod)
                .flat_map(|one| &one.ports)
                .find(|one| one.name == *name && self::protocol(&one.protocol) == protocol)?
                .container_port
        }
        Some(int_or_string::Value::Int(number)) if *number != 0 => *number,
        _ => port.port,
    };
    let host_network = pod.spec.as_ref().is_some_and(|spec| spec.host_network);
    let published = host_ports(pod)
        .filter(|one| one.container_port == number && self::protocol(&one.protocol) == protocol)
        .min_by_key(|one| location.rank(one))
        .filter(|_| location.at_node && !host_network);
    Some(EndpointPort {
        name: port.name.clone(),
        port: published.map_or(number, |one| one.host_port),
        protocol: protocol.to_owned(),
        app_protocol: port.app_protocol.clone(),
    })
}

/// Returns the container ports that are published on the host.
pub(super) fn host_ports(pod: &Pod) -> impl Iterator<Item = &ContainerPort> {
    containers(pod).flat_map(|one| &one.ports).filter(|port| port.host_port != 0)
}

/// Returns true if the pod publishes a port with this address as its `hostIP`.
pub(super) fn is_published_at(pod: &Pod, address: IpAddr) -> bool {
    host_ports(pod).any(|port| port.host_ip.parse::<IpAddr>() == Ok(address))
}

/// Containers whose ports count: also init containers that keep running beside the others.
fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    let spec = pod.spec.iter();
    let sidecars = spec.clone().flat_map(|spec| &spec.init_containers).filter(|one| one.restart_policy == "Always");
    spec.flat_map(|spec| &spec.containers).chain(sidecars)
}

fn protocol(written: &str) -> &str {
    if written.is_empty() { "TCP" } else { written }
}

/// True if two states of a node make no difference to any endpoint.
pub(super) fn same_for_endpoints(old: Option<&Node>, new: Option<&Node>) -> bool {
    let facts = |node: &Node| {
        let zone = node.metadata.as_ref().and_then(|metadata| metadata.labels.get(ZONE_LABEL).cloned());
        let addresses: Vec<String> =
            node.status.iter().flat_map(|status| &status.addresses).map(|one| one.address.clone()).collect();
        (zone, addresses, is_conflicted(node), is_silent(node), is_draining(node))
    };
    old.map(facts) == new.map(facts)
}
