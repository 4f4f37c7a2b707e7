//! The ipsets that the fixed rules match on, and their elements.
//!
//! Invariant: [`Set::from_name`] is the inverse of [`Set::name`]. Ipsets without [`PREFIX`] belong to other programs
//! and are never modified.

use crate::Family;
use crate::service::Protocol;
use ipnet::IpNet;
use std::fmt;
use std::net::IpAddr;

/// The prefix of all of Fairlead's ipset and chain names in IPVS mode.
pub const PREFIX: &str = "FAIRLEAD-";

/// One of Fairlead's ipsets. Each address family has its own instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Set {
    /// ClusterIPs. Traffic to ports that are not served is rejected.
    ClusterIps,
    /// External and load-balancer IPs that Fairlead makes local. Traffic to ports that are not served is rejected.
    Addresses,
    /// Frontends with endpoints. Their traffic is accepted so that it reaches IPVS.
    Served,
    /// Frontends of Services without endpoints. Their traffic is rejected.
    Refused,
    /// Frontends whose traffic policy excludes every endpoint. Their traffic is dropped.
    Dropped,
    /// Frontends without an endpoint for external clients, whose traffic is dropped.
    OutsideDropped,
    /// Frontends whose external clients reach only this node's endpoints. Each element stores the packet mark of the
    /// virtual server for those clients.
    Local,
    /// Frontends whose clients are masqueraded.
    Masquerade,
    /// Frontends that are restricted to source ranges.
    Guarded,
    /// The allowed (frontend, source range) pairs of the [`Set::Guarded`] frontends.
    Admitted,
    /// (endpoint, endpoint address) pairs, which match a pod that reaches itself through a Service.
    Hairpin,
    /// The health check NodePorts that load balancers probe.
    Health,
}

impl Set {
    /// All ipsets.
    pub const ALL: [Self; 12] = [
        Self::ClusterIps,
        Self::Addresses,
        Self::Served,
        Self::Refused,
        Self::Dropped,
        Self::OutsideDropped,
        Self::Local,
        Self::Masquerade,
        Self::Guarded,
        Self::Admitted,
        Self::Hairpin,
        Self::Health,
    ];

    fn suffix(self) -> &'static str {
        match self {
            Self::ClusterIps => "CLUSTER-IPS",
            Self::Addresses => "ADDRESSES",
            Self::Served => "SERVED",
            Self::Refused => "REFUSED",
            Self::Dropped => "DROPPED",
            Self::OutsideDropped => "OUTSIDE-DROPPED",
            Self::Local => "LOCAL",
            Self::Masquerade => "MASQUERADE",
            Self::Guarded => "GUARDED",
            Self::Admitted => "ADMITTED",
            Self::Hairpin => "HAIRPIN",
            Self::Health => "HEALTH",
        }
    }

    /// Returns the ipset's name, which fits the kernel's limit of 31 characters.
    #[must_use]
    pub fn name(self, family: Family) -> String {
        match family {
            Family::V4 => format!("{PREFIX}{}", self.suffix()),
            Family::V6 => format!("{PREFIX}6-{}", self.suffix()),
        }
    }

    /// Returns the family and ipset that have `name`, if any.
    #[must_use]
    pub fn from_name(name: &str) -> Option<(Family, Self)> {
        let rest = name.strip_prefix(PREFIX)?;
        let (family, suffix) = rest.strip_prefix("6-").map_or((Family::V4, rest), |suffix| (Family::V6, suffix));
        Self::ALL.into_iter().find(|set| set.suffix() == suffix).map(|set| (family, set))
    }

    /// Returns the ipset's type, such as `hash:ip`.
    #[must_use]
    pub fn kind(self) -> &'static str {
        match self {
            Self::ClusterIps | Self::Addresses => "hash:ip",
            Self::Admitted => "hash:ip,port,net",
            Self::Hairpin => "hash:ip,port,ip",
            _ => "hash:ip,port",
        }
    }

    /// Returns `true` if the ipset's elements store a packet mark.
    #[must_use]
    pub fn has_marks(self) -> bool {
        self == Self::Local
    }
}

/// An element of an ipset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Element {
    /// A `hash:ip` element: an address.
    Ip(IpAddr),
    /// A `hash:ip,port` element: an address, protocol and port.
    Port(IpAddr, Protocol, u16),
    /// A `hash:ip,port,ip` element: an address, protocol and port, and a source address.
    PortIp(IpAddr, Protocol, u16, IpAddr),
    /// A `hash:ip,port,net` element: an address, protocol and port, and a source network.
    PortNet(IpAddr, Protocol, u16, IpNet),
}

impl Element {
    /// Returns the element's first address.
    #[must_use]
    pub fn ip(&self) -> IpAddr {
        match self {
            Self::Ip(ip) | Self::Port(ip, ..) | Self::PortIp(ip, ..) | Self::PortNet(ip, ..) => *ip,
        }
    }

    /// Returns the element's address family.
    #[must_use]
    pub fn family(&self) -> Family {
        Family::from_ip(self.ip())
    }

    /// Returns the element's address, protocol and port, or `None` if it has no port.
    #[must_use]
    pub fn frontend(&self) -> Option<(IpAddr, Protocol, u16)> {
        match self {
            Self::Ip(_) => None,
            Self::Port(ip, protocol, port)
            | Self::PortIp(ip, protocol, port, _)
            | Self::PortNet(ip, protocol, port, _) => Some((*ip, *protocol, *port)),
        }
    }
}

impl fmt::Display for Element {
    /// Formats the element as `ipset` prints it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(ip) => write!(f, "{ip}"),
            Self::Port(ip, protocol, port) => write!(f, "{ip},{}:{port}", protocol.name()),
            Self::PortIp(ip, protocol, port, other) => write!(f, "{ip},{}:{port},{other}", protocol.name()),
            Self::PortNet(ip, protocol, port, net) => write!(f, "{ip},{}:{port},{net}", protocol.name()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_kernel_limit_and_round_trip() {
        for set in Set::ALL {
            for family in Family::ALL {
                let name = set.name(family);
                assert!(name.len() <= 31, "{name}");
                assert_eq!(Set::from_name(&name), Some((family, set)));
            }
        }
        for foreign in ["KUBE-CLUSTER-IP", "FAIRLEAD", "FAIRLEAD-", "FAIRLEAD-6-", "FAIRLEAD-OTHER", "SERVED"] {
            assert_eq!(Set::from_name(foreign), None, "{foreign}");
        }
    }
}
