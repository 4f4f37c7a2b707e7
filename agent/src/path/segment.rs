//! Encodes the TCP segments of probes, parses their replies, and builds the kernel filters that select those. Pure.

use crate::announce::packet::{ETHERTYPE_IPV6, Mac};
use socket2::SockFilter;
use std::net::{IpAddr, SocketAddr};

pub(super) const ETHERTYPE_IPV4: u16 = 0x0800;
const TCP: u8 = 6;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;
const HOP_LIMIT: u8 = 64;
const DONT_FRAGMENT: u8 = 0x40;
/// A maximum segment size of 1,220. Some firewalls drop a SYN without this option.
const MSS_OPTION: [u8; 4] = [2, 4, 0x04, 0xc4];
const ETHERNET_BYTES: u32 = 14;
const IPV6_BYTES: u32 = 40;
/// Without the checksum. Not every driver pads a shorter frame.
const MIN_FRAME_BYTES: usize = 60;

// Classic BPF instructions (linux/filter.h).
const LOAD_BYTE: u16 = 0x30;
const LOAD_INDEX: u16 = 0x01;
const LOAD_INDEX_FROM_IPV4_HEADER: u16 = 0xb1;
const LOAD_INDEXED_WORD: u16 = 0x40;
const LOAD_INDEXED_BYTE: u16 = 0x50;
const AND: u16 = 0x54;
const JUMP_IF_EQUAL: u16 = 0x15;
const JUMP_IF_ANY_SET: u16 = 0x45;
const DROP: SockFilter = SockFilter::new(0x06, 0, 0, 0);
const DELIVER: SockFilter = SockFilter::new(0x06, 0, 0, u32::MAX);

/// The addresses of one probe. Both are of one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Flow {
    pub source: SocketAddr,
    pub destination: SocketAddr,
}

/// A SYN-ACK or a reset that answers a SYN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reply {
    /// The source port of the SYN.
    pub local_port: u16,
    /// The destination port of the SYN.
    pub remote_port: u16,
    /// The sequence number of the SYN.
    pub sequence: u32,
    pub is_reset: bool,
    /// From the first option, which is where TCP implementations put it.
    pub max_segment_size: Option<u16>,
}

/// Where the bytes that a socket receives begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// A raw IPv4 socket.
    Ipv4,
    /// A raw IPv6 socket.
    Tcp,
    Ipv4Frame,
    Ipv6Frame,
}

impl Flow {
    pub fn syn(self, sequence: u32) -> Vec<u8> {
        self.segment(sequence, 0, SYN)
    }

    /// Returns the reset that abandons the handshake whose SYN had `sequence`.
    pub fn reset(self, sequence: u32) -> Vec<u8> {
        self.segment(sequence.wrapping_add(1), 0, RST)
    }

    fn segment(self, sequence: u32, acknowledged: u32, flags: u8) -> Vec<u8> {
        let options: &[u8] = if flags & SYN == 0 { &[] } else { &MSS_OPTION };
        let length: u8 = if options.is_empty() { 20 } else { 24 };
        let mut bytes = [self.source.port().to_be_bytes(), self.destination.port().to_be_bytes()].concat();
        bytes.extend([sequence.to_be_bytes(), acknowledged.to_be_bytes()].concat());
        bytes.extend([length << 2, flags, 0xfa, 0xf0, 0, 0, 0, 0]);
        bytes.extend(options);
        self.pad(&bytes, 0)
    }

    /// Appends zeros to a segment until it has `length` bytes, or one less if that is odd, and sets its checksum.
    pub fn pad(self, segment: &[u8], length: usize) -> Vec<u8> {
        let mut bytes = segment.to_vec();
        bytes.resize((length & !1).max(segment.len()), 0);
        bytes[16..18].fill(0);
        let length = u16::try_from(bytes.len()).unwrap_or(u16::MAX).to_be_bytes();
        let sum = checksum(&[&self.addresses()[..], &[0, TCP], &length, &bytes].concat());
        bytes[16..18].copy_from_slice(&sum);
        bytes
    }

    /// Returns the Ethernet frame that carries a segment of this flow.
    pub fn frame(self, own: Mac, next_hop: Mac, segment: &[u8]) -> Vec<u8> {
        let length = |header: usize| u16::try_from(header + segment.len()).unwrap_or(u16::MAX).to_be_bytes();
        let (ethertype, header) = if self.source.is_ipv4() {
            let rest = [0, 0, DONT_FRAGMENT, 0, HOP_LIMIT, TCP, 0, 0];
            let mut header = [&[0x45, 0][..], &length(20), &rest, &self.addresses()].concat();
            let sum = checksum(&header);
            header[10..12].copy_from_slice(&sum);
            (ETHERTYPE_IPV4, header)
        } else {
            (ETHERTYPE_IPV6, [&[0x60, 0, 0, 0][..], &length(0), &[TCP, HOP_LIMIT], &self.addresses()].concat())
        };
        let mut frame = [&next_hop[..], &own, &ethertype.to_be_bytes(), &header, segment].concat();
        frame.resize(frame.len().max(MIN_FRAME_BYTES), 0);
        frame
    }

    fn addresses(self) -> Vec<u8> {
        let octets = |address: SocketAddr| match address.ip() {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        [octets(self.source), octets(self.destination)].concat()
    }
}

/// Returns the Internet checksum of an even number of bytes.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let add = |sum: u16, pair: &[u8]| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes([pair[0], pair[1]]));
        sum + u16::from(carry)
    };
    (!bytes.chunks_exact(2).fold(0, add)).to_be_bytes()
}

/// Parses an Ethernet frame into its IP source and a reply. Checksums are not verified: a segment from a container on
/// the same machine has none yet.
pub(super) fn parse_frame(frame: &[u8]) -> Option<(IpAddr, Reply)> {
    let (header, packet) = frame.split_first_chunk::<14>()?;
    match u16::from_be_bytes([header[12], header[13]]) {
        ETHERTYPE_IPV4 => parse_ipv4(packet),
        ETHERTYPE_IPV6 => {
            let (header, segment) = packet.split_first_chunk::<40>().filter(|(header, _)| header[6] == TCP)?;
            Some((IpAddr::from(*header[8..].first_chunk::<16>()?), parse_tcp(segment)?))
        }
        _ => None,
    }
}

pub(super) fn parse_ipv4(packet: &[u8]) -> Option<(IpAddr, Reply)> {
    let header = packet.first_chunk::<20>()?;
    let (length, fragment_offset) = (usize::from(header[0] & 0x0f) * 4, [header[6] & 0x1f, header[7]]);
    let segment = packet.get(length..).filter(|_| length >= 20 && header[9] == TCP && fragment_offset == [0, 0])?;
    Some((IpAddr::from(*header[12..].first_chunk::<4>()?), parse_tcp(segment)?))
}

pub(super) fn parse_tcp(segment: &[u8]) -> Option<Reply> {
    let header = segment.first_chunk::<20>()?;
    let flags = header[13];
    let option =
        segment[20..].first_chunk::<4>().filter(|option| header[12] >> 4 > 5 && option[..2] == MSS_OPTION[..2]);
    (flags & ACK != 0 && flags & (SYN | RST) != 0).then_some(Reply {
        local_port: u16::from_be_bytes([header[2], header[3]]),
        remote_port: u16::from_be_bytes([header[0], header[1]]),
        sequence: u32::from_be_bytes(*header[8..].first_chunk()?).wrapping_sub(1),
        is_reset: flags & RST != 0,
        max_segment_size: option.map(|option| u16::from_be_bytes([option[2], option[3]])),
    })
}

/// Delivers the SYN-ACKs and resets whose acknowledgement number equals `value` in the bits of `mask`.
pub(super) fn reply_filter(layout: Layout, value: u32, mask: u32) -> Vec<SockFilter> {
    let instruction = |code, value| SockFilter::new(code, 0, 0, value);
    let (protocol_at, load_header_length, start) = match layout {
        Layout::Ipv4 => (None, instruction(LOAD_INDEX_FROM_IPV4_HEADER, 0), 0),
        Layout::Tcp => (None, instruction(LOAD_INDEX, 0), 0),
        Layout::Ipv4Frame => (Some(23), instruction(LOAD_INDEX_FROM_IPV4_HEADER, ETHERNET_BYTES), ETHERNET_BYTES),
        Layout::Ipv6Frame => (Some(20), instruction(LOAD_INDEX, IPV6_BYTES), ETHERNET_BYTES),
    };
    let mut filter: Vec<SockFilter> = protocol_at.into_iter().flat_map(|at| require_byte(at, TCP)).collect();
    filter.extend([
        load_header_length,
        instruction(LOAD_INDEXED_BYTE, start + 13),
        SockFilter::new(JUMP_IF_ANY_SET, 0, 4, (SYN | RST).into()),
        instruction(LOAD_INDEXED_WORD, start + 8),
        instruction(AND, mask),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, value & mask),
        DELIVER,
        DROP,
    ]);
    filter
}

/// Delivers the frames that have each of these bytes at its offset.
pub(super) fn byte_filter(bytes: &[(u32, u8)]) -> Vec<SockFilter> {
    bytes.iter().flat_map(|(offset, value)| require_byte(*offset, *value)).chain([DELIVER]).collect()
}

fn require_byte(offset: u32, value: u8) -> [SockFilter; 3] {
    [SockFilter::new(LOAD_BYTE, 0, 0, offset), SockFilter::new(JUMP_IF_EQUAL, 1, 0, value.into()), DROP]
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Returns the flows in which replies come back.
    fn reply_flows() -> [Flow; 2] {
        [("192.0.2.200:80", "192.0.2.1:40001"), ("[2001:db8::200]:80", "[2001:db8::1]:40001")]
            .map(|(from, to)| Flow { source: from.parse().unwrap(), destination: to.parse().unwrap() })
    }

    fn reply_frame(flow: Flow, acknowledged: u32, flags: u8) -> Vec<u8> {
        flow.frame([2; 6], [4; 6], &flow.segment(7, acknowledged, flags))
    }

    /// Runs a filter in the kernel, on a Unix socket, which needs no privileges.
    fn passes(filter: &[SockFilter], bytes: &[u8]) -> bool {
        let (sender, receiver) = std::os::unix::net::UnixDatagram::pair().unwrap();
        socket2::SockRef::from(&receiver).attach_filter(filter).unwrap();
        receiver.set_nonblocking(true).unwrap();
        sender.send(bytes).unwrap();
        receiver.recv(&mut [0; 128]).is_ok()
    }

    #[test]
    fn checksum_matches_the_example_of_rfc_1071() {
        assert_eq!(checksum(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]), (!0xddf2_u16).to_be_bytes());
    }

    #[test]
    fn filters_pass_only_replies_with_the_masked_value() {
        let [v4, v6] = reply_flows();
        let layouts =
            [(Layout::Ipv4Frame, v4, 0), (Layout::Ipv4, v4, 14), (Layout::Ipv6Frame, v6, 0), (Layout::Tcp, v6, 54)];
        for (layout, flow, skipped) in layouts {
            let filter = reply_filter(layout, 0xabc0_0000, 0xfff0_0000);
            let cases =
                [(0xabc1_2345, SYN | ACK), (0xabc0_0001, RST | ACK), (0xabd0_0001, SYN | ACK), (0xabc0_0001, ACK)];
            let passed = cases.map(|(number, flags)| passes(&filter, &reply_frame(flow, number, flags)[skipped..]));
            assert_eq!(passed, [true, true, false, false], "{layout:?}");
        }
    }

    proptest! {
        #[test]
        fn parses_exactly_the_replies(sequence: u32, flags: u8) {
            for flow in reply_flows() {
                let (is_reset, max_segment_size) = (flags & RST != 0, (flags & SYN != 0).then_some(1_220));
                let reply = Reply { local_port: 40001, remote_port: 80, sequence, is_reset, max_segment_size };
                let expected = (flags & ACK != 0 && flags & (SYN | RST) != 0).then_some((flow.source.ip(), reply));
                prop_assert_eq!(parse_frame(&reply_frame(flow, sequence.wrapping_add(1), flags)), expected);
            }
        }

        #[test]
        fn damaged_frame_is_a_reply_only_if_its_headers_are_whole(
            edits in prop::collection::vec((0..58_usize, any::<u8>()), 0..6),
            length in 0..80_usize,
        ) {
            for flow in reply_flows() {
                let mut frame = reply_frame(flow, 1, SYN | ACK);
                edits.iter().for_each(|(at, value)| frame[*at] = *value);
                frame.truncate(length);
                if let Some((source, _)) = parse_frame(&frame) {
                    let (needed, protocol_at) = if source.is_ipv4() { (54, 23) } else { (74, 20) };
                    prop_assert!(frame.len() >= needed && frame[protocol_at] == TCP);
                }
            }
        }
    }
}
