//! Finds out which neighbors respond on one interface, in one IP family. Pure.
//!
//! A holder's silence may be this node's own fault. It counts only while a *witness* responds: the gateway, another
//! node, or a client that has asked for an address. Neighbors get echo requests, and ARP or NDP only while those go
//! unanswered, because switches limit the rate of ARP. Their kernels reply, so a stalled agent does not look dead.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

/// Interval between probes to the holder of an address for which this node is the first successor.
pub const WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between probes to a holder whose reply is overdue, so that packet loss has to hit several in a row.
const OVERDUE_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between probes to a witness, and to a neighbor that has been silent for [`URGENT_PERIOD`].
const SLOW_INTERVAL: Duration = Duration::from_millis(500);
const URGENT_PERIOD: Duration = Duration::from_secs(2);
/// After this much silence, it is also the interval between ARP requests or neighbor solicitations.
const RESOLVE_PAUSE: Duration = Duration::from_millis(300);
/// A probe may be sent this much early, so that all share one timer.
const TOLERANCE: Duration = Duration::from_millis(10);
/// A silence counts only after this many probes, however long this process did not run.
const MIN_PROBES: u32 = 4;
/// The gateway, or every witness, is lost after this much silence.
const LOST_AFTER: Duration = Duration::from_millis(1_200);
/// A gateway that has returned proves nothing for this long, because the holder may not have noticed yet.
const GATEWAY_SETTLING: Duration = Duration::from_secs(2);
/// Number of other nodes, and of clients, that are witnesses at one time.
const WITNESSES: usize = 2;

/// A probe to send: an echo request, and with `resolves` also an ARP request or neighbor solicitation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    pub address: IpAddr,
    pub resolves: bool,
}

#[derive(Debug, Default)]
struct Neighbor {
    heard_at: Option<Duration>,
    probed_at: Option<Duration>,
    /// The number of probes since the last reply, and when the first of them was sent.
    unanswered: u32,
    silent_since: Duration,
    /// Whether the last echo request is unanswered.
    awaits_echo: bool,
    resolved_at: Duration,
    recovered_at: Option<Duration>,
}

impl Neighbor {
    fn silence(&self, now: Duration) -> Duration {
        if self.unanswered == 0 { Duration::ZERO } else { now.saturating_sub(self.silent_since) }
    }

    fn is_overdue(&self, now: Duration) -> bool {
        self.silence(now) + TOLERANCE >= WATCH_INTERVAL
    }

    fn is_lost(&self, now: Duration) -> bool {
        self.unanswered >= MIN_PROBES && self.silence(now) >= LOST_AFTER
    }

    /// Returns `urgent` at the start of a silence, and otherwise `usual`.
    fn interval(&self, now: Duration, usual: Duration, urgent: Duration) -> Duration {
        match self.is_overdue(now) {
            false => usual,
            true if self.silence(now) < URGENT_PERIOD => urgent,
            true => usual.max(SLOW_INTERVAL),
        }
    }

    fn probe(&mut self, address: IpAddr, now: Duration, interval: Duration) -> Option<Probe> {
        if self.probed_at.is_some_and(|at| now + TOLERANCE < at + interval) {
            return None;
        }
        if self.unanswered == 0 {
            self.silent_since = now;
        }
        (self.probed_at, self.unanswered) = (Some(now), self.unanswered.saturating_add(1));
        // During a takeover, the announcements need most of what the switch lets through.
        let is_paused = self.silence(now) > RESOLVE_PAUSE && now < self.resolved_at + RESOLVE_PAUSE;
        let resolves = std::mem::replace(&mut self.awaits_echo, true) && !is_paused;
        if resolves {
            self.resolved_at = now;
        }
        Some(Probe { address, resolves })
    }
}

/// Shortens a regular `delay` within the tolerance, until it ends when the agent's other loops wake.
fn towards_beat(now: Duration, delay: Duration) -> Duration {
    let past_beat = u64::try_from((now + delay).as_nanos() % WATCH_INTERVAL.as_nanos()).unwrap_or(0);
    if delay < WATCH_INTERVAL { delay } else { delay - Duration::from_nanos(past_beat).min(TOLERANCE / 2) }
}

/// The neighbors on one interface, in one family.
#[derive(Debug, Default)]
pub struct Segment {
    neighbors: BTreeMap<IpAddr, Neighbor>,
    gateway: Option<IpAddr>,
    /// The other hosts of the cluster on this segment. A silent one goes to the back.
    peers: VecDeque<IpAddr>,
    clients: VecDeque<IpAddr>,
    heard_at: Option<Duration>,
    /// The rounds of probes to witnesses since anything was heard, and when the first began.
    quiet_rounds: u32,
    quiet_since: Duration,
    /// When a neighbor last responded after none had.
    reconnected_at: Option<Duration>,
}

impl Segment {
    /// Sets the gateway and the other hosts of the cluster.
    pub fn set_witnesses(&mut self, gateway: Option<IpAddr>, peers: impl Iterator<Item = IpAddr>) {
        (self.gateway, self.peers) = (gateway, peers.filter(|peer| Some(*peer) != gateway).collect());
    }

    /// Remembers a host that has asked for an address, unless enough clients are known that may still respond.
    pub fn add_client(&mut self, address: IpAddr) {
        if !self.clients.contains(&address) && !self.peers.contains(&address) && self.gateway != Some(address) {
            let is_silent = |client: &IpAddr| self.neighbors.get(client).is_some_and(|known| known.unanswered > 1);
            let mut clients: VecDeque<IpAddr> = self.clients.iter().copied().filter(|ip| !is_silent(ip)).collect();
            clients.push_back(address);
            clients.truncate(WITNESSES);
            self.clients = clients;
        }
    }

    /// Records a reply. Returns `true` if it ends an outage in which announcements may have been missed.
    pub fn hear(&mut self, address: IpAddr, is_echo: bool, now: Duration) -> bool {
        let has_rejoined = self.is_isolated(now) || (self.gateway == Some(address) && self.has_lost_gateway(now));
        let Some(neighbor) = self.neighbors.get_mut(&address) else { return false };
        if neighbor.unanswered >= MIN_PROBES {
            neighbor.recovered_at = Some(now);
        }
        (neighbor.heard_at, neighbor.unanswered) = (Some(now), 0);
        neighbor.awaits_echo &= !is_echo;
        if self.quiet_rounds > 2 {
            // The others' silence so far was probably this node's own.
            let holders = self.neighbors.iter_mut().filter(|(address, _)| self.gateway != Some(**address));
            holders.for_each(|(_, neighbor)| neighbor.unanswered = 0);
            self.reconnected_at = Some(now);
        }
        (self.heard_at, self.quiet_rounds) = (Some(now), 0);
        has_rejoined
    }

    /// Returns the probes that are due, and the time until the next call.
    ///
    /// `holders` are the hosts to watch, each with its interval. With `checks_link`, a witness is probed even if no
    /// holder is overdue.
    pub fn tick(
        &mut self,
        now: Duration,
        holders: &BTreeMap<IpAddr, Duration>,
        checks_link: bool,
    ) -> (Vec<Probe>, Duration) {
        let mut intervals = BTreeMap::new();
        let (mut has_overdue, mut is_urgent) = (false, false);
        for (address, usual) in holders {
            let neighbor = self.neighbors.entry(*address).or_default();
            let interval = neighbor.interval(now, *usual, OVERDUE_INTERVAL);
            has_overdue |= neighbor.is_overdue(now);
            is_urgent |= interval == OVERDUE_INTERVAL;
            intervals.insert(*address, interval);
        }
        let needs_witness = checks_link || has_overdue || self.quiet_rounds > 0;
        let witnesses = if needs_witness { self.choose_witnesses(now, holders, is_urgent) } else { Vec::new() };
        let is_search = self.quiet_rounds > 0 && now < self.quiet_since + URGENT_PERIOD;
        for address in &witnesses {
            let neighbor = self.neighbors.entry(*address).or_default();
            let urgent = if is_search || self.gateway == Some(*address) { WATCH_INTERVAL } else { SLOW_INTERVAL };
            let interval = if is_urgent { WATCH_INTERVAL } else { neighbor.interval(now, SLOW_INTERVAL, urgent) };
            intervals.entry(*address).and_modify(|known| *known = interval.min(*known)).or_insert(interval);
        }
        self.neighbors.retain(|address, neighbor| {
            let is_probed = intervals.contains_key(address);
            neighbor.unanswered *= u32::from(is_probed);
            is_probed || self.gateway == Some(*address) || self.peers.iter().take(WITNESSES).any(|ip| ip == address)
        });
        let due = |(ip, interval): (&IpAddr, &Duration)| self.neighbors.get_mut(ip)?.probe(*ip, now, *interval);
        let probes: Vec<Probe> = intervals.iter().filter_map(due).collect();
        if probes.iter().any(|probe| witnesses.contains(&probe.address)) {
            if self.quiet_rounds == 0 {
                self.quiet_since = now;
            }
            self.quiet_rounds = self.quiet_rounds.saturating_add(1);
        }
        (probes, towards_beat(now, intervals.into_values().fold(SLOW_INTERVAL, Duration::min)))
    }

    /// Returns the gateway, then other nodes and then clients, each only while those before do not respond.
    fn choose_witnesses(
        &mut self,
        now: Duration,
        holders: &BTreeMap<IpAddr, Duration>,
        is_urgent: bool,
    ) -> Vec<IpAddr> {
        let neighbors = &self.neighbors;
        let is_given_up = |ip: &IpAddr| neighbors.get(ip).is_some_and(|known| known.unanswered >= MIN_PROBES);
        let is_responding =
            |ip: &IpAddr| neighbors.get(ip).is_some_and(|known| known.heard_at.is_some() && !known.is_overdue(now));
        for _ in 0..WITNESSES.min(self.peers.len()) {
            if self.peers.front().is_some_and(is_given_up) {
                self.peers.rotate_left(1);
            }
        }
        let mut chosen = Vec::from_iter(self.gateway);
        let is_suspect = |ip: &IpAddr| holders.contains_key(ip) && !is_responding(ip);
        if is_urgent || !chosen.iter().any(is_responding) {
            chosen.extend(self.peers.iter().filter(|ip| !is_suspect(ip)).take(WITNESSES));
        }
        if !chosen.iter().any(is_responding) {
            chosen.extend(&self.clients);
        }
        chosen
    }

    /// Returns when a neighbor last responded.
    pub fn heard_at(&self, address: IpAddr) -> Option<Duration> {
        self.neighbors.get(&address)?.heard_at
    }

    /// Returns for how long a holder has been silent while a witness responds, or `None` if that is not the case.
    pub fn silence(&self, address: IpAddr, now: Duration) -> Option<Duration> {
        let holder = self.neighbors.get(&address).filter(|holder| holder.unanswered >= MIN_PROBES)?;
        // Replies to the probes before the silence are read until then.
        let is_witnessed = self.heard_at > Some(holder.silent_since + WATCH_INTERVAL + TOLERANCE);
        (is_witnessed && self.is_connected(now)).then(|| holder.silence(now))
    }

    /// Returns whether some neighbor has just responded.
    pub fn is_connected(&self, now: Duration) -> bool {
        self.quiet_rounds <= 2 && self.heard_at.is_some_and(|at| now < at + SLOW_INTERVAL + 2 * WATCH_INTERVAL)
    }

    /// Returns whether this node has been without any responding neighbor at some time from `start` on.
    pub fn was_cut_off_since(&self, start: Duration) -> bool {
        self.quiet_rounds > 2 || self.reconnected_at >= Some(start)
    }

    /// Returns whether nobody responds, although a gateway or another host of the cluster should.
    pub fn is_isolated(&self, now: Duration) -> bool {
        let has_witness = self.gateway.is_some() || !self.peers.is_empty();
        has_witness && self.quiet_rounds >= MIN_PROBES && now >= self.quiet_since + LOST_AFTER
    }

    /// Returns whether the gateway does not respond.
    pub fn has_lost_gateway(&self, now: Duration) -> bool {
        self.gateway.and_then(|gateway| self.neighbors.get(&gateway)).is_some_and(|gateway| gateway.is_lost(now))
    }

    /// Returns whether the gateway responds, and has not just returned.
    pub fn reaches_gateway(&self, now: Duration) -> bool {
        self.gateway.and_then(|gateway| self.neighbors.get(&gateway)).is_some_and(|gateway| {
            gateway.unanswered <= 1
                && gateway.heard_at.is_some_and(|at| now < at + SLOW_INTERVAL + WATCH_INTERVAL)
                && gateway.recovered_at.is_none_or(|at| now >= at + GATEWAY_SETTLING)
        })
    }

    /// Forgets all evidence, because this process did not run.
    pub fn forget(&mut self) {
        self.neighbors.values_mut().for_each(|neighbor| neighbor.unanswered = 0);
        (self.heard_at, self.quiet_rounds) = (None, 0);
    }
}
