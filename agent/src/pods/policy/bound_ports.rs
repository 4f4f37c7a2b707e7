//! Finds the ports at which programs of this host listen on a single address.

use crate::kernel::linux::wire::parse_address;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;

/// The kernel's states of a listening TCP socket, and of a UDP socket that is not connected.
const LISTENING: &str = "0A";
const UNCONNECTED: &str = "07";
/// An address is listed as 32-bit words in the host's byte order.
const DIGITS_PER_WORD: usize = 8;

/// A protocol such as `TCP`, and an address with its port.
pub(super) type BoundPort = (String, SocketAddr);

/// The ID of the user who has opened the socket at each port.
pub(super) type Listeners = BTreeMap<BoundPort, u32>;

/// Reads the sockets of the calling thread's network namespace.
pub(super) fn read() -> Listeners {
    let mut bound = Listeners::new();
    for (protocol, file) in [("TCP", "tcp"), ("TCP", "tcp6"), ("UDP", "udp"), ("UDP", "udp6")] {
        // A host may have no IPv6.
        let Ok(table) = File::open(format!("/proc/thread-self/net/{file}")) else { continue };
        for line in BufReader::new(table).lines().map_while(Result::ok).skip(1) {
            let columns: Vec<&str> = line.split_whitespace().collect();
            let [_, local, _, state, _, _, _, user, ..] = columns[..] else { continue };
            // Listeners come first, and a busy host has very many connections after them.
            if protocol == "TCP" && state != LISTENING {
                break;
            }
            let is_listening = protocol == "TCP" || state == UNCONNECTED;
            let address = parse_socket(local).filter(|address| is_listening && !address.ip().is_unspecified());
            if let (Some(address), Ok(user)) = (address, user.parse()) {
                bound.insert((protocol.to_owned(), address), user);
            }
        }
    }
    bound
}

fn parse_socket(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(DIGITS_PER_WORD) {
        bytes.extend(u32::from_str_radix(address.get(start..start + DIGITS_PER_WORD)?, 16).ok()?.to_ne_bytes());
    }
    Some(SocketAddr::new(parse_address(&bytes)?.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_this_process() {
        let tcp = std::net::TcpListener::bind("127.0.0.2:0").unwrap();
        let udp = std::net::UdpSocket::bind("127.0.0.3:0").unwrap();
        let bound = read();
        let user = std::os::unix::fs::MetadataExt::uid(&std::fs::metadata("/proc/self").unwrap());
        assert_eq!(bound[&("TCP".into(), tcp.local_addr().unwrap())], user);
        assert_eq!(bound[&("UDP".into(), udp.local_addr().unwrap())], user);
        assert_eq!(["", ":", "0100007F", "0100007:50", "é100007F:50"].map(parse_socket), [None; 5]);
    }
}
