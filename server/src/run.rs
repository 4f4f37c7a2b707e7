//! Server start-up and shutdown.
//!
//! Shutdown proceeds in this order:
//! 1. Close the listeners.
//! 2. End streams with a retry hint.
//! 3. Transfer leadership and stop Raft.
//! 4. Flush storage, as part of stopping Raft.
//!
//! A second signal aborts the process; `main` implements that.

use crate::api::access::AccessService;
use crate::api::audit_log::Audit;
use crate::api::cluster::ClusterService;
use crate::api::fast_path::{MAX_REQUEST, Served};
use crate::api::guard::Guard;
use crate::api::maintenance::{self, MaintenanceService};
use crate::api::members::MembersService;
use crate::api::objects::ObjectsService;
use crate::api::workloads::WorkloadsService;
use crate::cluster::Addresses;
use crate::cluster::own_status;
use crate::cluster::{Nodes, PeerFace};
use crate::config::Config;
use crate::config::advertise;
use crate::controller::overlaps::{self, StartupGate};
use crate::controller::{apiservers, consistency_check, events, lease, version};
use crate::dns::zone_source;
use crate::error::ServerError;
use crate::http::prometheus_sd::{self, Discovery};
use crate::http::{self, Limits};
use crate::kube::Kube;
use crate::machine::MACHINE_VERSION;
use crate::maintenance::certificates::{Keeper, PkiConfig, PkiError};
use crate::maintenance::quota::Space;
use crate::maintenance::{backups, quota};
use crate::metrics;
use crate::pki::Purpose;
use crate::raft::proposer::Writer;
use crate::raft::{Consensus, ConsensusConfig};
use crate::runtime::metrics::RenderMetrics;
use crate::storage::joined::Joined;
use crate::sync::newest;
use crate::sync::quorum_check;
use crate::sync::service::NodeSyncService;
use crate::sync::session::Sessions;
use crate::transport::grpc;
use crate::transport::listener::{HttpListener, Port, Security, connections};
use crate::transport::trace_layer::Tracer;
use fairlead_proto::MAX_MESSAGE;
use fairlead_proto::enroll;
use fairlead_proto::tasks::Tasks;
use fairlead_proto::tls::{self, Transport};
use fairlead_proto::v1::{
    JoinRequest, access_server::AccessServer, bootstrap_server::BootstrapServer, cluster_server::ClusterServer,
    maintenance_server::MaintenanceServer, members_server::MembersServer, objects_server::ObjectsServer,
    workloads_server::WorkloadsServer,
};
use fairlead_server_dns as dns;
use futures::future::BoxFuture;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tower::Layer as _;

/// Maximum request size in bytes for the bootstrap, access, maintenance and members services. It is small because some
/// of them accept unauthenticated callers.
const MAX_ACCESS: usize = 64 * 1024;
/// Time that in-flight requests get to finish during shutdown.
const DRAIN: Duration = Duration::from_secs(5);
/// The drain timeout after a failure. It is short because in-flight requests may be waiting for a leader that can only
/// be elected once this member restarts.
const DRAIN_FAILED: Duration = Duration::from_millis(250);

/// Runs a server until cancelled. `started` receives the [`Consensus`] handle once the server is serving.
///
/// # Errors
/// Returns a [`ServerError`] if start-up or a background task fails. Acknowledged writes are already on disk.
pub fn run(
    config: Config,
    cancel: CancellationToken,
    started: Option<oneshot::Sender<Consensus>>,
) -> BoxFuture<'static, Result<(), ServerError>> {
    // Boxed so that the future is compiled once in this crate instead of in every binary that runs it.
    Box::pin(serve(config, cancel, started))
}

async fn serve(
    config: Config,
    cancel: CancellationToken,
    started: Option<oneshot::Sender<Consensus>>,
) -> Result<(), ServerError> {
    let listeners = Listeners::open(&config).await?;
    // Streams and listeners stop first, then Raft.
    let serving = cancel.child_token();
    let mut tasks = Tasks::new(serving.clone());
    let dns = serve_dns(&mut tasks, &config, &serving)?;
    let face = Arc::new(PeerFace::default());
    let mut consensus_config = consensus_config(&config)?;
    let grpc_address = consensus_config.grpc_address.clone();
    let secured = Secured::open(&config, &mut consensus_config).await?;
    consensus_config.joined = tokio::select! {
        joined = join(&config, &consensus_config, &secured) => joined?,
        () = cancel.cancelled() => return Ok(()),
    };
    // A member without data waits here for the other members, so this must be cancellable.
    let consensus = tokio::select! {
        started = Consensus::start(consensus_config, face.clone()) => started?,
        () = cancel.cancelled() => return Ok(()),
    };
    let _ = dns.set(consensus.clone());
    let writer = Writer::new(consensus.clone());
    let sessions = streams(&mut tasks, &config, (&consensus, &writer), &serving);
    let mut nodes = Nodes::new(consensus.clone(), sessions.board.clone());
    nodes.addresses = listeners.addresses(&config, &grpc_address);
    let nodes = Arc::new(nodes);
    secured.audit.iter().for_each(|audit| audit.alarm(&config.name, nodes.own.clone()));
    face.complete(nodes.clone(), sessions.clone());
    tasks.spawn_infallible("report", nodes.clone().report(serving.clone()));
    lead(&mut tasks, (&consensus, &writer, &nodes), &serving);
    tasks.spawn("storage", failure(consensus.clone(), serving.clone()));
    let objects = ObjectsService::new(consensus.clone(), writer.clone(), serving.clone());
    let objects = objects.allowing_external_ips(config.external_ip_cidrs.clone()).audited(secured.audit.clone());
    let objects = objects.within(spawn_upkeep(&mut tasks, &config, (&consensus, &nodes), &serving));
    let objects = objects.behind(spawn_overlaps(&mut tasks, &config, &consensus, &serving));
    let access = AccessService {
        consensus: consensus.clone(),
        writer: writer.clone(),
        keeper: secured.keeper.clone(),
        audit: secured.audit.clone(),
        nodes: nodes.clone(),
    };
    let members = MembersService { consensus: consensus.clone(), audit: secured.audit.clone() };
    let maintenance = MaintenanceService {
        consensus: consensus.clone(),
        audit: secured.audit.clone(),
        settings: config.shown().to_string().into(),
        render: rendered((&config, &secured), &consensus, &nodes),
        turns: Arc::new(Semaphore::new(maintenance::SNAPSHOTS)),
    };
    let api = kubernetes(&objects, (&consensus, &nodes), &serving);
    let routes = grpc_routes((objects, access, members, maintenance), &consensus, (&nodes, &sessions)).await?;
    let routes = Tracer { begins: true }.layer(Guard::new(consensus.clone(), secured.audit.clone()).layer(routes));
    let clients = connections(listeners.grpc, secured.security());
    tasks.spawn_infallible("grpc", grpc::serve(clients, (routes, grpc::Limits::CLIENTS), serving.clone()));
    let https = secured.http(listeners.https, config.listen_https)?;
    tasks.spawn("https", http::serve(https, api, serving.clone()));
    let metrics = scraped((&config, &secured), &consensus, &nodes);
    let listener = secured.http(listeners.metrics, config.listen_metrics)?;
    tasks.spawn("metrics", http::serve(listener, (metrics, Limits::SCRAPED), serving.clone()));
    if let Some(keeper) = &secured.keeper {
        tasks.spawn_infallible("certificates", keeper.clone().run(consensus.clone(), writer.clone(), serving.clone()));
    }
    tracing::info!(name = config.name, grpc = %config.listen_grpc, peer = %config.listen_peer, "server is up");
    let _ = started.map(|started| started.send(consensus.clone()));
    let ended = tasks.wait().await;
    tracing::info!("shutting down");
    serving.cancel();
    tasks.drain(if ended.is_ok() { DRAIN } else { DRAIN_FAILED }).await;
    consensus.shutdown().await;
    Ok(ended?)
}

/// Creates the agent [`Sessions`] and spawns the tasks that they depend on.
fn streams(
    tasks: &mut Tasks,
    config: &Config,
    (consensus, writer): (&Consensus, &Writer),
    serving: &CancellationToken,
) -> Arc<Sessions> {
    let (stamp_to, stamped) = watch::channel(None);
    let mut sessions = Sessions::new(consensus.clone(), writer.clone(), stamped, serving.clone());
    let kept = newest::keep(consensus.subscribe(), stamp_to, sessions.wanted.clone(), serving.clone());
    tasks.spawn_infallible("stamp", kept);
    sessions.server.clone_from(&config.name);
    sessions.cluster_domain.clone_from(&config.cluster_domain);
    tasks.spawn_infallible("reach", quorum_check::watch(consensus.clone(), sessions.lost.clone(), serving.clone()));
    Arc::new(sessions)
}

/// Spawns the controllers, which are active only while this member is the leader.
fn lead(
    tasks: &mut Tasks,
    (consensus, writer, nodes): (&Consensus, &Writer, &Arc<Nodes>),
    serving: &CancellationToken,
) {
    let watched = (nodes.cluster.clone(), nodes.alarms.clone());
    tasks.spawn_infallible("lease", lease::run(consensus.clone(), writer.clone(), watched, serving.clone()));
    tasks.spawn_infallible("audit", consistency_check::run(consensus.clone(), nodes.alarms.clone(), serving.clone()));
    tasks.spawn_infallible("version", version::run(consensus.clone(), serving.clone()));
    tasks.spawn_infallible("events", events::run(consensus.clone(), writer.clone(), serving.clone()));
    let (status_consensus, status_nodes) = (consensus.clone(), nodes.clone());
    let own = move || own_status(&status_consensus, &status_nodes);
    tasks.spawn_infallible("apiservers", apiservers::run(consensus.clone(), writer.clone(), own, serving.clone()));
}

/// Returns the router and limits of the HTTPS port: the Kubernetes REST API and the health endpoints.
fn kubernetes(
    objects: &ObjectsService,
    (consensus, nodes): (&Consensus, &Arc<Nodes>),
    serving: &CancellationToken,
) -> (axum::Router, Limits) {
    let kube = Kube::new(objects.clone(), (consensus.clone(), nodes.clone()), serving.clone());
    (http::health(consensus.clone()).merge(kube.router()), Limits::SERVED)
}

/// Returns the router of the metrics port: metrics, Prometheus service discovery and the health endpoints.
fn scraped((config, secured): (&Config, &Secured), consensus: &Consensus, nodes: &Arc<Nodes>) -> axum::Router {
    let scheme = if config.tls.is_some() { "https" } else { "http" };
    http::health(consensus.clone())
        .merge(http::metrics(rendered((config, secured), consensus, nodes)))
        .merge(prometheus_sd::router(Discovery::new(scheme, consensus.clone(), nodes.clone())))
}

/// Returns a function that updates the gauges and then renders all metrics.
fn rendered((config, secured): (&Config, &Secured), consensus: &Consensus, nodes: &Arc<Nodes>) -> RenderMetrics {
    let (render, consensus, nodes) = (config.render_metrics.clone(), consensus.clone(), nodes.clone());
    let (limits, keeper) = (config.limits, secured.keeper.clone());
    Arc::new(move || {
        metrics::sample((&consensus, &nodes), limits, keeper.as_deref());
        render()
    })
}

/// Spawns the disk-space monitor and scheduled backups. The returned [`Space`] reports whether writes still fit.
fn spawn_upkeep(
    tasks: &mut Tasks,
    config: &Config,
    (consensus, nodes): (&Consensus, &Nodes),
    serving: &CancellationToken,
) -> Space {
    let space = Space::default();
    let told = (space.clone(), nodes.own.clone());
    tasks.spawn_infallible("space", quota::run(consensus.clone(), config.limits, told, serving.clone()));
    if let Some(schedule) = config.backups.clone() {
        let kept = backups::run(consensus.clone(), schedule, nodes.own.clone(), serving.clone());
        tasks.spawn_infallible("backups", kept);
    }
    space
}

/// Starts the task that stores this host's overlaps with the Service range.
fn spawn_overlaps(
    tasks: &mut Tasks,
    config: &Config,
    consensus: &Consensus,
    serving: &CancellationToken,
) -> StartupGate {
    let Some(find) = config.find_overlaps else { return StartupGate::default() };
    let gate = StartupGate::closed();
    tasks.spawn_infallible("overlaps", overlaps::run(consensus.clone(), find, gate.clone(), serving.clone()));
    gate
}

/// The certificates and the audit log. Both are `None` on a plaintext server.
#[derive(Default)]
struct Secured {
    keeper: Option<Arc<Keeper>>,
    audit: Option<Arc<Audit>>,
}

impl Secured {
    async fn open(config: &Config, consensus: &mut ConsensusConfig) -> Result<Self, ServerError> {
        let Some(tls) = &config.tls else {
            return Ok(Self::default());
        };
        let pki = PkiConfig {
            name: config.name.clone(),
            data_dir: config.data_dir.clone(),
            names: advertise::certificate_names(config, tls, &consensus.grpc_address),
            life: tls.life,
            alone: config.initial_cluster.len() == 1 && config.join.is_none(),
            grpc_address: consensus.grpc_address.clone(),
        };
        let keeper = match (&config.join, &tls.token) {
            (Some(server), Some(token)) if !Keeper::is_there(&config.data_dir)? => {
                let held = enroll::server(server, token, (&config.name, &pki.names)).await?;
                Keeper::joined(pki, held)?
            }
            (Some(server), None) if !Keeper::is_there(&config.data_dir)? => {
                return Err(ServerError::Join(format!(
                    "{server} requires a join token; create one with `fairlead token create --role server \
                         --single-use` and pass it with --token-file"
                )));
            }
            _ => Keeper::open(pki)?,
        };
        let keeper = Arc::new(keeper);
        consensus.security = keeper.security(Purpose::Peer);
        consensus.transport = keeper.peers.clone();
        let log = tls.audit_log.clone().unwrap_or_else(|| config.data_dir.join("audit.log"));
        let audit = Audit::open(&log).map_err(ServerError::Audit)?;
        Ok(Self { keeper: Some(keeper), audit: Some(Arc::new(audit)) })
    }

    fn security(&self) -> Security {
        self.keeper.as_ref().map_or(Security::Plain, |keeper| keeper.security(Purpose::Client))
    }

    fn http(&self, listener: Port, address: SocketAddr) -> Result<HttpListener, ServerError> {
        HttpListener::new(listener, self.security()).map_err(|error| ServerError::Listen {
            face: "metrics",
            address,
            error,
        })
    }
}

/// Returns the stored record of an earlier join, or joins the cluster now, retrying until the server responds.
///
/// Returns `None` for a member of the initial cluster.
async fn join(config: &Config, consensus: &ConsensusConfig, secured: &Secured) -> Result<Option<Joined>, ServerError> {
    let files = ServerError::Join;
    let founded = config.data_dir.join("db").join("CURRENT").exists();
    let mut joined = match (Joined::read(&config.data_dir).map_err(|error| files(error.to_string()))?, &config.join) {
        (Some(joined), _) if joined.id != 0 => return Ok(Some(joined)),
        // The database exists without a completed join, so this is a member of the initial cluster.
        (_, None) if founded => return Ok(None),
        (_, Some(_)) if founded => {
            return Err(files(format!(
                "{} already contains the data of a cluster member; start without --join, or use an empty data \
                     directory to join another cluster",
                config.data_dir.display()
            )));
        }
        (None, None) => return Ok(None),
        (Some(joined), _) => joined,
        (None, Some(_)) => Joined { nonce: uuid::Uuid::new_v4().to_string(), ..Joined::default() },
    };
    let server =
        config.join.as_ref().ok_or_else(|| files("an earlier join did not finish; pass --join again".into()))?;
    joined.write(&config.data_dir).map_err(|error| files(error.to_string()))?;
    let own = consensus.initial_cluster.iter().find(|(name, _)| *name == config.name);
    let request = JoinRequest {
        name: config.name.clone(),
        peer_address: own.map(|(_, address)| address.clone()).unwrap_or_default(),
        grpc_address: consensus.grpc_address.clone(),
        nonce: joined.nonce.clone(),
        machine_version: MACHINE_VERSION,
    };
    let transport = match &secured.keeper {
        Some(keeper) => {
            Transport::tls(tls::client_config(&keeper.credentials(Purpose::Client)).map_err(PkiError::from)?)
        }
        None => Transport::plain(),
    };
    let answer = enroll::join(server, &transport, &request).await?;
    joined.id = answer.id;
    joined.fingerprint = answer.fingerprint;
    joined.members = answer.members.into_iter().map(|member| (member.id, member.name, member.peer_address)).collect();
    joined.write(&config.data_dir).map_err(|error| files(error.to_string()))?;
    tracing::info!(id = joined.id, server, "joined the cluster as a learner");
    Ok(Some(joined))
}

struct Listeners {
    grpc: Port,
    https: Port,
    metrics: Port,
}

impl Listeners {
    async fn open(config: &Config) -> Result<Self, ServerError> {
        Ok(Self {
            grpc: listen("grpc", config.listen_grpc).await?,
            https: listen("https", config.listen_https).await?,
            metrics: listen("metrics", config.listen_metrics).await?,
        })
    }

    /// Returns the addresses to advertise for these listeners.
    fn addresses(&self, config: &Config, grpc_address: &str) -> Addresses {
        Addresses {
            https: advertise::https_address(config, grpc_address).unwrap_or_default(),
            metrics: advertise::reachable(self.metrics.local_addr().unwrap_or(config.listen_metrics), grpc_address),
            dns: advertise::reachable(config.listen_dns, grpc_address),
        }
    }
}

async fn listen(face: &'static str, address: SocketAddr) -> Result<Port, ServerError> {
    Port::open(address).await.map_err(|error| ServerError::Listen { face, address, error })
}

fn consensus_config(config: &Config) -> Result<ConsensusConfig, ServerError> {
    let own = config.initial_cluster.iter().find(|(name, _)| *name == config.name);
    let Some((_, own_peer)) = own else {
        let names: Vec<_> = config.initial_cluster.iter().map(|(name, _)| name.as_str()).collect();
        return Err(ServerError::Config(format!(
            "--name {} is not in --initial-cluster, which lists {}; add it or correct the name",
            config.name,
            names.join(", ")
        )));
    };
    if config.initial_cluster.len() > 5 {
        return Err(ServerError::Config("--initial-cluster lists more than 5 servers; use 1, 3 or 5".into()));
    }
    let grpc_address = config.advertise_grpc.clone().unwrap_or_else(|| {
        if config.listen_grpc.ip().is_unspecified() {
            let host = own_peer.rsplit_once(':').map_or(own_peer.as_str(), |(host, _)| host);
            format!("{host}:{}", config.listen_grpc.port())
        } else {
            config.listen_grpc.to_string()
        }
    });
    Ok(ConsensusConfig {
        name: config.name.clone(),
        data_dir: config.data_dir.clone(),
        listen_peer: config.listen_peer,
        grpc_address,
        initial_cluster: config.initial_cluster.clone(),
        service_cidr: config.service_cidr,
        node_ports: config.node_ports,
        opened: config.opened.clone(),
        ..ConsensusConfig::default()
    })
}

async fn failure(consensus: Consensus, cancel: CancellationToken) -> Result<(), String> {
    tokio::select! {
        () = cancel.cancelled() => Ok(()),
        failure = consensus.failed() => Err(failure),
    }
}

async fn grpc_routes(
    (objects, access, members, maintenance): (ObjectsService, AccessService, MembersService, MaintenanceService),
    consensus: &Consensus,
    nodes: (&Arc<Nodes>, &Arc<Sessions>),
) -> Result<Served, ServerError> {
    let (nodes, sessions) = nodes;
    let cluster = ClusterService::new(consensus.clone(), nodes.clone(), sessions.clone());
    let sync = NodeSyncService(sessions.clone());
    let (health, health_service) = tonic_health::server::health_reporter();
    health.set_serving::<ObjectsServer<ObjectsService>>().await;
    health.set_serving::<NodeSyncService>().await;
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(fairlead_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()?;
    let workloads = WorkloadsServer::new(WorkloadsService::of(&objects)).max_decoding_message_size(MAX_REQUEST);
    let others = ObjectsServer::new(objects.clone());
    let others = others.max_decoding_message_size(MAX_REQUEST).max_encoding_message_size(MAX_MESSAGE);
    let others = tonic::service::Routes::new(others)
        .add_service(ClusterServer::new(cluster).max_encoding_message_size(MAX_MESSAGE))
        .add_service(sync)
        .add_service(workloads)
        .add_service(BootstrapServer::new(access.clone()).max_decoding_message_size(MAX_ACCESS))
        .add_service(AccessServer::new(access).max_decoding_message_size(MAX_ACCESS))
        .add_service(MaintenanceServer::new(maintenance).max_decoding_message_size(MAX_ACCESS))
        .add_service(MembersServer::new(members).max_decoding_message_size(MAX_ACCESS))
        .add_service(health_service)
        .add_service(reflection);
    Ok(Served::new(objects, others.prepare()))
}

/// Starts the DNS server and returns the cell in which to set the [`Consensus`] handle.
///
/// Until it is set, every query fails immediately, so that clients try another server.
fn serve_dns(
    tasks: &mut Tasks,
    config: &Config,
    serving: &CancellationToken,
) -> Result<Arc<OnceLock<Consensus>>, dns::DnsError> {
    let consensus: Arc<OnceLock<Consensus>> = Arc::default();
    let (own, newest) = (consensus.clone(), consensus.clone());
    let read: dns::ReadFn = Arc::new(move || {
        let consensus = own.get().cloned();
        Box::pin(async move {
            let consensus = consensus.ok_or_else(|| dns::ReadFailed("this member has no state yet".to_owned()))?;
            consensus.read().await.map(zone_source).map_err(|error| dns::ReadFailed(error.to_string()))
        })
    });
    let local: dns::LocalFn = Arc::new(move || newest.get().map(Consensus::local).map(zone_source));
    let config = dns::Config {
        listen: config.listen_dns,
        zone: config.cluster_domain.clone(),
        stale: config.dns_stale,
        ..dns::Config::default()
    };
    tasks.spawn("dns", dns::Server::open(&config, read, local)?.serve(serving.clone()));
    Ok(consensus)
}
