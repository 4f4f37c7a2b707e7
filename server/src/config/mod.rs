//! Server configuration.

pub mod advertise;

use crate::controller::overlaps::FindOverlaps;
use crate::machine::ranges::Cidrs;
use crate::maintenance::backups::Schedule;
use crate::maintenance::quota::Limits;
use crate::raft::Timing;
use crate::runtime::metrics::RenderMetrics;
use crate::storage::encryption::Recipients;
use fairlead_proto::token::JoinToken;
use ipnet::IpNet;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The settings with which a server starts.
#[derive(Clone)]
pub struct Config {
    /// Member name, unique in the cluster.
    pub name: String,
    /// Directory that holds all persistent data.
    pub data_dir: PathBuf,
    /// Listen address of the gRPC API for clients and agents.
    pub listen_grpc: SocketAddr,
    /// Listen address for Raft and other traffic between members.
    pub listen_peer: SocketAddr,
    /// Listen address of the Kubernetes REST API, which also serves `/livez` and `/readyz`.
    pub listen_https: SocketAddr,
    /// Listen address for DNS, over both UDP and TCP.
    pub listen_dns: SocketAddr,
    /// Listen address for `/metrics`, `/sd/prometheus`, `/livez` and `/readyz`.
    pub listen_metrics: SocketAddr,
    /// The gRPC address advertised to other members. Defaults to `listen_grpc`, with the host of this member's peer
    /// address in place of a wildcard.
    pub advertise_grpc: Option<String>,
    /// The address at which pods reach this server's REST API. Defaults to `listen_https`, with the host of the gRPC
    /// address in place of a wildcard.
    pub advertise_https: Option<SocketAddr>,
    /// The initial members, as pairs of name and peer address (`host:port`).
    pub initial_cluster: Vec<(String, String)>,
    /// The ClusterIP ranges of a new cluster.
    pub service_cidr: Cidrs,
    /// The NodePort range, inclusive.
    pub node_ports: (u16, u16),
    /// The ranges allowed in `spec.externalIPs`. Empty by default, which allows no address.
    pub external_ip_cidrs: Vec<IpNet>,
    /// The DNS zone that the server is authoritative for.
    pub cluster_domain: String,
    /// How DNS queries are answered without a quorum.
    pub dns_stale: fairlead_server_dns::StalePolicy,
    /// Renders `/metrics`.
    pub render_metrics: RenderMetrics,
    /// TLS settings for every port, or `None` for plaintext.
    pub tls: Option<TlsConfig>,
    /// The gRPC address (`host:port`) of a server in the cluster to join. `None` if this server bootstraps a cluster or
    /// has already joined one.
    pub join: Option<String>,
    /// The storage quota and free-space limits beyond which writes that need more space are rejected.
    pub limits: Limits,
    /// The schedule for periodic backups, if any.
    pub backups: Option<Schedule>,
    /// Notified when listeners and storage are open.
    pub opened: Option<Arc<Notify>>,
}

/// Settings for obtaining and issuing certificates.
#[derive(Clone, Debug)]
pub struct TlsConfig {
    /// Lifetime of the certificates that this server signs for members and nodes.
    pub life: Duration,
    /// DNS names and IP addresses for the server certificate, in addition to the listen addresses.
    pub names: Vec<String>,
    /// The join token of a joining member that has no certificates yet.
    pub token: Option<JoinToken>,
    /// Path of the audit log. Defaults to `audit.log` in the data directory.
    pub audit_log: Option<PathBuf>,
}

impl Config {
    /// Returns the settings as JSON for diagnostics, with secrets redacted.
    #[must_use]
    pub fn to_redacted_json(&self) -> Value {
        let cluster = self.initial_cluster.iter().map(|(name, peer)| format!("{name}={peer}"));
        json!({
            "name": self.name,
            "dataDir": self.data_dir,
            "listenGrpc": self.listen_grpc,
            "listenPeer": self.listen_peer,
            "listenHttps": self.listen_https,
            "listenDns": self.listen_dns,
            "listenMetrics": self.listen_metrics,
            "advertiseGrpc": self.advertise_grpc,
            "advertiseHttps": self.advertise_https,
            "initialCluster": cluster.collect::<Vec<_>>(),
            "serviceCidr": self.service_cidr.to_string(),
            "nodePorts": format!("{}-{}", self.node_ports.0, self.node_ports.1),
            "externalIpCidrs": self.external_ip_cidrs.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "clusterDomain": self.cluster_domain,
            "dnsStale": format!("{:?}", self.dns_stale),
            "join": self.join,
            "quotaBytes": self.limits.quota,
            "minFreeBytes": self.limits.min_free,
            "backupDir": self.backups.as_ref().map(|schedule| &schedule.folder),
            "backupEverySeconds": self.backups.as_ref().map(|schedule| schedule.every.as_secs()),
            "backupKeep": self.backups.as_ref().map(|schedule| schedule.keep),
            "tls": self.tls.as_ref().map(|tls| json!({
                "certificateLifeSeconds": tls.life.as_secs(),
                "names": tls.names,
                "auditLog": tls.audit_log,
                "token": tls.token.as_ref().map(|_| "<redacted>"),
            })),
        })
    }
}

/// Settings that were added after release 0.1.0. They are not in [`Config`], which programs construct field by field.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RunOptions {
    /// Examines this host's networks; `None` if Service traffic never reaches this host's network namespace.
    pub find_overlaps: Option<FindOverlaps>,
    /// The consistency of DNS answers, and how other names are forwarded.
    pub dns: fairlead_server_dns::Options,
    /// The TTL of the cluster zone's records in seconds, if it is not the default.
    pub dns_ttl_seconds: Option<u32>,
    /// The maximum age of the state behind a stale DNS answer, if it is not the default.
    pub dns_max_stale: Option<Duration>,
    /// How the leader decides that a node has failed.
    pub node_failure_detection: NodeFailureDetection,
    /// How long after its grace period a silent node's endpoints may stay in service, if it is not the default.
    pub keep_endpoints: Option<Duration>,
    /// The heartbeat interval and election timeout of Raft.
    pub timing: Timing,
    /// This member's peer address, if it is not the one in the initial cluster.
    pub advertise_peer: Option<String>,
    /// Further peer addresses at which to look for the members that do not respond.
    pub peer_hints: Vec<String>,
    /// Set if nobody chose `advertise_peer`. The member then moves to it only in a cluster of one host, and otherwise
    /// fails to start with this message.
    pub move_error: Option<String>,
    /// The age recipients of scheduled backups; `None` leaves them unencrypted.
    pub backup_recipients: Option<Recipients>,
}

/// How the leader decides that a node has failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeFailureDetection {
    /// It has the host checked, to tell a dead host from a stopped agent.
    #[default]
    Probe,
    /// A node has failed when its agent has been silent for its grace period.
    Lease,
}
