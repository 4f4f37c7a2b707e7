//! The pod network's messages: their canonical form, and how a node's place in the network reaches the other nodes.

use crate::v1::{Node, NodeItem, NodeNetwork, PodNetworkReport};
use data_encoding::BASE64;
use ipnet::IpNet;
use prost::Message as _;
use std::net::SocketAddr;

/// The name of the container engines' network.
pub const ENGINE_NETWORK: &str = "fairlead";
/// The name of that network's bridge.
pub const BRIDGE: &str = "fairlead0";
/// The name of the VXLAN device.
pub const VXLAN_DEVICE: &str = "fairlead-vxlan";
/// The name of the WireGuard device.
pub const WIREGUARD_DEVICE: &str = "fairlead-wg";
/// The type of the node condition.
pub const CONDITION: &str = "PodNetworkAvailable";
/// The reason of the firewall\'s condition if a rule stops traffic between pods.
pub const BLOCKED_REASON: &str = "PodsBlocked";
/// The reasons of a node that fails to reach most other nodes. They may be the ones at fault.
pub const ISOLATED_REASONS: [&str; 2] = ["Unreachable", "FullSizeLost"];
/// The reason of a node that reaches most other nodes, but not the one that its message names.
pub const PEER_REASON: &str = "PeerUnreachable";
/// The UDP port of VXLAN.
pub const VXLAN_PORT: u16 = 7472;
/// The UDP port of WireGuard.
pub const WIREGUARD_PORT: u16 = 7473;
/// Maximum number of networks in a report.
const MAX_NETWORKS: usize = 256;
const KEY_BYTES: usize = 32;

/// Returns the valid networks among `texts`.
#[must_use]
pub fn parse_cidrs(texts: &[String]) -> Vec<IpNet> {
    texts.iter().filter_map(|text| text.parse().ok()).collect()
}

/// Returns the valid parts of a report, within the limits. Of too many networks, the largest are kept.
#[must_use]
pub fn normalize(report: &PodNetworkReport) -> PodNetworkReport {
    let texts = |nets: Vec<IpNet>, limit| nets.iter().take(limit).map(ToString::to_string).collect();
    let truncated = |texts| parse_cidrs(texts).iter().map(IpNet::trunc).collect::<Vec<_>>();
    let mut networks = truncated(&report.networks);
    networks.sort_by_key(|net| (net.prefix_len(), *net));
    networks.dedup();
    let endpoint = report.endpoint.parse::<SocketAddr>().ok();
    PodNetworkReport {
        subnets: texts(parse_cidrs(&report.subnets), 2),
        networks: texts(networks, MAX_NETWORKS),
        bridge_cidrs: texts(truncated(&report.bridge_cidrs), 2),
        mtu: report.mtu.min(u16::MAX.into()),
        public_key: if report.public_key.len() == KEY_BYTES { report.public_key.clone() } else { Vec::new() },
        endpoint: endpoint.map(|endpoint| endpoint.to_string()).unwrap_or_default(),
        keepalive_seconds: report.keepalive_seconds.min(u16::MAX.into()),
        ipv6_disabled: report.ipv6_disabled,
    }
}

/// Returns whether the host of this report can have addresses of this range's family.
#[must_use]
pub fn can_use(report: &PodNetworkReport, range: &IpNet) -> bool {
    range.addr().is_ipv4() || !report.ipv6_disabled
}

/// Returns a node's place in the network, or `None` if the network is off or its agent does not support it.
#[must_use]
pub fn of_node(node: &Node) -> Option<NodeNetwork> {
    NodeNetwork::decode(node.network.as_slice()).ok().filter(|network| network.settings.is_some())
}

/// Returns the value of [`NodeItem::pod_cidr`].
#[must_use]
pub fn item_field(node: &Node) -> String {
    let cidr = node.spec.as_ref().map_or("", |spec| &spec.pod_cidr);
    if node.network.is_empty() { cidr.to_owned() } else { format!("{cidr} {}", BASE64.encode(&node.network)) }
}

/// Like [`of_node`], for a node in an agent's view.
#[must_use]
pub fn of_item(item: &NodeItem) -> Option<NodeNetwork> {
    NodeNetwork::decode(BASE64.decode(item.pod_cidr.split_once(' ')?.1.as_bytes()).ok()?.as_slice()).ok()
}
