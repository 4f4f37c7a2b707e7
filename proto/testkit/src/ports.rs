//! Ports of loopback for tests that run beside one another in processes of their own.
//!
//! INVARIANT: no port is given twice while whoever got it lives, and the system gives none of them to a connection: a test can
//! stop what listens there, and start it again.

use std::net::{TcpListener, UdpSocket};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};

/// Below what Linux gives to connections (`net.ipv4.ip_local_port_range` begins at 32768).
const RANGE: std::ops::Range<u16> = 10_240..32_240;

/// A port that is free for TCP and UDP, and this process's own until it ends.
pub fn free_port() -> u16 {
    use std::hash::{BuildHasher as _, RandomState};
    loop {
        let place = RandomState::new().hash_one(0) % u64::from(RANGE.end - RANGE.start);
        let port = RANGE.start + u16::try_from(place).unwrap();
        // A name of the network namespace, as ports are: the kernel forgets it with the process.
        let name = SocketAddr::from_abstract_name(format!("fairlead-test-port-{port}")).unwrap();
        let Ok(claim) = UnixListener::bind_addr(&name) else { continue };
        if TcpListener::bind(("127.0.0.1", port)).is_ok() && UdpSocket::bind(("127.0.0.1", port)).is_ok() {
            std::mem::forget(claim);
            return port;
        }
    }
}
