//! Faults in a simulation: server and agent crashes, symmetric and one-way partitions, and high latency.

use crate::hosts::Host;
use crate::random::Random;
use std::time::Duration;
use turmoil::Sim;

/// Maximum message latency without faults, in milliseconds.
pub const LATENCY: u64 = 20;
/// Maximum number of faults in effect at once.
const MOST: usize = 2;

/// A simulated fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Crash(Host),
    Cut(Host, Host),
    OneWay(Host, Host),
    Slow(u64),
}

/// Injects and heals the faults of one run.
pub struct Faults {
    random: Random,
    servers: Vec<Host>,
    agents: Vec<Host>,
    next: Duration,
    installed: Vec<(Duration, Fault)>,
    /// Number of faults injected so far.
    pub count: u32,
}

impl Faults {
    /// Creates an injector for the given numbers of servers and agents.
    pub fn new(random: Random, (servers, agents): (u8, u8)) -> Self {
        let servers = (1..=servers).map(Host::Server).collect();
        let agents = (1..=agents).map(Host::Agent).collect();
        Self { random, servers, agents, next: Duration::ZERO, installed: Vec::new(), count: 0 }
    }

    fn milliseconds(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_millis(from + self.random.below(to - from))
    }

    /// Heals expired faults, and injects a new one when it is due.
    pub fn act(&mut self, sim: &mut Sim<'_>) {
        let now = sim.elapsed();
        let (over, left): (Vec<_>, Vec<_>) = self.installed.iter().partition(|(until, _)| *until <= now);
        self.installed = left;
        over.into_iter().for_each(|(_, fault)| heal(sim, fault));
        if now < self.next || self.installed.len() >= MOST {
            return;
        }
        self.next = now + self.milliseconds(100, 1_500);
        let Some(fault) = self.choose() else { return };
        // Skip a second fault on the same target, because healing one would heal both.
        if self.installed.iter().any(|(_, other)| fault.meets(*other)) {
            return;
        }
        let until = now + self.milliseconds(50, 4_000);
        install(sim, fault);
        self.installed.push((until, fault));
        self.count += 1;
    }

    fn choose(&mut self) -> Option<Fault> {
        let one = self.random.choose(&self.servers)?;
        let others: Vec<Host> = self.servers.iter().copied().filter(|host| *host != one).collect();
        let other = self.random.choose(&others)?;
        Some(match self.random.below(10) {
            0..4 => Fault::Crash(one),
            4..6 => Fault::Cut(one, other),
            6..8 => Fault::OneWay(one, other),
            8 => Fault::Crash(self.random.choose(&self.agents)?),
            _ => Fault::Slow(60 + self.random.below(200)),
        })
    }

    /// Heals all active faults.
    pub fn end(&mut self, sim: &mut Sim<'_>) {
        self.installed.drain(..).for_each(|(_, fault)| heal(sim, fault));
    }
}

impl Fault {
    /// Returns whether both faults affect the same host, link or setting.
    fn meets(self, other: Self) -> bool {
        match (self, other) {
            (Self::Crash(one), Self::Crash(other)) => one == other,
            (Self::Slow(_), Self::Slow(_)) => true,
            (Self::Cut(a, b) | Self::OneWay(a, b), Self::Cut(c, d) | Self::OneWay(c, d)) => {
                (a, b) == (c, d) || (a, b) == (d, c)
            }
            _ => false,
        }
    }
}

fn install(sim: &mut Sim<'_>, fault: Fault) {
    match fault {
        Fault::Crash(host) => sim.crash(host.address()),
        Fault::Cut(one, other) => sim.partition(one.address(), other.address()),
        Fault::OneWay(from, to) => sim.partition_oneway(from.address(), to.address()),
        Fault::Slow(most) => sim.set_max_message_latency(Duration::from_millis(most)),
    }
}

fn heal(sim: &mut Sim<'_>, fault: Fault) {
    match fault {
        Fault::Crash(host) => sim.bounce(host.address()),
        Fault::Cut(one, other) => sim.repair(one.address(), other.address()),
        Fault::OneWay(from, to) => sim.repair_oneway(from.address(), to.address()),
        Fault::Slow(_) => sim.set_max_message_latency(Duration::from_millis(LATENCY)),
    }
}
