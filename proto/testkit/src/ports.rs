//! Allocates loopback ports to tests that run concurrently in separate processes.
//!
//! INVARIANT: a port is not allocated again while the process that holds it is alive, and the kernel never uses it as
//! an ephemeral port. A test can therefore stop a listener and restart it on the same port.

use std::net::{TcpListener, UdpSocket};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};

/// The ports to allocate, all below Linux's ephemeral range (`net.ipv4.ip_local_port_range` starts at 32768).
const RANGE: std::ops::Range<u16> = 10_240..32_240;

/// Returns a port that is free for TCP and UDP, and reserves it until this process exits.
pub fn free_port() -> u16 {
    use std::hash::{BuildHasher as _, RandomState};
    loop {
        let offset = RandomState::new().hash_one(0) % u64::from(RANGE.end - RANGE.start);
        let port = RANGE.start + u16::try_from(offset).unwrap();
        // An abstract socket acts as the lock: like a port, it is scoped to the network namespace and released when the
        // process exits.
        let name = SocketAddr::from_abstract_name(format!("fairlead-test-port-{port}")).unwrap();
        let Ok(claim) = UnixListener::bind_addr(&name) else { continue };
        if TcpListener::bind(("127.0.0.1", port)).is_ok() && UdpSocket::bind(("127.0.0.1", port)).is_ok() {
            std::mem::forget(claim);
            return port;
        }
    }
}
