//! Chooses the node's addresses among the host's, unless the administrator has named them. Pure.
//!
//! Invariant: an address is kept for as long as it is a valid choice, because a change replaces the node's endpoints.

use crate::kernel::network::Network;
use crate::plan::Family;
use std::net::IpAddr;

/// What tells the node's primary address from the host's other ones.
pub(crate) struct Hints<'a> {
    /// The interface that the administrator has named.
    pub interface: Option<&'a str>,
    /// The host's source addresses towards the servers.
    pub sources: &'a [IpAddr],
    /// Whether the agent may have started before the host's network was complete.
    pub is_booting: bool,
}

/// Returns the primary address that follows `current`. Without a better one, that is `current` even if it is gone.
pub(crate) fn primary(current: IpAddr, network: &Network, hints: &Hints<'_>) -> IpAddr {
    let family = Family::from_ip(current);
    // An interface may be missing for good, as after it has been renamed.
    if let Some(interface) = hints.interface.filter(|name| network.has_interface(name)) {
        return on_interface(Some(current), interface, family, network).unwrap_or(current);
    }
    let is_candidate = |ip: &IpAddr| Family::from_ip(*ip) == family && network.address(*ip).is_some();
    let candidates: Vec<IpAddr> = hints.sources.iter().copied().filter(is_candidate).collect();
    let is_provisional = hints.is_booting && hints.interface.is_none() && !candidates.contains(&current);
    if network.address(current).is_some() && !is_provisional {
        return current;
    }
    candidates.first().copied().unwrap_or(current)
}

/// Returns the node's address in the other IP family: one on the interface of `primary`, or else `current`.
pub(crate) fn second(current: Option<IpAddr>, primary: IpAddr, network: &Network) -> Option<IpAddr> {
    let family = if primary.is_ipv4() { Family::V6 } else { Family::V4 };
    let interface = network.address(primary).and_then(|address| network.name(address.interface));
    interface.and_then(|name| on_interface(current, name, family, network)).or(current)
}

/// Returns `current` if the interface has it, and otherwise the interface's first address of the family.
pub(crate) fn on_interface(current: Option<IpAddr>, name: &str, family: Family, network: &Network) -> Option<IpAddr> {
    let address = current.and_then(|ip| network.address(ip));
    if address.is_some_and(|address| network.name(address.interface) == Some(name)) {
        return current;
    }
    network.interface_address(name, family)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::network::{Address, Interface};

    /// Returns a host with eth0 and eth1, which have these addresses.
    fn host(eth0: &[&str], eth1: &[&str]) -> Network {
        let mut network = Network::default();
        for (interface, addresses) in [(0, eth0), (1, eth1)] {
            network.interfaces.insert(interface, Interface { name: format!("eth{interface}"), ..Interface::default() });
            let address = |net: &&str| Address { net: net.parse().unwrap(), interface, is_stable: true };
            network.addresses.extend(addresses.iter().map(address));
        }
        network
    }

    fn next(network: &Network, interface: Option<&str>, source: &str, is_booting: bool) -> String {
        let hints = Hints { interface, sources: &[source.parse().unwrap()], is_booting };
        primary("10.0.0.5".parse().unwrap(), network, &hints).to_string()
    }

    #[test]
    fn route_to_the_servers_decides_only_during_the_boot_or_once_the_address_is_gone() {
        let both = host(&["10.0.0.5/24"], &["10.1.0.5/24"]);
        assert_eq!(next(&both, None, "10.1.0.5", false), "10.0.0.5");
        assert_eq!(next(&both, None, "10.1.0.5", true), "10.1.0.5");
        assert_eq!(next(&both, None, "127.0.0.1", true), "10.0.0.5");
        assert_eq!(next(&host(&["10.0.0.6/24"], &[]), None, "10.0.0.6", false), "10.0.0.6");
    }

    #[test]
    fn named_interface_decides_while_it_exists() {
        let renewed = host(&["10.0.0.200/32", "10.0.0.6/24"], &["10.1.0.5/24"]);
        assert_eq!(next(&renewed, Some("eth0"), "10.1.0.5", true), "10.0.0.6");
        assert_eq!(next(&host(&[], &["10.1.0.5/24"]), Some("eth0"), "10.1.0.5", true), "10.0.0.5");
        assert_eq!(next(&host(&["10.0.0.4/24", "10.0.0.5/24"], &[]), Some("eth0"), "10.0.0.4", true), "10.0.0.5");
        assert_eq!(next(&renewed, Some("ens3"), "10.0.0.6", false), "10.0.0.6");
    }

    #[test]
    fn second_address_is_on_the_same_interface() {
        let (primary, old) = ("10.0.0.5".parse().unwrap(), "fd00::4".parse().ok());
        assert_eq!(second(old, primary, &host(&["10.0.0.5/24"], &["fd01::5/64"])), old);
        assert_eq!(second(old, primary, &host(&["10.0.0.5/24", "fd00::5/64"], &[])), "fd00::5".parse().ok());
    }
}
