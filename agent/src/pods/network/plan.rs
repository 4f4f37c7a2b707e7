//! Derives the tunnel, routes and peers of this node from the nodes in its view. Pure.
//!
//! Invariant: two nodes choose the same transport towards each other, because both decide from the same two reports.

use crate::packet::Mac;
use crate::plan::Family;
use fairlead_proto::model::pod_network::{
    VXLAN_DEVICE, VXLAN_PORT, WIREGUARD_DEVICE, WIREGUARD_PORT, can_use, of_item, parse_cidrs,
};
use fairlead_proto::v1::{NodeItem, NodeNetwork, PodNetworkReport, PodTransport};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// The bytes that WireGuard adds over IPv6, which is more than any other transport does.
const MAX_OVERHEAD: u32 = 80;
/// The bytes that VXLAN adds: the outer IP header, and 30 for the UDP, VXLAN and inner Ethernet headers.
const VXLAN_IPV4_OVERHEAD: u32 = 50;
const VXLAN_IPV6_OVERHEAD: u32 = 70;
const ETHERNET_MTU: u32 = 1_500;
/// The kernel turns IPv6 off on a device with a lower MTU.
pub(super) const MIN_IPV6_MTU: u32 = 1_280;
/// The same least size for IPv4's packets, plus the overhead.
const MIN_MTU: u32 = 576 + MAX_OVERHEAD;

/// A WireGuard key.
pub(super) type Key = [u8; 32];

/// What the view says about the network.
pub(super) enum Intent {
    /// No node is in the network.
    Off,
    /// The network is on, but this node is not in it yet, or its Node was deleted. Nothing is changed.
    Unknown,
    /// This node has no range. `encrypted` has the network's ranges if it uses WireGuard.
    Excluded {
        reason: String,
        encrypted: Vec<IpNet>,
    },
    On(Box<Plan>),
}

/// The device that carries the traffic that is not routed directly. It has the first address of each of the node's ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tunnel {
    /// `local` is the node's first address, which the outer packets come from.
    Vxlan {
        local: IpAddr,
        mac: Mac,
    },
    WireGuard,
}

/// How a range of another node is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Via {
    /// The node's address, in a subnet of this host.
    Direct(IpAddr),
    /// A made-up gateway on the VXLAN device, with a permanent neighbour entry.
    Vxlan(IpAddr),
    WireGuard,
}

/// A peer of the WireGuard device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct WireGuardPeer {
    /// Where it may be reached, best first. Empty for a node behind NAT, which has to send first.
    pub endpoints: Vec<SocketAddr>,
    /// The ranges that are sent to the peer, and that its packets may come from.
    pub allowed: BTreeSet<IpNet>,
    /// The interval of the packets that keep this node's NAT mapping open, or 0.
    pub keepalive_seconds: u16,
}

/// Another node that has a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Peer {
    /// Its address outside the pod network.
    pub address: Option<IpAddr>,
    /// Whether another machine may answer at that address: a NAT device, or a node that has replaced this one.
    pub has_ambiguous_address: bool,
    /// Its ranges in the families that this host can use.
    pub cidrs: Vec<IpNet>,
    /// The networks of its own interfaces.
    pub subnets: Vec<IpNet>,
    /// The MTU between the two hosts.
    pub path_mtu: u32,
}

/// The desired state of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    /// The ranges of the whole network.
    pub cluster_cidrs: Vec<IpNet>,
    /// This node's ranges.
    pub cidrs: Vec<IpNet>,
    pub tunnel: Tunnel,
    /// The MTU between this host and others, unless theirs is lower.
    pub path_mtu: u32,
    /// The MTU of this node's interface, or 0.
    pub link_mtu: u32,
    /// The other nodes by name.
    pub peers: BTreeMap<String, Peer>,
    /// A range of a peer is missing if the peer has no usable address or key.
    pub routes: BTreeMap<IpNet, Via>,
    /// The MAC address behind each made-up gateway of [`Via::Vxlan`].
    pub neighbours: BTreeMap<IpAddr, Mac>,
    /// The VXLAN device's forwarding database.
    pub remotes: BTreeMap<Mac, IpAddr>,
    pub wireguard_peers: BTreeMap<Key, WireGuardPeer>,
    /// All addresses of all nodes.
    pub node_addresses: BTreeSet<IpAddr>,
    /// Whether a node's packets may come from an address that the cluster does not know.
    pub has_nat: bool,
}

/// What a node has reported about its host, with the addresses parsed.
struct Host {
    report: PodNetworkReport,
    /// The node's addresses, each with the prefix length of its Ethernet subnet.
    subnets: Vec<IpNet>,
}

impl Tunnel {
    pub fn device(self) -> &'static str {
        match self {
            Self::Vxlan { .. } => VXLAN_DEVICE,
            Self::WireGuard => WIREGUARD_DEVICE,
        }
    }

    /// Returns the UDP port of the outer packets.
    pub fn port(self) -> u16 {
        match self {
            Self::Vxlan { .. } => VXLAN_PORT,
            Self::WireGuard => WIREGUARD_PORT,
        }
    }
}

/// Returns whether a node's agent has `--wireguard-keepalive` or `--wireguard-endpoint`.
pub(crate) fn reports_nat(report: &PodNetworkReport) -> bool {
    report.keepalive_seconds > 0 || !report.endpoint.is_empty()
}

impl Host {
    fn of(member: &NodeNetwork) -> Self {
        let report = member.report.clone().unwrap_or_default();
        let subnets = parse_cidrs(&report.subnets);
        Self { report, subnets }
    }

    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.subnets.iter().map(IpNet::addr)
    }

    /// Returns the first address in a family that `other` has too.
    fn address_reachable_from(&self, other: &Self) -> Option<IpAddr> {
        self.addresses().find(|ip| other.addresses().any(|theirs| is_same_family(*ip, theirs)))
    }

    /// Returns the first address of `family` that is in one subnet with an address of `other`.
    fn address_adjacent_to(&self, other: &Self, family: Family) -> Option<IpAddr> {
        for subnet in &self.subnets {
            // The prefix lengths may differ. Both nodes must see each other as neighbours, or only one of them would
            // route directly.
            let is_mutual = |theirs: &IpNet| theirs.contains(&subnet.addr()) && subnet.contains(&theirs.addr());
            if Family::from_ip(subnet.addr()) == family && other.subnets.iter().any(is_mutual) {
                return Some(subnet.addr());
            }
        }
        None
    }

    fn is_behind_nat(&self) -> bool {
        reports_nat(&self.report)
    }

    /// Returns where `other` may send WireGuard's packets for this host, best first.
    fn wireguard_endpoints(&self, other: &Self) -> Vec<SocketAddr> {
        // The text is empty unless a port is forwarded to the host.
        let mut endpoints = Vec::from_iter(self.report.endpoint.parse().ok());
        // Two hosts behind the same NAT device reach each other only directly. Nothing tells whether it is the same.
        let is_adjacent = Family::ALL.into_iter().any(|family| self.address_adjacent_to(other, family).is_some());
        if !self.is_behind_nat() || other.is_behind_nat() || is_adjacent {
            endpoints.extend(self.address_reachable_from(other).map(|ip| SocketAddr::new(ip, WIREGUARD_PORT)));
        }
        endpoints
    }
}

impl Plan {
    /// Returns the bytes that the tunnel adds to a packet.
    pub fn overhead(&self) -> u32 {
        match self.tunnel {
            Tunnel::Vxlan { local: IpAddr::V4(_), .. } => VXLAN_IPV4_OVERHEAD,
            Tunnel::Vxlan { local: IpAddr::V6(_), .. } => VXLAN_IPV6_OVERHEAD,
            // One device serves peers of both families.
            Tunnel::WireGuard => MAX_OVERHEAD,
        }
    }

    /// Returns the MTU of the tunnel device.
    pub fn tunnel_mtu(&self) -> u32 {
        self.at_least_minimum(self.path_mtu - self.overhead())
    }

    /// An engine cannot change a network's MTU later, so this one fits every transport.
    pub fn container_mtu(&self) -> u32 {
        self.at_least_minimum(self.path_mtu - MAX_OVERHEAD)
    }

    /// Raises the MTU of a device to what this node's families need. The outer packets are then fragmented.
    fn at_least_minimum(&self, mtu: u32) -> u32 {
        if self.has_ipv6() { mtu.max(MIN_IPV6_MTU) } else { mtu }
    }

    pub fn has_ipv6(&self) -> bool {
        self.cidrs.iter().any(|cidr| cidr.addr().is_ipv6())
    }

    /// Returns the size of the largest packet that reaches a range of `peer` in one piece.
    pub fn largest_packet(&self, peer: &Peer, range: &IpNet) -> u32 {
        let is_direct = matches!(self.routes.get(range), Some(Via::Direct(_)));
        if is_direct { peer.path_mtu } else { peer.path_mtu - self.overhead() }
    }

    /// Returns the MTU of each route that needs a lower one than its device has.
    pub fn route_mtus(&self) -> BTreeMap<IpNet, u32> {
        let mut mtus = BTreeMap::new();
        for peer in self.peers.values() {
            for range in &peer.cidrs {
                let minimum = if range.addr().is_ipv6() { MIN_IPV6_MTU } else { 0 };
                let mtu = self.largest_packet(peer, range).max(minimum);
                let is_direct = matches!(self.routes.get(range), Some(Via::Direct(_)));
                if mtu < if is_direct { self.path_mtu } else { self.tunnel_mtu() } {
                    mtus.insert(*range, mtu);
                }
            }
        }
        mtus
    }

    pub fn has_tunnel_routes(&self) -> bool {
        self.routes.values().any(|via| !matches!(via, Via::Direct(_)))
    }

    pub fn has_direct_routes(&self) -> bool {
        self.routes.values().any(|via| matches!(via, Via::Direct(_)))
    }

    /// Describes how a packet to `address` travels, if that is an address of the network.
    pub fn describe_route(&self, address: IpAddr) -> Option<String> {
        if let Some(cidr) = range_containing(&self.cidrs, address) {
            return Some(format!("{address} is in this node's pod range {cidr}"));
        }
        for (name, peer) in &self.peers {
            let Some(cidr) = range_containing(&peer.cidrs, address) else {
                continue;
            };
            let way = match self.routes.get(&cidr) {
                Some(Via::Direct(gateway)) => format!("a direct route via {gateway}"),
                Some(Via::Vxlan(_)) => format!("VXLAN ({VXLAN_DEVICE})"),
                Some(Via::WireGuard) => format!("WireGuard ({WIREGUARD_DEVICE})"),
                None => return Some(format!("{address} is on node {name}, to which this node has no route")),
            };
            return Some(format!("{address} is on node {name} ({cidr}), reached by {way}"));
        }
        if range_containing(&self.cluster_cidrs, address).is_some() {
            return Some(format!("{address} is in no node's pod range"));
        }
        None
    }

    /// Adds another node, and the way to each of its ranges.
    fn add_peer(&mut self, name: &str, member: &NodeNetwork, own: &Host, transport: PodTransport) {
        let host = Host::of(member);
        let mut cidrs = parse_cidrs(&member.cidrs);
        // The peer derives its MAC address from all its ranges, including those that this host cannot use.
        let mac = mac_of(&cidrs);
        cidrs.retain(|cidr| can_use(&own.report, cidr));

        if self.tunnel == Tunnel::WireGuard {
            self.add_wireguard_peer(&cidrs, &host, own);
        } else {
            for cidr in &cidrs {
                let adjacent = host.address_adjacent_to(own, Family::from_ip(cidr.addr()));
                if transport == PodTransport::Auto
                    && let Some(gateway) = adjacent
                {
                    self.routes.insert(*cidr, Via::Direct(gateway));
                } else {
                    self.add_vxlan_route(*cidr, mac, &host);
                }
            }
        }
        let address = host.address_reachable_from(own);
        let path_mtu = known_mtu(&host.report).map_or(self.path_mtu, |mtu| mtu.min(self.path_mtu));
        let has_ambiguous_address = host.is_behind_nat();
        self.peers
            .insert(name.to_owned(), Peer { address, has_ambiguous_address, cidrs, subnets: host.subnets, path_mtu });
    }

    /// Routes the ranges of a peer through WireGuard, unless it has no key.
    fn add_wireguard_peer(&mut self, cidrs: &[IpNet], peer: &Host, own: &Host) {
        // A node reports its key only after its own plan has asked for WireGuard.
        let Ok(key) = Key::try_from(peer.report.public_key.as_slice()) else {
            return;
        };
        if peer.is_behind_nat() {
            self.has_nat = true;
        }
        for cidr in cidrs {
            self.routes.insert(*cidr, Via::WireGuard);
        }
        let settings = WireGuardPeer {
            endpoints: peer.wireguard_endpoints(own),
            allowed: cidrs.iter().copied().collect(),
            keepalive_seconds: u16::try_from(own.report.keepalive_seconds).unwrap_or(u16::MAX),
        };
        self.wireguard_peers.insert(key, settings);
    }

    /// Routes a range to the VXLAN device of a peer, which has the address `mac`, if the two devices can talk.
    fn add_vxlan_route(&mut self, cidr: IpNet, mac: Mac, peer: &Host) {
        let Tunnel::Vxlan { local, .. } = self.tunnel else {
            return;
        };
        // Each device has the family of its node's first address.
        let Some(remote) = peer.addresses().next() else {
            return;
        };
        if !is_same_family(remote, local) {
            return;
        }
        let gateway = if cidr.addr().is_ipv4() { cidr.network() } else { link_local(mac) };
        self.routes.insert(cidr, Via::Vxlan(gateway));
        self.neighbours.insert(gateway, mac);
        self.remotes.insert(mac, remote);
    }
}

/// Returns what the view asks of the node `name`.
pub(super) fn intent(nodes: &BTreeMap<String, NodeItem>, name: &str) -> Intent {
    let mut members: BTreeMap<&str, NodeNetwork> = BTreeMap::new();
    for (node, item) in nodes {
        if let Some(member) = of_item(item) {
            members.insert(node, member);
        }
    }
    if members.is_empty() {
        return Intent::Off;
    }
    let Some(own) = members.get(name) else {
        return Intent::Unknown;
    };

    let settings = own.settings.clone().unwrap_or_default();
    let transport = settings.transport();
    let is_encrypted = transport == PodTransport::Wireguard;
    let cluster_cidrs = parse_cidrs(&settings.cidrs);
    let excluded = |reason: &str| {
        let encrypted = if is_encrypted { cluster_cidrs.clone() } else { Vec::new() };
        Intent::Excluded { reason: reason.to_owned(), encrypted }
    };
    let cidrs = parse_cidrs(&own.cidrs);
    if cidrs.is_empty() {
        return excluded(&own.problem);
    }
    let host = Host::of(own);
    let Some(local) = host.addresses().next() else {
        return excluded("it has no address that other nodes can reach");
    };

    // A node without a range carries no traffic, so it is no peer and does not lower the MTU.
    members.retain(|_, member| !member.cidrs.is_empty());
    let tunnel = if is_encrypted { Tunnel::WireGuard } else { Tunnel::Vxlan { local, mac: mac_of(&cidrs) } };
    let mut plan = Plan {
        cluster_cidrs,
        cidrs,
        tunnel,
        path_mtu: path_mtu(settings.mtu, &host.report, &members),
        link_mtu: host.report.mtu,
        peers: BTreeMap::new(),
        routes: BTreeMap::new(),
        neighbours: BTreeMap::new(),
        remotes: BTreeMap::new(),
        wireguard_peers: BTreeMap::new(),
        node_addresses: node_addresses(nodes),
        has_nat: host.is_behind_nat(),
    };
    for (other, member) in &members {
        if *other != name {
            plan.add_peer(other, member, &host, transport);
        }
    }
    let mut users: BTreeMap<IpAddr, usize> = BTreeMap::new();
    for address in nodes.values().flat_map(|node| &node.addresses).filter_map(|text| text.parse().ok()) {
        *users.entry(address).or_default() += 1;
    }
    for peer in plan.peers.values_mut() {
        peer.has_ambiguous_address |= peer.address.and_then(|address| users.get(&address)) > Some(&1);
    }
    Intent::On(Box::new(plan))
}

/// Returns the configured MTU or, if that is 0, that of the node's own interface.
///
/// Jumbo frames are used only if every member has them, because routers rarely do. A member with less than Ethernet's MTU
/// lowers only that of the routes to itself.
fn path_mtu(configured: u32, own: &PodNetworkReport, members: &BTreeMap<&str, NodeNetwork>) -> u32 {
    if configured != 0 {
        return configured.max(MIN_IPV6_MTU);
    }
    let lowest = members.values().filter_map(|member| known_mtu(member.report.as_ref()?)).min();
    let common = lowest.unwrap_or(0).max(ETHERNET_MTU);
    known_mtu(own).map_or(common, |mtu| mtu.min(common))
}

fn known_mtu(report: &PodNetworkReport) -> Option<u32> {
    (report.mtu != 0).then_some(report.mtu.max(MIN_MTU))
}

fn node_addresses(nodes: &BTreeMap<String, NodeItem>) -> BTreeSet<IpAddr> {
    let texts = nodes.values().flat_map(|item| &item.addresses);
    // Text that is no IP address cannot be the source of a packet.
    texts.filter_map(|text| text.parse().ok()).collect()
}

fn range_containing(cidrs: &[IpNet], address: IpAddr) -> Option<IpNet> {
    cidrs.iter().copied().find(|cidr| cidr.contains(&address))
}

pub(super) fn is_same_family(first: IpAddr, second: IpAddr) -> bool {
    Family::from_ip(first) == Family::from_ip(second)
}

/// Derives the MAC address of a node's VXLAN device from its lowest range, so that nodes need not exchange it.
fn mac_of(cidrs: &[IpNet]) -> Mac {
    // A first byte of 2 or 6 marks a locally administered unicast address. IPv4 ranges sort before IPv6 ranges.
    match cidrs.iter().min().map(IpNet::network) {
        Some(IpAddr::V4(network)) => {
            let [a, b, c, d] = network.octets();
            [2, 4, a, b, c, d]
        }
        Some(IpAddr::V6(network)) => {
            // The nodes' ranges differ in the last bytes of their /64 prefixes.
            let [_, _, _, a, b, c, d, e, ..] = network.octets();
            [6, a, b, c, d, e]
        }
        None => [2, 0, 0, 0, 0, 0],
    }
}

/// Returns the address in fe80::/64 that ends with `mac`. The kernel accepts a link-local gateway whatever other routes
/// the host has.
fn link_local(mac: Mac) -> IpAddr {
    let mut octets = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0).octets();
    octets[10..].copy_from_slice(&mac);
    octets.into()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use fairlead_proto::model::pod_network::item_field;
    use fairlead_proto::v1::{Node, PodNetwork};
    use prost::Message as _;

    /// Plans for the first of these nodes, each given by its subnets. Node N has the key N and the Nth ranges.
    pub fn plan_for(transport: PodTransport, subnets: &[&str], change: fn(usize, &mut PodNetworkReport)) -> Plan {
        let texts = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let item = |(index, subnets): (usize, &&str)| {
            let mut report = PodNetworkReport {
                subnets: texts(subnets),
                mtu: 1_500,
                public_key: vec![index as u8; 32],
                ..Default::default()
            };
            change(index, &mut report);
            let addresses = parse_cidrs(&report.subnets).iter().map(|subnet| subnet.addr().to_string()).collect();
            let settings = PodNetwork {
                cidrs: texts("10.244.0.0/14 fd00:244::/48"),
                transport: transport.into(),
                ..Default::default()
            };
            let cidrs = texts(&format!("10.244.{index}.0/24 fd00:244:0:{index}::/64"));
            let network = NodeNetwork { settings: Some(settings), cidrs, report: Some(report), problem: String::new() };
            let pod_cidr = item_field(&Node { network: network.encode_to_vec(), ..Node::default() });
            (format!("n{index}"), NodeItem { addresses, pod_cidr, ..NodeItem::default() })
        };
        let Intent::On(plan) = intent(&subnets.iter().enumerate().map(item).collect(), "n0") else { panic!("no plan") };
        *plan
    }

    fn way(plan: &Plan, address: &str) -> String {
        plan.describe_route(address.parse().unwrap()).unwrap().rsplit(", ").next().unwrap().to_owned()
    }

    #[test]
    fn routes_are_direct_only_if_both_nodes_see_one_subnet() {
        let nodes = ["10.0.0.1/16 fd00::1/64", "10.0.0.2/16", "10.0.5.3/24 fd00::3/64", "10.1.0.4/16", "fd01::5/64"];
        let plan = plan_for(PodTransport::Auto, &nodes, |_, _| {});
        assert_eq!(way(&plan, "10.244.1.2"), "reached by a direct route via 10.0.0.2");
        assert_eq!(way(&plan, "fd00:244:0:2::2"), "reached by a direct route via fd00::3");
        for address in ["fd00:244:0:1::2", "10.244.2.2", "10.244.3.2"] {
            assert_eq!(way(&plan, address), "reached by VXLAN (fairlead-vxlan)");
        }
        assert_eq!(way(&plan, "10.244.4.2"), "to which this node has no route");
        assert_eq!((plan.remotes.len(), plan.neighbours.len(), plan.tunnel_mtu()), (3, 4, 1_450));
        let forced = plan_for(PodTransport::Vxlan, &nodes, |_, _| {});
        assert!(forced.routes.values().all(|via| matches!(via, Via::Vxlan(_))));
    }

    #[test]
    fn wireguard_has_no_other_route_and_waits_for_nodes_behind_nat() {
        let plan = plan_for(
            PodTransport::Wireguard,
            &["10.0.0.1/24", "10.0.0.2/24", "10.0.0.3/24", "10.9.0.4/24", "10.9.0.5/24"],
            |index, report| match index {
                2 => report.public_key.clear(),
                3 => report.keepalive_seconds = 25,
                4 => (report.endpoint, report.mtu) = ("192.0.2.5:500".into(), 1_400),
                _ => {}
            },
        );
        assert!(plan.routes.len() == 6 && plan.routes.values().all(|via| *via == Via::WireGuard));
        let endpoints: Vec<_> =
            plan.wireguard_peers.values().map(|peer| peer.endpoints.first().map(ToString::to_string)).collect();
        assert_eq!(endpoints, [Some("10.0.0.2:7473".into()), None, Some("192.0.2.5:500".into())]);
        assert!(plan.has_nat && plan.container_mtu() == 1_420);
    }

    #[test]
    fn small_mtu_affects_only_the_routes_to_and_from_its_node() {
        let nodes = ["10.0.0.1/24", "10.1.0.2/24", "10.1.0.3/24"];
        let mtus = |plan: &Plan| Vec::from_iter(plan.route_mtus().iter().map(|(range, mtu)| format!("{range} {mtu}")));
        let other = plan_for(PodTransport::Auto, &nodes, |index, report| report.mtu = [9_000, 1_500, 1_280][index]);
        assert_eq!((other.tunnel_mtu(), other.container_mtu()), (1_450, 1_420));
        assert_eq!(mtus(&other), ["10.244.2.0/24 1230", "fd00:244:0:2::/64 1280"]);
        let own = plan_for(PodTransport::Auto, &nodes, |index, report| report.mtu = [1_280, 1_500, 1_500][index]);
        assert_eq!((own.tunnel_mtu(), own.container_mtu()), (1_280, 1_280));
        assert_eq!(mtus(&own), ["10.244.1.0/24 1230", "10.244.2.0/24 1230"]);
    }

    #[test]
    fn nodes_behind_nat_try_each_others_own_address() {
        let nodes = ["10.0.0.1/24", "10.0.5.2/24"];
        let plan = plan_for(PodTransport::Wireguard, &nodes, |_, report| report.keepalive_seconds = 25);
        assert_eq!(plan.wireguard_peers[&[1; 32]].endpoints, ["10.0.5.2:7473".parse().unwrap()]);
    }
}
