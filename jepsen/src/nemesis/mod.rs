//! Fault injection: the kinds of fault, seeded schedules that can be saved and replayed, and installing and healing
//! faults.
//!
//! Invariant: every installed fault is healed. A fault that could not be installed counts as skipped, never as
//! survived.

pub mod clients;
pub mod disk;
pub(crate) mod hang;
pub mod hosts;
mod members;
pub(crate) mod moves;
pub(crate) mod mtu;
pub mod network;
mod power;
pub(crate) mod procedures;
pub mod process;
mod rules;

use crate::cluster::Cluster;
use crate::hosts::Host;
use crate::random::Random;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::nemesis::*;

/// A class of related faults. For a conclusive run, each class in the scenario must be injected often enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Class {
    /// Servers are killed, terminated or paused.
    Process,
    /// Partitions, packet loss and connection resets.
    Network,
    /// Clocks jump and drift.
    Clock,
    /// Disks are full.
    Disk,
    /// Unsynced data is lost, or syncs are slow or fail.
    Power,
    /// A member's files are corrupted or deleted.
    Corruption,
    /// An operator transfers leadership, drains or replaces a member, or rotates a CA.
    Members,
    /// Maintenance: rolling restarts, upgrades and backups.
    Operations,
    /// Misbehaving clients.
    Clients,
    /// Agents are killed, paused or disconnected, or their rules are altered.
    Agents,
}

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "the variants are named after the faults that they inject")]
pub enum Kind {
    KillLeader,
    KillFollower,
    KillMajority,
    KillAll,
    CrashAtPoint,
    TerminateLeader,
    TerminateFollower,
    PauseLeader,
    PauseFollower,
    PauseMajority,
    IsolateLeader,
    IsolateFollower,
    IsolateAll,
    Bridge,
    LeaderHearsNothing,
    LeaderIsNotHeard,
    FollowerHearsNothing,
    FollowerIsNotHeard,
    LossAtLeader,
    LossEverywhere,
    Flapping,
    Resets,
    ClientsCutFromLeader,
    ClockForward,
    ClockBack,
    ClockFast,
    ClockSlow,
    DiskFullAtLeader,
    DiskFullAtFollower,
    BitFlip,
    Truncation,
    Wipe,
    TransferLeader,
    DrainLeader,
    RollingRestart,
    Upgrade,
    Backup,
    ConnectionStorm,
    Garbage,
    SlowWatchers,
    KillAgent,
    PauseAgent,
    AgentsCutFromServers,
    RestartAgents,
    ReplaceMember,
    RotateAuthority,
    TamperRules,
    PowerCutAll,
    PowerCutMajority,
    PowerCutLeader,
    PowerCutBehindLeader,
    TornWrites,
    SlowSyncs,
    FailedSync,
}

impl Kind {
    /// Every kind.
    pub const ALL: [Self; 54] = [
        Self::KillLeader,
        Self::KillFollower,
        Self::KillMajority,
        Self::KillAll,
        Self::CrashAtPoint,
        Self::TerminateLeader,
        Self::TerminateFollower,
        Self::PauseLeader,
        Self::PauseFollower,
        Self::PauseMajority,
        Self::IsolateLeader,
        Self::IsolateFollower,
        Self::IsolateAll,
        Self::Bridge,
        Self::LeaderHearsNothing,
        Self::LeaderIsNotHeard,
        Self::FollowerHearsNothing,
        Self::FollowerIsNotHeard,
        Self::LossAtLeader,
        Self::LossEverywhere,
        Self::Flapping,
        Self::Resets,
        Self::ClientsCutFromLeader,
        Self::ClockForward,
        Self::ClockBack,
        Self::ClockFast,
        Self::ClockSlow,
        Self::DiskFullAtLeader,
        Self::DiskFullAtFollower,
        Self::BitFlip,
        Self::Truncation,
        Self::Wipe,
        Self::TransferLeader,
        Self::DrainLeader,
        Self::RollingRestart,
        Self::Upgrade,
        Self::Backup,
        Self::ConnectionStorm,
        Self::Garbage,
        Self::SlowWatchers,
        Self::KillAgent,
        Self::PauseAgent,
        Self::AgentsCutFromServers,
        Self::RestartAgents,
        Self::ReplaceMember,
        Self::RotateAuthority,
        Self::TamperRules,
        Self::PowerCutAll,
        Self::PowerCutMajority,
        Self::PowerCutLeader,
        Self::PowerCutBehindLeader,
        Self::TornWrites,
        Self::SlowSyncs,
        Self::FailedSync,
    ];

    /// Returns the class of this fault.
    #[must_use]
    pub fn class(self) -> Class {
        match self {
            Self::KillLeader
            | Self::KillFollower
            | Self::KillMajority
            | Self::KillAll
            | Self::CrashAtPoint
            | Self::TerminateLeader
            | Self::TerminateFollower
            | Self::PauseLeader
            | Self::PauseFollower
            | Self::PauseMajority => Class::Process,
            Self::IsolateLeader
            | Self::IsolateFollower
            | Self::IsolateAll
            | Self::Bridge
            | Self::LeaderHearsNothing
            | Self::LeaderIsNotHeard
            | Self::FollowerHearsNothing
            | Self::FollowerIsNotHeard
            | Self::LossAtLeader
            | Self::LossEverywhere
            | Self::Flapping
            | Self::Resets
            | Self::ClientsCutFromLeader => Class::Network,
            Self::ClockForward | Self::ClockBack | Self::ClockFast | Self::ClockSlow => Class::Clock,
            Self::DiskFullAtLeader | Self::DiskFullAtFollower => Class::Disk,
            Self::PowerCutAll
            | Self::PowerCutMajority
            | Self::PowerCutLeader
            | Self::PowerCutBehindLeader
            | Self::TornWrites
            | Self::SlowSyncs
            | Self::FailedSync => Class::Power,
            Self::BitFlip | Self::Truncation | Self::Wipe => Class::Corruption,
            Self::TransferLeader | Self::DrainLeader | Self::ReplaceMember | Self::RotateAuthority => Class::Members,
            Self::RollingRestart | Self::Upgrade | Self::Backup => Class::Operations,
            Self::ConnectionStorm | Self::Garbage | Self::SlowWatchers => Class::Clients,
            Self::KillAgent
            | Self::PauseAgent
            | Self::AgentsCutFromServers
            | Self::RestartAgents
            | Self::TamperRules => Class::Agents,
        }
    }

    /// Returns the kebab-case name used in schedules and reports.
    #[must_use]
    pub fn name(self) -> String {
        serde_json::to_value(self).ok().and_then(|name| Some(name.as_str()?.to_owned())).unwrap_or_default()
    }
}

/// A fault in a [`Schedule`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedFault {
    /// Delay in milliseconds after the previous fault in the same lane was healed.
    pub after_ms: u64,
    /// Duration in milliseconds.
    pub for_ms: u64,
    /// The kind of fault.
    pub kind: Kind,
    /// Seed for the fault's own choices, such as which follower or which byte to affect.
    pub seed: u64,
}

/// A list of lanes. Each lane runs its faults in sequence, and lanes run concurrently, so their faults overlap.
pub type Schedule = Vec<Vec<PlannedFault>>;

/// Generates a schedule that covers `seconds`. Faults that stop or damage members all go in the first lane, because two
/// of them at once would leave too few members to make progress.
#[must_use]
pub fn generate_schedule(kinds: &[Kind], seconds: u64, seed: u64) -> Schedule {
    let mut random = Random::new(seed);
    let can_overlap = |kind: &Kind| {
        let class =
            matches!(kind.class(), Class::Network | Class::Clock | Class::Clients | Class::Agents | Class::Members);
        class && *kind != Kind::ReplaceMember
    };
    let (second, first): (Vec<Kind>, Vec<Kind>) = kinds.iter().copied().partition(can_overlap);
    let lanes = [first, second].into_iter().filter(|lane| !lane.is_empty());
    lanes.map(|kinds| generate_lane(&kinds, seconds * 1000, random.fork())).collect()
}

fn generate_lane(kinds: &[Kind], total_ms: u64, mut random: Random) -> Vec<PlannedFault> {
    let (mut planned, mut elapsed_ms) = (Vec::new(), 0);
    let mut remaining: Vec<Kind> = Vec::new();
    while elapsed_ms < total_ms {
        // Use every kind once, in random order, before repeating any.
        if remaining.is_empty() {
            remaining = kinds.to_vec();
        }
        let index = usize::try_from(random.below(remaining.len() as u64)).unwrap_or(0);
        let kind = remaining.swap_remove(index);
        let (after_ms, for_ms) = (200 + random.below(900), 300 + random.below(2_200));
        elapsed_ms += after_ms + for_ms;
        planned.push(PlannedFault { after_ms, for_ms, kind, seed: random.next_u64() });
    }
    planned
}

/// Merges the lanes of a schedule into one, makes each fault outlast an election between distant servers, and leaves
/// time after it in which writes can succeed.
pub(crate) fn space_out(schedule: &Schedule) -> Schedule {
    let longest = schedule.iter().map(Vec::len).max().unwrap_or(0);
    let merged = (0..longest).flat_map(|index| schedule.iter().filter_map(move |lane| lane.get(index)));
    let spaced =
        merged.map(|fault| PlannedFault { after_ms: fault.after_ms + 3_000, for_ms: fault.for_ms + 2_000, ..*fault });
    vec![spaced.collect()]
}

/// The record of an injected or skipped fault.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FaultRecord {
    /// The kind of fault.
    pub kind: Kind,
    /// Start time, in seconds on the harness's clock.
    pub begun: f64,
    /// End time, in seconds on the harness's clock.
    pub ended: f64,
    /// Names of the affected hosts.
    pub hosts: Vec<String>,
    /// The reason why the fault could not be installed, if it was skipped.
    pub skipped: Option<String>,
}

/// The action that heals an installed fault.
pub enum HealAction {
    /// Nothing to do: the fault ends on its own.
    Nothing,
    /// Start the processes that were killed or terminated.
    Start(Vec<Host>),
    /// Resume the paused processes.
    Resume(Vec<Host>),
    /// Remove the packet filter rules.
    Network(network::NetworkFault),
    /// Free the space on a full disk, and start its server if it stopped.
    Room(Host),
    /// Reset the clock.
    Clock(Host),
    /// Delete a corrupted member's files and restart it.
    Wipe(Host),
    /// Undo the drain of a member, so that it can become the leader again.
    Undrain(Host),
    /// Clear the disk faults, and start the servers that stopped because of them.
    Disks(Vec<Host>),
}

/// A fault that is in effect.
pub struct InstalledFault {
    /// The affected hosts.
    pub hosts: Vec<Host>,
    /// The action that heals the fault.
    pub cure: HealAction,
}

/// Installs a fault.
///
/// # Errors
/// Fails if the fault cannot be installed now, for example because there is no leader.
pub async fn install(cluster: &Arc<Cluster>, planned: &PlannedFault) -> anyhow::Result<InstalledFault> {
    let mut random = Random::new(planned.seed);
    match planned.kind.class() {
        _ if planned.kind == Kind::ReplaceMember => members::replace(cluster, &mut random).await,
        Class::Process | Class::Operations | Class::Members | Class::Agents => {
            process::install(cluster, planned.kind, &mut random).await
        }
        Class::Network => network::install(cluster, planned.kind, &mut random).await,
        Class::Clock | Class::Disk | Class::Corruption => disk::install(cluster, planned.kind, &mut random).await,
        Class::Power => power::install(cluster, planned.kind, &mut random).await,
        Class::Clients => clients::install(cluster, planned.kind, planned.for_ms).await,
    }
}

/// Heals a fault.
///
/// # Errors
/// Fails if the fault cannot be undone.
pub async fn heal(cluster: &Arc<Cluster>, action: HealAction) -> anyhow::Result<()> {
    match action {
        HealAction::Nothing => Ok(()),
        HealAction::Start(hosts) => hosts.into_iter().try_for_each(|host| cluster.start(host)),
        HealAction::Resume(hosts) => {
            hosts.into_iter().for_each(|host| cluster.resume(host));
            Ok(())
        }
        HealAction::Network(rules) => rules.heal(cluster),
        HealAction::Room(host) => {
            disk::free_disk_space(cluster, host)?;
            // A server exits when a write fails on a full disk. Give it time to do so before restarting it.
            tokio::time::sleep(Duration::from_millis(300)).await;
            cluster.start(host)
        }
        // Without a rate, libfaketime would keep the previous one.
        HealAction::Clock(host) => disk::set_clock(cluster, host, "+0 x1"),
        HealAction::Wipe(host) => disk::wipe(cluster, host),
        HealAction::Disks(hosts) => power::heal(cluster, hosts).await,
        HealAction::Undrain(host) => process::run_cli(cluster, &["member", "drain", &host.name(), "--undo"]).await,
    }
}

/// Returns the leader, or an error if there is none.
pub(crate) async fn find_leader(cluster: &Cluster) -> anyhow::Result<Host> {
    cluster.leader().await.ok_or_else(|| anyhow::anyhow!("no leader"))
}

/// Returns a random server that is not the leader.
pub(crate) async fn pick_follower(cluster: &Cluster, random: &mut Random) -> anyhow::Result<Host> {
    let leader = cluster.leader().await;
    let others: Vec<Host> = cluster.server_hosts().filter(|host| Some(*host) != leader).collect();
    random.pick(&others).copied().ok_or_else(|| anyhow::anyhow!("no follower"))
}
