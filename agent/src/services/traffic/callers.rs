//! Tells which clients are inside the cluster, and names them. Pure.

use crate::plan::NodeFacts;
use crate::plan::service::Protocol;
use fairlead_proto::model::pod_network;
use fairlead_proto::v1::{NodeItem, Pod};
use fairlead_proto::view::{NamespacedName, NodeView};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// A client, as exactly as this node knows it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Caller {
    /// All clients outside the cluster.
    Outside,
    /// A node's own processes, including its systemd units.
    Node(String),
    /// A pod of this node.
    Pod(NamespacedName),
    /// Another container or virtual machine behind a node.
    Guest { node: String, address: IpAddr },
}

/// The addresses inside the cluster.
#[derive(Default)]
pub(super) struct Callers {
    this_node: String,
    by_address: BTreeMap<IpAddr, Caller>,
    /// The networks of containers, each with its node. The first that has an address decides.
    networks: Vec<(IpNet, String)>,
}

impl Callers {
    pub fn new(view: &NodeView, facts: &NodeFacts) -> Self {
        let mut callers = Self { this_node: facts.node_name.clone(), ..Self::default() };
        for (name, pod) in &view.pods {
            let addresses = client_addresses(pod, facts);
            callers.by_address.extend(addresses.into_iter().map(|address| (address, Caller::Pod(name.clone()))));
        }
        // These come after the pods, which share the address of their node if they use the host's network.
        for (name, node) in &view.nodes {
            let addresses = node.addresses.iter().filter_map(|address| address.parse().ok());
            callers.by_address.extend(addresses.map(|address| (address, Caller::Node(name.clone()))));
            callers.networks.extend(pod_ranges(node).into_iter().map(|range| (range, name.clone())));
        }
        callers.by_address.extend(facts.node_ips.iter().map(|ip| (*ip, Caller::Node(facts.node_name.clone()))));
        let local = facts.host.topology().guests.iter().chain(&facts.host.container_networks).chain(&facts.local_cidrs);
        callers.networks.extend(local.map(|network| (*network, facts.node_name.clone())));
        callers
    }

    /// Returns networks that have every known client, and do not overlap.
    pub fn inside(&self) -> Vec<IpNet> {
        let addresses = self.by_address.keys().map(|address| IpNet::from(*address));
        let networks = self.networks.iter().map(|(network, _)| network.trunc());
        IpNet::aggregate(&addresses.chain(networks).collect())
    }

    /// Names the client that the kernel has counted under `address`.
    pub fn name(&self, address: IpAddr) -> Caller {
        if address.is_unspecified() {
            return Caller::Outside;
        }
        if let Some(caller) = self.by_address.get(&address) {
            return caller.clone();
        }
        match self.networks.iter().find(|(network, _)| network.contains(&address)) {
            Some((_, node)) => Caller::Guest { node: node.clone(), address },
            // The kernel keeps no other address but this host's own.
            None => Caller::Node(self.this_node.clone()),
        }
    }
}

/// Returns the addresses of a pod, and those of the container behind its published ports.
fn client_addresses(pod: &Pod, facts: &NodeFacts) -> Vec<IpAddr> {
    let Some(status) = &pod.status else { return Vec::new() };
    let listed = std::iter::once(&status.pod_ip).chain(status.pod_ips.iter().map(|entry| &entry.ip));
    let mut addresses: Vec<IpAddr> = listed.filter_map(|text| text.parse().ok()).collect();
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    for port in containers.flat_map(|container| &container.ports) {
        let published = if port.host_port == 0 { port.container_port } else { port.host_port };
        let Some(protocol) = Protocol::from_kubernetes(&port.protocol) else { continue };
        let Ok(published) = u16::try_from(published) else { continue };
        let behind =
            |ip: &IpAddr| facts.host.published.container(protocol, SocketAddr::new(*ip, published), &facts.node_ips);
        let found: Vec<IpAddr> = addresses.iter().filter_map(behind).map(|container| container.ip()).collect();
        addresses.extend(found);
    }
    addresses
}

fn pod_ranges(node: &NodeItem) -> Vec<IpNet> {
    let mut ranges =
        pod_network::of_item(node).map(|network| pod_network::parse_cidrs(&network.cidrs)).unwrap_or_default();
    ranges.extend(node.pod_cidr.split(' ').next().and_then(|text| text.parse::<IpNet>().ok()));
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::PodStatus;

    #[test]
    fn names_each_kind_of_client() {
        let pod =
            |ip: &str| Pod { status: Some(PodStatus { pod_ip: ip.into(), ..Default::default() }), ..Pod::default() };
        let mut view = NodeView::default();
        view.pods.insert(NamespacedName::new("shop", "api"), pod("10.244.1.2"));
        view.pods.insert(NamespacedName::new("shop", "unit"), pod("192.0.2.1"));
        let other =
            NodeItem { addresses: vec!["192.0.2.2".into()], pod_cidr: "10.244.2.0/24".into(), ..Default::default() };
        view.nodes.insert("n2".into(), other);
        let facts = NodeFacts {
            node_name: "n1".into(),
            node_ips: vec!["192.0.2.1".parse().unwrap()],
            local_cidrs: vec!["10.244.0.0/16".parse().unwrap()],
            ..NodeFacts::default()
        };
        let callers = Callers::new(&view, &facts);
        let guest = |node: &str, address: &str| Caller::Guest { node: node.into(), address: address.parse().unwrap() };
        for (address, expected) in [
            ("0.0.0.0", Caller::Outside),
            ("10.244.1.2", Caller::Pod(NamespacedName::new("shop", "api"))),
            ("10.244.1.9", guest("n1", "10.244.1.9")),
            ("10.244.2.9", guest("n2", "10.244.2.9")),
            ("192.0.2.1", Caller::Node("n1".into())),
            ("192.0.2.2", Caller::Node("n2".into())),
            ("203.0.113.1", Caller::Node("n1".into())),
        ] {
            assert_eq!(callers.name(address.parse().unwrap()), expected, "{address}");
        }
        let inside: Vec<String> = callers.inside().iter().map(ToString::to_string).collect();
        assert_eq!(inside, ["10.244.0.0/16", "192.0.2.1/32", "192.0.2.2/32"]);
    }
}
