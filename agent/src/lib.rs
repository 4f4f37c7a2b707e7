//! The agent of one node: keeps its kernel's rules at the newest view of the cluster, and reports its pods.
//!
//! `sync` folds what servers send into the view, `reconcile` brings the kernel to it, `probe` watches the node's pods.
//! What a rule says is decided in `plan` alone, what a kernel does in `kernel`. INVARIANT: losing the servers, and
//! stopping or restarting the agent, removes no rule.

mod audit;
pub mod book;
mod budget;
pub mod certificate;
mod compat;
pub mod config;
pub mod dataplane;
pub mod drift;
mod former;
pub mod health;
pub mod host;
pub mod inspect;
pub mod kernel;
pub mod metrics;
mod modes;
pub mod plan;
pub mod privilege;
pub mod probe;
pub mod reach;
pub mod reconcile;
pub mod shared;
pub mod standing;
pub mod state;
pub mod sync;
pub mod tasks;
pub mod witness;
pub mod workload;

pub use config::{Config, Mode, Security};
pub use modes::{clean, resolve as resolve_mode};

use crate::certificate::Certificate;
use crate::dataplane::Dataplane;
use crate::drift::Drifts;
use crate::former::Former;
use crate::health::HealthChecks;
use crate::host::{Host, PublishedBySource};
use crate::inspect::Inspector;
use crate::kernel::dry_run::DryRun;
use crate::kernel::linux::{Iptables, Ipvs, Nftables};
use crate::kernel::{Kernel, KernelError};
use crate::plan::{HostFacts, InvalidPrefix, IptablesPlane, IpvsPlane, Names, NftablesPlane, NodeFacts, Plane};
use crate::probe::Probes;
use crate::reconcile::{Progress, Reconcile};
use crate::shared::{ClusterFacts, Shared};
use crate::state::{Loaded, StateError, Store};
use crate::sync::{Greeting, Sync};
use crate::tasks::{Ended, Tasks};
use crate::witness::Reader;
use crate::workload::hold::{self, Holds};
use crate::workload::report::Report;
use crate::workload::systemd::Bus;
use crate::workload::{Links, Told, Workloads};
use fairlead_proto::mutant::{self, Mutant};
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

/// How long tasks may take to end.
const DRAIN: Duration = Duration::from_secs(10);
/// Words to the loop that wait.
const ASKS: usize = 4;

/// Why an agent doesn't start, or ended.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// A setting is wrong.
    #[error("{0}")]
    Config(String),
    /// The chain prefix is wrong.
    #[error(transparent)]
    Prefix(#[from] InvalidPrefix),
    /// It may not change packet filters.
    #[error("{0} needs root or the capability CAP_NET_ADMIN: run as root, or with --mode dry-run")]
    Unprivileged(&'static str),
    /// Nothing would stay removed.
    #[error("an agent runs here and would put everything back: stop it first (systemctl stop fairlead-agent)")]
    Running,
    /// Somebody else keeps chains of our names.
    #[error(
        "chains named {prefix}-SERVICES and the like are already kept by {owner} on this node: stop it and remove them \
         (kube-proxy --cleanup), or give this agent's chains another name with --chain-prefix"
    )]
    Foreign {
        /// The prefix.
        prefix: String,
        /// Who, as far as it can be told.
        owner: &'static str,
    },
    /// The kernel.
    #[error(transparent)]
    Kernel(#[from] KernelError),
    /// The state directory.
    #[error(transparent)]
    State(#[from] StateError),
    /// Its certificate.
    #[error("the certificate of this node can't be used: {0}")]
    Certificate(#[from] std::io::Error),
    /// A task ended.
    #[error(transparent)]
    Ended(#[from] Ended),
}

/// Runs an agent until cancelled. Its rules stay when it ends.
///
/// Shutdown: 1. the stream ends, the servers count this node's silence; 2. a change that the kernel is at is finished;
/// 3. probes end; 4. the state directory is unlocked. Nothing is removed.
///
/// # Errors
/// [`AgentError`]: at the start whatever keeps it from starting, later a task that ended unasked.
pub fn run(config: Config, cancel: CancellationToken) -> BoxFuture<'static, Result<(), AgentError>> {
    // Boxed, so that it is compiled with this crate and not anew with each program that runs it.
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
            modes::blocking(prepare).await?;
            start.serve::<IpvsPlane>(kernel).await
        }
        _ => {
            let kernel = Arc::new(Iptables::new(names.clone()).in_namespace(namespace));
            let (checked, had_view) = (kernel.clone(), start.loaded.view.revision > 0);
            modes::blocking(move || modes::check_owner(checked.as_ref(), &names, had_view)).await?;
            start.serve::<IptablesPlane>(kernel).await
        }
    }
}

/// An agent that knows all it needs, but for its kernel.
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
            tracing::warn!(%error, "the chain prefix can't be noted: with another --chain-prefix these chains would be left behind");
        }
        let standing = config.standing.clone();
        tracing::info!(node = config.node_name, mode, %node_ip, revision = loaded.view.revision, "agent starts");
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
            _ => Host::start(&config, mode == "ipvs", node_ip, (&mut tasks, &cancel)).await?,
        };
        let sync = Sync::new((greeting, certificate.clone()), shared.clone(), dataplane, kept).tells(standing.clone());
        let sync = sync.with_host(host.node_ip.clone(), host.report);
        let (health_view, node_name) = (shared.clone(), facts.node_name.clone());
        let (sync, told) = look_for_workloads(sync, (&config, &shared, host.published), &mut tasks, &cancel)?;
        let bus = config.workloads.as_ref().map_or(Bus::Off, |settings| settings.systemd.clone());
        let probes = Probes::new(shared.clone(), sync.book(), node_ip, (told, bus)).following(host.node_ip);
        let reconcile = Reconcile::new(shared, kernel, facts, progress).watched(asked, drifts).tells(standing);
        tasks.spawn_apart("reconcile", reconcile.with_host(host.controller).run(cancel.clone()));
        tasks.spawn("sync", sync.run(cancel.clone()));
        tasks.spawn("certificate", certificate.run(cancel.clone()));
        tasks.spawn("probe", probes.run(namespace.clone(), cancel.clone()));
        let checks = HealthChecks::new(health_view, node_name, served.clone(), namespace.clone());
        tasks.spawn("health", checks.run(cancel.clone()));
        tasks.spawn("switch", modes::sweep_others(mode, (namespace, names, former), served, cancel.clone()));
        if let Some(opened) = &config.opened {
            opened.notify_one();
        }
        let ended = tasks.until_end().await;
        tasks.drain(DRAIN).await;
        Ok(ended?)
    }
}

/// Starts to look for workloads of this host, if that is wanted; what it says of them.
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
    tasks.spawn("hold", hold::serve(config.state_dir.join(hold::SOCKET), holds, cancel.clone()));
    let links = Links {
        node: config.node_name.clone(),
        shared: shared.clone(),
        channel: connected,
        locals,
        report: report.clone(),
        published,
    };
    let workloads = Workloads::new(settings, links).map_err(AgentError::Config)?;
    tasks.spawn("workload", workloads.run(cancel.clone()));
    Ok((sync.sharing(report, channel), told))
}

/// Removes every rule, chain, table, set, virtual server, address and route of ours from this host, and restores the
/// host settings that the agent changed.
///
/// # Errors
/// [`AgentError`]; [`AgentError::Foreign`] if the chains of that prefix aren't ours, [`AgentError::Running`] if an agent has
/// this state directory.
pub async fn cleanup(chain_prefix: &str, state_dir: &Path) -> Result<(), AgentError> {
    let names = Names::new(chain_prefix)?;
    if !privilege::may_program() {
        return Err(AgentError::Unprivileged("cleanup"));
    }
    if state::is_in_use(state_dir) {
        return Err(AgentError::Running);
    }
    let former = Former::read(state_dir, &names).names;
    let state_dir = state_dir.to_owned();
    modes::blocking(move || {
        host::clean(&state_dir)?;
        modes::clean_all(None, &names, &former)
    })
    .await
}

fn check(config: &Config) -> Result<(), AgentError> {
    if config.node_name.is_empty() {
        return Err(AgentError::Config("an agent needs a name: --node-name".to_owned()));
    }
    if config.servers.is_empty() {
        return Err(AgentError::Config("an agent needs its servers: --server host:7400,host:7400,…".to_owned()));
    }
    if config.renew_seconds == 0 || config.grace_seconds <= config.renew_seconds {
        return Err(AgentError::Config(
            "--grace-seconds must be more than --renew-seconds, and that more than 0".to_owned(),
        ));
    }
    Ok(())
}

/// The node's address: as told, or by the route to a server, or (a server's name may be resolved by the very services
/// that this agent keeps) as the last view has it.
async fn node_ip(config: &Config, view: &NodeView) -> Result<IpAddr, AgentError> {
    if let Some(ip) = config.node_ip {
        return Ok(ip);
    }
    let known = view.nodes.get(&config.node_name).and_then(|node| node.addresses.first()?.parse().ok());
    match (route_source(&config.servers).await, known) {
        (Err(error), Some(ip)) => {
            tracing::warn!(%error, %ip, "taking the address that this node had before");
            Ok(ip)
        }
        (found, _) => found,
    }
}

/// The address that this host uses towards the first server that has a route.
async fn route_source(servers: &[String]) -> Result<IpAddr, AgentError> {
    let mut last = String::new();
    for server in servers {
        let server = server.split_once("://").map_or(server.as_str(), |(_, rest)| rest);
        let found = async {
            let target = tokio::net::lookup_host(server)
                .await?
                .next()
                .ok_or_else(|| std::io::Error::other("it has no address"))?;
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
        "can't tell this node's address from the route to a server ({last}): say --node-ip"
    )))
}

/// Where others reach what listens there: at the node's address if it listens everywhere. Empty: only this host does.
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

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{NodeDelta, NodeItem};

    #[tokio::test]
    async fn the_nodes_address_is_the_last_views_if_no_server_can_be_resolved() {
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
    fn metrics_are_told_where_others_reach_them() {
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
    async fn a_config_that_can_not_work_is_refused_before_anything_is_touched() {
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
