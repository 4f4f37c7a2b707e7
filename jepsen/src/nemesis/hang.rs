//! Hanging disks: every request to one server's disk blocks, and none fails.
//!
//! A process that waits for such a disk cannot be killed, so a hang must not overlap with a fault that stops servers.

use super::{HealAction, InstalledFault, PlannedFault, find_leader, pick_follower};
use crate::cluster::Cluster;
use crate::hosts::Host;
use crate::random::Random;
use std::time::Duration;

/// The disk command. The hang ends by itself after a minute, so an interrupted run leaves no process stuck.
const HANG: &str = "hang 60000";

/// Hangs the leader's disk or a follower's. The hang lasts three times as long as planned, so that it often outlasts
/// the election timeout and the clients' timeouts. It ends before the alarm is due.
pub(crate) async fn install(cluster: &Cluster, planned: &PlannedFault) -> anyhow::Result<InstalledFault> {
    let mut random = Random::new(planned.seed);
    let host =
        if random.chance(50) { find_leader(cluster).await? } else { pick_follower(cluster, &mut random).await? };
    let installed = hang_disk(cluster, host)?;
    tokio::time::sleep(Duration::from_millis(2 * planned.for_ms)).await;
    Ok(installed)
}

/// Hangs the disk of `host`.
pub(crate) fn hang_disk(cluster: &Cluster, host: Host) -> anyhow::Result<InstalledFault> {
    cluster.disk(host)?.command(HANG)?;
    Ok(InstalledFault { hosts: vec![host], cure: HealAction::Disks(vec![host]) })
}
