//! Decides whom a firewall rule for one of this host's ports has to admit. Pure.

use crate::host::firewall::inbound::frontends::is_public;
use crate::kernel::network::Network;
use ipnet::IpNet;
use std::net::IpAddr;

/// The shortest prefixes of a network that is taken to have one owner. Clouds give a customer's own subnet up to a /20,
/// while the private networks that hosting providers share between customers are a /17 or larger.
const MIN_IPV4_PREFIX: u8 = 20;
const MIN_IPV6_PREFIX: u8 = 64;

/// The hosts that connect to one address of this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Audience {
    /// The network of that address, if it is the cluster's own. A rule may then admit all of it.
    pub subnet: Option<IpNet>,
    pub(super) hosts: Vec<Sender>,
    /// Whether a further host is behind NAT, so that its packets come from an unknown address.
    pub(super) has_hidden_host: bool,
}

/// Where a host's packets come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Sender {
    pub address: IpAddr,
    pub interface: Option<String>,
}

impl Audience {
    /// Takes the addresses of each host that connects to `own`, the primary one first.
    #[must_use]
    pub fn new(network: &Network, own: IpAddr, hosts: &[Vec<IpAddr>]) -> Self {
        let link = network.address(own).map(|address| address.net.trunc());
        let mut audience = Self { subnet: link.filter(is_own_network), ..Self::default() };
        for addresses in hosts {
            for address in source_addresses(addresses, own, link) {
                let route = network.route_to(address.into());
                let has_own_route = route.is_some_and(|route| route.destination.prefix_len() > 0);
                if is_public(own) && !is_public(address) && !has_own_route {
                    audience.has_hidden_host = true;
                    continue;
                }
                let interface = route.and_then(|route| network.name(route.interface)).map(str::to_owned);
                audience.hosts.push(Sender { address, interface });
            }
        }
        audience
    }

    /// Returns whether no host connects.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.hosts.is_empty() && !self.has_hidden_host
    }
}

/// Returns those of a host's `addresses` from which it may connect to `own`, which is in the network `link`.
///
/// Its kernel chooses among them, and need not choose the primary one.
fn source_addresses(addresses: &[IpAddr], own: IpAddr, link: Option<IpNet>) -> Vec<IpAddr> {
    let of_family = || addresses.iter().copied().filter(|ip| ip.is_ipv4() == own.is_ipv4());
    let on_link: Vec<IpAddr> = of_family().filter(|ip| link.is_some_and(|link| link.contains(ip))).collect();
    if !on_link.is_empty() {
        return on_link;
    }
    match of_family().next() {
        Some(primary) if is_public(primary) => of_family().filter(|ip| is_public(*ip)).collect(),
        primary => Vec::from_iter(primary),
    }
}

/// Returns whether a network is private, and too small to be shared by a provider's customers.
fn is_own_network(network: &IpNet) -> bool {
    let min_prefix = if network.addr().is_ipv4() { MIN_IPV4_PREFIX } else { MIN_IPV6_PREFIX };
    is_private(network.addr()) && (min_prefix..network.max_prefix_len()).contains(&network.prefix_len())
}

/// Unlike the opposite of [`is_public`], this leaves out 100.64.0.0/10, which is always a provider's.
fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_private(),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::network::tests::{host, ips, route};

    fn audience(own: &str, hosts: &[&[&str]]) -> Audience {
        let mut network = host(&[("eth0", own), ("wg0", "172.20.0.1/24")]);
        network.routes.push(route("0.0.0.0/0", None));
        let hosts: Vec<_> = hosts.iter().map(|addresses| ips(addresses)).collect();
        Audience::new(&network, own.parse::<IpNet>().unwrap().addr(), &hosts)
    }

    fn senders(audience: &Audience) -> Vec<IpAddr> {
        audience.hosts.iter().map(|sender| sender.address).collect()
    }

    #[test]
    fn only_a_small_private_network_is_the_clusters_own() {
        for own in ["10.0.0.11/24", "172.31.0.5/20", "fd00::11/64"] {
            assert_eq!(audience(own, &[]).subnet, Some(own.parse::<IpNet>().unwrap().trunc()));
        }
        let public = ["203.0.113.11/24", "2001:db8::11/64"];
        for own in public.into_iter().chain(["192.168.130.7/17", "100.64.0.5/24", "10.0.0.2/32", "fd00::11/48"]) {
            assert_eq!(audience(own, &[]).subnet, None, "{own}");
        }
    }

    #[test]
    fn each_host_sends_from_one_address() {
        let hosts: [&[&str]; 3] =
            [&["203.0.113.12", "10.0.0.12"], &["fd00::13", "10.1.0.13", "10.2.0.13"], &["fd00::14"]];
        assert_eq!(senders(&audience("10.0.0.11/24", &hosts)), ips(&["10.0.0.12", "10.1.0.13"]));
    }

    #[test]
    fn a_private_host_beyond_the_internet_is_not_named() {
        let found = audience("203.0.113.11/24", &[&["192.168.1.5"], &["172.20.0.2"]]);
        assert_eq!((senders(&found), found.has_hidden_host), (ips(&["172.20.0.2"]), true));
    }

    #[test]
    fn a_host_may_send_from_any_of_its_addresses_on_the_way() {
        let sources = |addresses: &[&str]| {
            let addresses: Vec<IpAddr> = addresses.iter().map(|text| text.parse().unwrap()).collect();
            let found = source_addresses(&addresses, "203.0.113.11".parse().unwrap(), "203.0.113.0/24".parse().ok());
            found.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(sources(&["203.0.113.112", "10.0.0.12", "203.0.113.12"]), ["203.0.113.112", "203.0.113.12"]);
        assert_eq!(sources(&["198.51.100.2", "10.0.0.12", "192.0.2.2", "fd00::2"]), ["198.51.100.2", "192.0.2.2"]);
        assert_eq!(sources(&["10.0.1.12", "192.168.122.1"]), ["10.0.1.12"]);
    }
}
