//! Decides which hosts to ping, and when their silence is suspicious.
//!
//! Nodes form a ring in the order of their names, and each watches its next successors, so a node sends and receives
//! the same number of probes in a cluster of any size.
//!
//! Invariant: the clock advances only by the delays that [`Ring::tick`] asks for. However long the agent is stalled, a
//! host is suspected only after several probes to it have gone unanswered.

use fairlead_proto::v1::NodeItem;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

/// Number of responding successors that a node watches.
const WATCHED: usize = 2;
/// Maximum number of successors that are passed over because they do not respond.
const MAX_SKIPPED: usize = 8;
/// Interval between probes to a watched host. Replies are read once per tick, so it is also the shortest round-trip
/// time that is reported.
const INTERVAL: Duration = Duration::from_millis(100);
/// Interval between probes while a reply is overdue, so that packet loss has to hit four in a row.
const OVERDUE_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between probes to a host that has never responded, or not for [`REPORT_PERIOD`].
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a reply may be overdue.
const PATIENCE: Duration = Duration::from_millis(150);
const MAX_RTT: Duration = Duration::from_secs(1);
/// Maximum number of unanswered probes that are remembered per host. They must cover the longest timeout.
const MAX_IN_FLIGHT: usize = 64;
/// How long a suspicion is repeated, because it is lost while the servers have no leader.
const REPORT_PERIOD: Duration = Duration::from_secs(15);
/// Interval between repetitions for the duration of a leader election, and afterwards.
const REPORT_INTERVALS: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(1));
const ELECTION_PERIOD: Duration = Duration::from_secs(4);
/// A silence that ends within this time was a false alarm.
const BRIEF_SILENCE: Duration = Duration::from_millis(1_500);
/// After this many false alarms, each within [`FALSE_ALARM_MEMORY`] of the last, brief silences are tolerated. A
/// firewall that limits the rate of echo requests causes them all the time.
const MAX_FALSE_ALARMS: u32 = 3;
const FALSE_ALARM_MEMORY: Duration = Duration::from_secs(60);

/// An echo request, or the reply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Echo {
    /// The other host's address.
    pub address: IpAddr,
    pub sequence: u16,
}

/// A node whose host may be watched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Successor {
    name: String,
    /// The address that is pinged.
    primary: IpAddr,
    addresses: Vec<IpAddr>,
}

/// Returns the nodes that follow `own_name` in the ring, as far as they can be watched.
pub fn successors(nodes: &BTreeMap<String, NodeItem>, own_name: &str) -> Vec<Successor> {
    let after = nodes.range::<str, _>((Excluded(own_name), Unbounded));
    let before = nodes.range::<str, _>((Unbounded, Excluded(own_name)));
    let successor = |(name, node): (&String, &NodeItem)| {
        let addresses: Vec<IpAddr> = node.addresses.iter().filter_map(|address| address.parse().ok()).collect();
        Some(Successor { name: name.clone(), primary: *addresses.first()?, addresses })
    };
    after.chain(before).filter_map(successor).take(WATCHED + MAX_SKIPPED).collect()
}

/// A host that has stopped responding.
#[derive(Debug, PartialEq, Eq)]
pub struct Suspicion {
    pub node: String,
    /// An upper bound of the round-trip time before the silence.
    pub rtt: Duration,
    /// Whether this is the first report of this silence.
    pub is_new: bool,
}

/// What to do after a tick.
#[derive(Debug, Default)]
pub struct Tick {
    pub probes: Vec<Echo>,
    pub suspicions: Vec<Suspicion>,
    /// The nodes whose silence has ended.
    pub recovered: Vec<String>,
    /// The time until the next tick.
    pub delay: Duration,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    /// It has never responded. A firewall may drop the probes, so its silence means nothing.
    #[default]
    Unknown,
    Responding,
    Silent {
        since: Duration,
        next_report: Duration,
    },
}

/// What is known about one successor's host.
#[derive(Default)]
struct Host {
    state: State,
    /// The probes after the last one that was answered, with the times at which they were sent.
    in_flight: VecDeque<(u16, Duration)>,
    last_probe: Option<Duration>,
    rtt: Duration,
    false_alarms: u32,
    last_false_alarm: Duration,
}

/// The state of one node's part of the ring.
#[derive(Default)]
pub struct Ring {
    hosts: Vec<(Successor, Host)>,
    now: Duration,
    sequence: u16,
}

impl Ring {
    /// Replaces the successors. Those whose addresses are unchanged keep their state.
    pub fn set_successors(&mut self, successors: Vec<Successor>) {
        let mut old = std::mem::take(&mut self.hosts);
        for successor in successors {
            let known = old.iter_mut().find(|(known, _)| *known == successor);
            self.hosts.push((successor, known.map(|(_, host)| std::mem::take(host)).unwrap_or_default()));
        }
    }

    /// Takes the replies that have arrived since the last tick.
    pub fn tick(&mut self, replies: &[Echo]) -> Tick {
        let (now, mut responding) = (self.now, 0);
        let mut tick = Tick { delay: RETRY_INTERVAL, ..Tick::default() };
        for (index, (successor, host)) in self.hosts.iter_mut().enumerate() {
            if responding == WATCHED || index - responding > MAX_SKIPPED {
                *host = Host::default();
                continue;
            }
            let was_silent = host.is_silent();
            if host.receive(replies, successor.primary, now) && was_silent {
                tick.recovered.push(successor.name.clone());
            }
            if let Some(is_new) = host.suspect(now) {
                tick.suspicions.push(Suspicion { node: successor.name.clone(), rtt: host.rtt, is_new });
            }
            responding += usize::from(host.state == State::Responding);
            let interval = host.interval(now);
            if host.last_probe.is_none_or(|last| now - last >= interval) {
                self.sequence = self.sequence.wrapping_add(1);
                host.record_probe(self.sequence, now);
                tick.probes.push(Echo { address: successor.primary, sequence: self.sequence });
            }
            tick.delay = tick.delay.min(interval).min(INTERVAL);
        }
        self.now += tick.delay;
        tick
    }

    /// Returns the addresses of the hosts that used to respond and no longer do.
    pub fn silent_addresses(&self) -> BTreeSet<IpAddr> {
        let silent = self.hosts.iter().filter(|(_, host)| host.is_silent());
        silent.flat_map(|(successor, _)| successor.addresses.iter().copied()).collect()
    }

    /// Returns the number of watched hosts that respond.
    pub fn responding(&self) -> usize {
        self.hosts.iter().filter(|(_, host)| host.state == State::Responding).count()
    }
}

impl Host {
    fn is_silent(&self) -> bool {
        matches!(self.state, State::Silent { .. })
    }

    /// Returns the age of the oldest unanswered probe.
    fn waited(&self, now: Duration) -> Duration {
        self.in_flight.front().map_or(Duration::ZERO, |(_, sent)| now - *sent)
    }

    /// Returns whether any of `replies` answers a probe to this host.
    fn receive(&mut self, replies: &[Echo], address: IpAddr, now: Duration) -> bool {
        let is_answered = |&(sequence, _): &(u16, Duration)| replies.contains(&Echo { address, sequence });
        let Some(newest) = self.in_flight.iter().rposition(is_answered) else { return false };
        if self.state != State::Unknown && (self.rtt + PATIENCE < self.waited(now)) && self.waited(now) < BRIEF_SILENCE
        {
            self.false_alarms = self.recent_false_alarms(now).saturating_add(1);
            self.last_false_alarm = now;
        }
        let sample = now - self.in_flight[newest].1;
        // It rises at once and falls slowly, which allows for jitter.
        self.rtt = sample.max(self.rtt * 7 / 8).clamp(INTERVAL, MAX_RTT);
        self.in_flight.drain(..=newest);
        self.state = State::Responding;
        true
    }

    fn recent_false_alarms(&self, now: Duration) -> u32 {
        if now - self.last_false_alarm < FALSE_ALARM_MEMORY { self.false_alarms } else { 0 }
    }

    /// Returns `Some` if a suspicion is due, and whether it is the first.
    fn suspect(&mut self, now: Duration) -> Option<bool> {
        let patience = if self.recent_false_alarms(now) < MAX_FALSE_ALARMS { PATIENCE } else { BRIEF_SILENCE };
        let since = match self.state {
            State::Responding if self.waited(now) >= self.rtt + patience => now,
            State::Silent { since, next_report } if now >= next_report && now - since < REPORT_PERIOD => since,
            _ => return None,
        };
        let interval = if now - since < ELECTION_PERIOD { REPORT_INTERVALS.0 } else { REPORT_INTERVALS.1 };
        self.state = State::Silent { since, next_report: now + interval };
        Some(since == now)
    }

    fn interval(&self, now: Duration) -> Duration {
        match self.state {
            State::Responding if (self.rtt..self.rtt + PATIENCE).contains(&self.waited(now)) => OVERDUE_INTERVAL,
            State::Responding => INTERVAL,
            State::Silent { since, .. } if now - since < REPORT_PERIOD => INTERVAL,
            State::Silent { .. } | State::Unknown => RETRY_INTERVAL,
        }
    }

    fn record_probe(&mut self, sequence: u16, now: Duration) {
        if self.in_flight.len() == MAX_IN_FLIGHT {
            self.in_flight.pop_front();
        }
        self.in_flight.push_back((sequence, now));
        self.last_probe = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{Rng as _, SeedableRng as _};

    const LAN: Option<Duration> = Some(Duration::from_micros(300));
    const SECOND: Duration = Duration::from_secs(1);

    fn address(index: u16) -> IpAddr {
        let [high, low] = index.to_be_bytes();
        IpAddr::from([10, 0, high, low])
    }

    fn nodes(count: u16) -> BTreeMap<String, NodeItem> {
        let node = |index| NodeItem { addresses: vec![address(index).to_string()], ..NodeItem::default() };
        (0..count).map(|index| (format!("n{index:03}"), node(index))).collect()
    }

    /// The ring of node n000, and the replies that are on their way to it.
    struct Network {
        ring: Ring,
        replies: Vec<(Duration, Echo)>,
    }

    #[derive(Default)]
    struct Observed {
        probes: BTreeMap<IpAddr, usize>,
        /// With the time since the start of the run.
        suspicions: Vec<(Duration, Suspicion)>,
        recovered: Vec<String>,
    }

    impl Network {
        fn new(count: u16) -> Self {
            let mut ring = Ring::default();
            ring.set_successors(successors(&nodes(count), "n000"));
            Self { ring, replies: Vec::new() }
        }

        /// `rtt` gives the round-trip time of a probe from its address and time, or `None` if it is lost.
        fn run(&mut self, duration: Duration, mut rtt: impl FnMut(IpAddr, Duration) -> Option<Duration>) -> Observed {
            let (started, mut observed) = (self.ring.now, Observed::default());
            while self.ring.now < started + duration {
                let now = self.ring.now;
                let arrived = self.replies.extract_if(.., |(arrival, _)| *arrival < now);
                let tick = self.ring.tick(&arrived.map(|(_, echo)| echo).collect::<Vec<_>>());
                for probe in tick.probes {
                    *observed.probes.entry(probe.address).or_default() += 1;
                    self.replies.extend(rtt(probe.address, now).map(|rtt| (now + rtt, probe)));
                }
                observed.suspicions.extend(tick.suspicions.into_iter().map(|suspicion| (now - started, suspicion)));
                observed.recovered.extend(tick.recovered);
            }
            observed
        }
    }

    #[test]
    fn successors_wrap_around_and_need_an_address() {
        let mut nodes = nodes(4);
        nodes.get_mut("n000").unwrap().addresses = vec!["not an address".into()];
        let names = |own| successors(&nodes, own).into_iter().map(|node| node.name).collect::<Vec<_>>();
        assert_eq!(names("n002"), ["n003", "n001"]);
        assert_eq!(names("not yet listed"), ["n001", "n002", "n003"]);
    }

    #[test]
    fn traffic_does_not_grow_with_the_cluster() {
        for count in [3, 500] {
            let mut network = Network::new(count);
            network.run(SECOND, |_, _| LAN);
            let observed = network.run(SECOND * 10, |_, _| LAN);
            assert_eq!(observed.probes, [(address(1), 100), (address(2), 100)].into());
            assert!(observed.suspicions.is_empty());
        }
    }

    #[test]
    fn dead_host_is_reported_for_a_while_and_the_next_is_watched() {
        let mut network = Network::new(5);
        network.run(SECOND, |_, _| LAN);
        let alive = |to, _| LAN.filter(|_| to != address(1));
        let observed = network.run(SECOND * 60, alive);
        let first = Suspicion { node: "n001".into(), rtt: INTERVAL, is_new: true };
        assert_eq!(observed.suspicions[0], (Duration::from_millis(250), first));
        let repeats = &observed.suspicions[1..];
        assert!(repeats.len() > 10 && repeats.iter().all(|(_, again)| again.node == "n001" && !again.is_new));
        assert!(repeats.last().unwrap().0 < REPORT_PERIOD + SECOND);
        assert_eq!(network.ring.silent_addresses(), [address(1)].into());
        let observed = network.run(SECOND * 10, alive);
        assert_eq!(observed.probes, [(address(1), 10), (address(2), 100), (address(3), 100)].into());

        assert_eq!(network.run(SECOND * 2, |_, _| LAN).recovered, ["n001"]);
        assert!(network.ring.silent_addresses().is_empty());
        assert_eq!(network.run(SECOND, |_, _| LAN).probes, [(address(1), 10), (address(2), 10)].into());
    }

    #[test]
    fn hosts_that_never_responded_are_not_suspected() {
        let observed = Network::new(500).run(SECOND * 10, |_, _| None);
        assert!(observed.suspicions.is_empty());
        assert!(observed.probes.len() == MAX_SKIPPED + 1 && observed.probes.values().all(|count| *count == 10));
    }

    #[test]
    fn sudden_delay_is_no_silence_and_is_reported_with_a_later_one() {
        let mut network = Network::new(2);
        network.run(SECOND, |_, _| LAN);
        assert!(network.run(SECOND * 10, |_, _| Some(Duration::from_millis(210))).suspicions.is_empty());
        let (after, suspicion) = &network.run(SECOND, |_, _| None).suspicions[0];
        assert!(suspicion.rtt >= Duration::from_millis(210) && *after <= SECOND / 2, "{after:?} {suspicion:?}");
    }

    #[test]
    fn packet_loss_rarely_raises_a_suspicion() {
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        // An hour with 2 % loss in each direction.
        let observed = Network::new(3).run(SECOND * 3_600, |_, _| LAN.filter(|_| !random.random_bool(0.04)));
        assert!(observed.suspicions.len() <= 1, "{:?}", observed.suspicions);
    }

    #[test]
    fn rate_limited_host_stops_raising_suspicions_until_it_dies() {
        let (mut network, mut next_reply) = (Network::new(2), Duration::ZERO);
        let once_a_second = |_, now| {
            let rtt = LAN.filter(|_| now >= next_reply)?;
            next_reply = now + SECOND;
            Some(rtt)
        };
        let observed = network.run(SECOND * 600, once_a_second);
        assert_eq!(observed.suspicions.iter().filter(|(_, suspicion)| suspicion.is_new).count(), 3);
        assert!(!network.run(SECOND * 2, |_, _| None).suspicions.is_empty());
    }

    #[test]
    fn only_replies_to_own_probes_count() {
        let mut ring = Network::new(2).ring;
        let probe = ring.tick(&[]).probes[0];
        ring.tick(&[Echo { sequence: 999, ..probe }, Echo { address: address(7), ..probe }]);
        assert_eq!(ring.responding(), 0);
        ring.tick(&[probe]);
        ring.set_successors(successors(&nodes(3), "n000"));
        assert_eq!(ring.responding(), 1, "a new node must not reset the others");
        ring.set_successors(Vec::new());
        assert_eq!(ring.tick(&[]).delay, RETRY_INTERVAL);
    }
}
