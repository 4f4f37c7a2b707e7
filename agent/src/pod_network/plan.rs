//! Derives the tunnel, routes and peers of this node from the nodes in its view. Pure.
//!
//! Invariant: two nodes choose the same transport towards each other, because both decide from the same two reports.

use fairlead_proto::model::pod_network::{
    VXLAN_DEVICE, VXLAN_PORT, WIREGUARD_DEVICE, WIREGUARD_PORT, can_use, of_item, parse_cidrs,
};
use fairlead_proto::v1::{NodeItem, NodeNetwork, PodNetworkReport, PodTransport};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// The bytes that WireGuard adds over IPv6, which is more than any other transport does.
const MAX_OVERHEAD: u32 = 80;
const ETHERNET_MTU: u32 = 1_500;
/// A node that reports less than IPv6's minimum does not lower the others' MTU.
const MIN_MTU: u32 = 1_280;

pub(super) type Mac = [u8; 6];
pub(super) type Key = [u8; 32];

/// What the view says about the network.
pub(super) enum Intent {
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
    Vxlan { local: IpAddr, mac: Mac },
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
    /// `None` for a node behind NAT, which has to send first.
    pub endpoint: Option<SocketAddr>,
    pub allowed: BTreeSet<IpNet>,
    pub keepalive_seconds: u16,
}

/// Another node that has a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Peer {
    /// Its address outside the pod network.
    pub address: Option<IpAddr>,
    pub cidrs: Vec<IpNet>,
}

/// The desired state of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub cluster_cidrs: Vec<IpNet>,
    pub cidrs: Vec<IpNet>,
    pub tunnel: Tunnel,
    /// The MTU between the hosts.
    pub path_mtu: u32,
    /// The MTU of this node's interface, or 0.
    pub link_mtu: u32,
    pub peers: BTreeMap<String, Peer>,
    /// A range of a peer is missing if the peer has no usable address or key.
    pub routes: BTreeMap<IpNet, Via>,
    pub neighbours: BTreeMap<IpAddr, Mac>,
    /// The VXLAN device's forwarding database.
    pub remotes: BTreeMap<Mac, IpAddr>,
    pub wireguard_peers: BTreeMap<Key, WireGuardPeer>,
    /// All addresses of all nodes.
    pub node_addresses: BTreeSet<IpAddr>,
    /// Whether a node's packets may come from an address that the cluster does not know.
    pub has_nat: bool,
}

impl Tunnel {
    pub fn device(self) -> &'static str {
        if self == Self::WireGuard { WIREGUARD_DEVICE } else { VXLAN_DEVICE }
    }

    pub fn port(self) -> u16 {
        if self == Self::WireGuard { WIREGUARD_PORT } else { VXLAN_PORT }
    }
}

impl Plan {
    pub fn tunnel_mtu(&self) -> u32 {
        match self.tunnel {
            Tunnel::Vxlan { local: IpAddr::V4(_), .. } => self.path_mtu - 50,
            Tunnel::Vxlan { .. } => self.path_mtu - 70,
            Tunnel::WireGuard => self.container_mtu(),
        }
    }

    /// An engine cannot change a network's MTU later, so this one fits every transport.
    pub fn container_mtu(&self) -> u32 {
        self.path_mtu - MAX_OVERHEAD
    }

    pub fn has_tunnel_routes(&self) -> bool {
        self.routes.values().any(|via| !matches!(via, Via::Direct(_)))
    }

    /// Describes how a packet to `address` travels, if that is an address of the network.
    pub fn describe_route(&self, address: IpAddr) -> Option<String> {
        let containing = |cidrs: &[IpNet]| cidrs.iter().find(|cidr| cidr.contains(&address)).copied();
        if let Some(cidr) = containing(&self.cidrs) {
            return Some(format!("{address} is in this node's pod range {cidr}"));
        }
        let Some((name, cidr)) = self.peers.iter().find_map(|(name, peer)| Some((name, containing(&peer.cidrs)?)))
        else {
            return containing(&self.cluster_cidrs).map(|_| format!("{address} is in no node's pod range"));
        };
        let way = match self.routes.get(&cidr) {
            Some(Via::Direct(gateway)) => format!("a direct route via {gateway}"),
            Some(Via::Vxlan(_)) => format!("VXLAN ({VXLAN_DEVICE})"),
            Some(Via::WireGuard) => format!("WireGuard ({WIREGUARD_DEVICE})"),
            None => return Some(format!("{address} is on node {name}, to which this node has no route")),
        };
        Some(format!("{address} is on node {name} ({cidr}), reached by {way}"))
    }

    fn add_peer(&mut self, name: &str, peer: &NodeNetwork, own: &PodNetworkReport, may_route_directly: bool) {
        let (mut cidrs, report) = (parse_cidrs(&peer.cidrs), peer.report.clone().unwrap_or_default());
        let mac = mac_of(&cidrs);
        cidrs.retain(|cidr| can_use(own, cidr));
        let (subnets, own_subnets) = (parse_cidrs(&report.subnets), parse_cidrs(&own.subnets));
        let shares_family = |subnet: &&IpNet| own_subnets.iter().any(|own| is_same_family(own.addr(), subnet.addr()));
        let address = subnets.iter().find(shares_family).map(IpNet::addr);
        self.peers.insert(name.to_owned(), Peer { address, cidrs: cidrs.clone() });
        let Tunnel::Vxlan { local, .. } = self.tunnel else {
            let Ok(key) = Key::try_from(report.public_key.as_slice()) else { return };
            let default =
                address.filter(|_| report.keepalive_seconds == 0).map(|ip| SocketAddr::new(ip, WIREGUARD_PORT));
            self.has_nat |= report.keepalive_seconds > 0 || !report.endpoint.is_empty();
            self.routes.extend(cidrs.iter().map(|cidr| (*cidr, Via::WireGuard)));
            let keepalive_seconds = u16::try_from(own.keepalive_seconds).unwrap_or(u16::MAX);
            let (endpoint, allowed) = (report.endpoint.parse().ok().or(default), cidrs.into_iter().collect());
            self.wireguard_peers.insert(key, WireGuardPeer { endpoint, allowed, keepalive_seconds });
            return;
        };
        let is_adjacent = |subnet: &&IpNet| {
            own_subnets.iter().any(|own| own.contains(&subnet.addr()) && subnet.contains(&own.addr()))
        };
        // Each device has the family of its node's first address.
        let remote = subnets.first().map(IpNet::addr).filter(|remote| is_same_family(*remote, local));
        for cidr in cidrs {
            let mut adjacent = subnets.iter().filter(is_adjacent).map(IpNet::addr);
            if let Some(gateway) = adjacent.find(|ip| may_route_directly && is_same_family(*ip, cidr.addr())) {
                self.routes.insert(cidr, Via::Direct(gateway));
            } else if let Some(remote) = remote {
                let gateway = if cidr.addr().is_ipv4() { cidr.network() } else { link_local(mac) };
                self.routes.insert(cidr, Via::Vxlan(gateway));
                self.neighbours.insert(gateway, mac);
                self.remotes.insert(mac, remote);
            }
        }
    }
}

/// Returns what the view asks of the node `name`.
pub(super) fn intent(nodes: &BTreeMap<String, NodeItem>, name: &str) -> Intent {
    let members: BTreeMap<&str, NodeNetwork> =
        nodes.iter().filter_map(|(name, item)| Some((name.as_str(), of_item(item)?))).collect();
    let Some(own) = members.get(name) else { return if members.is_empty() { Intent::Off } else { Intent::Unknown } };
    let (settings, report) = (own.settings.clone().unwrap_or_default(), own.report.clone().unwrap_or_default());
    let cidrs = parse_cidrs(&own.cidrs);
    let is_encrypted = settings.transport() == PodTransport::Wireguard;
    let excluded = |reason: &str| Intent::Excluded {
        reason: reason.to_owned(),
        encrypted: if is_encrypted { parse_cidrs(&settings.cidrs) } else { Vec::new() },
    };
    if cidrs.is_empty() {
        return excluded(&own.problem);
    }
    let Some(local) = parse_cidrs(&report.subnets).first().map(IpNet::addr) else {
        return excluded("it has no address that other nodes can reach");
    };
    let with_ranges = || members.iter().filter(|(_, member)| !member.cidrs.is_empty());
    let reported = with_ranges().filter_map(|(_, member)| Some(member.report.as_ref()?.mtu));
    let lowest = reported.filter(|mtu| *mtu >= MIN_MTU).min().unwrap_or(ETHERNET_MTU);
    let mut plan = Plan {
        cluster_cidrs: parse_cidrs(&settings.cidrs),
        tunnel: if is_encrypted { Tunnel::WireGuard } else { Tunnel::Vxlan { local, mac: mac_of(&cidrs) } },
        cidrs,
        path_mtu: if settings.mtu == 0 { lowest } else { settings.mtu.max(MIN_MTU) },
        link_mtu: report.mtu,
        peers: BTreeMap::new(),
        routes: BTreeMap::new(),
        neighbours: BTreeMap::new(),
        remotes: BTreeMap::new(),
        wireguard_peers: BTreeMap::new(),
        node_addresses: nodes.values().flat_map(|item| &item.addresses).filter_map(|text| text.parse().ok()).collect(),
        has_nat: report.keepalive_seconds > 0 || !report.endpoint.is_empty(),
    };
    for (other, peer) in with_ranges().filter(|(other, _)| **other != name) {
        plan.add_peer(other, peer, &report, settings.transport() == PodTransport::Auto);
    }
    Intent::On(Box::new(plan))
}

pub(super) fn is_same_family(first: IpAddr, second: IpAddr) -> bool {
    first.is_ipv4() == second.is_ipv4()
}

/// Derives the MAC address of a node's VXLAN device from its lowest range, so that nodes need not exchange it.
fn mac_of(cidrs: &[IpNet]) -> Mac {
    match cidrs.iter().min().map(IpNet::network) {
        Some(IpAddr::V4(network)) => {
            let [a, b, c, d] = network.octets();
            [2, 4, a, b, c, d]
        }
        Some(IpAddr::V6(network)) => {
            let [_, _, _, a, b, c, d, e, ..] = network.octets();
            [6, a, b, c, d, e]
        }
        None => [2, 0, 0, 0, 0, 0],
    }
}

/// The kernel accepts a link-local gateway whatever other routes the host has.
fn link_local(mac: Mac) -> IpAddr {
    let suffix = mac.iter().fold(0, |sum, byte| sum << 8 | u128::from(*byte));
    Ipv6Addr::from(0xfe80 << 112 | suffix).into()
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
            plan.wireguard_peers.values().map(|peer| peer.endpoint.map(|at| at.to_string())).collect();
        assert_eq!(endpoints, [Some("10.0.0.2:7473".into()), None, Some("192.0.2.5:500".into())]);
        assert!(plan.has_nat && plan.container_mtu() == 1_320);
    }
}
