//! Lets a node test the way to its own bridge: it asks another node to send a SYN to its station.
//!
//! The request and the response travel between the tunnels' addresses, which the SYN's way begins with too. If the
//! response arrives and the SYN does not, the asking node is therefore at fault.
//!
//! Both are ICMP echo requests, so they need no port, and a node of an earlier version ignores them. Their data is
//! [`MAGIC`], one byte for the kind, and for some kinds an address of the packet's family.

use super::{TCP_PORT, station};
use crate::packet::bpf::{self, Verdict};
use crate::packet::reader::Reader;
use crate::packet::{checksum, ip};
use socket2::{Domain, Protocol, Socket, Type};
use std::io;
use std::net::{IpAddr, SocketAddr};
use tokio::net::UdpSocket;

const MAGIC: &[u8; 8] = b"fairlead";
const IDENTIFIER: u16 = 0xfa11;
const CHECKSUM_OFFSET: usize = 2;
const IDENTIFIER_OFFSET: usize = 4;
const READ_BYTES: usize = 128;

// The kinds. Nodes of different releases exchange these messages, so the values must not change.
const REQUEST: u8 = 1;
const CALLED: u8 = 2;
const NOT_CALLED: u8 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Message {
    /// Asks for a SYN to the sender's station.
    Request { station: IpAddr },
    Response {
        /// Whether the SYN has left the responding host.
        has_called: bool,
        /// The responding node's station, unless it has none or knows of a fault of its own.
        station: Option<IpAddr>,
    },
}

const fn echo_request_type(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 8 } else { 128 }
}

impl Message {
    /// Returns the ICMP message for `destination`.
    fn encode(self, destination: IpAddr) -> Vec<u8> {
        let (kind, station) = match self {
            Self::Request { station } => (REQUEST, Some(station)),
            Self::Response { has_called: true, station } => (CALLED, station),
            Self::Response { has_called: false, station } => (NOT_CALLED, station),
        };
        // The type, the code, and two bytes for the checksum.
        let mut bytes = vec![echo_request_type(destination), 0, 0, 0];
        bytes.extend(IDENTIFIER.to_be_bytes());
        // The sequence number.
        bytes.extend([0, 0]);
        bytes.extend(MAGIC);
        bytes.push(kind);
        match station {
            Some(IpAddr::V4(address)) => bytes.extend(address.octets()),
            Some(IpAddr::V6(address)) => bytes.extend(address.octets()),
            None => {}
        }
        // The kernel computes the checksum of ICMPv6, which covers the addresses.
        if destination.is_ipv4() {
            let sum = checksum::of(&bytes);
            checksum::store(&mut bytes, CHECKSUM_OFFSET, sum);
        }
        bytes
    }

    /// Parses an ICMP message from `source`.
    fn parse(source: IpAddr, bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let _header: [u8; 8] = reader.array()?;
        if reader.array()? != *MAGIC {
            return None;
        }
        let kind = reader.u8()?;
        let station = if source.is_ipv4() {
            reader.array::<4>().map(IpAddr::from)
        } else {
            reader.array::<16>().map(IpAddr::from)
        };
        match kind {
            REQUEST => Some(Self::Request { station: station? }),
            CALLED | NOT_CALLED => Some(Self::Response { has_called: kind == CALLED, station }),
            _ => None,
        }
    }
}

/// The raw socket at one of the tunnel's addresses. `UdpSocket` only lends it its safe methods.
pub(super) struct Channel {
    pub address: IpAddr,
    socket: UdpSocket,
}

fn open_raw(address: IpAddr, protocol: Protocol) -> io::Result<Socket> {
    let local = SocketAddr::new(address, 0);
    let socket = Socket::new(Domain::for_address(local), Type::RAW.nonblocking(), Some(protocol))?;
    socket.bind(&local.into())?;
    Ok(socket)
}

impl Channel {
    pub fn open(address: IpAddr) -> io::Result<Self> {
        // Only an IPv4 socket sees the IP header.
        let (protocol, at_message) = match address {
            IpAddr::V4(_) => (Protocol::ICMPV4, bpf::Builder::new().skip_ipv4_header()),
            IpAddr::V6(_) => (Protocol::ICMPV6, bpf::Builder::new()),
        };
        let filter = at_message
            .load_u8(0)
            .unless_equal(echo_request_type(address), Verdict::Drop)
            .load_u16(IDENTIFIER_OFFSET)
            .unless_equal(IDENTIFIER, Verdict::Drop)
            .otherwise(Verdict::Deliver);
        let socket = open_raw(address, protocol)?;
        socket.attach_filter(&filter)?;
        Ok(Self { address, socket: UdpSocket::from_std(socket.into())? })
    }

    pub fn send(&self, destination: IpAddr, message: Message) {
        let socket = socket2::SockRef::from(&self.socket);
        // A message that cannot be sent is a message lost.
        let _ = socket.send_to(&message.encode(destination), &SocketAddr::new(destination, 0).into());
    }

    /// Waits for a message, and returns it with its sender. Cancel safe.
    pub async fn receive(&self) -> (IpAddr, Message) {
        let mut buffer = [0; READ_BYTES];
        loop {
            // An error takes no message from the socket's queue.
            let Ok((length, sender)) = self.socket.recv_from(&mut buffer).await else { continue };
            let packet = &buffer[..length];
            let bytes = if sender.is_ipv4() { ip::V4Packet::parse(packet).map(|it| it.payload) } else { Some(packet) };
            if let Some(message) = bytes.and_then(|bytes| Message::parse(sender.ip(), bytes)) {
                return (sender.ip(), message);
            }
        }
    }

    /// Sends a SYN to another node's station. Fails if this host's own firewall drops it.
    pub fn call(&self, station: IpAddr, source_port: u16) -> io::Result<()> {
        let segment = station::syn(source_port, TCP_PORT, rand::random()).encode(self.address, station);
        open_raw(self.address, Protocol::TCP)?.send_to(&segment, &SocketAddr::new(station, 0).into())?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn message_is_parsed_as_encoded(station: IpAddr, has_called: bool, has_station: bool) {
            let response = Message::Response { has_called, station: has_station.then_some(station) };
            for message in [Message::Request { station }, response] {
                prop_assert_eq!(Message::parse(station, &message.encode(station)), Some(message));
            }
        }

        #[test]
        fn other_echo_requests_are_ignored(source: IpAddr, bytes: Vec<u8>) {
            prop_assert_eq!(Message::parse(source, &bytes), None);
        }
    }
}
