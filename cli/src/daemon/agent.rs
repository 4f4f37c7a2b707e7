//! The `fairlead agent` command and its subcommands. Builds the agent's configuration
//! from flags, environment variables and the TOML file.

mod standby;

use crate::daemon::hold::HoldArgs;
use crate::daemon::{cancel_on_signal, dns_flags, stop_agent_on_signal};
use crate::options::GlobalOptions;
use crate::options::LogFormat;
use crate::options::host_name;
use crate::options::settings;
use crate::system::{machine, notify};
use crate::telemetry;
use crate::telemetry::Settings;
use anyhow::Context as _;
use clap::{Args, Subcommand, ValueEnum};
use fairlead_agent::workload::Settings as WorkloadSettings;
use fairlead_agent::workload::containers::Sockets;
use fairlead_agent::workload::systemd::Bus;
use fairlead_agent::{AddressHook, Config, DnsListen, DnsOptions, Mode, RunOptions, Security as AgentSecurity};
use fairlead_proto::token::JoinToken;
use fairlead_server::http::Limits;
use fairlead_server::machine::ranges::Cidrs;
use fairlead_server::transport::listener::{HttpListener, ListenSocket, Security};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Default for `--state-dir`.
const DEFAULT_STATE_DIR: &str = "/var/lib/fairlead/agent";
/// The configuration file that the packaged systemd unit uses.
const DEFAULT_CONFIG_FILE: &str = "/etc/fairlead/agent.toml";

/// Run the node agent. Name the servers with --server. Settings can also come from a TOML file given with --config.
#[derive(Args, Clone, Deserialize, Default)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct AgentArgs {
    #[command(subcommand)]
    #[serde(skip)]
    command: Option<AgentCommand>,
    /// Name of this node [default: the hostname, in lower case]
    #[arg(long, env = "FAIRLEAD_NODE_NAME")]
    node_name: Option<String>,
    /// Data plane: auto, nftables, ipvs, iptables or dry-run. auto selects the first of nftables, ipvs and iptables
    /// that the host supports; dry-run renders rules without installing them [default: auto]
    #[arg(long, env = "FAIRLEAD_MODE")]
    mode: Option<String>,
    /// Directory for the node's certificate and the last state received from the servers [default:
    /// /var/lib/fairlead/agent]
    #[arg(long, global = true, env = "FAIRLEAD_STATE_DIR")]
    state_dir: Option<PathBuf>,
    /// Address of this node, or one per IP family for dual-stack; 0.0.0.0 and :: leave the choice in that family to the
    /// agent [default: the source address towards the first server]
    #[arg(long, env = "FAIRLEAD_NODE_IP", value_name = "IP[,IP]")]
    node_ip: Option<String>,
    /// Interface whose address is this node's, unless --node-ip names one; for IPv6, also set --node-ip ::
    #[arg(long, env = "FAIRLEAD_NODE_INTERFACE", value_name = "NAME")]
    node_interface: Option<String>,
    /// Address range of all pods in the cluster, one per IP family. Traffic to a ClusterIP from outside it is
    /// masqueraded
    #[arg(long, env = "FAIRLEAD_CLUSTER_CIDR", value_name = "CIDR[,CIDR]")]
    cluster_cidr: Option<Cidrs>,
    /// Address range of this node's pods, one per IP family
    #[arg(long, env = "FAIRLEAD_POD_CIDR", value_name = "CIDR[,CIDR]")]
    pod_cidr: Option<Cidrs>,
    /// Address at which other nodes reach this node's UDP port 7473 through a NAT device, for a pod network with WireGuard
    #[arg(long, env = "FAIRLEAD_WIREGUARD_ENDPOINT", value_name = "IP:PORT")]
    wireguard_endpoint: Option<SocketAddr>,
    /// Seconds between WireGuard keepalives, which let other nodes reach this one behind NAT; 25 is usual [default: 0, none]
    #[arg(long, env = "FAIRLEAD_WIREGUARD_KEEPALIVE", value_name = "SECONDS")]
    wireguard_keepalive: Option<u16>,
    /// Masquerade all traffic to ClusterIPs
    #[arg(long, env = "FAIRLEAD_MASQUERADE_ALL")]
    masquerade_all: bool,
    /// How Services pass the host's firewall [default: auto]
    #[arg(long, env = "FAIRLEAD_HOST_FIREWALL")]
    host_firewall: Option<HostFirewall>,
    /// Set the forwarding and conntrack sysctls, routes and hairpin mode that Service traffic needs [default: auto]
    #[arg(long, env = "FAIRLEAD_HOST_NETWORK")]
    host_network: Option<HostChanges>,
    /// Ping two other nodes' hosts, so that the cluster detects a dead host within a second [default: auto]
    #[arg(long, env = "FAIRLEAD_HOST_MONITOR")]
    host_monitor: Option<HostMonitor>,
    /// Test Service paths through this and other nodes with TCP handshakes that no application sees [default: on]
    #[arg(long, env = "FAIRLEAD_PATH_PROBES")]
    path_probes: Option<PathProbes>,
    /// Test that the host's rules let the pod network's containers reach outside networks. Turn it off where a firewall
    /// is meant to stop them [default: on]
    #[arg(long, env = "FAIRLEAD_OUTBOUND_PROBES")]
    outbound_probes: Option<OutboundProbes>,
    /// ARP or NDP frames per second and IP family that announce or probe LoadBalancer addresses, from 5 to 10000
    /// [default: 40]
    #[arg(long, env = "FAIRLEAD_ANNOUNCE_RATE", value_name = "NUMBER")]
    announce_rate: Option<u32>,
    /// Kernel routing table to which the addresses of Routed pools are exported, for a routing daemon such as BIRD
    /// [default: 7453]
    #[arg(long, env = "FAIRLEAD_EXPORT_TABLE", value_name = "NUMBER")]
    export_table: Option<u32>,
    /// Where to serve DNS: auto (169.254.74.53, which the agent adds to the host), off or IP:PORT. auto means off with
    /// --mode dry-run or --host-network off [default: auto]
    #[arg(long, env = "FAIRLEAD_AGENT_LISTEN_DNS")]
    listen_dns: Option<String>,
    /// DNS behaviour when no server is reachable: serve-stale answers from the saved zone, strict fails the query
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
    /// TTL of the cluster's DNS records, from 0 to 3600 [default: the servers' value]
    #[arg(long, env = "FAIRLEAD_DNS_TTL", value_name = "SECONDS")]
    dns_ttl: Option<u32>,
    /// How long stale DNS answers are served, such as 30m [default: no limit]
    #[arg(long, env = "FAIRLEAD_DNS_MAX_STALE")]
    dns_max_stale: Option<String>,
    /// Seconds between heartbeats, which renew the node's lease; at least 1 [default: 10]
    #[arg(long, env = "FAIRLEAD_RENEW_SECONDS")]
    renew_seconds: Option<u32>,
    /// Seconds without a heartbeat after which this node counts as failed; must be greater than --renew-seconds
    /// [default: 50]
    #[arg(long, env = "FAIRLEAD_GRACE_SECONDS")]
    grace_seconds: Option<u32>,
    /// Prefix of the iptables chains: 1 to 7 capital letters or digits, starting with a letter. Change it to run
    /// alongside kube-proxy [default: KUBE]
    #[arg(long, global = true, env = "FAIRLEAD_CHAIN_PREFIX")]
    chain_prefix: Option<String>,
    /// Labels of this node, as comma-separated KEY=VALUE pairs
    #[arg(long, env = "FAIRLEAD_NODE_LABELS")]
    node_labels: Option<String>,
    /// Directory of workload manifests (Pods or the short form) to register for this host [default:
    /// /etc/fairlead/workloads.d]
    #[arg(long, env = "FAIRLEAD_WORKLOADS_DIR")]
    workloads_dir: Option<PathBuf>,
    /// Discover workloads in systemd units, and ask systemd why the agent stops: auto, off or a D-Bus address
    /// [default: auto]
    #[arg(long, env = "FAIRLEAD_SYSTEMD")]
    systemd: Option<String>,
    /// Discover labelled Podman and Docker containers: auto, off or comma-separated API socket paths. auto tries
    /// /run/podman/podman.sock and /run/docker.sock [default: auto]
    #[arg(long, env = "FAIRLEAD_CONTAINER_SOCKET")]
    container_socket: Option<String>,
    /// Address (IP:PORT) for the agent's /metrics and /livez, over plain HTTP. The servers list it at /sd/prometheus
    /// [default: disabled]
    #[arg(long, env = "FAIRLEAD_AGENT_LISTEN_METRICS")]
    #[arg(value_parser = settings::parse_listen_address)]
    listen_metrics: Option<SocketAddr>,
    /// Join token from `fairlead token create`; needed only while this node has no certificate that the servers
    /// accept
    #[arg(long, env = "FAIRLEAD_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// File that contains the join token. --token takes precedence, and a missing file counts as no token
    #[arg(long, env = "FAIRLEAD_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// TOML equivalent of the global `--server` flag.
    #[arg(skip)]
    server: Vec<String>,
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

/// How the connections to Services pass the host's firewall.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum HostFirewall {
    /// Open what the Services ask for, and keep the clients out that the firewall denies explicitly
    Auto,
    /// Accept all Service traffic from other machines ahead of the firewall, even from clients that it denies
    Bypass,
    /// Change nothing, and report problems in the node's conditions
    Off,
}

/// Whether the agent changes a part of the host's configuration.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum HostChanges {
    /// Make the changes that Service traffic needs
    Auto,
    /// Change nothing, and report problems in the node's conditions
    Off,
}

/// Whether the agent takes part in the detection of dead hosts.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum HostMonitor {
    /// Monitor other hosts if the agent has CAP_NET_RAW
    Auto,
    /// Send no probes. This host is not checked either, so it counts as failed only when its lease expires
    Off,
}

/// Whether the agent tests Service paths.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum PathProbes {
    /// Probe continuously, and for `fairlead check` and `fairlead why`
    On,
    /// Send no probes. `check` and `why` report this node's tests as not made
    Off,
}

/// Whether the agent tests the pods' way to outside networks.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum OutboundProbes {
    /// Probe continuously. The probes do not leave the host
    On,
    /// Send no such probes
    Off,
}

#[derive(Clone, Subcommand)]
enum AgentCommand {
    /// Run a program whenever this host gains an address of a pool with singleOwner, such as a cloud's floating address
    AddressHook {
        /// The program. Its arguments are the address and the name of its pool
        #[arg(long, env = "FAIRLEAD_HOOK_PROGRAM", default_value = AddressHook::DEFAULT_PROGRAM)]
        program: PathBuf,
        /// How often to run it again while this host has the address, from 1s to 24h
        #[arg(long, env = "FAIRLEAD_HOOK_INTERVAL", default_value = "60s", value_parser = crate::options::duration::parse)]
        interval: std::time::Duration,
    },
    /// Remove the rules, sets, virtual servers, addresses and routes that the agent created on this host, and restore
    /// the host settings that it changed. Stop the agent first
    Cleanup,
    /// Answer node-local DNS queries whenever the agent is not running. Run it as the agent's user, with the same settings
    DnsStandby,
    /// Delay a unit's stop or a container's replacement until no node sends it new connections, and wait until all nodes
    /// use it again. `fairlead restart` and `fairlead expose unit` do that for you, and also make hosts take turns
    ///
    /// To use it in a unit, add these lines to its [Service] section, before any other ExecStop=. The prefix -+ runs the
    /// command as root, and keeps its failure from stopping the unit:
    ///
    /// ExecStop=-+fairlead agent hold %n
    ///
    /// ExecStartPost=-+fairlead agent hold --start %n
    #[allow(rustdoc::broken_intra_doc_links, clippy::doc_markdown, reason = "the help quotes a unit file")]
    Hold(HoldArgs),
    /// Renew this node's certificate now, for example after `fairlead cert rotate client`. Restart a running agent to
    /// use the new certificate
    Renew,
}

/// Runs a subcommand, or the agent until a signal stops it. The kernel rules stay in place after the agent stops.
pub async fn main(global: &GlobalOptions, args: AgentArgs) -> anyhow::Result<()> {
    if matches!(args.command, Some(AgentCommand::DnsStandby)) {
        return standby::run(global, &args).await;
    }
    let file: AgentArgs = match global.settings_file() {
        explicit_path if args.command.is_some() => {
            settings::read_daemon_settings(explicit_path, Path::new(DEFAULT_CONFIG_FILE))?
        }
        Some(path) => settings::read(path)?,
        None => AgentArgs::default(),
    };
    let telemetry = telemetry::start(&Settings {
        filter: telemetry::DEFAULT_LOG_FILTER,
        format: global.log_format.or(file.log_format).unwrap_or_default(),
        otlp_endpoint: global.otlp_endpoint.clone().or_else(|| file.otlp_endpoint.clone()),
        service: "fairlead-agent",
        instance: args.node_name.clone().or_else(|| file.node_name.clone()).map_or_else(host_name, Ok)?,
    })?;
    if matches!(args.command, Some(AgentCommand::Cleanup)) {
        let prefix = args.chain_prefix.or(file.chain_prefix).unwrap_or_else(|| "KUBE".into());
        let state_dir = args.state_dir.or(file.state_dir).unwrap_or_else(|| DEFAULT_STATE_DIR.into());
        fairlead_agent::cleanup(&prefix, &state_dir).await.context("cleanup")?;
        crate::host_dns::warn_if_node_local_is_listed();
        return Ok(());
    }
    if matches!(args.command, Some(AgentCommand::Renew)) {
        let config = build_config(global, args, file)?;
        return fairlead_agent::sync::certificate::renew(&config).await.context("failed to renew the node certificate");
    }
    if let Some(AgentCommand::AddressHook { program, interval }) = &args.command {
        let hook = AddressHook::new(program, *interval)?;
        let state_dir = args.state_dir.or(file.state_dir).unwrap_or_else(|| DEFAULT_STATE_DIR.into());
        cancel_on_signal()?.run_until_cancelled(hook.run(&state_dir)).await;
        return Ok(());
    }
    if let Some(AgentCommand::Hold(hold_args)) = &args.command {
        return hold_args.run(&args.state_dir.or(file.state_dir).unwrap_or_else(|| DEFAULT_STATE_DIR.into())).await;
    }
    let (insecure, options) = (global.insecure || file.insecure, run_options(&args, &file)?);
    let listen_metrics = args.listen_metrics.or(file.listen_metrics);
    let token = load_token(&args, &file)?;
    let security = if insecure { AgentSecurity::Plain } else { AgentSecurity::Tls(token) };
    let ready = Arc::new(Notify::new());
    let metrics_port = bind_metrics(listen_metrics).await;
    let metrics = metrics_port.as_ref().map(ListenSocket::local_addr).transpose()?.or(listen_metrics);
    let config = Config { security, metrics, opened: Some(ready.clone()), ..build_config(global, args, file)? };
    // A clone would take the node over as soon as the original is down.
    anyhow::ensure!(!machine::is_another(&config.state_dir), machine::ADVICE);
    if let Err(error) = machine::claim(&config.state_dir) {
        tracing::warn!(%error, "cannot record this machine in the state directory, so a clone would go unnoticed");
    }
    stop_agent_on_signal(&options.stop)?;
    // The agent cancels it once it has handed its traffic over.
    let cancel = CancellationToken::new();
    let (liveness, status) = (config.standing.clone(), config.standing.clone());
    let is_alive = move || {
        let agent_status = liveness.clone();
        async move { agent_status.is_alive().await }
    };
    tokio::spawn(notify::run_notifier(ready, is_alive, move || status.status_line(), cancel.clone()));
    let render =
        telemetry::install_metrics(&[fairlead_agent::metrics::METRICS, fairlead_server_dns::metrics::METRICS])?;
    metrics::gauge!("fairlead_build_info", "version" => env!("CARGO_PKG_VERSION")).set(1.0);
    if let Some(address) = listen_metrics {
        let traffic = options.traffic.clone();
        let scrape = move || async move { traffic.render_metrics().await + &render() };
        let router = axum::Router::new()
            .route("/metrics", axum::routing::get(scrape))
            .route("/livez", axum::routing::get(|| async { "ok\n" }));
        tokio::spawn(serve_metrics(address, metrics_port, router, cancel.clone()));
    }
    let result = fairlead_agent::run_with(config, options, cancel).await.context("agent");
    telemetry.shutdown().await;
    result
}

/// Returns the join token. A node that has joined starts even if that is unusable.
fn load_token(args: &AgentArgs, file: &AgentArgs) -> anyhow::Result<Option<JoinToken>> {
    let load = |from: &AgentArgs| settings::load_token(from.token.as_deref(), from.token_file.as_deref()).transpose();
    let state_dir = args.state_dir.as_deref().or(file.state_dir.as_deref()).unwrap_or(Path::new(DEFAULT_STATE_DIR));
    match load(args).or_else(|| load(file)).transpose() {
        Err(error) if matches!(fairlead_agent::view::store::read_cluster(state_dir), Ok(Some(_))) => {
            tracing::warn!("starting without a join token: {error:#}");
            Ok(None)
        }
        result => result,
    }
}

fn run_options(args: &AgentArgs, file: &AgentArgs) -> anyhow::Result<RunOptions> {
    let listen = match args.listen_dns.as_deref().or(file.listen_dns.as_deref()) {
        None | Some("auto") => DnsListen::NodeLocal,
        Some("off") => DnsListen::Off,
        Some(text) => DnsListen::Address(
            settings::parse_listen_address(text)
                .ok()
                .with_context(|| format!("invalid --listen-dns {text:?}: must be auto, off or IP:PORT"))?,
        ),
    };
    let server = dns_flags::options(
        args.dns_upstream.as_deref().or(file.dns_upstream.as_deref()),
        args.dns_allow_recursion.as_deref().or(file.dns_allow_recursion.as_deref()),
        args.dns_consistency.as_deref().or(file.dns_consistency.as_deref()),
    )?;
    let mut options = RunOptions::default();
    let host_firewall = args.host_firewall.or(file.host_firewall);
    options.manage_firewall = host_firewall != Some(HostFirewall::Off);
    options.bypass_firewall = host_firewall == Some(HostFirewall::Bypass);
    options.manage_network = args.host_network.or(file.host_network) != Some(HostChanges::Off);
    options.monitor_hosts = args.host_monitor.or(file.host_monitor) != Some(HostMonitor::Off);
    options.probe_paths = args.path_probes.or(file.path_probes) != Some(PathProbes::Off);
    options.probe_outbound = args.outbound_probes.or(file.outbound_probes) != Some(OutboundProbes::Off);
    options.announce_rate = args.announce_rate.or(file.announce_rate).unwrap_or(options.announce_rate);
    options.wireguard_endpoint = args.wireguard_endpoint.or(file.wireguard_endpoint);
    options.wireguard_keepalive_seconds = args.wireguard_keepalive.or(file.wireguard_keepalive).unwrap_or(0);
    options.export_table = args.export_table.or(file.export_table).unwrap_or(options.export_table);
    options.node_interface = args.node_interface.clone().or_else(|| file.node_interface.clone());
    options.dns = Some(DnsOptions {
        listen,
        server,
        stale: dns_flags::stale_policy(args.dns_stale.as_deref().or(file.dns_stale.as_deref()))?,
        max_stale: dns_flags::max_stale(args.dns_max_stale.as_deref().or(file.dns_max_stale.as_deref()))?,
        ttl_seconds: dns_flags::ttl(args.dns_ttl.or(file.dns_ttl))?,
    });
    Ok(options)
}

/// Binds the metrics port, if one is configured. A failure must not leave the node without its Services.
async fn bind_metrics(address: Option<SocketAddr>) -> Option<ListenSocket> {
    let address = address?;
    let warn = |error: &std::io::Error| tracing::warn!(%error, %address, "cannot open --listen-metrics; retrying");
    ListenSocket::open(address).await.inspect_err(warn).ok()
}

/// Serves the metrics as soon as their address is up and their port is free.
async fn serve_metrics(
    address: SocketAddr,
    mut socket: Option<ListenSocket>,
    router: axum::Router,
    cancel: CancellationToken,
) {
    const RETRY_INTERVAL: std::time::Duration = std::time::Duration::from_secs(2);
    let listener = loop {
        if let Some(listener) = socket.and_then(|socket| HttpListener::new(socket, Security::Plain).ok()) {
            break listener;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        socket = ListenSocket::open(address).await.ok();
    };
    tokio::spawn(fairlead_server::http::run_server(listener, router, Limits::METRICS, cancel));
}

fn build_config(global: &GlobalOptions, args: AgentArgs, file: AgentArgs) -> anyhow::Result<Config> {
    let servers = if global.server.is_empty() { file.server } else { global.server.clone() };
    anyhow::ensure!(!servers.is_empty(), "no servers configured; set --server HOST:7400[,HOST:7400...]");
    let defaults = Config::default();
    let mode = args.mode.or(file.mode).unwrap_or_else(|| "auto".into());
    let renew_seconds = args.renew_seconds.or(file.renew_seconds).unwrap_or(defaults.renew_seconds);
    let grace_seconds = args.grace_seconds.or(file.grace_seconds).unwrap_or(defaults.grace_seconds);
    anyhow::ensure!(
        renew_seconds > 0 && grace_seconds > renew_seconds,
        "--renew-seconds must be at least 1, and --grace-seconds must be greater than --renew-seconds"
    );
    let node_ips = args.node_ip.or(file.node_ip).as_deref().map(settings::parse_node_ips).transpose()?;
    Ok(Config {
        node_name: args.node_name.or(file.node_name).map_or_else(host_name, Ok)?,
        servers,
        mode: mode.parse::<Mode>().map_err(|error| anyhow::anyhow!("{error}"))?,
        state_dir: args.state_dir.or(file.state_dir).unwrap_or_else(|| DEFAULT_STATE_DIR.into()),
        node_ip: node_ips.map(|(first, _)| first),
        other_node_ip: node_ips.and_then(|(_, other)| other),
        renew_seconds,
        grace_seconds,
        chain_prefix: args.chain_prefix.or(file.chain_prefix).unwrap_or(defaults.chain_prefix),
        cluster_cidrs: args.cluster_cidr.or(file.cluster_cidr).iter().flat_map(Cidrs::iter).collect(),
        pod_cidrs: args.pod_cidr.or(file.pod_cidr).iter().flat_map(Cidrs::iter).collect(),
        masquerade_all: args.masquerade_all || file.masquerade_all,
        workloads: Some(WorkloadSettings {
            dir: args.workloads_dir.or(file.workloads_dir),
            systemd: parse_bus(args.systemd.or(file.systemd)),
            containers: parse_sockets(args.container_socket.or(file.container_socket)),
        }),
        labels: parse_labels(args.node_labels.or(file.node_labels).as_deref().unwrap_or_default())?,
        ..defaults
    })
}

fn parse_bus(value: Option<String>) -> Bus {
    match value.as_deref() {
        None | Some("auto") => Bus::Auto,
        Some("off") => Bus::Off,
        Some(address) => Bus::At(address.to_owned()),
    }
}

fn parse_sockets(value: Option<String>) -> Sockets {
    match value.as_deref() {
        None | Some("auto") => Sockets::Auto,
        Some("off") => Sockets::Off,
        Some(paths) => {
            let path = |text: &str| PathBuf::from(text.trim().trim_start_matches("unix://"));
            Sockets::At(paths.split(',').filter(|text| !text.trim().is_empty()).map(path).collect())
        }
    }
}

fn parse_labels(text: &str) -> anyhow::Result<BTreeMap<String, String>> {
    let pairs = text.split(',').map(str::trim).filter(|pair| !pair.is_empty());
    pairs
        .map(|pair| {
            let (key, value) =
                pair.split_once('=').with_context(|| format!("--node-labels: {pair:?} is not key=value"))?;
            Ok((key.to_owned(), value.to_owned()))
        })
        .collect()
}
