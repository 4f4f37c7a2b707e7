//! Seeded runs with up to three overlapping faults. What may and must happen follows from the faults alone.

use super::super::detector::Expiry;
use super::simulation::{GRACE, Simulation, seconds};
use fairlead_proto::internal::v1::NodeOutage::{AgentSilent, HostUnreachable, Lost};
use std::ops::Range;
use std::time::{Duration, Instant};

const KEEP: Duration = Duration::from_secs(15);
/// How long after a fault its effects may still be acted on: an agent needs up to 6 s to reconnect.
const AFTERMATH: Duration = Duration::from_secs(7);
/// The time from the last change until everything must have happened.
const SETTLING: Duration = Duration::from_secs(50);
const FOR_EVER: Duration = Duration::from_secs(10_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Death,
    /// A short one is a restart.
    StoppedAgent,
    BlockedEcho,
    /// Their packets to the next host in the ring and from the previous one are lost.
    OneWayCut,
    CutFromLeader,
    /// The only server loses its network. With several servers, another one is elected.
    LeaderCutOff,
    Pause,
}

#[derive(Debug)]
struct Fault {
    kind: Kind,
    hosts: Vec<usize>,
    /// Since the start of the run.
    time: Range<Duration>,
}

struct Run {
    seed: u64,
    cluster: Simulation,
    faults: Vec<Fault>,
    started: Instant,
}

fn pick<T: Copy>(cluster: &mut Simulation, choices: &[T]) -> T {
    choices[cluster.random(choices.len() as u64) as usize]
}

/// Returns `size` hosts that are adjacent in the ring, or up to as many random ones.
fn choose_hosts(cluster: &mut Simulation, size: usize) -> Vec<usize> {
    let count = cluster.hosts.len();
    let (first, is_adjacent) = (cluster.random(count as u64) as usize, cluster.random(2) == 0);
    let host = |offset| if is_adjacent { (first + offset) % count } else { cluster.random(count as u64) as usize };
    (0..size).map(host).collect()
}

fn choose_fault(cluster: &mut Simulation) -> Fault {
    use Kind::{BlockedEcho, CutFromLeader, Death, LeaderCutOff, OneWayCut, Pause, StoppedAgent};
    let kind = pick(cluster, &[Death, Death, StoppedAgent, BlockedEcho, OneWayCut, CutFromLeader, LeaderCutOff, Pause]);
    let count = cluster.hosts.len();
    let size = pick(cluster, &[1, 1, count.div_ceil(10), count / 2, count * 2 / 3]);
    let mut hosts = choose_hosts(cluster, size);
    // The leader's own host can neither die nor be cut off from it.
    hosts.retain(|host| !(cluster.hosts[*host].facts.shares_host && matches!(kind, Death | CutFromLeader)));
    let start = Duration::from_millis(cluster.random(15_000));
    let durations = [seconds(2.0), seconds(12.0), seconds(27.0), seconds(60.0), FOR_EVER, FOR_EVER];
    let duration = pick(cluster, &durations[..if matches!(kind, LeaderCutOff | Pause) { 4 } else { 6 }]);
    Fault { kind, hosts, time: start..start + duration }
}

impl Run {
    fn new(seed: u64) -> Self {
        let count = if seed.is_multiple_of(50) { 10 + seed / 50 * 9 % 91 } else { 2 + seed % 5 };
        let mut cluster = Simulation::new(count as usize, seed);
        (cluster.step, cluster.keep, cluster.loss) = (seconds(0.25), KEEP, 2);
        cluster.max_delay = seconds(pick(&mut cluster, &[0.0, 0.05, 0.3]));
        cluster.has_peers = cluster.random(2) == 0;
        cluster.hosts[0].facts.shares_host = cluster.random(3) == 0;
        for index in 0..cluster.hosts.len() {
            cluster.hosts[index].has_endpoints = cluster.random(4) > 0;
            cluster.hosts[index].facts.host_checks = cluster.random(10) > 0;
        }
        let owner = cluster.random(count) as usize;
        cluster.hosts[owner].facts.owns_addresses = cluster.hosts[owner].facts.host_checks;
        cluster.moves_addresses = true;
        cluster.elect();
        let faults = (0..=cluster.random(3)).map(|_| choose_fault(&mut cluster)).collect();
        Self { seed, started: cluster.now, cluster, faults }
    }

    fn elapsed(&self) -> Duration {
        self.cluster.now - self.started
    }

    /// Returns whether a host has had a fault of one of `kinds` within the last `period`.
    fn had(&self, host: usize, kinds: &[Kind], period: Duration) -> bool {
        let now = self.elapsed();
        let mut recent = self.faults.iter().filter(|fault| fault.time.start <= now && now < fault.time.end + period);
        recent.any(|fault| {
            kinds.contains(&fault.kind) && (fault.kind == Kind::LeaderCutOff || fault.hosts.contains(&host))
        })
    }

    fn inject(&mut self) {
        let count = self.cluster.hosts.len();
        for index in 0..count {
            let kinds = [Kind::Death, Kind::StoppedAgent, Kind::BlockedEcho, Kind::OneWayCut, Kind::CutFromLeader];
            let [is_dead, is_stopped, blocks_echo, is_cut, is_cut_from_leader] =
                kinds.map(|kind| self.had(index, &[kind], Duration::ZERO));
            let host = &mut self.cluster.hosts[index];
            (host.is_up, host.agent_runs, host.blocks_echo) = (!is_dead, !is_stopped, blocks_echo);
            host.cut_from = is_cut.then_some((index + count - 1) % count);
            host.is_cut_from_leader = is_cut_from_leader;
        }
        self.cluster.is_cut_off = !self.cluster.has_peers && self.had(0, &[Kind::LeaderCutOff], Duration::ZERO);
    }

    fn run(&mut self) {
        let changes = self.faults.iter().flat_map(|fault| [fault.time.start, fault.time.end]);
        let mut changes: Vec<Duration> = changes.filter(|time| *time < FOR_EVER).collect();
        changes.sort_unstable();
        let (mut last_change, mut checked) = (Duration::ZERO, 0);
        while !changes.is_empty() || self.elapsed() < last_change + SETTLING {
            if changes.first().is_some_and(|time| *time <= self.elapsed()) {
                let time = changes.remove(0);
                self.inject();
                match self.faults.iter().find(|fault| fault.time.start == time).map(|fault| fault.kind) {
                    Some(Kind::LeaderCutOff) if self.cluster.has_peers => self.cluster.elect(),
                    Some(Kind::Pause) => {
                        let pause = seconds(pick(&mut self.cluster, &[0.5, 2.0, 8.0]));
                        self.cluster.pause(pause);
                        // The simulated hosts stand still too, so their faults last longer.
                        self.started += pause;
                    }
                    _ => {}
                }
                last_change = self.elapsed();
            } else {
                self.cluster.run(self.cluster.step);
            }
            for (_, expiry) in &self.cluster.expiries[checked..] {
                assert!(self.is_justified(expiry), "{}: {expiry:?}", self.describe());
            }
            checked = self.cluster.expiries.len();
        }
    }

    fn is_justified(&self, expiry: &Expiry) -> bool {
        let index: usize = expiry.command.node.parse().unwrap();
        let (host, had) = (&self.cluster.hosts[index], |kinds: &[Kind]| self.had(index, kinds, AFTERMATH));
        let outage = expiry.command.outage();
        if had(&[Kind::Death]) {
            return outage != Lost || expiry.silence > GRACE;
        }
        // An agent on the leader's host is cut off with it, and rightly finds the other hosts unreachable.
        let shares_cut = !self.cluster.has_peers && self.cluster.hosts[0].facts.shares_host;
        if outage != Lost && index != 0 && shares_cut && had(&[Kind::LeaderCutOff]) {
            return true;
        }
        // In these cases no probe that the cluster can send distinguishes the host from a dead one.
        let count = self.cluster.hosts.len();
        let able = (0..count).filter(|other| *other != index && self.cluster.was_observer(*other)).count();
        let has_cuts = (0..count).any(|host| self.had(host, &[Kind::OneWayCut], AFTERMATH));
        let is_hidden = !host.has_endpoints || had(&[Kind::CutFromLeader]);
        let looks_dead =
            (had(&[Kind::BlockedEcho]) && !host.has_endpoints) || (has_cuts && able <= 2) || (able == 0 && is_hidden);
        if !had(&[Kind::StoppedAgent, Kind::CutFromLeader]) {
            // Its agent is still reconnecting, so it cannot refute what other agents have observed.
            let is_observed = looks_dead && !expiry.command.witnesses.is_empty();
            let has_own_fault = has_cuts || had(&[Kind::BlockedEcho]);
            return outage != Lost && is_observed && has_own_fault && had(&[Kind::LeaderCutOff]);
        }
        // A host that was found unreachable is not checked again. Only its agent can bring it back.
        let was_unreachable = self.cluster.expiries.iter().any(|(_, earlier)| {
            let (earlier, this) = (&earlier.command, &expiry.command);
            (&earlier.node, earlier.observed_lease, earlier.outage())
                == (&this.node, this.observed_lease, HostUnreachable)
        });
        match outage {
            AgentSilent => true,
            HostUnreachable => looks_dead,
            _ => {
                expiry.silence
                    > if looks_dead || was_unreachable || !host.facts.host_checks { GRACE } else { GRACE + KEEP }
            }
        }
    }

    fn check_result(&self) {
        let (cluster, count) = (&self.cluster, self.cluster.hosts.len());
        let has = |host, kinds: &[Kind]| self.had(host, kinds, Duration::ZERO);
        let (silent, heard): (Vec<usize>, Vec<usize>) =
            (0..count).partition(|host| has(*host, &[Kind::Death, Kind::StoppedAgent, Kind::CutFromLeader]));
        assert!(heard.iter().all(|host| cluster.outage(*host).is_none()), "{}", self.describe());
        let is_mass_failure = count >= 3 && silent.len() * 100 > count * 55;
        let has_contact = cluster.has_peers || heard.iter().any(|host| !cluster.hosts[*host].facts.shares_host);
        let has_observer = heard.iter().any(|host| cluster.hosts[*host].facts.host_checks);
        for index in (0..count).filter(|host| has(*host, &[Kind::Death])) {
            let (host, outage) = (&cluster.hosts[index], cluster.outage(index));
            assert!(is_mass_failure || !has_contact || outage == Some(Lost), "{index} stays: {}", self.describe());
            let is_removed = matches!(outage, Some(HostUnreachable | Lost));
            let is_observed = has_observer && host.facts.host_checks && silent.len() == 1;
            assert!(is_removed || !is_observed, "{index} keeps its endpoints: {}", self.describe());
            assert!(!(has_observer && host.facts.owns_addresses), "{index} keeps its address: {}", self.describe());
        }
    }

    fn describe(&self) -> String {
        let Self { seed, cluster, faults, .. } = self;
        let hosts = cluster
            .hosts
            .iter()
            .take(6)
            .map(|host| (host.facts.outage(), host.facts.host_checks, host.facts.shares_host, host.has_endpoints));
        let (hosts, elapsed, has_peers) = (hosts.collect::<Vec<_>>(), self.elapsed(), cluster.has_peers);
        format!("seed {seed} at {elapsed:?}, peers {has_peers}, {faults:?}, (outage, checks, shares, TCP) {hosts:?}")
    }
}

#[test]
fn only_faulty_nodes_expire_and_dead_ones_leave() {
    for seed in 0..2_000 {
        let mut run = Run::new(seed);
        run.run();
        run.check_result();
    }
}

#[test]
fn a_tenth_of_the_hosts_leaves_within_two_seconds() {
    for seed in 0..200 {
        let mut cluster = Simulation::new(100, seed);
        (cluster.loss, cluster.max_delay) = (1, seconds(0.05));
        let dead = choose_hosts(&mut cluster, 10);
        dead.iter().for_each(|host| cluster.hosts[*host].is_up = false);
        // The rest is for the commit and its way to the nodes.
        cluster.run(seconds(1.6));
        for index in 0..100 {
            assert_eq!(cluster.outage(index), dead.contains(&index).then_some(HostUnreachable), "seed {seed}");
        }
    }
}
