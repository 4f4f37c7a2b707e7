//! The headers of IPv4 (RFC 791) and IPv6 (RFC 8200). Pure.

use super::checksum;
use super::ethernet::{ETHERTYPE_IPV4, ETHERTYPE_IPV6};
use super::reader::Reader;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

// Protocol numbers.
pub const TCP: u8 = 6;
pub const ICMPV6: u8 = 58;

/// The size of an IPv4 header without options.
pub const V4_HEADER_BYTES: usize = 20;
pub const V6_HEADER_BYTES: usize = 40;
pub const V4_PROTOCOL_OFFSET: usize = 9;
pub const V6_PROTOCOL_OFFSET: usize = 6;

const V4_CHECKSUM_OFFSET: usize = 10;
/// Version 4, and a header of five 32-bit words.
const V4_VERSION_AND_LENGTH: u8 = 0x45;
/// Version 6, with neither a traffic class nor a flow label.
const V6_FIRST_WORD: u32 = 6 << 28;
// The parts of the 16 bits that IPv4 has for fragmentation.
const DONT_FRAGMENT: u16 = 0x4000;
const FRAGMENT_OFFSET_MASK: u16 = 0x1fff;

/// Returns the size of a header without options in the family of `address`.
pub fn header_bytes(address: IpAddr) -> usize {
    if address.is_ipv4() { V4_HEADER_BYTES } else { V6_HEADER_BYTES }
}

/// Returns the EtherType of the family of `address`.
pub fn ethertype(address: IpAddr) -> u16 {
    if address.is_ipv4() { ETHERTYPE_IPV4 } else { ETHERTYPE_IPV6 }
}

/// The header of a packet to send. Both addresses must be of one family.
#[derive(Clone, Copy, Debug)]
pub struct Header {
    pub source: IpAddr,
    pub destination: IpAddr,
    pub protocol: u8,
    /// IPv4 calls it the time to live.
    pub hop_limit: u8,
}

impl Header {
    /// Returns the packet that has this header and `payload`.
    pub fn encode(self, payload: &[u8]) -> Vec<u8> {
        let mut packet = match self.source {
            IpAddr::V4(_) => self.encode_v4(payload.len()),
            IpAddr::V6(_) => self.encode_v6(payload.len()),
        };
        packet.extend(payload);
        packet
    }

    fn encode_v4(self, payload_bytes: usize) -> Vec<u8> {
        let type_of_service = 0;
        let mut header = vec![V4_VERSION_AND_LENGTH, type_of_service];
        header.extend(length_field(V4_HEADER_BYTES + payload_bytes));
        // A packet that must not be fragmented needs no identification (RFC 6864).
        header.extend([0, 0]);
        header.extend(DONT_FRAGMENT.to_be_bytes());
        header.push(self.hop_limit);
        header.push(self.protocol);
        // The checksum, which covers the whole header, is filled in last.
        header.extend([0, 0]);
        self.append_addresses(&mut header);
        let sum = checksum::of(&header);
        checksum::store(&mut header, V4_CHECKSUM_OFFSET, sum);
        header
    }

    fn encode_v6(self, payload_bytes: usize) -> Vec<u8> {
        let mut header = V6_FIRST_WORD.to_be_bytes().to_vec();
        header.extend(length_field(payload_bytes));
        header.push(self.protocol);
        header.push(self.hop_limit);
        self.append_addresses(&mut header);
        header
    }

    fn append_addresses(self, header: &mut Vec<u8>) {
        for address in [self.source, self.destination] {
            match address {
                IpAddr::V4(address) => header.extend(address.octets()),
                IpAddr::V6(address) => header.extend(address.octets()),
            }
        }
    }
}

fn length_field(bytes: usize) -> [u8; 2] {
    u16::try_from(bytes).unwrap_or(u16::MAX).to_be_bytes()
}

/// A received IPv4 packet. Its total length is not checked, so a short receive buffer may have cut it off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct V4Packet<'a> {
    pub source: Ipv4Addr,
    pub protocol: u8,
    /// Whether this is a fragment other than the first. Its payload does not begin with the header of `protocol`.
    pub is_later_fragment: bool,
    /// All bytes after the header and its options.
    pub payload: &'a [u8],
}

impl<'a> V4Packet<'a> {
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let version_and_length = reader.u8()?;
        let _type_of_service = reader.u8()?;
        let _total_length = reader.u16()?;
        let _identification = reader.u16()?;
        let fragmentation = reader.u16()?;
        let _time_to_live = reader.u8()?;
        let protocol = reader.u8()?;
        let _checksum = reader.u16()?;
        let source = Ipv4Addr::from_octets(reader.array()?);

        // The low four bits count the header's 32-bit words.
        let header_bytes = usize::from(version_and_length & 0x0f) * 4;
        if header_bytes < V4_HEADER_BYTES {
            return None;
        }
        let payload = bytes.get(header_bytes..)?;
        let is_later_fragment = fragmentation & FRAGMENT_OFFSET_MASK != 0;
        Some(Self { source, protocol, is_later_fragment, payload })
    }
}

/// A received IPv6 packet, which a short receive buffer may have cut off. Extension headers count as payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct V6Packet<'a> {
    pub version: u8,
    /// The size of the payload according to the header.
    pub declared_bytes: usize,
    pub protocol: u8,
    pub hop_limit: u8,
    pub source: Ipv6Addr,
    pub destination: Ipv6Addr,
    /// All bytes after the header, which may be more or fewer than are declared.
    pub payload: &'a [u8],
}

impl<'a> V6Packet<'a> {
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        // The rest of the first word is the traffic class and the flow label.
        let [first_byte, _, _, _] = reader.array()?;
        Some(Self {
            version: first_byte >> 4,
            declared_bytes: usize::from(reader.u16()?),
            protocol: reader.u8()?,
            hop_limit: reader.u8()?,
            source: Ipv6Addr::from_octets(reader.array()?),
            destination: Ipv6Addr::from_octets(reader.array()?),
            payload: reader.rest(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn ipv4_packet_is_parsed_as_encoded(source: Ipv4Addr, destination: Ipv4Addr, protocol: u8, payload: Vec<u8>) {
            let header = Header { source: source.into(), destination: destination.into(), protocol, hop_limit: 64 };
            let bytes = header.encode(&payload);
            let expected = V4Packet { source, protocol, is_later_fragment: false, payload: &payload };
            prop_assert_eq!(V4Packet::parse(&bytes), Some(expected));
            prop_assert_eq!(bytes[V4_PROTOCOL_OFFSET], protocol);
            prop_assert_eq!(checksum::of(&bytes[..V4_HEADER_BYTES]), 0);
        }

        #[test]
        fn ipv6_packet_is_parsed_as_encoded(source: Ipv6Addr, destination: Ipv6Addr, protocol: u8, payload: Vec<u8>) {
            let header = Header { source: source.into(), destination: destination.into(), protocol, hop_limit: 64 };
            let bytes = header.encode(&payload);
            let expected = V6Packet {
                version: 6,
                declared_bytes: payload.len(),
                protocol,
                hop_limit: 64,
                source,
                destination,
                payload: &payload,
            };
            prop_assert_eq!(V6Packet::parse(&bytes), Some(expected));
            prop_assert_eq!(bytes[V6_PROTOCOL_OFFSET], protocol);
        }

        #[test]
        fn payload_never_overlaps_the_header(bytes: Vec<u8>) {
            if let Some(packet) = V4Packet::parse(&bytes) {
                prop_assert!(packet.payload.len() + V4_HEADER_BYTES <= bytes.len());
            }
            let payload = V6Packet::parse(&bytes).map(|packet| packet.payload);
            prop_assert_eq!(payload, bytes.get(V6_HEADER_BYTES..));
        }
    }
}
