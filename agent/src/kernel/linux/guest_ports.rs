//! Finds out which port of a bridge leads to which container's address.

use super::RouteSocket;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

/// The host's end of a container's link. It lasts as long as the container is on that network, and the kernel does not
/// use its index again before a reboot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct GuestPort {
    pub index: u32,
    pub name: String,
}

/// Returns the ports of all bridges.
pub(crate) fn list(socket: &mut RouteSocket) -> io::Result<BTreeSet<GuestPort>> {
    let ports = socket.links()?.into_iter().filter(|(_, link)| link.master_kind == "bridge");
    Ok(ports.map(|(index, link)| GuestPort { index, name: link.name }).collect())
}

/// Returns the port behind which each container's address is. It makes one request per port.
///
/// # Errors
/// The kind is `Unsupported` before Linux 4.20.
pub(crate) fn by_address(socket: &mut RouteSocket) -> io::Result<BTreeMap<IpAddr, GuestPort>> {
    let own_addresses = socket.addresses()?;
    let mut ports = BTreeMap::new();
    for (index, link) in socket.links()? {
        let Some(namespace) = link.peer_namespace.filter(|_| link.master_kind == "bridge") else { continue };
        let addresses = match socket.peer_addresses(namespace) {
            Ok(addresses) => addresses,
            Err(error) if error.kind() == io::ErrorKind::Unsupported => return Err(error),
            // The container has just ended.
            Err(_) => continue,
        };
        // The namespace also has the addresses of the container's other networks.
        let is_on_bridge =
            |ip: &IpAddr| own_addresses.iter().any(|own| own.interface == link.master && own.net.contains(ip));
        for ip in addresses.into_iter().filter(is_on_bridge) {
            ports.insert(ip, GuestPort { index, name: link.name.clone() });
        }
    }
    Ok(ports)
}
