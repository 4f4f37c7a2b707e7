//! The announcer's ARP and NDP frames: those of [`neighbor`], with a [`Signature`] as their extension. Pure.

use crate::load_balancer::announce::signature::Signature;
use crate::packet::neighbor;
use std::net::IpAddr;

use crate::packet::Mac;
pub use crate::packet::neighbor::{Query, announcement, first_probe, probe, reply, request, unicast};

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

/// Parses a frame. Returns `None` for anything but valid ARP, neighbor solicitations and neighbor advertisements.
pub fn parse(frame: &[u8]) -> Option<Message> {
    let message = neighbor::parse(frame)?;
    Some(Message {
        sender: message.sender,
        claimed: message.claimed,
        query: message.query,
        is_answer: message.is_answer,
        signature: Signature::decode(message.extension),
    })
}

/// Adds a signature to a frame that [`neighbor`] has built.
pub fn signed(frame: Vec<u8>, signature: Signature) -> Vec<u8> {
    // Only a frame with incomplete headers takes no extension, and `neighbor` builds none.
    neighbor::with_extension(&frame, &signature.encode()).unwrap_or(frame)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load_balancer::announce::signature;
    use crate::packet::fixtures::any_address;
    use proptest::prelude::*;

    const OWN: Mac = [2, 0, 0, 0, 0, 1];
    const OTHER: Mac = [2, 0, 0, 0, 0, 2];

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
            let signature = Signature { node, term, fitness: signature::Fitness::Unfit, has_failing_clients: false };
            prop_assert_eq!(parse(&signed(frame, signature)), Some(Message { signature: Some(signature), ..expected }));
        }
    }
}
