//! Resets both ends of TCP connections to Services.
//!
//! A peer accepts a reset only with the exact sequence number, which ctnetlink does not report. The kernel, however,
//! answers any segment to a closed port with such a reset. The connection's conntrack entry is therefore replaced with
//! one entry per end that translates its segments to port 0 of this host. Each end is then sent a segment outside its
//! window, which it must acknowledge (RFC 9293, section 3.10.7.4). If that is lost, its next write has the same effect.
//!
//! Invariant: a new connection from the same port is not affected. The entries are in the state `CLOSE`, so a SYN
//! replaces them.

use super::table::{
    DELETE, DESTINATION_PORT, Entry, Filter, FlowTuple, GET, ID, MARK, NEW, NFGENMSG_BYTES, PROTOCOL_STATE, SEEN_REPLY,
    STATUS, TCP, TCP_STATE, TUPLE_ORIGINAL, TUPLE_PROTOCOL, TUPLE_REPLY, Table, put_tuple,
};
use crate::kernel::linux::nftables::netlink::family_number;
use crate::kernel::linux::wire::{
    CREATE, EXCLUSIVE, NetlinkSocket, Request, find_attribute, octets, put_attribute, put_nested,
};
use crate::plan::Family;
use crate::plan::flows::{Flow, FlowSelector};
use crate::plan::host::SERVICE_FLOW_MARK;
use crate::plan::service::Protocol;
use netlink_sys::protocols::NETLINK_NETFILTER;
use socket2::{Domain, Socket, Type};
use std::io;
use std::net::{IpAddr, SocketAddr};

/// How long an entry waits for a client that the first segment did not reach.
const TIMEOUT_SECONDS: u32 = 3_600;

// linux/netfilter/nfnetlink_conntrack.h
const NAT_SOURCE: u16 = 6;
const TIMEOUT: u16 = 7;
const NAT_DESTINATION: u16 = 13;
const NAT_V4_ADDRESS: u16 = 1;
const NAT_PORTS: u16 = 3;
const NAT_V6_ADDRESS: u16 = 4;
const NAT_FIRST_PORT: u16 = 1;
const NAT_LAST_PORT: u16 = 2;
const TCP_FLAGS_ORIGINAL: u16 = 4;
const TCP_FLAGS_REPLY: u16 = 5;
/// IPS_CONFIRMED.
const CONFIRMED: u32 = 1 << 3;
/// TCP_CONNTRACK_CLOSE.
const CLOSE: u8 = 8;
/// IP_CT_TCP_FLAG_CLOSE_INIT, which lets a SYN replace the entry, and IP_CT_TCP_FLAG_BE_LIBERAL.
const TRACKING_FLAGS: u8 = 0x04 | 0x08;

const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// Resets the Service connections of `family` for which `is_closed` returns `true`, and returns how many it found.
/// Only flows that resemble the `candidates` are offered. Uses the calling thread's network namespace.
///
/// A connection whose SYN is unanswered is not reset but released, so that its next SYN selects another endpoint.
///
/// # Errors
/// Fails if the conntrack table cannot be read or changed.
pub(crate) fn reset_connections(
    family: Family,
    candidates: &[FlowSelector],
    is_closed: impl Fn(&Flow) -> bool,
) -> io::Result<usize> {
    let (mut table, mut socket) = (Table::open()?, NetlinkSocket::open(NETLINK_NETFILTER)?);
    let (mut found, mut first_error) = (0, None);
    table.delete_where(family, Filter::common(candidates.iter()), |mut entries, delete| {
        entries.retain(|entry| entry.is_service_flow && (entry.is_open || entry.unanswered) && is_closed(&entry.flow));
        for entry in entries.extract_if(.., |entry| entry.is_open) {
            found += 1;
            if let Err(error) = reset(&mut socket, family, &entry) {
                first_error.get_or_insert(error);
            }
        }
        delete(&entries)
    })?;
    first_error.map_or(Ok(found), Err)
}

fn reset(socket: &mut NetlinkSocket, family: Family, entry: &Entry<'_>) -> io::Result<()> {
    // A firewall with connection tracking passes a SYN-ACK to a client whatever its sequence number, but never one to
    // a server.
    let ends = [
        End::new(entry.source, entry.flow.destination, SYN | ACK),
        End::new(entry.flow.answered_from, entry.reply_destination, ACK),
    ];
    let ends: Vec<End> = ends.into_iter().flatten().collect();
    let delete = request(DELETE, 0, family, |out| {
        put_tuple(out, TUPLE_ORIGINAL, &tcp_tuple(entry.source, entry.flow.destination));
        put_attribute(out, ID, entry.id);
    });
    // One batch leaves little time for a packet to create an entry of its own.
    let requests: Vec<Request> = std::iter::once(delete).chain(ends.iter().map(|end| end.create(family))).collect();
    let mut failures = socket.send_batch(&requests)?;
    for (index, end) in (1..).zip(&ends) {
        if failures.iter().all(|(failed, _)| *failed != index)
            && let Err(error) = end.provoke(socket, family)
        {
            tracing::debug!(%error, peer = %end.tuple.from, "the peer will be reset only when it next sends");
        }
    }
    // The connection has ended or a packet came first. The caller's next scan finds it if it is still open.
    failures.retain(|(_, error)| !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::AlreadyExists));
    failures.pop().map_or(Ok(()), |(_, error)| Err(error))
}

/// One end of a connection.
struct End {
    /// The addresses of the segments that it sends.
    tuple: FlowTuple,
    /// The address from which this host reaches it.
    local: IpAddr,
    /// The TCP flags of the segment that makes it send one.
    flags: u8,
}

impl End {
    /// Returns `None` if this host has no route to `from`.
    fn new(from: SocketAddr, to: SocketAddr, flags: u8) -> Option<Self> {
        let socket = Socket::new(Domain::for_address(from), Type::DGRAM, None).ok()?;
        // Nothing is sent: connecting a UDP socket only chooses the route.
        socket.connect(&from.into()).ok()?;
        Some(Self { tuple: tcp_tuple(from, to), local: socket.local_addr().ok()?.as_socket()?.ip(), flags })
    }

    /// Returns the request for the entry that leads this end's segments to port 0.
    fn create(&self, family: Family) -> Request {
        request(NEW, CREATE | EXCLUSIVE, family, |out| {
            put_tuple(out, TUPLE_ORIGINAL, &self.tuple);
            put_tuple(out, TUPLE_REPLY, &tcp_tuple(self.tuple.to, self.tuple.from));
            put_attribute(out, TIMEOUT, &TIMEOUT_SECONDS.to_be_bytes());
            // Firewalls and uplink routes treat these segments as those of an established Service connection.
            put_attribute(out, MARK, &SERVICE_FLOW_MARK.to_be_bytes());
            put_attribute(out, STATUS, &(CONFIRMED | SEEN_REPLY).to_be_bytes());
            put_nested(out, PROTOCOL_STATE, |out| {
                put_nested(out, TCP, |out| {
                    put_attribute(out, TCP_STATE, &[CLOSE]);
                    for direction in [TCP_FLAGS_ORIGINAL, TCP_FLAGS_REPLY] {
                        put_attribute(out, direction, &[TRACKING_FLAGS, TRACKING_FLAGS]);
                    }
                });
            });
            put_translation(out, NAT_DESTINATION, self.local, (0, 0));
            // All connections of an endpoint have one source, so the kernel has to give each another port.
            put_translation(out, NAT_SOURCE, self.tuple.from.ip(), (1_024, u16::MAX));
        })
    }

    /// Sends a segment from port 0, which the entry translates into one of the connection.
    fn provoke(&self, netlink: &mut NetlinkSocket, family: Family) -> io::Result<()> {
        let messages = netlink.request(&request(GET, 0, family, |out| put_tuple(out, TUPLE_ORIGINAL, &self.tuple)))?;
        let attributes = messages.first().and_then(|(_, body)| body.get(NFGENMSG_BYTES..)).unwrap_or_default();
        let path = [TUPLE_REPLY, TUPLE_PROTOCOL, DESTINATION_PORT];
        let port = path.into_iter().fold(attributes, find_attribute).try_into().map_err(io::Error::other)?;
        let peer = SocketAddr::new(self.tuple.from.ip(), 0);
        let socket = Socket::new(Domain::for_address(peer), Type::RAW.nonblocking(), Some(socket2::Protocol::TCP))?;
        socket.connect(&peer.into())?;
        let segment = segment(self.local, SocketAddr::new(peer.ip(), u16::from_be_bytes(port)), self.flags);
        socket.send(&segment).map(drop)
    }
}

fn tcp_tuple(from: SocketAddr, to: SocketAddr) -> FlowTuple {
    FlowTuple { protocol: Protocol::Tcp, from, to }
}

fn request(kind: u16, flags: u16, family: Family, put_attributes: impl FnOnce(&mut Vec<u8>)) -> Request {
    let mut body = vec![family_number(family), 0, 0, 0];
    put_attributes(&mut body);
    Request { kind, flags, body }
}

fn put_translation(out: &mut Vec<u8>, kind: u16, address: IpAddr, (first_port, last_port): (u16, u16)) {
    put_nested(out, kind, |out| {
        put_attribute(out, if address.is_ipv4() { NAT_V4_ADDRESS } else { NAT_V6_ADDRESS }, &octets(address));
        put_nested(out, NAT_PORTS, |out| {
            put_attribute(out, NAT_FIRST_PORT, &first_port.to_be_bytes());
            put_attribute(out, NAT_LAST_PORT, &last_port.to_be_bytes());
        });
    });
}

/// Encodes an empty TCP segment from port 0. Its acknowledgement number is 1, because conntrack would take a SYN-ACK
/// with 0 for the start of a new connection.
fn segment(source: IpAddr, destination: SocketAddr, flags: u8) -> [u8; 20] {
    let [high, low] = destination.port().to_be_bytes();
    let mut segment = [0, 0, high, low, 0, 0, 0, 1, 0, 0, 0, 1, 5 << 4, flags, 0xfa, 0xf0, 0, 0, 0, 0];
    // The pseudo-header ends with the protocol and the segment's length.
    let covered = [octets(source), octets(destination.ip()), vec![0, 6, 0, 20], segment.to_vec()].concat();
    let sum = covered.chunks_exact(2).fold(0_u16, |sum, pair| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes([pair[0], pair[1]]));
        sum + u16::from(carry)
    });
    segment[16..18].copy_from_slice(&(!sum).to_be_bytes());
    segment
}
