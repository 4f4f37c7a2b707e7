//! Power and sync faults: power cuts that drop or tear unsynced writes, and syncs that are slow or fail.

use super::{Cure, Installed, Kind, follower, leader};
use crate::cluster::Cluster;
use crate::hosts::Host;
use crate::random::Random;
use anyhow::{bail, ensure};
use std::sync::Arc;
use std::time::Duration;

/// Time for a server to exit after a disk failure. It may still be shutting down when the disk is healed.
const STOPPING: Duration = Duration::from_secs(1);

/// The disk command that delays each sync by 150 ms.
const SLOW_SYNCS: &str = "sync-delay 150";
/// Time for followers to persist entries that the leader's slow disk has not persisted yet.
const BEHIND: Duration = Duration::from_millis(400);

/// Time limit for electing a leader.
const ELECTION: Duration = Duration::from_secs(10);

/// Installs a power or sync fault.
pub(super) async fn install(cluster: &Arc<Cluster>, kind: Kind, random: &mut Random) -> anyhow::Result<Installed> {
    let servers: Vec<Host> = cluster.server_hosts().collect();
    match kind {
        Kind::PowerCutAll => cut(cluster, servers, "lose"),
        Kind::PowerCutMajority => {
            let mut some = servers;
            let left = some.len() / 2;
            for _ in 0..left {
                some.swap_remove(random.index(some.len()));
            }
            cut(cluster, some, "lose")
        }
        Kind::PowerCutLeader => cut(cluster, vec![leader(cluster).await?], "lose"),
        Kind::PowerCutBehindLeader => {
            let leader = next_leader(cluster).await?;
            cluster.disk(leader)?.command(SLOW_SYNCS)?;
            tokio::time::sleep(BEHIND).await;
            // Pause all servers first, so that none sees another fail before it loses power itself.
            servers.iter().for_each(|host| _ = cluster.pause(*host));
            let installed = cut(cluster, servers, "lose");
            cluster.disk(leader)?.command("heal")?;
            installed
        }
        Kind::TornWrites => cut(cluster, servers, &format!("tear {}", random.below(u64::from(u32::MAX)))),
        Kind::SlowSyncs => tell(cluster, random, SLOW_SYNCS).await,
        Kind::FailedSync => tell(cluster, random, "fail-sync on").await,
        _ => bail!("not a power fault"),
    }
}

/// Waits for a leader to be elected and returns it.
async fn next_leader(cluster: &Arc<Cluster>) -> anyhow::Result<Host> {
    let deadline = tokio::time::Instant::now() + ELECTION;
    loop {
        match leader(cluster).await {
            Err(_) if tokio::time::Instant::now() < deadline => tokio::time::sleep(Duration::from_millis(50)).await,
            found => return found,
        }
    }
}

fn cut(cluster: &Cluster, hosts: Vec<Host>, words: &str) -> anyhow::Result<Installed> {
    let cut: Vec<Host> = hosts.into_iter().filter(|host| cluster.kill(*host)).collect();
    ensure!(!cut.is_empty(), "none of the servers was running");
    for host in &cut {
        cluster.disk(*host)?.command(words)?;
    }
    Ok(Installed { hosts: cut.clone(), cure: Cure::Start(cut) })
}

/// Sends a command to one server's disk: the leader's or a follower's, with equal probability.
async fn tell(cluster: &Arc<Cluster>, random: &mut Random, words: &str) -> anyhow::Result<Installed> {
    let host = if random.chance(50) { leader(cluster).await? } else { follower(cluster, random).await? };
    cluster.disk(host)?.command(words)?;
    Ok(Installed { hosts: vec![host], cure: Cure::Disks(vec![host]) })
}

/// Clears the disk faults and starts the servers that stopped.
pub(super) async fn heal(cluster: &Cluster, hosts: Vec<Host>) -> anyhow::Result<()> {
    for host in &hosts {
        cluster.disk(*host)?.command("heal")?;
    }
    tokio::time::sleep(STOPPING).await;
    hosts.into_iter().try_for_each(|host| cluster.start(host))
}
