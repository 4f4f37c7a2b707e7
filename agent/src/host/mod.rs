//! The host around the data plane: its addresses, routes, forwarding settings and firewall.

pub mod network;
pub mod overlap;

use crate::kernel::linux::RouteSocket;
use fairlead_proto::v1::HostNetwork;
use ipnet::IpNet;
use std::io::{self, Read as _};
use std::net::IpAddr;

/// The second file lists the upstream servers where the first points to systemd-resolved.
const RESOLVER_FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];
/// Bytes read of each of these files.
const MAX_RESOLVER_FILE: u64 = 64 * 1024;

/// Returns the networks and addresses of this host that overlap the Service ranges. Blocks, and needs no privileges.
///
/// # Errors
/// The host's addresses and routes cannot be read.
pub fn find_overlaps(ranges: &[IpNet], servers: &[IpAddr]) -> io::Result<Vec<HostNetwork>> {
    let network = network::Network { resolvers: read_resolvers(), ..RouteSocket::open()?.read()? };
    Ok(overlap::find(&network, ranges, servers).iter().map(HostNetwork::from).collect())
}

fn read_resolvers() -> Vec<IpAddr> {
    let read = |path: &&str| {
        let mut bytes = Vec::new();
        std::fs::File::open(path).ok()?.take(MAX_RESOLVER_FILE).read_to_end(&mut bytes).ok()?;
        Some(network::parse_resolvers(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}')))
    };
    RESOLVER_FILES.iter().filter_map(read).flatten().collect()
}
