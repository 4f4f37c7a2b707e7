//! Faults in a simulation: server and agent crashes, symmetric and one-way partitions, and high latency.

use crate::hosts::Host;
use crate::random::Random;
use std::time::Duration;
use turmoil::Sim;

/// Maximum message latency without faults, in milliseconds.
pub const NORMAL_LATENCY_MS: u64 = 20;
/// Maximum number of faults in effect at once.
const MAX_CONCURRENT_FAULTS: usize = 2;

/// A simulated fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Crash(Host),
    Partition(Host, Host),
    OneWayPartition(Host, Host),
    HighLatency(u64),
}

/// Injects and heals the faults of one run.
pub struct FaultInjector {
    random: Random,
    servers: Vec<Host>,
    agents: Vec<Host>,
    next_fault_at: Duration,
    installed: Vec<(Duration, Fault)>,
    /// Number of faults injected so far.
    pub count: u32,
}

impl FaultInjector {
    /// Creates an injector for the given numbers of servers and agents.
    pub fn new(random: Random, servers: u8, agents: u8) -> Self {
        let servers = (1..=servers).map(Host::Server).collect();
        let agents = (1..=agents).map(Host::Agent).collect();
        Self { random, servers, agents, next_fault_at: Duration::ZERO, installed: Vec::new(), count: 0 }
    }

    fn random_duration(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_millis(from + self.random.below(to - from))
    }

    /// Heals expired faults, and injects a new one when it is due.
    pub fn step(&mut self, sim: &mut Sim<'_>) {
        let now = sim.elapsed();
        let (expired, active): (Vec<_>, Vec<_>) = self.installed.iter().partition(|(until, _)| *until <= now);
        self.installed = active;
        expired.into_iter().for_each(|(_, fault)| heal(sim, fault));
        if now < self.next_fault_at || self.installed.len() >= MAX_CONCURRENT_FAULTS {
            return;
        }
        self.next_fault_at = now + self.random_duration(100, 1_500);
        let Some(fault) = self.choose() else { return };
        // Skip a second fault on the same target, because healing one would heal both.
        if self.installed.iter().any(|(_, other)| fault.conflicts_with(*other)) {
            return;
        }
        let until = now + self.random_duration(50, 4_000);
        install(sim, fault);
        self.installed.push((until, fault));
        self.count += 1;
    }

    fn choose(&mut self) -> Option<Fault> {
        let first = self.random.choose(&self.servers)?;
        let others: Vec<Host> = self.servers.iter().copied().filter(|host| *host != first).collect();
        let other = self.random.choose(&others)?;
        Some(match self.random.below(10) {
            0..4 => Fault::Crash(first),
            4..6 => Fault::Partition(first, other),
            6..8 => Fault::OneWayPartition(first, other),
            8 => Fault::Crash(self.random.choose(&self.agents)?),
            _ => Fault::HighLatency(60 + self.random.below(200)),
        })
    }

    /// Heals all active faults.
    pub fn heal_all(&mut self, sim: &mut Sim<'_>) {
        self.installed.drain(..).for_each(|(_, fault)| heal(sim, fault));
    }
}

impl Fault {
    /// Returns whether both faults affect the same host, link or setting.
    fn conflicts_with(self, other: Self) -> bool {
        match (self, other) {
            (Self::Crash(first), Self::Crash(other)) => first == other,
            (Self::HighLatency(_), Self::HighLatency(_)) => true,
            (
                Self::Partition(a, b) | Self::OneWayPartition(a, b),
                Self::Partition(c, d) | Self::OneWayPartition(c, d),
            ) => (a, b) == (c, d) || (a, b) == (d, c),
            _ => false,
        }
    }
}

fn install(sim: &mut Sim<'_>, fault: Fault) {
    match fault {
        Fault::Crash(host) => sim.crash(host.address()),
        Fault::Partition(first, other) => sim.partition(first.address(), other.address()),
        Fault::OneWayPartition(from, to) => sim.partition_oneway(from.address(), to.address()),
        Fault::HighLatency(max_latency_ms) => sim.set_max_message_latency(Duration::from_millis(max_latency_ms)),
    }
}

fn heal(sim: &mut Sim<'_>, fault: Fault) {
    match fault {
        Fault::Crash(host) => sim.bounce(host.address()),
        Fault::Partition(first, other) => sim.repair(first.address(), other.address()),
        Fault::OneWayPartition(from, to) => sim.repair_oneway(from.address(), to.address()),
        Fault::HighLatency(_) => sim.set_max_message_latency(Duration::from_millis(NORMAL_LATENCY_MS)),
    }
}
