//! Asks and says which Ethernet address has an IP address, with [`arp`] or [`ndp`] as the family requires. Pure.
//!
//! The functions take and return whole frames. `own` is always the address of the interface that sends the frame.

use super::ethernet::{self, BROADCAST, ETHERTYPE_ARP, ETHERTYPE_IPV6, Frame, Mac};
use super::{arp, ndp};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The room for an extension, which is the padding that an ARP frame has anyway.
pub const EXTENSION_BYTES: usize = ethernet::MIN_FRAME_BYTES - ethernet::HEADER_BYTES - arp::PACKET_BYTES;

/// What a received frame says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Message<'a> {
    /// The sender's Ethernet address.
    pub sender: Mac,
    /// The address that the sender presents as its own.
    pub claimed: Option<IpAddr>,
    /// The sender's question.
    pub query: Option<Query>,
    /// Whether the frame answers a question of this host.
    pub is_answer: bool,
    /// Begins with the bytes that were given to [`with_extension`]. In other frames it is empty, or arbitrary padding.
    pub extension: &'a [u8],
}

/// A question for the Ethernet address of `target`. `source` is unspecified in a probe for duplicate addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Query {
    /// An ARP request.
    V4 { source: Ipv4Addr, target: Ipv4Addr },
    /// A neighbor solicitation.
    V6 { source: Ipv6Addr, target: Ipv6Addr },
}

impl Query {
    /// Returns the address of the host that asks.
    pub fn source(self) -> IpAddr {
        match self {
            Self::V4 { source, .. } => source.into(),
            Self::V6 { source, .. } => source.into(),
        }
    }

    /// Returns the address that is asked for.
    pub fn target(self) -> IpAddr {
        match self {
            Self::V4 { target, .. } => target.into(),
            Self::V6 { target, .. } => target.into(),
        }
    }
}

/// Parses a frame. Returns `None` for anything but valid ARP, neighbor solicitations and neighbor advertisements.
pub fn parse(bytes: &[u8]) -> Option<Message<'_>> {
    let frame = Frame::parse(bytes)?;
    let message = match frame.ethertype {
        ETHERTYPE_ARP => parse_arp(frame)?,
        ETHERTYPE_IPV6 => parse_ndp(frame)?,
        _ => return None,
    };
    // A reply to a group address would reach every host.
    if ethernet::is_group(message.sender) {
        return None;
    }
    Some(message)
}

fn parse_arp(frame: Frame<'_>) -> Option<Message<'_>> {
    let packet = arp::Packet::parse(frame.payload)?;
    let mut message = Message {
        sender: packet.sender_mac,
        claimed: None,
        query: None,
        // A broadcast reply is an announcement, for which nobody asked.
        is_answer: packet.operation == arp::REPLY && frame.destination != BROADCAST,
        extension: frame.payload.get(arp::PACKET_BYTES..)?,
    };
    // Every packet but a probe teaches its receivers the sender's address.
    if !packet.sender_ip.is_unspecified() {
        message.claimed = Some(packet.sender_ip.into());
    }
    // A request for the sender's own address is an announcement too.
    if packet.operation == arp::REQUEST && packet.sender_ip != packet.target_ip {
        message.query = Some(Query::V4 { source: packet.sender_ip, target: packet.target_ip });
    }
    Some(message)
}

fn parse_ndp(frame: Frame<'_>) -> Option<Message<'_>> {
    let ndp::Received { packet, mac, experimental } = ndp::parse(frame.payload)?;
    let mut message = Message {
        sender: mac.unwrap_or(frame.source),
        claimed: None,
        query: None,
        is_answer: false,
        extension: experimental,
    };
    if packet.kind == ndp::SOLICITATION {
        message.query = Some(Query::V6 { source: packet.source, target: packet.target });
    } else {
        message.claimed = Some(packet.target.into());
        message.is_answer = packet.flags & ndp::SOLICITED != 0;
    }
    Some(message)
}

/// Returns the frame that answers `query` from `asker` with the address `own`.
pub fn reply(own: Mac, asker: Mac, query: Query) -> Vec<u8> {
    match query {
        Query::V4 { source, target } => {
            let packet = arp::Packet {
                operation: arp::REPLY,
                sender_mac: own,
                sender_ip: target,
                target_mac: asker,
                target_ip: source,
            };
            packet.frame(asker)
        }
        // A host that checks for duplicates has no address to reply to yet.
        Query::V6 { source, target } if source.is_unspecified() => unsolicited_advertisement(own, target),
        Query::V6 { source, target } => {
            let packet = ndp::Packet {
                kind: ndp::ADVERTISEMENT,
                flags: ndp::SOLICITED | ndp::OVERRIDE,
                source: target,
                destination: source,
                target,
            };
            packet.frame(own, asker)
        }
    }
}

/// Returns the frame that makes neighbors replace their cache entry for `ip`. Gratuitous ARP is a request, or with
/// `is_reply` a reply.
pub fn announcement(own: Mac, ip: IpAddr, is_reply: bool) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) if is_reply => {
            let packet =
                arp::Packet { operation: arp::REPLY, sender_mac: own, sender_ip: ip, target_mac: own, target_ip: ip };
            packet.frame(BROADCAST)
        }
        IpAddr::V4(ip) => arp_request(own, ip, ip),
        IpAddr::V6(ip) => unsolicited_advertisement(own, ip),
    }
}

/// Returns the frame that asks who else has `ip`. Neither it nor its answer changes a neighbor's entry for `ip`.
///
/// `link_local` is the interface's link-local IPv6 address, if it has one.
pub fn probe(own: Mac, link_local: Option<Ipv6Addr>, ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => arp_request(own, Ipv4Addr::UNSPECIFIED, ip),
        IpAddr::V6(ip) => {
            // With an unspecified source, the answer would go to all hosts.
            let source = link_local.unwrap_or_else(|| ndp::derived_link_local(own));
            solicitation(own, source, ip)
        }
    }
}

/// Returns the probe for an address that may be another machine's: that of RFC 5227, or duplicate address detection
/// (RFC 4862).
pub fn first_probe(own: Mac, ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => arp_request(own, Ipv4Addr::UNSPECIFIED, ip),
        IpAddr::V6(ip) => solicitation(own, Ipv6Addr::UNSPECIFIED, ip),
    }
}

/// Returns the frame that asks for the Ethernet address of the neighbor `target`, as the kernel would.
///
/// A probe would do too, but a neighbor that is just checking its own address would take it for a conflict.
pub fn request(own: Mac, source: IpAddr, target: IpAddr) -> Vec<u8> {
    match (source, target) {
        (IpAddr::V4(source), IpAddr::V4(target)) => arp_request(own, source, target),
        (IpAddr::V6(source), IpAddr::V6(target)) => solicitation(own, source, target),
        // A source of the other family is of no use.
        _ => probe(own, None, target),
    }
}

/// Addresses a frame to one host only.
pub fn unicast(mut frame: Vec<u8>, destination: Mac) -> Vec<u8> {
    // The destination is the first field of a frame.
    frame[..destination.len()].copy_from_slice(&destination);
    frame
}

/// Returns a copy of a frame from this module that also carries `extension`, which has [`EXTENSION_BYTES`] bytes.
///
/// The bytes go where other hosts ignore them: in the padding of ARP, or in an experimental option of NDP.
pub fn with_extension(bytes: &[u8], extension: &[u8]) -> Option<Vec<u8>> {
    let frame = Frame::parse(bytes)?;
    let payload = if frame.ethertype == ETHERTYPE_ARP {
        let packet = frame.payload.get(..arp::PACKET_BYTES)?;
        [packet, extension].concat()
    } else {
        ndp::with_experimental_option(frame.payload, extension)?
    };
    Some(Frame { payload: &payload, ..frame }.encode())
}

fn arp_request(own: Mac, source: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let packet = arp::Packet {
        operation: arp::REQUEST,
        sender_mac: own,
        sender_ip: source,
        target_mac: arp::UNKNOWN_MAC,
        target_ip: target,
    };
    packet.frame(BROADCAST)
}

fn solicitation(own: Mac, source: Ipv6Addr, target: Ipv6Addr) -> Vec<u8> {
    let group = ndp::solicited_node(target);
    let packet = ndp::Packet { kind: ndp::SOLICITATION, flags: 0, source, destination: group, target };
    packet.frame(own, ndp::multicast_mac(group))
}

fn unsolicited_advertisement(own: Mac, ip: Ipv6Addr) -> Vec<u8> {
    let packet = ndp::Packet {
        kind: ndp::ADVERTISEMENT,
        flags: ndp::OVERRIDE,
        source: ip,
        destination: ndp::ALL_NODES,
        target: ip,
    };
    packet.frame(own, ndp::multicast_mac(ndp::ALL_NODES))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packet::fixtures::{V6, any_address};
    use crate::packet::ndp::{ALL_NODES, OVERRIDE, SOLICITED};
    use crate::packet::{checksum, ip};
    use proptest::prelude::*;

    const OWN: Mac = [2, 0, 0, 0, 0, 1];
    const OTHER: Mac = [2, 0, 0, 0, 0, 2];

    /// Edits an NDP frame, and then corrects its length and checksum.
    fn edited(mut frame: Vec<u8>, edit: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
        edit(&mut frame);
        frame[19] = u8::try_from(frame.len() - 54).unwrap();
        frame[56..58].fill(0);
        let address = |at: usize| IpAddr::from(<[u8; 16]>::try_from(&frame[at..at + 16]).unwrap());
        let sum = checksum::with_pseudo_header(address(22), address(38), ip::ICMPV6, &frame[54..]);
        frame[56..58].copy_from_slice(&sum.to_be_bytes());
        frame
    }

    #[test]
    fn duplicate_address_detection_is_answered_to_all_nodes() {
        let solicitation = first_probe(OTHER, V6.into());
        assert_eq!(solicitation[..6], [0x33, 0x33, 0xff, 0x12, 2, 0]);
        let answer = reply(OWN, OTHER, parse(&solicitation).unwrap().query.unwrap());
        assert_eq!((&answer[..6], answer[21], answer[58]), (&[0x33, 0x33, 0, 0, 0, 1][..], 255, OVERRIDE));
        assert_eq!(answer[38..54], ALL_NODES.octets());
    }

    #[test]
    fn rejects_invalid_neighbor_discovery() {
        let solicitation = || probe(OTHER, None, V6.into());
        assert!(parse(&edited(solicitation(), |_| {})).is_some());
        for (problem, offset, value) in
            [("routed", 21, 254), ("code", 55, 1), ("multicast target", 62, 0xff), ("empty option", 79, 0)]
        {
            assert_eq!(parse(&edited(solicitation(), |frame| frame[offset] = value)), None, "{problem}");
        }
        let mut corrupted = solicitation();
        corrupted[77] ^= 1;
        assert_eq!(parse(&corrupted), None);
        assert_eq!(parse(&edited(solicitation(), |frame| frame[22..38].fill(0))), None, "an option without a source");
        assert_eq!(parse(&edited(unsolicited_advertisement(OTHER, V6), |frame| frame[58] = SOLICITED)), None);
    }

    #[test]
    fn ignores_request_from_group_address() {
        assert_eq!(parse(&probe(BROADCAST, None, [192, 0, 2, 200].into())), None);
    }

    proptest! {
        #[test]
        fn any_accepted_query_gets_valid_reply(
            ip in any_address(),
            edits in prop::collection::vec((0_usize..60, any::<u8>()), 0..4),
            tail in prop::collection::vec(0_u8..4, 0..24),
            cut in 0_usize..160,
        ) {
            let edit = |frame: &mut Vec<u8>| {
                edits.iter().for_each(|(at, value)| frame[*at] = *value);
                frame.extend(&tail);
            };
            let mut frame = probe(OTHER, None, ip);
            if ip.is_ipv6() { frame = edited(frame, edit) } else { edit(&mut frame) }
            frame.truncate(cut);
            if let Some(Message { sender, query: Some(query), .. }) = parse(&frame) {
                let answer = reply(OWN, sender, query);
                prop_assert_eq!(parse(&answer).map(|answer| answer.sender), Some(OWN));
            }
        }

        #[test]
        fn random_bytes_are_rejected(is_arp in any::<bool>(), body in prop::collection::vec(any::<u8>(), 0..128)) {
            let kind = if is_arp { ETHERTYPE_ARP } else { ETHERTYPE_IPV6 };
            let frame = [&OWN[..], &OTHER, &kind.to_be_bytes(), &body].concat();
            prop_assert_eq!(parse(&frame), None);
            prop_assert_eq!(parse(&body), None);
        }
    }
}
