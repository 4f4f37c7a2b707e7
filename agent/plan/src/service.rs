//! The data-plane-independent plan for a Service: its addresses, and the endpoints that each kind of traffic may reach.
//!
//! Invalid input, such as port 0 or an unparsable address, is skipped.

use crate::eligibility::{Eligibility, Tier, select};
use crate::endpoint_state::Rank;
use crate::patience::Patience;
pub use crate::protocol::Protocol;
use crate::{Family, NodeFacts};
use fairlead_proto::model::annotations::{self, Scheduler};
use fairlead_proto::v1::{Endpoint, ServiceItem, ServicePort};
use fairlead_proto::view::ServiceView;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::service::*;

/// A Service with more endpoints than this is large: the agent spends memory on indexes for it, so that the cost of a
/// change does not grow with it.
pub const MAX_SMALL_SERVICE_ENDPOINTS: usize = 128;

/// An endpoint and its share of new connections, relative to the other endpoints in its list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Backend {
    /// The endpoint's address and port.
    pub address: SocketAddr,
    /// The weight, at least 1. The weights in a list are divided by their greatest common divisor, so equal weights are
    /// all 1, except in a large Service with slow start.
    pub weight: u32,
}

/// The plan for one Service port in one address family.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortPlan {
    /// `namespace/name`, or `namespace/name:port` for a named port. Chain names are hashed from this.
    pub name: String,
    /// The transport protocol.
    pub protocol: Protocol,
    /// The Service port, used with the ClusterIPs, external IPs and load-balancer IPs.
    pub port: u16,
    /// ClusterIPs of this family, except those that conflict with the host's networks.
    pub cluster_ips: Vec<IpAddr>,
    /// External IPs of this family.
    pub external_ips: Vec<IpAddr>,
    /// Load-balancer IPs of this family.
    pub load_balancer_ips: Vec<IpAddr>,
    /// The source ranges allowed to reach the load-balancer IPs and the NodePort. Empty allows all sources.
    pub source_ranges: Vec<IpNet>,
    /// The NodePort, if any.
    pub node_port: Option<u16>,
    /// The port on which load balancers check whether a node has local endpoints, if any.
    pub health_check_node_port: Option<u16>,
    /// The session affinity timeout in seconds, if affinity is enabled.
    pub affinity_seconds: Option<u32>,
    /// The load-balancing algorithm, if the Service's annotation selects one.
    pub scheduler: Option<Scheduler>,
    /// Whether `internalTrafficPolicy` is `Local`: ClusterIP traffic reaches only this node's endpoints.
    pub internal_local: bool,
    /// Whether `externalTrafficPolicy` is `Local`: external traffic reaches only this node's endpoints.
    pub external_local: bool,
    /// The active endpoints for traffic under the `Cluster` policy.
    pub cluster: Vec<Backend>,
    /// The active endpoints on this node, for traffic under the `Local` policy.
    pub local: Vec<Backend>,
    /// The draining endpoints, which get no new connections but keep their existing ones. These are the unselected
    /// endpoints that are still serving (terminating ones, for example) and, for TCP, also those that are not.
    /// Endpoints on a node whose lease has expired are excluded.
    pub kept: Vec<SocketAddr>,
    /// Whether the port has a usable endpoint on any node, even if the traffic policy excludes it from both lists.
    pub has_endpoints: bool,
}

impl PortPlan {
    /// Returns `true` if the port has a NodePort, an external IP or a load-balancer IP.
    #[must_use]
    pub fn is_external(&self) -> bool {
        self.node_port.is_some() || !self.external_ips.is_empty() || !self.load_balancer_ips.is_empty()
    }

    /// Returns the endpoints that receive ClusterIP traffic.
    #[must_use]
    pub fn internal_backends(&self) -> &[Backend] {
        if self.internal_local { &self.local } else { &self.cluster }
    }

    /// Returns the endpoints that receive traffic from outside the cluster.
    #[must_use]
    pub fn external_backends(&self) -> &[Backend] {
        if self.external_local { &self.local } else { &self.cluster }
    }

    /// Returns whether all nodes must choose the same endpoint for a new client. The client of a ClusterIP always uses
    /// the same node.
    pub(crate) fn needs_first_choice(&self) -> bool {
        self.affinity_seconds.is_some() && self.is_external() && self.scheduler.is_none()
    }
}

/// The plan for one Service port as the planners see it. Unlike the released [`PortPlan`], it can get new fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PlannedPort {
    /// The part that earlier releases exported, and that the compiled rules carry.
    pub plan: PortPlan,
    pub family: Family,
    /// How long the port's refusals are hidden from its clients.
    pub patience: Patience,
}

/// Returns whether `service` has more than [`MAX_SMALL_SERVICE_ENDPOINTS`] endpoints.
#[must_use]
pub fn is_large(service: &ServiceView) -> bool {
    service.endpoints.len() > MAX_SMALL_SERVICE_ENDPOINTS
}

/// Plans every port of `service` in one family. Returns nothing if the Service has no ClusterIP in that family.
#[must_use]
pub fn plan_ports(service: &ServiceView, facts: &NodeFacts, zone: &str, family: Family) -> Vec<PortPlan> {
    plan_service(service, facts, zone, family).into_iter().map(|port| port.plan).collect()
}

/// Like [`plan_ports`], for the planners.
pub(crate) fn plan_service(service: &ServiceView, facts: &NodeFacts, zone: &str, family: Family) -> Vec<PlannedPort> {
    let item = &service.item();
    let ports = plan_frontends(item, facts, family);
    let endpoints: Vec<Endpoint> = if ports.is_empty() { Vec::new() } else { service.endpoints.values().collect() };
    let add_endpoints = |(port, mut planned): (&ServicePort, PlannedPort)| {
        let plan = &mut planned.plan;
        let mut by_address: BTreeMap<SocketAddr, Eligibility> = BTreeMap::new();
        for endpoint in &endpoints {
            let address = target_address(endpoint, port, facts).filter(|to| Family::from_ip(to.ip()) == family);
            let Some(address) = address else { continue };
            let new = Eligibility::new(endpoint, plan.protocol, &facts.node_name, zone);
            by_address.entry(address).and_modify(|best| *best = new.max(*best)).or_insert(new);
        }
        [plan.cluster, plan.local] = policy_tiers(plan, item).map(|tiers| {
            let mut backends = select_backends(&by_address, tiers);
            let divisor = weight_divisor(service, item, backends.iter().map(|backend| backend.weight));
            backends.iter_mut().for_each(|backend| backend.weight /= divisor);
            backends
        });
        plan.kept = draining_endpoints(plan, &by_address);
        plan.has_endpoints = by_address.values().any(|endpoint| endpoint.rank > Rank::Unusable);
        planned
    };
    ports.into_iter().map(add_endpoints).collect()
}

/// Like [`plan_service`], but leaves out the endpoints.
pub(crate) fn plan_frontends<'a>(
    item: &'a ServiceItem,
    facts: &NodeFacts,
    family: Family,
) -> Vec<(&'a ServicePort, PlannedPort)> {
    let mut cluster_ips = parse_addresses(&item.cluster_ips, family);
    if cluster_ips.is_empty() {
        return Vec::new();
    }
    cluster_ips.retain(|ip| !facts.host.conflicts_with(*ip, serves_dns(item)));
    let mut ports = Vec::new();
    for port in &item.ports {
        let (Some(protocol), Some(number)) = (Protocol::from_kubernetes(&port.protocol), parse_port(port.port)) else {
            continue;
        };
        let plan = PortPlan {
            name: port_name(item, port),
            protocol,
            port: number,
            cluster_ips: cluster_ips.clone(),
            external_ips: claimable_addresses(&item.external_ips, protocol, number, facts, family),
            load_balancer_ips: claimable_addresses(&item.load_balancer_ips, protocol, number, facts, family),
            source_ranges: source_ranges(item, family),
            node_port: node_port(item, port),
            health_check_node_port: u16::try_from(item.health_check_node_port).ok().filter(|port| *port != 0),
            affinity_seconds: (item.affinity_seconds > 0).then_some(item.affinity_seconds),
            scheduler: item.annotations.get(annotations::SCHEDULER).and_then(|name| Scheduler::from_name(name)),
            internal_local: item.internal_local,
            external_local: item.external_local,
            cluster: Vec::new(),
            local: Vec::new(),
            kept: Vec::new(),
            has_endpoints: false,
        };
        ports.push((port, PlannedPort { plan, family, patience: Patience::of(item) }));
    }
    ports
}

/// Returns `true` if the Service has port 53, so that a host may use its ClusterIP as a DNS resolver.
#[must_use]
pub fn serves_dns(item: &ServiceItem) -> bool {
    item.ports.iter().any(|port| port.port == 53)
}

/// Returns `namespace/name`, followed by `:port` if the port is named.
#[must_use]
pub fn port_name(item: &ServiceItem, port: &ServicePort) -> String {
    if port.name.is_empty() {
        format!("{}/{}", item.namespace, item.name)
    } else {
        format!("{}/{}:{}", item.namespace, item.name, port.name)
    }
}

/// Returns the address to which this node sends the traffic of `port` for `endpoint`. A published port of this host is
/// replaced by its container's address.
pub(crate) fn target_address(endpoint: &Endpoint, port: &ServicePort, facts: &NodeFacts) -> Option<SocketAddr> {
    let protocol = Protocol::from_kubernetes(&port.protocol);
    // Skip addresses that no host can have: some data planes would reject the whole update.
    let ip = endpoint.address.parse::<IpAddr>().ok().filter(|ip| !ip.is_unspecified() && !ip.is_multicast())?;
    let endpoint_port = endpoint
        .ports
        .iter()
        .find(|candidate| candidate.name == port.name && Protocol::from_kubernetes(&candidate.protocol) == protocol)?;
    let address = SocketAddr::new(ip, parse_port(endpoint_port.port)?);
    let container = protocol.and_then(|protocol| facts.host.published.container(protocol, address, &facts.node_ips));
    Some(container.unwrap_or(address))
}

/// Returns the tiers that the `Cluster` and the `Local` policy try. A policy that is not in use has none.
pub(crate) fn policy_tiers(plan: &PortPlan, item: &ServiceItem) -> [&'static [Tier]; 2] {
    let uses_cluster = !plan.internal_local || plan.is_external();
    let uses_local = plan.internal_local || (plan.external_local && plan.is_external());
    [
        if uses_cluster { Tier::for_distribution(&item.traffic_distribution) } else { &[] },
        if uses_local { Tier::LOCAL } else { &[] },
    ]
}

/// Returns the endpoints of the first of `tiers` that has any.
fn select_backends(endpoints: &BTreeMap<SocketAddr, Eligibility>, tiers: &[Tier]) -> Vec<Backend> {
    let candidates = endpoints.iter().map(|(address, endpoint)| (*address, *endpoint));
    let mut backends: Vec<Backend> =
        select(candidates, tiers).map(|(address, endpoint)| Backend { address, weight: endpoint.weight }).collect();
    // These lists are numerous and long-lived, so spare capacity adds up.
    backends.shrink_to_fit();
    backends
}

fn draining_endpoints(plan: &PortPlan, endpoints: &BTreeMap<SocketAddr, Eligibility>) -> Vec<SocketAddr> {
    let chosen: BTreeSet<SocketAddr> = plan.cluster.iter().chain(&plan.local).map(|backend| backend.address).collect();
    let draining =
        endpoints.iter().filter(|(address, endpoint)| endpoint.keeps_connections && !chosen.contains(address));
    draining.map(|(address, _)| *address).collect()
}

/// Returns the number by which a list's `weights` are divided: their greatest common divisor.
///
/// It is 1 in a large Service with slow start, where each ramp would otherwise change the weights of all endpoints.
pub(crate) fn weight_divisor(service: &ServiceView, item: &ServiceItem, weights: impl Iterator<Item = u32>) -> u32 {
    if is_large(service) && slow_start_seconds(item).is_some() { 1 } else { weights.fold(0, gcd).max(1) }
}

fn gcd(mut a: u32, mut b: u32) -> u32 {
    while b != 0 {
        (a, b) = (b, a % b);
    }
    a
}

/// Returns the slow-start duration from the Service's annotation, if it is valid and non-zero.
pub(crate) fn slow_start_seconds(item: &ServiceItem) -> Option<u32> {
    let text = item.annotations.get(annotations::SLOW_START)?;
    annotations::parse_slow_start(text).filter(|seconds| *seconds > 0)
}

pub(crate) fn parse_addresses(texts: &[String], family: Family) -> Vec<IpAddr> {
    let mut addresses: Vec<IpAddr> = texts
        .iter()
        .filter_map(|text| text.parse().ok())
        .filter(|address| Family::from_ip(*address) == family)
        .collect();
    addresses.sort();
    addresses.dedup();
    addresses.shrink_to_fit();
    addresses
}

/// Parses external addresses and removes those that a Service may not claim: addresses in a Service range, which are
/// reserved for ClusterIPs, and the address and TCP port of a server.
fn claimable_addresses(
    texts: &[String],
    protocol: Protocol,
    port: u16,
    facts: &NodeFacts,
    family: Family,
) -> Vec<IpAddr> {
    let mut claimable = parse_addresses(texts, family);
    claimable.retain(|address| {
        let is_server = protocol == Protocol::Tcp && facts.servers.contains(&SocketAddr::new(*address, port));
        !is_server && !facts.service_cidrs.iter().any(|range| range.contains(address))
    });
    claimable
}

fn source_ranges(item: &ServiceItem, family: Family) -> Vec<IpNet> {
    let ranges = item.load_balancer_source_ranges.iter().filter_map(|text| text.trim().parse::<IpNet>().ok());
    let mut ranges: Vec<IpNet> =
        ranges.map(|net| net.trunc()).filter(|net| Family::from_ip(net.addr()) == family).collect();
    ranges.sort();
    ranges.dedup();
    ranges
}

pub(crate) fn node_port(item: &ServiceItem, port: &ServicePort) -> Option<u16> {
    parse_port(port.node_port).filter(|_| item.has_node_ports())
}

fn parse_port(port: i32) -> Option<u16> {
    u16::try_from(port).ok().filter(|port| *port != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn external_ips_cannot_claim_cluster_ip_or_server_port() {
        let facts = NodeFacts {
            service_cidrs: vec!["10.96.0.0/12".parse().unwrap()],
            servers: vec!["10.0.0.1:7400".parse().unwrap()],
            ..NodeFacts::default()
        };
        let claimed = ["10.96.0.10", "10.0.0.1", "192.0.2.1"].map(str::to_owned);
        let remaining = |protocol, port| {
            let claimable = claimable_addresses(&claimed, protocol, port, &facts, Family::V4);
            claimable.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(remaining(Protocol::Tcp, 7400), ["192.0.2.1"]);
        assert_eq!(
            remaining(Protocol::Tcp, 80),
            ["10.0.0.1", "192.0.2.1"],
            "other ports of a server's host can be claimed"
        );
        assert_eq!(remaining(Protocol::Udp, 7400), ["10.0.0.1", "192.0.2.1"]);
    }
}
