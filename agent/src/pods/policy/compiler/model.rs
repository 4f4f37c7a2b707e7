//! The compiler's input, with the indexes that find a packet's pods. Pure.

use super::ruleset::Key;
use crate::plan::service::Protocol;
use fairlead_proto::model::policy::{Direction, Policy};
use fairlead_proto::v1::{PodPlacement, PolicyMode, PolicyNamespace, PolicyNode, PolicyPod};
use fairlead_proto::view::NamespacedName;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

/// See [`PolicyPod::id`].
pub(in crate::pods::policy) type PodId = Arc<str>;

/// The networks of this host's containers.
#[derive(Clone, Default, PartialEq, Eq)]
pub(in crate::pods::policy) struct Bridges {
    /// The host's addresses in them.
    pub gateways: BTreeSet<IpAddr>,
    /// Those that other hosts know only by the node's address.
    pub masqueraded: Vec<IpNet>,
}

#[derive(Default)]
pub(in crate::pods::policy) struct Model {
    /// This node's name.
    pub node: String,
    pub mode: PolicyMode,
    pub namespaces: BTreeMap<String, PolicyNamespace>,
    pub nodes: BTreeMap<String, PolicyNode>,
    pub policies: BTreeMap<NamespacedName, Arc<Policy>>,
    pub pods: BTreeMap<PodId, PolicyPod>,
    pub bridges: Bridges,
    pub own_node_addresses: Vec<IpAddr>,
    /// The node of each address of a node.
    pub node_addresses: BTreeMap<IpAddr, String>,
    /// The pods behind each destination. For a port, each has the number by which policies name it.
    pub destinations: BTreeMap<Key, BTreeMap<PodId, u16>>,
    /// The pods behind each client that this node judges itself.
    pub clients: BTreeMap<Key, BTreeSet<PodId>>,
}

impl Model {
    /// Replaces or removes a pod, and returns the old one.
    pub fn set_pod(&mut self, id: &PodId, new: Option<PolicyPod>) -> Option<PolicyPod> {
        let old = self.pods.remove(id);
        if let Some(old) = &old {
            for (key, _) in self.destinations_of(old) {
                let owners = self.destinations.entry(key).or_default();
                owners.remove(id);
                if owners.is_empty() {
                    self.destinations.remove(&key);
                }
            }
            for key in self.clients_of(old) {
                let owners = self.clients.entry(key).or_default();
                owners.remove(id);
                if owners.is_empty() {
                    self.clients.remove(&key);
                }
            }
        }
        if let Some(new) = new {
            for (key, port) in self.destinations_of(&new) {
                self.destinations.entry(key).or_default().insert(id.clone(), port);
            }
            for key in self.clients_of(&new) {
                self.clients.entry(key).or_default().insert(id.clone());
            }
            self.pods.insert(id.clone(), new);
        }
        old
    }

    /// Replaces the nodes. The keys of pods depend on them, so all indexes are built again.
    pub fn set_nodes(&mut self, nodes: BTreeMap<String, PolicyNode>) {
        self.node_addresses.clear();
        for (name, node) in &nodes {
            self.node_addresses.extend(parse_all(&node.addresses).map(|address: IpAddr| (address, name.clone())));
        }
        self.nodes = nodes;
        self.own_node_addresses = self.addresses_of_node(&self.node);
        self.destinations.clear();
        self.clients.clear();
        for (id, pod) in std::mem::take(&mut self.pods) {
            self.set_pod(&id, Some(pod));
        }
    }

    /// Returns what this node sees as the destination of a pod's connections, after its own translations.
    pub fn destinations_of(&self, pod: &PolicyPod) -> Vec<(Key, u16)> {
        let mut keys: Vec<(Key, u16)> = self.own_addresses(pod).map(|address| (Key::Address(address), 0)).collect();
        let mut host_addresses = self.addresses_of_node(&pod.node);
        if self.is_local(pod) {
            host_addresses.extend([IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)]);
        }
        for port in &pod.ports {
            let Some(protocol) = Protocol::from_kubernetes(&port.protocol) else { continue };
            let (Ok(inner), Ok(outer @ 1..)) = (u16::try_from(port.port), u16::try_from(port.host_port)) else {
                continue;
            };
            let at = |address| (Key::Port(address, protocol, outer), inner);
            match port.host_address.parse() {
                Ok(address) if self.is_local(pod) || host_addresses.contains(&address) => keys.push(at(address)),
                // An address such as 127.0.0.1 means something else on this node.
                Ok(_) => {}
                Err(_) => keys.extend(host_addresses.iter().copied().map(at)),
            }
            let forwarded = parse_all::<SocketAddr>(&port.forwarded_to);
            keys.extend(forwarded.map(|target| (Key::Port(target.ip(), protocol, target.port()), inner)));
        }
        keys
    }

    /// Returns how this node recognizes a pod as a client. It need not recognize those that another node judges.
    pub fn clients_of(&self, pod: &PolicyPod) -> Vec<Key> {
        if pod.placement() == PodPlacement::OnNode && pod.node != self.node {
            return Vec::new();
        }
        self.own_addresses(pod).map(Key::Address).chain(pod.user_id.map(Key::User)).collect()
    }

    /// A pod never has a node's address to itself, whatever it claims.
    pub fn own_addresses(&self, pod: &PolicyPod) -> impl Iterator<Item = IpAddr> {
        let claimed = parse_all::<IpAddr>(&pod.addresses).chain(parse_all(&pod.bridge_addresses));
        claimed.filter(|address| !self.node_addresses.contains_key(address) && !address.is_loopback())
    }

    pub fn addresses_of_node(&self, name: &str) -> Vec<IpAddr> {
        self.nodes.get(name).map(|node| parse_all(&node.addresses).collect()).unwrap_or_default()
    }

    /// Returns whether the rest of the cluster knows a pod by this node's address.
    pub fn is_behind_node(&self, pod: &PolicyPod) -> bool {
        self.is_local(pod) && pod.addresses.is_empty()
    }

    pub fn is_local(&self, pod: &PolicyPod) -> bool {
        pod.placement() == PodPlacement::OnNode && pod.node == self.node
    }

    /// Returns whether the denials of a namespace's policies are only recorded.
    pub fn is_audited(&self, namespace: &str) -> bool {
        self.mode != PolicyMode::Enforce || self.namespaces.get(namespace).is_some_and(|namespace| namespace.audited)
    }

    /// Returns the policies that isolate a pod.
    pub fn isolating(&self, pod: &PolicyPod, direction: Direction) -> Vec<(&NamespacedName, &Policy)> {
        if pod.placement() != PodPlacement::OnNode {
            return Vec::new();
        }
        let from_namespace = self.policies.range(NamespacedName::new(&pod.namespace, "")..);
        let in_namespace = from_namespace.take_while(|(name, _)| name.namespace == pod.namespace);
        let selecting = in_namespace.filter(|(_, policy)| policy.selects(pod, direction));
        selecting.map(|(name, policy)| (name, &**policy)).collect()
    }

    /// Returns each client that this node judges, with each of its pods.
    pub fn client_pods(&self) -> impl Iterator<Item = (Key, &PolicyPod)> {
        self.clients.iter().flat_map(|(key, ids)| ids.iter().filter_map(|id| Some((*key, self.pods.get(id)?))))
    }
}

/// Returns the addresses from which the connections of a node and its pods arrive.
pub(in crate::pods::policy) fn sources_of_node(node: &PolicyNode) -> impl Iterator<Item = IpNet> {
    let addresses = parse_all::<IpAddr>(&node.addresses).chain(parse_all(&node.temporary_addresses));
    addresses.map(IpNet::from).chain(parse_all(&node.pod_cidrs))
}

/// Returns the values of the texts that are valid.
pub(in crate::pods::policy) fn parse_all<T: FromStr>(texts: &[String]) -> impl Iterator<Item = T> {
    texts.iter().filter_map(|text| text.parse().ok())
}
