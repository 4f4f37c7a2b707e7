//! The networks and addresses that hosts use, in which no ClusterIP is allocated.
//!
//! This is an index over Nodes and members and is not stored. A change costs O(entries of that host × log n). A lookup
//! tries each prefix length of the Service range once, whatever the number of hosts.

use fairlead_proto::model::host;
use fairlead_proto::v1::{HostNetwork, Node};
use ipnet::IpNet;
use rpds::RedBlackTreeMapSync as Map;
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

/// A host that uses a network.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Host {
    /// A node, by name.
    Node(String),
    /// A member, by name and ID.
    Server(String, u64),
}

/// The networks that one host uses, with their descriptions. The flag in the key is [`Reservation::resolver`].
pub(super) type Networks = BTreeMap<(IpNet, bool), String>;

/// The networks of all hosts, with their descriptions, keyed by network, [`Reservation::resolver`] and host.
#[derive(Clone, Debug)]
pub(super) struct Reservations(Map<(IpNet, bool, Host), String>);

/// A network that one host uses.
#[derive(Clone, Copy, Debug)]
pub struct Reservation<'a> {
    /// The network.
    pub network: IpNet,
    /// Whether the entry is a DNS resolver's address, which a Service may still request explicitly.
    pub resolver: bool,
    host: &'a Host,
    description: &'a str,
}

impl Reservations {
    pub(super) fn new() -> Self {
        Self(Map::new_sync())
    }

    pub(super) fn insert(&mut self, host: &Host, networks: Networks) {
        for ((network, resolver), description) in networks {
            self.0.insert_mut((network, resolver, host.clone()), description);
        }
    }

    pub(super) fn remove(&mut self, host: &Host, networks: Networks) {
        for (network, resolver) in networks.into_keys() {
            self.0.remove_mut(&(network, resolver, host.clone()));
        }
    }

    /// Returns the networks that contain an address, widest first, each with one host. A resolver entry is returned only
    /// if the network has no other kind. Networks that cover all of `range` are left out: they cannot be avoided.
    pub(super) fn containing(&self, range: IpNet, address: IpAddr) -> impl Iterator<Item = Reservation<'_>> {
        (range.prefix_len() + 1..=range.max_prefix_len()).filter_map(move |length| {
            let wanted = IpNet::new(address, length).ok()?.trunc();
            let first = (wanted, false, Host::Node(String::new()));
            let ((network, resolver, host), description) = self.0.range(first..).next()?;
            (*network == wanted).then_some(Reservation { network: wanted, resolver: *resolver, host, description })
        })
    }
}

impl fmt::Display for Reservation<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.network)?;
        if !self.description.is_empty() {
            write!(formatter, " ({})", self.description)?;
        }
        match self.host {
            Host::Node(name) => write!(formatter, " on node {name:?}"),
            Host::Server(name, _) => write!(formatter, " on server {name:?}"),
        }
    }
}

/// Returns a node's reported networks and its addresses.
pub(super) fn node_networks(node: &Node) -> Networks {
    let mut networks = overlap_networks(&host::stored_report(node).overlaps);
    let entries = node.status.iter().flat_map(|status| &status.addresses).filter(|entry| entry.r#type != "Hostname");
    for address in entries.filter_map(|entry| entry.address.parse::<IpAddr>().ok()) {
        networks.entry((address.into(), false)).or_insert_with(|| "a node address".to_owned());
    }
    networks
}

/// Returns the entries for a list of reported networks.
pub(super) fn overlap_networks(overlaps: &[HostNetwork]) -> Networks {
    overlaps
        .iter()
        .filter_map(|overlap| Some(((host::network(overlap)?, overlap.resolver), overlap.description.clone())))
        .collect()
}

#[cfg(any(test, feature = "fixtures"))]
mod fixtures {
    impl super::Reservations {
        /// Lists every entry, for comparison with a rebuilt index.
        pub(crate) fn dump(&self) -> String {
            format!("{:?}", self.0.iter().collect::<Vec<_>>())
        }
    }
}
