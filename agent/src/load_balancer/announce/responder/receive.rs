//! What the responder learns from received packets, and which of them it answers.

use super::Responder;
use crate::load_balancer::announce::ownership::Ownership;
use crate::load_balancer::announce::packet::{self, Frame, Message, Query};
use crate::load_balancer::announce::segment::SegmentId;
use crate::load_balancer::announce::takeover::{Claim, Holder};
use std::net::IpAddr;
use std::time::Duration;

impl Responder {
    /// Takes the frames that have arrived, each with the index of its interface, and returns the replies. A client's
    /// query, which has no signature, is answered last, and not at all if any of the frames shows that another node has
    /// taken over.
    pub fn receive(&mut self, now: Duration, frames: &[(u32, Vec<u8>)]) -> Vec<Frame> {
        let mut replies = Vec::new();
        let mut unsigned = Vec::new();
        for (interface, frame) in frames {
            let Some(message) = packet::parse(frame) else { continue };
            // Two interfaces on one network hear each other.
            if self.interfaces.is_own(message.sender) {
                continue;
            }
            if message.signature.is_some() {
                // Even the loser answers another holder's search, so that the winner announces the address again.
                replies.extend(self.reply(now, *interface, &message));
            } else {
                unsigned.push((*interface, message));
            }
            self.note_neighbor(now, *interface, &message);
            self.note_claim(now, *interface, &message);
        }
        for (interface, message) in unsigned {
            replies.extend(self.reply(now, interface, &message));
        }
        replies
    }

    /// Acts on the neighbors' responses that the table has gained.
    pub(super) fn read_responses(&mut self, now: Duration) {
        let rejoined = self.standby.read_responses(now);
        if rejoined.is_empty() {
            return;
        }
        // Another node may have taken over during the outage. On standby, the checks of the holder find that out.
        self.addresses.modify_all(|ip, address| {
            let is_affected = address.segments(ip).any(|segment| rejoined.contains(&segment));
            if is_affected && address.ownership.watched().is_none() {
                address.ownership.interrupted(now);
            }
        });
    }

    /// Uses a frame as evidence about its segment: an answer is a sign of life, and any host that asks can be a witness.
    fn note_neighbor(&mut self, now: Duration, interface: u32, message: &Message) {
        if message.is_answer
            && message.signature.is_none()
            && let Some(neighbor) = message.claimed
        {
            self.standby.resolved(now, SegmentId::new(interface, neighbor), neighbor, message.sender);
            self.read_responses(now);
        }
        let Some(client) = message.query.map(Query::source) else { return };
        // A LoadBalancer address moves between hosts, and refuses echo requests.
        let can_be_witness = self.interfaces.is_on_link(interface, client) && !self.has_role(client);
        if can_be_witness && let Some(segment) = self.standby.segment_mut(SegmentId::new(interface, client)) {
            segment.add_client(client);
        }
    }

    /// Passes a frame to the address that it claims, if there is one.
    fn note_claim(&mut self, now: Duration, interface: u32, message: &Message) {
        let Some(ip) = claimed_address(message) else { return };
        if self.attachment(ip, interface).is_none() || self.never_yields(ip) {
            return;
        }
        let is_announcement = message.claimed.is_some() && !message.is_answer;
        let claim = Claim { interface, mac: message.sender, signature: message.signature, is_announcement };
        if message.is_answer && message.signature.is_none() && self.standby.is_node(message.sender) {
            self.addresses.modify(ip, |address| address.ownership.claimed_in_name_of_node(now, message.sender));
            return;
        }
        let mut has_become_unfit = false;
        self.addresses.modify(ip, |address| {
            let was_unfit = has_unfit_holder(&address.ownership);
            address.ownership.claimed(now, claim);
            has_become_unfit = !was_unfit && has_unfit_holder(&address.ownership);
        });

        let Some(theirs) = message.signature else { return };
        self.record_holder(ip, theirs.node, theirs.term);
        let segment = SegmentId::new(interface, ip);
        let Some(watch) = self.standby.claimed(segment, theirs.node, ip, claim) else { return };
        if !has_become_unfit {
            return;
        }
        // The holder's other addresses are probably affected too, and their turn may be far off.
        for other in watch.addresses.keys() {
            self.addresses.modify(*other, |address| {
                if !has_unfit_holder(&address.ownership) {
                    address.ownership.check_holder(now);
                }
            });
        }
    }

    /// Returns the reply to a frame, if it asks for an address that this node answers for on that interface.
    fn reply(&mut self, now: Duration, interface: u32, message: &Message) -> Option<Frame> {
        let query = message.query?;
        let ip = query.target();
        let bytes = if let Some(attachment) = self.attachment(ip, interface) {
            let signature = self.signature(ip, now)?;
            let is_admitted = self.addresses.modify(ip, |address| address.replies.admit(now))?;
            if !is_admitted {
                return None;
            }
            packet::signed(packet::reply(attachment.mac, message.sender, query), signature)
        } else {
            if !self.stand_in.addresses.contains(&ip) || !self.stand_in_replies.admit(now) {
                return None;
            }
            // Like the kernel's reply, this one has no signature.
            let mac = self.stand_in.interfaces.get(&interface)?;
            packet::reply(*mac, message.sender, query)
        };
        self.pacers.for_address(ip).count(now);
        Some(Frame { interface, kind: "reply", bytes })
    }
}

/// Returns the address that the sender of a frame answers for.
fn claimed_address(message: &Message) -> Option<IpAddr> {
    if message.claimed.is_some() {
        return message.claimed;
    }
    // Only a holder signs, so a signed query is its search for another holder of the address that it asks for.
    if message.signature.is_some() { message.query.map(Query::target) } else { None }
}

fn has_unfit_holder(ownership: &Ownership) -> bool {
    ownership.watched().is_some_and(Holder::is_unfit)
}
