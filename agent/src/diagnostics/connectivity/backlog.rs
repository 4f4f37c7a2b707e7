//! Finds listening sockets on this host that accept no connections.
//!
//! The kernel completes a TCP handshake on the listener's behalf, so a connection that opens proves little. The process may
//! be stopped, or the socket may only reserve a published port for a container engine. The test's own
//! handshakes never complete, so the evidence is the connections of clients that wait in the accept queue.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::time::Duration;

/// An accept queue that does not shrink in this many intervals counts as stalled.
const SAMPLES: u32 = 25;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// The `TCP_LISTEN` state, as `/proc/net/tcp` prints it.
const LISTEN: &str = "0A";

/// Returns those of the endpoints whose connections are not being accepted. Blocks for half a second if there are any.
#[must_use]
pub fn stalled(endpoints: &BTreeSet<SocketAddr>) -> BTreeSet<SocketAddr> {
    let mut waiting = queue_lengths(endpoints);
    for _ in 0..SAMPLES {
        waiting.retain(|_, length| *length > 0);
        if waiting.is_empty() {
            break;
        }
        std::thread::sleep(SAMPLE_INTERVAL);
        let mut current = queue_lengths(endpoints);
        current.retain(|endpoint, length| waiting.get(endpoint).is_some_and(|before| *length >= *before));
        waiting = current;
    }
    waiting.into_keys().collect()
}

fn queue_lengths(endpoints: &BTreeSet<SocketAddr>) -> BTreeMap<SocketAddr, u32> {
    let files = ["tcp", "tcp6"]
        .into_iter()
        .filter_map(|name| std::fs::File::open(format!("/proc/thread-self/net/{name}")).ok());
    // Listeners come first, so the connections are not read.
    let listeners =
        files.flat_map(|file| BufReader::new(file).lines().skip(1).map_while(|line| parse_listener(&line.ok()?)));
    let mut lengths = BTreeMap::new();
    for (bound, length) in listeners {
        let ip = bound.ip().to_canonical();
        let is_served =
            |address: &&SocketAddr| address.port() == bound.port() && (ip.is_unspecified() || ip == address.ip());
        endpoints.iter().filter(is_served).for_each(|endpoint| *lengths.entry(*endpoint).or_default() += length);
    }
    lengths
}

/// Parses a listener's address and accept queue length from a line of `/proc/net/tcp` or `tcp6`.
fn parse_listener(line: &str) -> Option<(SocketAddr, u32)> {
    let [_, local, _, LISTEN, queues] = line.split_whitespace().take(5).collect::<Vec<_>>()[..] else { return None };
    let (address, port) = local.split_once(':')?;
    // The address is printed as 32-bit words in the machine's byte order.
    let word = |offset: usize| u32::from_str_radix(address.get(offset..offset + 8)?, 16).ok().map(u32::to_ne_bytes);
    let bytes = (0..address.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
    let ip = crate::kernel::linux::address_of(&bytes)?;
    let length = u32::from_str_radix(queues.split_once(':')?.1, 16).ok()?;
    Some((SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?), length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn listener_is_stalled_until_it_accepts() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoints = BTreeSet::from([listener.local_addr().unwrap()]);
        assert_eq!(stalled(&endpoints), BTreeSet::new(), "the accept queue is empty");
        drop(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        assert_eq!(stalled(&endpoints), endpoints);
        listener.accept().unwrap();
        assert_eq!(stalled(&endpoints), BTreeSet::new());
    }

    proptest::proptest! {
        #[test]
        fn parses_only_lines_in_listen_state(line in "([0-9A-F]{0,9}[: ]|0A |\\PC){0,12}") {
            proptest::prop_assert!(parse_listener(&line).is_none() || line.contains(LISTEN));
        }
    }
}
