//! A wrong MTU: the switch drops one host's large packets, and tells neither end.

use crate::cluster::Cluster;
use crate::hosts::Host;

/// Which of a host's packets are affected.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Direction {
    Sent,
    Received,
    Both,
}

impl Direction {
    /// Returns the nft expressions for the switch's port of the host.
    fn ports(self) -> &'static [&'static str] {
        match self {
            Self::Sent => &["iifname"],
            Self::Received => &["oifname"],
            Self::Both => &["iifname", "oifname"],
        }
    }
}

/// Drops the packets of `host` that exceed `max_bytes`, until [`heal`] is called.
pub(crate) fn install(cluster: &Cluster, host: Host, direction: Direction, max_bytes: u64) -> anyhow::Result<()> {
    let hosts = &cluster.hosts;
    hosts.exec_on_switch("nft add table bridge mtu")?;
    hosts.exec_on_switch("nft add chain bridge mtu links { type filter hook forward priority 0 ; }")?;
    for port in direction.ports() {
        let rule = format!("{port} {} meta length > {max_bytes} drop", host.name());
        hosts.exec_on_switch(&format!("nft add rule bridge mtu links {rule}"))?;
    }
    Ok(())
}

pub(crate) fn heal(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.hosts.exec_on_switch("nft delete table bridge mtu")
}
