//! Watches the holders of the addresses that this node would take over, and the links of those that it holds. Pure.
//!
//! Invariant: the work follows the number of holders and not of addresses, and its rate has a fixed limit.

use crate::announce::addresses::WatchedHolder;
use crate::announce::interfaces::Interfaces;
use crate::announce::packet::Mac;
use crate::announce::segment::{Probe, Segment, WATCH_INTERVAL};
use crate::announce::signature::NodeId;
use crate::announce::takeover::Evidence;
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

/// An interface's index, and whether the family is IPv6.
pub type SegmentId = (u32, bool);

/// The addresses of the cluster's other hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hosts {
    /// The names and addresses of the other nodes.
    pub nodes: BTreeMap<NodeId, (String, Vec<IpAddr>)>,
    pub servers: Vec<IpAddr>,
}

/// One holder on one segment.
#[derive(Debug, Default)]
pub struct Watch {
    /// Its addresses, each with this node's rank.
    pub addresses: BTreeMap<IpAddr, u32>,
    pub mac: Option<Mac>,
    /// Its own address on the segment.
    host: Option<IpAddr>,
    interval: Duration,
    is_unfit: bool,
    /// The address that it was last asked for, and when.
    asked: Option<(IpAddr, Duration)>,
    checks: u32,
    /// The number of checks since its last answer, and when the first of them was sent.
    unanswered: u32,
    unanswered_since: Duration,
    /// Whether the last evidence called for attention.
    was_suspect: bool,
}

impl Watch {
    /// Returns the address to ask for now. One that is unanswered is asked for again.
    fn check(&mut self, now: Duration) -> Option<IpAddr> {
        if self.asked.is_some_and(|(_, at)| now + WATCH_INTERVAL / 2 < at + self.interval * PROBES_PER_CHECK) {
            return None;
        }
        let last = self.asked.map(|(ip, _)| ip);
        let again = last.filter(|ip| self.unanswered > 0 && self.addresses.contains_key(ip));
        let following = last.into_iter().flat_map(|ip| self.addresses.range((Excluded(ip), Unbounded)));
        let ip = again.or(following.chain(&self.addresses).next().map(|(ip, _)| *ip))?;
        if self.unanswered == 0 {
            self.unanswered_since = now;
        }
        (self.asked, self.unanswered) = (Some((ip, now)), self.unanswered.saturating_add(1));
        self.checks = self.checks.wrapping_add(1);
        Some(ip)
    }

    /// Returns the holder's Ethernet address if the next check goes only there. A broadcast also finds a node that has
    /// taken over unnoticed.
    fn destination(&self) -> Option<Mac> {
        let is_first = self.addresses.values().any(|rank| *rank == 0);
        self.mac.filter(|_| self.unanswered == 0 && !(is_first && self.checks.is_multiple_of(CHECKS_PER_BROADCAST)))
    }

    fn evidence(&self, segment: &Segment, now: Duration) -> Evidence {
        let has_missed = self.unanswered >= MIN_CHECKS;
        Evidence {
            has_host: self.host.is_some(),
            host_heard_at: self.host.and_then(|host| segment.heard_at(host)),
            host_silence: self.host.and_then(|host| segment.silence(host, now)),
            unanswered: if has_missed { now.saturating_sub(self.unanswered_since) } else { Duration::ZERO },
            is_connected: segment.is_connected(now),
            reaches_gateway: segment.reaches_gateway(now),
        }
    }
}

/// What to do after a tick.
#[derive(Default)]
pub struct Tick {
    /// The neighbors to probe, by interface.
    pub probes: Vec<(u32, Probe)>,
    /// The addresses to ask for, by interface, each with its holder's Ethernet address if only that is asked.
    pub checks: Vec<(u32, IpAddr, Option<Mac>)>,
    /// The addresses whose holder may have failed.
    pub suspects: Vec<(IpAddr, Evidence)>,
}

/// The segments and holders that this node probes.
#[derive(Default)]
pub struct Standby {
    hosts: Hosts,
    segments: BTreeMap<SegmentId, Segment>,
    /// The segments on which this node answers, or is about to.
    held: BTreeSet<SegmentId>,
    watches: BTreeMap<(SegmentId, NodeId), Watch>,
    due: Option<Duration>,
}

impl Standby {
    /// Sets the other hosts. [`Self::follow_interfaces`] and [`Self::set_work`] apply them.
    pub fn set_hosts(&mut self, hosts: Hosts) {
        self.hosts = hosts;
    }

    /// Returns the name of a node.
    pub fn name(&self, node: NodeId) -> Option<&str> {
        self.hosts.nodes.get(&node).map(|(name, _)| name.as_str())
    }

    /// Chooses the witnesses again, and drops the segments of interfaces that are gone.
    pub fn follow_interfaces(&mut self, interfaces: &Interfaces) {
        self.segments.retain(|(interface, _), _| interfaces.mac(*interface).is_some());
        for (id, segment) in &mut self.segments {
            set_witnesses(segment, *id, &self.hosts, interfaces);
        }
    }

    /// Sets what to probe. An isolated segment is probed until it recovers, so that no address returns to it.
    pub fn set_work(
        &mut self,
        now: Duration,
        held: BTreeSet<SegmentId>,
        watched: impl Iterator<Item = (IpAddr, WatchedHolder)>,
        interfaces: &Interfaces,
    ) {
        for watch in self.watches.values_mut() {
            (watch.addresses, watch.is_unfit) = (BTreeMap::new(), false);
        }
        for (ip, holder) in watched {
            let watch = self.watches.entry(((holder.interface, ip.is_ipv6()), holder.node)).or_default();
            watch.addresses.insert(ip, holder.rank);
            (watch.mac, watch.is_unfit) = (watch.mac.or(holder.mac), watch.is_unfit || holder.is_unfit);
        }
        self.watches.retain(|_, watch| !watch.addresses.is_empty());
        let slowness = |watch: &Watch| watch.addresses.values().min().map_or(1, |rank| rank + 1);
        let load: f64 = self.watches.values().map(|watch| 1.0 / f64::from(slowness(watch))).sum();
        for ((id, node), watch) in &mut self.watches {
            let addresses = self.hosts.nodes.get(node).into_iter().flat_map(|(_, addresses)| addresses);
            watch.host = addresses.copied().find(|ip| is_on(*id, *ip, interfaces));
            watch.interval = (WATCH_INTERVAL * slowness(watch)).mul_f64((load / FULL_RATE_HOLDERS).max(1.0));
        }
        let used: BTreeSet<SegmentId> = self.watches.keys().map(|(id, _)| *id).chain(held.iter().copied()).collect();
        self.segments.retain(|id, segment| used.contains(id) || segment.is_isolated(now));
        for id in used {
            self.segments.entry(id).or_insert_with(|| {
                let mut segment = Segment::default();
                set_witnesses(&mut segment, id, &self.hosts, interfaces);
                segment
            });
        }
        self.held = held;
        let soon = now + WATCH_INTERVAL;
        self.due = (!self.segments.is_empty()).then(|| self.due.map_or(now, |due| due.min(soon)));
    }

    /// Stops probing isolated segments.
    pub fn clear(&mut self) {
        (self.segments, self.due) = (BTreeMap::new(), None);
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

    pub fn watches(&self) -> impl Iterator<Item = (SegmentId, NodeId, &Watch)> {
        self.watches.iter().map(|((id, node), watch)| (*id, *node, watch))
    }

    /// Records that a node has answered for `ip`, and returns its watch.
    pub fn answered(&mut self, id: SegmentId, node: NodeId, ip: IpAddr, mac: Mac) -> Option<&Watch> {
        let watch = self.watches.get_mut(&(id, node))?;
        watch.mac = Some(mac);
        if watch.asked.is_some_and(|(asked, _)| asked == ip) {
            watch.unanswered = 0;
        }
        Some(watch)
    }

    /// Forgets all evidence, because this process did not run.
    pub fn forget(&mut self) {
        self.segments.values_mut().for_each(Segment::forget);
        self.watches.values_mut().for_each(|watch| watch.unanswered = 0);
    }

    /// Returns when [`Self::tick`] has work next.
    pub fn due(&self) -> Option<Duration> {
        self.due
    }

    /// Returns the probes that are due, and the evidence so far.
    pub fn tick(&mut self, now: Duration) -> Tick {
        let mut tick = Tick::default();
        if self.due.take_if(|due| *due <= now).is_none() {
            return tick;
        }
        for (id, segment) in &mut self.segments {
            let of_segment = || self.watches.iter().filter(|((segment, _), _)| segment == id).map(|(_, watch)| watch);
            let holders = of_segment().filter_map(|watch| Some((watch.host?, watch.interval))).collect();
            let checks_link = self.held.contains(id) || of_segment().any(|watch| watch.is_unfit || watch.was_suspect);
            let (probes, delay) = segment.tick(now, &holders, checks_link);
            tick.probes.extend(probes.into_iter().map(|probe| (id.0, probe)));
            self.due = Some(self.due.map_or(now + delay, |due| due.min(now + delay)));
        }
        for ((id, _), watch) in &mut self.watches {
            let Some(segment) = self.segments.get(id) else { continue };
            if !segment.is_connected(now) && watch.host.is_some() {
                watch.unanswered = watch.unanswered.min(1);
                watch.unanswered_since = now;
            }
            let evidence = watch.evidence(segment, now);
            let is_suspect = evidence.host_silence.is_some() || !evidence.unanswered.is_zero() || watch.is_unfit;
            if std::mem::replace(&mut watch.was_suspect, is_suspect) || is_suspect {
                tick.suspects.extend(watch.addresses.keys().map(|ip| (*ip, evidence)));
            }
            let holder = watch.destination();
            tick.checks.extend(watch.check(now).map(|ip| (id.0, ip, holder)));
        }
        tick
    }
}

fn is_on((interface, is_ipv6): SegmentId, ip: IpAddr, interfaces: &Interfaces) -> bool {
    ip.is_ipv6() == is_ipv6 && interfaces.is_on_link(interface, ip)
}

fn set_witnesses(segment: &mut Segment, id: SegmentId, hosts: &Hosts, interfaces: &Interfaces) {
    let own = interfaces.addresses();
    let on_segment = |ip: &&IpAddr| is_on(id, **ip, interfaces) && !own.contains(ip);
    let nodes = hosts.nodes.values().filter_map(|(_, addresses)| addresses.iter().find(on_segment));
    let mut peers: Vec<IpAddr> = nodes.chain(hosts.servers.iter().filter(on_segment)).copied().collect();
    // Starting after this host spreads the probes over the cluster.
    let first = own.iter().find(|ip| is_on(id, **ip, interfaces));
    peers.sort_by_key(|peer| (Some(peer) < first, *peer));
    peers.dedup();
    segment.set_witnesses(interfaces.gateway(id.0, id.1), peers.into_iter());
}
