//! Finds the source addresses that belong to this host or to its containers.

use crate::kernel::linux::RouteSocket;
use crate::kernel::snapshot::{AddressEntry, Link, is_link_local};
use crate::plan::ipvs::DEVICE;
use fairlead_proto::model::pod_network;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Name prefixes of the bridges of Docker, podman, CNI, nerdctl and the pod network.
const BRIDGE_PREFIXES: [&str; 5] = ["docker", "podman", "cni", "nerdctl", pod_network::BRIDGE];
/// Docker names a user-defined network's bridge `br-` and this many hexadecimal digits.
const NETWORK_ID_DIGITS: usize = 12;

/// Returns each address of the host as a full-length prefix, and the networks of its container bridges. Reads the calling
/// thread's network namespace, and needs no privileges.
///
/// IPv6 link-local addresses are left out, because a host on another link may have the same one.
///
/// # Errors
/// The interfaces or addresses cannot be read.
pub fn local_networks() -> io::Result<Vec<IpNet>> {
    read(is_engine_bridge_name)
}

/// Like [`local_networks`], with bridges of any name, such as `lxcbr0`. It is for a listener that only this host's guests
/// have a route to: where the host is itself a container, its uplink looks like a guest's port.
pub(crate) fn guest_networks() -> io::Result<Vec<IpNet>> {
    read(|_| true)
}

fn read(is_wanted_bridge: fn(&str) -> bool) -> io::Result<Vec<IpNet>> {
    let mut socket = RouteSocket::open()?;
    let links = socket.links()?;
    let addresses = socket.addresses()?;
    Ok(select(&links, &addresses, is_wanted_bridge))
}

/// Returns the host's addresses, and the networks of the bridges that lead only to guests and have a wanted name.
fn select(links: &BTreeMap<u32, Link>, addresses: &[AddressEntry], is_wanted_bridge: fn(&str) -> bool) -> Vec<IpNet> {
    // A bridge with any other kind of port than veth extends beyond this host.
    let uplinks = links.values().filter(|link| link.kind != "veth");
    let with_uplink: BTreeSet<u32> = uplinks.map(|link| link.master).collect();

    let mut networks = BTreeSet::new();
    for address in addresses {
        let Some(link) = links.get(&address.interface) else {
            continue;
        };
        let ip = address.net.addr();
        let is_ipv6_link_local = ip.is_ipv6() && is_link_local(ip);
        if link.name == DEVICE || is_ipv6_link_local {
            continue;
        }
        networks.insert(IpNet::from(ip));

        let leads_only_to_guests = link.kind == "bridge" && !with_uplink.contains(&address.interface);
        // Every link has the same link-local network, so it does not identify this host's guests.
        if leads_only_to_guests && is_wanted_bridge(&link.name) && !is_link_local(ip) {
            networks.insert(address.net.trunc());
        }
    }
    networks.into_iter().collect()
}

/// Returns whether a container engine or the pod network would give a bridge this name.
///
/// Stricter than [`crate::kernel::network::Interface::is_container_bridge`], which also accepts `br-lan`.
pub(crate) fn is_engine_bridge_name(name: &str) -> bool {
    if let Some(id) = name.strip_prefix("br-") {
        return id.len() == NETWORK_ID_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    }
    BRIDGE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The networks of a host with one interface, which has one port.
    fn networks(name: &str, kind: &str, port_kind: &str, address: &str) -> Vec<String> {
        let link =
            |name: &str, kind: &str, master| Link { name: name.into(), kind: kind.into(), master, ..Link::default() };
        let links = BTreeMap::from([(2, link(name, kind, 0)), (3, link("port", port_kind, 2))]);
        let address = AddressEntry::new(address.parse().unwrap(), 2);
        select(&links, &[address], is_engine_bridge_name).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn includes_networks_of_container_bridges() {
        for name in ["docker0", "br-0123456789ab", "podman1", "cni0", "cni-podman0"] {
            assert_eq!(networks(name, "bridge", "veth", "172.17.0.1/16"), ["172.17.0.0/16", "172.17.0.1/32"], "{name}");
        }
    }

    #[test]
    fn excludes_bridged_lan() {
        for (name, kind, port_kind) in [
            ("br0", "bridge", "veth"),
            ("br-lan", "bridge", "veth"),
            ("docker0", "bridge", ""),
            ("podman0", "bridge", "vlan"),
            ("docker0", "macvlan", "veth"),
        ] {
            assert_eq!(networks(name, kind, port_kind, "192.0.2.1/24"), ["192.0.2.1/32"], "{name} {port_kind}");
        }
    }

    #[test]
    fn excludes_link_local_networks_and_ipvs_device() {
        assert_eq!(networks("docker0", "bridge", "veth", "169.254.3.4/16"), ["169.254.3.4/32"]);
        assert_eq!(networks("docker0", "bridge", "veth", "fe80::1/64"), [""; 0]);
        assert_eq!(networks(DEVICE, "dummy", "veth", "10.96.0.1/32"), [""; 0]);
    }
}
