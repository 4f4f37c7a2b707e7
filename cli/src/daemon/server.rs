//! The `fairlead server` command. Builds the server's configuration from flags, environment variables and the TOML
//! file.

use crate::daemon::notifications::Notifications;
use crate::daemon::{cancel_on_signal, dns_flags, server_address};
use crate::options::GlobalOptions;
use crate::options::LogFormat;
use crate::options::host_name;
use crate::options::service_cidr::service_cidr;
use crate::options::settings;
use crate::system::notify;
use crate::telemetry;
use crate::telemetry::Settings;
use anyhow::Context as _;
use clap::Args;
use fairlead_proto::v1::MemberState;
use fairlead_server::config::NodeFailureDetection;
use fairlead_server::machine::ranges::Cidrs;
use fairlead_server::maintenance::backups::Schedule;
use fairlead_server::maintenance::quota::Limits;
use fairlead_server::metrics::METRICS;
use fairlead_server::raft::{Consensus, Timing};
use fairlead_server::storage::encryption::Recipients;
use ipnet::IpNet;
use serde::Deserialize;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// Default for `--certificate-life`.
const DEFAULT_CERTIFICATE_LIFETIME: Duration = Duration::from_secs(30 * 86_400);
/// Default for `--backup-every`.
const DEFAULT_BACKUP_INTERVAL: Duration = Duration::from_secs(3_600);
/// Default for `--backup-keep`.
const DEFAULT_BACKUP_COUNT: usize = 24;

/// Run a server. Settings can also come from a TOML file given with --config, whose keys are the flag names.
#[derive(Args, Deserialize, Default)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct ServerArgs {
    /// Name of this member, unique in the cluster [default: the hostname, in lower case]
    #[arg(long, env = "FAIRLEAD_NAME")]
    name: Option<String>,
    /// Directory for the database and certificates [default: /var/lib/fairlead/server]
    #[arg(long, env = "FAIRLEAD_DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// Listen address of the gRPC API, for clients and agents [default: 0.0.0.0:7400]
    #[arg(long, env = "FAIRLEAD_LISTEN_GRPC")]
    #[arg(value_parser = settings::parse_listen_address)]
    listen_grpc: Option<SocketAddr>,
    /// Listen address for traffic between servers [default: 0.0.0.0:7401]
    #[arg(long, env = "FAIRLEAD_LISTEN_PEER")]
    #[arg(value_parser = settings::parse_listen_address)]
    listen_peer: Option<SocketAddr>,
    /// Listen address of the Kubernetes API, /livez and /readyz [default: 0.0.0.0:7443]
    #[arg(long, env = "FAIRLEAD_LISTEN_HTTPS")]
    #[arg(value_parser = settings::parse_listen_address)]
    listen_https: Option<SocketAddr>,
    /// Listen address for DNS, over UDP and TCP [default: 0.0.0.0:53]
    #[arg(long, env = "FAIRLEAD_LISTEN_DNS")]
    #[arg(value_parser = settings::parse_listen_address)]
    listen_dns: Option<SocketAddr>,
    /// Listen address for /metrics, /sd/prometheus, /livez and /readyz [default: 0.0.0.0:7490]
    #[arg(long, env = "FAIRLEAD_LISTEN_METRICS")]
    #[arg(value_parser = settings::parse_listen_address)]
    listen_metrics: Option<SocketAddr>,
    /// gRPC address (HOST:PORT) that this server advertises to the cluster [default: derived from --listen-grpc]
    #[arg(long, env = "FAIRLEAD_ADVERTISE_GRPC")]
    advertise_grpc: Option<String>,
    /// Address at which pods reach this server's Kubernetes API, published as an endpoint of the `kubernetes` Service
    /// [default: derived from --listen-https]
    #[arg(long, env = "FAIRLEAD_ADVERTISE_HTTPS", value_name = "IP:PORT")]
    advertise_https: Option<SocketAddr>,
    /// Address at which other servers reach this one. Set it when joining, or if others will join later, unless
    /// --listen-peer is a specific address. Restart with another value to change the member's address; overrides its
    /// entry in --initial-cluster [default: derived from --listen-peer]
    #[arg(long, env = "FAIRLEAD_ADVERTISE_PEER", value_name = "HOST:PORT")]
    advertise_peer: Option<String>,
    /// Comma-separated peer addresses at which to look for members that do not respond, as after all servers have moved
    #[arg(long, env = "FAIRLEAD_PEER_HINTS", value_delimiter = ',', value_name = "HOST:PORT")]
    peer_hints: Option<Vec<String>>,
    /// Interface whose address replaces the advertised one, also in --listen-dns, once the host has lost that. Only a
    /// cluster of one host follows it; any other server fails, and names the command that moves it
    #[arg(long, env = "FAIRLEAD_ADVERTISE_INTERFACE", value_name = "NAME")]
    advertise_interface: Option<String>,
    /// Founding members with their peer addresses, as comma-separated NAME=HOST:PORT pairs. Must include this member
    /// and be the same on all of them [default: this member alone]
    #[arg(long, env = "FAIRLEAD_INITIAL_CLUSTER")]
    initial_cluster: Option<String>,
    /// Range of ClusterIPs, with at most 20 host bits; fixed when the cluster is created. For dual-stack, give one per
    /// IP family, the default family first: 10.96.0.0/12,fd00:96::/112 [default: 10.96.0.0/12]
    #[arg(long, env = "FAIRLEAD_SERVICE_CIDR", value_name = "CIDR[,CIDR]")]
    service_cidr: Option<Cidrs>,
    /// Range of NodePorts, as FIRST-LAST inclusive; fixed when the cluster is created [default: 30000-32767]
    #[arg(long, env = "FAIRLEAD_NODE_PORT_RANGE")]
    node_port_range: Option<String>,
    /// Comma-separated ranges allowed in a Service's spec.externalIPs, such as 198.51.100.0/24. Use the same value on
    /// all servers [default: none, so external IPs are rejected]
    #[arg(long, env = "FAIRLEAD_EXTERNAL_IP_CIDRS", value_delimiter = ',')]
    external_ip_cidrs: Option<Vec<IpNet>>,
    /// DNS zone of the cluster. Use the same value on all servers [default: cluster.local]
    #[arg(long, env = "FAIRLEAD_CLUSTER_DOMAIN")]
    cluster_domain: Option<String>,
    /// DNS behaviour without a quorum: serve-stale answers from this server's local state, strict fails the query
    /// [default: serve-stale]
    #[arg(long, env = "FAIRLEAD_DNS_STALE")]
    dns_stale: Option<String>,
    /// Comma-separated resolvers for names outside the cluster, as [ZONE=]IP[:PORT], or none. ZONE limits an entry to the
    /// names in that zone [default: the host's original resolvers]
    #[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are part of the help")]
    #[arg(long, env = "FAIRLEAD_DNS_UPSTREAM", value_delimiter = ',', value_name = "[ZONE=]IP[:PORT]")]
    dns_upstream: Option<Vec<String>>,
    /// Comma-separated ranges whose clients may resolve names outside the cluster, in addition to this host, its
    /// containers, and the cluster's nodes and pods
    #[arg(long, env = "FAIRLEAD_DNS_ALLOW_RECURSION", value_delimiter = ',', value_name = "CIDR")]
    dns_allow_recursion: Option<Vec<String>>,
    /// What DNS answers reflect: linearizable (every acknowledged write) or local (the changes that have arrived here,
    /// without asking a quorum) [default: linearizable]
    #[arg(long, env = "FAIRLEAD_DNS_CONSISTENCY")]
    dns_consistency: Option<String>,
    /// TTL of the cluster's DNS records, from 0 to 3600 [default: 5]
    #[arg(long, env = "FAIRLEAD_DNS_TTL", value_name = "SECONDS")]
    dns_ttl: Option<u32>,
    /// How long stale DNS answers are served, such as 30m [default: no limit]
    #[arg(long, env = "FAIRLEAD_DNS_MAX_STALE")]
    dns_max_stale: Option<String>,
    /// How failed nodes are detected: probe (check the host, to tell a dead host from a stopped agent) or lease (wait
    /// for the agent's grace period). Use the same value on all servers [default: probe]
    #[arg(long, env = "FAIRLEAD_NODE_FAILURE_DETECTION", value_name = "probe|lease")]
    node_failure_detection: Option<String>,
    /// How long after its grace period the endpoints of a node with a silent agent stay in service, as long as they
    /// accept connections; 0 removes them when the grace period ends [default: 15m]
    #[arg(long, env = "FAIRLEAD_KEEP_ENDPOINTS", value_name = "DURATION")]
    keep_endpoints: Option<String>,
    /// Interval between the leader's heartbeats, from 10ms to 500ms. Use the same value on all servers [default: 100ms]
    #[arg(long, env = "FAIRLEAD_HEARTBEAT_INTERVAL", value_name = "DURATION")]
    heartbeat_interval: Option<Millis>,
    /// How long the leader may be silent before it can be replaced, from 5 heartbeat intervals to 30s. Raise it if the
    /// round trip between servers exceeds 250ms or an fsync 500ms. Use the same value on all servers [default: 1s]
    #[arg(long, env = "FAIRLEAD_ELECTION_TIMEOUT", value_name = "DURATION")]
    election_timeout: Option<Millis>,
    /// Join an existing cluster through the server at this gRPC address
    #[arg(long, env = "FAIRLEAD_JOIN", value_name = "HOST:PORT")]
    join: Option<String>,
    /// Join token from `fairlead token create --role server`; needed only until this server has joined
    #[arg(long, env = "FAIRLEAD_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// File that contains the join token. --token takes precedence, and a missing file counts as no token
    #[arg(long, env = "FAIRLEAD_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// Comma-separated extra DNS names and IP addresses for the server certificate, such as those of a load balancer
    #[arg(long, env = "FAIRLEAD_TLS_NAMES", value_delimiter = ',')]
    tls_names: Option<Vec<String>>,
    /// Lifetime of the certificates that this server signs for members and nodes, such as 24h [default: 720h]
    #[arg(long, env = "FAIRLEAD_CERTIFICATE_LIFE")]
    certificate_life: Option<String>,
    /// Path of the audit log, which records who changed what [default: audit.log in the data directory]
    #[arg(long, env = "FAIRLEAD_AUDIT_LOG")]
    audit_log: Option<PathBuf>,
    /// Quota for the total size of all objects, in MiB. Above it, writes that need space are refused. Use the same
    /// value on all servers; 0 disables the quota [default: 1024]
    #[arg(long, env = "FAIRLEAD_QUOTA_MIB")]
    quota_mib: Option<u64>,
    /// Free space required on the data directory's disk, in MiB. Unless a majority of voters have this much, writes
    /// that need space are refused; 0 disables the check [default: 256]
    #[arg(long, env = "FAIRLEAD_MIN_FREE_MIB")]
    min_free_mib: Option<u64>,
    /// Directory for scheduled backups, which `fairlead snapshot restore` can restore. Backups contain the CA keys and
    /// all Secrets; see --backup-recipient [default: no backups]
    #[arg(long, env = "FAIRLEAD_BACKUP_DIR")]
    backup_dir: Option<PathBuf>,
    /// Interval between backups, such as 30m; requires --backup-dir [default: 1h]
    #[arg(long, env = "FAIRLEAD_BACKUP_EVERY")]
    backup_every: Option<String>,
    /// Number of backups to keep, at least 1; requires --backup-dir [default: 24]
    #[arg(long, env = "FAIRLEAD_BACKUP_KEEP")]
    backup_keep: Option<usize>,
    /// Comma-separated age public keys (age1…) to encrypt backups to; requires --backup-dir [default: no encryption]
    #[arg(long, env = "FAIRLEAD_BACKUP_RECIPIENT", value_delimiter = ',', value_name = "KEY")]
    backup_recipient: Option<Vec<String>>,
    /// File with more age public keys to encrypt backups to, one per line; read at startup; requires --backup-dir
    #[arg(long, env = "FAIRLEAD_BACKUP_RECIPIENTS_FILE", value_name = "FILE")]
    backup_recipients_file: Option<PathBuf>,
    /// File with the webhook or program to tell about problems, as `fairlead notify set` writes it; changes need no
    /// restart [default: /etc/fairlead/notify.toml]
    #[arg(long, env = "FAIRLEAD_NOTIFY_FILE", value_name = "FILE")]
    notify_file: Option<PathBuf>,
    /// TOML equivalent of the global `--otlp-endpoint` flag.
    #[arg(skip)]
    otlp_endpoint: Option<String>,
    /// TOML equivalent of the global `--log-format` flag.
    #[arg(skip)]
    log_format: Option<LogFormat>,
    /// TOML equivalent of the global `--insecure` flag.
    #[arg(skip)]
    insecure: bool,
}

/// How long the notifier has to stop. It only takes longer if a disk hangs.
const NOTIFIER_STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the server until a signal stops it.
pub async fn main(global: &GlobalOptions, args: ServerArgs) -> anyhow::Result<()> {
    let file: ServerArgs = match global.settings_file() {
        Some(path) => settings::read(path)?,
        None => ServerArgs::default(),
    };
    let telemetry = telemetry::start(&Settings {
        filter: telemetry::DEFAULT_LOG_FILTER,
        format: global.log_format.or(file.log_format).unwrap_or_default(),
        otlp_endpoint: global.otlp_endpoint.clone().or_else(|| file.otlp_endpoint.clone()),
        service: "fairlead-server",
        instance: args.name.clone().or_else(|| file.name.clone()).map_or_else(host_name, Ok)?,
    })?;
    let insecure = global.insecure || file.insecure;
    let tls = if insecure { None } else { Some(tls_config(&args, &file)?) };
    let join = args.join.clone().or_else(|| file.join.clone());
    let interface = args.advertise_interface.clone().or_else(|| file.advertise_interface.clone());
    let notify_file = args.notify_file.clone().or_else(|| file.notify_file.clone());
    let notify_file = notify_file.unwrap_or_else(|| crate::notify::settings::DEFAULT_FILE.into());
    let (mut options, ready) = (run_options(&args, &file)?, Arc::new(Notify::new()));
    let mut config = fairlead_server::Config { tls, join, opened: Some(ready.clone()), ..build_config(args, file)? };
    let cancel = cancel_on_signal()?;
    server_address::follow(interface, &mut config, &mut options, &cancel)?;
    let (started, consensus) = oneshot::channel();
    let running: Arc<OnceLock<Consensus>> = Arc::default();
    let (consensus_slot, status_source) = (running.clone(), running.clone());
    let (notifications, stop_notifications) = (Notifications::new(notify_file, &config), cancel.child_token());
    let notifier_guard = stop_notifications.clone().drop_guard();
    let notifier = tokio::spawn(async move {
        if let Ok(consensus) = consensus.await {
            let task = notifications.start(Consensus::clone(&consensus), stop_notifications);
            let _ = consensus_slot.set(consensus);
            let _ = task.await;
        }
    });
    let is_alive = move || {
        let running = running.clone();
        // A member that is still waiting for the others counts as healthy.
        async move {
            match running.get() {
                Some(consensus) => consensus.is_responsive().await,
                None => true,
            }
        }
    };
    let render_status =
        move || status_source.get().map_or_else(|| "waiting for the other members".to_owned(), status_line);
    tokio::spawn(notify::run_notifier(ready, is_alive, render_status, cancel.clone()));
    let result = fairlead_server::run_with(config, options, cancel, Some(started)).await.context("server");
    drop(notifier_guard);
    let _ = tokio::time::timeout(NOTIFIER_STOP_TIMEOUT, notifier).await;
    telemetry.shutdown().await;
    result
}

fn run_options(args: &ServerArgs, file: &ServerArgs) -> anyhow::Result<fairlead_server::RunOptions> {
    let mut options = fairlead_server::RunOptions::default();
    options.find_overlaps = Some(fairlead_agent::host::find_overlaps);
    options.dns = dns_flags::options(
        args.dns_upstream.as_deref().or(file.dns_upstream.as_deref()),
        args.dns_allow_recursion.as_deref().or(file.dns_allow_recursion.as_deref()),
        args.dns_consistency.as_deref().or(file.dns_consistency.as_deref()),
    )?;
    options.dns.local_networks = Some(Arc::new(fairlead_agent::host::local_networks));
    options.dns_ttl_seconds = dns_flags::ttl(args.dns_ttl.or(file.dns_ttl))?;
    options.dns_max_stale =
        Some(dns_flags::max_stale(args.dns_max_stale.as_deref().or(file.dns_max_stale.as_deref()))?);
    let detection = args.node_failure_detection.as_deref().or(file.node_failure_detection.as_deref());
    options.node_failure_detection = match detection {
        None | Some("probe") => NodeFailureDetection::Probe,
        Some("lease") => NodeFailureDetection::Lease,
        Some(other) => anyhow::bail!("--node-failure-detection: expected probe or lease, not {other:?}"),
    };
    options.keep_endpoints = match args.keep_endpoints.as_deref().or(file.keep_endpoints.as_deref()) {
        None => None,
        Some("0" | "0s") => Some(Duration::ZERO),
        Some(text) => Some(settings::parse_duration_setting(text).context("--keep-endpoints")?),
    };
    options.peer_hints = args.peer_hints.clone().or_else(|| file.peer_hints.clone()).unwrap_or_default();
    options.advertise_peer = args.advertise_peer.clone().or_else(|| file.advertise_peer.clone());
    options.backup_recipients = backup_recipients(args, file)?;
    let defaults = Timing::default();
    options.timing = Timing::new(
        args.heartbeat_interval.or(file.heartbeat_interval).map_or(defaults.heartbeat_interval(), |value| value.0),
        args.election_timeout.or(file.election_timeout).map_or(defaults.election_timeout(), |value| value.0),
    )?;
    Ok(options)
}

/// A duration such as `250ms` or `2s`. As in etcd, a number without a unit means milliseconds.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "toml::Value")]
struct Millis(Duration);

impl std::str::FromStr for Millis {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = text.parse().map(Duration::from_millis);
        number.or_else(|_| crate::options::duration::parse(text)).map(Self)
    }
}

impl TryFrom<toml::Value> for Millis {
    type Error = String;

    fn try_from(value: toml::Value) -> Result<Self, String> {
        match value {
            toml::Value::String(text) => text.parse(),
            toml::Value::Integer(number) => number.to_string().parse(),
            _ => Err("expected a duration such as \"250ms\", or a number of milliseconds".to_owned()),
        }
    }
}

/// Returns the human-readable, one-line status for systemd.
fn status_line(consensus: &Consensus) -> String {
    if let Some(failure) = consensus.failure() {
        return failure;
    }
    let raft = consensus.status();
    let name = |id| consensus.members().into_iter().find(|member| member.id == id).map(|member| member.name);
    let role = match raft.leader {
        _ if consensus.is_rejoining() => "recovering data from the other members".to_owned(),
        Some(id) if id == raft.id => format!("leader of {} voters", raft.voters.len()),
        Some(id) => format!("follows {}", name(id).unwrap_or_else(|| id.to_string())),
        None => format!("no leader: waiting for a majority of {} voters", raft.voters.len()),
    };
    let voter = if raft.voters.contains(&raft.id) { "" } else { ", non-voting" };
    let trouble = match fairlead_server::internal::own_state(consensus) {
        MemberState::Serving | MemberState::NoQuorum => String::new(),
        state => format!(", {}", fairlead_server::internal::state_name(state)),
    };
    format!("{role}{voter}{trouble}; term {}, applied {}", raft.term, raft.applied_index)
}

fn build_config(args: ServerArgs, file: ServerArgs) -> anyhow::Result<fairlead_server::Config> {
    let (limits, backups) = (storage_limits(&args, &file), backup_schedule(&args, &file)?);
    let name = args.name.or(file.name).map_or_else(host_name, Ok)?;
    let listen_peer = args.listen_peer.or(file.listen_peer).unwrap_or(wildcard_address(7401));
    let cluster = args.initial_cluster.or(file.initial_cluster);
    let initial_cluster = match cluster {
        Some(text) => settings::parse_initial_cluster(&text)?,
        None => {
            let advertised = args.advertise_peer.or(file.advertise_peer);
            let joins = args.join.is_some() || file.join.is_some();
            let address = match advertised {
                Some(address) => address,
                None if !listen_peer.ip().is_unspecified() => listen_peer.to_string(),
                None if joins => {
                    anyhow::bail!(
                        "--join needs an address at which the other members can reach this server; set \
                         --advertise-peer HOST:PORT"
                    )
                }
                None => format!("127.0.0.1:{}", listen_peer.port()),
            };
            vec![(name.clone(), address)]
        }
    };
    let dns_stale = dns_flags::stale_policy(args.dns_stale.or(file.dns_stale).as_deref())?;
    let range = args.node_port_range.or(file.node_port_range);
    Ok(fairlead_server::Config {
        name,
        data_dir: args.data_dir.or(file.data_dir).unwrap_or_else(|| "/var/lib/fairlead/server".into()),
        listen_grpc: args.listen_grpc.or(file.listen_grpc).unwrap_or(wildcard_address(7400)),
        listen_peer,
        listen_https: args.listen_https.or(file.listen_https).unwrap_or(wildcard_address(7443)),
        listen_dns: args.listen_dns.or(file.listen_dns).unwrap_or(wildcard_address(53)),
        listen_metrics: args.listen_metrics.or(file.listen_metrics).unwrap_or(wildcard_address(7490)),
        advertise_grpc: args.advertise_grpc.or(file.advertise_grpc),
        advertise_https: args.advertise_https.or(file.advertise_https),
        initial_cluster,
        service_cidr: service_cidr(args.service_cidr.or(file.service_cidr))?,
        node_ports: range.as_deref().map_or(Ok((30_000, 32_767)), settings::parse_node_port_range)?,
        external_ip_cidrs: args.external_ip_cidrs.or(file.external_ip_cidrs).unwrap_or_default(),
        cluster_domain: args.cluster_domain.or(file.cluster_domain).unwrap_or_else(|| "cluster.local".into()),
        dns_stale,
        render_metrics: telemetry::install_metrics(&[METRICS, fairlead_server_dns::metrics::METRICS])?,
        limits,
        backups,
        tls: None,
        join: None,
        opened: None,
    })
}

fn storage_limits(args: &ServerArgs, file: &ServerArgs) -> Limits {
    let defaults = Limits::default();
    let bytes = |mib: Option<u64>, default: u64| mib.map_or(default, |mib| mib.saturating_mul(1024 * 1024));
    Limits {
        quota: bytes(args.quota_mib.or(file.quota_mib), defaults.quota),
        min_free: bytes(args.min_free_mib.or(file.min_free_mib), defaults.min_free),
    }
}

fn backup_schedule(args: &ServerArgs, file: &ServerArgs) -> anyhow::Result<Option<Schedule>> {
    let folder = args.backup_dir.clone().or_else(|| file.backup_dir.clone());
    let every = args.backup_every.as_ref().or(file.backup_every.as_ref());
    let keep = args.backup_keep.or(file.backup_keep);
    let Some(folder) = folder else {
        let has_backup_options = every.is_some() || keep.is_some();
        anyhow::ensure!(!has_backup_options, "--backup-every and --backup-keep require --backup-dir");
        return Ok(None);
    };
    let every = every
        .map_or(Ok(DEFAULT_BACKUP_INTERVAL), |text| settings::parse_duration_setting(text).context("--backup-every"))?;
    let keep = keep.unwrap_or(DEFAULT_BACKUP_COUNT);
    anyhow::ensure!(keep > 0, "--backup-keep must be at least 1");
    Ok(Some(Schedule { folder, every, keep }))
}

fn backup_recipients(args: &ServerArgs, file: &ServerArgs) -> anyhow::Result<Option<Recipients>> {
    let keys = args.backup_recipient.as_deref().or(file.backup_recipient.as_deref());
    let key_file = args.backup_recipients_file.clone().or_else(|| file.backup_recipients_file.clone());
    if keys.is_none() && key_file.is_none() {
        return Ok(None);
    }
    let has_folder = args.backup_dir.is_some() || file.backup_dir.is_some();
    anyhow::ensure!(has_folder, "--backup-recipient and --backup-recipients-file require --backup-dir");
    let recipients = Recipients::load(keys.unwrap_or_default(), key_file.as_slice());
    let recipients = recipients.context("invalid --backup-recipient or --backup-recipients-file")?;
    // An empty setting must not turn encryption off unnoticed.
    recipients.context("backup-recipient is empty; remove the setting to write unencrypted backups").map(Some)
}

fn tls_config(args: &ServerArgs, file: &ServerArgs) -> anyhow::Result<fairlead_server::TlsConfig> {
    let life = match args.certificate_life.as_ref().or(file.certificate_life.as_ref()) {
        Some(text) => settings::parse_duration_setting(text).context("--certificate-life")?,
        None => DEFAULT_CERTIFICATE_LIFETIME,
    };
    let token = settings::load_token(args.token.as_deref(), args.token_file.as_deref())?.map_or_else(
        || settings::load_token(file.token.as_deref(), file.token_file.as_deref()),
        |token| Ok(Some(token)),
    )?;
    Ok(fairlead_server::TlsConfig {
        life,
        names: args.tls_names.clone().or_else(|| file.tls_names.clone()).unwrap_or_default(),
        token,
        audit_log: args.audit_log.clone().or_else(|| file.audit_log.clone()),
    })
}

fn wildcard_address(port: u16) -> SocketAddr {
    SocketAddr::from(([0, 0, 0, 0], port))
}
