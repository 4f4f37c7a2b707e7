//! Encodes and parses the Ethernet frames of ARP (RFC 826, RFC 5227) and neighbor discovery (RFC 4861). Pure.

use crate::announce::signature::{self, Signature};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// An Ethernet address.
pub type Mac = [u8; 6];

/// The EtherType of ARP.
pub const ETHERTYPE_ARP: u16 = 0x0806;
/// The EtherType of IPv6.
pub const ETHERTYPE_IPV6: u16 = 0x86dd;
/// The IP protocol number of ICMPv6.
pub const ICMPV6: u8 = 58;
/// The ICMPv6 type of a neighbor solicitation.
pub const SOLICITATION: u8 = 135;
/// The ICMPv6 type of a neighbor advertisement.
pub const ADVERTISEMENT: u8 = 136;

const BROADCAST: Mac = [0xff; 6];
/// Without the checksum. Not every driver pads a shorter frame.
const MIN_FRAME_BYTES: usize = 60;
/// The hardware and protocol types, and their address lengths, for IPv4 over Ethernet.
const ARP_PREFIX: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REQUEST: u16 = 1;
const ARP_REPLY: u16 = 2;
/// Proves that a packet has crossed no router.
const HOP_LIMIT: u8 = 255;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;
const SOURCE_MAC_OPTION: u8 = 1;
const TARGET_MAC_OPTION: u8 = 2;
/// An option type for experiments (RFC 4727). Hosts ignore options that they do not know.
const SIGNATURE_OPTION: u8 = 253;

/// A frame to send.
#[derive(Debug)]
pub struct Frame {
    /// Index of the interface.
    pub interface: u32,
    /// `reply`, `announcement` or `probe`.
    pub kind: &'static str,
    /// The frame with its Ethernet header.
    pub bytes: Vec<u8>,
}

/// What a received frame says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Message {
    /// The sender's Ethernet address.
    pub sender: Mac,
    /// The address that the sender presents as its own.
    pub claimed: Option<IpAddr>,
    /// The sender's question.
    pub query: Option<Query>,
    /// Whether the frame answers a question of this host, which shows that both directions of the link work.
    pub is_answer: bool,
    /// Present if the sender is a node that answers for the address in question.
    pub signature: Option<Signature>,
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
pub fn parse(mut frame: &[u8]) -> Option<Message> {
    let (destination, source): (Mac, Mac) = (take(&mut frame)?, take(&mut frame)?);
    let message = match u16::from_be_bytes(take(&mut frame)?) {
        ETHERTYPE_ARP => parse_arp(destination, frame)?,
        ETHERTYPE_IPV6 => parse_ndp(source, frame)?,
        _ => return None,
    };
    // A reply to a group address would reach every host.
    (message.sender[0] & 1 == 0).then_some(message)
}

fn parse_arp(destination: Mac, mut bytes: &[u8]) -> Option<Message> {
    let (prefix, operation) = (take::<6>(&mut bytes)?, u16::from_be_bytes(take(&mut bytes)?));
    let (sender, source) = (take(&mut bytes)?, Ipv4Addr::from(take::<4>(&mut bytes)?));
    let (_, target) = (take::<6>(&mut bytes)?, Ipv4Addr::from(take::<4>(&mut bytes)?));
    (prefix == ARP_PREFIX && matches!(operation, ARP_REQUEST | ARP_REPLY)).then_some(Message {
        sender,
        claimed: (!source.is_unspecified()).then_some(source.into()),
        query: (operation == ARP_REQUEST && source != target).then_some(Query::V4 { source, target }),
        is_answer: operation == ARP_REPLY && destination != BROADCAST,
        signature: Signature::decode(bytes),
    })
}

/// Applies the checks of RFC 4861, section 7.1.
fn parse_ndp(frame_source: Mac, mut bytes: &[u8]) -> Option<Message> {
    let [version, _, _, _, length_high, length_low, protocol, hop_limit] = take(&mut bytes)?;
    let (source, destination) = (Ipv6Addr::from(take::<16>(&mut bytes)?), Ipv6Addr::from(take::<16>(&mut bytes)?));
    let mut body = bytes.get(..usize::from(u16::from_be_bytes([length_high, length_low])))?;
    if (version >> 4, protocol, hop_limit) != (6, ICMPV6, HOP_LIMIT) || checksum(source, destination, body) != 0 {
        return None;
    }
    let [kind, code, _, _, flags, _, _, _] = take(&mut body)?;
    let target = Ipv6Addr::from(take::<16>(&mut body)?);
    if code != 0 || target.is_multicast() || source.is_multicast() {
        return None;
    }
    let option = find_option(body, if kind == SOLICITATION { SOURCE_MAC_OPTION } else { TARGET_MAC_OPTION })?;
    let sender = option.map_or(Ok(frame_source), Mac::try_from).ok()?;
    let signature = find_option(body, SIGNATURE_OPTION)?.and_then(Signature::decode);
    let message = Message { sender, claimed: None, query: None, is_answer: false, signature };
    match kind {
        SOLICITATION if !source.is_unspecified() || (option.is_none() && destination == solicited_node(target)) => {
            Some(Message { query: Some(Query::V6 { source, target }), ..message })
        }
        ADVERTISEMENT if !destination.is_multicast() || flags & SOLICITED == 0 => {
            Some(Message { claimed: Some(target.into()), is_answer: flags & SOLICITED != 0, ..message })
        }
        _ => None,
    }
}

/// Returns the content of the option of type `wanted`, if there is one; `None` if any option is malformed.
fn find_option(mut options: &[u8], wanted: u8) -> Option<Option<&[u8]>> {
    let mut found = None;
    while !options.is_empty() {
        let length = usize::from(*options.get(1).filter(|units| **units > 0)?) * 8;
        let (option, rest) = options.split_at_checked(length)?;
        if option[0] == wanted {
            found = Some(&option[2..]);
        }
        options = rest;
    }
    Some(found)
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (head, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*head)
}

/// Returns the frame that answers `query` from `asker` with the address `own`.
pub fn reply(own: Mac, asker: Mac, query: Query) -> Vec<u8> {
    match query {
        Query::V4 { source, target } => arp(ARP_REPLY, asker, (own, target), (asker, source)),
        // A host that checks for duplicates has no address to reply to yet.
        Query::V6 { source, target } if source.is_unspecified() => unsolicited_advertisement(own, target),
        Query::V6 { source, target } => {
            ndp(ADVERTISEMENT, SOLICITED | OVERRIDE, (own, target), (asker, source), target)
        }
    }
}

/// Returns the frame that makes neighbors replace their cache entry for `ip`. Gratuitous ARP is a request, or with
/// `is_reply` a reply.
pub fn announcement(own: Mac, ip: IpAddr, is_reply: bool) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) if is_reply => arp(ARP_REPLY, BROADCAST, (own, ip), (own, ip)),
        IpAddr::V4(ip) => arp(ARP_REQUEST, BROADCAST, (own, ip), ([0; 6], ip)),
        IpAddr::V6(ip) => unsolicited_advertisement(own, ip),
    }
}

/// Returns the frame that asks who else has `ip`. Neither it nor its answer changes a neighbor's entry for `ip`.
pub fn probe(own: Mac, link_local: Option<Ipv6Addr>, ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => arp(ARP_REQUEST, BROADCAST, (own, Ipv4Addr::UNSPECIFIED), ([0; 6], ip)),
        IpAddr::V6(ip) => {
            // With an unspecified source, the answer would go to all hosts.
            let [a, b, c, d, e, f] = own;
            let derived = Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f]);
            let group = solicited_node(ip);
            ndp(SOLICITATION, 0, (own, link_local.unwrap_or(derived)), (multicast_mac(group), group), ip)
        }
    }
}

/// Returns the probe for an address that may be another machine's: that of RFC 5227, or duplicate address detection
/// (RFC 4862).
pub fn first_probe(own: Mac, ip: IpAddr) -> Vec<u8> {
    probe(own, Some(Ipv6Addr::UNSPECIFIED), ip)
}

/// Returns the frame that asks for the Ethernet address of the neighbor `target`, as the kernel would.
///
/// A probe would do too, but a neighbor that is just checking its own address would take it for a conflict.
pub fn request(own: Mac, source: IpAddr, target: IpAddr) -> Vec<u8> {
    match (source, target) {
        (IpAddr::V4(source), IpAddr::V4(target)) => arp(ARP_REQUEST, BROADCAST, (own, source), ([0; 6], target)),
        (IpAddr::V6(source), _) => probe(own, Some(source), target),
        (IpAddr::V4(_), IpAddr::V6(_)) => probe(own, None, target),
    }
}

/// Addresses a frame to one host only.
pub fn unicast(mut frame: Vec<u8>, destination: Mac) -> Vec<u8> {
    frame.splice(..destination.len(), destination);
    frame
}

/// Adds a signature to a frame from this module: in the padding of ARP, or as an option of NDP.
pub fn signed(mut frame: Vec<u8>, signature: Signature) -> Vec<u8> {
    if frame[12..14] == ETHERTYPE_ARP.to_be_bytes() {
        frame.splice(MIN_FRAME_BYTES - signature::LENGTH.., signature.encode());
        return frame;
    }
    frame.extend([&[SIGNATURE_OPTION, 3][..], &signature.encode(), &[0; 4]].concat());
    frame[19] += 24;
    frame[56..58].fill(0);
    let address = |at: usize| Ipv6Addr::from(take::<16>(&mut &frame[at..]).unwrap_or_default());
    let sum = checksum(address(22), address(38), &frame[54..]);
    frame[56..58].copy_from_slice(&sum.to_be_bytes());
    frame
}

/// Returns the multicast group to which solicitations for `ip` are sent.
pub fn solicited_node(ip: Ipv6Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0).to_bits() | (ip.to_bits() & 0xff_ffff))
}

fn multicast_mac(group: Ipv6Addr) -> Mac {
    let [.., a, b, c, d] = group.octets();
    [0x33, 0x33, a, b, c, d]
}

fn arp(operation: u16, destination: Mac, sender: (Mac, Ipv4Addr), target: (Mac, Ipv4Addr)) -> Vec<u8> {
    let mut frame = [&destination[..], &sender.0, &ETHERTYPE_ARP.to_be_bytes(), &ARP_PREFIX].concat();
    frame.extend(operation.to_be_bytes());
    for (mac, ip) in [sender, target] {
        frame.extend(mac);
        frame.extend(ip.octets());
    }
    frame.resize(MIN_FRAME_BYTES, 0);
    frame
}

fn unsolicited_advertisement(own: Mac, ip: Ipv6Addr) -> Vec<u8> {
    ndp(ADVERTISEMENT, OVERRIDE, (own, ip), (multicast_mac(ALL_NODES), ALL_NODES), ip)
}

fn ndp(kind: u8, flags: u8, from: (Mac, Ipv6Addr), to: (Mac, Ipv6Addr), target: Ipv6Addr) -> Vec<u8> {
    let option = if kind == SOLICITATION { SOURCE_MAC_OPTION } else { TARGET_MAC_OPTION };
    // Duplicate address detection must not name its sender.
    let option = if from.1.is_unspecified() { Vec::new() } else { [&[option, 1][..], &from.0].concat() };
    let mut body = [&[kind, 0, 0, 0, flags, 0, 0, 0][..], &target.octets(), &option].concat();
    let sum = checksum(from.1, to.1, &body);
    body[2..4].copy_from_slice(&sum.to_be_bytes());
    let header = [0x60, 0, 0, 0, 0, if option.is_empty() { 24 } else { 32 }, ICMPV6, HOP_LIMIT];
    [&to.0[..], &from.0, &ETHERTYPE_IPV6.to_be_bytes(), &header, &from.1.octets(), &to.1.octets(), &body].concat()
}

/// Returns the ICMPv6 checksum, which is 0 for a `body` that already contains the right one.
fn checksum(source: Ipv6Addr, destination: Ipv6Addr, body: &[u8]) -> u16 {
    let words = body.chunks(2).map(|pair| u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]));
    let words = source.segments().into_iter().chain(destination.segments()).chain(words);
    let mut sum = words.map(u64::from).sum::<u64>() + body.len() as u64 + u64::from(ICMPV6);
    loop {
        match u16::try_from(sum) {
            Ok(folded) => return !folded,
            Err(_) => sum = (sum >> 16) + (sum & 0xffff),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const OWN: Mac = [2, 0, 0, 0, 0, 1];
    const OTHER: Mac = [2, 0, 0, 0, 0, 2];
    const V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0x12, 0x200);

    /// Edits an NDP frame, and then corrects its length and checksum.
    fn edited(mut frame: Vec<u8>, edit: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
        edit(&mut frame);
        frame[19] = u8::try_from(frame.len() - 54).unwrap();
        frame[56..58].fill(0);
        let address = |at: usize| Ipv6Addr::from(<[u8; 16]>::try_from(&frame[at..at + 16]).unwrap());
        let sum = checksum(address(22), address(38), &frame[54..]);
        frame[56..58].copy_from_slice(&sum.to_be_bytes());
        frame
    }

    fn any_address() -> impl Strategy<Value = IpAddr> {
        let v6 = any::<u64>().prop_map(|low| IpAddr::V6(Ipv6Addr::from_bits(V6.to_bits() ^ u128::from(low))));
        prop_oneof![(1..=u32::MAX).prop_map(|bits| IpAddr::V4(bits.into())), v6]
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
        fn probe_claims_nothing_and_gets_unicast_claim(ip in any_address()) {
            let asked = parse(&probe(OTHER, None, ip)).unwrap();
            prop_assert_eq!((asked.sender, asked.claimed, asked.query.map(Query::target)), (OTHER, None, Some(ip)));
            let answer = reply(OWN, asked.sender, asked.query.unwrap());
            prop_assert_eq!(&answer[..6], &OTHER[..]);
            let expected = Message { sender: OWN, claimed: Some(ip), query: None, is_answer: true, signature: None };
            prop_assert_eq!(parse(&answer), Some(expected));
        }

        #[test]
        fn announcement_claims_and_asks_nothing(ip in any_address(), is_reply: bool, generation: u64, takeovers: u16) {
            let frame = announcement(OWN, ip, is_reply);
            let expected = Message { sender: OWN, claimed: Some(ip), query: None, is_answer: false, signature: None };
            prop_assert_eq!(parse(&frame), Some(expected));
            let (node, term) = (signature::NodeId::new("n1"), signature::Term { generation, takeovers });
            let signature = Signature { node, term, fitness: signature::Fitness::Unfit };
            prop_assert_eq!(parse(&signed(frame, signature)), Some(Message { signature: Some(signature), ..expected }));
        }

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
                prop_assert_eq!(parse(&reply(OWN, sender, query)).map(|answer| answer.sender), Some(OWN));
            }
        }

        #[test]
        fn random_bytes_are_rejected(is_arp in any::<bool>(), body in prop::collection::vec(any::<u8>(), 0..128)) {
            let kind = if is_arp { ETHERTYPE_ARP } else { ETHERTYPE_IPV6 };
            prop_assert_eq!(parse(&[&OWN[..], &OTHER, &kind.to_be_bytes(), &body].concat()), None);
            prop_assert_eq!(parse(&body), None);
        }
    }
}
