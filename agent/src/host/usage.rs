//! Tracks what the Services require of this host besides rules, updated one Service at a time. Pure.

use crate::host::firewall::inbound::frontends::{self, Exposure, Frontend};
use crate::plan::internal::EndpointState;
use crate::plan::service::{Protocol, is_large, serves_dns};
use crate::plan::{Family, NodeFacts};
use fairlead_proto::v1::{PodTransport, ServiceItem};
use fairlead_proto::view::{EndpointList, NamespacedName, PersistentMap, ServiceView};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// Limits on the Services sampled for the firewall check: the base limit, and the extra slots reserved for Services
/// with a NodePort or an external address.
const MAX_SAMPLES: (usize, usize) = (64, 512);

/// A Service with this many endpoints keeps its targets, as long as at most [`MAX_KEPT_SERVICES`] do.
const MIN_KEPT_ENDPOINTS: usize = 5;
const MAX_KEPT_SERVICES: usize = 512;

/// An endpoint's protocol, address and port.
pub type Target = (Protocol, SocketAddr);

/// The host requirements of all Services. Each map holds only the Services that it applies to.
#[derive(Debug, Default)]
pub struct Usage {
    /// ClusterIPs that are not served because they lie in a network of the host.
    pub conflicts: BTreeMap<NamespacedName, IpAddr>,
    /// Endpoints at an address of this host.
    pub local: BTreeMap<NamespacedName, LocalEndpoints>,
    /// External and load balancer addresses.
    pub external_ips: BTreeMap<NamespacedName, Vec<IpAddr>>,
    /// The addresses and ports that are meant for other machines.
    pub(super) frontends: BTreeMap<NamespacedName, BTreeMap<Frontend, Exposure>>,
    /// Services whose external clients this node forwards to other hosts.
    pub forwarded: BTreeSet<NamespacedName>,
    /// Services whose external clients stay on the node that they reach.
    pub(super) externally_local: BTreeSet<NamespacedName>,
    /// A bounded selection of Services, to check the firewall with.
    pub samples: BTreeMap<NamespacedName, Sample>,
    /// Whether a Service was left out of `samples` because of the limit.
    pub samples_are_partial: bool,
    /// The endpoints of this node that have addresses of their own, with the number of each.
    pub(super) own_addresses: BTreeMap<NamespacedName, PersistentMap<IpAddr, u32>>,
    /// The endpoints of the larger Services, kept so that a change visits only those that changed.
    large: BTreeMap<NamespacedName, Targets>,
    /// The ranges of the cluster's pods.
    pub(super) internal_cidrs: Vec<IpNet>,
    /// The addresses of each other node, its primary one first.
    pub(super) nodes: Vec<Vec<IpAddr>>,
    /// The addresses at which the agent reaches the servers.
    pub(super) servers: Vec<SocketAddr>,
    /// `None` unless this node is part of the pod network.
    pub(super) pod_transport: Option<PodTransport>,
}

/// A Service's endpoints, counted by target.
#[derive(Debug, Default)]
struct Targets {
    endpoints: EndpointList,
    /// Those at an address of this host.
    local: PersistentMap<Target, u32>,
    /// Those of this node at other addresses.
    own_addresses: PersistentMap<IpAddr, u32>,
    /// The ready ones at other addresses.
    remote: BTreeMap<(Family, Protocol), PersistentMap<SocketAddr, u32>>,
}

/// A Service's endpoints at an address of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalEndpoints {
    /// The number of endpoints at each target.
    pub targets: PersistentMap<Target, u32>,
    /// Whether the traffic policies let other nodes connect to the endpoints.
    pub used_by_other_nodes: bool,
    /// Whether the Service has a NodePort or an external address.
    pub is_exposed: bool,
}

/// Typical traffic of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sample {
    /// Per family and protocol, one ready endpoint on another host.
    pub remote: Vec<Target>,
    /// Whether this node forwards external clients to the `remote` endpoints.
    pub is_forwarded: bool,
    /// NodePorts.
    pub node_ports: Vec<(Protocol, u16)>,
}

impl Usage {
    /// Records a Service, or its removal. Returns whether anything other than its sample changed.
    ///
    /// If the node's addresses change, the caller must start again with an empty [`Usage`].
    pub fn record(&mut self, name: &NamespacedName, service: Option<&ServiceView>, facts: &NodeFacts) -> bool {
        self.internal_cidrs.clone_from(&facts.local_cidrs);
        let item = service.map(ServiceView::item).unwrap_or_default();
        let mut targets = self.large.remove(name).unwrap_or_default();
        targets.update(service.map(|service| service.endpoints.clone()).unwrap_or_default(), facts);
        let (local, remote) = (targets.local.clone(), targets.sample_remote());
        let own_addresses = Some(targets.own_addresses.clone()).filter(|addresses| !addresses.is_empty());
        let is_worth_keeping = targets.endpoints.len() >= MIN_KEPT_ENDPOINTS && self.large.len() < MAX_KEPT_SERVICES;
        if is_worth_keeping || service.is_some_and(is_large) {
            self.large.insert(name.clone(), targets);
        }
        let external_ips: Vec<IpAddr> =
            parse_ips(&item.external_ips).chain(parse_ips(&item.load_balancer_ips)).collect();
        let node_ports = node_ports(&item);
        let is_exposed = !node_ports.is_empty() || !external_ips.is_empty();
        let is_forwarded = is_exposed && !item.external_local && !remote.is_empty();
        let used_by_other_nodes = !item.internal_local || (is_exposed && !item.external_local);

        let conflict = parse_ips(&item.cluster_ips).find(|ip| facts.host.conflicts_with(*ip, serves_dns(&item)));
        let local = (!local.is_empty()).then_some(LocalEndpoints { targets: local, used_by_other_nodes, is_exposed });
        let mut changed = set_entry(&mut self.conflicts, name, conflict);
        changed |= set_entry(&mut self.local, name, local);
        changed |= set_entry(&mut self.own_addresses, name, own_addresses);
        changed |= set_entry(&mut self.external_ips, name, Some(external_ips).filter(|ips| !ips.is_empty()));
        let frontends = Some(frontends::of_service(&item)).filter(|frontends| !frontends.is_empty());
        changed |= set_entry(&mut self.frontends, name, frontends);
        changed |= set_member(&mut self.forwarded, name, is_forwarded);
        changed |= set_member(&mut self.externally_local, name, is_exposed && item.external_local);

        let remote = if item.internal_local && !is_forwarded { Vec::new() } else { remote };
        let sample = (is_exposed || !remote.is_empty()).then_some(Sample { remote, is_forwarded, node_ports });
        let limit = if is_exposed { MAX_SAMPLES.0 + MAX_SAMPLES.1 } else { MAX_SAMPLES.0 };
        if sample.is_none() || self.samples.len() < limit || self.samples.contains_key(name) {
            set_entry(&mut self.samples, name, sample);
        } else {
            self.samples_are_partial = true;
        }
        changed
    }

    pub(super) fn is_internal(&self, ip: IpAddr) -> bool {
        self.internal_cidrs.iter().any(|cidr| cidr.contains(&ip))
    }
}

/// Adds or removes `name`, and returns whether that changed the set.
fn set_member(set: &mut BTreeSet<NamespacedName>, name: &NamespacedName, is_member: bool) -> bool {
    if is_member { set.insert(name.clone()) } else { set.remove(name) }
}

/// Sets or removes the entry for `name`, and returns whether it changed.
fn set_entry<T: PartialEq>(map: &mut BTreeMap<NamespacedName, T>, name: &NamespacedName, value: Option<T>) -> bool {
    if map.get(name) == value.as_ref() {
        return false;
    }
    match value {
        Some(value) => map.insert(name.clone(), value),
        None => map.remove(name),
    };
    true
}

fn parse_ips(texts: &[String]) -> impl Iterator<Item = IpAddr> {
    texts.iter().filter_map(|text| text.parse().ok())
}

fn node_ports(item: &ServiceItem) -> Vec<(Protocol, u16)> {
    let ports = item.ports.iter().filter(|port| port.node_port != 0);
    ports.filter_map(|port| Protocol::from_kubernetes(&port.protocol).zip(u16::try_from(port.node_port).ok())).collect()
}

impl Targets {
    fn update(&mut self, endpoints: EndpointList, facts: &NodeFacts) {
        for change in endpoints.changes_since(&self.endpoints) {
            for (endpoint, sign) in change.signed() {
                let Ok(ip) = endpoint.address.parse::<IpAddr>() else { continue };
                let state = EndpointState::of(endpoint);
                if endpoint.node_name == facts.node_name && !facts.node_ips.contains(&ip) {
                    self.own_addresses.add_to_count(ip, sign);
                }
                for port in &endpoint.ports {
                    let protocol = Protocol::from_kubernetes(&port.protocol);
                    let Some((protocol, port)) = protocol.zip(u16::try_from(port.port).ok()) else { continue };
                    let address = SocketAddr::new(ip, port);
                    if facts.node_ips.contains(&ip) {
                        self.local.add_to_count((protocol, address), sign);
                    } else if state.is_in_service() || state.is_unreachable() {
                        self.remote.entry((Family::from_ip(ip), protocol)).or_default().add_to_count(address, sign);
                    }
                }
            }
        }
        self.endpoints = endpoints;
    }

    /// Returns one remote endpoint per family and protocol.
    fn sample_remote(&self) -> Vec<Target> {
        self.remote.iter().filter_map(|((_, protocol), ready)| Some((*protocol, *ready.keys().next()?))).collect()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use fairlead_proto::v1::{Endpoint, EndpointPort, ServicePort};

    /// A Service at 10.96.0.80 with TCP endpoints on port 8080.
    pub fn service(node_port: i32, endpoints: &[&str]) -> ServiceView {
        let ports = vec![ServicePort { port: 80, node_port, ..ServicePort::default() }];
        let item = ServiceItem { cluster_ips: vec!["10.96.0.80".into()], ports, ..ServiceItem::default() };
        let mut list = EndpointList::default();
        for address in endpoints {
            let ports = vec![EndpointPort { port: 8080, ..EndpointPort::default() }];
            list.insert(&Endpoint { address: (*address).into(), ready: true, ports, ..Endpoint::default() });
        }
        ServiceView::new(&item, list)
    }

    pub fn facts() -> NodeFacts {
        NodeFacts { node_name: "n1".into(), node_ips: vec!["10.0.0.11".parse().unwrap()], ..NodeFacts::default() }
    }

    #[test]
    fn replacing_remote_endpoint_needs_no_host_change() {
        let (mut usage, web) = (Usage::default(), NamespacedName::new("default", "web"));
        assert!(usage.record(&web, Some(&service(30080, &["10.0.0.11", "10.0.0.12"])), &facts()));
        assert!(usage.forwarded.contains(&web));
        assert!(usage.local[&web].targets.keys().eq([&(Protocol::Tcp, "10.0.0.11:8080".parse().unwrap())]));
        assert!(!usage.record(&web, Some(&service(30080, &["10.0.0.11", "10.0.0.13"])), &facts()));
        assert!(usage.record(&web, None, &facts()));
        assert!(usage.local.is_empty() && usage.forwarded.is_empty() && usage.samples.is_empty());
    }

    #[test]
    fn large_service_forwards_while_any_remote_endpoint_is_ready() {
        let (mut usage, web) = (Usage::default(), NamespacedName::new("default", "web"));
        let addresses: Vec<String> = (0..200).map(|host| format!("10.0.0.{host}")).collect();
        let mut service = service(30080, &addresses.iter().map(String::as_str).collect::<Vec<_>>());
        for endpoint in service.clone().endpoints.values() {
            usage.record(&web, Some(&service), &facts());
            assert!(usage.forwarded.contains(&web) && usage.local[&web].targets.len() == 1);
            service.endpoints.insert(&Endpoint { ready: false, ..endpoint });
        }
        assert!(usage.record(&web, Some(&service), &facts()) && usage.forwarded.is_empty());
        usage.record(&web, None, &facts());
        assert!(usage.local.is_empty() && usage.large.is_empty());
    }

    #[test]
    fn sample_limit_reserves_slots_for_node_ports() {
        let mut usage = Usage::default();
        for number in 0..100 {
            usage.record(
                &NamespacedName::new("default", number.to_string()),
                Some(&service(0, &["10.0.0.12"])),
                &facts(),
            );
        }
        usage.record(&NamespacedName::new("default", "web"), Some(&service(30080, &["10.0.0.12"])), &facts());
        assert_eq!((usage.samples.len(), usage.samples_are_partial), (MAX_SAMPLES.0 + 1, true));
    }
}
