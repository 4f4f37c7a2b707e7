//! Sends ICMP and ICMPv6 echo requests and reads their replies (RFC 792, RFC 4443).
//!
//! The sockets are raw, because ping sockets depend on `net.ipv4.ping_group_range`. They are not registered with the
//! runtime, so no packet wakes the agent, and a socket filter keeps other programs' ICMP out of their buffers.

use crate::packet::bpf::{self, Filter, Verdict};
use crate::packet::reader::Reader;
use crate::packet::{checksum, ip};
use crate::plan::Family;
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

/// Identifies the probes in a packet capture.
const PAYLOAD: &[u8; 8] = b"fairlead";
/// Maximum number of packets that one call reads from a socket.
const MAX_PACKETS_PER_READ: usize = 256;
/// Enough for the headers and [`PAYLOAD`]. The padding of a larger reply is cut off.
const BUFFER_BYTES: usize = 128;

// Offsets in an echo message.
const TYPE_OFFSET: usize = 0;
const CHECKSUM_OFFSET: usize = 2;
const IDENTIFIER_OFFSET: usize = 4;

const fn request_type(family: Family) -> u8 {
    match family {
        Family::V4 => 8,
        Family::V6 => 128,
    }
}

const fn reply_type(family: Family) -> u8 {
    match family {
        Family::V4 => 0,
        Family::V6 => 129,
    }
}

/// An echo request, or the reply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Echo {
    /// The other host's address.
    pub address: IpAddr,
    pub sequence: u16,
}

/// The sockets of one sender of echo requests. Each is opened when it is first needed.
///
/// They are raw sockets. `UdpSocket` only lends them its safe `send_to` and `recv_from`.
pub struct EchoSockets {
    /// Replies repeat it, which tells them from those to other senders on this host.
    identifier: u16,
    v4: Option<UdpSocket>,
    v6: Option<UdpSocket>,
}

impl EchoSockets {
    pub fn new() -> Self {
        Self { identifier: rand::random(), v4: None, v6: None }
    }

    /// Opens the socket that sends from `source`. With a `device`, it sends and receives only through that interface.
    pub fn bound(source: IpAddr, device: Option<&str>) -> io::Result<Self> {
        let mut sockets = Self::new();
        let socket = SockRef::from(sockets.socket(Family::from_ip(source))?);
        socket.bind(&SocketAddr::new(source, 0).into())?;
        if let Some(name) = device {
            socket.bind_device(Some(name.as_bytes()))?;
        }
        Ok(sockets)
    }

    /// Fails if this process may not open raw sockets.
    pub fn check_permission() -> io::Result<()> {
        open(Family::V4, 0)?;
        Ok(())
    }

    /// Sends an echo request without blocking.
    pub fn send(&mut self, echo: Echo) -> io::Result<()> {
        self.send_padded(echo, 0)
    }

    /// Like [`Self::send`], with zeros added until the IP packet has this size.
    pub fn send_padded(&mut self, echo: Echo, bytes: usize) -> io::Result<()> {
        // Linux would deliver these to this host, or to many.
        if echo.address.is_unspecified() || echo.address.is_multicast() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let family = Family::from_ip(echo.address);
        let mut message = request(family, self.identifier, echo.sequence);
        let padded_bytes = bytes.saturating_sub(ip::header_bytes(echo.address));
        if message.len() < padded_bytes {
            // Zeros do not change the checksum.
            message.resize(padded_bytes, 0);
        }
        self.socket(family)?.send_to(&message, (echo.address, 0))?;
        Ok(())
    }

    /// Returns the echo replies that have arrived, without blocking. ICMP errors are not replies.
    pub fn receive(&self) -> Vec<Echo> {
        let mut replies = Vec::new();
        let mut buffer = [0; BUFFER_BYTES];
        for socket in [&self.v6, &self.v4].into_iter().flatten() {
            for _ in 0..MAX_PACKETS_PER_READ {
                // The usual error is that the socket is empty. After any other, the next call reads what is left.
                let Ok((length, source)) = socket.recv_from(&mut buffer) else {
                    break;
                };
                if let Some(reply) = parse_reply(source.ip(), &buffer[..length], self.identifier) {
                    replies.push(reply);
                }
            }
        }
        replies
    }

    /// Returns the socket of `family`, and opens it if necessary.
    fn socket(&mut self, family: Family) -> io::Result<&UdpSocket> {
        let slot = match family {
            Family::V4 => &mut self.v4,
            Family::V6 => &mut self.v6,
        };
        match slot {
            Some(socket) => Ok(socket),
            None => Ok(slot.insert(open(family, self.identifier)?)),
        }
    }
}

fn open(family: Family, identifier: u16) -> io::Result<UdpSocket> {
    let raw = Type::RAW.nonblocking();
    let socket = match family {
        Family::V4 => Socket::new(Domain::IPV4, raw, Some(Protocol::ICMPV4))?,
        Family::V6 => Socket::new(Domain::IPV6, raw, Some(Protocol::ICMPV6))?,
    };
    socket.attach_filter(&reply_filter(family, identifier))?;
    Ok(socket.into())
}

/// Delivers only the echo replies with `identifier`.
fn reply_filter(family: Family, identifier: u16) -> Filter {
    // Only an IPv4 socket sees the IP header.
    let at_message = match family {
        Family::V4 => bpf::Builder::new().skip_ipv4_header(),
        Family::V6 => bpf::Builder::new(),
    };
    at_message
        .load_u8(TYPE_OFFSET)
        .unless_equal(reply_type(family), Verdict::Drop)
        .load_u16(IDENTIFIER_OFFSET)
        .unless_equal(identifier, Verdict::Drop)
        .otherwise(Verdict::Deliver)
}

fn request(family: Family, identifier: u16, sequence: u16) -> Vec<u8> {
    // The type, the code, and two bytes for the checksum.
    let mut message = vec![request_type(family), 0, 0, 0];
    message.extend(identifier.to_be_bytes());
    message.extend(sequence.to_be_bytes());
    message.extend(PAYLOAD);
    // The kernel computes the checksum of ICMPv6, which covers the addresses.
    if family == Family::V4 {
        let sum = checksum::of(&message);
        checksum::store(&mut message, CHECKSUM_OFFSET, sum);
    }
    message
}

/// Parses what a socket has received from `address`. Returns `None` unless it answers a [`request`] with `identifier`.
fn parse_reply(address: IpAddr, packet: &[u8], identifier: u16) -> Option<Echo> {
    let family = Family::from_ip(address);
    let message = match family {
        Family::V4 => ip::V4Packet::parse(packet)?.payload,
        Family::V6 => packet,
    };
    let mut reader = Reader::new(message);
    let message_type = reader.u8()?;
    let _code = reader.u8()?;
    let _checksum = reader.u16()?;
    let echoed_identifier = reader.u16()?;
    let sequence = reader.u16()?;
    if message_type != reply_type(family) || echoed_identifier != identifier {
        return None;
    }
    // Another program may have chosen the same identifier, but hardly the same data.
    let padding = reader.rest().strip_prefix(PAYLOAD)?;
    if padding.iter().any(|byte| *byte != 0) {
        return None;
    }
    Some(Echo { address, sequence })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn only_the_reply_to_a_request_is_accepted(
            address: IpAddr, identifier: u16, sequence: u16, words in 5_u8..16,
        ) {
            let mut packet = vec![0x40 | words; if address.is_ipv4() { usize::from(words) * 4 } else { 0 }];
            let start = packet.len();
            packet.extend(request(Family::from_ip(address), identifier, sequence));
            prop_assert_eq!(parse_reply(address, &packet, identifier), None);
            packet[start] = reply_type(Family::from_ip(address));
            prop_assert_eq!(parse_reply(address, &packet, identifier), Some(Echo { address, sequence }));
            prop_assert_eq!(parse_reply(address, &packet, !identifier), None);
            for length in 0..packet.len() {
                prop_assert_eq!(parse_reply(address, &packet[..length], identifier), None);
            }
        }

        #[test]
        fn ipv4_checksum_is_valid(identifier: u16, sequence: u16) {
            let packet = request(Family::V4, identifier, sequence);
            let sum: u32 = packet.chunks(2).map(|word| u32::from(word[0]) * 256 + u32::from(word[1])).sum();
            prop_assert_eq!(sum % 0xffff, 0);
        }

        #[test]
        fn arbitrary_packets_are_ignored(address: IpAddr, packet: Vec<u8>) {
            prop_assert_eq!(parse_reply(address, &packet, 1), None);
        }
    }
}
