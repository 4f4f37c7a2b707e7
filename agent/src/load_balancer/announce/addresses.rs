//! The Layer2 addresses in which this node has a role, indexed by what each has to do next. Pure.
//!
//! Invariant: an address with a next step is in exactly one of the two indexes. Every change goes through
//! [`Addresses::modify`], which keeps that true.

use crate::load_balancer::announce::interfaces::Attachment;
use crate::load_balancer::announce::ownership::{Observation, Outgoing, Ownership, State, Step};
use crate::load_balancer::announce::segment::SegmentId;
use crate::load_balancer::announce::signature::NodeId;
use crate::load_balancer::announce::standby::WatchId;
use crate::packet::Mac;
use crate::plan::Family;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

/// Maximum number of replies per second for one address.
const MAX_REPLIES: u32 = 500;

/// Limits the rate of replies.
#[derive(Clone, Debug, Default)]
pub struct ReplyLimit {
    /// The whole second in which `replies` were asked for.
    second: u64,
    replies: u32,
}

impl ReplyLimit {
    /// Counts a reply, and returns whether it may be sent.
    pub fn admit(&mut self, now: Duration) -> bool {
        if self.second != now.as_secs() {
            self.second = now.as_secs();
            self.replies = 0;
        }
        self.replies = self.replies.saturating_add(1);
        self.replies <= MAX_REPLIES
    }
}

/// One address.
pub struct Address {
    pub ownership: Ownership,
    /// The interface names of its pool.
    pub names: Vec<String>,
    /// The interfaces on which it is answered or watched.
    pub attachments: Vec<Attachment>,
    pub replies: ReplyLimit,
}

/// The properties of an address that the rest of the announcer derives its work from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Summary {
    state: State,
    watched: Option<WatchedHolder>,
    observation: Option<Observation>,
    needs_confirmation: bool,
    is_settled: bool,
}

/// The holder of an address, and where it is heard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchedHolder {
    pub node: NodeId,
    /// Index of the interface on which it is probed.
    pub interface: u32,
    /// Its Ethernet address, once it has been heard there.
    pub mac: Option<Mac>,
    /// The number of nodes that take over from it before this one.
    pub rank: u32,
    /// Whether it says that it cannot serve the address.
    pub is_unfit: bool,
    /// Whether it says that its clients get no answer.
    pub has_failing_clients: bool,
}

impl Address {
    /// Sets the interfaces. On a new one, or after a loss of carrier, claims may have been missed.
    pub fn attach(&mut self, attachments: Vec<Attachment>, now: Duration) {
        let has_new = attachments.iter().any(|attachment| !self.attachments.contains(attachment));
        if has_new {
            self.ownership.interrupted(now);
        }
        self.attachments = attachments;
    }

    /// Returns the attachment to the interface with this index, if there is one.
    pub fn attachment(&self, interface: u32) -> Option<Attachment> {
        self.attachments.iter().copied().find(|attachment| attachment.index == interface)
    }

    /// Returns the segments of this address, which is `ip`.
    pub fn segments(&self, ip: IpAddr) -> impl Iterator<Item = SegmentId> {
        self.attachments.iter().map(move |attachment| SegmentId::new(attachment.index, ip))
    }

    /// Returns the holder that this node watches, if it has an interface on which to do so.
    pub fn watched_holder(&self) -> Option<WatchedHolder> {
        let holder = self.ownership.watched()?;
        // The last claim may have arrived on an interface that is no longer used.
        let claim = holder.claim().filter(|claim| self.attachment(claim.interface).is_some());
        let interface = match claim {
            Some(claim) => claim.interface,
            None => self.attachments.first()?.index,
        };
        Some(WatchedHolder {
            node: holder.node,
            interface,
            mac: claim.map(|claim| claim.mac),
            rank: self.ownership.role().rank(holder.node),
            is_unfit: holder.is_unfit(),
            has_failing_clients: holder.signature().is_some_and(|theirs| theirs.has_failing_clients),
        })
    }

    /// Returns the watched holder on the other segments of this address, which is `ip`. Clients may be on any of them.
    pub fn holder_elsewhere(&self, ip: IpAddr) -> Vec<WatchId> {
        let Some(holder) = self.watched_holder() else { return Vec::new() };
        let others = self.segments(ip).filter(|segment| segment.interface != holder.interface);
        others.map(|segment| WatchId { segment, holder: holder.node }).collect()
    }

    fn summary(&self) -> Summary {
        Summary {
            state: self.ownership.state(),
            watched: self.watched_holder(),
            observation: self.ownership.observation(),
            needs_confirmation: self.ownership.needs_confirmation(),
            is_settled: self.ownership.is_settled(),
        }
    }
}

/// A change of state.
pub struct Transition {
    pub address: IpAddr,
    pub from: State,
    pub to: State,
}

/// A step that waits for its time. The order of the fields makes the earliest sort first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Scheduled {
    due: Duration,
    ip: IpAddr,
}

/// A packet that is due and waits for the pacer. Within a family, the most urgent sorts first, and then the oldest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Queued {
    family: Family,
    outgoing: Outgoing,
    due: Duration,
    ip: IpAddr,
}

impl Queued {
    fn new(ip: IpAddr, outgoing: Outgoing, due: Duration) -> Self {
        Self { family: Family::from_ip(ip), outgoing, due, ip }
    }

    /// Returns a value that sorts before every packet of `family`.
    fn lowest(family: Family) -> Self {
        Self { family, outgoing: Outgoing::Announcement, due: Duration::ZERO, ip: Ipv4Addr::UNSPECIFIED.into() }
    }
}

/// The addresses and their schedule.
#[derive(Default)]
pub struct Addresses {
    by_ip: BTreeMap<IpAddr, Address>,
    scheduled: BTreeSet<Scheduled>,
    queued: BTreeSet<Queued>,
    /// The changes of state since they were last taken.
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
        self.reschedule(ip, None, address.ownership.next());
        self.by_ip.insert(ip, address);
        self.has_changed = true;
    }

    /// Changes an address, if it is there, and returns the result of `change`. A released address is removed.
    pub fn modify<T>(&mut self, ip: IpAddr, change: impl FnOnce(&mut Address) -> T) -> Option<T> {
        let address = self.by_ip.get_mut(&ip)?;
        let before = address.summary();
        let old_step = address.ownership.next();
        let result = change(address);
        let after = address.summary();
        let new_step = address.ownership.next();

        // An unchanged step keeps its place in the queue.
        if old_step != new_step {
            self.reschedule(ip, old_step, new_step);
        }
        if after != before {
            self.has_changed = true;
        }
        if after.state != before.state {
            self.transitions.push(Transition { address: ip, from: before.state, to: after.state });
        }
        if after.state == State::Released {
            self.by_ip.remove(&ip);
        }
        Some(result)
    }

    fn reschedule(&mut self, ip: IpAddr, old: Option<Step>, new: Option<Step>) {
        if let Some(Step { due, outgoing }) = old {
            self.scheduled.remove(&Scheduled { due, ip });
            if let Some(outgoing) = outgoing {
                self.queued.remove(&Queued::new(ip, outgoing, due));
            }
        }
        if let Some(Step { due, .. }) = new {
            self.scheduled.insert(Scheduled { due, ip });
        }
    }

    /// Changes every address.
    pub fn modify_all(&mut self, change: impl Fn(IpAddr, &mut Address)) {
        let ips: Vec<IpAddr> = self.by_ip.keys().copied().collect();
        for ip in ips {
            self.modify(ip, |address| change(ip, address));
        }
    }

    /// Returns an address whose step is due. The caller must take that step, which is what removes it from the indexes.
    /// `may_send` says whether the pacer of a family allows a packet.
    pub fn next_step(&mut self, now: Duration, may_send: impl Fn(Family) -> bool) -> Option<IpAddr> {
        // Queuing everything that is due before choosing lets urgent packets overtake older ones.
        while let Some(&Scheduled { due, ip }) = self.scheduled.first()
            && due <= now
        {
            let step = self.by_ip.get(&ip).and_then(|address| address.ownership.next());
            let Some(outgoing) = step.and_then(|step| step.outgoing) else {
                // A step that sends nothing does not wait for the pacer.
                return Some(ip);
            };
            self.scheduled.pop_first();
            self.queued.insert(Queued::new(ip, outgoing, due));
        }
        let mut allowed = Family::ALL.into_iter().filter(|family| may_send(*family));
        allowed.find_map(|family| self.first_queued(family))
    }

    /// Returns the address of a family whose packet is sent next.
    pub fn first_queued(&self, family: Family) -> Option<IpAddr> {
        let first = self.queued.range(Queued::lowest(family)..).next()?;
        (first.family == family).then_some(first.ip)
    }

    /// Returns when the next step that is not queued yet is due.
    pub fn next_due(&self) -> Option<Duration> {
        self.scheduled.first().map(|first| first.due)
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
