//! Derives the facts for rule planning from a snapshot of the host's network. Pure.

use crate::host::overlap::Overlap;
use crate::kernel::network::Network;
use crate::plan::published::{PublishedPort, PublishedPorts};
use crate::plan::{Family, HostFacts};
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// Sets the facts that keep the rules away from the host's own traffic. `peers` are the other nodes' addresses.
///
/// A peer inside a range only stops the drop of unallocated addresses. It does not disable a ClusterIP, because one node
/// could then take a Service away from all others by reporting its address.
pub fn protect(facts: &mut HostFacts, overlaps: &[Overlap], ranges: &[IpNet], peers: &BTreeSet<IpAddr>) {
    let is_shared = |range: &&IpNet| {
        overlaps.iter().any(|overlap| overlap.range == **range) || peers.iter().any(|ip| range.contains(ip))
    };
    facts.shared_ranges = ranges.iter().filter(is_shared).copied().collect();
    let avoidable = || overlaps.iter().filter(|overlap| !overlap.covers_range());
    facts.protected = avoidable().filter(|overlap| !overlap.is_resolver).map(|overlap| overlap.net).collect();
    facts.resolvers = avoidable().filter(|overlap| overlap.is_resolver).map(|overlap| overlap.net.addr()).collect();
}

/// The addresses of the host's gateways and resolvers.
pub fn infrastructure(network: &Network) -> impl Iterator<Item = IpAddr> {
    network.routes.iter().flat_map(|route| &route.gateways).chain(&network.resolvers).copied()
}

/// The families in which the host has several interfaces or networks.
#[must_use]
pub fn multihomed(network: &Network) -> Vec<Family> {
    Family::ALL.into_iter().filter(|family| network.is_multihomed(*family)).collect()
}

/// The network of the host's bridge that a container is attached to.
#[must_use]
pub fn bridge_network(network: &Network, container: IpAddr) -> Option<IpNet> {
    let address = network.connected(container)?;
    network.interfaces.get(&address.interface)?.is_bridge.then(|| address.net.trunc())
}

/// Returns the ports that the engines have `reported`, and the others that were `discovered` in the host's NAT rules. Those
/// rules are read less often, so they may still lead to the container that had a port before.
pub fn merge_ports(mut reported: Vec<PublishedPort>, discovered: &[PublishedPort]) -> Vec<PublishedPort> {
    let known: PublishedPorts = reported.iter().copied().collect();
    let is_reported = |port: &PublishedPort| {
        let Some(address) = port.host_address else { return false };
        known.container(port.protocol, SocketAddr::new(address, port.host_port), &[address]).is_some()
    };
    reported.extend(discovered.iter().filter(|port| !is_reported(port)));
    reported
}

/// Sets the published ports whose containers the host reaches directly, and their networks. A network stays listed while
/// it exists, so that restarting its only container does not rewrite the fixed rules.
pub fn publish<'a>(facts: &mut HostFacts, ports: impl Iterator<Item = &'a PublishedPort>, network: &Network) {
    let exists = |net: &IpNet| bridge_network(network, net.addr()) == Some(*net);
    let mut networks: BTreeSet<IpNet> = facts.container_networks.iter().copied().filter(exists).collect();
    let attached = ports.filter_map(|port| {
        networks.insert(bridge_network(network, port.container.ip())?);
        Some(*port)
    });
    facts.set_published(attached.collect());
    facts.container_networks = networks.into_iter().collect();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::overlap;
    use crate::kernel::network::tests::{host, ips, route};
    use crate::plan::service::Protocol;

    fn protected(network: &Network, peers: &[&str]) -> HostFacts {
        let (mut facts, ranges) = (HostFacts::default(), ["10.96.0.0/12".parse().unwrap()]);
        protect(&mut facts, &overlap::find(network, &ranges, &[]), &ranges, &ips(peers).into_iter().collect());
        facts
    }

    #[test]
    fn cluster_ips_conflict_with_avoidable_networks() {
        let mut network = host(&[("eth0", "10.100.0.11/24")]);
        network.routes.push(route("10.0.0.0/8", Some("10.100.0.1")));
        network.resolvers = ips(&["10.96.0.10"]);
        let facts = protected(&network, &[]);
        let conflicts = |ip: &str, serves_dns| facts.conflicts_with(ip.parse().unwrap(), serves_dns);
        assert!(conflicts("10.100.0.1", true) && conflicts("10.96.0.10", false));
        assert!(!conflicts("10.96.0.80", false) && !conflicts("10.96.0.10", true));
    }

    #[test]
    fn peer_in_range_marks_it_shared_without_disabling_services() {
        let network = host(&[("eth0", "192.0.2.1/24")]);
        assert_eq!(protected(&network, &["192.0.2.2"]), HostFacts::default());
        let facts = protected(&network, &["10.96.0.80"]);
        assert_eq!((facts.shared_ranges.len(), facts.protected.len()), (1, 0));
    }

    #[test]
    fn engine_overrules_what_was_discovered_about_its_port() {
        let port = |host_address: Option<&str>, host_port, container: &str| PublishedPort {
            protocol: Protocol::Tcp,
            host_address: host_address.map(|address| address.parse().unwrap()),
            host_port,
            container: container.parse().unwrap(),
        };
        let reported = port(None, 1, "172.17.0.4:80");
        let (outdated, other) =
            (port(Some("10.0.0.11"), 1, "172.17.0.2:80"), port(Some("10.0.0.11"), 2, "172.17.0.3:80"));
        assert_eq!(merge_ports(vec![reported], &[outdated, other]), [reported, other]);
    }

    #[test]
    fn publishes_only_containers_on_host_bridges() {
        let network = host(&[("eth0", "10.0.0.11/24"), ("docker0", "172.17.0.1/16")]);
        let port = |host_port, container: &str| PublishedPort {
            protocol: Protocol::Tcp,
            host_address: None,
            host_port,
            container: container.parse().unwrap(),
        };
        let ports = [port(1, "172.17.0.2:80"), port(2, "10.0.2.100:80"), port(3, "10.0.0.50:80")];
        let mut facts = HostFacts::default();
        publish(&mut facts, ports.iter(), &network);
        assert_eq!(facts.published, ports.into_iter().take(1).collect());
        publish(&mut facts, [].iter(), &network);
        assert_eq!(facts.container_networks, ["172.17.0.0/16".parse().unwrap()]);
        publish(&mut facts, [].iter(), &host(&[]));
        assert_eq!(facts.container_networks, []);
    }
}
