//! Chooses the addresses and endpoints that a check of a node may probe. Pure.
//!
//! Invariant: every target belongs to the node. Users can give a pod any address. Probing it would let them scan other
//! hosts, and a response from elsewhere, such as an observer's own container bridge, would hide a dead host.

use crate::machine::State;
use fairlead_proto::host_check::{MAX_ADDRESSES, MAX_ENDPOINTS};
use fairlead_proto::model::host::stored_report;
use fairlead_proto::v1::Node;
use ipnet::IpNet;
use std::net::{IpAddr, SocketAddr};

/// Maximum number of a node's endpoints from which the targets are chosen.
const MAX_CANDIDATES: usize = 256;

/// What a check probes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Targets {
    /// The node's primary addresses.
    pub(super) addresses: Vec<IpAddr>,
    /// TCP endpoints that are in service on the node.
    pub(super) endpoints: Vec<SocketAddr>,
}

impl Targets {
    /// Chooses the targets. If the node has more endpoints than one check takes, they depend on `round`. Loopback
    /// addresses are probed only if `is_single_host`.
    pub(super) fn choose(state: &State, name: &str, round: u64, is_single_host: bool) -> Self {
        let Some(node) = state.node(name) else { return Self::default() };
        Self::among(node, state.tcp_endpoints_on_node(name, MAX_CANDIDATES), round, is_single_host)
    }

    fn among(node: &Node, mut endpoints: Vec<SocketAddr>, round: u64, is_single_host: bool) -> Self {
        let may_probe = |address: &IpAddr| is_unicast(*address) && (is_single_host || !address.is_loopback());
        let entries = node.status.iter().flat_map(|status| &status.addresses);
        let own = entries.filter(|entry| entry.r#type == "InternalIP").filter_map(|entry| entry.address.parse().ok());
        let own: Vec<IpAddr> = own.collect();
        let cidrs = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().chain([&spec.pod_cidr]));
        let pod_cidrs: Vec<IpNet> = cidrs.filter_map(|cidr| cidr.parse().ok()).collect();
        endpoints.retain(|endpoint| {
            let address = endpoint.ip();
            may_probe(&address) && (own.contains(&address) || pod_cidrs.iter().any(|cidr| cidr.contains(&address)))
        });
        if endpoints.len() > MAX_ENDPOINTS {
            let first = round.wrapping_mul(MAX_ENDPOINTS as u64) % endpoints.len() as u64;
            endpoints.rotate_left(usize::try_from(first).unwrap_or(0));
            endpoints.truncate(MAX_ENDPOINTS);
        }
        let secondary = stored_report(node).addresses;
        let primary = own.into_iter().filter(|address| may_probe(address) && !secondary.contains(&address.to_string()));
        Self { addresses: primary.take(MAX_ADDRESSES).collect(), endpoints }
    }
}

/// Returns whether an address names the same single host wherever it is used, or is a loopback address.
fn is_unicast(address: IpAddr) -> bool {
    let is_special = match address {
        IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local() || address.to_ipv4_mapped().is_some(),
    };
    !(is_special || address.is_unspecified() || address.is_multicast())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{World, pod_on, service};
    use fairlead_proto::v1::{NodeAddress, NodeSpec, NodeStatus};
    use std::collections::BTreeSet;

    fn node(addresses: &[&str], pod_cidr: &str) -> Node {
        let entry = |address: &&str| NodeAddress { r#type: "InternalIP".into(), address: (*address).into() };
        Node {
            spec: Some(NodeSpec { pod_cidr: pod_cidr.into(), ..NodeSpec::default() }),
            status: Some(NodeStatus { addresses: addresses.iter().map(entry).collect(), ..NodeStatus::default() }),
            ..Node::default()
        }
    }

    fn at_port_80(addresses: &[&str]) -> Vec<SocketAddr> {
        addresses.iter().map(|address| SocketAddr::new(address.parse().unwrap(), 80)).collect()
    }

    #[test]
    fn only_the_nodes_own_endpoints_are_probed() {
        let candidates = at_port_80(&["192.0.2.1", "192.0.2.2", "10.244.1.7", "10.244.2.7", "172.17.0.2", "127.0.0.1"]);
        let targets = Targets::among(&node(&["192.0.2.1"], "10.244.1.0/24"), candidates, 0, true);
        assert_eq!(targets.endpoints, at_port_80(&["192.0.2.1", "10.244.1.7"]));
    }

    #[test]
    fn special_addresses_are_not_probed_even_if_the_node_claims_them() {
        let special = [
            "169.254.0.9",
            "fe80::1",
            "0.0.0.0",
            "::",
            "224.0.0.1",
            "255.255.255.255",
            "::ffff:127.0.0.1",
            "127.0.0.2",
        ];
        let claimed = node(&special, "0.0.0.0/0");
        assert_eq!(Targets::among(&claimed, at_port_80(&special), 0, false), Targets::default());
        assert_eq!(Targets::among(&claimed, at_port_80(&special), 0, true).endpoints, at_port_80(&["127.0.0.2"]));
    }

    #[test]
    fn successive_rounds_cover_all_endpoints() {
        let all: Vec<SocketAddr> = (1..=20).map(|port| SocketAddr::from(([192, 0, 2, 1], port))).collect();
        let round = |round| Targets::among(&node(&["192.0.2.1"], ""), all.clone(), round, false).endpoints;
        assert_eq!(round(0).len(), MAX_ENDPOINTS);
        assert_eq!((5..8).flat_map(round).collect::<BTreeSet<_>>().len(), all.len());
    }

    #[test]
    fn targets_come_from_the_state() {
        let mut world = World::newest();
        world.node_up("n1", "192.0.2.1");
        world.create(service("web"));
        world.create(pod_on("n1", "own", "web", "192.0.2.1"));
        world.create(pod_on("n1", "foreign", "web", "198.51.100.1"));
        let expected = Targets { addresses: vec![[192, 0, 2, 1].into()], endpoints: at_port_80(&["192.0.2.1"]) };
        assert_eq!(Targets::choose(world.state(), "n1", 0, false), expected);
        assert_eq!(Targets::choose(world.state(), "absent", 0, false), Targets::default());
    }
}
