//! The packets of ARP for IPv4 over Ethernet (RFC 826). Pure.

use super::ethernet::{ETHERTYPE_ARP, Frame, Mac};
use super::reader::Reader;
use std::net::Ipv4Addr;

pub const PACKET_BYTES: usize = 28;
/// The offset of the operation's low byte. The high byte is 0 in requests and replies.
pub const OPERATION_OFFSET: usize = 7;
pub const SENDER_IP_OFFSET: usize = 14;
pub const TARGET_IP_OFFSET: usize = 24;

// Operations.
pub const REQUEST: u16 = 1;
pub const REPLY: u16 = 2;

/// The target's Ethernet address in a request.
pub const UNKNOWN_MAC: Mac = [0; 6];

/// The hardware and protocol types, and their address lengths, for IPv4 over Ethernet.
const PREFIX: [u8; 6] = [0, 1, 8, 0, 6, 4];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packet {
    /// [`REQUEST`] or [`REPLY`].
    pub operation: u16,
    pub sender_mac: Mac,
    pub sender_ip: Ipv4Addr,
    pub target_mac: Mac,
    pub target_ip: Ipv4Addr,
}

impl Packet {
    /// Parses the payload of a frame. Accepts only requests and replies.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        if reader.array()? != PREFIX {
            return None;
        }
        let operation = reader.u16()?;
        if operation != REQUEST && operation != REPLY {
            return None;
        }
        Some(Self {
            operation,
            sender_mac: reader.array()?,
            sender_ip: Ipv4Addr::from_octets(reader.array()?),
            target_mac: reader.array()?,
            target_ip: Ipv4Addr::from_octets(reader.array()?),
        })
    }

    /// Returns the frame that carries this packet from its sender to `destination`.
    pub fn frame(self, destination: Mac) -> Vec<u8> {
        let mut payload = PREFIX.to_vec();
        payload.extend(self.operation.to_be_bytes());
        payload.extend(self.sender_mac);
        payload.extend(self.sender_ip.octets());
        payload.extend(self.target_mac);
        payload.extend(self.target_ip.octets());
        Frame { destination, source: self.sender_mac, ethertype: ETHERTYPE_ARP, payload: &payload }.encode()
    }
}
