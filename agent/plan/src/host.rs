//! The facts about a host's network that its rules depend on. `fairlead_agent::host` derives them. The default
//! describes a host with one interface that forwards packets and uses no address of a Service range.

use crate::Family;
use crate::published::PublishedPorts;
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

pub use crate::packet_path::marks::{ADMITTED_FLOW_MARK, OWN_FLOW_MARK, SERVICE_FLOW_MARK};

/// The properties of the host's network that rule planning depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostFacts {
    /// Service ranges in which the host has other destinations. Unallocated addresses there are not dropped.
    pub shared_ranges: Vec<IpNet>,
    /// The host's own networks and addresses inside a Service range. A ClusterIP there is not served.
    pub protected: Vec<IpNet>,
    /// DNS resolvers inside a Service range. A ClusterIP there is served only for a Service with port 53.
    pub resolvers: Vec<IpAddr>,
    /// Gateways, resolvers, servers and other nodes. IPVS mode does not make these addresses local.
    pub other_hosts: BTreeSet<IpAddr>,
    /// Families with addresses in several networks. The source address that the kernel picks for a ClusterIP may be
    /// wrong for the endpoint, so the node's own connections are masqueraded.
    pub multihomed: Vec<Family>,
    /// Bridge networks of containers with published ports, and other links behind the host. Service traffic within one
    /// is masqueraded, because the reply would otherwise cross the link without being translated back.
    pub container_networks: Vec<IpNet>,
    /// Published ports that lead to containers on those networks. Change them with [`Self::set_published`], because
    /// assigning to this field resets the topology.
    pub published: PublishedPorts,
    /// Forwarding restrictions, for the families in which the host would not otherwise forward packets.
    pub transit_guards: Vec<TransitGuard>,
    /// If set, no rule is added that accepts traffic past the host's firewall.
    pub leave_firewall_closed: bool,
}

/// Restricts forwarding to Service traffic, so that enabling it does not turn the host into a router.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransitGuard {
    /// Address family.
    pub family: Family,
    /// The incoming interfaces that the restriction applies to; `None` means all.
    pub interfaces: Option<Vec<String>>,
    /// Bridges whose port-to-port traffic is allowed. With `br_netfilter` it passes the forward hook, although it is
    /// not routed.
    pub bridges: Vec<String>,
}

impl HostFacts {
    /// True if serving a ClusterIP would capture traffic that is meant for another host.
    #[must_use]
    pub fn conflicts_with(&self, cluster_ip: IpAddr, serves_dns: bool) -> bool {
        self.protected.iter().any(|net| net.contains(&cluster_ip))
            || (!serves_dns && self.resolvers.contains(&cluster_ip))
    }

    /// Returns the transit guard of `family`, if it needs one.
    #[must_use]
    pub fn transit_guard(&self, family: Family) -> Option<&TransitGuard> {
        self.transit_guards.iter().find(|guard| guard.family == family)
    }

    /// The container networks of a family.
    pub fn container_networks(&self, family: Family) -> impl Iterator<Item = IpNet> {
        self.container_networks.iter().copied().filter(move |net| Family::from_ip(net.addr()) == family)
    }
}

impl TransitGuard {
    /// The incoming interface of each drop rule; `None` matches any.
    #[must_use]
    pub fn dropped_interfaces(&self) -> Vec<Option<&str>> {
        match &self.interfaces {
            Some(names) => names.iter().map(|name| Some(name.as_str())).collect(),
            None => vec![None],
        }
    }
}

/// Name of the iptables chain that accepts Service traffic past the host's firewall.
pub const ACCEPT_CHAIN: &str = "FAIRLEAD-ACCEPT";

/// The address of the node-local DNS resolver.
pub const DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 74, 53);
/// Name of the iptables nat chain that translates port 53 of [`DNS_ADDRESS`]. No data plane owns it.
pub const DNS_CHAIN: &str = "FAIRLEAD-DNS";
/// Name of the nftables table that does the same in nftables mode.
pub const DNS_TABLE: &str = "fairlead-dns";
/// Name of the nftables table that observes the handshakes of Service connections, in every mode. No data plane owns it.
pub const OUTLIER_TABLE: &str = "fairlead-outlier";
