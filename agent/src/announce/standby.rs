//! Watches the holders of the addresses that this node would take over, and the links of those that it holds. Pure.
//!
//! A holder is watched in two ways. *Probes* go to its host's own address, and show that its kernel runs. Less frequent
//! *checks* ask for one of the addresses that it holds, and show that its agent answers.
//!
//! Invariant: the work follows the number of holders and not of addresses, and its rate has a fixed limit.

use crate::announce::addresses::WatchedHolder;
use crate::announce::interfaces::Interfaces;
use crate::announce::segment::{Probe, Segment, SegmentId, Targets};
use crate::announce::signature::NodeId;
use crate::announce::takeover::Evidence;
use crate::failover_timers::neighbors::WATCH_INTERVAL;
use crate::packet::Mac;
use crate::plan::Family;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

/// Number of holders that a first successor can watch at full rate. Beyond that, all intervals grow.
const FULL_RATE_HOLDERS: f64 = 6.0;
/// A holder is asked for one of its addresses once in this many probes of its host.
const PROBES_PER_CHECK: u32 = 5;
/// The first successor broadcasts one in this many checks, because new clients depend on the holder hearing broadcasts.
const CHECKS_PER_BROADCAST: u32 = 4;
/// A holder counts as not answering after this many checks.
const MIN_CHECKS: u32 = 2;

/// The addresses of the cluster's other hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hosts {
    pub nodes: BTreeMap<NodeId, Node>,
    pub servers: Vec<IpAddr>,
}

/// Another node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub name: String,
    /// Its host's own addresses.
    pub addresses: Vec<IpAddr>,
}

impl Node {
    /// Returns its first address on a segment of this host.
    pub fn address_on(&self, segment: SegmentId, interfaces: &Interfaces) -> Option<IpAddr> {
        self.addresses.iter().copied().find(|ip| is_on(segment, *ip, interfaces))
    }
}

/// Identifies a [`Watch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WatchId {
    pub segment: SegmentId,
    pub holder: NodeId,
}

/// One holder on one segment.
#[derive(Debug, Default)]
pub struct Watch {
    /// The addresses that it holds, each with this node's rank.
    pub addresses: BTreeMap<IpAddr, u32>,
    /// Its Ethernet address, once it has been heard.
    pub mac: Option<Mac>,
    /// Its own address on the segment.
    host: Option<IpAddr>,
    /// The usual interval between the probes of its host.
    interval: Duration,
    /// Whether it says that it cannot serve one of the addresses.
    is_unfit: bool,
    last_check: Option<LastCheck>,
    /// The number of checks so far.
    checks: u32,
    /// The number of checks since its last answer.
    unanswered: u32,
    /// When the first of them was sent.
    unanswered_since: Duration,
    /// Whether the last evidence called for attention.
    was_suspect: bool,
}

/// The address that a holder was last asked for.
#[derive(Clone, Copy, Debug)]
struct LastCheck {
    address: IpAddr,
    sent_at: Duration,
}

impl Watch {
    /// Returns how many times less often than a first successor this node probes the holder. Later ranks wait longer
    /// before they act, so they can afford to notice later.
    fn slowness(&self) -> u32 {
        let best_rank = self.addresses.values().min();
        best_rank.map_or(1, |rank| rank + 1)
    }

    /// Returns the check that is due, if any, and counts it as sent.
    fn check(&mut self, now: Duration, interface: u32) -> Option<Check> {
        if let Some(last) = self.last_check {
            // Ticks come a little early, which must not postpone the check to the next one.
            let is_due = now + WATCH_INTERVAL / 2 >= last.sent_at + self.interval * PROBES_PER_CHECK;
            if !is_due {
                return None;
            }
        }
        let check = Check { interface, address: self.next_address()?, destination: self.destination() };
        if self.unanswered == 0 {
            self.unanswered_since = now;
        }
        self.last_check = Some(LastCheck { address: check.address, sent_at: now });
        self.unanswered = self.unanswered.saturating_add(1);
        self.checks = self.checks.wrapping_add(1);
        Some(check)
    }

    /// Returns the address to ask for. They take turns, but one that is unanswered is asked for again.
    fn next_address(&self) -> Option<IpAddr> {
        if let Some(LastCheck { address: last, .. }) = self.last_check {
            if self.unanswered > 0 && self.addresses.contains_key(&last) {
                return Some(last);
            }
            if let Some((following, _)) = self.addresses.range((Excluded(last), Unbounded)).next() {
                return Some(*following);
            }
        }
        self.addresses.keys().next().copied()
    }

    /// Returns the holder's Ethernet address if the next check goes only there. A broadcast also finds a node that has
    /// taken over unnoticed.
    fn destination(&self) -> Option<Mac> {
        let is_first_successor = self.addresses.values().any(|rank| *rank == 0);
        let is_turn_of_broadcast = is_first_successor && self.checks.is_multiple_of(CHECKS_PER_BROADCAST);
        if self.unanswered > 0 || is_turn_of_broadcast { None } else { self.mac }
    }

    /// Returns the evidence about the holder if its addresses have to weigh it.
    fn review(&mut self, segment: &Segment, now: Duration) -> Option<Evidence> {
        // Checks that go unanswered while nobody responds say nothing about the holder. One still counts, so that the
        // next is a broadcast for the same address.
        if !segment.is_connected(now) && self.host.is_some() {
            self.unanswered = self.unanswered.min(1);
            self.unanswered_since = now;
        }
        let evidence = self.evidence(segment, now);
        let is_suspect = evidence.host_silence.is_some() || !evidence.unanswered.is_zero() || self.is_unfit;
        // The end of a suspicion is news too, because it calls off a takeover.
        let is_news = is_suspect || self.was_suspect;
        self.was_suspect = is_suspect;
        is_news.then_some(evidence)
    }

    fn evidence(&self, segment: &Segment, now: Duration) -> Evidence {
        let has_missed_checks = self.unanswered >= MIN_CHECKS;
        Evidence {
            has_host: self.host.is_some(),
            host_heard_at: self.host.and_then(|host| segment.heard_at(host)),
            host_silence: self.host.and_then(|host| segment.silence(host, now)),
            unanswered: if has_missed_checks { now.saturating_sub(self.unanswered_since) } else { Duration::ZERO },
            is_connected: segment.is_connected(now),
            reaches_gateway: segment.reaches_gateway(now),
        }
    }
}

/// What there is to probe.
#[derive(Default)]
pub struct Work {
    /// The segments on which this node answers, or is about to.
    pub held: BTreeSet<SegmentId>,
    /// The addresses that it would take over.
    pub watched: BTreeMap<IpAddr, WatchedHolder>,
}

/// What to do after a tick.
#[derive(Default)]
pub struct Tick {
    pub probes: Vec<Probe>,
    pub checks: Vec<Check>,
    pub suspects: Vec<Suspect>,
}

/// A question to a holder for one of its addresses.
#[derive(Clone, Copy)]
pub struct Check {
    /// Index of the interface.
    pub interface: u32,
    pub address: IpAddr,
    /// The holder's Ethernet address, or `None` to ask all hosts.
    pub destination: Option<Mac>,
}

/// An address whose holder may have failed, or has just been cleared of that.
pub struct Suspect {
    pub address: IpAddr,
    pub evidence: Evidence,
}

/// The segments and holders that this node probes.
#[derive(Default)]
pub struct Standby {
    hosts: Hosts,
    segments: BTreeMap<SegmentId, Segment>,
    /// The segments on which this node answers, or is about to.
    held: BTreeSet<SegmentId>,
    watches: BTreeMap<WatchId, Watch>,
    due: Option<Duration>,
}

impl Standby {
    /// Sets the other hosts. [`Self::follow_interfaces`] and [`Self::set_work`] apply them.
    pub fn set_hosts(&mut self, hosts: Hosts) {
        self.hosts = hosts;
    }

    /// Returns the name of a node.
    pub fn name(&self, node: NodeId) -> Option<&str> {
        self.hosts.nodes.get(&node).map(|node| node.name.as_str())
    }

    /// Chooses the witnesses again, and drops the segments of interfaces that are gone or have no carrier.
    pub fn follow_interfaces(&mut self, interfaces: &Interfaces) {
        self.segments.retain(|id, _| interfaces.mac(id.interface).is_some());
        for (id, segment) in &mut self.segments {
            set_witnesses(segment, *id, &self.hosts, interfaces);
        }
    }

    /// Sets what to probe. The evidence about holders and segments that remain is kept.
    pub fn set_work(&mut self, now: Duration, work: Work, interfaces: &Interfaces) {
        self.held = work.held;
        self.group_by_holder(work.watched);
        self.plan_probes(interfaces);
        self.update_segments(now, interfaces);
        self.due = if self.segments.is_empty() {
            None
        } else {
            // A new holder must not wait for the end of a slow interval.
            Some(self.due.map_or(now, |due| due.min(now + WATCH_INTERVAL)))
        };
    }

    fn group_by_holder(&mut self, watched: BTreeMap<IpAddr, WatchedHolder>) {
        for watch in self.watches.values_mut() {
            watch.addresses.clear();
            watch.is_unfit = false;
        }
        for (ip, holder) in watched {
            let id = WatchId { segment: SegmentId::new(holder.interface, ip), holder: holder.node };
            let watch = self.watches.entry(id).or_default();
            watch.addresses.insert(ip, holder.rank);
            watch.mac = watch.mac.or(holder.mac);
            watch.is_unfit |= holder.is_unfit;
        }
        self.watches.retain(|_, watch| !watch.addresses.is_empty());
    }

    /// Chooses where and how often each holder's host is probed.
    fn plan_probes(&mut self, interfaces: &Interfaces) {
        // Measured in holders that are watched at full rate.
        let load: f64 = self.watches.values().map(|watch| 1.0 / f64::from(watch.slowness())).sum();
        let stretch = (load / FULL_RATE_HOLDERS).max(1.0);
        for (id, watch) in &mut self.watches {
            let node = self.hosts.nodes.get(&id.holder);
            watch.host = node.and_then(|node| node.address_on(id.segment, interfaces));
            watch.interval = (WATCH_INTERVAL * watch.slowness()).mul_f64(stretch);
        }
    }

    /// Keeps a segment for every holder that is watched and every address that is held.
    fn update_segments(&mut self, now: Duration, interfaces: &Interfaces) {
        let mut used = self.held.clone();
        used.extend(self.watches.keys().map(|id| id.segment));
        // An isolated segment is probed until it recovers, so that no address returns to it.
        self.segments.retain(|id, segment| used.contains(id) || segment.is_isolated(now));
        for id in used {
            self.segments.entry(id).or_insert_with(|| {
                let mut segment = Segment::new(id.interface);
                set_witnesses(&mut segment, id, &self.hosts, interfaces);
                segment
            });
        }
    }

    /// Stops probing isolated segments. [`Self::set_work`] restores the others.
    pub fn clear(&mut self) {
        self.segments.clear();
        self.due = None;
    }

    pub fn segments(&self) -> impl Iterator<Item = (SegmentId, &Segment)> {
        self.segments.iter().map(|(id, segment)| (*id, segment))
    }

    pub fn segment(&self, id: SegmentId) -> Option<&Segment> {
        self.segments.get(&id)
    }

    pub fn segment_mut(&mut self, id: SegmentId) -> Option<&mut Segment> {
        self.segments.get_mut(&id)
    }

    pub fn watches(&self) -> &BTreeMap<WatchId, Watch> {
        &self.watches
    }

    /// Records that a node has answered for `ip`, and returns its watch.
    pub fn answered(&mut self, segment: SegmentId, holder: NodeId, ip: IpAddr, mac: Mac) -> Option<&Watch> {
        let watch = self.watches.get_mut(&WatchId { segment, holder })?;
        watch.mac = Some(mac);
        // A holder may answer for some of its addresses and not for the one in question.
        if watch.last_check.is_some_and(|check| check.address == ip) {
            watch.unanswered = 0;
        }
        Some(watch)
    }

    /// Forgets all evidence, because this process did not run.
    pub fn forget(&mut self) {
        for segment in self.segments.values_mut() {
            segment.forget();
        }
        for watch in self.watches.values_mut() {
            watch.unanswered = 0;
        }
    }

    /// Returns when [`Self::tick`] has work next.
    pub fn due(&self) -> Option<Duration> {
        self.due
    }

    /// Returns the probes and checks that are due, and the evidence so far.
    pub fn tick(&mut self, now: Duration) -> Tick {
        let mut tick = Tick::default();
        if self.due.is_none_or(|due| due > now) {
            return tick;
        }
        self.due = None;
        for (id, segment) in &mut self.segments {
            let mut targets = targets_on(*id, &self.watches);
            // A holder has to notice that it has lost the gateway, or every neighbor.
            targets.checks_link |= self.held.contains(id);
            let round = segment.tick(now, &targets);
            tick.probes.extend(round.probes);
            self.due = Some(self.due.map_or(round.next_at, |due| due.min(round.next_at)));
        }
        for (id, watch) in &mut self.watches {
            let Some(segment) = self.segments.get(&id.segment) else { continue };
            if let Some(evidence) = watch.review(segment, now) {
                for address in watch.addresses.keys() {
                    tick.suspects.push(Suspect { address: *address, evidence });
                }
            }
            tick.checks.extend(watch.check(now, id.segment.interface));
        }
        tick
    }
}

/// Returns what the watches need a segment to probe.
fn targets_on(segment: SegmentId, watches: &BTreeMap<WatchId, Watch>) -> Targets {
    let mut targets = Targets::default();
    for (id, watch) in watches {
        if id.segment != segment {
            continue;
        }
        if let Some(host) = watch.host {
            targets.holders.insert(host, watch.interval);
        }
        // Judging such a holder takes knowing whether this node's own link and gateway work.
        targets.checks_link |= watch.is_unfit || watch.was_suspect;
    }
    targets
}

fn is_on(segment: SegmentId, ip: IpAddr, interfaces: &Interfaces) -> bool {
    Family::from_ip(ip) == segment.family && interfaces.is_on_link(segment.interface, ip)
}

/// Gives a segment its gateway, and one address of each other host of the cluster that is on it.
fn set_witnesses(segment: &mut Segment, id: SegmentId, hosts: &Hosts, interfaces: &Interfaces) {
    let own = interfaces.addresses();
    let is_peer = |ip: &IpAddr| is_on(id, *ip, interfaces) && !own.contains(ip);
    let mut peers = Vec::new();
    for node in hosts.nodes.values() {
        peers.extend(node.addresses.iter().copied().find(is_peer));
    }
    peers.extend(hosts.servers.iter().copied().filter(is_peer));
    // A server may be a node too.
    peers.sort();
    peers.dedup();
    // Starting after this host spreads the probes over the cluster.
    if let Some(this_host) = own.iter().find(|ip| is_on(id, **ip, interfaces)) {
        let lower = peers.partition_point(|peer| peer < this_host);
        peers.rotate_left(lower);
    }
    let gateway = interfaces.gateway(id.interface, id.family == Family::V6);
    segment.set_witnesses(gateway, peers);
}
