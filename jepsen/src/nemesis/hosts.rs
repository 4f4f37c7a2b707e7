//! Faults of an agent's host and its link. The failover workload injects them itself instead of through the schedule,
//! because it chooses the target by who owns an address and, after the fault phase, heals a fault only once the cluster
//! has reacted to it.

use super::network::{nft, remove_table};
use crate::cluster::Cluster;
use crate::hosts::Host;
use anyhow::ensure;

/// The nftables table of the fault in effect. There is at most one such fault at a time.
const TABLE: &str = "jepsen_host";

/// A fault of one host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostFault {
    /// The host's switch port goes down, so it loses its carrier.
    LinkDown,
    /// The switch drops all of the host's frames. The host keeps its carrier.
    Blackhole,
    /// The host exchanges IP packets only with the client. It still receives and sends ARP.
    CutFromCluster,
    /// The host receives nothing from the next agent's host, so that the two suspect each other.
    CutFromPeer,
    /// The host loses a tenth of the packets that it receives.
    Loss,
    /// The agent is suspended.
    PauseAgent,
    /// The agent is killed.
    KillAgent,
}

impl HostFault {
    /// The faults that make a host unreachable for the whole cluster.
    pub const CUTS: [Self; 3] = [Self::LinkDown, Self::Blackhole, Self::CutFromCluster];
    /// The faults that stop only the agent.
    pub const STOPS: [Self; 2] = [Self::PauseAgent, Self::KillAgent];
    /// The faults during which the host keeps serving.
    pub const SURVIVABLE: [Self; 4] = [Self::CutFromPeer, Self::Loss, Self::PauseAgent, Self::KillAgent];

    /// Injects the fault on the host of an agent.
    ///
    /// # Errors
    /// Fails if a command fails or the agent is not running.
    pub fn install(self, cluster: &Cluster, agent: u8) -> anyhow::Result<()> {
        let host = Host::Agent(agent);
        let (port, client) = (host.name(), Host::Client.address());
        match self {
            Self::LinkDown => cluster.hosts.exec_on_switch(&format!("ip link set {port} down")),
            Self::Blackhole => cluster.hosts.exec_on_switch(&format!("ip link set {port} nomaster")),
            Self::CutFromCluster => {
                drop_packets(cluster, host, &format!("ip saddr != {client}"), Some(&format!("ip daddr != {client}")))
            }
            Self::CutFromPeer => {
                let peer = Host::Agent(agent % (cluster.agents + 1) + 1);
                drop_packets(cluster, host, &format!("ether saddr {}", peer.mac_text()), None)
            }
            Self::Loss => drop_packets(cluster, host, "numgen random mod 100 < 10", None),
            Self::PauseAgent | Self::KillAgent => {
                let was_running = if self == Self::PauseAgent { cluster.pause(host) } else { cluster.kill(host) };
                ensure!(was_running, "the agent was not running");
                Ok(())
            }
        }
    }

    /// Undoes [`Self::install`].
    ///
    /// # Errors
    /// Fails if a command fails or the agent cannot be started.
    pub fn heal(self, cluster: &Cluster, agent: u8) -> anyhow::Result<()> {
        let host = Host::Agent(agent);
        let port = host.name();
        match self {
            Self::LinkDown => cluster.hosts.exec_on_switch(&format!("ip link set {port} up")),
            Self::Blackhole => cluster.hosts.exec_on_switch(&format!("ip link set {port} master br0")),
            Self::CutFromCluster | Self::CutFromPeer | Self::Loss => remove_table(cluster, host, TABLE),
            Self::PauseAgent | Self::KillAgent => {
                cluster.resume(host);
                cluster.start(host)
            }
        }
    }
}

/// Drops the IPv4 packets on a host's link that match the nft expressions.
fn drop_packets(cluster: &Cluster, host: Host, incoming: &str, outgoing: Option<&str>) -> anyhow::Result<()> {
    let chain = |name: &str, hook: &str, rule: String| {
        format!("chain {name} {{\ntype filter hook {hook} priority -300; policy accept;\n{rule} drop\n}}\n")
    };
    let mut chains = chain("in", "prerouting", format!("iifname eth0 {incoming}"));
    chains.extend(outgoing.map(|outgoing| chain("out", "postrouting", format!("oifname eth0 {outgoing}"))));
    nft(cluster, host, &format!("table ip {TABLE} {{\n{chains}}}\n"))
}
