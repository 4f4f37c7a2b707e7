//! Member replacement: removes a member, then adds one with the same name and an empty disk, which catches up and
//! becomes a voter.

use super::process::{ask, command};
use super::{Cure, Installed, disk, follower};
use crate::cluster::Cluster;
use crate::random::Random;
use std::sync::Arc;
use std::time::Duration;

/// Delay between attempts to promote the new member, which must catch up first.
const AGAIN: Duration = Duration::from_millis(300);

/// Replaces a follower. Retries the promotion indefinitely, so the caller must apply a timeout.
pub(super) async fn replace(cluster: &Arc<Cluster>, random: &mut Random) -> anyhow::Result<Installed> {
    let host = follower(cluster, random).await?;
    disk::all_whole(cluster).await?;
    let name = host.name();
    command(cluster, &["member", "remove", &name]).await?;
    if cluster.admin.is_some() {
        let token = ask(cluster, &["token", "create", "--role", "server", "--single-use"]).await?;
        cluster.keep_token(host, &token)?;
    }
    disk::clear(cluster, host)?;
    cluster.joins(host);
    cluster.start(host)?;
    while let Err(error) = command(cluster, &["member", "promote", &name]).await {
        say_unexpected(&name, &error);
        tokio::time::sleep(AGAIN).await;
    }
    Ok(Installed { hosts: vec![host], cure: Cure::Nothing })
}

/// Prints a promotion error unless it is expected while the member joins and catches up.
fn say_unexpected(name: &str, error: &anyhow::Error) {
    let text = error.to_string();
    if !["caught up", "no member called", "learner", "leader"].iter().any(|expected| text.contains(expected)) {
        super::process::say(&format!("failed to promote {name}; retrying: {text}"));
    }
}
