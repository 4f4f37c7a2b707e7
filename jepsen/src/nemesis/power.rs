//! Power and sync faults: power cuts that drop or tear unsynced writes, and syncs that are slow or fail.

use super::{HealAction, InstalledFault, Kind, find_leader, pick_follower};
use crate::cluster::Cluster;
use crate::hosts::Host;
use crate::random::Random;
use anyhow::{bail, ensure};
use std::sync::Arc;
use std::time::Duration;

/// Time for a server to exit after a disk failure. It may still be shutting down when the disk is healed.
const EXIT_DELAY: Duration = Duration::from_secs(1);

/// The disk command that delays each sync by 150 ms.
const SLOW_SYNCS: &str = "sync-delay 150";
/// Time for followers to persist entries that the leader's slow disk has not persisted yet.
const LEADER_LAG_WINDOW: Duration = Duration::from_millis(400);

/// Time limit for electing a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Installs a power or sync fault.
pub(super) async fn install(cluster: &Arc<Cluster>, kind: Kind, random: &mut Random) -> anyhow::Result<InstalledFault> {
    let servers: Vec<Host> = cluster.server_hosts().collect();
    match kind {
        Kind::PowerCutAll => cut_power(cluster, servers, "lose"),
        Kind::PowerCutMajority => {
            let mut majority = servers;
            let spared = majority.len() / 2;
            for _ in 0..spared {
                majority.swap_remove(random.index(majority.len()));
            }
            cut_power(cluster, majority, "lose")
        }
        Kind::PowerCutLeader => cut_power(cluster, vec![find_leader(cluster).await?], "lose"),
        Kind::PowerCutBehindLeader => {
            let leader = wait_for_leader(cluster).await?;
            cluster.disk(leader)?.command(SLOW_SYNCS)?;
            tokio::time::sleep(LEADER_LAG_WINDOW).await;
            // Pause all servers first, so that none sees another fail before it loses power itself.
            servers.iter().for_each(|host| _ = cluster.pause(*host));
            let installed = cut_power(cluster, servers, "lose");
            cluster.disk(leader)?.command("heal")?;
            installed
        }
        Kind::TornWrites => cut_power(cluster, servers, &format!("tear {}", random.below(u64::from(u32::MAX)))),
        Kind::SlowSyncs => inject_disk_fault(cluster, random, SLOW_SYNCS).await,
        Kind::FailedSync => inject_disk_fault(cluster, random, "fail-sync on").await,
        _ => bail!("not a power fault"),
    }
}

/// Waits for a leader to be elected and returns it.
async fn wait_for_leader(cluster: &Arc<Cluster>) -> anyhow::Result<Host> {
    let deadline = tokio::time::Instant::now() + ELECTION_TIMEOUT;
    loop {
        match find_leader(cluster).await {
            Err(_) if tokio::time::Instant::now() < deadline => tokio::time::sleep(Duration::from_millis(50)).await,
            result => return result,
        }
    }
}

fn cut_power(cluster: &Cluster, hosts: Vec<Host>, disk_command: &str) -> anyhow::Result<InstalledFault> {
    let killed: Vec<Host> = hosts.into_iter().filter(|host| cluster.kill(*host)).collect();
    ensure!(!killed.is_empty(), "none of the servers was running");
    for host in &killed {
        cluster.disk(*host)?.command(disk_command)?;
    }
    Ok(InstalledFault { hosts: killed.clone(), cure: HealAction::Start(killed) })
}

/// Sends a command to one server's disk: the leader's or a follower's, with equal probability.
async fn inject_disk_fault(
    cluster: &Arc<Cluster>,
    random: &mut Random,
    disk_command: &str,
) -> anyhow::Result<InstalledFault> {
    let host = if random.chance(50) { find_leader(cluster).await? } else { pick_follower(cluster, random).await? };
    cluster.disk(host)?.command(disk_command)?;
    Ok(InstalledFault { hosts: vec![host], cure: HealAction::Disks(vec![host]) })
}

/// Clears the disk faults and starts the servers that stopped.
pub(super) async fn heal(cluster: &Cluster, hosts: Vec<Host>) -> anyhow::Result<()> {
    for host in &hosts {
        cluster.disk(*host)?.command("heal")?;
    }
    tokio::time::sleep(EXIT_DELAY).await;
    hosts.into_iter().try_for_each(|host| cluster.start(host))
}
