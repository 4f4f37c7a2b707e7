//! Asks the kernel which source address it would choose.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

/// For a destination whose port does not matter.
pub(crate) const ANY_PORT: u16 = 1;

/// Returns the address from which this host would reach `destination`. Fails if it has no route there.
pub(crate) fn source_address(destination: impl Into<SocketAddr>) -> io::Result<IpAddr> {
    let destination = destination.into();
    let wildcard = if destination.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(wildcard)?;
    // Connecting a UDP socket chooses the route and sends nothing.
    socket.connect(destination)?;
    Ok(socket.local_addr()?.ip())
}
