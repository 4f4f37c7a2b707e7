//! Turns received frames and the passing of time into frames to send, for all Layer2 addresses of this node. Pure.

use crate::announce::interfaces::{Attachment, Interfaces};
use crate::announce::ownership::{Outgoing, Ownership, ReplyLimit, State};
use crate::announce::packet;
use fairlead_proto::mutant::{FailoverMutant, is_failover_on};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// Minimum interval between the probes for one address while the view is unconfirmed.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval grows by this much per address, which limits such probes to 100 per second and interface.
const PROBE_INTERVAL_PER_ADDRESS: Duration = Duration::from_millis(10);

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

/// The addresses that the agent answers for in the kernel's place, and the interfaces on which it does, by index.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct StandIn {
    /// IPv4 addresses that every node answers for.
    pub addresses: BTreeSet<IpAddr>,
    /// The Ethernet address of each interface.
    pub interfaces: BTreeMap<u32, packet::Mac>,
}

struct Address {
    ownership: Ownership,
    /// The interface names of its pool.
    names: Vec<String>,
    attachments: Vec<Attachment>,
}

/// The addresses that this node owns or is handing over.
#[derive(Default)]
pub struct Responder {
    addresses: BTreeMap<IpAddr, Address>,
    stand_in: StandIn,
    stand_in_replies: ReplyLimit,
    /// The due time of each address that has one.
    schedule: BTreeSet<(Duration, IpAddr)>,
    /// The number of addresses in each [`State`].
    counts: [usize; State::Released as usize + 1],
    /// Keeps two nodes that have yielded to each other from resuming in step.
    jitter: Duration,
    /// State changes that have not been taken.
    transitions: Vec<(IpAddr, State)>,
    /// Whether [`Self::attachments`] has changed since that was last taken.
    attachments_changed: bool,
}

impl Responder {
    /// Creates a responder without addresses. `jitter` should be random and below a second.
    pub fn new(jitter: Duration) -> Self {
        Self { jitter, ..Self::default() }
    }

    /// Starts to own `ip`, or follows a change of its pool's interface `names`.
    pub fn assign(&mut self, ip: IpAddr, ownership: Ownership, names: &[String], interfaces: &Interfaces) {
        let attachments = interfaces.select(ip, names);
        let old = self.addresses.get(&ip);
        if old.is_some_and(|old| old.ownership.state() != State::HandingOver && old.attachments == attachments) {
            self.addresses.entry(ip).and_modify(|old| old.names = names.to_vec());
            return;
        }
        if let Some(old) = self.addresses.remove(&ip) {
            self.unindex(ip, &old.ownership);
        }
        self.index(ip, &ownership);
        self.transitions.push((ip, ownership.state()));
        self.addresses.insert(ip, Address { ownership, names: names.to_vec(), attachments });
        self.attachments_changed = true;
    }

    /// Stops owning `ip`, if this node did.
    pub fn unassign(&mut self, now: Duration, ip: IpAddr, has_successor: bool) {
        if !is_failover_on(FailoverMutant::OwnerNeverYields) {
            self.modify(ip, |ownership| ownership.unassigned(now, has_successor));
        }
    }

    /// Sets the addresses that this node answers for without owning them.
    pub fn set_stand_in(&mut self, stand_in: StandIn) {
        self.attachments_changed |= self.stand_in != stand_in;
        self.stand_in = stand_in;
    }

    /// Applies an event to every address.
    pub fn modify_all(&mut self, event: impl Fn(&mut Ownership)) {
        for ip in Vec::from_iter(self.addresses.keys().copied()) {
            self.modify(ip, &event);
        }
    }

    /// Chooses the interfaces of every address again.
    pub fn follow_interfaces(&mut self, now: Duration, interfaces: &Interfaces) {
        let mut came_up = Vec::new();
        for (ip, address) in &mut self.addresses {
            let attachments = interfaces.select(*ip, &address.names);
            if attachments.iter().any(|attachment| !address.attachments.contains(attachment)) {
                came_up.push(*ip);
            }
            self.attachments_changed |= attachments != address.attachments;
            address.attachments = attachments;
        }
        for ip in came_up {
            self.modify(ip, |ownership| ownership.link_came_up(now));
        }
    }

    /// Takes note of a frame that arrived on `interface`, and returns the reply to it.
    pub fn receive(&mut self, now: Duration, interface: u32, frame: &[u8], interfaces: &Interfaces) -> Option<Frame> {
        let message = packet::parse(frame).filter(|message| !interfaces.is_own(message.sender))?;
        if let Some(ip) = message.claimed
            && self.attachment(ip, interface).is_some()
            && !is_failover_on(FailoverMutant::OwnerNeverYields)
        {
            let interval = self.probe_interval();
            self.modify(ip, |ownership| ownership.claimed(now, interval));
        }
        let query = message.query?;
        let (own, is_admitted) = match self.attachment(query.target(), interface).copied() {
            Some(own) => (own.mac, self.addresses.get_mut(&query.target())?.ownership.admit_reply(now)),
            None if self.stand_in.addresses.contains(&query.target()) => {
                (*self.stand_in.interfaces.get(&interface)?, self.stand_in_replies.admit(now))
            }
            None => return None,
        };
        is_admitted.then(|| Frame { interface, kind: "reply", bytes: packet::reply(own, message.sender, query) })
    }

    /// Returns the announcements and probes that are due.
    pub fn poll(&mut self, now: Duration, interfaces: &Interfaces) -> Vec<Frame> {
        let (mut frames, interval) = (Vec::new(), self.probe_interval());
        while let Some((_, ip)) = self.schedule.first().copied().filter(|(due, _)| *due <= now) {
            let Some(outgoing) = self.modify(ip, |ownership| ownership.poll(now, interval)).flatten() else { continue };
            for Attachment { index, mac, .. } in self.addresses.get(&ip).into_iter().flat_map(|own| &own.attachments) {
                let (kind, encoded) = match outgoing {
                    Outgoing::Announcement => ("announcement", packet::announcements(*mac, ip)),
                    Outgoing::Probe => ("probe", vec![packet::probe(*mac, interfaces.link_local(*index), ip)]),
                };
                frames.extend(encoded.into_iter().map(|bytes| Frame { interface: *index, kind, bytes }));
            }
        }
        frames
    }

    /// Returns when [`Self::poll`] has work next.
    pub fn next_due(&self) -> Option<Duration> {
        self.schedule.first().map(|(due, _)| *due)
    }

    /// Returns the number of addresses in a state.
    pub fn count(&self, state: State) -> usize {
        self.counts[state as usize]
    }

    /// Returns whether any address waits for a server to confirm the view.
    pub fn needs_confirmation(&self) -> bool {
        [State::Probing, State::Unconfirmed, State::Yielded].into_iter().any(|state| self.count(state) > 0)
    }

    /// Returns each address with each interface that it is answered on.
    pub fn attachments(&self) -> impl Iterator<Item = (IpAddr, u32)> {
        let StandIn { addresses, interfaces } = &self.stand_in;
        let unowned = addresses.iter().flat_map(move |ip| interfaces.keys().map(move |index| (*ip, *index)));
        let owned = self.addresses.iter();
        owned.flat_map(|(ip, own)| own.attachments.iter().map(move |attached| (*ip, attached.index))).chain(unowned)
    }

    /// Returns whether [`Self::attachments`] has changed since the last call.
    pub fn take_attachments_changed(&mut self) -> bool {
        std::mem::take(&mut self.attachments_changed)
    }

    /// Returns the states that addresses have entered since the last call.
    pub fn take_transitions(&mut self) -> Vec<(IpAddr, State)> {
        std::mem::take(&mut self.transitions)
    }

    fn probe_interval(&self) -> Duration {
        let count = u32::try_from(self.addresses.len()).unwrap_or(u32::MAX);
        PROBE_INTERVAL.max(PROBE_INTERVAL_PER_ADDRESS * count) + self.jitter
    }

    fn attachment(&self, ip: IpAddr, interface: u32) -> Option<&Attachment> {
        self.addresses.get(&ip)?.attachments.iter().find(|attachment| attachment.index == interface)
    }

    fn modify<T>(&mut self, ip: IpAddr, event: impl FnOnce(&mut Ownership) -> T) -> Option<T> {
        let mut address = self.addresses.remove(&ip)?;
        self.unindex(ip, &address.ownership);
        let before = address.ownership.state();
        let result = event(&mut address.ownership);
        let after = address.ownership.state();
        if after != before {
            self.transitions.push((ip, after));
        }
        if after == State::Released {
            self.attachments_changed = true;
        } else {
            self.index(ip, &address.ownership);
            self.addresses.insert(ip, address);
        }
        Some(result)
    }

    fn index(&mut self, ip: IpAddr, ownership: &Ownership) {
        self.counts[ownership.state() as usize] += 1;
        self.schedule.extend(ownership.due().map(|due| (due, ip)));
    }

    fn unindex(&mut self, ip: IpAddr, ownership: &Ownership) {
        self.counts[ownership.state() as usize] -= 1;
        if let Some(due) = ownership.due() {
            self.schedule.remove(&(due, ip));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::announce::interfaces::Link;
    use crate::announce::interfaces::tests::{interfaces, link};

    const IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 200));
    const CLIENT: packet::Mac = [2, 9, 9, 9, 9, 9];

    /// A node whose interface 1 is in the subnet of [`IP`].
    fn node(name: &str, is_fresh: bool, jitter_ms: u64) -> (Responder, Interfaces) {
        let interfaces = interfaces(&[link(name, "", &["192.0.2.1/24"]), link("other", "", &["10.0.0.1/24"])]);
        let mut responder = Responder::new(Duration::from_millis(jitter_ms));
        responder.assign(IP, Ownership::new(Duration::ZERO, is_fresh), &[], &interfaces);
        (responder, interfaces)
    }

    fn answers((responder, interfaces): &mut (Responder, Interfaces), interface: u32) -> bool {
        responder.receive(Duration::ZERO, interface, &packet::probe(CLIENT, None, IP), interfaces).is_some()
    }

    #[test]
    fn answers_and_yields_only_on_chosen_interface() {
        let mut node = node("eth0", true, 0);
        assert!(answers(&mut node, 1) && !answers(&mut node, 2));
        let claim = &packet::announcements(CLIENT, IP)[0];
        node.0.receive(Duration::ZERO, 2, claim, &node.1);
        assert!(answers(&mut node, 1));
        node.0.receive(Duration::ZERO, 1, claim, &node.1);
        assert!(!answers(&mut node, 1) && node.0.needs_confirmation());
    }

    #[test]
    fn own_announcement_is_no_claim() {
        let mut node = node("eth0", true, 0);
        for frame in node.0.poll(Duration::ZERO, &node.1) {
            assert!(node.0.receive(Duration::ZERO, 1, &frame.bytes, &node.1).is_none());
        }
        assert_eq!(node.0.count(State::Owner), 1);
    }

    #[test]
    fn probes_after_unnoticed_outage_but_not_after_unrelated_change() {
        let (mut responder, _) = node("eth0", true, 0);
        let eth0 = link("eth0", "", &["192.0.2.1/24", "192.0.2.9/24"]);
        responder.follow_interfaces(Duration::ZERO, &interfaces(std::slice::from_ref(&eth0)));
        assert_eq!(responder.count(State::Owner), 1);
        responder.follow_interfaces(Duration::ZERO, &interfaces(&[Link { carrier_changes: 2, ..eth0 }]));
        assert_eq!(responder.count(State::Probing), 1);
    }

    #[test]
    fn released_address_leaves_nothing_behind() {
        let (mut responder, _) = node("eth0", true, 0);
        responder.unassign(Duration::ZERO, IP, false);
        assert_eq!((responder.next_due(), responder.attachments().count(), responder.counts), (None, 0, [0; 6]));
    }

    #[test]
    fn owners_that_yielded_to_each_other_settle_on_one() {
        let mut nodes = [node("eth0", false, 30), node("eth1", false, 170)];
        let mut in_flight: [Vec<Frame>; 2] = Default::default();
        for (responder, interfaces) in &mut nodes {
            responder.receive(Duration::ZERO, 1, &packet::announcements(CLIENT, IP)[0], interfaces);
        }
        for step in 0..2_000 {
            let now = Duration::from_millis(step * 10);
            let [to_second, to_first] = std::mem::take(&mut in_flight);
            for (((responder, interfaces), arrived), sent) in
                nodes.iter_mut().zip([to_first, to_second]).zip(&mut in_flight)
            {
                sent.extend(arrived.iter().filter_map(|frame| responder.receive(now, 1, &frame.bytes, interfaces)));
                sent.extend(responder.poll(now, interfaces));
            }
        }
        assert_eq!(nodes.iter_mut().map(|node| usize::from(answers(node, 1))).sum::<usize>(), 1);
    }
}
