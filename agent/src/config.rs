//! The agent's configuration.

use crate::failover::shutdown::StopHandle;
use crate::pods::workload::Settings;
use crate::services::reconcile::status::AgentStatus;
use crate::services::traffic::TrafficHandle;
use fairlead_proto::token::JoinToken;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

pub use crate::kernel::mode::{Mode, UnknownMode};

/// Settings of an agent.
#[derive(Clone, Debug)]
pub struct Config {
    /// Name of this node; a DNS-1123 subdomain.
    pub node_name: String,
    /// gRPC addresses of the servers, as `host:port`. The agent connects to any one of them.
    pub servers: Vec<String>,
    /// The data plane to use.
    pub mode: Mode,
    /// Directory for the node certificate and the last view, which survive restarts.
    pub state_dir: PathBuf,
    /// Address of this node. `None` uses the source address of the route to the first server.
    pub node_ip: Option<IpAddr>,
    /// The node's address in the other IP family. In a dual-stack cluster, host-network pods are also reached there.
    pub other_node_ip: Option<IpAddr>,
    /// Seconds between heartbeats.
    pub renew_seconds: u32,
    /// Seconds without a heartbeat after which this node counts as failed.
    pub grace_seconds: u32,
    /// Prefix of the iptables chains. Change it from `KUBE` to run alongside kube-proxy.
    pub chain_prefix: String,
    /// Address ranges of all pods in the cluster, one per IP family. Traffic to a ClusterIP from outside them is
    /// masqueraded. If empty, `pod_cidrs` is used.
    pub cluster_cidrs: Vec<IpNet>,
    /// Address ranges of this node's pods, one per IP family. If both this and `cluster_cidrs` are empty, forwarded
    /// traffic to a ClusterIP keeps its source address.
    pub pod_cidrs: Vec<IpNet>,
    /// Masquerade all traffic to ClusterIPs.
    pub masquerade_all: bool,
    /// Labels of this node.
    pub labels: BTreeMap<String, String>,
    /// Path of the network namespace in which rules are installed and probes run. `None` uses the process's own. The
    /// stream to the servers always uses the process's namespace.
    pub netns: Option<PathBuf>,
    /// Settings for discovering this host's workloads. `None` disables discovery.
    pub workloads: Option<Settings>,
    /// How connections to the servers are secured.
    pub security: Security,
    /// Address of the agent's metrics listener, if any. It is advertised to the servers.
    pub metrics: Option<SocketAddr>,
    /// Notified once the agent has loaded its state and started its tasks.
    pub opened: Option<Arc<Notify>>,
    /// The agent's liveness and status line, which the agent keeps up to date for the caller.
    pub standing: Arc<AgentStatus>,
}

/// How an agent secures its connections to the servers.
#[derive(Clone, Debug, Default)]
pub enum Security {
    /// Plaintext.
    #[default]
    Plain,
    /// Mutual TLS with the certificate in the state directory. The token, if any, is used to obtain that certificate.
    Tls(Option<JoinToken>),
}

impl Default for Config {
    fn default() -> Self {
        Self {
            node_name: String::new(),
            servers: Vec::new(),
            mode: Mode::Auto,
            state_dir: PathBuf::from("/var/lib/fairlead/agent"),
            node_ip: None,
            other_node_ip: None,
            renew_seconds: 10,
            grace_seconds: 50,
            chain_prefix: "KUBE".to_owned(),
            cluster_cidrs: Vec::new(),
            pod_cidrs: Vec::new(),
            masquerade_all: false,
            labels: BTreeMap::new(),
            netns: None,
            workloads: None,
            security: Security::Plain,
            metrics: None,
            opened: None,
            standing: Arc::default(),
        }
    }
}

/// Settings that were added after release 0.1.0. They are not in [`Config`], which programs may construct field by field.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RunOptions {
    /// Accept Service traffic ahead of the host's iptables firewall.
    pub manage_firewall: bool,
    /// With [`Self::manage_firewall`], also accept the Service traffic that the host's firewall denies to other machines.
    pub bypass_firewall: bool,
    /// Set the sysctls, routes and hairpin mode that Service traffic needs.
    pub manage_network: bool,
    /// Node-local DNS. With `None` the agent serves no DNS and leaves the node-local address as it is.
    pub dns: Option<DnsOptions>,
    /// Ping other nodes' hosts to detect their failure, and let the cluster check this host.
    pub monitor_hosts: bool,
    /// Keep testing this node's and other nodes' Service paths, and test them on demand.
    pub probe_paths: bool,
    /// Test whether the pod network's containers can reach outside networks.
    pub probe_outbound: bool,
    /// The most ARP or NDP frames per second that the node sends unasked on one interface, from 5 to 10,000.
    pub announce_rate: u32,
    /// The kernel routing table to which the addresses of routed pools are exported.
    pub export_table: u32,
    /// The address at which other nodes reach this node's WireGuard port, if a NAT device forwards it.
    pub wireguard_endpoint: Option<SocketAddr>,
    /// Seconds between WireGuard keepalives, for a node behind NAT; 0 sends none.
    pub wireguard_keepalive_seconds: u16,
    /// The interface whose address is the node's, unless [`Config::node_ip`] names one.
    pub node_interface: Option<String>,
    /// Stops the agent after it has handed its traffic over to other nodes.
    pub stop: StopHandle,
    /// Gives the metrics of the connections to Services, once the agent runs.
    pub traffic: TrafficHandle,
}

impl Default for RunOptions {
    fn default() -> Self {
        Self {
            manage_firewall: true,
            bypass_firewall: false,
            manage_network: true,
            dns: None,
            monitor_hosts: true,
            probe_paths: true,
            probe_outbound: true,
            announce_rate: crate::load_balancer::announce::DEFAULT_PACKETS_PER_SECOND,
            export_table: 7453,
            wireguard_endpoint: None,
            wireguard_keepalive_seconds: 0,
            node_interface: None,
            stop: StopHandle::default(),
            traffic: TrafficHandle::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mode_names_round_trip() {
        for mode in Mode::ALL {
            assert_eq!(mode.to_string().parse(), Ok(mode));
        }
        assert!("IPTABLES".parse::<Mode>().is_err());
    }
}

/// Settings of the agent's DNS server.
#[derive(Clone, Debug)]
pub struct DnsOptions {
    /// Where it listens.
    pub listen: DnsListen,
    /// The consistency of answers, and how other names are forwarded.
    pub server: fairlead_server_dns::Options,
    /// How queries are answered when no server confirms the zone.
    pub stale: fairlead_server_dns::StalePolicy,
    /// The maximum age of the zone behind a stale answer.
    pub max_stale: Duration,
    /// The TTL of the cluster zone's records in seconds. `None` uses the servers'.
    pub ttl_seconds: Option<u32>,
}

/// Where the agent serves DNS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DnsListen {
    /// At the node-local address, which the agent adds to the host. Off in dry-run mode, and if the agent may not change
    /// the host's network.
    NodeLocal,
    /// At an address that the host already has.
    Address(SocketAddr),
    /// Nowhere.
    Off,
}

impl DnsOptions {
    /// Turns off the node-local address unless the agent may change the host.
    #[must_use]
    pub fn restricted(self, mode: Mode, manage_network: bool) -> Self {
        let is_forbidden = self.listen == DnsListen::NodeLocal && (mode == Mode::DryRun || !manage_network);
        Self { listen: if is_forbidden { DnsListen::Off } else { self.listen }, ..self }
    }
}
