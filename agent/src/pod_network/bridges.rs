//! Finds the container engines' bridges among the host's interfaces.

use super::plan::Plan;
use crate::kernel::linux::RouteSocket;
use crate::kernel::network::Network;
use crate::packet::Mac;
use fairlead_proto::model::pod_network::BRIDGE;
use ipnet::IpNet;
use std::io;

/// Docker names the bridge of a network `br-` and this many digits of the network's ID.
const DOCKER_ID_DIGITS: usize = 12;

/// The bridge of this node's pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Bridge {
    pub index: u32,
    pub name: String,
    pub mac: Mac,
    pub mtu: u32,
    /// Its addresses in the node's ranges.
    pub subnets: Vec<IpNet>,
    /// The interface indexes of its ports.
    pub ports: Vec<u32>,
}

/// Returns the subnets of the engine's network that `fairlead network create` made. They need not be the node's ranges
/// any longer.
pub(super) fn engine_subnets(network: &Network) -> impl Iterator<Item = IpNet> {
    let on_bridge = network.addresses.iter().filter(|address| network.name(address.interface) == Some(BRIDGE));
    on_bridge.map(|address| address.net.trunc())
}

pub(super) fn has_engine_network(network: &Network) -> bool {
    engine_subnets(network).next().is_some()
}

/// Returns the indexes of the bridges of the engines' other networks.
pub(super) fn other_engine_bridges(plan: &Plan, network: &Network) -> Vec<u32> {
    let mut bridges = Vec::new();
    for (&index, interface) in &network.interfaces {
        let belongs_to_engine = interface.is_bridge && network.name(index).is_some_and(is_engine_bridge_name);
        if belongs_to_engine && pod_subnets(plan, network, index).is_empty() {
            bridges.push(index);
        }
    }
    bridges
}

/// Returns whether Docker or podman would choose this name.
fn is_engine_bridge_name(name: &str) -> bool {
    let is_docker_id = |id: &str| id.len() == DOCKER_ID_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    name == "docker0" || name.starts_with("podman") || name.strip_prefix("br-").is_some_and(is_docker_id)
}

/// Returns the addresses of an interface that lie in the node's ranges.
fn pod_subnets(plan: &Plan, network: &Network, interface: u32) -> Vec<IpNet> {
    let addresses = network.addresses.iter().filter(|address| address.interface == interface);
    addresses.map(|address| address.net).filter(|net| is_in_own_range(plan, *net)).collect()
}

fn is_in_own_range(plan: &Plan, address: IpNet) -> bool {
    plan.cidrs.iter().any(|own| own.contains(&address.addr()))
}

/// Returns the bridge that has an address in one of the node's ranges, whatever its name. Blocks.
pub(super) fn find_pod_bridge(plan: &Plan, network: &Network) -> io::Result<Option<Bridge>> {
    let is_bridge = |index: &u32| network.interfaces.get(index).is_some_and(|interface| interface.is_bridge);
    let in_range = network.addresses.iter().filter(|address| is_in_own_range(plan, address.net));
    let Some(index) = in_range.map(|address| address.interface).find(is_bridge) else { return Ok(None) };

    // The engine may have deleted the bridge since `network` was read.
    let links = RouteSocket::open()?.links()?;
    let Some(link) = links.get(&index) else { return Ok(None) };
    let Some(mac) = link.mac else { return Ok(None) };
    let ports = links.iter().filter(|(_, port)| port.master == index).map(|(port, _)| *port).collect();
    let subnets = pod_subnets(plan, network, index);
    Ok(Some(Bridge { index, name: link.name.clone(), mac, mtu: link.mtu, subnets, ports }))
}
