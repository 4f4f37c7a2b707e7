//! Chooses the interfaces on which an address is announced, and describes them to the servers. Pure.

use crate::announce::packet::Mac;
use crate::host::is_engine_bridge_name;
use crate::plan::ipvs::DEVICE;
use fairlead_proto::v1::HostInterface;
use ipnet::IpNet;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Limits on the interfaces in a report, and on the subnets of each.
const MAX_REPORTED: (usize, usize) = (32, 8);

/// A network interface as the kernel lists it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// Interface name.
    pub name: String,
    /// The type as in `ip link add type`; empty for a physical interface.
    pub kind: String,
    /// `None` unless it is an Ethernet interface that uses ARP.
    pub mac: Option<Mac>,
    /// Index of the bridge, bond or similar device that receives this interface's frames; 0 if there is none.
    pub master: u32,
    /// Whether the interface is up and has a carrier.
    pub has_carrier: bool,
    /// How often the carrier has changed. Reveals an outage that has ended before the interface is read.
    pub carrier_changes: u32,
    /// Its addresses, link-local ones included.
    pub addresses: Vec<IpNet>,
    /// The default gateways that are reached through it, the preferred ones first.
    pub gateways: Vec<IpAddr>,
}

/// An interface that an address is announced on. It differs from an earlier value if neighbors may have missed something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attachment {
    /// Index of the interface.
    pub index: u32,
    /// Its Ethernet address.
    pub mac: Mac,
    carrier_changes: u32,
}

/// The host's interfaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interfaces {
    /// The interfaces that lead to other hosts, by index.
    external: BTreeMap<u32, Link>,
    /// The Ethernet addresses of all interfaces. Two interfaces on one network hear each other.
    macs: BTreeSet<Mac>,
    /// Whether the device of IPVS mode exists. It outlasts a change of mode while connections drain.
    pub has_ipvs_device: bool,
}

impl Link {
    /// The networks that the interface is attached to. Single addresses, such as keepalived's, say nothing about that.
    fn subnets(&self) -> impl Iterator<Item = IpNet> {
        self.routable().filter(|net| net.prefix_len() < net.max_prefix_len()).map(|net| net.trunc())
    }

    fn routable(&self) -> impl Iterator<Item = IpNet> {
        self.addresses.iter().copied().filter(|net| match net.addr() {
            IpAddr::V4(ip) => !ip.is_link_local(),
            IpAddr::V6(ip) => !ip.is_unicast_link_local(),
        })
    }

    fn is_external(&self) -> bool {
        let leads_to_guests = match self.kind.as_str() {
            "bridge" => is_engine_bridge_name(&self.name) || self.name.starts_with("virbr"),
            // A host that is itself a container has a veth with a subnet. The host's end of a container's veth has none.
            "veth" | "tun" => self.subnets().next().is_none(),
            _ => false,
        };
        self.mac.is_some() && self.master == 0 && !leads_to_guests
    }
}

impl Interfaces {
    /// Classifies the interfaces, given by index.
    pub fn new(links: &BTreeMap<u32, Link>) -> Self {
        let external = links.iter().filter(|(_, link)| link.is_external()).map(|(index, link)| {
            // The ports of local guests keep a bridge's carrier up when its uplink has none.
            let is_uplink = |port: &&Link| port.master == *index && !matches!(port.kind.as_str(), "veth" | "tun");
            let uplinks: Vec<&Link> = links.values().filter(|_| link.kind == "bridge").filter(is_uplink).collect();
            let has_uplink = uplinks.is_empty() || uplinks.iter().any(|port| port.has_carrier);
            (*index, Link { has_carrier: link.has_carrier && has_uplink, ..link.clone() })
        });
        Self {
            external: external.collect(),
            macs: links.values().filter_map(|link| link.mac).collect(),
            has_ipvs_device: links.values().any(|link| link.name == DEVICE),
        }
    }

    /// Returns the interfaces for `ip`: those in `names`, else the best one whose subnet contains it, else all that have
    /// an address of its family. A missing carrier never moves the address to another network.
    pub fn select(&self, ip: IpAddr, names: &[String]) -> Vec<Attachment> {
        let attach = |(index, link): (&u32, &Link)| {
            let mac = link.mac.filter(|_| link.has_carrier)?;
            Some(Attachment { index: *index, mac, carrier_changes: link.carrier_changes })
        };
        let all = self.external.iter();
        if !names.is_empty() {
            return all.filter(|(_, link)| names.contains(&link.name)).filter_map(attach).collect();
        }
        let prefix = |link: &Link| link.subnets().filter(|net| net.contains(&ip)).map(|net| net.prefix_len()).max();
        let matching = all.clone().filter(|(_, link)| prefix(link).is_some());
        if let Some(best) = matching.max_by_key(|(index, link)| (link.has_carrier, prefix(link), Reverse(**index))) {
            return attach(best).into_iter().collect();
        }
        let has_family = |link: &Link| link.routable().any(|net| net.addr().is_ipv4() == ip.is_ipv4());
        all.filter(|(_, link)| has_family(link)).filter_map(attach).collect()
    }

    /// Returns the interfaces with a carrier. Addresses that come and go within a subnet do not change the result.
    pub fn report(&self) -> Vec<HostInterface> {
        let describe = |link: &Link| {
            let subnets = BTreeSet::from_iter(link.subnets()).into_iter().take(MAX_REPORTED.1);
            HostInterface { name: link.name.clone(), subnets: subnets.map(|net| net.to_string()).collect() }
        };
        let mut report: Vec<_> = self.external.values().filter(|link| link.has_carrier).map(describe).collect();
        report.sort_by_key(|interface| (interface.subnets.is_empty(), interface.name.clone()));
        report.truncate(MAX_REPORTED.0);
        report
    }

    /// Returns whether `mac` belongs to this host.
    pub fn is_own(&self, mac: Mac) -> bool {
        self.macs.contains(&mac)
    }

    /// Returns the Ethernet address of an interface that has a carrier.
    pub fn mac(&self, index: u32) -> Option<Mac> {
        self.external.get(&index).filter(|link| link.has_carrier)?.mac
    }

    /// Returns whether `ip` is in a subnet of an interface.
    pub fn is_on_link(&self, index: u32, ip: IpAddr) -> bool {
        self.external.get(&index).is_some_and(|link| link.subnets().any(|net| net.contains(&ip)))
    }

    /// Returns this host's address on an interface in the subnet of `ip`, or else its first one of that family.
    pub fn source_for(&self, index: u32, ip: IpAddr) -> Option<IpAddr> {
        let own = self.external.get(&index)?.routable().filter(|net| net.addr().is_ipv4() == ip.is_ipv4());
        own.min_by_key(|net| !net.contains(&ip)).map(|net| net.addr())
    }

    /// Returns the preferred default gateway on an interface.
    pub fn gateway(&self, index: u32, is_ipv6: bool) -> Option<IpAddr> {
        self.external.get(&index)?.gateways.iter().copied().find(|gateway| gateway.is_ipv6() == is_ipv6)
    }

    /// Returns the name of an interface.
    pub fn name(&self, index: u32) -> Option<&str> {
        self.external.get(&index).map(|link| link.name.as_str())
    }

    /// Returns the IPv6 link-local address of an interface.
    pub fn link_local(&self, index: u32) -> Option<Ipv6Addr> {
        self.external.get(&index)?.addresses.iter().find_map(|net| match net.addr() {
            IpAddr::V6(ip) if ip.is_unicast_link_local() => Some(ip),
            _ => None,
        })
    }

    /// Returns the first IPv4 address of each interface, by index.
    pub fn primary_addresses(&self) -> BTreeMap<u32, Ipv4Addr> {
        let ipv4 = |net: IpNet| if let IpAddr::V4(ip) = net.addr() { Some(ip) } else { None };
        self.external.iter().filter_map(|(index, link)| Some((*index, link.routable().find_map(ipv4)?))).collect()
    }

    /// Returns the interfaces that have an IPv4 address, with their indexes.
    pub fn with_ipv4(&self) -> impl Iterator<Item = (u32, &Link)> {
        let links = self.external.iter().map(|(index, link)| (*index, link));
        links.filter(|(_, link)| link.routable().any(|net| net.addr().is_ipv4()))
    }

    /// Returns the host's own addresses on these interfaces.
    pub fn addresses(&self) -> BTreeSet<IpAddr> {
        self.external.values().flat_map(Link::routable).map(|net| net.addr()).collect()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn link(name: &str, kind: &str, addresses: &[&str]) -> Link {
        let addresses = addresses.iter().map(|net| net.parse().unwrap()).collect();
        let mac = Some([2, 0, 0, 0, 0, *name.as_bytes().last().unwrap()]);
        Link { name: name.into(), kind: kind.into(), mac, has_carrier: true, addresses, ..Link::default() }
    }

    /// Numbers the interfaces from 1.
    pub fn interfaces(links: &[Link]) -> Interfaces {
        Interfaces::new(&(1..).zip(links.iter().cloned()).collect())
    }

    fn selected(links: &[Link], ip: &str, names: &[&str]) -> Vec<u32> {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        interfaces(links).select(ip.parse().unwrap(), &names).iter().map(|attachment| attachment.index).collect()
    }

    #[test]
    fn selects_by_name_then_subnet_then_family() {
        let links =
            [link("eth0", "", &["10.0.0.1/24", "fd00::1/64"]), link("eth1", "", &["192.0.2.1/24", "fe80::1/64"])];
        assert_eq!(selected(&links, "192.0.2.200", &["eth0", "eth9"]), [1]);
        assert_eq!(selected(&links, "192.0.2.200", &["eth9"]), [0; 0]);
        assert_eq!(selected(&links, "192.0.2.200", &[]), [2]);
        assert_eq!(selected(&links, "203.0.113.1", &[]), [1, 2]);
        assert_eq!(selected(&links, "2001:db8::1", &[]), [1]);
    }

    #[test]
    fn lost_carrier_falls_back_only_within_the_subnet() {
        let mut links = vec![link("eth0", "", &["10.0.0.1/24"]), link("eth1", "", &["192.0.2.1/24"])];
        links.push(link("eth2", "", &["192.0.2.2/24"]));
        assert_eq!(selected(&links, "192.0.2.200", &[]), [2]);
        links[1].has_carrier = false;
        assert_eq!(selected(&links, "192.0.2.200", &[]), [3]);
        links[2].has_carrier = false;
        assert_eq!(selected(&links, "192.0.2.200", &[]), [0; 0]);
    }

    #[test]
    fn reports_bridges_bonds_and_vlans_but_not_ports_or_containers() {
        let links = [
            link("br-lan", "bridge", &["192.0.2.1/24"]),
            link("bond0", "bond", &[]),
            link("bond0.7", "vlan", &["10.7.0.1/24"]),
            Link { master: 1, ..link("eth0", "", &[]) },
            Link { master: 2, ..link("eth1", "", &[]) },
            link("docker0", "bridge", &["172.17.0.1/16"]),
            link("br-0123456789ab", "bridge", &["172.18.0.1/16"]),
            link("veth1", "veth", &["10.88.0.1/32", "fe80::1/64"]),
            Link { mac: None, ..link("wg0", "wireguard", &["10.9.0.1/24"]) },
        ];
        let names: Vec<String> = interfaces(&links).report().into_iter().map(|interface| interface.name).collect();
        assert_eq!(names, ["bond0.7", "br-lan", "bond0"]);
    }

    #[test]
    fn bridge_needs_carrier_on_an_uplink() {
        let uplink = Link { master: 1, has_carrier: false, ..link("eth0", "", &[]) };
        let links = [link("br0", "bridge", &["192.0.2.1/24"]), uplink, Link { master: 1, ..link("vnet0", "tun", &[]) }];
        assert_eq!(interfaces(&links).report(), []);
    }

    #[test]
    fn report_ignores_temporary_and_floating_addresses() {
        let report = |addresses: &[&str]| interfaces(&[link("eth0", "", addresses)]).report();
        assert_eq!(report(&["fd00::1/64"]), report(&["fd00::9/64", "192.0.2.9/32", "fe80::1/64", "fd00::1/64"]));
    }
}
