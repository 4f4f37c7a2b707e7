//! Asks the LAN who has an address, with real ARP requests, and collects every reply.
//!
//! The requests carry a MAC address and an IP address that no interface has. The client's kernel therefore ignores the
//! replies, and its connections follow a moved address only if the new owner announces it.

use anyhow::Context as _;
use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, sendto, setsockopt, socket, sockopt,
};
use nix::sys::time::TimeVal;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;
use std::time::{Duration, Instant};

type Mac = [u8; 6];

const OBSERVER_MAC: Mac = [2, 0, 10, 77, 0, 91];
const OBSERVER_IP: [u8; 4] = [10, 77, 0, 91];
/// The EtherType of ARP, then the types and lengths of Ethernet and IPv4 addresses (RFC 826).
const ARP_HEADER: [u8; 8] = [8, 6, 0, 1, 8, 0, 6, 4];
const REQUEST: [u8; 2] = [0, 1];
const REPLY: [u8; 2] = [0, 2];
/// How long to wait for replies.
const WINDOW: Duration = Duration::from_millis(200);
/// The socket also receives the other workloads' traffic, which must not crowd out a reply.
const RECEIVE_BUFFER_BYTES: usize = 16 << 20;

/// Broadcasts one request per address on `eth0`, and returns each address and MAC address that replied. Blocks.
pub(super) fn ask(addresses: &[Ipv4Addr]) -> anyhow::Result<BTreeSet<(Ipv4Addr, Mac)>> {
    let interfaces = nix::ifaddrs::getifaddrs()?.filter(|interface| interface.interface_name == "eth0");
    let mut links = interfaces.filter_map(|interface| interface.address?.as_link_addr().copied());
    let link = links.next().context("the client has no eth0")?;
    let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::EthAll)?;
    setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES)?;
    setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::new(0, 20_000))?;
    for address in addresses {
        sendto(socket.as_raw_fd(), &request(*address), &link, MsgFlags::empty())?;
    }
    let (started, mut replies, mut frame) = (Instant::now(), BTreeSet::new(), [0; 64]);
    loop {
        // After the window, read only what is queued. A thread that was starved would otherwise miss replies.
        let is_over = started.elapsed() >= WINDOW;
        let flags = if is_over { MsgFlags::MSG_DONTWAIT } else { MsgFlags::empty() };
        match recv(socket.as_raw_fd(), &mut frame, flags) {
            Ok(length) => replies.extend(frame.get(..length).and_then(parse_reply)),
            Err(Errno::EAGAIN) if is_over => return Ok(replies),
            Err(Errno::EAGAIN | Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

fn request(address: Ipv4Addr) -> Vec<u8> {
    let fields: [&[u8]; 8] =
        [&[0xff; 6], &OBSERVER_MAC, &ARP_HEADER, &REQUEST, &OBSERVER_MAC, &OBSERVER_IP, &[0; 6], &address.octets()];
    fields.concat()
}

/// Returns the sender of an ARP reply to the observer. Announcements are broadcast, so they do not count.
fn parse_reply(frame: &[u8]) -> Option<(Ipv4Addr, Mac)> {
    let after_addresses = frame.strip_prefix(&OBSERVER_MAC)?.get(6..)?;
    let (mac, rest) = after_addresses.strip_prefix(&ARP_HEADER)?.strip_prefix(&REPLY)?.split_first_chunk::<6>()?;
    Some((Ipv4Addr::from(*rest.first_chunk::<4>()?), *mac))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNER: Mac = [2, 0, 10, 77, 0, 51];
    const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 200);

    fn frame(destination: Mac, operation: [u8; 2]) -> Vec<u8> {
        let fields: [&[u8]; 8] =
            [&destination, &OWNER, &ARP_HEADER, &operation, &OWNER, &ADDRESS.octets(), &OBSERVER_MAC, &OBSERVER_IP];
        fields.concat()
    }

    #[test]
    fn only_replies_to_the_observer_count() {
        assert_eq!(parse_reply(&frame(OBSERVER_MAC, REPLY)), Some((ADDRESS, OWNER)));
        assert_eq!(parse_reply(&frame([0xff; 6], REPLY)), None);
        assert_eq!(parse_reply(&frame(OBSERVER_MAC, REQUEST)), None);
        assert_eq!(parse_reply(&request(ADDRESS)), None);
        assert_eq!(request(ADDRESS).len(), 42);
    }

    #[test]
    fn truncated_or_altered_header_is_no_reply() {
        let reply = frame(OBSERVER_MAC, REPLY);
        for length in 0..32 {
            assert_eq!(parse_reply(&reply[..length]), None, "{length} bytes");
        }
        for index in (0..6).chain(12..22) {
            let mut altered = reply.clone();
            altered[index] ^= 0x10;
            assert_eq!(parse_reply(&altered), None, "byte {index}");
        }
    }
}
