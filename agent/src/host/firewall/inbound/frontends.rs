//! Classifies the addresses and ports at which other machines reach Services, and the networks that they come from. Pure.

use crate::kernel::network::Network;
use crate::plan::service::Protocol;
use fairlead_proto::model::assignment;
use fairlead_proto::v1::ServiceItem;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The networks that the Internet does not route: RFC 1918, shared address space, unique local and link-local.
pub(crate) const PRIVATE_NETWORKS: [IpNet; 7] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 0)), 8),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(172, 16, 0, 0)), 12),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(192, 168, 0, 0)), 16),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(100, 64, 0, 0)), 10),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(169, 254, 0, 0)), 16),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0)), 7),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10),
];

/// An address and port of a Service that is meant for other machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Frontend {
    /// `None` for a NodePort, which is served on every address of the node.
    pub address: Option<IpAddr>,
    pub protocol: Protocol,
    pub port: u16,
}

/// What a firewall that denies by default does with a [`Frontend`]. An explicit denial applies to both kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Exposure {
    /// The operator has asked for it, so it is open.
    Requested,
    /// A NodePort that only comes with a pool's address. Like any port of the host, it is closed until it is allowed.
    Implicit,
}

/// Returns the frontends of a Service.
pub(crate) fn of_service(item: &ServiceItem) -> BTreeMap<Frontend, Exposure> {
    // Unless a pool serves the Service, its NodePorts are how another load balancer reaches it.
    let is_served_by_pool = item.annotations.contains_key(assignment::ITEM_KEY);
    let of_node_ports = if is_served_by_pool { Exposure::Implicit } else { Exposure::Requested };
    let addresses = item.external_ips.iter().chain(&item.load_balancer_ips);
    let addresses: Vec<IpAddr> = addresses.filter_map(|address| address.parse().ok()).collect();

    let mut frontends = BTreeMap::new();
    let mut add = |address: Option<IpAddr>, protocol: Protocol, port: i64, exposure: Exposure| {
        // Zero stands for a port that is not allocated.
        if let Ok(port @ 1..) = u16::try_from(port) {
            frontends.insert(Frontend { address, protocol, port }, exposure);
        }
    };
    for port in &item.ports {
        let Some(protocol) = Protocol::from_kubernetes(&port.protocol) else { continue };
        add(None, protocol, port.node_port.into(), of_node_ports);
        for address in &addresses {
            add(Some(*address), protocol, port.port.into(), Exposure::Requested);
        }
    }
    add(None, Protocol::Tcp, item.health_check_node_port.into(), of_node_ports);
    frontends
}

/// Returns whether the Internet may route `ip`.
pub(crate) fn is_public(ip: IpAddr) -> bool {
    !ip.is_loopback() && !PRIVATE_NETWORKS.iter().any(|network| network.contains(&ip))
}

/// Returns the names of the interfaces on which strangers may be the host's neighbours.
///
/// IPv4 decides where an interface has it, because a home or office network has public IPv6 addresses too.
pub(crate) fn public_interfaces(network: &Network) -> BTreeSet<String> {
    let is_public_interface = |index: u32| {
        let addresses = network.addresses.iter().filter(|address| address.interface == index);
        let (ipv4, ipv6): (Vec<_>, Vec<_>) = addresses.map(|address| address.net.addr()).partition(IpAddr::is_ipv4);
        let deciding = if ipv4.is_empty() { ipv6 } else { ipv4 };
        deciding.into_iter().any(is_public)
    };
    let public = network.interfaces.iter().filter(|(index, _)| is_public_interface(**index));
    public.map(|(_, interface)| interface.name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::network::tests::host;
    use fairlead_proto::v1::ServicePort;

    #[test]
    fn only_a_pool_address_makes_node_ports_implicit() {
        let mut item = ServiceItem {
            ports: vec![ServicePort { port: 80, node_port: 30080, ..ServicePort::default() }],
            load_balancer_ips: vec!["10.0.0.200".into()],
            health_check_node_port: 30081,
            ..ServiceItem::default()
        };
        let ports = |item: &ServiceItem| -> Vec<(u16, Exposure)> {
            of_service(item).into_iter().map(|(frontend, exposure)| (frontend.port, exposure)).collect()
        };
        assert_eq!(ports(&item), [30080, 30081, 80].map(|port| (port, Exposure::Requested)));
        item.annotations.insert(assignment::ITEM_KEY.into(), r#"[{"ip":"10.0.0.200"}]"#.into());
        assert_eq!(ports(&item), [(30080, Exposure::Implicit), (30081, Exposure::Implicit), (80, Exposure::Requested)]);
    }

    #[test]
    fn an_interface_is_public_by_its_ipv4_addresses() {
        let network = host(&[("eth0", "10.0.0.11/24"), ("eth1", "203.0.113.11/24"), ("eth2", "2001:db8::11/64")]);
        assert_eq!(Vec::from_iter(public_interfaces(&network)), ["eth1", "eth2"]);
    }
}
