//! Starts the agent's tasks and connects them, and removes what an agent installed.

mod failover;
pub mod modes;
mod pod_network;
mod workloads;

use crate::config::{Config, DnsListen, Mode, RunOptions};
use crate::diagnostics::inspect::{Inspector, WithInventory};
use crate::diagnostics::queries::DataplaneQueries;
use crate::dns::{self, NodeDns};
use crate::error::{AgentError, run_blocking};
use crate::health::HealthChecks;
use crate::host::{DnsAddress, Host};
use crate::kernel::Kernel;
use crate::kernel::capabilities;
use crate::kernel::dry_run::DryRun;
use crate::kernel::keeper::{self, Inventory};
use crate::kernel::linux::{Iptables, Ipvs, Nftables};
use crate::kernel::prefix_history::PrefixHistory;
use crate::plan::{ChainNames, HostFacts, IptablesPlane, IpvsPlane, NftablesPlane, NodeFacts, Plane};
use crate::probe::ProbeController;
use crate::reconcile::Reconciler;
use crate::reconcile::consistent_read::KernelReader;
use crate::reconcile::drift_reports::DriftReports;
use crate::reconcile::status::Progress;
use crate::sync::certificate::NodeCertificate;
use crate::sync::{Greeting, SyncClient};
use crate::view::shared::{ClusterFacts, SharedView};
use crate::view::store;
use crate::view::store::{SavedState, ViewStore};
use crate::workload::systemd::Bus;
use crate::{announce, host, shutdown, sync};
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::tasks::Tasks;
use fairlead_proto::v1::Hello;
use fairlead_proto::view::NodeView;
use futures::future::BoxFuture;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// Time that tasks get to finish at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Capacity of the queue of read requests to the reconcile loop.
const READ_REQUEST_CAPACITY: usize = 4;

/// Runs an agent until `cancel` is cancelled. Its rules stay in the kernel afterwards.
///
/// Cancelling hands nothing over to other nodes; [`RunOptions::stop`] does. At shutdown:
/// 1. The sync stream closes, and the node's lease starts to run out. DNS answers the queries in flight.
/// 2. A kernel update in progress completes.
/// 3. Probes stop.
/// 4. The state directory is unlocked.
///
/// # Errors
/// Returns [`AgentError`] if the agent cannot start or a task exits unexpectedly.
pub fn run(config: Config, cancel: CancellationToken) -> BoxFuture<'static, Result<(), AgentError>> {
    run_with(config, RunOptions::default(), cancel)
}

/// Like [`run`], with further options.
///
/// # Errors
/// As for [`run`].
pub fn run_with(
    config: Config,
    options: RunOptions,
    cancel: CancellationToken,
) -> BoxFuture<'static, Result<(), AgentError>> {
    // Boxed so that the future is compiled once in this crate, not in every program that calls it.
    Box::pin(start(config, options, cancel))
}

async fn start(config: Config, options: RunOptions, cancel: CancellationToken) -> Result<(), AgentError> {
    let names = ChainNames::new(&config.chain_prefix)?;
    validate_config(&config)?;
    failover::validate_export_table(options.export_table)?;
    failover::validate_announce_rate(options.announce_rate)?;
    if mutant::is_on(Mutant::FlushOnStart) {
        mutant::flush();
    }
    let mode = modes::resolve(config.mode, config.netns.clone()).await?;
    let (store, loaded) = ViewStore::open(&config.state_dir)?;
    let certificate = Arc::new(NodeCertificate::open(&config)?);
    certificate.set_servers(sync::merge_servers(&config.servers, &loaded.cluster.servers));
    let mut tasks = Tasks::new(cancel.clone());
    // DNS starts first, because the host may need it to resolve the servers' names.
    let dns = start_dns(&config, &options, mode, &certificate, &mut tasks, &cancel).await?;
    let node_ip = resolve_node_ip(&config, &loaded.view).await?;
    let namespace = config.netns.clone().filter(|_| mode != Mode::DryRun);
    let cluster = sync::cluster_facts(&config.servers, &loaded.cluster);
    let facts = NodeFacts {
        node_name: config.node_name.clone(),
        node_ips: std::iter::once(node_ip).chain(config.other_node_ip).collect(),
        names: names.clone(),
        local_cidrs: if config.cluster_cidrs.is_empty() { &config.pod_cidrs } else { &config.cluster_cidrs }.clone(),
        service_cidrs: cluster.service_cidrs,
        servers: cluster.servers,
        masquerade_all: config.masquerade_all,
        tcp_be_liberal: true,
        host: HostFacts { leave_firewall_closed: !options.manage_firewall, ..HostFacts::default() },
    };
    let startup = Startup {
        config,
        options,
        store,
        loaded,
        facts,
        node_ip,
        namespace: namespace.clone(),
        certificate,
        dns,
        tasks,
        cancel,
    };
    match mode {
        Mode::DryRun => startup.serve::<IptablesPlane>(Arc::new(DryRun::default())).await,
        Mode::Nftables => startup.serve::<NftablesPlane>(Arc::new(Nftables::new(namespace))).await,
        Mode::Ipvs => {
            let kernel = Arc::new(Ipvs::new(namespace.clone()));
            let (ipvs, state_dir) = (kernel.clone(), startup.config.state_dir.clone());
            let prepare = move || {
                host::record_ipvs_sysctls(namespace.as_deref(), &state_dir);
                Ok(ipvs.prepare()?)
            };
            run_blocking(prepare).await?;
            startup.serve::<IpvsPlane>(kernel).await
        }
        _ => {
            let kernel = Arc::new(Iptables::new(names.clone()).in_namespace(namespace));
            let (iptables, had_view) = (kernel.clone(), startup.loaded.view.revision > 0);
            run_blocking(move || modes::check_owner(iptables.as_ref(), &names, had_view)).await?;
            startup.serve::<IptablesPlane>(kernel).await
        }
    }
}

/// Everything needed to start the agent's tasks, except the kernel backend.
struct Startup {
    config: Config,
    options: RunOptions,
    store: ViewStore,
    loaded: SavedState,
    facts: NodeFacts,
    node_ip: IpAddr,
    namespace: Option<PathBuf>,
    certificate: Arc<NodeCertificate>,
    dns: StartedDns,
    tasks: Tasks,
    cancel: CancellationToken,
}

impl Startup {
    async fn serve<P: Plane>(self, kernel: Arc<dyn Kernel<P>>) -> Result<(), AgentError> {
        let Self { config, options, store, loaded, facts, node_ip, namespace, certificate, dns, mut tasks, cancel } =
            self;
        let (mode, names) = (kernel.mode(), facts.names.clone());
        let prefix_history = record_chain_prefix(&config, &names, mode);
        let status = config.standing.clone();
        tracing::info!(node = config.node_name, mode, %node_ip, revision = loaded.view.revision, "starting agent");
        let shared = Arc::new(SharedView::new(loaded.view, ClusterFacts::from(&facts)));
        let (progress, progress_rx) = watch::channel(Progress::default());
        status.set_dataplane(mode, progress_rx.clone());
        let (read_tx, read_rx) = mpsc::channel(READ_REQUEST_CAPACITY);
        let drift_reports: Arc<DriftReports> = Arc::default();
        let reader = KernelReader { kernel: kernel.clone(), asks: read_tx };
        let inventory = Inventory::default();
        let inspect = WithInventory {
            data_plane: Inspector { reader, facts: facts.clone() },
            inventory: inventory.clone(),
            namespace: namespace.clone(),
        };
        let dataplane = Arc::new(DataplaneQueries {
            mode,
            inspect: Box::new(inspect),
            drifts: drift_reports.clone(),
            facts: facts.clone(),
            shared: shared.clone(),
            namespace: namespace.clone(),
            progress: progress_rx.clone(),
        });
        let greeting = build_greeting(&config, mode, node_ip);
        let host_options = host_options(&config, &options, mode == "ipvs", &inventory);
        let host = match mode {
            "dry-run" => Host::unmanaged(node_ip),
            _ => Host::start(host_options, &config.servers, node_ip, &mut tasks, &cancel).await?,
        };
        tasks.spawn_infallible("hangs", host::hangs::report(host.reporter(), cancel.clone()));
        pod_network::start(&config, &options, &shared, &host, &inventory, &mut tasks, &cancel).await;
        shared.set_dns_address(dns.listener);
        if let Some(address) = dns.node_local {
            let address = address.with_inventory(inventory.clone());
            tasks.spawn_infallible("dns address", address.maintain(Some(host.reporter()), cancel.clone()));
        }
        let failover =
            failover::start(&config, &options, &dataplane, &host.reporter(), &inventory, &mut tasks, &cancel);
        let (link, ejections) = (failover.link.clone(), failover.ejections.clone());
        let sync =
            SyncClient::from_parts(greeting, certificate.clone(), shared.clone(), dataplane, store, loaded.cluster)
                .with_status(status.clone());
        let sync = sync.with_host(host.node_ip.clone(), host.report).with_failover(failover);
        let (health_view, node_name) = (shared.clone(), facts.node_name.clone());
        let (sync, local_workloads, probe_link) =
            workloads::start(sync, &config, &shared, host.published, &mut tasks, &cancel)?;
        let bus = config.workloads.as_ref().map_or(Bus::Off, |settings| settings.systemd.clone());
        tasks.spawn_infallible("shutdown", shutdown::run(options.stop.clone(), bus.clone(), link, cancel.clone()));
        let probes = ProbeController::from_parts(shared.clone(), sync.pod_reports(), node_ip, local_workloads, bus)
            .with_node_ip_updates(host.node_ip)
            .with_workloads(probe_link);
        let reconcile = Reconciler::new(shared, kernel, facts, progress)
            .with_diagnostics(read_rx, drift_reports)
            .with_ejections(ejections.clone())
            .with_resets(crate::reset::start(mode, namespace.clone(), &mut tasks, &cancel))
            .with_status(status);
        tasks.spawn_on_thread("reconcile", reconcile.with_host(host.controller).run(cancel.clone()));
        tasks.spawn_infallible("sync", sync.run(cancel.clone()));
        tasks.spawn_infallible("certificate", certificate.run(cancel.clone()));
        tasks.spawn_infallible("probe", probes.run(namespace.clone(), cancel.clone()));
        let checks = HealthChecks::new(health_view, node_name, progress_rx.clone(), namespace.clone());
        tasks.spawn_infallible("health", checks.with_failing_locally(ejections.failing_locally()).run(cancel.clone()));
        tasks.spawn_infallible(
            "switch",
            modes::clean_previous_modes(mode, namespace, names, prefix_history, progress_rx, cancel.clone()),
        );
        config.opened.iter().for_each(|opened| opened.notify_one());
        let result = tasks.wait().await;
        tasks.drain(SHUTDOWN_TIMEOUT).await;
        Ok(result?)
    }
}

/// Adds the current chain prefix to those that earlier runs used, and returns them.
fn record_chain_prefix(config: &Config, names: &ChainNames, mode: &str) -> PrefixHistory {
    let prefix_history = PrefixHistory::read(&config.state_dir, names);
    if mode != "dry-run"
        && let Err(error) = prefix_history.save()
    {
        tracing::warn!(%error, "failed to record the chain prefix; these chains will be left behind if --chain-prefix changes");
    }
    prefix_history
}

/// What the other tasks need to know about the DNS server.
#[derive(Default)]
struct StartedDns {
    /// The address at which clients reach it.
    listener: Option<SocketAddr>,
    /// The node-local address, if it has to be maintained.
    node_local: Option<DnsAddress>,
}

async fn start_dns(
    config: &Config,
    options: &RunOptions,
    mode: Mode,
    certificate: &Arc<NodeCertificate>,
    tasks: &mut Tasks,
    cancel: &CancellationToken,
) -> Result<StartedDns, AgentError> {
    let Some(options) = options.dns.clone().map(|dns| dns.restricted(mode, options.manage_network)) else {
        return Ok(StartedDns::default());
    };
    let server = NodeDns::open(config, &options, certificate.clone()).await?;
    let listener = server.as_ref().map(|server| server.address);
    server.into_iter().for_each(|server| tasks.spawn("dns", server.serve_on_thread(cancel.clone())));
    Ok(StartedDns { listener, node_local: dns::prepare_address(options.listen, config.netns.clone(), mode).await })
}

/// Answers at the node-local DNS address whenever the agent with this configuration does not, until cancelled. It must
/// run as the agent's user.
///
/// # Errors
/// Returns [`AgentError`] if the port cannot be bound or the node's certificate cannot be read.
pub async fn run_dns_standby(config: Config, options: RunOptions, cancel: CancellationToken) -> Result<(), AgentError> {
    let mode = modes::resolve(config.mode, config.netns.clone()).await?;
    let options = options.dns.map(|dns| dns.restricted(mode, options.manage_network));
    if let Some(options) = options.filter(|dns| dns.listen == DnsListen::NodeLocal) {
        return dns::standby::run(&config, &options, mode, cancel).await;
    }
    tracing::warn!("the agent does not serve the node-local DNS address, so the standby has nothing to do");
    config.opened.iter().for_each(|opened| opened.notify_one());
    cancel.cancelled().await;
    Ok(())
}

/// Removes every rule, chain, table, set, virtual server, address and route that the agent created on this host, and
/// restores the host settings that it changed.
///
/// # Errors
/// Returns [`AgentError::Foreign`] if another program owns the chains with that prefix, [`AgentError::Running`] if an
/// agent is using `state_dir`, or another [`AgentError`] if the removal fails.
pub async fn cleanup(chain_prefix: &str, state_dir: &Path) -> Result<(), AgentError> {
    let names = ChainNames::new(chain_prefix)?;
    if !capabilities::has_net_admin() {
        return Err(AgentError::Unprivileged("cleanup"));
    }
    if store::is_in_use(state_dir) {
        return Err(AgentError::Running);
    }
    if dns::standby::is_running(state_dir) {
        return Err(AgentError::Config(
            "the DNS standby is running and would restore its rules; run `fairlead dns uninstall` first, or stop it"
                .to_owned(),
        ));
    }
    let previous_prefixes = PrefixHistory::read(state_dir, &names).previous;
    let state_dir = state_dir.to_owned();
    run_blocking(move || {
        // The rules go last, because they guard the routes and the forwarding that the agent has set up.
        announce::remove_routes()?;
        crate::pod_network::remove_routes()?;
        host::undo_settings(&state_dir)?;
        keeper::remove_all()?;
        modes::clean_all(None, &names, &previous_prefixes)
    })
    .await
}

fn validate_config(config: &Config) -> Result<(), AgentError> {
    if config.node_name.is_empty() {
        return Err(AgentError::Config("the node name is empty; set --node-name".to_owned()));
    }
    if config.servers.is_empty() {
        return Err(AgentError::Config("no servers configured; set --server HOST:7400[,HOST:7400...]".to_owned()));
    }
    if config.renew_seconds == 0 || config.grace_seconds <= config.renew_seconds {
        return Err(AgentError::Config(
            "--renew-seconds must be at least 1, and --grace-seconds must be greater than --renew-seconds".to_owned(),
        ));
    }
    Ok(())
}

/// Returns the node's address: the configured one, else the source address towards a server, else the one in the saved
/// view. The last fallback matters when resolving a server's name depends on Services that this agent programs.
async fn resolve_node_ip(config: &Config, view: &NodeView) -> Result<IpAddr, AgentError> {
    if let Some(ip) = config.node_ip {
        return Ok(ip);
    }
    let saved_ip = view.nodes.get(&config.node_name).and_then(|node| node.addresses.first()?.parse().ok());
    match (detect_source_address(&config.servers).await, saved_ip) {
        (Err(error), Some(ip)) => {
            tracing::warn!(%error, %ip, "failed to detect the node address; using the saved one");
            Ok(ip)
        }
        (detected, _) => detected,
    }
}

/// Returns this host's source address towards the first server that it has a route to.
async fn detect_source_address(servers: &[String]) -> Result<IpAddr, AgentError> {
    let mut last_error = String::new();
    for server in servers {
        let server = server.split_once("://").map_or(server.as_str(), |(_, rest)| rest);
        let source_address = async {
            let target = fairlead_proto::resolve::lookup(server)
                .await?
                .into_iter()
                .next()
                .ok_or_else(|| std::io::Error::other("the name resolves to no address"))?;
            let local = if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
            let socket = UdpSocket::bind(local).await?;
            // Nothing is sent: connecting a UDP socket only chooses the route.
            socket.connect(target).await?;
            socket.local_addr()
        };
        match source_address.await {
            Ok(address) => return Ok(address.ip()),
            Err(error) => last_error = format!("{server}: {error}"),
        }
    }
    Err(AgentError::Config(format!(
        "failed to detect the node address from the route to a server ({last_error}); set --node-ip"
    )))
}

/// Returns the address at which other hosts reach a listener. A wildcard address is replaced by `node_ip`. The result
/// is empty if the listener is reachable only from this host.
fn advertised_address(listen_address: SocketAddr, node_ip: IpAddr) -> String {
    match listen_address.ip() {
        ip if ip.is_loopback() && !node_ip.is_loopback() => String::new(),
        ip if ip.is_unspecified() => SocketAddr::new(node_ip, listen_address.port()).to_string(),
        _ => listen_address.to_string(),
    }
}

fn build_greeting(config: &Config, mode: &str, node_ip: IpAddr) -> Greeting {
    let hello = Hello {
        node_name: config.node_name.clone(),
        mode: mode.to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        commit: fairlead_proto::build_info::commit().to_owned(),
        node_ips: std::iter::once(node_ip).chain(config.other_node_ip).map(|ip| ip.to_string()).collect(),
        renew_seconds: config.renew_seconds,
        grace_seconds: config.grace_seconds,
        labels: config.labels.clone().into_iter().collect(),
        pod_cidr: config.pod_cidrs.first().map(ToString::to_string).unwrap_or_default(),
        other_pod_cidr: config.pod_cidrs.get(1).map(ToString::to_string).unwrap_or_default(),
        probes_pods: true,
        run: format!("{:016x}", rand::random::<u64>()),
        metrics_address: config.metrics.map(|address| advertised_address(address, node_ip)).unwrap_or_default(),
        ..Hello::default()
    };
    Greeting { hello, servers: config.servers.clone() }
}

fn host_options(config: &Config, options: &RunOptions, is_ipvs: bool, inventory: &Inventory) -> host::Options {
    host::Options {
        namespace: config.netns.clone(),
        state_dir: config.state_dir.clone(),
        chain_prefix: config.chain_prefix.clone(),
        manage_firewall: options.manage_firewall,
        manage_network: options.manage_network,
        is_ipvs,
        routes_pods: is_ipvs && !(config.pod_cidrs.is_empty() && config.cluster_cidrs.is_empty()),
        follows_node_ip: config.node_ip.is_none() && config.netns.is_none(),
        other_node_ip: config.other_node_ip,
        inventory: inventory.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{NodeDelta, NodeItem};

    #[tokio::test]
    async fn node_ip_falls_back_to_saved_view() {
        let config =
            Config { node_name: "n".into(), servers: vec!["no.such.host.invalid:1".into()], ..Config::default() };
        let mut view = NodeView::default();
        let message = resolve_node_ip(&config, &view).await.unwrap_err().to_string();
        assert!(message.contains("--node-ip"), "{message}");
        let node = NodeItem { name: "n".into(), addresses: vec!["192.0.2.9".into()], ..NodeItem::default() };
        view.fold(&NodeDelta { to: 1, upsert_nodes: vec![node], ..NodeDelta::default() }).unwrap();
        assert_eq!(resolve_node_ip(&config, &view).await.unwrap(), IpAddr::from([192, 0, 2, 9]));
    }

    #[test]
    fn advertises_reachable_metrics_address() {
        for (listen_address, node, expected) in [
            ("0.0.0.0:7491", "10.0.0.21", "10.0.0.21:7491"),
            ("[::]:7491", "2001:db8::1", "[2001:db8::1]:7491"),
            ("10.0.9.21:7491", "10.0.0.21", "10.0.9.21:7491"),
            ("127.0.0.1:7491", "10.0.0.21", ""),
            ("127.0.0.1:7491", "127.0.0.1", "127.0.0.1:7491"),
        ] {
            assert_eq!(
                advertised_address(listen_address.parse().unwrap(), node.parse().unwrap()),
                expected,
                "{listen_address} {node}"
            );
        }
    }

    #[tokio::test]
    async fn rejects_invalid_config_before_starting() {
        let valid = || Config {
            node_name: "n".into(),
            servers: vec!["127.0.0.1:1".into()],
            mode: Mode::DryRun,
            state_dir: "/nonexistent/x".into(),
            ..Config::default()
        };
        for (config, expected) in [
            (Config { node_name: String::new(), ..valid() }, "--node-name"),
            (Config { servers: Vec::new(), ..valid() }, "--server"),
            (Config { grace_seconds: 1, renew_seconds: 1, ..valid() }, "--grace-seconds"),
            (Config { chain_prefix: "x".into(), ..valid() }, "chain prefix"),
        ] {
            let message = run(config, CancellationToken::new()).await.unwrap_err().to_string();
            assert!(message.contains(expected) && message.lines().count() == 1, "{message}");
        }
    }
}
