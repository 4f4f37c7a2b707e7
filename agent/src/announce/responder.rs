//! Turns received frames and the passing of time into frames to send, for all Layer2 addresses in which this node has a
//! role. Pure.

use crate::announce::addresses::{Address, Addresses, ReplyLimit, Transition};
use crate::announce::interfaces::{Attachment, Interfaces};
use crate::announce::ownership::{Observation, Outgoing, Ownership, State, Surroundings};
use crate::announce::pacer::Pacer;
use crate::announce::packet::{self, Frame, Mac, Message, Query};
use crate::announce::role::{Freshness, Role};
use crate::announce::signature::{Fitness, NodeId};
use crate::announce::standby::{Hosts, SegmentId, Standby};
use crate::announce::takeover::Claim;
use crate::announce::watched::WatchedAddress;
use crate::plan::Family;
use fairlead_proto::mutant::{FailoverMutant, is_failover_on};
use fairlead_proto::v1::AddressAssignment;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// Minimum interval between an unconfirmed holder's searches for another.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// The interval grows by this much per address, which limits searches to 20 per second.
const SEARCH_INTERVAL_PER_ADDRESS: Duration = Duration::from_millis(50);
/// While there is anything to answer or watch, a longer time between two calls means that the process did not run.
const STALL: Duration = Duration::from_millis(1_500);

/// The packets to send.
#[derive(Debug, Default)]
pub struct Output {
    pub frames: Vec<Frame>,
    /// The neighbors that get an echo request.
    pub echoes: Vec<IpAddr>,
}

/// The addresses that the agent answers for in the kernel's place, and the interfaces on which it does, by index.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct StandIn {
    /// IPv4 addresses that every node answers for.
    pub addresses: BTreeSet<IpAddr>,
    /// The Ethernet address of each interface.
    pub interfaces: BTreeMap<u32, Mac>,
}

/// The Layer2 addresses of one node.
pub struct Responder {
    node_name: String,
    interfaces: Interfaces,
    addresses: Addresses,
    standby: Standby,
    /// For IPv4 and IPv6.
    pacers: [Pacer; 2],
    /// The addresses that this node knows it cannot serve.
    unserved: BTreeSet<IpAddr>,
    isolated: BTreeSet<SegmentId>,
    stand_in: StandIn,
    stand_in_replies: ReplyLimit,
    last_run: Duration,
    /// Whether `standby` has to be told its work again.
    is_outdated: bool,
    /// Whether anything that the queries return has changed since that was last taken.
    has_changed: bool,
}

/// Inputs from the view, the host and the servers.
impl Responder {
    /// Creates a responder without addresses.
    pub fn new(node_name: String, interfaces: Interfaces, packets_per_second: u32) -> Self {
        Self {
            node_name,
            interfaces,
            addresses: Addresses::default(),
            standby: Standby::default(),
            pacers: [(); 2].map(|()| Pacer::new(packets_per_second)),
            unserved: BTreeSet::new(),
            isolated: BTreeSet::new(),
            stand_in: StandIn::default(),
            stand_in_replies: ReplyLimit::default(),
            last_run: Duration::ZERO,
            is_outdated: false,
            has_changed: false,
        }
    }

    /// Follows the assignment of `ip`, or its end. `is_fresh` says that a server has just sent it.
    pub fn assign(&mut self, now: Duration, ip: IpAddr, assignment: Option<&AddressAssignment>, is_fresh: bool) {
        let role = assignment.and_then(|assignment| Role::new(&self.node_name, assignment));
        if self.never_yields(ip) && !role.as_ref().is_some_and(Role::is_owner) {
            return;
        }
        let Some((role, assignment)) = role.zip(assignment) else {
            let has_owner = assignment.is_some_and(|other| !other.routed && !other.probing && !other.nodes.is_empty());
            self.addresses.modify(ip, |address| address.ownership.unassigned(now, has_owner));
            return;
        };
        let (names, attachments) = (assignment.interfaces.clone(), self.interfaces.select(ip, &assignment.interfaces));
        let freshness = if is_fresh { Freshness::Fresh } else { Freshness::MayBeStale };
        if self.addresses.get(ip).is_none() {
            let ownership = Ownership::new(now, role, Family::from_ip(ip), freshness);
            return self
                .addresses
                .insert(ip, Address { ownership, names, attachments, replies: ReplyLimit::default() });
        }
        self.addresses.modify(ip, |address| {
            address.names = names;
            attach(address, attachments, now);
            address.ownership.assigned(now, role, freshness);
        });
        self.is_outdated = true;
    }

    /// Applies an event to every address.
    pub fn modify_all(&mut self, event: impl Fn(&mut Ownership)) {
        self.addresses.modify_all(|_, address| event(&mut address.ownership));
    }

    /// Sets the host's interfaces, and chooses those of every address again.
    pub fn set_interfaces(&mut self, now: Duration, interfaces: Interfaces) {
        self.addresses.modify_all(|ip, address| attach(address, interfaces.select(ip, &address.names), now));
        self.standby.follow_interfaces(&interfaces);
        (self.interfaces, self.is_outdated) = (interfaces, true);
    }

    /// Sets the cluster's other hosts.
    pub fn set_hosts(&mut self, hosts: Hosts) {
        self.standby.set_hosts(hosts);
        self.standby.follow_interfaces(&self.interfaces);
        self.is_outdated = true;
    }

    /// Sets the addresses that this node cannot serve.
    pub fn set_unserved(&mut self, addresses: BTreeSet<IpAddr>) {
        self.unserved = addresses;
    }

    /// Sets the addresses that this node answers for without owning them.
    pub fn set_stand_in(&mut self, stand_in: StandIn) {
        self.has_changed |= self.stand_in != stand_in;
        self.stand_in = stand_in;
    }

    /// Stops probing isolated segments, because the cluster has no address that could return to them.
    pub fn forget_segments(&mut self) {
        if !self.isolated.is_empty() {
            self.standby.clear();
            self.is_outdated = true;
        }
    }

    /// A connection to `ip` through its holder has passed.
    pub fn path_passed(&mut self, ip: IpAddr) {
        self.addresses.modify(ip, |address| address.ownership.path_passed());
    }

    /// Connections to `ip` through the node `holder` failed in a test at `tested_at`.
    pub fn path_failed(&mut self, now: Duration, ip: IpAddr, holder: &str, tested_at: Duration) {
        // Such a test says nothing about the holder.
        if self.segment_ids(ip).filter_map(|id| self.standby.segment(id)).any(|it| it.was_cut_off_since(tested_at)) {
            return;
        }
        let fitness = self.fitness(ip, now);
        self.addresses.modify(ip, |address| {
            if address.ownership.watched().is_some_and(|watched| watched.node == NodeId::new(holder)) {
                address.ownership.path_failed(now, tested_at, fitness);
            }
        });
    }
}

/// Packets and time.
impl Responder {
    /// Must be called first whenever the process wakes. If it has not run for a while, or was `suspended`, it stops
    /// answering until it has probed again, and returns `true`.
    pub fn wake(&mut self, now: Duration, suspended: bool) -> bool {
        let was_stalled = now > std::mem::replace(&mut self.last_run, now) + STALL && self.standby.due().is_some();
        if was_stalled || suspended {
            self.modify_all(|ownership| ownership.interrupted(now));
            self.standby.forget();
        }
        was_stalled || suspended
    }

    /// Takes the frames that have arrived, each with its interface, and returns the replies. A query is not answered if
    /// a later frame shows that another node has taken over.
    pub fn receive(&mut self, now: Duration, frames: &[(u32, Vec<u8>)]) -> Vec<Frame> {
        let parsed = frames.iter().filter_map(|(interface, frame)| Some((*interface, packet::parse(frame)?)));
        let messages: Vec<_> = parsed.filter(|(_, message)| !self.interfaces.is_own(message.sender)).collect();
        let mut replies = Vec::new();
        for (interface, message) in &messages {
            // Another holder's search is answered even by the loser, so that the winner announces the address again.
            replies.extend(message.signature.and_then(|_| self.reply(now, *interface, message)));
            self.take_note(now, *interface, message);
        }
        let queries = messages.iter().filter(|(_, message)| message.signature.is_none());
        replies.extend(queries.filter_map(|(interface, message)| self.reply(now, *interface, message)));
        replies
    }

    /// Records an echo reply.
    pub fn receive_echo(&mut self, now: Duration, address: IpAddr) {
        let ids = Vec::from_iter(self.standby.segments().map(|(id, _)| id));
        ids.into_iter().for_each(|id| self.hear(now, id, address, true));
    }

    fn hear(&mut self, now: Duration, id: SegmentId, neighbor: IpAddr, is_echo: bool) {
        if self.standby.segment_mut(id).is_some_and(|segment| segment.hear(neighbor, is_echo, now)) {
            self.addresses.modify_all(|ip, address| {
                let is_affected = address.attachments.iter().any(|attached| (attached.index, ip.is_ipv6()) == id);
                if is_affected && address.ownership.watched().is_none() {
                    address.ownership.interrupted(now);
                }
            });
        }
    }

    fn take_note(&mut self, now: Duration, interface: u32, message: &Message) {
        let Message { sender: mac, signature, claimed, query, is_answer } = *message;
        if let Some(neighbor) = claimed.filter(|_| is_answer) {
            self.hear(now, (interface, neighbor.is_ipv6()), neighbor, false);
        }
        if let Some(client) = query.map(Query::source).filter(|source| self.interfaces.is_on_link(interface, *source))
            && self.addresses.get(client).is_none()
            && let Some(segment) = self.standby.segment_mut((interface, client.is_ipv6()))
        {
            segment.add_client(client);
        }
        let searched = signature.and(query).map(Query::target);
        let Some(ip) = claimed.or(searched).filter(|ip| self.attachment(*ip, interface).is_some()) else { return };
        if self.never_yields(ip) {
            return;
        }
        let is_unfit = |ownership: &Ownership| ownership.watched().is_some_and(|holder| holder.is_unfit());
        let became_unfit = self.addresses.modify(ip, |Address { ownership, .. }| {
            let was_unfit = is_unfit(ownership);
            ownership
                .claimed(now, Claim { interface, mac, signature, is_announcement: claimed.is_some() && !is_answer });
            is_unfit(ownership) && !was_unfit
        });
        let watch = signature.and_then(|theirs| self.standby.answered((interface, ip.is_ipv6()), theirs.node, ip, mac));
        // The holder's other addresses are probably affected too, and their turn may be far off.
        for other in watch.filter(|_| became_unfit == Some(true)).into_iter().flat_map(|watch| watch.addresses.keys()) {
            self.addresses.modify(*other, |Address { ownership, .. }| {
                if !is_unfit(ownership) {
                    ownership.check_holder(now);
                }
            });
        }
    }

    fn reply(&mut self, now: Duration, interface: u32, message: &Message) -> Option<Frame> {
        let (query, asker) = (message.query?, message.sender);
        let ip = query.target();
        let bytes = match self.attachment(ip, interface) {
            Some(own) => {
                let signature = self.addresses.get(ip)?.ownership.signature(self.fitness(ip, now))?;
                self.addresses.modify(ip, |address| address.replies.admit(now)).filter(|is_admitted| *is_admitted)?;
                packet::signed(packet::reply(own.mac, asker, query), signature)
            }
            None if self.stand_in.addresses.contains(&ip) && self.stand_in_replies.admit(now) => {
                packet::reply(*self.stand_in.interfaces.get(&interface)?, asker, query)
            }
            None => return None,
        };
        self.pacers[usize::from(ip.is_ipv6())].count(now);
        Some(Frame { interface, kind: "reply", bytes })
    }

    /// Returns the packets that are due. Pass the echo replies that have arrived first.
    pub fn poll(&mut self, now: Duration) -> Output {
        self.refresh(now);
        let (mut output, tick) = (Output::default(), self.standby.tick(now));
        for (interface, probe) in tick.probes {
            output.echoes.push(probe.address);
            let own = self.interfaces.mac(interface).zip(self.interfaces.source_for(interface, probe.address));
            let request = own.filter(|_| probe.resolves).map(|(mac, ip)| packet::request(mac, ip, probe.address));
            output.frames.extend(request.map(|bytes| self.unpaced_probe(now, interface, probe.address, bytes)));
        }
        for (interface, ip, holder) in tick.checks {
            let Some(mac) = self.interfaces.mac(interface) else { continue };
            let probe = packet::probe(mac, self.interfaces.link_local(interface), ip);
            let bytes = holder.into_iter().fold(probe, packet::unicast);
            output.frames.push(self.unpaced_probe(now, interface, ip, bytes));
        }
        for (ip, evidence) in tick.suspects {
            let fitness = self.fitness(ip, now);
            self.addresses.modify(ip, |address| address.ownership.observe(now, &evidence, fitness));
        }
        while let Some(ip) = self.addresses.next_step(now, [0, 1].map(|at| self.pacers[at].ready_at() <= now)) {
            self.step(now, ip, &mut output.frames);
        }
        self.refresh(now);
        output
    }

    fn unpaced_probe(&mut self, now: Duration, interface: u32, ip: IpAddr, bytes: Vec<u8>) -> Frame {
        self.pacers[usize::from(ip.is_ipv6())].count(now);
        Frame { interface, kind: "probe", bytes }
    }

    fn step(&mut self, now: Duration, ip: IpAddr, frames: &mut Vec<Frame>) {
        let count = u32::try_from(self.addresses.len()).unwrap_or(u32::MAX);
        let (fitness, is_connected) = (self.fitness(ip, now), self.is_connected(ip, now));
        let search_interval = SEARCH_INTERVAL.max(SEARCH_INTERVAL_PER_ADDRESS * count);
        let surroundings = Surroundings { now, fitness, is_connected, search_interval };
        let outgoing = self.addresses.modify(ip, |address| address.ownership.step(surroundings)).flatten();
        let Some((outgoing, address)) = outgoing.zip(self.addresses.get(ip)) else { return };
        self.pacers[usize::from(ip.is_ipv6())].spend(now);
        for Attachment { index, mac, .. } in &address.attachments {
            let (kind, bytes) = match outgoing {
                Outgoing::Announcement => ("announcement", packet::announcement(*mac, ip, false)),
                Outgoing::Repetition { is_reply } => ("announcement", packet::announcement(*mac, ip, is_reply)),
                Outgoing::FirstProbe => ("probe", packet::first_probe(*mac, ip)),
                Outgoing::Probe | Outgoing::Search => {
                    ("probe", packet::probe(*mac, self.interfaces.link_local(*index), ip))
                }
            };
            let bytes = address.ownership.signature(fitness).into_iter().fold(bytes, packet::signed);
            frames.push(Frame { interface: *index, kind, bytes });
        }
    }

    /// Derives the work of `standby` from the addresses, if they have changed.
    fn refresh(&mut self, now: Duration) {
        let isolated = self.standby.segments().filter(|(_, segment)| segment.is_isolated(now)).map(|(id, _)| id);
        let isolated: BTreeSet<SegmentId> = isolated.collect();
        let is_outdated = std::mem::take(&mut self.is_outdated) | self.addresses.take_changed();
        if !is_outdated && isolated == self.isolated {
            return;
        }
        let (mut held, mut watched) = (BTreeSet::new(), Vec::new());
        for (ip, address) in self.addresses.iter() {
            match address.summary().watched {
                Some(holder) => watched.push((ip, holder)),
                None => held.extend(address.attachments.iter().map(|attached| (attached.index, ip.is_ipv6()))),
            }
        }
        self.standby.set_work(now, held, watched.into_iter(), &self.interfaces);
        (self.isolated, self.has_changed) = (isolated, true);
    }

    /// Returns when [`Self::poll`] has work next.
    pub fn next_due(&self) -> Option<Duration> {
        let paced =
            |is_ipv6: bool| self.addresses.first_queued(is_ipv6).map(|_| self.pacers[usize::from(is_ipv6)].ready_at());
        [self.addresses.next_due(), self.standby.due(), paced(false), paced(true)].into_iter().flatten().min()
    }
}

/// Queries.
impl Responder {
    /// Returns whether the result of any other query may have changed since the last call.
    pub fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Returns the changes of state since the last call.
    pub fn take_transitions(&mut self) -> Vec<Transition> {
        self.addresses.take_transitions()
    }

    pub fn interfaces(&self) -> &Interfaces {
        &self.interfaces
    }

    /// Returns whether this node has a role in `ip`, or is still handing it over.
    pub fn has_role(&self, ip: IpAddr) -> bool {
        self.addresses.get(ip).is_some()
    }

    pub fn ownerships(&self) -> impl Iterator<Item = &Ownership> {
        self.addresses.iter().map(|(_, address)| &address.ownership)
    }

    /// Returns the segments on which no neighbor responds.
    pub fn isolated(&self) -> &BTreeSet<SegmentId> {
        &self.isolated
    }

    /// Returns what the servers have yet to learn, with the generation that it concerns. A node whose link has failed
    /// does not ask for an address.
    pub fn observations(&self, now: Duration) -> impl Iterator<Item = (IpAddr, u64, Observation)> {
        self.addresses.iter().filter_map(move |(ip, Address { ownership, attachments, .. })| {
            let is_sound = |seen: &Observation| match seen {
                Observation::TakenOver => self.is_connected(ip, now),
                Observation::Unused => !attachments.is_empty() && !self.is_isolated(ip),
                Observation::InUse(_) => true,
            };
            Some((ip, ownership.role().generation, ownership.observation().filter(is_sound)?))
        })
    }

    /// Returns the addresses whose holders' paths should be tested.
    pub fn watched(&self) -> Vec<WatchedAddress> {
        let mut watched = Vec::new();
        for ((interface, _), node, watch) in self.standby.watches() {
            let Some((holder, holder_mac)) = self.standby.name(node).zip(watch.mac) else { continue };
            watched.extend(watch.addresses.iter().map(|(address, rank)| WatchedAddress {
                address: *address,
                holder: holder.to_owned(),
                holder_mac,
                interface,
                rank: *rank as usize,
            }));
        }
        watched
    }

    /// Returns each address to listen for, with an interface.
    pub fn attachments(&self) -> impl Iterator<Item = (IpAddr, u32)> {
        let StandIn { addresses, interfaces } = &self.stand_in;
        let unowned = addresses.iter().flat_map(move |ip| interfaces.keys().map(move |index| (*ip, *index)));
        // These keep the sockets open for the probes of neighbors.
        let isolated = self.isolated.iter().filter_map(|(interface, is_ipv6)| {
            let family = if *is_ipv6 { IpAddr::from([0; 16]) } else { IpAddr::from([0; 4]) };
            Some((self.interfaces.source_for(*interface, family)?, *interface))
        });
        let own = self.addresses.iter();
        let own = own.flat_map(|(ip, own)| own.attachments.iter().map(move |attached| (ip, attached.index)));
        own.chain(unowned).chain(isolated)
    }

    fn attachment(&self, ip: IpAddr, interface: u32) -> Option<Attachment> {
        self.addresses.get(ip)?.attachments.iter().copied().find(|attachment| attachment.index == interface)
    }

    fn segment_ids(&self, ip: IpAddr) -> impl Iterator<Item = SegmentId> {
        let attachments = self.addresses.get(ip).into_iter().flat_map(|address| &address.attachments);
        attachments.map(move |attachment| (attachment.index, ip.is_ipv6()))
    }

    fn is_connected(&self, ip: IpAddr, now: Duration) -> bool {
        self.segment_ids(ip).filter_map(|id| self.standby.segment(id)).any(|segment| segment.is_connected(now))
    }

    fn is_isolated(&self, ip: IpAddr) -> bool {
        self.segment_ids(ip).all(|id| self.isolated.contains(&id))
    }

    fn fitness(&self, ip: IpAddr, now: Duration) -> Fitness {
        let mut segments = self.segment_ids(ip).filter_map(|id| self.standby.segment(id));
        match self.unserved.contains(&ip) {
            true => Fitness::Unfit,
            false if segments.any(|segment| segment.has_lost_gateway(now)) => Fitness::NoGateway,
            false => Fitness::Fit,
        }
    }

    /// The bug of [`FailoverMutant::OwnerNeverYields`].
    fn never_yields(&self, ip: IpAddr) -> bool {
        is_failover_on(FailoverMutant::OwnerNeverYields)
            && self.addresses.get(ip).is_some_and(|address| address.ownership.state() == State::Holding)
    }
}

/// Sets the interfaces of an address. On a new one, or after a loss of carrier, claims may have been missed.
fn attach(address: &mut Address, attachments: Vec<Attachment>, now: Duration) {
    if attachments.iter().any(|attachment| !address.attachments.contains(attachment)) {
        address.ownership.interrupted(now);
    }
    address.attachments = attachments;
}

#[cfg(test)]
mod tests;
