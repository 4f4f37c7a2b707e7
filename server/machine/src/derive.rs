//! Pure functions that derive a Service's endpoints from pods and nodes.
//!
//! Invariant: after every entry, the Endpoints of a Service with a selector equal `derive(service, pods, nodes)`, apart
//! from the endpoints that come from EndpointSlices (see `slices`).
//!
//! A pod contributes at most one endpoint or, in a dual-stack cluster, one for each of the Service's families (see
//! [`endpoints`]). Its endpoints do not depend on other pods, which makes incremental updates cheap. Only afterwards does
//! `tiers` put some on standby, and `outside_machines` keep some as a last resort.
//!
//! The rules are those of the Kubernetes EndpointSlice controller, with one addition: an address is excluded if it is
//! in a conflicting pod CIDR or belongs to a pod on another node, because packets to it might reach the wrong pod.

use crate::ranges::{Stack, family_of};
use crate::version::{FALSE_ALARMS_VERSION, PRIORITIES_VERSION};
use fairlead_proto::model::annotations;
use fairlead_proto::model::pod_network::{of_node, parse_cidrs};
use fairlead_proto::v1::{
    Condition, Container, ContainerPort, Endpoint, EndpointPort, Endpoints, Node, ObjectMeta, Pod, Service,
    ServicePort, int_or_string,
};
use ipnet::IpNet;
use std::net::IpAddr;

/// The label that Kubernetes' controllers set on the Endpoints of headless Services.
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// The standard Kubernetes label for a node's zone.
pub const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// The cluster's settings that endpoints depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// The cluster's address families.
    pub stack: Stack,
    /// Whether a container port's `hostIP` is taken into account. True from machine version 9 on.
    pub host_ips: bool,
    /// Whether the reason of a node's Ready condition decides if it is lost. True from machine version 10 on.
    pub outages: bool,
    /// The cluster's default IP family, from machine version 12 on. A single-stack cluster then serves only addresses
    /// of that family, and Endpoints objects have the fields `traffic_distribution` and `named_ports_only`.
    pub family: Option<&'static str>,
}

impl From<Stack> for Rules {
    /// The rules before machine version 9.
    fn from(stack: Stack) -> Self {
        Self { stack, host_ips: false, outages: false, family: None }
    }
}

/// Derives the complete Endpoints object of a Service. Its metadata has only the name, namespace and labels.
pub fn derive<'a>(
    service: &Service,
    pods: impl Iterator<Item = &'a Pod>,
    nodes: impl Fn(&str) -> Option<&'a Node>,
    rules: impl Into<Rules>,
) -> Endpoints {
    let rules = rules.into();
    let pod_endpoints = |pod| endpoints(service, pod, node_of(pod).and_then(&nodes), rules);
    build_endpoints_object(service, pods.flat_map(pod_endpoints).collect(), rules)
}

/// Builds a Service's Endpoints object from the endpoints of its pods, sorted by address and pod name.
pub(super) fn build_endpoints_object(service: &Service, mut endpoints: Vec<Endpoint>, rules: Rules) -> Endpoints {
    endpoints.shrink_to_fit();
    endpoints.sort_by(|left, right| (&left.address, &left.pod_name).cmp(&(&right.address, &right.pod_name)));
    Endpoints { metadata: Some(metadata(service)), endpoints, derived: true, ..copied_fields(service, rules) }
}

/// Returns an Endpoints object with only those fields of the Service that are needed to render it as v1 Endpoints and
/// EndpointSlices. They are all empty for most Services.
pub(super) fn copied_fields(service: &Service, rules: Rules) -> Endpoints {
    let mut record = Endpoints::default();
    let Some(spec) = &service.spec else { return record };
    if rules.stack == Stack::Dual {
        record.ip_families.clone_from(&spec.ip_families);
    } else if rules.family == Some("IPv6") {
        record.ip_families = vec!["IPv6".to_owned()];
    }
    if rules.family.is_some() {
        let is_named = |port: &ServicePort| {
            let target = port.target_port.as_ref().and_then(|target| target.value.as_ref());
            matches!(target, Some(int_or_string::Value::Str(name)) if !name.is_empty())
        };
        record.traffic_distribution = spec.traffic_distribution.clone().unwrap_or_default();
        record.named_ports_only = !spec.ports.is_empty() && spec.ports.iter().all(is_named);
    }
    record
}

/// Returns what remains of an Endpoints object when its Service has no selector, for the user to manage.
pub(super) fn without_selector(record: &Endpoints) -> Endpoints {
    let is_listed =
        |endpoint: &&Endpoint| !record.named_ports_only || !endpoint.ports.is_empty() || !endpoint.slice.is_empty();
    // Nothing would tell such an endpoint that its host has returned, or is lost.
    let as_manual = |endpoint: &Endpoint| Endpoint {
        unreachable: false,
        standby: false,
        fallback: false,
        priority: 0,
        ..endpoint.clone()
    };
    Endpoints {
        metadata: record.metadata.clone(),
        endpoints: record.endpoints.iter().filter(is_listed).map(as_manual).collect(),
        extra_json: record.extra_json.clone(),
        ..Endpoints::default()
    }
}

/// Returns true if the servers derive this Service's endpoints: it has a selector and is not of type ExternalName.
#[must_use]
pub fn is_derived(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| !spec.selector.is_empty() && !spec.is_external_name())
}

/// Returns true if the pod is in the Service's namespace and matches its selector.
#[must_use]
pub fn selects(service: &Service, pod: &Pod) -> bool {
    let (Some(service_metadata), Some(pod)) = (&service.metadata, &pod.metadata) else {
        return false;
    };
    let selector = service.spec.as_ref().filter(|_| is_derived(service)).map(|spec| &spec.selector);
    service_metadata.namespace == pod.namespace
        && selector.is_some_and(|selector| selector.iter().all(|(label, value)| pod.labels.get(label) == Some(value)))
}

/// Returns the endpoints that a pod contributes to a Service. `node` is the pod's node, if it exists.
#[must_use]
pub fn endpoints(service: &Service, pod: &Pod, node: Option<&Node>, rules: impl Into<Rules>) -> Vec<Endpoint> {
    let rules = rules.into();
    let stack = rules.stack;
    let Some(spec) = &service.spec else {
        return Vec::new();
    };
    let node_is_missing = node_of(pod).is_some() && node.is_none() && !spec.publish_not_ready_addresses;
    if !selects(service, pod) || is_finished(pod) || node_is_missing {
        return Vec::new();
    }
    let has_family = |address: IpAddr| match stack {
        Stack::Single => rules.family.is_none_or(|family| family == family_of(address)),
        Stack::Dual => spec.ip_families.iter().any(|family| family == family_of(address)),
    };
    let is_served = |address: &IpAddr| {
        has_family(*address) && !has_condition(pod_conditions(pod), address_conflict_type(*address, stack))
    };
    let addresses = pod_addresses(pod, rules).into_iter().filter(is_served);
    let lost = node.is_some_and(|node| is_lost(node, rules));
    addresses.filter_map(|ip| endpoint(service, pod, node, Location::new(pod, node, ip, rules), lost)).collect()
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
    fn new(pod: &Pod, node: Option<&Node>, address: IpAddr, rules: Rules) -> Self {
        let is_node_address = node.is_some_and(|node| has_address(node, address));
        let at_node = is_node_address || (rules.host_ips && is_published_at(pod, address));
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

/// Returns the pod's endpoint at one of its addresses, or `None` if a pod CIDR conflict or a former range excludes it.
fn endpoint(service: &Service, pod: &Pod, node: Option<&Node>, location: Location, lost: bool) -> Option<Endpoint> {
    let publish_not_ready = service.spec.as_ref().is_some_and(|spec| spec.publish_not_ready_addresses);
    if !location.at_node && node.is_some_and(|node| is_conflicted(node) || is_in_former_range(node, location.address)) {
        return None;
    }
    let metadata = pod.metadata.as_ref()?;
    let spec = pod.spec.as_ref();
    let service_metadata = service.metadata.as_ref()?;
    let serving = pod.is_ready();
    let terminating = !metadata.deletion_timestamp.is_empty() || node.is_some_and(is_draining);
    let spec_in_subdomain =
        spec.filter(|spec| spec.subdomain == service_metadata.name && metadata.namespace == service_metadata.namespace);
    let ports = service.spec.iter().flat_map(|spec| &spec.ports);
    let pod_ports = PodPorts::new(pod, location);
    let mut ports: Vec<EndpointPort> = ports.filter_map(|port| pod_ports.resolve(port)).collect();
    // Most endpoints have one port, but a new `Vec` has capacity for four. That wastes megabytes in a large cluster.
    ports.shrink_to_fit();
    Some(Endpoint {
        address: location.address.to_string(),
        node_name: node_of(pod).unwrap_or_default().to_owned(),
        zone: node.and_then(|node| node.metadata.as_ref()?.labels.get(ZONE_LABEL).cloned()).unwrap_or_default(),
        hostname: spec_in_subdomain.map(|spec| spec.hostname.clone()).unwrap_or_default(),
        pod_name: metadata.name.clone(),
        pod_uid: metadata.uid.clone(),
        ready: publish_not_ready || (serving && !terminating),
        serving,
        terminating,
        ports,
        weight: weight(metadata),
        lost,
        slice: String::new(),
        unreachable: !publish_not_ready && !lost && is_on_unreachable_host(pod),
        priority: metadata.annotations.get(annotations::PRIORITY).and_then(|text| text.parse().ok()).unwrap_or(0),
        standby: false,
        fallback: false,
    })
}

/// Returns true if the pod was in service until its host stopped responding. Any other pod keeps its own reason.
pub(super) fn is_on_unreachable_host(pod: &Pod) -> bool {
    let readiness = pod_conditions(pod).iter().find(|condition| condition.is_readiness());
    readiness.is_some_and(|condition| !condition.is_true() && condition.reason == HOST_UNREACHABLE)
}

/// Clears the fields of derived endpoints that an older machine version does not store. [`Rules`] cannot say so,
/// because it is a released type.
pub(super) fn limit_to_version(endpoints: &mut [Endpoint], machine_version: u32) {
    if machine_version < PRIORITIES_VERSION {
        endpoints.iter_mut().for_each(|endpoint| endpoint.priority = 0);
    }
    if machine_version < FALSE_ALARMS_VERSION {
        for endpoint in endpoints {
            endpoint.unreachable = false;
        }
    }
}

/// Returns a pod's relative share of new connections, or `None` if it has no valid weight annotation.
fn weight(metadata: &ObjectMeta) -> Option<u32> {
    annotations::parse_weight(metadata.annotations.get(annotations::WEIGHT)?)
}

/// Returns the metadata that a derived Endpoints object inherits from its Service.
pub(super) fn metadata(service: &Service) -> ObjectMeta {
    let empty = ObjectMeta::default();
    let service_metadata = service.metadata.as_ref().unwrap_or(&empty);
    let mut labels = service_metadata.labels.clone();
    if service.spec.as_ref().is_some_and(|spec| spec.is_headless()) {
        labels.insert(HEADLESS_LABEL.to_owned(), String::new());
    } else {
        labels.remove(HEADLESS_LABEL);
    }
    ObjectMeta {
        name: service_metadata.name.clone(),
        namespace: service_metadata.namespace.clone(),
        labels,
        ..ObjectMeta::default()
    }
}

/// Returns the name of the node that a pod is bound to, whether or not that node exists.
#[must_use]
pub fn node_of(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref().map(|spec| spec.node_name.as_str()).filter(|node| !node.is_empty())
}

/// Returns a pod's addresses: in a dual-stack cluster, its first one of each family. Otherwise its first one of
/// [`Rules::family`] or, failing that, its first one. Empty if it has no address yet.
#[must_use]
pub fn pod_addresses(pod: &Pod, rules: impl Into<Rules>) -> Vec<IpAddr> {
    let rules = rules.into();
    let Some(status) = &pod.status else {
        return Vec::new();
    };
    let address_strings = std::iter::once(&status.pod_ip).chain(status.pod_ips.iter().map(|pod_ip| &pod_ip.ip));
    let mut addresses: Vec<IpAddr> = Vec::new();
    for address in address_strings.filter_map(|text| text.parse::<IpAddr>().ok()) {
        let is_needed = match rules.stack {
            Stack::Single if rules.family == Some(family_of(address)) => return vec![address],
            Stack::Single => addresses.is_empty(),
            Stack::Dual => addresses.iter().all(|chosen| chosen.is_ipv4() != address.is_ipv4()),
        };
        addresses.extend(is_needed.then_some(address));
    }
    addresses
}

/// Returns the addresses that a pod must not share with a pod on another node. Empty if the pod is unbound, has
/// finished or uses the host network.
pub(super) fn claimed_addresses(pod: &Pod, rules: Rules) -> Vec<IpAddr> {
    let own_network = !pod.spec.as_ref().is_some_and(|spec| spec.host_network);
    if own_network && node_of(pod).is_some() && !is_finished(pod) { pod_addresses(pod, rules) } else { Vec::new() }
}

/// Returns true if the pod's phase is Succeeded or Failed.
pub fn is_finished(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| matches!(status.phase.as_str(), "Succeeded" | "Failed"))
}

/// Returns true if the condition is present with status True.
pub(super) fn has_condition(conditions: &[Condition], name: &str) -> bool {
    conditions.iter().any(|condition| condition.r#type == name && condition.is_true())
}

fn pod_conditions(pod: &Pod) -> &[Condition] {
    pod.status.as_ref().map_or(&[], |status| &status.conditions)
}

/// Returns true if the node has the [`CIDR_CONFLICT`] condition.
pub(super) fn is_conflicted(node: &Node) -> bool {
    node.status.as_ref().is_some_and(|status| has_condition(&status.conditions, CIDR_CONFLICT))
}

/// Returns the ranges that the engine's network on a node still has, although the node does not hold them.
pub(super) fn former_ranges(node: &Node) -> Vec<IpNet> {
    of_node(node).and_then(|network| network.report).map(|report| parse_cidrs(&report.bridge_cidrs)).unwrap_or_default()
}

/// Another node may hold such a range now, and would get the traffic.
fn is_in_former_range(node: &Node, address: IpAddr) -> bool {
    former_ranges(node).iter().any(|range| range.contains(&address))
}

/// Returns true if the node's Ready condition is Unknown, which means that its lease expired, and its reason is not
/// that of an outage in which connections are kept.
pub(super) fn is_lost(node: &Node, rules: Rules) -> bool {
    let keeps_connections = |reason: &str| matches!(reason, AGENT_NOT_RESPONDING | HOST_UNREACHABLE | NODE_SHUTDOWN);
    let conditions = node.status.iter().flat_map(|status| &status.conditions);
    let mut unknown = conditions.filter(|condition| condition.is_readiness() && condition.status == "Unknown");
    unknown.any(|condition| !(rules.outages && keeps_connections(&condition.reason)))
}

/// Returns true if the node is being drained, so that its pods get no new connections.
pub(super) fn is_draining(node: &Node) -> bool {
    node.metadata.as_ref().is_some_and(|metadata| metadata.annotations.contains_key(annotations::DRAIN))
}

fn has_address(node: &Node, address: IpAddr) -> bool {
    let entries = node.status.iter().flat_map(|status| &status.addresses);
    entries.filter_map(|entry| entry.address.parse::<IpAddr>().ok()).any(|parsed| parsed == address)
}

/// A pod's ports, sorted so that resolving a Service's ports does not cost the product of both numbers.
struct PodPorts<'a> {
    /// By name and protocol, and then as declared.
    named: Vec<&'a ContainerPort>,
    /// Those that are reached at their `hostPort`: by number and protocol, and then by [`Location::rank`].
    published: Vec<&'a ContainerPort>,
}

impl<'a> PodPorts<'a> {
    fn new(pod: &'a Pod, location: Location) -> Self {
        let ports = containers(pod).flat_map(|container| &container.ports);
        let mut named: Vec<_> = ports.filter(|port| !port.name.is_empty()).collect();
        named.sort_by_key(|&port| (port.name.as_str(), protocol(&port.protocol)));
        let is_mapped = location.at_node && !pod.spec.as_ref().is_some_and(|spec| spec.host_network);
        let mut published: Vec<_> = host_ports(pod).take_while(|_| is_mapped).collect();
        published.sort_by_key(|&port| (port.container_port, protocol(&port.protocol), location.rank(port)));
        Self { named, published }
    }

    /// Resolves a Service port. Returns `None` if the target is a named port that the pod does not have.
    fn resolve(&self, port: &ServicePort) -> Option<EndpointPort> {
        let target = port.target_port.as_ref().and_then(|target| target.value.as_ref());
        let wanted = protocol(&port.protocol);
        let number = match target {
            Some(int_or_string::Value::Str(name)) if !name.is_empty() => {
                first_with(&self.named, &(name.as_str(), wanted), |it| (it.name.as_str(), protocol(&it.protocol)))?
                    .container_port
            }
            Some(int_or_string::Value::Int(number)) if *number != 0 => *number,
            _ => port.port,
        };
        let published =
            first_with(&self.published, &(number, wanted), |it| (it.container_port, protocol(&it.protocol)));
        Some(EndpointPort {
            name: port.name.clone(),
            port: published.map_or(number, |mapping| mapping.host_port),
            protocol: wanted.to_owned(),
            app_protocol: port.app_protocol.clone(),
        })
    }
}

/// Returns the first of `ports`, which are sorted by `key`, that has the `wanted` key.
fn first_with<'a, K: Ord>(
    ports: &[&'a ContainerPort],
    wanted: &K,
    key: impl Fn(&'a ContainerPort) -> K,
) -> Option<&'a ContainerPort> {
    ports.get(ports.partition_point(|port| key(port) < *wanted)).copied().filter(|port| key(port) == *wanted)
}

/// Returns the container ports that are published on the host.
pub(super) fn host_ports(pod: &Pod) -> impl Iterator<Item = &ContainerPort> {
    containers(pod).flat_map(|container| &container.ports).filter(|port| port.host_port != 0)
}

/// Returns true if the pod publishes a port with this address as its `hostIP`.
pub(super) fn is_published_at(pod: &Pod, address: IpAddr) -> bool {
    host_ports(pod).any(|port| port.host_ip.parse::<IpAddr>() == Ok(address))
}

/// Returns the containers whose ports can be targets: regular containers and sidecars (restartable init containers).
fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    let spec = pod.spec.iter();
    let sidecars =
        spec.clone().flat_map(|spec| &spec.init_containers).filter(|container| container.restart_policy == "Always");
    spec.flat_map(|spec| &spec.containers).chain(sidecars)
}

fn protocol(declared: &str) -> &str {
    if declared.is_empty() { "TCP" } else { declared }
}

/// Returns true if two versions of a node produce the same endpoints.
pub(super) fn same_for_endpoints(old: Option<&Node>, new: Option<&Node>, rules: Rules) -> bool {
    let relevant_fields = |node: &Node| {
        let zone = node.metadata.as_ref().and_then(|metadata| metadata.labels.get(ZONE_LABEL).cloned());
        let addresses: Vec<String> =
            node.status.iter().flat_map(|status| &status.addresses).map(|entry| entry.address.clone()).collect();
        (zone, addresses, is_conflicted(node), former_ranges(node), is_lost(node, rules), is_draining(node))
    };
    old.map(relevant_fields) == new.map(relevant_fields)
}

/// Reason of a node's Ready condition while its agent is silent and its endpoints stay in service.
pub const AGENT_NOT_RESPONDING: &str = "AgentNotResponding";

/// Reason of the Ready condition of a node, and of its pods, while its host does not respond.
pub const HOST_UNREACHABLE: &str = "HostUnreachable";

/// Reason of the Ready condition of a node, and of its pods, after its host has announced a shutdown.
pub const NODE_SHUTDOWN: &str = "NodeShutdown";

/// Node condition that is True if the node's pod CIDR overlaps another node's. Its pods are then not endpoints, except
/// at the node's own addresses.
pub const CIDR_CONFLICT: &str = "PodCIDRConflict";

/// Pod condition that is True if a pod on another node already has this pod's address. The pod is then not an endpoint
/// at that address.
pub const ADDRESS_CONFLICT: &str = "PodIPConflict";

/// Like [`ADDRESS_CONFLICT`], for the IPv6 address of a pod in a dual-stack cluster.
pub const IPV6_CONFLICT: &str = "PodIPv6Conflict";

/// Returns the type of the pod condition that reports a conflict on `address`.
pub(super) fn address_conflict_type(address: IpAddr, stack: Stack) -> &'static str {
    if stack == Stack::Dual && address.is_ipv6() { IPV6_CONFLICT } else { ADDRESS_CONFLICT }
}
