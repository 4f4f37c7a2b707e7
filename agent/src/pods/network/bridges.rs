//! Finds the container engines' bridges among the host's interfaces.

use super::engine_network::Engines;
use super::plan::Plan;
use crate::host::is_engine_bridge_name;
use crate::kernel::keeper::needs_no_escaping;
use crate::kernel::linux::RouteSocket;
use crate::kernel::linux::rtnetlink::requests;
use crate::kernel::network::Network;
use crate::kernel::snapshot::PROBE_PORT;
use crate::packet::Mac;
use fairlead_proto::model::pod_network::BRIDGE;
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::io;

/// The bridges of the engines' default networks, which are never internal.
const DEFAULT_BRIDGES: [&str; 2] = ["docker0", "podman0"];

/// The bridge of this node's pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Bridge {
    pub index: u32,
    pub name: String,
    pub mac: Mac,
    pub mtu: u32,
    /// Its addresses in the node's ranges.
    pub subnets: Vec<IpNet>,
    /// The interface indexes of its containers' ports.
    pub ports: Vec<u32>,
}

/// A bridge that leads to other containers than the pods.
pub(super) struct GuestBridge {
    pub index: u32,
    pub subnets: Vec<IpNet>,
    /// Whether its engine is known to let these containers reach outside networks.
    pub leads_outward: bool,
}

/// Returns the names of the bridge of the network that `fairlead network create` made, if there is any sign of it.
pub(super) fn engine_bridge_names(network: &Network, engines: &Engines) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    // The agent need not be allowed to ask the engine.
    if network.addresses.iter().any(|address| network.name(address.interface) == Some(BRIDGE)) {
        names.insert(BRIDGE.to_owned());
    }
    let reported = engines.network.iter().map(|known| known.bridge.clone());
    names.extend(reported.filter(|name| needs_no_escaping(name)));
    names
}

/// Returns the subnets of that network. They need not be the node's ranges any longer.
pub(super) fn engine_subnets(network: &Network, engines: &Engines) -> BTreeSet<IpNet> {
    let on_bridge = network.addresses.iter().filter(|address| network.name(address.interface) == Some(BRIDGE));
    let reported = engines.network.iter().flat_map(|known| known.subnets.iter().copied());
    on_bridge.map(|address| address.net).chain(reported).map(|net| net.trunc()).collect()
}

/// Returns the bridges of the engines' other networks, and those of other containers, such as `lxcbr0`.
pub(super) fn guest_bridges(plan: &Plan, network: &Network, engines: &Engines) -> Vec<GuestBridge> {
    let mut bridges = Vec::new();
    for (&index, interface) in &network.interfaces {
        if !interface.is_bridge || !pod_subnets(plan, network, index).is_empty() {
            continue;
        }
        let addresses = network.addresses.iter().filter(|address| address.interface == index);
        let subnets: Vec<IpNet> = addresses.map(|address| address.net.trunc()).collect();
        let is_listed = subnets.iter().any(|subnet| engines.outward_subnets.contains(subnet));
        let leads_outward = is_listed || DEFAULT_BRIDGES.contains(&interface.name.as_str());
        let is_engines = leads_outward || is_engine_bridge_name(&interface.name);
        let is_for_guests = is_engines || has_only_containers(network, index);
        if is_for_guests && !leads_to_other_hosts(plan, network, index) {
            bridges.push(GuestBridge { index, subnets, leads_outward });
        }
    }
    bridges
}

fn has_only_containers(network: &Network, bridge: u32) -> bool {
    let all_ports = network.interfaces.values().filter_map(|interface| interface.port);
    let mut ports = all_ports.filter(|port| port.bridge == bridge).peekable();
    ports.peek().is_some() && ports.all(|port| port.peer_namespace.is_some())
}

/// Where the host is itself a container, its uplink looks like a container's port.
fn leads_to_other_hosts(plan: &Plan, network: &Network, bridge: u32) -> bool {
    let has_gateway = network.routes.iter().any(|route| route.interface == bridge && !route.gateways.is_empty());
    let mut addresses = network.addresses.iter().filter(|address| address.interface == bridge);
    has_gateway || addresses.any(|address| plan.node_addresses.contains(&address.net.addr()))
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
    let ports = links.iter().filter(|(_, port)| port.master == index && port.name != PROBE_PORT);
    let ports = ports.map(|(port, _)| *port).collect();
    let subnets = pod_subnets(plan, network, index);
    Ok(Some(Bridge { index, name: link.name.clone(), mac, mtu: link.mtu, subnets, ports }))
}

/// Deletes the bridges in these subnets that no container uses, and podman's rules for them. Blocks.
///
/// podman deletes a bridge with its last container, but not if the agent's probe is attached to it. Call this once
/// podman's network has been removed.
///
/// # Errors
/// The interfaces cannot be read or changed.
pub fn remove_unused_bridges(subnets: &[IpNet]) -> io::Result<()> {
    let mut socket = RouteSocket::open()?;
    let addresses = socket.addresses()?;
    let links = socket.links()?;
    for (index, link) in links.iter().filter(|(_, link)| link.kind == "bridge") {
        let has_subnet = addresses.iter().any(|own| own.interface == *index && subnets.contains(&own.net.trunc()));
        let is_used = links.values().any(|port| port.master == *index && port.name != PROBE_PORT);
        if has_subnet && !is_used {
            socket.delete(&requests::delete_link(&link.name))?;
            subnets.iter().try_for_each(|subnet| super::netavark::remove_rules(*subnet)).map_err(io::Error::other)?;
        }
    }
    Ok(())
}
