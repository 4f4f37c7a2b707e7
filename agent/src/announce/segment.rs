//! Finds out which neighbors respond on one interface, in one IP family. Pure.
//!
//! A holder's silence may be this node's own fault. It counts only while a *witness* responds: the gateway, another
//! node, or a client that has asked for an address. Neighbors get echo requests, and ARP or NDP only while those go
//! unanswered, because switches limit the rate of ARP. Their kernels reply, so a stalled agent does not look dead.

use crate::failover_timers::neighbors::{
    GATEWAY_SETTLING, LOST_AFTER, OVERDUE_INTERVAL, SLOW_INTERVAL, URGENT_PERIOD, WATCH_INTERVAL,
};
use crate::plan::Family;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

/// Once a neighbor has been silent for this long, ARP requests or neighbor solicitations to it are this far apart. A
/// takeover has begun by then, and its announcements need most of what the switch lets through.
const RESOLVE_PAUSE: Duration = Duration::from_millis(300);
/// A probe may be sent this much early, so that all share one timer.
const TOLERANCE: Duration = Duration::from_millis(10);
/// Any response shows for this long that the link works: until a witness's next probe, and a retry, are overdue.
const CONNECTED_FOR: Duration = SLOW_INTERVAL.saturating_add(WATCH_INTERVAL.saturating_mul(2));
/// A response of the gateway shows for this long that it is reached: until its next probe is overdue.
const GATEWAY_REACHED_FOR: Duration = SLOW_INTERVAL.saturating_add(WATCH_INTERVAL);
/// A silence counts only after this many probes, however long this process did not run.
const MIN_PROBES: u32 = 4;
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

/// An echo request to send to a neighbor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    /// Index of the interface.
    pub interface: u32,
    pub address: IpAddr,
    /// Whether the neighbor also gets an ARP request or neighbor solicitation.
    pub resolves: bool,
}

/// How a neighbor has responded to a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response {
    Echo,
    /// With an ARP reply or neighbor advertisement.
    Resolution,
}

/// A holder's host or a witness.
#[derive(Debug, Default)]
struct Neighbor {
    heard_at: Option<Duration>,
    probed_at: Option<Duration>,
    /// When the probe before the last one was sent.
    previously_probed_at: Duration,
    /// The number of probes since the last reply.
    unanswered: u32,
    /// When the first of them was sent.
    silent_since: Duration,
    /// Whether the last echo request is unanswered.
    awaits_echo: bool,
    /// When it last got an ARP request or neighbor solicitation.
    resolved_at: Duration,
    /// When it last responded after a silence that counted.
    recovered_at: Option<Duration>,
}

impl Neighbor {
    fn silence(&self, now: Duration) -> Duration {
        if self.unanswered == 0 { Duration::ZERO } else { now.saturating_sub(self.silent_since) }
    }

    /// Returns its silence up to the last probe that it has had the time to answer. It may have returned since.
    fn proven_silence(&self, now: Duration) -> Duration {
        let last_missed = self.probed_at.filter(|at| now + TOLERANCE >= *at + WATCH_INTERVAL);
        self.silence(last_missed.unwrap_or(self.previously_probed_at))
    }

    fn is_overdue(&self, now: Duration) -> bool {
        self.silence(now) + TOLERANCE >= WATCH_INTERVAL
    }

    /// Returns whether enough probes are unanswered for its silence to count.
    fn is_silent(&self) -> bool {
        self.unanswered >= MIN_PROBES
    }

    /// Returns whether a probe is unanswered besides the last one, which may still be in flight.
    fn has_missed_probe(&self) -> bool {
        self.unanswered > 1
    }

    /// Returns the interval between its probes: `usual` while it responds, and `urgent` at the start of a silence.
    fn interval(&self, now: Duration, usual: Duration, urgent: Duration) -> Duration {
        if !self.is_overdue(now) {
            usual
        } else if self.silence(now) < URGENT_PERIOD {
            urgent
        } else {
            usual.max(SLOW_INTERVAL)
        }
    }

    fn is_due(&self, now: Duration, interval: Duration) -> bool {
        self.probed_at.is_none_or(|at| now + TOLERANCE >= at + interval)
    }

    /// Records a probe, and returns whether it includes ARP or NDP.
    fn record_probe(&mut self, now: Duration) -> bool {
        if self.unanswered == 0 {
            self.silent_since = now;
        }
        self.previously_probed_at = self.probed_at.unwrap_or(now);
        self.probed_at = Some(now);
        self.unanswered = self.unanswered.saturating_add(1);

        let is_paused = self.silence(now) > RESOLVE_PAUSE && now < self.resolved_at + RESOLVE_PAUSE;
        // A firewall may drop echo requests, but hardly ARP or NDP.
        let resolves = self.awaits_echo && !is_paused;
        self.awaits_echo = true;
        if resolves {
            self.resolved_at = now;
        }
        resolves
    }

    fn record_response(&mut self, response: Response, now: Duration) {
        if self.is_silent() {
            self.recovered_at = Some(now);
        }
        self.heard_at = Some(now);
        self.unanswered = 0;
        if response == Response::Echo {
            self.awaits_echo = false;
        }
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
    pub probes: Vec<Probe>,
    /// When to tick again.
    pub next_at: Duration,
}

/// The neighbors on one interface, in one family.
#[derive(Debug)]
pub struct Segment {
    /// Index of the interface.
    interface: u32,
    neighbors: BTreeMap<IpAddr, Neighbor>,
    gateway: Option<IpAddr>,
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
    pub fn new(interface: u32) -> Self {
        Self {
            interface,
            neighbors: BTreeMap::new(),
            gateway: None,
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
        self.clients.retain(|client| !self.neighbors.get(client).is_some_and(Neighbor::has_missed_probe));
        if self.clients.len() < WITNESSES {
            self.clients.push(address);
        }
    }

    /// Records a response. Returns `true` if it ends an outage in which announcements may have been missed.
    pub fn hear(&mut self, address: IpAddr, response: Response, now: Duration) -> bool {
        let has_gateway_returned = self.gateway == Some(address) && self.has_lost_gateway(now);
        let has_rejoined = self.is_isolated(now) || has_gateway_returned;
        let Some(neighbor) = self.neighbors.get_mut(&address) else { return false };
        neighbor.record_response(response, now);

        if self.is_cut_off() {
            // The others' silence so far was probably this node's own. The gateway stays lost until it responds.
            for (other, neighbor) in &mut self.neighbors {
                if self.gateway != Some(*other) {
                    neighbor.unanswered = 0;
                }
            }
            self.reconnected_at = Some(now);
        }
        self.heard_at = Some(now);
        self.quiet_rounds = 0;
        has_rejoined
    }

    /// Forgets all evidence, because this process did not run.
    pub fn forget(&mut self) {
        for neighbor in self.neighbors.values_mut() {
            neighbor.unanswered = 0;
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
            let holder = self.neighbors.entry(*address).or_default();
            let interval = holder.interval(now, *usual, OVERDUE_INTERVAL);
            has_overdue_holder |= holder.is_overdue(now);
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
            self.neighbors.entry(*address).or_default();
            let interval = if is_urgent { WATCH_INTERVAL } else { self.witness_interval(*address, now) };
            // A holder can be a witness too.
            let shortest = intervals.entry(*address).or_insert(interval);
            *shortest = interval.min(*shortest);
        }
        self.drop_unprobed(&intervals);

        let mut probes = Vec::new();
        for (address, interval) in &intervals {
            if let Some(neighbor) = self.neighbors.get_mut(address)
                && neighbor.is_due(now, *interval)
            {
                let resolves = neighbor.record_probe(now);
                probes.push(Probe { interface: self.interface, address: *address, resolves });
            }
        }
        // A round counts as quiet from its start until anything responds.
        if probes.iter().any(|probe| witnesses.contains(&probe.address)) {
            if self.quiet_rounds == 0 {
                self.quiet_since = now;
            }
            self.quiet_rounds = self.quiet_rounds.saturating_add(1);
        }
        let delay = intervals.into_values().fold(SLOW_INTERVAL, Duration::min);
        Round { probes, next_at: towards_beat(now, delay) }
    }

    /// Moves silent peers from the front to the back, so that others become witnesses.
    fn rotate_silent_peers(&mut self) {
        for _ in 0..WITNESSES.min(self.peers.len()) {
            let first = self.peers.front().and_then(|peer| self.neighbors.get(peer));
            if first.is_some_and(Neighbor::is_silent) {
                self.peers.rotate_left(1);
            }
        }
    }

    /// Returns the gateway, then other nodes and then clients, each only while those before do not respond.
    fn choose_witnesses(&self, now: Duration, targets: &Targets, is_urgent: bool) -> Vec<IpAddr> {
        let is_responding = |address: &IpAddr| {
            self.neighbors.get(address).is_some_and(|known| known.heard_at.is_some() && !known.is_overdue(now))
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
        match self.neighbors.get(&address) {
            Some(witness) if matters => witness.interval(now, SLOW_INTERVAL, WATCH_INTERVAL),
            _ => SLOW_INTERVAL,
        }
    }

    /// Forgets the neighbors that are not probed, except those that would be the next witnesses.
    fn drop_unprobed(&mut self, probed: &BTreeMap<IpAddr, Duration>) {
        self.neighbors.retain(|address, neighbor| {
            if probed.contains_key(address) {
                return true;
            }
            // Its silence must not grow while it is not asked.
            neighbor.unanswered = 0;
            let is_next_peer = self.peers.iter().take(WITNESSES).any(|peer| peer == address);
            is_next_peer || self.gateway == Some(*address)
        });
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
    /// Returns when a neighbor last responded.
    pub fn heard_at(&self, address: IpAddr) -> Option<Duration> {
        self.neighbors.get(&address)?.heard_at
    }

    /// Returns for how long a holder has been silent while a witness responds, or `None` if that is not the case.
    pub fn silence(&self, address: IpAddr, now: Duration) -> Option<Duration> {
        let holder = self.neighbors.get(&address)?;
        if !holder.is_silent() || !self.is_connected(now) {
            return None;
        }
        // Replies to the probes from before the silence are read until then, and witness nothing.
        let old_replies_until = holder.silent_since + WATCH_INTERVAL + TOLERANCE;
        let is_witnessed = self.heard_at.is_some_and(|at| at > old_replies_until);
        is_witnessed.then_some(holder.silence(now))
    }

    /// Like [`Self::silence`], but needs no witness where there may be none. It leaves out the time since the last probe,
    /// because the probes of a host that has been silent for long are far apart.
    pub fn absence(&self, address: IpAddr, now: Duration) -> Option<Duration> {
        let holder = self.neighbors.get(&address)?;
        let is_silent = if self.gateway.is_some() { self.silence(address, now).is_some() } else { holder.is_silent() };
        is_silent.then(|| holder.proven_silence(now))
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
        gateway.is_silent() && gateway.silence(now) >= LOST_AFTER + self.patience
    }

    /// Returns whether the gateway responds, and has not just returned.
    pub fn reaches_gateway(&self, now: Duration) -> bool {
        let Some(gateway) = self.probed_gateway() else { return false };
        let has_just_responded = gateway.heard_at.is_some_and(|at| now < at + GATEWAY_REACHED_FOR);
        let has_just_returned = gateway.recovered_at.is_some_and(|at| now < at + GATEWAY_SETTLING);
        has_just_responded && !gateway.has_missed_probe() && !has_just_returned
    }

    fn probed_gateway(&self) -> Option<&Neighbor> {
        self.neighbors.get(&self.gateway?)
    }
}
