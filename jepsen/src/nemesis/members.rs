//! Member replacement: removes a member, then adds one with the same name and an empty disk, which catches up and
//! becomes a voter.

use super::process::{cli_output, run_cli};
use super::{HealAction, InstalledFault, disk, pick_follower};
use crate::cluster::Cluster;
use crate::random::Random;
use std::sync::Arc;
use std::time::Duration;

/// Delay between attempts to promote the new member, which must catch up first.
const PROMOTE_RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// Replaces a follower. Retries the promotion indefinitely, so the caller must apply a timeout.
pub(super) async fn replace(cluster: &Arc<Cluster>, random: &mut Random) -> anyhow::Result<InstalledFault> {
    let host = pick_follower(cluster, random).await?;
    disk::ensure_all_members_healthy(cluster).await?;
    let name = host.name();
    run_cli(cluster, &["member", "remove", &name]).await?;
    if cluster.admin.is_some() {
        let token = cli_output(cluster, &["token", "create", "--role", "server", "--single-use"]).await?;
        cluster.save_token(host, &token)?;
    }
    disk::delete_data(cluster, host)?;
    cluster.mark_joined(host);
    cluster.start(host)?;
    while let Err(error) = run_cli(cluster, &["member", "promote", &name]).await {
        log_unexpected_error(&name, &error);
        tokio::time::sleep(PROMOTE_RETRY_INTERVAL).await;
    }
    Ok(InstalledFault { hosts: vec![host], cure: HealAction::Nothing })
}

/// Prints a promotion error unless it is expected while the member joins and catches up.
fn log_unexpected_error(name: &str, error: &anyhow::Error) {
    let text = error.to_string();
    if !["caught up", "no member called", "learner", "leader"].iter().any(|expected| text.contains(expected)) {
        super::process::print_line(&format!("failed to promote {name}; retrying: {text}"));
    }
}
