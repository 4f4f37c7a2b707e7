//! The neighbor solicitations and advertisements of IPv6 (RFC 4861). Pure.

use super::ethernet::{ETHERTYPE_IPV6, Frame, Mac};
use super::reader::Reader;
use super::{checksum, ip};
use std::net::Ipv6Addr;

// ICMPv6 types.
pub const SOLICITATION: u8 = 135;
pub const ADVERTISEMENT: u8 = 136;

/// The flag of an advertisement that answers a solicitation.
pub const SOLICITED: u8 = 0x40;
/// The flag of an advertisement that replaces an existing cache entry.
pub const OVERRIDE: u8 = 0x20;

// Offsets in the ICMPv6 message.
pub const TYPE_OFFSET: usize = 0;
const CHECKSUM_OFFSET: usize = 2;
pub const TARGET_OFFSET: usize = 8;

pub const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// The highest hop limit, which proves that a packet has crossed no router.
const HOP_LIMIT: u8 = 255;

// Option types.
const SOURCE_MAC_OPTION: u8 = 1;
const TARGET_MAC_OPTION: u8 = 2;
/// An option type for experiments (RFC 4727). Hosts ignore options that they do not know.
const EXPERIMENTAL_OPTION: u8 = 253;
/// An option begins with its type and its length.
const OPTION_HEADER_BYTES: usize = 2;
/// The unit of an option's length, which includes its header.
const OPTION_UNIT_BYTES: usize = 8;

/// A solicitation or an advertisement, with the addresses of its IPv6 header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packet {
    /// [`SOLICITATION`] or [`ADVERTISEMENT`].
    pub kind: u8,
    pub flags: u8,
    pub source: Ipv6Addr,
    pub destination: Ipv6Addr,
    pub target: Ipv6Addr,
}

/// A valid packet that was received, with its options.
#[derive(Clone, Copy, Debug)]
pub struct Received<'a> {
    pub packet: Packet,
    /// The Ethernet address of the source of a solicitation, or of the target of an advertisement.
    pub mac: Option<Mac>,
    /// The content of the experimental option. Empty if there is none.
    pub experimental: &'a [u8],
}

impl Packet {
    /// Returns the frame that carries this packet from the interface with the address `own`.
    pub fn frame(self, own: Mac, destination: Mac) -> Vec<u8> {
        // The type, the code, two bytes for the checksum, the flags, and three reserved bytes.
        let mut message = vec![self.kind, 0, 0, 0, self.flags, 0, 0, 0];
        message.extend(self.target.octets());
        // Duplicate address detection must not name its sender.
        if !self.source.is_unspecified() {
            append_option(&mut message, mac_option(self.kind), &own);
        }
        let payload = encode_packet(self.source, self.destination, message);
        Frame { destination, source: own, ethertype: ETHERTYPE_IPV6, payload: &payload }.encode()
    }
}

/// Parses an IPv6 packet, and applies the checks of RFC 4861, section 7.1.
pub fn parse(bytes: &[u8]) -> Option<Received<'_>> {
    let outer = ip::V6Packet::parse(bytes)?;
    if outer.version != 6 || outer.protocol != ip::ICMPV6 || outer.hop_limit != HOP_LIMIT {
        return None;
    }
    let message = outer.payload.get(..outer.declared_bytes)?;
    if checksum::with_pseudo_header(outer.source.into(), outer.destination.into(), ip::ICMPV6, message) != 0 {
        return None;
    }

    let mut reader = Reader::new(message);
    let kind = reader.u8()?;
    let code = reader.u8()?;
    let _checksum = reader.u16()?;
    let [flags, _, _, _] = reader.array()?;
    let target = Ipv6Addr::from_octets(reader.array()?);
    if code != 0 || target.is_multicast() || outer.source.is_multicast() {
        return None;
    }

    let options = parse_options(reader.rest(), kind)?;
    let mac = match options.mac {
        Some(content) => Some(content.as_array().copied()?),
        None => None,
    };
    let is_valid = match kind {
        // Duplicate address detection goes to the target's group, and does not name its sender.
        SOLICITATION if outer.source.is_unspecified() => mac.is_none() && outer.destination == solicited_node(target),
        SOLICITATION => true,
        // An answer goes to the one host that asked.
        ADVERTISEMENT if flags & SOLICITED != 0 => !outer.destination.is_multicast(),
        ADVERTISEMENT => true,
        _ => false,
    };
    if !is_valid {
        return None;
    }
    let packet = Packet { kind, flags, source: outer.source, destination: outer.destination, target };
    Some(Received { packet, mac, experimental: options.experimental })
}

/// The contents of the options that matter here. Of several with one type, the last counts.
#[derive(Default)]
struct Options<'a> {
    mac: Option<&'a [u8]>,
    experimental: &'a [u8],
}

/// Parses the options of a message of type `kind`. Returns `None` if any of them is malformed.
fn parse_options(mut bytes: &[u8], kind: u8) -> Option<Options<'_>> {
    let mut options = Options::default();
    while !bytes.is_empty() {
        let [option_type, units] = *bytes.first_chunk()?;
        // The RFC forbids this length, with which the loop would never end.
        if units == 0 {
            return None;
        }
        let (option, rest) = bytes.split_at_checked(usize::from(units) * OPTION_UNIT_BYTES)?;
        let content = &option[OPTION_HEADER_BYTES..];
        if option_type == mac_option(kind) {
            options.mac = Some(content);
        } else if option_type == EXPERIMENTAL_OPTION {
            options.experimental = content;
        }
        bytes = rest;
    }
    Some(options)
}

/// Returns the type of the option in which a message of type `kind` has an Ethernet address.
fn mac_option(kind: u8) -> u8 {
    if kind == SOLICITATION { SOURCE_MAC_OPTION } else { TARGET_MAC_OPTION }
}

/// Returns a copy of an encoded IPv6 packet from this module, with `content` in an experimental option.
pub fn with_experimental_option(bytes: &[u8], content: &[u8]) -> Option<Vec<u8>> {
    let outer = ip::V6Packet::parse(bytes)?;
    let mut message = outer.payload.to_vec();
    append_option(&mut message, EXPERIMENTAL_OPTION, content);
    Some(encode_packet(outer.source, outer.destination, message))
}

/// Appends an option, padded with zeros to a whole number of units.
fn append_option(message: &mut Vec<u8>, option_type: u8, content: &[u8]) {
    let units = (OPTION_HEADER_BYTES + content.len()).div_ceil(OPTION_UNIT_BYTES);
    let end = message.len() + units * OPTION_UNIT_BYTES;
    message.push(option_type);
    message.push(u8::try_from(units).unwrap_or(u8::MAX));
    message.extend(content);
    message.resize(end, 0);
}

/// Sets the checksum of an ICMPv6 message, and returns the IPv6 packet that carries it.
fn encode_packet(source: Ipv6Addr, destination: Ipv6Addr, mut message: Vec<u8>) -> Vec<u8> {
    let header = ip::Header {
        source: source.into(),
        destination: destination.into(),
        protocol: ip::ICMPV6,
        hop_limit: HOP_LIMIT,
    };
    checksum::store(&mut message, CHECKSUM_OFFSET, 0);
    let sum = checksum::with_pseudo_header(header.source, header.destination, ip::ICMPV6, &message);
    checksum::store(&mut message, CHECKSUM_OFFSET, sum);
    header.encode(&message)
}

/// Returns the multicast group to which solicitations for `ip` are sent (RFC 4291, section 2.7.1).
pub fn solicited_node(ip: Ipv6Addr) -> Ipv6Addr {
    let prefix = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);
    let last_three_bytes = ip.to_bits() & 0xff_ffff;
    Ipv6Addr::from_bits(prefix.to_bits() | last_three_bytes)
}

/// Returns the Ethernet address of a multicast group (RFC 2464, section 7).
pub fn multicast_mac(group: Ipv6Addr) -> Mac {
    let [.., a, b, c, d] = group.octets();
    [0x33, 0x33, a, b, c, d]
}

/// Returns the link-local address that modified EUI-64 derives from `mac` (RFC 4291, appendix A).
pub fn derived_link_local(mac: Mac) -> Ipv6Addr {
    const UNIVERSAL_BIT: u8 = 0x02;
    let [a, b, c, d, e, f] = mac;
    Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ UNIVERSAL_BIT, b, c, 0xff, 0xfe, d, e, f])
}
