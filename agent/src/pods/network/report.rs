//! Describes this host to the servers, which choose the pod ranges and pass on what other nodes need to reach it.

use super::engine_network::Engines;
use super::{Options, bridges};
use crate::kernel::linux::{RouteSocket, sysctl};
use crate::kernel::network::Network;
use crate::kernel::snapshot::Link;
use fairlead_proto::model::pod_network::normalize;
use fairlead_proto::v1::PodNetworkReport;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

/// A route with a prefix this short is a default route in effect.
pub(super) const DEFAULT_ROUTE_PREFIX: u8 = 3;

/// Returns the report. `public_key` is empty unless the node uses WireGuard. Blocks.
pub(super) fn describe_host(
    options: &Options,
    network: &Network,
    engines: &Engines,
    node_ips: &[IpAddr],
    public_key: Vec<u8>,
) -> io::Result<PodNetworkReport> {
    let links = RouteSocket::open()?.links()?;
    // A kernel that was started without IPv6 has no such setting.
    let has_ipv6 = sysctl::read("ipv6/conf/default/disable_ipv6") == Some(0);
    // `normalize` drops what is invalid, and cuts the lists to the limits of a report.
    Ok(normalize(&PodNetworkReport {
        subnets: direct_subnets(network, &links, node_ips).iter().map(IpNet::to_string).collect(),
        networks: networks_in_use(network, &bridges::engine_bridge_names(network, engines))
            .iter()
            .map(IpNet::to_string)
            .collect(),
        bridge_cidrs: bridges::engine_subnets(network, engines).iter().map(IpNet::to_string).collect(),
        // 0 means unknown. Nodes ignore it when they choose the network's MTU.
        mtu: link_mtu(network, &links, node_ips).unwrap_or(0),
        public_key,
        endpoint: options.wireguard_endpoint.map(|endpoint| endpoint.to_string()).unwrap_or_default(),
        keepalive_seconds: options.wireguard_keepalive_seconds.into(),
        ipv6_disabled: !has_ipv6,
    }))
}

/// Returns each of the node's addresses with the prefix length within which other nodes can route to it directly.
fn direct_subnets(network: &Network, links: &BTreeMap<u32, Link>, node_ips: &[IpAddr]) -> Vec<IpNet> {
    let is_ethernet = |interface| links.get(&interface).is_some_and(|link| link.mac.is_some());
    let subnet = |ip: &IpAddr| match network.address(*ip) {
        Some(own) if is_ethernet(own.interface) => own.net,
        // Another tunnel, such as a VPN, takes no packets for a gateway, so the address stands alone.
        _ => IpNet::from(*ip),
    };
    node_ips.iter().map(subnet).collect()
}

/// Returns the networks that the host has routes to, which a pod range must not overlap.
fn networks_in_use(network: &Network, pod_bridges: &BTreeSet<String>) -> Vec<IpNet> {
    let mut networks = Vec::new();
    for route in network.routes.iter().filter(|route| route.delivers) {
        let is_for_pods_or_services =
            route.is_ours || network.name(route.interface).is_some_and(|name| pod_bridges.contains(name));
        let is_default = route.destination.prefix_len() <= DEFAULT_ROUTE_PREFIX;
        // Single hosts come and go, as with a VPN's peers.
        let is_single_host = route.destination.prefix_len() == route.destination.max_prefix_len();
        if !is_for_pods_or_services && !is_default && !is_single_host {
            networks.push(route.destination);
        }
    }
    networks
}

/// Returns the MTU of the first interface that has one of the node's addresses.
fn link_mtu(network: &Network, links: &BTreeMap<u32, Link>, node_ips: &[IpAddr]) -> Option<u32> {
    let link = node_ips.iter().find_map(|ip| links.get(&network.address(*ip)?.interface))?;
    Some(link.mtu)
}
