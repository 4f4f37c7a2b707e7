//! The facts about a node that its rules depend on.

use crate::chain_names::ChainNames;
use crate::family::Family;
use crate::host::HostFacts;
use ipnet::IpNet;
use std::net::{IpAddr, SocketAddr};

/// The properties of the local node that rule planning depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeFacts {
    /// The node's name. An endpoint with this node name is local.
    pub node_name: String,
    /// The node's addresses. NodePorts are served on each of them.
    pub node_ips: Vec<IpAddr>,
    /// The iptables chain names.
    pub names: ChainNames,
    /// Source ranges that count as internal: the pod CIDRs of the cluster or of this node. ClusterIP traffic from other
    /// sources is masqueraded. If empty, the ranges are unknown and [`HostFacts::topology`] decides.
    pub local_cidrs: Vec<IpNet>,
    /// The ranges that ClusterIPs are allocated from; empty if not yet known. See also [`NodeFacts::exclusive_ranges`].
    pub service_cidrs: Vec<IpNet>,
    /// The addresses at which the agent reaches the servers. No Service may capture this traffic, because the agent
    /// could then never receive the update that removes the rule.
    pub servers: Vec<SocketAddr>,
    /// Whether to masquerade all ClusterIP traffic.
    pub masquerade_all: bool,
    /// Has no effect, since no rule drops invalid packets. Kept for programs that set it.
    #[doc(hidden)]
    pub tcp_be_liberal: bool,
    /// The host's network configuration.
    pub host: HostFacts,
}

impl NodeFacts {
    /// Returns the Service ranges of `family` that the host uses for nothing else. Traffic to unallocated addresses in
    /// them is dropped.
    pub fn exclusive_ranges(&self, family: Family) -> impl Iterator<Item = IpNet> {
        let ranges = self.service_cidrs.iter().copied().filter(move |range| Family::from_ip(range.addr()) == family);
        ranges.filter(|range| !self.host.shared_ranges.contains(range))
    }

    /// Returns the internal source range of `family`, if known.
    #[must_use]
    pub fn local_cidr(&self, family: Family) -> Option<IpNet> {
        self.local_cidrs.iter().find(|cidr| Family::from_ip(cidr.addr()) == family).copied()
    }

    /// Returns the networks of the host's guests in `family`, except those that count as internal anyway.
    pub(crate) fn guest_networks(&self, family: Family) -> impl Iterator<Item = IpNet> {
        let internal = self.local_cidr(family);
        let guests = self.host.topology().guests.iter().copied();
        let of_family = guests.filter(move |net| Family::from_ip(net.addr()) == family);
        of_family.filter(move |net| !internal.is_some_and(|range| range.contains(net)))
    }

    /// Returns the networks behind the host, if they decide which ClusterIP connections of `family` are masqueraded.
    #[must_use]
    pub fn networks_behind(&self, family: Family) -> Option<&[IpNet]> {
        if self.masquerade_all || self.local_cidr(family).is_some() {
            return None;
        }
        self.host.topology().behind.get(&family).map(Vec::as_slice)
    }
}
