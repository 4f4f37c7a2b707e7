//! Sorts the host's interfaces, and the networks that are routed through them, by what they lead to. Pure.

use crate::host::local_networks::is_engine_bridge_name;
use crate::host::topology::probe::{Probe, ReturnPaths};
use crate::kernel::network::{Address, Interface, Network, Route};
use crate::kernel::snapshot::{Link, is_link_local};
use crate::plan::{Family, Topology};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Each network behind the host needs rules. With more in a family, no client of that family is masqueraded.
const MAX_NETWORKS_BEHIND: usize = 256;
/// The limits on the probes of one family.
const MAX_PROBED_INTERFACES: usize = 16;
const MAX_PROBED_HOSTS: usize = 3;
/// Kinds of interfaces that lead to one container or virtual machine, or nowhere.
const GUEST_PORT_KINDS: [&str; 3] = ["veth", "tun", "dummy"];

/// One reading of the host's network.
pub(super) struct Survey<'a> {
    network: &'a Network,
    links: &'a BTreeMap<u32, Link>,
    pod_interfaces: &'a BTreeSet<u32>,
    /// The preferred route to each destination.
    routes: BTreeMap<IpNet, &'a Route>,
    /// The prefix lengths in `routes`.
    lengths: BTreeSet<u8>,
    /// The interfaces that have one of the node's advertised addresses, or lead to another node.
    cluster_interfaces: BTreeSet<u32>,
    /// The families in which `br_netfilter` is on for all bridges.
    pub(super) bridge_netfilter: Vec<Family>,
}

impl<'a> Survey<'a> {
    pub(super) fn new(
        network: &'a Network,
        links: &'a BTreeMap<u32, Link>,
        advertised: &[IpAddr],
        peers: &BTreeSet<IpAddr>,
        pod_interfaces: &'a BTreeSet<u32>,
    ) -> Self {
        let routes = preferred_routes(network);
        let lengths = routes.keys().map(IpNet::prefix_len).collect();
        let mut survey = Self {
            network,
            links,
            pod_interfaces,
            routes,
            lengths,
            cluster_interfaces: BTreeSet::new(),
            bridge_netfilter: Vec::new(),
        };

        let mut interfaces: BTreeSet<u32> =
            advertised.iter().filter_map(|ip| network.address(*ip)).map(|own| own.interface).collect();
        // Every host may have the same address on a private bridge, so an address that this host has too says nothing.
        for peer in peers.iter().filter(|ip| network.address(**ip).is_none()) {
            interfaces.extend(survey.interfaces_towards(*peer));
        }
        survey.cluster_interfaces = interfaces;
        survey
    }

    /// Returns the guests' networks and those behind the host.
    pub(super) fn topology(&self, return_paths: &ReturnPaths) -> Topology {
        let mut topology = Topology::default();
        let on_guest_bridges = self.network.addresses.iter().filter(|own| self.is_guest_bridge(own.interface));
        let guests: BTreeSet<IpNet> = on_guest_bridges.map(|own| own.net.trunc()).collect();
        topology.guests = guests.into_iter().collect();
        for family in Family::ALL {
            if let Some(networks) = self.networks_behind(family, return_paths) {
                topology.behind.insert(family, networks);
            }
        }
        topology
    }

    /// Returns the subnets behind the host whose machines answer each other directly. A bridge of the host is left
    /// out, because `br_netfilter` translates such replies.
    pub(super) fn shared_links(&self, family: Family, return_paths: &ReturnPaths) -> BTreeSet<IpNet> {
        let mut subnets = BTreeSet::new();
        for own in self.addresses(family) {
            let is_ethernet = self.links.get(&own.interface).is_some_and(|link| link.uses_arp && link.kind != "bridge");
            let is_subnet = own.net.prefix_len() < own.net.max_prefix_len();
            if is_ethernet && is_subnet && self.is_behind(own.interface, family, return_paths) {
                subnets.insert(own.net.trunc());
            }
        }
        subnets
    }

    /// Returns the probes for the interfaces that the routes do not explain. They go to some of the `peers`, or to the
    /// gateways if there are none.
    pub(super) fn probes(&self, family: Family, peers: &BTreeSet<IpAddr>) -> Vec<Probe> {
        let of_family = |ip: &IpAddr| Family::from_ip(*ip) == family && !is_link_local(*ip);
        let mut candidates: BTreeSet<IpAddr> = peers.iter().copied().filter(of_family).collect();
        if candidates.is_empty() {
            candidates = self.routes.values().flat_map(|route| &route.gateways).copied().filter(of_family).collect();
        }
        let with_device = |ip: IpAddr| {
            let interface = *self.interfaces_towards(ip).first()?;
            let is_usable = self.cluster_interfaces.contains(&interface) && self.network.address(ip).is_none();
            Some((ip, self.network.name(interface).filter(|_| is_usable)?))
        };
        let targets: Vec<(IpAddr, &str)> =
            candidates.into_iter().filter_map(with_device).take(MAX_PROBED_HOSTS).collect();

        let routed: BTreeSet<u32> = self.routes.values().flat_map(|route| self.network.interfaces_of(route)).collect();
        let sources = routed.into_iter().filter_map(|interface| self.probe_source(interface, family));
        let mut probes = Vec::new();
        for source in sources.take(MAX_PROBED_INTERFACES) {
            // No other host has a way of its own to this host's guests, so their replies may also come through a tunnel.
            let accepts_any_device = self.is_guest_bridge(source.interface);
            for (target, name) in &targets {
                let device = (!accepts_any_device).then(|| (*name).to_owned());
                probes.push(Probe { source: source.net.addr(), target: *target, device });
            }
        }
        probes
    }

    fn addresses(&self, family: Family) -> impl Iterator<Item = &'a Address> + use<'a> {
        self.network.addresses.iter().filter(move |own| Family::from_ip(own.net.addr()) == family)
    }

    fn kind(&self, interface: u32) -> Option<&str> {
        self.links.get(&interface).map(|link| link.kind.as_str())
    }

    /// Returns the interfaces of the most specific route to `ip`.
    fn interfaces_towards(&self, ip: IpAddr) -> Vec<u32> {
        let mut covering = self.lengths.iter().rev().filter_map(|length| IpNet::new(ip, *length).ok());
        let route = covering.find_map(|net| self.routes.get(&net.trunc()));
        route.map(|route| self.network.interfaces_of(route)).unwrap_or_default()
    }

    /// Whether a default route of any table and family uses the interface.
    fn is_uplink(&self, interface: u32) -> bool {
        let mut defaults = self.network.routes.iter().filter(|route| route.destination.prefix_len() == 0);
        defaults.any(|route| self.network.interfaces_of(route).contains(&interface))
    }

    /// Whether an interface is a bridge that leads only to this host's containers and virtual machines.
    fn is_guest_bridge(&self, interface: u32) -> bool {
        let interfaces = &self.network.interfaces;
        let mut ports = interfaces.iter().filter(|(_, other)| other.port.is_some_and(|port| port.bridge == interface));
        // The uplink of a host that is itself a container looks like a guest's port, so the routes count too.
        interfaces.get(&interface).is_some_and(|own| own.is_bridge)
            && !self.cluster_interfaces.contains(&interface)
            // A port of unknown kind has just been removed, as happens whenever a container ends.
            && ports.all(|(port, _)| self.kind(*port).is_none_or(|kind| GUEST_PORT_KINDS.contains(&kind)))
            && !self.is_uplink(interface)
    }

    /// Whether an address is the gateway of containers. An engine or a pod network takes care of their replies.
    fn leads_to_pods(&self, own: &Address) -> bool {
        let has_endpoints = self.pod_interfaces.contains(&own.interface);
        if self.kind(own.interface) == Some("veth") {
            // A pod that has a link of its own needs no subnet on it.
            return has_endpoints || own.net.prefix_len() == own.net.max_prefix_len();
        }
        let is_engine_bridge = self.network.name(own.interface).is_some_and(is_engine_bridge_name);
        (has_endpoints || is_engine_bridge) && self.is_guest_bridge(own.interface)
    }

    /// Returns the address from which an interface is probed, or `None` if it is not.
    fn probe_source(&self, interface: u32, family: Family) -> Option<&'a Address> {
        if self.cluster_interfaces.contains(&interface) {
            return None;
        }
        let own = self.addresses(family).find(|own| own.interface == interface && own.is_stable)?;
        (!self.leads_to_pods(own)).then_some(own)
    }

    /// Whether an interface is a bridge with an uplink and guests, whose frames pass the host's rules. The guests get
    /// their replies without masquerading, and no rule can tell them from the other machines of their network.
    fn translates_for_guests(&self, interface: u32, family: Family) -> bool {
        let interfaces = self.network.interfaces.iter();
        let is_port = |other: &Interface| other.port.is_some_and(|port| port.bridge == interface);
        let ports: Vec<u32> = interfaces.filter(|(_, other)| is_port(other)).map(|(index, _)| *index).collect();
        let has_guest = ports.iter().any(|port| matches!(self.kind(*port), Some("veth" | "tun")));
        let position = usize::from(family == Family::V6);
        let has_own_option = self.links.get(&interface).is_some_and(|link| link.calls_netfilter[position]);
        ports.len() > 1 && has_guest && (has_own_option || self.bridge_netfilter.contains(&family))
    }

    /// Whether the networks of an interface are behind the host. Unless a probe says otherwise, all are that lead
    /// neither to the cluster nor to a default gateway, so that their clients keep their addresses.
    fn is_behind(&self, interface: u32, family: Family, return_paths: &ReturnPaths) -> bool {
        if self.cluster_interfaces.contains(&interface) {
            return self.translates_for_guests(interface, family);
        }
        let measured = self.probe_source(interface, family).and_then(|own| return_paths.get(&own.net.addr()));
        measured.copied().unwrap_or_else(|| !self.is_uplink(interface))
    }

    /// Returns the networks behind the host, or `None` if rules cannot or need not tell them from the others.
    fn networks_behind(&self, family: Family, return_paths: &ReturnPaths) -> Option<Vec<IpNet>> {
        let mut by_interface = BTreeMap::new();
        let mut behind = Vec::new();
        let mut others = Vec::new();
        for (net, route) in self.routes.iter().filter(|(net, _)| Family::from_ip(net.addr()) == family) {
            let interfaces = self.network.interfaces_of(route);
            let is_behind = |interface: &u32| {
                *by_interface.entry(*interface).or_insert_with(|| self.is_behind(*interface, family, return_paths))
            };
            if !interfaces.is_empty() && interfaces.iter().all(is_behind) {
                behind.push(*net);
            } else {
                others.push(*net);
            }
        }
        if others.is_empty() || behind.len() > MAX_NETWORKS_BEHIND {
            return None;
        }
        let mut parts = Vec::new();
        for net in behind {
            subtract(net, &others, &mut parts);
        }
        let networks = IpNet::aggregate(&parts);
        (networks.len() <= MAX_NETWORKS_BEHIND).then_some(networks)
    }
}

/// Returns the host's own unicast routes by destination. Of other tables than the main one, a default route is left out,
/// because it applies only to some packets.
fn preferred_routes(network: &Network) -> BTreeMap<IpNet, &Route> {
    let rank = |route: &Route| (!route.is_main, route.metric);
    let mut routes: BTreeMap<IpNet, &Route> = BTreeMap::new();
    for route in network.routes.iter().filter(|route| route.delivers && !route.is_ours) {
        let first = route.destination.addr();
        let is_policy_default = !route.is_main && route.destination.prefix_len() == 0;
        if is_policy_default || first.is_multicast() || is_link_local(first) {
            continue;
        }
        let best = routes.entry(route.destination).or_insert(route);
        if rank(route) < rank(best) {
            *best = route;
        }
    }
    routes
}

/// Appends to `parts` what remains of `net` without those `holes` that lie within it.
fn subtract(net: IpNet, holes: &[IpNet], parts: &mut Vec<IpNet>) {
    let within: Vec<IpNet> = holes.iter().copied().filter(|hole| net.contains(hole)).collect();
    if within.is_empty() {
        parts.push(net);
    } else if !within.contains(&net) {
        for half in net.subnets(net.prefix_len() + 1).into_iter().flatten() {
            subtract(half, &within, parts);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::network::tests::{host, ips, route};
    use crate::kernel::network::{BridgePort, Interface};

    const PEER: &str = "10.0.0.12";

    /// A node on the LAN with a second interface, which has the index 2 and the address 10.8.0.1/24.
    struct Node {
        network: Network,
        links: BTreeMap<u32, Link>,
        peers: BTreeSet<IpAddr>,
        pod_interfaces: BTreeSet<u32>,
    }

    impl Node {
        fn new(name: &str, kind: &str) -> Self {
            let mut network = host(&[("eth0", "10.0.0.11/24"), (name, "10.8.0.1/24")]);
            network.routes.push(route("0.0.0.0/0", Some("10.0.0.1")));
            let links = BTreeMap::from([(1, Link::default()), (2, Link { kind: kind.into(), ..Link::default() })]);
            Self { network, links, peers: ips(&[PEER]).into_iter().collect(), pod_interfaces: BTreeSet::new() }
        }

        fn with_port(mut self, kind: &str) -> Self {
            let port = Some(BridgePort { bridge: 2, hairpin: false, peer_namespace: None });
            self.network.interfaces.insert(3, Interface { name: "port".into(), is_bridge: false, port });
            self.links.insert(3, Link { kind: kind.into(), ..Link::default() });
            self
        }

        fn survey(&self) -> Survey<'_> {
            Survey::new(&self.network, &self.links, &ips(&["10.0.0.11"]), &self.peers, &self.pod_interfaces)
        }

        fn probes(&self) -> Vec<Probe> {
            self.survey().probes(Family::V4, &self.peers)
        }

        fn is_behind(&self, ip: &str, measured: Option<bool>) -> bool {
            let return_paths = measured.map(|returns| ("10.8.0.1".parse().unwrap(), returns)).into_iter().collect();
            let ip: IpAddr = ip.parse().unwrap();
            self.survey().topology(&return_paths).behind[&Family::V4].iter().any(|net| net.contains(&ip))
        }

        fn has_guests(&self) -> bool {
            !self.survey().topology(&ReturnPaths::new()).guests.is_empty()
        }
    }

    #[test]
    fn vpn_is_behind_the_host_unless_measured_otherwise() {
        let mut node = Node::new("wg0", "wireguard");
        node.network.routes.push(Route { interface: 2, ..route("10.0.0.0/8", None) });
        let probe =
            Probe { source: "10.8.0.1".parse().unwrap(), target: PEER.parse().unwrap(), device: Some("eth0".into()) };
        assert_eq!(node.probes(), [probe]);
        for (measured, expected) in [(None, true), (Some(true), true), (Some(false), false)] {
            assert_eq!(node.is_behind("10.8.0.2", measured), expected);
            assert_eq!(node.is_behind("10.0.1.2", measured), expected);
            assert!(!node.is_behind("10.0.0.50", measured) && !node.is_behind("203.0.113.5", measured));
        }
    }

    #[test]
    fn uplink_is_behind_the_host_only_if_measured() {
        let mut node = Node::new("wan", "");
        node.network.routes.last_mut().unwrap().interface = 2;
        assert!(!node.is_behind("203.0.113.5", None));
        assert!(node.is_behind("203.0.113.5", Some(true)) && !node.is_behind(PEER, Some(true)));
    }

    #[test]
    fn network_with_another_node_is_never_behind_the_host() {
        let mut node = Node::new("eth1", "");
        node.peers.extend(ips(&["10.8.0.12"]));
        assert!(node.probes().is_empty() && !node.is_behind("10.8.0.2", Some(true)));
    }

    #[test]
    fn pods_are_not_probed() {
        assert!(Node::new("docker0", "bridge").probes().is_empty());
        let mut node = Node::new("br0", "bridge");
        assert_eq!(node.probes()[0].device, None);
        node.pod_interfaces.insert(2);
        assert!(node.probes().is_empty() && node.is_behind("10.8.0.2", Some(false)));
    }

    #[test]
    fn only_a_bridge_without_an_uplink_has_guests() {
        for (port_kind, expected) in [("veth", true), ("tun", true), ("", false), ("vxlan", false)] {
            assert_eq!(Node::new("br0", "bridge").with_port(port_kind).has_guests(), expected, "{port_kind}");
        }
        assert!(!Node::new("eth1", "veth").has_guests());
        let mut node = Node::new("br0", "bridge").with_port("veth");
        node.peers.extend(ips(&["10.8.0.1"]));
        assert!(node.has_guests(), "another node may have the same address on its own bridge");
        node.peers.extend(ips(&["10.8.0.12"]));
        assert!(!node.has_guests());
    }
}
