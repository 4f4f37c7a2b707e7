//! A simulated cluster around the detector: hosts, agents, their suspicions and answers, and the replicated leases.
//!
//! Every step asserts the detector's bounds, and that it proposes only transitions that the state machine allows.

use super::super::check::{Check, CheckResult, MAX_OBSERVERS, Observation, Purpose, Tally};
use super::super::detector::{Detector, Expiry, MAX_CHECKS, MAX_CHECKS_PER_OBSERVER};
use super::super::record::{MIN_CHECK_INTERVAL, NodeFacts};
use fairlead_proto::internal::v1::{LeaseEpoch, NodeOutage};
use fairlead_proto::v1::HostCheckAnswer;
use std::time::{Duration, Instant};

const STEP: Duration = Duration::from_millis(50);
pub const GRACE: Duration = Duration::from_secs(30);
pub const KEEP: Duration = Duration::from_secs(60);

pub fn seconds(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds)
}

#[allow(clippy::struct_excessive_bools, reason = "independent faults")]
pub struct Host {
    pub facts: NodeFacts,
    pub is_up: bool,
    pub agent_runs: bool,
    pub has_endpoints: bool,
    pub endpoints_accept: bool,
    /// Its firewall drops all probes, so that nobody ever saw it respond.
    pub drops_probes: bool,
    /// Its firewall drops only echo requests.
    pub blocks_echo: bool,
    /// The host that its packets do not reach, so that neither gets a response from the other.
    pub cut_from: Option<usize>,
    pub is_cut_from_leader: bool,
    /// Its agent suspects every node all the time, and claims silence in every check.
    pub lies: bool,
    /// Its agent's answers never arrive.
    pub hangs: bool,
    silent_since: Option<Instant>,
    /// When its agent has a stream again.
    connected_at: Instant,
    next_heartbeat: Instant,
    last_check: Option<Instant>,
}

#[allow(clippy::struct_excessive_bools, reason = "independent settings")]
pub struct Simulation {
    pub hosts: Vec<Host>,
    pub detector: Detector,
    pub keep: Duration,
    pub step: Duration,
    /// Whether there are other servers.
    pub has_peers: bool,
    /// The leader's host reaches no other host.
    pub is_cut_off: bool,
    /// Whether another node gets the addresses of one that expires. It may be dead too.
    pub moves_addresses: bool,
    /// The chance in percent that a probe or its response is lost, and that an observer stalls.
    pub loss: u64,
    /// The longest delay of an agent's answer.
    pub max_delay: Duration,
    /// Whether agents report the hosts that stop responding.
    pub agents_suspect: bool,
    pub now: Instant,
    /// The committed expiries with their times.
    pub expiries: Vec<(Instant, Expiry)>,
    pub checks_started: usize,
    pub frozen: Vec<String>,
    running: Vec<(Instant, Check, CheckResult)>,
    steps: u64,
    random: u64,
}

impl Simulation {
    /// Creates healthy nodes, which are named by their index.
    pub fn new(count: usize, seed: u64) -> Self {
        let now = Instant::now();
        let host = |index: usize| Host {
            facts: NodeFacts {
                lease: LeaseEpoch { node: index.to_string(), epoch: 1, grace_seconds: 30, ..LeaseEpoch::default() },
                heard: None,
                host_checks: true,
                owns_addresses: false,
                announces_addresses: false,
                shares_host: false,
                is_local: index.is_multiple_of(3),
            },
            is_up: true,
            agent_runs: true,
            has_endpoints: true,
            endpoints_accept: true,
            drops_probes: false,
            blocks_echo: false,
            cut_from: None,
            is_cut_from_leader: false,
            lies: false,
            hangs: false,
            silent_since: None,
            connected_at: now,
            next_heartbeat: now,
            last_check: None,
        };
        let mut simulation = Self {
            hosts: (0..count).map(host).collect(),
            detector: Detector::new(now, KEEP),
            keep: KEEP,
            step: STEP,
            has_peers: true,
            is_cut_off: false,
            moves_addresses: false,
            loss: 0,
            max_delay: Duration::ZERO,
            agents_suspect: true,
            now,
            expiries: Vec::new(),
            checks_started: 0,
            frozen: Vec::new(),
            running: Vec::new(),
            steps: 0,
            random: seed,
        };
        simulation.run(STEP);
        simulation
    }

    /// Returns a number below `bound` (SplitMix64).
    pub fn random(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }

    pub fn outage(&self, index: usize) -> Option<NodeOutage> {
        self.hosts[index].facts.outage()
    }

    /// Returns whether a node could take part in the checks of the last seconds.
    pub fn was_observer(&self, index: usize) -> bool {
        let host = &self.hosts[index];
        host.facts.host_checks && self.is_connected(index) && host.connected_at + seconds(5.0) < self.now
    }

    fn reaches_leader(&self, index: usize) -> bool {
        let host = &self.hosts[index];
        host.is_up && (host.facts.shares_host || !(self.is_cut_off || host.is_cut_from_leader))
    }

    fn is_connected(&self, index: usize) -> bool {
        self.reaches_leader(index) && self.hosts[index].agent_runs && self.now >= self.hosts[index].connected_at
    }

    fn has_path(&self, from: usize, to: usize) -> bool {
        let is_cut = |one: usize, other| {
            self.hosts[one].cut_from == Some(other) || (self.is_cut_off && self.hosts[one].facts.shares_host)
        };
        !is_cut(from, to) && !is_cut(to, from)
    }

    /// Replaces the leader.
    pub fn elect(&mut self) {
        self.detector = Detector::new(self.now, self.keep);
        self.running.clear();
        self.hosts.iter_mut().for_each(|host| (host.facts.heard, host.last_check) = (None, None));
    }

    /// Stops the leader. It resumes with an evaluation, before it has read any heartbeat.
    pub fn pause(&mut self, duration: Duration) {
        self.now += duration;
        self.evaluate();
    }

    pub fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.step();
        }
    }

    /// Runs until a node has an outage, and returns how long that took. Panics after 200 s.
    pub fn run_until(&mut self, index: usize, outage: NodeOutage) -> Duration {
        let started = self.now;
        while self.outage(index) != Some(outage) {
            assert!(self.now - started < seconds(200.0), "node {index} is {:?}, not {outage:?}", self.outage(index));
            self.step();
        }
        self.now - started
    }

    fn step(&mut self) {
        (self.now, self.steps) = (self.now + self.step, self.steps + 1);
        let now = self.now;
        for index in 0..self.hosts.len() {
            // An agent whose network returns may be in its backoff, or in an attempt that times out.
            if self.hosts[index].is_up && !self.reaches_leader(index) {
                self.hosts[index].connected_at = now + Duration::from_millis(self.random(6_000));
            }
            let is_connected = self.is_connected(index);
            let host = &mut self.hosts[index];
            host.silent_since = (!host.is_up || host.blocks_echo).then(|| host.silent_since.unwrap_or(now));
            let is_new_owner = host.facts.owns_addresses && host.next_heartbeat > now + seconds(1.0);
            if is_connected && (is_new_owner || now >= host.next_heartbeat) {
                host.next_heartbeat = now + seconds(if host.facts.owns_addresses { 1.0 } else { 5.0 });
                host.facts.heard = Some(now);
                if host.facts.lease.expired {
                    (host.facts.lease.expired, host.facts.lease.epoch) = (false, self.steps);
                    host.facts.lease.may_return = false;
                    host.last_check = None;
                }
            }
        }
        self.evaluate();
    }

    fn evaluate(&mut self) {
        let now = self.now;
        let facts = self.hosts.iter().map(|host| NodeFacts {
            announces_addresses: host.facts.announces_addresses || host.facts.owns_addresses,
            ..host.facts.clone()
        });
        self.detector.observe(now, facts.collect(), self.has_peers);
        for (_, check, result) in self.running.extract_if(.., |(ends, ..)| *ends <= now) {
            self.detector.finish_check(&check.node, result);
        }
        self.raise_suspicions();
        let decision = self.detector.decide();
        self.frozen = decision.frozen;
        decision.expiries.into_iter().for_each(|expiry| self.commit(expiry));
        decision.checks.into_iter().for_each(|check| self.start(check));
        let suspicions = self.running.iter().filter(|(_, check, _)| check.purpose == Purpose::Suspicion).count();
        assert!(suspicions <= MAX_CHECKS && self.running.len() - suspicions <= MAX_CHECKS);
    }

    /// Each agent watches its successors up to the second that responds, and reports a silent one for 10 s, or for as
    /// long as it has no path to it. Beyond the first two it needs twice as long to notice.
    fn raise_suspicions(&mut self) {
        let (count, step_ms) = (self.hosts.len(), self.step.as_millis());
        for reporter in 0..count {
            let (mut responding, lies) = (0, self.hosts[reporter].lies);
            let reports = self.agents_suspect && self.is_connected(reporter);
            for offset in (1..count).take_while(|_| reports) {
                let suspect = (reporter + offset) % count;
                let (host, has_path) = (&self.hosts[suspect], self.has_path(reporter, suspect));
                let since = host.silent_since.filter(|_| !host.drops_probes);
                let delay_ms = if offset > 2 { 500 } else { 250 };
                let late_ms = since.and_then(|since| (self.now - since).as_millis().checked_sub(delay_ms));
                if lies || !has_path || late_ms.is_some_and(|late_ms| late_ms < 10_000 && late_ms % 500 < step_ms) {
                    self.detector.suspect(&reporter.to_string(), &suspect.to_string(), Duration::ZERO);
                }
                responding += usize::from(host.is_up && has_path);
                if responding == 2 && !lies {
                    break;
                }
            }
        }
    }

    fn commit(&mut self, expiry: Expiry) {
        let facts = &mut self.hosts[expiry.command.node.parse::<usize>().unwrap()].facts;
        let is_allowed = match (facts.outage(), expiry.command.outage()) {
            (None, _) => true,
            (Some(current), next) if current == next => facts.lease.may_return && !expiry.command.may_return,
            (Some(NodeOutage::AgentSilent), next) => next != NodeOutage::AgentSilent,
            (Some(current), next) => current != NodeOutage::Lost && next == NodeOutage::Lost,
        };
        assert!(is_allowed && expiry.command.observed_lease == facts.lease.epoch, "{facts:?}, {expiry:?}");
        (facts.lease.expired, facts.lease.outage, facts.announces_addresses) = (true, expiry.command.outage, false);
        facts.lease.may_return = expiry.command.may_return;
        if std::mem::take(&mut facts.owns_addresses) && self.moves_addresses {
            let first = self.random(self.hosts.len() as u64) as usize;
            let (before, after) = self.hosts.split_at_mut(first);
            let mut candidates = after.iter_mut().chain(before).map(|host| &mut host.facts);
            if let Some(next) = candidates.find(|facts| facts.host_checks && !facts.lease.expired) {
                next.owns_addresses = true;
            }
        }
        self.detector.finish_expiry(&expiry.command.node);
        self.expiries.push((self.now, expiry));
    }

    fn start(&mut self, check: Check) {
        let index: usize = check.node.parse().unwrap();
        let previous = self.hosts[index].last_check.replace(self.now);
        assert!(previous.is_none_or(|previous| self.now - previous >= MIN_CHECK_INTERVAL));
        assert!(self.running.iter().all(|(_, running, _)| running.node != check.node));
        assert!(self.hosts[index].facts.host_checks && check.observers.len() <= MAX_OBSERVERS);
        self.checks_started += 1;
        let has_endpoints = self.hosts[index].has_endpoints && check.purpose != Purpose::Owner;
        let (took, answer) = if has_endpoints { self.probe(&check, None) } else { Default::default() };
        let mut observations = vec![(Duration::ZERO, Observation::Quorum), (took, Observation::Leader(answer))];
        if self.is_connected(index) && !self.hosts[index].hangs {
            observations.push((self.delay(), Observation::Agent));
        }
        for name in &check.observers {
            let from: usize = name.parse().unwrap();
            let load = self.running.iter().filter(|(_, running, _)| running.observers.contains(name)).count();
            let (took, answer) =
                if load < MAX_CHECKS_PER_OBSERVER { self.probe(&check, Some(from)) } else { Default::default() };
            let (delay, observer) = (self.delay(), &self.hosts[from]);
            assert!(*name != check.node && observer.facts.host_checks);
            let lie = (Duration::ZERO, HostCheckAnswer { conclusive: true, ..HostCheckAnswer::default() });
            let (took, answer) = if observer.lies { lie } else { (took + delay, answer) };
            if self.is_connected(from) && !observer.hangs {
                observations.push((took, Observation::Node(name.clone(), answer)));
            }
        }
        observations.retain(|(took, _)| *took < check.deadline());
        observations.sort_by_key(|(took, _)| *took);
        let mut tally = Tally::new(check.clone(), has_endpoints);
        let early = observations.into_iter().find_map(|(took, observation)| Some((took, tally.record(observation)?)));
        let (took, result) = early.unwrap_or_else(|| (check.deadline(), tally.finish()));
        self.running.push((self.now + took, check, result));
    }

    fn delay(&mut self) -> Duration {
        Duration::from_millis(self.random(u64::try_from(self.max_delay.as_millis()).unwrap() + 1))
    }

    /// Returns how long an honest observer, or else the leader, takes, and its answer.
    fn probe(&mut self, check: &Check, from: Option<usize>) -> (Duration, HostCheckAnswer) {
        if check.purpose == Purpose::Owner {
            return Default::default();
        }
        let (first_response, conclusive) =
            ((0..5).find(|_| self.random(100) >= self.loss), self.random(100) >= self.loss);
        let to: usize = check.node.parse().unwrap();
        let (host, has_path) = (&self.hosts[to], from.map_or(self.reaches_leader(to), |from| self.has_path(from, to)));
        let responds = host.is_up && has_path && !host.drops_probes && (host.has_endpoints || !host.blocks_echo);
        let Some(round) = first_response.filter(|_| responds) else {
            return (check.window, HostCheckAnswer { conclusive, ..HostCheckAnswer::default() });
        };
        let endpoint_accepted = host.has_endpoints && host.endpoints_accept;
        (check.window * round / 5, HostCheckAnswer { host_responded: true, endpoint_accepted, conclusive: false })
    }
}
