//! Recognizes the nodes that run on the leader's host.

use fairlead_proto::simulation;
use fairlead_proto::v1::Node;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

/// The cache is emptied at this size, which only addresses that have long gone out of use can fill.
const MAX_CACHED: usize = 65_536;

/// Remembers which of the nodes' addresses belong to this host.
#[derive(Default)]
pub(super) struct OwnHost(HashMap<IpAddr, bool>);

impl OwnHost {
    /// Returns whether the node's primary address is one of this host's.
    pub(super) fn runs(&mut self, node: &Node) -> bool {
        let mut entries = node.status.iter().flat_map(|status| &status.addresses);
        let primary = entries.find(|entry| entry.r#type == "InternalIP").and_then(|entry| entry.address.parse().ok());
        if self.0.len() >= MAX_CACHED {
            self.0.clear();
        }
        primary.is_some_and(|address| *self.0.entry(address).or_insert_with(|| is_own(address)))
    }
}

/// Linux uses a local destination as the source too. Connecting a UDP socket sends nothing, and unlike binding one it
/// does not depend on `ip_nonlocal_bind`.
fn is_own(address: IpAddr) -> bool {
    let source = || {
        let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((any, 0))?;
        socket.connect((address, 9))?;
        socket.local_addr()
    };
    address.is_loopback() || (!simulation::is_enabled() && source().is_ok_and(|source| source.ip() == address))
}
