//! Ports that a container engine publishes on the host.
//!
//! The kernel translates a connection's destination only once, so a Service rule that targeted the host's port would
//! bypass the engine's own rule. On the container's node, the Service therefore targets the container directly.

use crate::Family;
use crate::extensions::HostExtension;
use crate::protocol::Protocol;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// A port of the host that leads to one address of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublishedPort {
    /// Transport protocol.
    pub protocol: Protocol,
    /// The host address that it is bound to; `None` means every address in the container address's family.
    pub host_address: Option<IpAddr>,
    /// Port on the host.
    pub host_port: u16,
    /// Address and port in the container.
    pub container: SocketAddr,
}

/// Published ports, indexed by their host side. Clones share the index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublishedPorts {
    index: Arc<BTreeMap<HostPort, SocketAddr>>,
    pub(crate) extension: HostExtension,
}

type HostPort = (Family, Protocol, Option<IpAddr>, u16);

impl PublishedPorts {
    /// Returns whether no port is published.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    /// Returns the container address for `endpoint`, if it is a published port on one of the `host` addresses.
    #[must_use]
    pub fn container(&self, protocol: Protocol, endpoint: SocketAddr, host: &[IpAddr]) -> Option<SocketAddr> {
        let get =
            |address| self.index.get(&(Family::from_ip(endpoint.ip()), protocol, address, endpoint.port())).copied();
        get(Some(endpoint.ip())).or_else(|| get(None)).filter(|_| host.contains(&endpoint.ip()))
    }

    /// The inverse of [`Self::container`].
    pub(crate) fn host_port(&self, protocol: Protocol, container: SocketAddr, host: &[IpAddr]) -> Option<SocketAddr> {
        let ports = self.index.iter().filter(|(_, to)| **to == container).map(|((.., port), _)| *port);
        let mut candidates = ports.flat_map(|port| host.iter().map(move |ip| SocketAddr::new(*ip, port)));
        candidates.find(|endpoint| self.container(protocol, *endpoint, host) == Some(container))
    }
}

impl FromIterator<PublishedPort> for PublishedPorts {
    /// The first of several entries for one host port wins.
    fn from_iter<I: IntoIterator<Item = PublishedPort>>(ports: I) -> Self {
        let mut index = BTreeMap::new();
        for port in ports {
            let key = (Family::from_ip(port.container.ip()), port.protocol, port.host_address, port.host_port);
            index.entry(key).or_insert(port.container);
        }
        Self { index: Arc::new(index), extension: HostExtension::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_only_matching_host_address_family_and_protocol() {
        let port = |host_address: Option<&str>, host_port, container: &str| PublishedPort {
            protocol: Protocol::Tcp,
            host_address: host_address.map(|ip| ip.parse().unwrap()),
            host_port,
            container: container.parse().unwrap(),
        };
        let ports = PublishedPorts::from_iter([
            port(None, 8080, "172.17.0.2:80"),
            port(Some("192.0.2.1"), 9090, "172.17.0.3:80"),
        ]);
        let host = ["10.0.0.11", "192.0.2.1", "fd00::11"].map(|ip| ip.parse().unwrap());
        let find = |protocol, endpoint: &str| {
            ports.container(protocol, endpoint.parse().unwrap(), &host).map(|container| container.to_string())
        };
        assert_eq!(find(Protocol::Tcp, "10.0.0.11:8080").as_deref(), Some("172.17.0.2:80"));
        assert_eq!(find(Protocol::Tcp, "192.0.2.1:9090").as_deref(), Some("172.17.0.3:80"));
        for other in ["10.0.0.12:8080", "10.0.0.11:9090", "[fd00::11]:8080"] {
            assert_eq!(find(Protocol::Tcp, other), None, "{other}");
        }
        assert_eq!(find(Protocol::Udp, "10.0.0.11:8080"), None);
    }
}
