//! `fairlead dev`: a server, an agent and an echo pod in one process, usable within two seconds.
//!
//! As root, the data plane runs in its own network namespace, which is deleted on exit. Otherwise rules are only
//! rendered. `dev run` needs no root, because it moves the whole process into a `sandbox`.
//!
//! It is not for production: it has one member and uses plaintext on loopback.

mod dns_relay;
mod echo;
mod exec;
mod netns;
mod run;
mod sample;
mod sandbox;

use crate::daemon::{cancel_on_signal, dns_flags};
use crate::dev_discovery;
use crate::options::GlobalOptions;
use crate::options::service_cidr::service_cidr;
use crate::options::settings::parse_listen_address;
use crate::telemetry::Settings;
use crate::{client, telemetry};
use anyhow::Context as _;
use clap::{Args, Subcommand, ValueEnum};
use fairlead_agent::Mode;
use fairlead_server::machine::ranges::Cidrs;
use fairlead_server::maintenance::quota::Limits;
use fairlead_server_dns::StalePolicy;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// Name of the single member and of the single node.
const NAME: &str = "dev";

/// The DNS suffix of Services.
const CLUSTER_DOMAIN: &str = "cluster.local";

/// The configurations for `fairlead` and for kubectl, in the data directory.
const CLIENT_CONFIG: &str = "client.yaml";
const KUBECONFIG: &str = "kubeconfig.yaml";

const DISCOVERY_HINT: &str =
    "Without another client configuration, fairlead commands use this instance: --config is optional.";
const UI_HINT: &str = "`fairlead ui` shows the cluster in a browser.";
const EXEC_HINT: &str = "`fairlead dev exec COMMAND` runs a command that can reach Services by ClusterIP and by name.";
const RUN_HINT: &str = "`fairlead dev run` starts a temporary cluster that carries real packets, without root.";

/// The network namespace in which rules are installed.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Netns {
    /// A temporary network namespace; needs root
    Own,
    /// The host's network namespace
    Host,
}

/// Run a server, an agent and an echo pod in one process.
#[derive(Args)]
pub struct DevArgs {
    /// Directory for the data and the generated client.yaml and kubeconfig.yaml [default: ~/.local/share/fairlead/dev]
    #[arg(long, env = "FAIRLEAD_DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// Data plane: auto, nftables, ipvs, iptables or dry-run. auto selects the first of nftables, ipvs and iptables
    /// that the host supports; without root it only renders the rules, like dry-run
    #[arg(long, default_value = "auto", env = "FAIRLEAD_MODE")]
    mode: String,
    /// Network namespace in which to install the rules
    #[arg(long, value_enum, default_value = "own")]
    netns: Netns,
    /// Listen address of the gRPC API
    #[arg(long, default_value = "127.0.0.1:7400", env = "FAIRLEAD_LISTEN_GRPC")]
    #[arg(value_parser = parse_listen_address)]
    listen_grpc: SocketAddr,
    /// Listen address for Raft; keep it the same for one data directory [default: 127.0.0.1, on the gRPC port plus 1]
    #[arg(long)]
    #[arg(value_parser = parse_listen_address)]
    listen_peer: Option<SocketAddr>,
    /// Listen address of the Kubernetes API, /livez and /readyz, over plain HTTP
    #[arg(long, default_value = "127.0.0.1:7443", env = "FAIRLEAD_LISTEN_HTTPS")]
    #[arg(value_parser = parse_listen_address)]
    listen_https: SocketAddr,
    /// Listen address for DNS, over UDP and TCP
    #[arg(long, default_value = "127.0.0.1:7453", env = "FAIRLEAD_LISTEN_DNS")]
    #[arg(value_parser = parse_listen_address)]
    listen_dns: SocketAddr,
    /// Comma-separated resolvers for names outside the cluster, or none [default: the host's resolvers]
    #[arg(long, env = "FAIRLEAD_DNS_UPSTREAM", value_delimiter = ',', value_name = "[ZONE=]IP[:PORT]")]
    dns_upstream: Option<Vec<String>>,
    /// Listen address for /metrics, /livez and /readyz
    #[arg(long, default_value = "127.0.0.1:7490", env = "FAIRLEAD_LISTEN_METRICS")]
    #[arg(value_parser = parse_listen_address)]
    listen_metrics: SocketAddr,
    /// Range of ClusterIPs, or one per IP family for dual-stack
    #[arg(long, default_value = "10.96.0.0/12", env = "FAIRLEAD_SERVICE_CIDR", value_name = "CIDR[,CIDR]")]
    service_cidr: Cidrs,
    /// Do not create the echo Pod and Service
    #[arg(long)]
    empty: bool,
    #[command(subcommand)]
    command: Option<DevCommand>,
    /// Set by [`prepare`].
    #[arg(skip)]
    sandbox: Option<sandbox::Sandbox>,
}

#[derive(Subcommand)]
enum DevCommand {
    /// Run a command where the Services of a running `fairlead dev` are reachable by ClusterIP and by name
    Exec(exec::ExecArgs),
    /// Run a command in a temporary cluster of its own, which needs no root
    Run(run::RunArgs),
}

impl DevArgs {
    /// Returns the arguments of `dev run`, if that is the command.
    fn run_args(&self) -> Option<&run::RunArgs> {
        match &self.command {
            Some(DevCommand::Run(args)) => Some(args),
            Some(DevCommand::Exec(_)) | None => None,
        }
    }
}

/// The data plane of this instance: its mode, network namespace and addresses.
struct DevDataplane {
    mode: Mode,
    /// The dedicated network namespace, if any. It must be removed explicitly.
    netns: Option<netns::Namespace>,
    /// The node's addresses, one per IP family.
    node_ips: Vec<IpAddr>,
    /// The echo pod's addresses, one per IP family.
    echo: Vec<SocketAddr>,
}

/// Enters the namespaces of `dev run`, if that is the command. Call this before starting any thread.
pub fn prepare(args: &mut DevArgs) -> anyhow::Result<()> {
    let Some(run_args) = args.run_args() else { return Ok(()) };
    anyhow::ensure!(args.netns == Netns::Own, "`dev run` has a network namespace of its own: leave out --netns host");
    let has_echo_service = !args.empty && args.mode.parse::<Mode>().ok() != Some(Mode::DryRun);
    anyhow::ensure!(
        has_echo_service || !run_args.command.is_empty(),
        "with --empty or --mode dry-run, no echo Service answers: give `dev run` a command"
    );
    args.data_dir.get_or_insert_with(|| Path::new(sandbox::PRIVATE_DIR).join("fairlead"));
    // The host's name servers are out of reach.
    args.dns_upstream.get_or_insert_with(|| vec!["none".to_owned()]);
    args.sandbox = Some(sandbox::Sandbox::enter()?);
    Ok(())
}

/// Runs `dev exec`, or the development cluster until a signal stops it or the command of `dev run` ends.
pub async fn main(global: &GlobalOptions, args: DevArgs) -> anyhow::Result<ExitCode> {
    if let Some(DevCommand::Exec(command)) = &args.command {
        anyhow::ensure!(
            (global.config.is_none() || global.config_from_env) && global.namespace.is_none(),
            "`dev exec` takes neither --config nor --namespace: it uses the first `fairlead dev` that root started"
        );
        return exec::run(command).map(|()| ExitCode::SUCCESS);
    }
    let start_time = Instant::now();
    let telemetry = telemetry::start(&Settings {
        // The terminal of `dev run` belongs to its command.
        filter: if args.sandbox.is_some() { "error" } else { "warn,openraft=error" },
        format: global.log_format.unwrap_or_default(),
        otlp_endpoint: global.otlp_endpoint.clone(),
        service: "fairlead-dev",
        instance: NAME.to_owned(),
    })?;
    let data_dir = args.data_dir.clone().map_or_else(default_data_dir, Ok)?;
    std::fs::create_dir_all(&data_dir)
        .with_context(|| format!("failed to create the data directory {}", data_dir.display()))?;
    // `dev run` has nothing to clean up before its command starts, and then passes signals on.
    let cancel = if args.sandbox.is_some() { CancellationToken::new() } else { cancel_on_signal()? };
    let dataplane = set_up_dataplane(&args).await?;
    let result = run_cluster(&args, &data_dir, &dataplane, start_time, &cancel).await;
    if let Some(netns) = dataplane.netns {
        netns.remove().await;
    }
    telemetry.shutdown().await;
    result
}

/// Runs the server for as long as [`run_node`] takes.
async fn run_cluster(
    args: &DevArgs,
    data_dir: &Path,
    dataplane: &DevDataplane,
    start_time: Instant,
    cancel: &CancellationToken,
) -> anyhow::Result<ExitCode> {
    let (started, ready) = oneshot::channel();
    let mut options = fairlead_server::RunOptions::default();
    options.find_overlaps = (args.netns == Netns::Host).then_some(fairlead_agent::host::find_overlaps);
    options.dns = dns_flags::options(args.dns_upstream.as_deref(), None, None)?;
    let config = server_config(args, data_dir)?;
    let server = tokio::spawn(fairlead_server::run_with(config, options, cancel.clone(), Some(started)));
    if ready.await.is_err() {
        server.await?.context("server")?;
        return Ok(ExitCode::SUCCESS);
    }
    let result = run_node(args, data_dir, dataplane, start_time, cancel).await;
    cancel.cancel();
    let exit_result = server.await?;
    let code = result?;
    exit_result.context("server")?;
    Ok(code)
}

/// Runs the agent and the echo Service, and then the command of `dev run`, if that is what the user started.
async fn run_node(
    args: &DevArgs,
    data_dir: &Path,
    dataplane: &DevDataplane,
    start_time: Instant,
    cancel: &CancellationToken,
) -> anyhow::Result<ExitCode> {
    // The agent gets a token of its own, so that its failure is not taken for a signal.
    let agent = tokio::spawn(fairlead_agent::run(agent_config(args, data_dir, dataplane), cancel.child_token()));
    let config = data_dir.join(CLIENT_CONFIG);
    client::write_client_config(&config, &[args.listen_grpc.to_string()])?;
    client::write_kubeconfig(&data_dir.join(KUBECONFIG), args.listen_https)?;
    let netns = dataplane.netns.as_ref().map(netns::Namespace::path);
    if let Some(netns) = &netns {
        dns_relay::start(netns, args.listen_dns)?;
    }
    let announced = dev_discovery::announce(&dev_discovery::Instance { server: args.listen_grpc, netns });
    let serve = async {
        let vip = sample::create_echo_service(args, dataplane).await?;
        if let Some(run_args) = args.run_args() {
            return run::run(run_args, data_dir).await;
        }
        println!(
            "ready in {:.2} s: data in {}, data plane {}",
            start_time.elapsed().as_secs_f64(),
            data_dir.display(),
            describe_dataplane(dataplane)
        );
        print_banner(args, dataplane, &config, vip.as_deref());
        print_hints(dataplane, announced);
        std::future::pending().await
    };
    tokio::select! {
        result = serve => return result,
        exit_result = agent => exit_result?.context("agent")?,
        () = cancel.cancelled() => {}
    }
    Ok(ExitCode::SUCCESS)
}

fn print_hints(dataplane: &DevDataplane, announced: std::io::Result<()>) {
    println!("{UI_HINT}");
    match announced {
        Ok(()) if dataplane.netns.is_some() => {
            crate::console::write_lines(std::io::stdout(), &format!("{DISCOVERY_HINT}\n{EXEC_HINT}"))
        }
        Ok(()) => println!("{DISCOVERY_HINT}"),
        Err(error) => println!("Commands reach this instance only with --config. Is another one running? ({error})"),
    }
    if dataplane.mode == Mode::DryRun {
        println!("{RUN_HINT}");
    }
}

fn print_banner(args: &DevArgs, dataplane: &DevDataplane, config: &Path, vip: Option<&str>) {
    println!("  fairlead --config {} get svc", config.display());
    println!("  kubectl --kubeconfig {} get svc", config.with_file_name(KUBECONFIG).display());
    let Some(vip) = vip else { return };
    println!("  dig +short -p {} @{} echo.default.svc.cluster.local", args.listen_dns.port(), args.listen_dns.ip());
    match dataplane.netns.as_ref().and_then(netns::Namespace::name) {
        Some(name) => println!("  ip netns exec {name} curl -s http://{vip}/"),
        None if dataplane.mode == Mode::DryRun => {
            println!("  fairlead --config {} dataplane list -o rules", config.display())
        }
        None => println!("  curl -s http://{vip}/"),
    }
}

fn describe_dataplane(dataplane: &DevDataplane) -> String {
    match (dataplane.netns.as_ref().and_then(netns::Namespace::name), dataplane.mode) {
        (Some(name), mode) => format!("{mode} in network namespace {name}"),
        (None, Mode::DryRun) => "rendered only (dry-run)".to_owned(),
        (None, mode) => format!("{mode} on this host"),
    }
}

async fn set_up_dataplane(args: &DevArgs) -> anyhow::Result<DevDataplane> {
    let is_root = nix::unistd::geteuid().is_root();
    let mode: Mode = args.mode.parse().map_err(|error| anyhow::anyhow!("{error}"))?;
    let loopback = IpAddr::V4(Ipv4Addr::LOCALHOST);
    let namespace = if args.sandbox.is_some() {
        netns::Namespace::configure_current(args.service_cidr).await?
    } else if mode == Mode::DryRun || (mode == Mode::Auto && !is_root) || args.netns == Netns::Host {
        let mode = fairlead_agent::resolve_mode(mode, None).await?;
        let echo = if args.empty { SocketAddr::new(loopback, 0) } else { echo::start_on_host(loopback)? };
        return Ok(DevDataplane { mode, netns: None, node_ips: vec![loopback], echo: vec![echo] });
    } else {
        anyhow::ensure!(is_root, "creating a network namespace needs root; use sudo, `dev run` or --mode dry-run");
        netns::Namespace::create(&format!("fairlead-dev-{}", std::process::id()), args.service_cidr).await?
    };
    let mode = match fairlead_agent::resolve_mode(mode, Some(namespace.path())).await {
        Ok(mode) => mode,
        Err(error) => {
            namespace.remove().await;
            return Err(error.into());
        }
    };
    // One address per Service IP family, in the same order, because an endpoint must match its Service's family.
    let per_family = |v4: Ipv4Addr, v6: Ipv6Addr| -> Vec<IpAddr> {
        args.service_cidr.iter().map(|cidr| if cidr.addr().is_ipv4() { v4.into() } else { v6.into() }).collect()
    };
    let node_ips = per_family(netns::NODE_IP, netns::NODE_IPV6);
    let pod_ips = per_family(netns::POD_IP, netns::POD_IPV6);
    let echo: Vec<SocketAddr> = pod_ips.into_iter().map(|ip| SocketAddr::new(ip, 8080)).collect();
    for address in echo.iter().filter(|_| !args.empty) {
        echo::start_in_namespace(&namespace.path(), *address)?;
    }
    Ok(DevDataplane { mode, netns: Some(namespace), node_ips, echo })
}

fn server_config(args: &DevArgs, data_dir: &Path) -> anyhow::Result<fairlead_server::Config> {
    // The peer address is stored in the member list, so it cannot be an ephemeral port.
    let next_port = SocketAddr::from(([127, 0, 0, 1], args.listen_grpc.port().checked_add(1).unwrap_or(7401)));
    let peer = args.listen_peer.unwrap_or(next_port);
    Ok(fairlead_server::Config {
        // Allow any external IP, since this network is private to the instance.
        external_ip_cidrs: vec!["0.0.0.0/0".parse()?, "::/0".parse()?],
        name: NAME.into(),
        data_dir: data_dir.join("server"),
        listen_grpc: args.listen_grpc,
        listen_peer: peer,
        listen_https: args.listen_https,
        listen_dns: args.listen_dns,
        listen_metrics: args.listen_metrics,
        advertise_grpc: None,
        advertise_https: None,
        initial_cluster: vec![(NAME.into(), peer.to_string())],
        service_cidr: service_cidr(Some(args.service_cidr))?,
        node_ports: (30_000, 32_767),
        cluster_domain: CLUSTER_DOMAIN.into(),
        dns_stale: StalePolicy::ServeStale,
        render_metrics: telemetry::install_metrics(&[
            fairlead_server::metrics::METRICS,
            fairlead_agent::metrics::METRICS,
            fairlead_server_dns::metrics::METRICS,
        ])?,
        limits: Limits::default(),
        backups: None,
        tls: None,
        join: None,
        opened: None,
    })
}

fn agent_config(args: &DevArgs, data_dir: &Path, dataplane: &DevDataplane) -> fairlead_agent::Config {
    fairlead_agent::Config {
        node_name: NAME.into(),
        servers: vec![args.listen_grpc.to_string()],
        mode: dataplane.mode,
        state_dir: data_dir.join("agent"),
        node_ip: dataplane.node_ips.first().copied(),
        other_node_ip: dataplane.node_ips.get(1).copied(),
        renew_seconds: 1,
        grace_seconds: 5,
        netns: dataplane.netns.as_ref().map(netns::Namespace::path),
        ..fairlead_agent::Config::default()
    }
}

fn default_data_dir() -> anyhow::Result<PathBuf> {
    let home = std::env::var_os("HOME").context("HOME is not set; pass --data-dir")?;
    Ok(PathBuf::from(home).join(".local/share/fairlead/dev"))
}
