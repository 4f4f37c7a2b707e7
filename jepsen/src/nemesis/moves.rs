//! Address changes: a server that a fault has stopped returns with another peer address, and nothing listens on its old
//! one. It announces the new address itself.

use super::{InstalledFault, PlannedFault};
use crate::cluster::Cluster;
use crate::history::{Anomaly, Verdict};
use anyhow::{Context as _, ensure};
use std::sync::Arc;
use std::time::{Duration, Instant};

const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for all members to know a new address.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Installs a fault that stops servers, and gives them new addresses. First waits for the previous move to finish,
/// because a member must know the current address of another one to announce its own.
pub(crate) async fn install(cluster: &Arc<Cluster>, planned: &PlannedFault) -> anyhow::Result<InstalledFault> {
    // A partition may be in effect, so the members need not reach each other.
    wait_until_settled(cluster, false).await?;
    let installed = super::install(cluster, planned).await?;
    installed.hosts.iter().for_each(|host| cluster.move_peer_address(*host));
    Ok(installed)
}

/// Checks that, after the last fault, every server reaches every member at its current address.
pub(crate) async fn check_addresses(cluster: &Cluster) -> Verdict {
    match wait_until_settled(cluster, true).await {
        Ok(()) => Verdict::Valid,
        Err(error) => {
            let message = format!("{SETTLE_TIMEOUT:?} after the last fault: {error:#}");
            Verdict::Broken(vec![Anomaly { kind: "peer-address-not-used", what: message, operations: Vec::new() }])
        }
    }
}

async fn wait_until_settled(cluster: &Cluster, must_reach: bool) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        match ensure_settled(cluster, must_reach).await {
            Err(_) if started.elapsed() < SETTLE_TIMEOUT => tokio::time::sleep(Duration::from_millis(200)).await,
            result => return result,
        }
    }
}

async fn ensure_settled(cluster: &Cluster, must_reach: bool) -> anyhow::Result<()> {
    let requests = cluster.server_hosts().map(|observer| cluster.status(observer, STATUS_TIMEOUT));
    let statuses = futures::future::join_all(requests).await;
    for (observer, status) in cluster.server_hosts().zip(statuses) {
        let name = observer.name();
        let status = status.with_context(|| format!("{name} does not respond"))?;
        for host in cluster.server_hosts() {
            let member = status.members.iter().find(|member| member.name == host.name());
            let member = member.with_context(|| format!("{name} does not know {}", host.name()))?;
            let expected = format!("{}:{}", host.address(), cluster.peer_port(host));
            ensure!(member.peer_address == expected, "{name} has {} instead of {expected}", member.peer_address);
            ensure!(!must_reach || member.error.is_empty(), "{name} cannot reach {expected}: {}", member.error);
        }
    }
    Ok(())
}
