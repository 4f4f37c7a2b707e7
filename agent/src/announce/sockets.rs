//! The packet sockets that carry ARP and NDP, in the calling thread's network namespace.
//!
//! A packet socket sees frames before the IP layer, so neither the routes nor the IP firewall matter. It also gets the
//! unicast solicitations with which neighbors refresh their cache, which the kernel would forward. One socket per family
//! serves all interfaces.

use crate::announce::packet::{self, ADVERTISEMENT, ETHERTYPE_ARP, ETHERTYPE_IPV6, Frame, ICMPV6, SOLICITATION};
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{LinkAddr, MsgFlags, recvfrom, sendto, setsockopt, sockopt};
use socket2::{Domain, Protocol, SockFilter, SockRef, Socket, Type};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::AsRawFd as _;
use tokio::io::Interest;

/// Size of the socket buffers. They hold one announcement for each of several thousand addresses.
const BUFFER_BYTES: usize = 4 * 1024 * 1024;
/// A filter lists at most this many addresses. For more it tests the range that they span.
const MAX_LISTED: usize = 64;
/// Memberships per socket. `net.core.optmem_max` allows a few hundred on older kernels.
const MAX_GROUPS: usize = 128;
/// `PACKET_OTHERHOST`. This and higher packet types are not addressed to this host.
const OTHER_HOST: u8 = 3;

// Classic BPF instructions (linux/filter.h).
const LOAD_WORD: u16 = 0x20;
const LOAD_BYTE: u16 = 0x30;
const JUMP_IF_EQUAL: u16 = 0x15;
const JUMP_IF_ABOVE: u16 = 0x25;
const JUMP_IF_AT_LEAST: u16 = 0x35;
const DROP: SockFilter = SockFilter::new(0x06, 0, 0, 0);
const DELIVER: SockFilter = SockFilter::new(0x06, 0, 0, u32::MAX);

/// Tokio registers an arbitrary descriptor only with `unsafe`. Its UDP type serves any datagram socket.
type PacketSocket = tokio::net::UdpSocket;
/// An interface's index and a multicast group.
type Membership = (u32, Ipv6Addr);

/// The sockets. A family's socket is open only while the family has an address.
#[derive(Default)]
pub struct Sockets {
    arp: Option<PacketSocket>,
    ndp: Option<PacketSocket>,
    /// The socket addresses that select an interface, by index. Only `getifaddrs` can make one without `unsafe`.
    destinations: BTreeMap<u32, LinkAddr>,
    /// Sockets that only hold memberships, so that network cards and snooping switches pass solicitations on.
    members: Vec<(Socket, BTreeSet<Membership>)>,
}

/// Checks that this process may open packet sockets.
pub fn check_permission() -> io::Result<()> {
    Socket::new(Domain::PACKET, Type::RAW, None).map(drop)
}

impl Sockets {
    /// Listens for exactly these addresses, each given with the index of an interface.
    pub fn listen(&mut self, attachments: &[(IpAddr, u32)]) -> io::Result<()> {
        let (mut v4, mut v6, mut groups) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for (ip, interface) in attachments {
            match ip {
                IpAddr::V4(ip) => drop(v4.insert(ip.to_bits())),
                IpAddr::V6(ip) => {
                    let [.., a, b, c, d] = ip.octets();
                    v6.insert(u32::from_be_bytes([a, b, c, d]));
                    groups.insert((*interface, packet::solicited_node(*ip)));
                }
            }
        }
        let arp = set_filter(&mut self.arp, ETHERTYPE_ARP, (!v4.is_empty()).then(|| arp_filter(&v4)));
        let ndp = set_filter(&mut self.ndp, ETHERTYPE_IPV6, (!v6.is_empty()).then(|| ndp_filter(&v6)));
        let interfaces: BTreeSet<u32> = attachments.iter().map(|(_, interface)| *interface).collect();
        if !interfaces.iter().eq(self.destinations.keys()) {
            let links = getifaddrs()?.filter_map(|entry| entry.address?.as_link_addr().copied());
            let indexed = links.filter_map(|link| Some((u32::try_from(link.ifindex()).ok()?, link)));
            self.destinations = indexed.filter(|(index, _)| interfaces.contains(index)).collect();
        }
        arp.and(ndp).and(self.set_memberships(groups))
    }

    /// Sends a frame without waiting.
    pub fn send(&self, frame: &Frame) -> io::Result<()> {
        let socket = self.arp.as_ref().or(self.ndp.as_ref()).ok_or(io::ErrorKind::NotConnected)?;
        let destination = self.destinations.get(&frame.interface).ok_or(io::ErrorKind::NotFound)?;
        sendto(socket.as_raw_fd(), &frame.bytes, destination, MsgFlags::empty())?;
        Ok(())
    }

    /// Waits for a frame, and returns the index of its interface with it. Cancel safe.
    pub async fn receive(&self) -> io::Result<(u32, Vec<u8>)> {
        tokio::select! {
            received = receive_from(self.arp.as_ref()) => received,
            received = receive_from(self.ndp.as_ref()) => received,
        }
    }

    fn set_memberships(&mut self, mut missing: BTreeSet<Membership>) -> io::Result<()> {
        for (socket, joined) in &mut self.members {
            joined.retain(|membership| {
                let is_wanted = missing.remove(membership);
                if !is_wanted {
                    // This fails only if the membership is gone already.
                    let _ = socket.leave_multicast_v6(&membership.1, membership.0);
                }
                is_wanted
            });
        }
        self.members.retain(|(_, joined)| !joined.is_empty());
        missing.into_iter().map(|membership| self.join(membership)).fold(Ok(()), Result::and)
    }

    fn join(&mut self, (interface, group): Membership) -> io::Result<()> {
        if self.members.iter().all(|(_, joined)| joined.len() >= MAX_GROUPS) {
            self.members.push((Socket::new(Domain::IPV6, Type::DGRAM, None)?, BTreeSet::new()));
        }
        if let Some((socket, joined)) = self.members.iter_mut().find(|(_, joined)| joined.len() < MAX_GROUPS) {
            socket.join_multicast_v6(&group, interface)?;
            joined.insert((interface, group));
        }
        Ok(())
    }
}

/// Opens the socket if necessary and replaces its filter, or closes it if there is no filter.
fn set_filter(slot: &mut Option<PacketSocket>, ethertype: u16, filter: Option<Vec<SockFilter>>) -> io::Result<()> {
    match (filter, slot.as_ref()) {
        (None, _) => {
            // Closing a packet socket waits for an RCU grace period.
            if let Some(socket) = slot.take() {
                tokio::task::spawn_blocking(move || drop(socket));
            }
        }
        (Some(filter), Some(socket)) => SockRef::from(socket).attach_filter(&filter)?,
        (Some(filter), None) => {
            let socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(i32::from(ethertype.to_be()))))?;
            socket.attach_filter(&filter)?;
            socket.set_nonblocking(true)?;
            // The default sizes are enough for a hundred addresses.
            let _ = setsockopt(&socket, sockopt::SndBufForce, &BUFFER_BYTES);
            let _ = setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES);
            *slot = Some(PacketSocket::from_std(socket.into())?);
        }
    }
    Ok(())
}

async fn receive_from(socket: Option<&PacketSocket>) -> io::Result<(u32, Vec<u8>)> {
    let Some(socket) = socket else { return std::future::pending().await };
    let read = || -> io::Result<Option<(u32, Vec<u8>)>> {
        let mut buffer = [0; 1514];
        let (length, from) = recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut buffer)?;
        let from = from.filter(|from| from.pkttype() < OTHER_HOST);
        Ok(from.and_then(|from| Some((u32::try_from(from.ifindex()).ok()?, buffer.get(..length)?.to_vec()))))
    };
    loop {
        if let Some(received) = socket.async_io(Interest::READABLE, read).await? {
            return Ok(received);
        }
    }
}

/// Delivers replies, and requests whose sender or target is one of `addresses`.
fn arp_filter(addresses: &BTreeSet<u32>) -> Vec<SockFilter> {
    let replies = [SockFilter::new(LOAD_BYTE, 0, 0, 21), SockFilter::new(JUMP_IF_EQUAL, 0, 1, 2), DELIVER];
    let requests = [28, 38].into_iter().flat_map(|offset| deliver_if_among(offset, addresses));
    replies.into_iter().chain(requests).chain([DROP]).collect()
}

/// Delivers advertisements, and solicitations whose target ends in one of `suffixes`.
fn ndp_filter(suffixes: &BTreeSet<u32>) -> Vec<SockFilter> {
    let mut filter = vec![
        SockFilter::new(LOAD_BYTE, 0, 0, 20),
        SockFilter::new(JUMP_IF_EQUAL, 0, 4, ICMPV6.into()),
        SockFilter::new(LOAD_BYTE, 0, 0, 54),
        SockFilter::new(JUMP_IF_EQUAL, 3, 0, SOLICITATION.into()),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, ADVERTISEMENT.into()),
        DELIVER,
        DROP,
    ];
    filter.extend(deliver_if_among(74, suffixes));
    filter.push(DROP);
    filter
}

/// Delivers a frame that has one of `values` at `offset`, and otherwise continues after these instructions.
fn deliver_if_among(offset: u32, values: &BTreeSet<u32>) -> Vec<SockFilter> {
    let mut filter = vec![SockFilter::new(LOAD_WORD, 0, 0, offset)];
    match values.first().zip(values.last()) {
        Some((low, high)) if values.len() > MAX_LISTED => filter.extend([
            SockFilter::new(JUMP_IF_AT_LEAST, 0, 2, *low),
            SockFilter::new(JUMP_IF_ABOVE, 1, 0, *high),
            DELIVER,
        ]),
        _ => filter.extend(values.iter().flat_map(|value| [SockFilter::new(JUMP_IF_EQUAL, 0, 1, *value), DELIVER])),
    }
    filter
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a filter in the kernel, on a Unix socket, which needs no privileges.
    fn passes(filter: &[SockFilter], frame: &[u8]) -> bool {
        let (sender, receiver) = std::os::unix::net::UnixDatagram::pair().unwrap();
        SockRef::from(&receiver).attach_filter(filter).unwrap();
        receiver.set_nonblocking(true).unwrap();
        sender.send(frame).unwrap();
        receiver.recv(&mut [0; 128]).is_ok()
    }

    #[test]
    fn filters_pass_every_reply_and_only_requests_about_listed_addresses() {
        let mac = [2, 0, 0, 0, 0, 1];
        for count in [1, 64, 1_000] {
            let values: BTreeSet<u32> = (5_000..5_000 + count).collect();
            for value in [4_999, 5_000, 4_999 + count, 5_000 + count] {
                let v6 = Ipv6Addr::from_bits((0xfd00 << 112) | u128::from(value));
                for (filter, ip) in [(arp_filter(&values), IpAddr::V4(value.into())), (ndp_filter(&values), v6.into())]
                {
                    let probe = packet::probe(mac, None, ip);
                    let reply = packet::reply(mac, mac, packet::parse(&probe).unwrap().query.unwrap());
                    assert_eq!(
                        [passes(&filter, &probe), passes(&filter, &reply)],
                        [values.contains(&value), true],
                        "{ip}"
                    );
                }
            }
        }
    }

    #[test]
    fn ndp_filter_drops_other_protocols_and_types() {
        for offset in [20, 54] {
            let mut frame = packet::probe([2; 6], None, "fd00::1".parse().unwrap());
            frame[offset] = 6;
            assert!(!passes(&ndp_filter(&[1].into()), &frame));
        }
    }
}
