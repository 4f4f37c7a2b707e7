//! The host's own interfaces, addresses and routes, and queries on them. Pure.

use crate::plan::Family;
use fairlead_proto::model::pod_network;
use ipnet::IpNet;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Name prefixes of the bridges that container engines and libvirt create. The host is the gateway of such a network.
const CONTAINER_BRIDGES: [&str; 6] = ["docker", "br-", "podman", "cni-podman", "virbr", pod_network::BRIDGE];

/// The host's network configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Network {
    /// Interfaces by index.
    pub interfaces: BTreeMap<u32, Interface>,
    /// Addresses that other hosts can use: not loopback or link-local.
    pub addresses: Vec<Address>,
    /// Routes of all tables, except the kernel's local and broadcast routes and those of IPVS mode and the pod network.
    pub routes: Vec<Route>,
    /// DNS servers that the host uses.
    pub resolvers: Vec<IpAddr>,
}

/// A network interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interface {
    /// Interface name.
    pub name: String,
    /// Whether the interface is a bridge.
    pub is_bridge: bool,
    /// Set if the interface is a port of a bridge.
    pub port: Option<BridgePort>,
}

/// An interface's role in a bridge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BridgePort {
    /// Index of the bridge.
    pub bridge: u32,
    /// The bridge may send a frame back out of the port that it came from.
    pub hairpin: bool,
    /// ID of the network namespace that holds the other end of a veth pair.
    pub peer_namespace: Option<u32>,
}

/// An address of an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Address {
    /// The address with its prefix length.
    pub net: IpNet,
    /// Index of the interface.
    pub interface: u32,
    /// False for IPv6 privacy addresses, and until duplicate address detection has succeeded.
    pub is_stable: bool,
}

/// A route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// Destination network.
    pub destination: IpNet,
    /// False for blackhole, unreachable, prohibit and throw routes.
    pub delivers: bool,
    /// Whether the route is in the main table.
    pub is_main: bool,
    /// Whether Fairlead added the route.
    pub is_ours: bool,
    /// Next hops.
    pub gateways: Vec<IpAddr>,
    /// Index of the outgoing interface; 0 if there is none, and in a multipath route.
    pub interface: u32,
    /// Preferred source address.
    pub source: Option<IpAddr>,
    /// The lower metric wins among routes to the same destination.
    pub metric: u32,
}

/// A policy routing rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RoutingRule {
    pub(crate) family: Family,
    /// The kernel tries the rules with lower numbers first.
    pub(crate) priority: u32,
    pub(crate) selector: RuleSelector,
    pub(crate) action: RuleAction,
}

/// The packets that a routing rule applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RuleSelector {
    /// Those from a network. Only other programs add such rules.
    Source(IpNet),
    /// Those with a packet mark, from any interface or from one. Only Fairlead's rules are of this kind.
    Mark { value: u32, mask: u32, interface: Option<String> },
    /// Those to a network. Only Fairlead's rules are of this kind.
    Destination(IpNet),
    /// Another program's rule that may apply to any destination, such as one for a packet mark.
    Other,
}

/// What a routing rule does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RuleAction {
    /// Uses a table.
    Lookup(u32),
    /// Uses a table, except for its default route.
    LookupWithoutDefault(u32),
    /// Continues at the rule with this priority.
    Goto(u32),
}

impl Interface {
    /// True for a bridge that a container engine created, judged by its name.
    #[must_use]
    pub fn is_container_bridge(&self) -> bool {
        self.is_bridge && CONTAINER_BRIDGES.iter().any(|prefix| self.name.starts_with(prefix))
    }
}

impl Network {
    /// Name of an interface.
    #[must_use]
    pub fn name(&self, interface: u32) -> Option<&str> {
        self.interfaces.get(&interface).map(|interface| interface.name.as_str())
    }

    /// The host's entry for one of its addresses.
    #[must_use]
    pub fn address(&self, ip: IpAddr) -> Option<&Address> {
        self.addresses.iter().find(|address| address.net.addr() == ip)
    }

    pub(crate) fn has_interface(&self, name: &str) -> bool {
        self.interfaces.values().any(|interface| interface.name == name)
    }

    /// The first stable address of an interface. One without a subnet comes last, because it is often a floating one.
    #[must_use]
    pub fn interface_address(&self, name: &str, family: Family) -> Option<IpAddr> {
        let is_wanted = |address: &&Address| {
            address.is_stable
                && Family::from_ip(address.net.addr()) == family
                && self.name(address.interface) == Some(name)
        };
        let wanted = self.addresses.iter().filter(is_wanted);
        let first = wanted.min_by_key(|address| address.net.prefix_len() == address.net.max_prefix_len());
        first.map(|address| address.net.addr())
    }

    /// The host's address in the smallest connected network that contains `ip`.
    #[must_use]
    pub fn connected(&self, ip: IpAddr) -> Option<&Address> {
        let containing = self.addresses.iter().filter(|address| address.net.contains(&ip));
        containing.max_by_key(|address| address.net.prefix_len())
    }

    /// The route of the main table that applies to all of `net`, ignoring Fairlead's own routes.
    #[must_use]
    pub fn route_to(&self, net: IpNet) -> Option<&Route> {
        let host_routes = self.routes.iter().filter(|route| route.is_main && !route.is_ours);
        let covering = host_routes.filter(|route| route.destination.contains(&net));
        // As in the kernel, the longest prefix wins, and then the lowest metric.
        covering.max_by_key(|route| (route.destination.prefix_len(), Reverse(route.metric)))
    }

    /// The interfaces through which a route leaves. Those of a multipath route follow from its gateways.
    pub(crate) fn interfaces_of(&self, route: &Route) -> Vec<u32> {
        if route.interface != 0 {
            return vec![route.interface];
        }
        route.gateways.iter().filter_map(|gateway| self.connected(*gateway)).map(|own| own.interface).collect()
    }

    /// True if an interface is a container engine's bridge.
    #[must_use]
    pub fn is_container_bridge(&self, interface: u32) -> bool {
        self.interfaces.get(&interface).is_some_and(Interface::is_container_bridge)
    }

    /// Stable addresses, except those of container bridges.
    pub fn external_addresses(&self) -> impl Iterator<Item = &Address> {
        self.addresses.iter().filter(|address| address.is_stable && !self.is_container_bridge(address.interface))
    }

    /// True if the host has addresses of this family on more than one interface or in more than one network, not counting
    /// container bridges.
    #[must_use]
    pub fn is_multihomed(&self, family: Family) -> bool {
        let mut interfaces = BTreeSet::new();
        let mut networks = BTreeSet::new();
        for address in self.external_addresses().filter(|address| Family::from_ip(address.net.addr()) == family) {
            interfaces.insert(address.interface);
            // An address without a subnet is often a floating one, which comes and goes.
            if address.net.prefix_len() < address.net.max_prefix_len() {
                networks.insert(address.net.trunc());
            }
        }
        interfaces.len() > 1 || networks.len() > 1
    }

    /// Every address of the node. The advertised ones come first, since the first of a family is the source address of the
    /// node's own connections. One that no interface has (the host is behind NAT) cannot be a source and comes last.
    #[must_use]
    pub fn node_addresses(&self, advertised: &[IpAddr]) -> Vec<IpAddr> {
        let mut ranked = BTreeSet::new();
        for address in self.addresses.iter().filter(|address| address.is_stable) {
            let ip = address.net.addr();
            let rank = if advertised.contains(&ip) {
                AddressRank::Advertised
            } else if self.is_container_bridge(address.interface) {
                AddressRank::ContainerBridge
            } else {
                AddressRank::Ordinary
            };
            ranked.insert((rank, ip));
        }
        for ip in advertised {
            ranked.insert((AddressRank::Unassigned, *ip));
        }

        // An address that has several ranks keeps its best one.
        let mut seen = BTreeSet::new();
        let mut addresses = Vec::new();
        for (_, ip) in ranked {
            if seen.insert(ip) {
                addresses.push(ip);
            }
        }
        addresses
    }
}

/// The order of [`Network::node_addresses`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AddressRank {
    /// Advertised, and on an interface.
    Advertised,
    Ordinary,
    ContainerBridge,
    /// Advertised, but on no interface.
    Unassigned,
}

/// The `nameserver` addresses in a resolv.conf.
#[must_use]
pub fn parse_resolvers(text: &str) -> Vec<IpAddr> {
    text.lines().filter_map(parse_nameserver_line).collect()
}

fn parse_nameserver_line(line: &str) -> Option<IpAddr> {
    let mut words = line.split_whitespace();
    if words.next()? != "nameserver" {
        return None;
    }
    // A zone (`%eth0`) or a comment may follow the address without a space.
    let address = words.next()?.split(['%', '#', ';']).next()?;
    address.parse().ok()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A host from pairs of interface name and address; interfaces are numbered from 1 and get their connected routes.
    pub fn host(addresses: &[(&str, &str)]) -> Network {
        let mut network = Network::default();
        for (interface, (name, net)) in (1..).zip(addresses) {
            let is_bridge = name.starts_with("docker") || name.starts_with("br");
            network.interfaces.insert(interface, Interface { name: (*name).to_owned(), is_bridge, port: None });
            let net: IpNet = net.parse().unwrap();
            network.addresses.push(Address { net, interface, is_stable: true });
            network.routes.push(Route { interface, ..route(&net.trunc().to_string(), None) });
        }
        network
    }

    pub fn route(destination: &str, gateway: Option<&str>) -> Route {
        Route {
            destination: destination.parse().unwrap(),
            delivers: true,
            is_main: true,
            is_ours: false,
            gateways: gateway.iter().map(|ip| ip.parse().unwrap()).collect(),
            interface: 1,
            source: None,
            metric: 0,
        }
    }

    pub fn ips(texts: &[&str]) -> Vec<IpAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn advertised_addresses_come_first_unless_unassigned() {
        let network = host(&[("docker0", "10.0.0.1/24"), ("pub", "198.51.100.2/24"), ("eth0", "203.0.113.9/24")]);
        assert_eq!(network.node_addresses(&ips(&["203.0.113.9"])), ips(&["203.0.113.9", "198.51.100.2", "10.0.0.1"]));
        assert_eq!(network.node_addresses(&ips(&["192.0.2.1"])).last(), ips(&["192.0.2.1"]).first());
    }

    #[test]
    fn container_bridge_does_not_count_as_multihomed() {
        assert!(!host(&[("eth0", "10.0.0.1/24"), ("docker0", "172.17.0.1/16")]).is_multihomed(Family::V4));
        let two = host(&[("eth0", "10.0.0.1/24"), ("br0", "198.51.100.2/24")]);
        assert_eq!(Family::ALL.map(|family| two.is_multihomed(family)), [true, false]);
    }

    #[test]
    fn second_network_on_one_interface_counts_as_multihomed() {
        let mut network = host(&[("eth0", "198.51.100.2/24")]);
        for (net, is_multihomed) in [("198.51.100.3/24", false), ("192.0.2.9/32", false), ("10.0.0.2/24", true)] {
            network.addresses.push(Address { net: net.parse().unwrap(), ..network.addresses[0] });
            assert_eq!(network.is_multihomed(Family::V4), is_multihomed, "{net}");
        }
    }

    #[test]
    fn parses_only_valid_nameserver_lines() {
        let text =
            "# nameserver 1.1.1.1\nnameserver 10.0.0.2 # office\r\n nameserver\tfe80::1%eth0\nnameserver x\nsearch a\n";
        assert_eq!(parse_resolvers(text), ips(&["10.0.0.2", "fe80::1"]));
    }

    proptest::proptest! {
        #[test]
        fn any_text_yields_at_most_one_resolver_per_line(text in "(nameserver|[ \t\n%#:.0-9a-f]|\\PC){0,80}") {
            proptest::prop_assert!(parse_resolvers(&text).len() <= text.lines().count());
        }
    }
}
