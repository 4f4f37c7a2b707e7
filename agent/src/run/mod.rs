//! Starts the agent's tasks and connects them, and removes what an agent installed.

pub mod modes;

use crate::config::{Config, Mode};
use crate::diagnostics::inspect::Inspector;
use crate::diagnostics::queries::Dataplane;
use crate::error::{AgentError, blocking};
use crate::health::HealthChecks;
use crate::host::{Host, PublishedBySource};
use crate::kernel::Kernel;
use crate::kernel::capabilities;
use crate::kernel::dry_run::DryRun;
use crate::kernel::linux::{Iptables, Ipvs, Nftables};
use crate::kernel::prefix_history::Former;
use crate::plan::{HostFacts, IptablesPlane, IpvsPlane, Names, NftablesPlane, NodeFacts, Plane};
use crate::probe::Probes;
use crate::reconcile::Reconcile;
use crate::reconcile::consistent_read::Reader;
use crate::reconcile::drift_reports::Drifts;
use crate::reconcile::status::Progress;
use crate::sync::certificate::Certificate;
use crate::sync::{Greeting, Sync};
use crate::view::shared::{ClusterFacts, Shared};
use crate::view::store;
use crate::view::store::{Loaded, Store};
use crate::workload::hold::{self, Holds};
use crate::workload::report::Report;
use crate::workload::systemd::Bus;
use crate::workload::{Links, Told, Workloads};
use crate::{host, sync};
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
const DRAIN: Duration = Duration::from_secs(10);
/// Capacity of the queue of read requests to the reconcile loop.
const ASKS: usize = 4;

/// Runs an agent until `cancel` is cancelled. Its rules stay in the kernel afterwards.
///
/// At shutdown:
/// 1. The sync stream closes, and the node's lease starts to run out.
/// 2. A kernel update in progress completes.
/// 3. Probes stop.
/// 4. The state directory is unlocked.
///
/// # Errors
/// Returns [`AgentError`] if the agent cannot start or a task exits unexpectedly.
pub fn run(config: Config, cancel: CancellationToken) -> BoxFuture<'static, Result<(), AgentError>> {
    // Boxed so that the future is compiled once in this crate, not in every program that calls it.
    Box::pin(start(config, cancel))
}

async fn start(config: Config, cancel: CancellationToken) -> Result<(), AgentError> {
    let names = Names::new(&config.chain_prefix)?;
    check(&config)?;
    if mutant::is_on(Mutant::FlushOnStart) {
        mutant::flush();
    }
    let mode = modes::resolve(config.mode, config.netns.clone()).await?;
    let (store, loaded) = Store::open(&config.state_dir)?;
    let node_ip = node_ip(&config, &loaded.view).await?;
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
        host: HostFacts { leave_firewall_closed: !config.manage_firewall, ..HostFacts::default() },
    };
    let start = Start { config, store, loaded, facts, node_ip, namespace: namespace.clone(), cancel };
    match mode {
        Mode::DryRun => start.serve::<IptablesPlane>(Arc::new(DryRun::default())).await,
        Mode::Nftables => start.serve::<NftablesPlane>(Arc::new(Nftables::new(namespace))).await,
        Mode::Ipvs => {
            let kernel = Arc::new(Ipvs::new(namespace.clone()));
            let (prepared, state_dir) = (kernel.clone(), start.config.state_dir.clone());
            let prepare = move || {
                host::record_ipvs_sysctls(namespace.as_deref(), &state_dir);
                Ok(prepared.prepare()?)
            };
            blocking(prepare).await?;
            start.serve::<IpvsPlane>(kernel).await
        }
        _ => {
            let kernel = Arc::new(Iptables::new(names.clone()).in_namespace(namespace));
            let (checked, had_view) = (kernel.clone(), start.loaded.view.revision > 0);
            blocking(move || modes::check_owner(checked.as_ref(), &names, had_view)).await?;
            start.serve::<IptablesPlane>(kernel).await
        }
    }
}

/// Everything needed to start the agent's tasks, except the kernel backend.
struct Start {
    config: Config,
    store: Store,
    loaded: Loaded,
    facts: NodeFacts,
    node_ip: IpAddr,
    namespace: Option<PathBuf>,
    cancel: CancellationToken,
}

impl Start {
    async fn serve<P: Plane>(self, kernel: Arc<dyn Kernel<P>>) -> Result<(), AgentError> {
        let Self { config, store, loaded, facts, node_ip, namespace, cancel } = self;
        let (mode, names) = (kernel.mode(), facts.names.clone());
        let former = Former::read(&config.state_dir, &names);
        if mode != "dry-run"
            && let Err(error) = former.note()
        {
            tracing::warn!(%error, "failed to record the chain prefix; these chains will be left behind if --chain-prefix changes");
        }
        let standing = config.standing.clone();
        tracing::info!(node = config.node_name, mode, %node_ip, revision = loaded.view.revision, "starting agent");
        let shared = Arc::new(Shared::new(loaded.view, ClusterFacts::from(&facts)));
        let (progress, served) = watch::channel(Progress::default());
        standing.programs(mode, served.clone());
        let (asks, asked) = mpsc::channel(ASKS);
        let drifts: Arc<Drifts> = Arc::default();
        let reader = Reader { kernel: kernel.clone(), asks };
        let dataplane = Arc::new(Dataplane {
            mode,
            inspect: Box::new(Inspector { reader, facts: facts.clone() }),
            drifts: drifts.clone(),
            facts: facts.clone(),
            shared: shared.clone(),
            namespace: namespace.clone(),
            progress: served.clone(),
        });
        let certificate = Arc::new(Certificate::open(&config)?);
        let greeting = greeting(&config, mode, node_ip);
        let kept = (store, loaded.cluster);
        let mut tasks = Tasks::new(cancel.clone());
        let host = match mode {
            "dry-run" => Host::unmanaged(node_ip),
            _ => {
                Host::start(host_options(&config, mode == "ipvs"), &config.servers, node_ip, (&mut tasks, &cancel))
                    .await?
            }
        };
        let sync = Sync::new((greeting, certificate.clone()), shared.clone(), dataplane, kept).tells(standing.clone());
        let sync = sync.with_host(host.node_ip.clone(), host.report);
        let (health_view, node_name) = (shared.clone(), facts.node_name.clone());
        let (sync, told) = look_for_workloads(sync, (&config, &shared, host.published), &mut tasks, &cancel)?;
        let bus = config.workloads.as_ref().map_or(Bus::Off, |settings| settings.systemd.clone());
        let probes = Probes::new(shared.clone(), sync.book(), node_ip, (told, bus)).following(host.node_ip);
        let reconcile = Reconcile::new(shared, kernel, facts, progress).watched(asked, drifts).tells(standing);
        tasks.spawn_on_thread("reconcile", reconcile.with_host(host.controller).run(cancel.clone()));
        tasks.spawn_infallible("sync", sync.run(cancel.clone()));
        tasks.spawn_infallible("certificate", certificate.run(cancel.clone()));
        tasks.spawn_infallible("probe", probes.run(namespace.clone(), cancel.clone()));
        let checks = HealthChecks::new(health_view, node_name, served.clone(), namespace.clone());
        tasks.spawn_infallible("health", checks.run(cancel.clone()));
        tasks.spawn_infallible("switch", modes::sweep_others(mode, (namespace, names, former), served, cancel.clone()));
        if let Some(opened) = &config.opened {
            opened.notify_one();
        }
        let ended = tasks.wait().await;
        tasks.drain(DRAIN).await;
        Ok(ended?)
    }
}

/// Starts workload discovery if it is configured. Returns `sync`, set up to send the workload report, and a receiver of
/// the discovered workloads.
fn look_for_workloads(
    sync: Sync,
    (config, shared, published): (&Config, &Arc<Shared>, watch::Sender<PublishedBySource>),
    tasks: &mut Tasks,
    cancel: &CancellationToken,
) -> Result<(Sync, Told), AgentError> {
    let Some(settings) = config.workloads.clone() else {
        return Ok((sync, watch::channel(Some(Arc::default())).1));
    };
    let (locals, told) = watch::channel(None);
    let (channel, connected) = watch::channel(None);
    let report: Arc<Report> = Arc::default();
    let holds = Holds { told: told.clone(), shared: shared.clone(), channel: connected.clone() };
    tasks.spawn_infallible("hold", hold::serve(config.state_dir.join(hold::SOCKET), holds, cancel.clone()));
    let links = Links {
        node: config.node_name.clone(),
        shared: shared.clone(),
        channel: connected,
        locals,
        report: report.clone(),
        published,
    };
    let workloads = Workloads::new(settings, links).map_err(AgentError::Config)?;
    tasks.spawn_infallible("workload", workloads.run(cancel.clone()));
    Ok((sync.sharing(report, channel), told))
}

/// Removes every rule, chain, table, set, virtual server, address and route that the agent created on this host, and
/// restores the host settings that it changed.
///
/// # Errors
/// Returns [`AgentError::Foreign`] if another program owns the chains with that prefix, [`AgentError::Running`] if an
/// agent is using `state_dir`, or another [`AgentError`] if the removal fails.
pub async fn cleanup(chain_prefix: &str, state_dir: &Path) -> Result<(), AgentError> {
    let names = Names::new(chain_prefix)?;
    if !capabilities::may_program() {
        return Err(AgentError::Unprivileged("cleanup"));
    }
    if store::is_in_use(state_dir) {
        return Err(AgentError::Running);
    }
    let former = Former::read(state_dir, &names).names;
    let state_dir = state_dir.to_owned();
    blocking(move || {
        host::clean(&state_dir)?;
        modes::clean_all(None, &names, &former)
    })
    .await
}

fn check(config: &Config) -> Result<(), AgentError> {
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
async fn node_ip(config: &Config, view: &NodeView) -> Result<IpAddr, AgentError> {
    if let Some(ip) = config.node_ip {
        return Ok(ip);
    }
    let known = view.nodes.get(&config.node_name).and_then(|node| node.addresses.first()?.parse().ok());
    match (route_source(&config.servers).await, known) {
        (Err(error), Some(ip)) => {
            tracing::warn!(%error, %ip, "failed to detect the node address; using the saved one");
            Ok(ip)
        }
        (found, _) => found,
    }
}

/// Returns this host's source address towards the first server that it has a route to.
async fn route_source(servers: &[String]) -> Result<IpAddr, AgentError> {
    let mut last = String::new();
    for server in servers {
        let server = server.split_once("://").map_or(server.as_str(), |(_, rest)| rest);
        let found = async {
            let target = tokio::net::lookup_host(server)
                .await?
                .next()
                .ok_or_else(|| std::io::Error::other("the name resolves to no address"))?;
            let local = if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
            let socket = UdpSocket::bind(local).await?;
            // Nothing is sent: connecting a UDP socket only chooses the route.
            socket.connect(target).await?;
            socket.local_addr()
        };
        match found.await {
            Ok(address) => return Ok(address.ip()),
            Err(error) => last = format!("{server}: {error}"),
        }
    }
    Err(AgentError::Config(format!(
        "failed to detect the node address from the route to a server ({last}); set --node-ip"
    )))
}

/// Returns the address at which other hosts reach a listener. A wildcard address is replaced by `node_ip`. The result
/// is empty if the listener is reachable only from this host.
fn reached(listening: SocketAddr, node_ip: IpAddr) -> String {
    match listening.ip() {
        ip if ip.is_loopback() && !node_ip.is_loopback() => String::new(),
        ip if ip.is_unspecified() => SocketAddr::new(node_ip, listening.port()).to_string(),
        _ => listening.to_string(),
    }
}

fn greeting(config: &Config, mode: &str, node_ip: IpAddr) -> Greeting {
    let hello = Hello {
        node_name: config.node_name.clone(),
        mode: mode.to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        node_ips: std::iter::once(node_ip).chain(config.other_node_ip).map(|ip| ip.to_string()).collect(),
        renew_seconds: config.renew_seconds,
        grace_seconds: config.grace_seconds,
        labels: config.labels.clone().into_iter().collect(),
        pod_cidr: config.pod_cidrs.first().map(ToString::to_string).unwrap_or_default(),
        other_pod_cidr: config.pod_cidrs.get(1).map(ToString::to_string).unwrap_or_default(),
        probes_pods: true,
        run: format!("{:016x}", rand::random::<u64>()),
        metrics_address: config.metrics.map(|address| reached(address, node_ip)).unwrap_or_default(),
        ..Hello::default()
    };
    Greeting { hello, servers: config.servers.clone() }
}

fn host_options(config: &Config, is_ipvs: bool) -> host::Options {
    host::Options {
        namespace: config.netns.clone(),
        state_dir: config.state_dir.clone(),
        chain_prefix: config.chain_prefix.clone(),
        manage_firewall: config.manage_firewall,
        manage_network: config.manage_network,
        is_ipvs,
        routes_pods: is_ipvs && !(config.pod_cidrs.is_empty() && config.cluster_cidrs.is_empty()),
        follows_node_ip: config.node_ip.is_none() && config.netns.is_none(),
        other_node_ip: config.other_node_ip,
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
        let said = node_ip(&config, &view).await.unwrap_err().to_string();
        assert!(said.contains("--node-ip"), "{said}");
        let node = NodeItem { name: "n".into(), addresses: vec!["192.0.2.9".into()], ..NodeItem::default() };
        view.fold(&NodeDelta { to: 1, upsert_nodes: vec![node], ..NodeDelta::default() }).unwrap();
        assert_eq!(node_ip(&config, &view).await.unwrap(), IpAddr::from([192, 0, 2, 9]));
    }

    #[test]
    fn advertises_reachable_metrics_address() {
        for (listening, node, told) in [
            ("0.0.0.0:7491", "10.0.0.21", "10.0.0.21:7491"),
            ("[::]:7491", "2001:db8::1", "[2001:db8::1]:7491"),
            ("10.0.9.21:7491", "10.0.0.21", "10.0.9.21:7491"),
            ("127.0.0.1:7491", "10.0.0.21", ""),
            ("127.0.0.1:7491", "127.0.0.1", "127.0.0.1:7491"),
        ] {
            assert_eq!(reached(listening.parse().unwrap(), node.parse().unwrap()), told, "{listening} {node}");
        }
    }

    #[tokio::test]
    async fn rejects_invalid_config_before_starting() {
        let good = || Config {
            node_name: "n".into(),
            servers: vec!["127.0.0.1:1".into()],
            mode: Mode::DryRun,
            state_dir: "/nonexistent/x".into(),
            ..Config::default()
        };
        for (config, part) in [
            (Config { node_name: String::new(), ..good() }, "--node-name"),
            (Config { servers: Vec::new(), ..good() }, "--server"),
            (Config { grace_seconds: 1, renew_seconds: 1, ..good() }, "--grace-seconds"),
            (Config { chain_prefix: "x".into(), ..good() }, "chain prefix"),
        ] {
            let said = run(config, CancellationToken::new()).await.unwrap_err().to_string();
            assert!(said.contains(part) && said.lines().count() == 1, "{said}");
        }
    }
}
