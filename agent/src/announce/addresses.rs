//! The Layer2 addresses in which this node has a role, indexed by what each has to do next. Pure.

use crate::announce::interfaces::Attachment;
use crate::announce::ownership::{Observation, Outgoing, Ownership, State, Step};
use crate::announce::packet::Mac;
use crate::announce::signature::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// Maximum number of replies per second for one address.
const MAX_REPLIES: u32 = 500;

/// Limits the rate of replies.
#[derive(Clone, Debug, Default)]
pub struct ReplyLimit {
    second: u64,
    replies: u32,
}

impl ReplyLimit {
    /// Returns whether another reply may be sent now, and counts it if so.
    pub fn admit(&mut self, now: Duration) -> bool {
        let earlier = if self.second == now.as_secs() { self.replies } else { 0 };
        (self.second, self.replies) = (now.as_secs(), earlier.saturating_add(1));
        earlier < MAX_REPLIES
    }
}

/// One address.
pub struct Address {
    pub ownership: Ownership,
    /// The interface names of its pool.
    pub names: Vec<String>,
    pub attachments: Vec<Attachment>,
    pub replies: ReplyLimit,
}

/// The properties of an address that the rest of the announcer derives its work from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    pub state: State,
    pub watched: Option<WatchedHolder>,
    pub observation: Option<Observation>,
    pub needs_confirmation: bool,
    pub is_settled: bool,
}

/// The holder of an address, and where it is heard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchedHolder {
    pub node: NodeId,
    pub interface: u32,
    pub mac: Option<Mac>,
    pub rank: u32,
    pub is_unfit: bool,
}

impl Address {
    pub fn summary(&self) -> Summary {
        let ownership = &self.ownership;
        let watched = ownership.watched().and_then(|holder| {
            let is_attached = |interface| self.attachments.iter().any(|attachment| attachment.index == interface);
            let claim = holder.claim().filter(|claim| is_attached(claim.interface));
            Some(WatchedHolder {
                node: holder.node,
                interface: claim.map(|claim| claim.interface).or(self.attachments.first().map(|first| first.index))?,
                mac: claim.map(|claim| claim.mac),
                rank: ownership.role().rank(holder.node),
                is_unfit: holder.is_unfit(),
            })
        });
        Summary {
            state: ownership.state(),
            watched,
            observation: ownership.observation(),
            needs_confirmation: ownership.needs_confirmation(),
            is_settled: ownership.is_settled(),
        }
    }
}

/// A change of state.
pub struct Transition {
    pub address: IpAddr,
    pub from: State,
    pub to: State,
}

/// The addresses and their schedule.
#[derive(Default)]
pub struct Addresses {
    by_ip: BTreeMap<IpAddr, Address>,
    /// The addresses whose next step is not due yet.
    scheduled: BTreeSet<(Duration, IpAddr)>,
    /// The packets that are due and wait for the pacer, by family and urgency.
    queued: BTreeSet<(bool, Outgoing, Duration, IpAddr)>,
    transitions: Vec<Transition>,
    /// Whether a [`Summary`] has changed since that was last taken.
    has_changed: bool,
}

impl Addresses {
    pub fn get(&self, ip: IpAddr) -> Option<&Address> {
        self.by_ip.get(&ip)
    }

    pub fn iter(&self) -> impl Iterator<Item = (IpAddr, &Address)> {
        self.by_ip.iter().map(|(ip, address)| (*ip, address))
    }

    pub fn len(&self) -> usize {
        self.by_ip.len()
    }

    /// Adds an address that is not there yet.
    pub fn insert(&mut self, ip: IpAddr, address: Address) {
        self.scheduled.extend(address.ownership.next().map(|step| (step.due, ip)));
        self.by_ip.insert(ip, address);
        self.has_changed = true;
    }

    /// Changes an address, if it is there. A released one is removed.
    pub fn modify<T>(&mut self, ip: IpAddr, change: impl FnOnce(&mut Address) -> T) -> Option<T> {
        let address = self.by_ip.get_mut(&ip)?;
        let (before, old_step) = (address.summary(), address.ownership.next());
        let result = change(address);
        let (after, new_step) = (address.summary(), address.ownership.next());
        if let Some(Step { due, outgoing }) = old_step.filter(|_| old_step != new_step) {
            self.scheduled.remove(&(due, ip));
            outgoing.map(|outgoing| self.queued.remove(&(ip.is_ipv6(), outgoing, due, ip)));
        }
        self.scheduled.extend(new_step.filter(|_| old_step != new_step).map(|step| (step.due, ip)));
        if after.state != before.state {
            self.transitions.push(Transition { address: ip, from: before.state, to: after.state });
        }
        if after.state == State::Released {
            self.by_ip.remove(&ip);
        }
        self.has_changed |= before != after;
        Some(result)
    }

    /// Changes every address.
    pub fn modify_all(&mut self, change: impl Fn(IpAddr, &mut Address)) {
        for ip in Vec::from_iter(self.by_ip.keys().copied()) {
            self.modify(ip, |address| change(ip, address));
        }
    }

    /// Returns an address whose step is due, which the caller must take. `may_send` says for IPv4 and IPv6 whether the
    /// step may send a packet.
    pub fn next_step(&mut self, now: Duration, may_send: [bool; 2]) -> Option<IpAddr> {
        while let Some((due, ip)) = self.scheduled.first().copied().filter(|(due, _)| *due <= now) {
            match self.by_ip.get(&ip).and_then(|address| address.ownership.next()?.outgoing) {
                Some(outgoing) => {
                    self.scheduled.pop_first();
                    self.queued.insert((ip.is_ipv6(), outgoing, due, ip));
                }
                None => return Some(ip),
            }
        }
        let is_allowed = |is_ipv6: &bool| may_send[usize::from(*is_ipv6)];
        [false, true].into_iter().filter(is_allowed).find_map(|is_ipv6| self.first_queued(is_ipv6))
    }

    /// Returns the address of a family whose packet is sent next.
    pub fn first_queued(&self, is_ipv6: bool) -> Option<IpAddr> {
        let lowest = (is_ipv6, Outgoing::Announcement, Duration::ZERO, IpAddr::from([0; 4]));
        self.queued.range(lowest..).next().map(|(.., ip)| *ip).filter(|ip| ip.is_ipv6() == is_ipv6)
    }

    /// Returns when the next step that is not queued yet is due.
    pub fn next_due(&self) -> Option<Duration> {
        self.scheduled.first().map(|(due, _)| *due)
    }

    /// Returns whether a [`Summary`] has changed since the last call.
    pub fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Returns the changes of state since the last call.
    pub fn take_transitions(&mut self) -> Vec<Transition> {
        std::mem::take(&mut self.transitions)
    }
}
