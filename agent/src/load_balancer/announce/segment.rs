//! Chooses the neighbors to probe on one interface, in one IP family, and weighs their records in the host table. Pure.
//!
//! A holder's silence may be this node's own fault. It counts only while a *witness* responds: the gateway, another
//! node, or a client that has asked for an address. Neighbors get echo requests, and ARP or NDP only while those go
//! unanswered, because switches limit the rate of ARP. Their kernels reply, so a stalled agent does not look dead.

use crate::cluster::host_table::record::{MIN_PROBES, Record, Silence, TOLERANCE};
use crate::cluster::host_table::{HostKey, HostTable};
use crate::failover_timers::hosts::{
    GATEWAY_SETTLING, LOST_AFTER, OVERDUE_INTERVAL, SLOW_INTERVAL, URGENT_PERIOD, WATCH_INTERVAL,
};
use crate::packet::echo::Echo;
use crate::plan::Family;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

/// Once a neighbor has been silent for this long, ARP requests or neighbor solicitations to it are this far apart. A
/// takeover has begun by then, and its announcements need most of what the switch lets through.
const RESOLVE_PAUSE: Duration = Duration::from_millis(300);
/// Any response shows for this long that the link works: until a witness's next probe, and a retry, are overdue.
const CONNECTED_FOR: Duration = SLOW_INTERVAL.saturating_add(WATCH_INTERVAL.saturating_mul(2));
/// A response of the gateway shows for this long that it is reached: until its next probe is overdue.
const GATEWAY_REACHED_FOR: Duration = SLOW_INTERVAL.saturating_add(WATCH_INTERVAL);
/// This node is cut off after more rounds than this without a response. One round may be in flight, and one lost.
const MAX_QUIET_ROUNDS: u32 = 2;
/// Number of other nodes, and of clients, that are witnesses at one time.
const WITNESSES: usize = 2;

/// One interface in one IP family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentId {
    /// Index of the interface.
    pub interface: u32,
    pub family: Family,
}

impl SegmentId {
    /// Returns the segment of an interface in the family of `ip`.
    pub fn new(interface: u32, ip: IpAddr) -> Self {
        Self { interface, family: Family::from_ip(ip) }
    }
}

/// An ARP request or neighbor solicitation to send to a neighbor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resolution {
    /// Index of the interface.
    pub interface: u32,
    pub address: IpAddr,
}

/// How far this segment has followed the record of a holder's host or a witness.
#[derive(Debug, Default)]
struct Neighbor {
    /// The last response and the last probe that have been acted on.
    heard_at: Option<Duration>,
    probed_at: Option<Duration>,
    /// When it last got a [`Resolution`].
    resolved_at: Option<Duration>,
}

impl Neighbor {
    /// Returns whether a [`Resolution`] goes with the latest echo request.
    fn needs_resolution(&self, record: &Record, now: Duration) -> bool {
        let is_recent = self.resolved_at.is_some_and(|at| now < at + RESOLVE_PAUSE);
        let is_paused = is_recent && record.own_silence().length(now) > RESOLVE_PAUSE;
        // A firewall may drop echo requests, but hardly ARP or NDP.
        record.without_echo.has_missed_probe() && !is_paused
    }
}

/// Returns the interval between a neighbor's probes: `usual` while it responds, and `urgent` at the start of a silence.
fn interval(silence: Silence, now: Duration, usual: Duration, urgent: Duration) -> Duration {
    if !silence.is_overdue(now) {
        usual
    } else if silence.length(now) < URGENT_PERIOD {
        urgent
    } else {
        usual.max(SLOW_INTERVAL)
    }
}

/// What a segment has to probe.
#[derive(Default)]
pub struct Targets {
    /// The hosts of the present and former holders to watch, each with the usual interval between its probes.
    pub holders: BTreeMap<IpAddr, Duration>,
    /// Whether a witness is probed even if no holder is overdue.
    pub checks_link: bool,
}

/// The result of [`Segment::tick`].
pub struct Round {
    pub echoes: Vec<Echo>,
    pub resolutions: Vec<Resolution>,
    /// When to tick again.
    pub next_at: Duration,
}

/// The neighbors on one interface, in one family.
#[derive(Debug)]
pub struct Segment {
    /// Index of the interface.
    interface: u32,
    table: HostTable,
    neighbors: BTreeMap<IpAddr, Neighbor>,
    gateway: Option<IpAddr>,
    /// Whether the gateway was lost at the last tick.
    had_lost_gateway: bool,
    /// The other hosts of the cluster on this segment. A silent one goes to the back.
    peers: VecDeque<IpAddr>,
    /// Hosts that have asked for an address. They are the witnesses of last resort.
    clients: Vec<IpAddr>,
    /// When any neighbor last responded.
    heard_at: Option<Duration>,
    /// The rounds of probes to witnesses since then.
    quiet_rounds: u32,
    /// When the first of those rounds began.
    quiet_since: Duration,
    /// When a neighbor last responded after none had.
    reconnected_at: Option<Duration>,
    /// How much longer than by default every neighbor may be silent.
    patience: Duration,
}

/// Inputs.
impl Segment {
    /// Creates a segment without neighbors on the interface with this index.
    pub fn new(interface: u32, table: HostTable) -> Self {
        Self {
            interface,
            table,
            neighbors: BTreeMap::new(),
            gateway: None,
            had_lost_gateway: false,
            peers: VecDeque::new(),
            clients: Vec::new(),
            heard_at: None,
            quiet_rounds: 0,
            quiet_since: Duration::ZERO,
            reconnected_at: None,
            patience: Duration::ZERO,
        }
    }

    pub fn set_patience(&mut self, patience: Duration) {
        self.patience = patience;
    }

    /// Sets the gateway and the other hosts of the cluster, the preferred ones first.
    pub fn set_witnesses(&mut self, gateway: Option<IpAddr>, peers: Vec<IpAddr>) {
        self.gateway = gateway;
        self.peers = peers.into_iter().filter(|peer| Some(*peer) != gateway).collect();
    }

    /// Remembers a host that has asked for an address, unless enough clients are known that may still respond.
    pub fn add_client(&mut self, address: IpAddr) {
        let is_known =
            self.clients.contains(&address) || self.peers.contains(&address) || self.gateway == Some(address);
        if is_known {
            return;
        }
        let responds = |client: &IpAddr| !self.record(*client).unheard.has_missed_probe();
        self.clients = self.clients.iter().copied().filter(responds).collect();
        if self.clients.len() < WITNESSES {
            self.clients.push(address);
        }
    }

    /// Changes a neighbor's record.
    pub fn update(&self, address: IpAddr, change: impl FnOnce(&mut Record)) {
        self.table.update(HostKey::on_interface(address, self.interface), change);
    }

    /// Takes the new responses from the table. Returns `true` if they end an outage in which announcements may have
    /// been missed.
    pub fn read_responses(&mut self, now: Duration) -> bool {
        let mut latest = None;
        let mut has_rejoined = self.is_isolated(now);
        for (address, neighbor) in &mut self.neighbors {
            let heard_at = self.table.get(HostKey::on_interface(*address, self.interface)).heard_at;
            if heard_at > neighbor.heard_at {
                neighbor.heard_at = heard_at;
                latest = latest.max(heard_at);
                has_rejoined |= self.gateway == Some(*address) && std::mem::take(&mut self.had_lost_gateway);
            }
        }
        if latest.is_none() {
            return false;
        }
        if self.is_cut_off() {
            // The others' silence so far was probably this node's own. The gateway stays lost until it responds.
            for (other, neighbor) in &self.neighbors {
                if self.gateway != Some(*other) && neighbor.heard_at != latest {
                    self.update(*other, Record::excuse);
                }
            }
            self.reconnected_at = Some(now);
        }
        self.heard_at = latest;
        self.quiet_rounds = 0;
        has_rejoined
    }

    /// Forgets all evidence, because this process did not run.
    pub fn forget(&mut self) {
        for address in self.neighbors.keys() {
            self.update(*address, Record::excuse);
        }
        self.heard_at = None;
        self.quiet_rounds = 0;
    }
}

/// Probing.
impl Segment {
    /// Returns the probes that are due.
    pub fn tick(&mut self, now: Duration, targets: &Targets) -> Round {
        // The neighbors to probe, each with the present interval between its probes.
        let mut intervals = BTreeMap::new();
        let mut has_overdue_holder = false;
        let mut is_urgent = false;
        for (address, usual) in &targets.holders {
            let silence = self.record(*address).own_silence();
            let interval = interval(silence, now, *usual, OVERDUE_INTERVAL);
            has_overdue_holder |= silence.is_overdue(now);
            // A silence has just begun, and a takeover may depend on a witness.
            is_urgent |= interval == OVERDUE_INTERVAL;
            intervals.insert(*address, interval);
        }

        let needs_witness = targets.checks_link || has_overdue_holder || self.quiet_rounds > 0;
        let mut witnesses = Vec::new();
        if needs_witness {
            self.rotate_silent_peers();
            witnesses = self.choose_witnesses(now, targets, is_urgent);
        }
        for address in &witnesses {
            let interval = if is_urgent { WATCH_INTERVAL } else { self.witness_interval(*address, now) };
            // A holder can be a witness too.
            let shortest = intervals.entry(*address).or_insert(interval);
            *shortest = interval.min(*shortest);
        }
        self.neighbors.retain(|address, _| intervals.contains_key(address));

        let mut echoes = Vec::new();
        let mut resolutions = Vec::new();
        let mut has_asked_witness = false;
        for (&address, interval) in &intervals {
            let key = HostKey::on_interface(address, self.interface);
            echoes.extend(self.table.probe(key, *interval, now));
            // Another part of the agent may have sent the probe.
            let record = self.table.get(key);
            let new = Neighbor { heard_at: record.heard_at, ..Neighbor::default() };
            let neighbor = self.neighbors.entry(address).or_insert(new);
            if std::mem::replace(&mut neighbor.probed_at, record.probed_at) == record.probed_at {
                continue;
            }
            has_asked_witness |= witnesses.contains(&address) && record.unheard.probes > 0;
            // The first answer tells a holder's Ethernet address, in whose name a switch may answer.
            let is_new_holder = neighbor.resolved_at.is_none() && targets.holders.contains_key(&address);
            if is_new_holder || neighbor.needs_resolution(&record, now) {
                neighbor.resolved_at = Some(now);
                resolutions.push(Resolution { interface: self.interface, address });
            }
        }
        self.had_lost_gateway = self.has_lost_gateway(now);
        // A round counts as quiet from its start until anything responds.
        if has_asked_witness {
            if self.quiet_rounds == 0 {
                self.quiet_since = now;
            }
            self.quiet_rounds = self.quiet_rounds.saturating_add(1);
        }
        let delay = intervals.into_values().fold(SLOW_INTERVAL, Duration::min);
        Round { echoes, resolutions, next_at: towards_beat(now, delay) }
    }

    /// Moves silent peers from the front to the back, so that others become witnesses.
    fn rotate_silent_peers(&mut self) {
        for _ in 0..WITNESSES.min(self.peers.len()) {
            let first = self.peers.front().filter(|peer| self.neighbors.contains_key(peer));
            if first.is_some_and(|peer| self.record(*peer).unheard.counts()) {
                self.peers.rotate_left(1);
            }
        }
    }

    /// Returns the gateway, then other nodes and then clients, each only while those before do not respond.
    fn choose_witnesses(&self, now: Duration, targets: &Targets, is_urgent: bool) -> Vec<IpAddr> {
        let is_responding = |address: &IpAddr| {
            let record = self.record(*address);
            record.heard_at.is_some() && !record.unheard.is_overdue(now)
        };
        let mut chosen = Vec::from_iter(self.gateway);
        // A takeover cannot wait to find out that the gateway does not respond.
        if is_urgent || !chosen.iter().any(is_responding) {
            let is_suspect = |peer: &IpAddr| targets.holders.contains_key(peer) && !is_responding(peer);
            let peers = self.peers.iter().filter(|peer| !is_suspect(peer));
            chosen.extend(peers.take(WITNESSES));
        }
        if !chosen.iter().any(is_responding) {
            chosen.extend(&self.clients);
        }
        chosen
    }

    /// Returns the interval between the probes of a witness, while no takeover depends on it.
    fn witness_interval(&self, address: IpAddr, now: Duration) -> Duration {
        // A witness's silence matters only if it is the gateway, or if nobody else responds either.
        let has_just_gone_quiet = self.quiet_rounds > 0 && now < self.quiet_since + URGENT_PERIOD;
        let matters = has_just_gone_quiet || self.gateway == Some(address);
        if matters { interval(self.record(address).unheard, now, SLOW_INTERVAL, WATCH_INTERVAL) } else { SLOW_INTERVAL }
    }
}

/// Returns the end of `delay`. A regular delay ends a little early, until it coincides with the agent's other loops.
fn towards_beat(now: Duration, delay: Duration) -> Duration {
    let end = now + delay;
    if delay < WATCH_INTERVAL {
        return end;
    }
    let nanos_past_beat = u64::try_from(end.as_nanos() % WATCH_INTERVAL.as_nanos()).unwrap_or(0);
    // Within the tolerance, the probes still count as due.
    end - Duration::from_nanos(nanos_past_beat).min(TOLERANCE / 2)
}

/// Queries.
impl Segment {
    pub fn record(&self, address: IpAddr) -> Record {
        self.table.get(HostKey::on_interface(address, self.interface))
    }

    /// Returns the length of a holder's silence, if it counts and a witness responds meanwhile.
    pub fn witnessed(&self, silence: Silence, now: Duration) -> Option<Duration> {
        if !silence.counts() || !self.is_connected(now) {
            return None;
        }
        // Replies to the probes from before the silence are read until then, and witness nothing.
        let old_replies_until = now.saturating_sub(silence.length(now)) + WATCH_INTERVAL + TOLERANCE;
        let is_witnessed = self.heard_at.is_some_and(|at| at > old_replies_until);
        is_witnessed.then_some(silence.length(now))
    }

    /// Returns whether a former holder is dead. That needs no witness where there may be none.
    pub fn is_dead(&self, address: IpAddr, now: Duration) -> bool {
        let silence = self.record(address).unheard;
        silence.proves_death(now, self.patience) && (self.gateway.is_none() || self.witnessed(silence, now).is_some())
    }

    /// Returns whether some neighbor has just responded.
    pub fn is_connected(&self, now: Duration) -> bool {
        !self.is_cut_off() && self.heard_at.is_some_and(|at| now < at + CONNECTED_FOR)
    }

    fn is_cut_off(&self) -> bool {
        self.quiet_rounds > MAX_QUIET_ROUNDS
    }

    /// Returns whether this node has been without any responding neighbor at some time from `start` on.
    pub fn was_cut_off_since(&self, start: Duration) -> bool {
        self.is_cut_off() || self.reconnected_at.is_some_and(|at| at >= start)
    }

    /// Returns whether nobody responds, although a gateway or another host of the cluster should.
    pub fn is_isolated(&self, now: Duration) -> bool {
        // Clients do not count, because they may simply have left.
        let has_witness = self.gateway.is_some() || !self.peers.is_empty();
        has_witness && self.quiet_rounds >= MIN_PROBES && now >= self.quiet_since + LOST_AFTER + self.patience
    }

    /// Returns whether the gateway does not respond.
    pub fn has_lost_gateway(&self, now: Duration) -> bool {
        let Some(gateway) = self.probed_gateway() else { return false };
        gateway.unheard.counts() && gateway.unheard.length(now) >= LOST_AFTER + self.patience
    }

    /// Returns whether the gateway responds, and has not just returned.
    pub fn reaches_gateway(&self, now: Duration) -> bool {
        let Some(gateway) = self.probed_gateway() else { return false };
        let has_just_responded = gateway.heard_at.is_some_and(|at| now < at + GATEWAY_REACHED_FOR);
        let has_just_returned = gateway.recovered_at.is_some_and(|at| now < at + GATEWAY_SETTLING);
        has_just_responded && !gateway.unheard.has_missed_probe() && !has_just_returned
    }

    fn probed_gateway(&self) -> Option<Record> {
        self.gateway.filter(|gateway| self.neighbors.contains_key(gateway)).map(|gateway| self.record(gateway))
    }
}
