//! Scenarios: named sets of faults, with the cluster size and features that they need.

use crate::detection::Detection;
use crate::nemesis::Kind;
use crate::nemesis::hosts::HostFault;
use crate::nemesis::{PlannedFault, Schedule};
use std::path::PathBuf;
use std::time::Duration;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::scenario::*;

/// The faults and the cluster setup of a run.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// The name used on the command line and in reports.
    pub name: &'static str,
    /// A one-line description.
    pub about: &'static str,
    /// The kinds of fault to inject.
    pub faults: &'static [Kind],
    /// Number of servers.
    pub servers: u8,
    /// Whether servers run under libfaketime, so that their clocks can be changed.
    pub clocks: bool,
    /// Whether servers use disks that can simulate power loss.
    pub disks: bool,
}

/// The scenarios of release 0.1.0. The length is part of its API; [`all`] also returns the later ones.
pub const ALL: [Scenario; 17] = [
    Scenario {
        name: "kill",
        about: "the leader, a follower, a majority or all servers are killed and restarted",
        faults: &[Kind::KillLeader, Kind::KillFollower, Kind::KillMajority, Kind::KillAll],
        servers: 3,
        clocks: false,
        disks: false,
    },
    Scenario {
        name: "crash",
        about: "servers crash between storage steps during leadership transfers (needs a build with debug assertions)",
        faults: &[Kind::CrashAtPoint, Kind::TransferLeader],
        servers: 3,
        clocks: false,
        disks: false,
    },
    Scenario {
        name: "pause",
        about: "the leader, a follower or a majority is suspended and resumed",
        faults: &[Kind::PauseLeader, Kind::PauseFollower, Kind::PauseMajority],
        servers: 3,
        clocks: false,
        disks: false,
    },
    Scenario {
        name: "partition",
        about: "isolated servers, bridge partitions and flapping links",
        faults: &[Kind::IsolateLeader, Kind::IsolateFollower, Kind::IsolateAll, Kind::Bridge, Kind::Flapping],
        servers: 3,
        clocks: false,
        disks: false,
    },
    Scenario {
        name: "one-way",
        about: "asymmetric partitions, and clients cut off from the leader",
        faults: &[
            Kind::LeaderHearsNothing,
            Kind::LeaderIsNotHeard,
            Kind::FollowerHearsNothing,
            Kind::FollowerIsNotHeard,
            Kind::ClientsCutFromLeader,
        ],
        servers: 3,
        clocks: false,
        disks: false,
    },
    Scenario {
        name: "loss",
        about: "packet loss and connection resets, with killed and paused servers",
        faults: &[Kind::LossAtLeader, Kind::LossEverywhere, Kind::Resets, Kind::KillLeader, Kind::PauseFollower],
        servers: 3,
        clocks: false,
        disks: false,
    },
    Scenario {
        name: "clock",
        about: "wall clocks jump and drift while leaders are killed",
        faults: &[Kind::ClockForward, Kind::ClockBack, Kind::ClockFast, Kind::ClockSlow, Kind::KillLeader],
        servers: 3,
        clocks: true,
        disks: false,
    },
    Scenario {
        name: "disk",
        about: "full disks, bit flips, truncated files and wiped data directories",
        faults: &[
            Kind::DiskFullAtLeader,
            Kind::DiskFullAtFollower,
            Kind::BitFlip,
            Kind::Truncation,
            Kind::Wipe,
            Kind::IsolateFollower,
        ],
        servers: 3,
        clocks: false,
        disks: false,
    },
    Scenario {
        name: "power",
        about: "power loss with dropped or torn writes, slow syncs and failed syncs",
        faults: &[
            Kind::PowerCutAll,
            Kind::PowerCutMajority,
            Kind::PowerCutLeader,
            Kind::TornWrites,
            Kind::SlowSyncs,
            Kind::FailedSync,
            Kind::IsolateFollower,
        ],
        servers: 3,
        clocks: false,
        disks: true,
    },
    Scenario {
        name: "behind",
        about: "cluster-wide power loss while the leader's disk lags behind the followers'",
        faults: &[Kind::PowerCutBehindLeader],
        servers: 3,
        clocks: false,
        disks: true,
    },
    Scenario {
        name: "members",
        about: "leadership transfers, member drains, graceful stops, rolling restarts and backups",
        faults: &[
            Kind::TransferLeader,
            Kind::DrainLeader,
            Kind::RollingRestart,
            Kind::Backup,
            Kind::TerminateLeader,
            Kind::TerminateFollower,
        ],
        servers: 3,
        clocks: false,
        disks: false,
    },
    Scenario {
        name: "upgrade",
        about: "rolling upgrade of servers and agents with leader kills and partitions (needs --earlier)",
        faults: &[Kind::Upgrade, Kind::KillLeader, Kind::TransferLeader, Kind::IsolateFollower],
        servers: 3,
        clocks: false,
        disks: false,
    },
    Scenario {
        name: "replace",
        about: "member replacement and CA rotation with kills and partitions, over TLS",
        faults: &[
            Kind::ReplaceMember,
            Kind::RotateAuthority,
            Kind::TransferLeader,
            Kind::KillFollower,
            Kind::RestartAgents,
            Kind::IsolateFollower,
        ],
        servers: 3,
        clocks: false,
        disks: false,
    },
    Scenario {
        name: "clients",
        about: "connection floods, malformed input and slow watchers during leader changes",
        faults: &[Kind::ConnectionStorm, Kind::Garbage, Kind::SlowWatchers, Kind::TerminateLeader, Kind::KillFollower],
        servers: 3,
        clocks: false,
        disks: false,
    },
    Scenario {
        name: "agents",
        about: "agents are killed, paused and disconnected, their rules are altered, and servers are killed",
        faults: &[
            Kind::KillAgent,
            Kind::PauseAgent,
            Kind::AgentsCutFromServers,
            Kind::RestartAgents,
            Kind::TamperRules,
            Kind::KillLeader,
            Kind::KillAll,
        ],
        servers: 3,
        clocks: false,
        disks: false,
    },
    Scenario {
        name: "five",
        about: "five servers with kills, pauses, partitions and packet loss",
        faults: &[
            Kind::KillLeader,
            Kind::KillMajority,
            Kind::PauseMajority,
            Kind::IsolateLeader,
            Kind::Bridge,
            Kind::LossEverywhere,
        ],
        servers: 5,
        clocks: false,
        disks: false,
    },
    Scenario { name: "all", about: "every kind of fault", faults: &Kind::ALL, servers: 3, clocks: true, disks: true },
];

/// The scenarios for pod ranges, address pools and failover.
const FAILOVER: [Scenario; 4] = [
    Scenario {
        name: "ranges",
        about: "nodes come and go and compete for a few pod ranges during kills, pauses and partitions",
        faults: &[Kind::KillLeader, Kind::KillAll, Kind::PauseLeader, Kind::IsolateLeader, Kind::LeaderIsNotHeard],
        servers: 3,
        clocks: false,
        disks: false,
    },
    Scenario {
        name: "pools",
        about: "LoadBalancer Services compete for a small address pool during kills, pauses and partitions",
        faults: &[
            Kind::KillLeader,
            Kind::KillAll,
            Kind::PauseLeader,
            Kind::IsolateLeader,
            Kind::LeaderIsNotHeard,
            Kind::TransferLeader,
        ],
        servers: 3,
        clocks: false,
        disks: false,
    },
    Scenario {
        name: "owners",
        about: "the owners of addresses are cut off and return while servers are killed and partitioned",
        faults: &[Kind::KillLeader, Kind::KillFollower, Kind::IsolateLeader, Kind::TransferLeader],
        servers: 3,
        clocks: false,
        disks: false,
    },
    Scenario {
        name: "silence",
        about: "live hosts suffer packet loss and stopped agents while servers are killed and paused",
        faults: &[Kind::KillLeader, Kind::PauseLeader, Kind::PauseFollower, Kind::LossEverywhere, Kind::TransferLeader],
        servers: 3,
        clocks: false,
        disks: false,
    },
];

/// The scenarios in which servers are far apart, have poor links or change their addresses.
const TOPOLOGY: [Scenario; 4] = [
    Scenario {
        name: "mtu",
        about: "after leadership transfers, a server's link drops large packets in one or both directions, over TLS",
        // The drops have their own sequence.
        faults: &[Kind::TransferLeader],
        servers: 3,
        clocks: false,
        disks: false,
    },
    Scenario {
        name: "bandwidth",
        about: "bursts of large writes among small ones, while the servers' links carry 1 to 20 Mbit/s",
        // The limits have their own sequence.
        faults: &[],
        servers: 3,
        clocks: false,
        disks: false,
    },
    Scenario {
        name: "distance",
        about: "a 200 ms round trip between servers and slow disks throughout, with leader kills and partitions",
        faults: &[Kind::KillLeader, Kind::IsolateLeader, Kind::IsolateFollower],
        servers: 3,
        clocks: false,
        disks: true,
    },
    Scenario {
        name: "moves",
        about: "servers are killed or stopped and return with another peer address, during partitions",
        faults: &[Kind::KillLeader, Kind::KillFollower, Kind::TerminateLeader, Kind::IsolateFollower],
        servers: 3,
        clocks: false,
        disks: false,
    },
];

/// The scenarios for sick hardware and for the life of a cluster.
const OPERATIONS: [Scenario; 2] = [
    Scenario {
        name: "hang",
        about: "a server's disk hangs, during leadership transfers and partitions",
        faults: &[Kind::SlowSyncs, Kind::TransferLeader, Kind::IsolateFollower],
        servers: 3,
        clocks: false,
        disks: true,
    },
    Scenario {
        name: "procedures",
        about: "a random sequence of operator procedures, including restores and recoveries, with some nodes offline",
        // These select TLS and the earlier binary. The procedures have their own sequence.
        faults: &[Kind::RotateAuthority, Kind::Upgrade],
        servers: 4,
        clocks: false,
        disks: false,
    },
];

/// Conditions that last for a whole run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Distance {
    /// The round-trip time between any two servers.
    pub(crate) round_trip: Duration,
    /// The duration of each sync of a server's disk.
    pub(crate) sync_delay: Duration,
}

/// Returns every scenario.
pub fn all() -> impl Iterator<Item = &'static Scenario> {
    let lists: [&'static [Scenario]; 4] = [&ALL, &FAILOVER, &TOPOLOGY, &OPERATIONS];
    lists.into_iter().flatten()
}

impl Scenario {
    /// Returns whether the address pool workload runs.
    #[must_use]
    pub fn has_pool_workload(&self) -> bool {
        self.name == "pools" || self.has_upgrades()
    }

    /// Returns whether the large Service workload runs. It needs the agents' hosts to be reachable.
    pub(crate) fn has_large_service(&self) -> bool {
        self.host_faults().is_none()
    }

    /// Returns the latency of the network and the disks, if the scenario adds any.
    pub(crate) fn distance(&self) -> Option<Distance> {
        let (round_trip, sync_delay) = (Duration::from_millis(200), Duration::from_millis(100));
        (self.name == "distance").then_some(Distance { round_trip, sync_delay })
    }

    /// Returns whether each server that a fault stops returns with another peer address.
    pub(crate) fn moves_servers(&self) -> bool {
        self.name == "moves"
    }

    /// Returns whether a server's link drops large packets.
    pub(crate) fn drops_large_packets(&self) -> bool {
        self.name == "mtu"
    }

    /// Returns whether disks hang.
    pub(crate) fn hangs_disks(&self) -> bool {
        matches!(self.name, "hang" | "all")
    }

    /// Returns whether `fault` is injected as a hang. [`Kind`] is released and cannot grow, so hangs take the place of
    /// slow syncs: of all in `hang`, and of half of them in `all`.
    pub(crate) fn is_hang(&self, fault: &PlannedFault) -> bool {
        self.hangs_disks() && fault.kind == Kind::SlowSyncs && (self.name == "hang" || fault.seed.is_multiple_of(2))
    }

    /// Returns whether operator procedures replace the fault schedule and the usual workloads.
    pub(crate) fn runs_procedures(&self) -> bool {
        self.name == "procedures"
    }

    /// Returns the faults that the failover workload injects on the agents' hosts, if it runs. It replaces the
    /// connection, operator and node failure workloads, which need those hosts to be reachable.
    #[must_use]
    pub fn host_faults(&self) -> Option<&'static [HostFault]> {
        match self.name {
            "owners" => Some(&HostFault::CUTS),
            "silence" => Some(&HostFault::SURVIVABLE),
            _ => None,
        }
    }

    /// Returns how failed nodes are detected. `members` runs without host checks, which could hide that a new leader
    /// gives the nodes no fresh grace period.
    pub(crate) fn detection(&self) -> Detection {
        Detection { equal_leases: self.host_faults().is_some(), lease_only: self.name == "members" }
    }

    /// Returns whether the scenario includes upgrades.
    #[must_use]
    pub fn has_upgrades(&self) -> bool {
        self.faults.contains(&Kind::Upgrade)
    }

    /// Returns whether servers, agents and clients use TLS. Never true together with clock faults, because a
    /// certificate issued by a clock that is an hour ahead is not valid yet.
    #[must_use]
    pub fn uses_tls(&self) -> bool {
        (self.faults.contains(&Kind::RotateAuthority) || self.drops_large_packets()) && !self.clocks
    }
}

/// Looks up a scenario by name.
#[must_use]
pub fn find_scenario(name: &str) -> Option<&'static Scenario> {
    all().find(|scenario| scenario.name == name)
}

/// The parameters of a run.
pub struct Plan {
    /// The scenario, which selects the faults.
    pub scenario: Scenario,
    /// Length of the fault phase in seconds.
    pub seconds: u64,
    /// Seed for all random choices.
    pub seed: u64,
    /// The binary under test.
    pub program: PathBuf,
    /// An older binary that the hosts start with if the scenario includes upgrades.
    pub earlier: Option<PathBuf>,
    /// A kubectl binary to run as an additional client.
    pub kubectl: Option<PathBuf>,
    /// The directory in which the run's own directory is created.
    pub store: PathBuf,
    /// A fault schedule to replay. If `None`, one is generated from the seed.
    pub schedule: Option<Schedule>,
    /// Extra environment variables for servers and agents, used to enable a mutant.
    pub environment: Vec<(String, String)>,
}
