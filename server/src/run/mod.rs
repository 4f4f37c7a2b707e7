//! Server start-up and shutdown.
//!
//! Shutdown proceeds in this order:
//! 1. Close the listeners.
//! 2. End streams with a retry hint.
//! 3. Transfer leadership and stop Raft.
//! 4. Flush storage, as part of stopping Raft.
//!
//! A second signal aborts the process; `main` implements that.

mod grpc_health;
mod startup;

use crate::api::access::AccessService;
use crate::api::audit_log::AuditLayer;
use crate::api::cluster::ClusterService;
use crate::api::fast_path::{FastPathService, MAX_REQUEST_BYTES};
use crate::api::guard::Guard;
use crate::api::hosts::HostsService;
use crate::api::maintenance::{self, MaintenanceService};
use crate::api::members::MembersService;
use crate::api::objects::ObjectsService;
use crate::api::workloads::WorkloadsService;
use crate::cluster::Addresses;
use crate::cluster::own_status;
use crate::cluster::{Nodes, PeerApiHandler};
use crate::config::{Config, NodeFailureDetection, RunOptions};
use crate::controller::failure_detector::{Checker, DEFAULT_KEEP_ENDPOINTS, FailureDetection};
use crate::controller::overlaps::{self, StartupGate};
use crate::controller::{apiservers, apps, consistency_check, events, orphaned_pods, version};
use crate::dns::{ConsensusSource, NodeDnsService, ReplicatedZone};
use crate::error::ServerError;
use crate::http::prometheus_sd::{self, Discovery};
use crate::http::{self, Limits};
use crate::kube::RestApi;
use crate::maintenance::quota::QuotaGate;
use crate::maintenance::{backups, quota};
use crate::metrics;
use crate::object_metrics::ObjectMetrics;
use crate::raft::proposer::Proposer;
use crate::raft::{Advertising, Consensus};
use crate::runtime::metrics::RenderMetrics;
use crate::runtime::open_files::{self, Port};
use crate::sync::cache_updater;
use crate::sync::members;
use crate::sync::service::NodeSyncService;
use crate::sync::session::Sessions;
use crate::sync::suspicions;
use crate::transport::grpc;
use crate::transport::listener::port_connections;
use crate::transport::trace_layer::TraceLayer;
use fairlead_proto::MAX_MESSAGE_BYTES;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::tasks::Tasks;
use fairlead_proto::v1::{
    access_server::AccessServer, bootstrap_server::BootstrapServer, cluster_server::ClusterServer,
    hosts_server::HostsServer, maintenance_server::MaintenanceServer, members_server::MembersServer,
    network_server::NetworkServer, objects_server::ObjectsServer, own_node_server::OwnNodeServer,
    policies_server::PoliciesServer, restarts_server::RestartsServer, revocations_server::RevocationsServer,
    traffic_server::TrafficServer, users_server::UsersServer, workload_states_server::WorkloadStatesServer,
    workloads_server::WorkloadsServer,
};
use fairlead_server_dns as dns;
use futures::future::BoxFuture;
use startup::{Listeners, OptionalSocket, TlsContext, audit_log_path, consensus_config, load_or_join};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tower::Layer as _;

/// Maximum request size in bytes for the bootstrap, access, maintenance and members services. It is small because some
/// of them accept unauthenticated callers.
const MAX_ADMIN_REQUEST: usize = 64 * 1024;
/// Time that in-flight requests get to finish during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The drain timeout after a failure. It is short because in-flight requests may be waiting for a leader that can only
/// be elected once this member restarts.
const DRAIN_TIMEOUT_AFTER_FAILURE: Duration = Duration::from_millis(250);

/// Runs a server until cancelled. `started` receives the [`Consensus`] handle once the server is serving.
///
/// # Errors
/// Returns a [`ServerError`] if start-up or a background task fails. Acknowledged writes are already on disk.
pub fn run_with(
    config: Config,
    options: RunOptions,
    cancel: CancellationToken,
    started: Option<oneshot::Sender<Consensus>>,
) -> BoxFuture<'static, Result<(), ServerError>> {
    // Boxed so that the future is compiled once in this crate instead of in every binary that runs it.
    Box::pin(serve(config, options, cancel, started))
}

async fn serve(
    config: Config,
    options: RunOptions,
    cancel: CancellationToken,
    started: Option<oneshot::Sender<Consensus>>,
) -> Result<(), ServerError> {
    open_files::raise_limit();
    let listeners = Listeners::open(&config).await?;
    // Streams and listeners stop first, then Raft.
    let serving = cancel.child_token();
    let mut tasks = Tasks::new(serving.clone());
    let (zone, dns_consensus) = serve_dns(&mut tasks, &config, &options, &serving)?;
    let peer_api = Arc::new(PeerApiHandler::default());
    let mut consensus_config = consensus_config(&config, &options)?;
    options.timing.apply_to(&mut consensus_config);
    let grpc_address = consensus_config.grpc_address.clone();
    let tls_context = TlsContext::open(&config, &mut consensus_config).await?;
    consensus_config.joined = tokio::select! {
        joined = load_or_join(&config, &consensus_config, &tls_context) => joined?,
        () = cancel.cancelled() => return Ok(()),
    };
    let advertising = Advertising {
        address: options.advertise_peer.clone(),
        move_error: options.move_error.clone(),
        peer_hints: options.peer_hints.clone(),
    };
    let peer_connections = tls_context.certificates.as_ref().map(|certificates| certificates.peer_connections());
    // A member without data waits here for the other members, so this must be cancellable.
    let consensus = tokio::select! {
        started = Consensus::start_advertising(consensus_config, advertising, peer_connections, peer_api.clone()) => started?,
        () = cancel.cancelled() => return Ok(()),
    };
    dns_consensus.send_replace(Some(consensus.clone()));
    tasks.spawn_infallible("dns zone", zone.clone().follow(consensus.clone(), serving.clone()));
    let proposer = Proposer::new(consensus.clone());
    let sessions = spawn_sessions(&mut tasks, &config, &options, &consensus, &proposer, &serving);
    let nodes = track_nodes(&consensus, &sessions, listeners.addresses(&config, &grpc_address));
    if let Some(audit) = &tls_context.audit {
        audit.set_alarms(&config.name, nodes.own.clone());
        tasks.spawn_infallible("audit log", audit.clone().report_omitted(serving.clone()));
    }
    peer_api.initialize(nodes.clone(), sessions.clone());
    tasks.spawn_infallible("report", nodes.clone().run_reporter(serving.clone()));
    tasks.spawn_infallible("lease", failure_detection(&config, &options, &sessions, &nodes).run(serving.clone()));
    spawn_controllers(&mut tasks, &consensus, &proposer, &nodes, &serving);
    tasks.spawn("storage", watch_for_failure(consensus.clone(), serving.clone()));
    let objects = ObjectsService::new(consensus.clone(), proposer.clone(), serving.clone());
    let objects = objects.with_external_ips(config.external_ip_cidrs.clone()).with_audit_log(tls_context.audit.clone());
    let objects = objects.with_quota(spawn_maintenance(&mut tasks, &config, &options, &consensus, &nodes, &serving));
    let objects = objects.with_startup_gate(spawn_overlaps(&mut tasks, &options, &consensus, &serving));
    let admin = admin_services(&config, &tls_context, &consensus, &proposer, &nodes);
    let (api_router, api_limits) = rest_api_router(&objects, &consensus, &nodes, &serving);
    let routes = grpc_routes(objects, admin, zone, &nodes, &sessions).await?;
    let guard = Guard::new(consensus.clone(), tls_context.audit.clone());
    let routes = TraceLayer { begins: true }.layer(AuditLayer(tls_context.audit.clone()).layer(guard.layer(routes)));
    let revocations = tls_context.certificates.as_ref().map(|certificates| certificates.load_revocations(&consensus));
    let clients = port_connections(listeners.grpc, tls_context.security(), revocations, Port::Grpc);
    tasks.spawn_infallible(
        "grpc",
        grpc::run_server(clients, routes, grpc::Limits::CLIENTS.within(Port::Grpc), serving.clone()),
    );
    tasks.spawn("https", tls_context.serve_http(listeners.https, Port::Rest, api_router, api_limits, serving.clone()));
    let metrics = metrics_router(&config, &tls_context, &consensus, &nodes);
    let metrics = tls_context.serve_http(listeners.metrics, Port::Metrics, metrics, Limits::METRICS, serving.clone());
    tasks.spawn("metrics", metrics);
    if let Some(certificates) = &tls_context.certificates {
        let (sightings, audit_log) = (certificates.revocations().sightings(), audit_log_path(&config));
        let user_records =
            crate::maintenance::user_records::run(consensus.clone(), sightings, audit_log, serving.clone());
        tasks.spawn_infallible("user records", user_records);
        tasks.spawn_infallible("certificates", certificates.clone().run(consensus.clone(), proposer, serving.clone()));
    }
    tracing::info!(name = config.name, grpc = %config.listen_grpc, peer = %config.listen_peer, "server is up");
    let _ = started.map(|started| started.send(consensus.clone()));
    let result = tasks.wait().await;
    tracing::info!("shutting down");
    serving.cancel();
    tasks.drain(if result.is_ok() { DRAIN_TIMEOUT } else { DRAIN_TIMEOUT_AFTER_FAILURE }).await;
    consensus.shutdown().await;
    Ok(result?)
}

fn admin_services(
    config: &Config,
    tls_context: &TlsContext,
    consensus: &Consensus,
    proposer: &Proposer,
    nodes: &Arc<Nodes>,
) -> (AccessService, MembersService, MaintenanceService) {
    let access = AccessService {
        consensus: consensus.clone(),
        writer: proposer.clone(),
        keeper: tls_context.certificates.clone(),
        audit: tls_context.audit.clone(),
        nodes: nodes.clone(),
    };
    let members = MembersService { consensus: consensus.clone(), audit: tls_context.audit.clone() };
    let maintenance = MaintenanceService {
        consensus: consensus.clone(),
        audit: tls_context.audit.clone(),
        settings: config.to_redacted_json().to_string().into(),
        render: metrics_renderer(config, tls_context, consensus, nodes),
        turns: Arc::new(Semaphore::new(maintenance::MAX_CONCURRENT_SNAPSHOTS)),
    };
    (access, members, maintenance)
}

/// Creates the agent [`Sessions`] and spawns the tasks that they depend on.
fn spawn_sessions(
    tasks: &mut Tasks,
    config: &Config,
    options: &RunOptions,
    consensus: &Consensus,
    proposer: &Proposer,
    serving: &CancellationToken,
) -> Arc<Sessions> {
    let (cache_tx, cache_rx) = watch::channel(None);
    let mut sessions = Sessions::new(consensus.clone(), proposer.clone(), cache_rx, serving.clone());
    let cache_updater =
        cache_updater::run_updater(consensus.subscribe(), cache_tx, sessions.wanted.clone(), serving.clone());
    tasks.spawn_infallible("delta cache", cache_updater);
    sessions.server.clone_from(&config.name);
    sessions.cluster_domain.clone_from(&config.cluster_domain);
    sessions.accepts_leave = options.node_failure_detection == NodeFailureDetection::Probe;
    let notify = members::notify_changes(consensus.clone(), sessions.members_changed.clone(), serving.clone());
    tasks.spawn_infallible("member addresses", notify);
    tasks.spawn_infallible("node claims", sessions.claims.clone().maintain_alarm(consensus.alarms(), serving.clone()));
    let sessions = Arc::new(sessions);
    tasks.spawn_infallible("suspicions", suspicions::forward(sessions.clone()));
    sessions
}

fn failure_detection(
    config: &Config,
    options: &RunOptions,
    sessions: &Arc<Sessions>,
    nodes: &Nodes,
) -> FailureDetection {
    // Only agents on this host can connect to a loopback address.
    let checker = Checker { sessions: sessions.clone(), is_single_host: config.listen_grpc.ip().is_loopback() };
    FailureDetection {
        is_single_host: checker.is_single_host,
        consensus: sessions.consensus.clone(),
        proposer: sessions.writer.clone(),
        progress: nodes.cluster.clone(),
        alarms: nodes.alarms.clone(),
        checker: (options.node_failure_detection == NodeFailureDetection::Probe).then_some(checker),
        keep_endpoints: options.keep_endpoints.unwrap_or(DEFAULT_KEEP_ENDPOINTS),
    }
}

/// Spawns the controllers, which are active only while this member is the leader.
fn spawn_controllers(
    tasks: &mut Tasks,
    consensus: &Consensus,
    proposer: &Proposer,
    nodes: &Arc<Nodes>,
    serving: &CancellationToken,
) {
    tasks.spawn_infallible(
        "consistency check",
        consistency_check::run(consensus.clone(), nodes.alarms.clone(), serving.clone()),
    );
    tasks.spawn_infallible("version", version::run(consensus.clone(), serving.clone()));
    tasks.spawn_infallible("events", events::run(consensus.clone(), proposer.clone(), serving.clone()));
    tasks.spawn_infallible("orphaned pods", orphaned_pods::run(consensus.clone(), proposer.clone(), serving.clone()));
    tasks.spawn_infallible("apps", apps::run(consensus.clone(), proposer.clone(), serving.clone()));
    let (status_consensus, status_nodes) = (consensus.clone(), nodes.clone());
    let local_status = move || own_status(&status_consensus, &status_nodes);
    tasks.spawn_infallible(
        "apiservers",
        apiservers::run(consensus.clone(), proposer.clone(), local_status, serving.clone()),
    );
}

/// Returns the router and limits of the HTTPS port: the Kubernetes REST API and the health endpoints.
fn rest_api_router(
    objects: &ObjectsService,
    consensus: &Consensus,
    nodes: &Arc<Nodes>,
    serving: &CancellationToken,
) -> (axum::Router, Limits) {
    let kube = RestApi::from_parts(objects.clone(), consensus.clone(), nodes.clone(), serving.clone());
    (
        http::health(consensus.clone()).merge(kube.router().layer(AuditLayer(objects.audit_log().cloned()))),
        Limits::REST_API,
    )
}

/// Returns the router of the metrics port: metrics, Prometheus service discovery and the health endpoints.
fn metrics_router(
    config: &Config,
    tls_context: &TlsContext,
    consensus: &Consensus,
    nodes: &Arc<Nodes>,
) -> axum::Router {
    let scheme = if config.tls.is_some() { "https" } else { "http" };
    http::health(consensus.clone())
        .merge(http::metrics(metrics_renderer(config, tls_context, consensus, nodes)))
        .merge(prometheus_sd::router(Discovery::new(scheme, consensus.clone(), nodes.clone())))
}

/// Returns a function that updates the gauges and then renders all metrics.
fn metrics_renderer(
    config: &Config,
    tls_context: &TlsContext,
    consensus: &Consensus,
    nodes: &Arc<Nodes>,
) -> RenderMetrics {
    let (render, consensus, nodes) = (config.render_metrics.clone(), consensus.clone(), nodes.clone());
    let (limits, certificates) = (config.limits, tls_context.certificates.clone());
    let objects = std::sync::Mutex::new(ObjectMetrics::default());
    Arc::new(move || {
        metrics::update_gauges(&consensus, &nodes, limits, certificates.as_deref());
        render() + &objects.locked().render(&consensus.local_snapshot().state)
    })
}

/// Spawns the disk-space monitor and scheduled backups. The returned [`QuotaGate`] reports whether writes still fit.
fn spawn_maintenance(
    tasks: &mut Tasks,
    config: &Config,
    options: &RunOptions,
    consensus: &Consensus,
    nodes: &Nodes,
    serving: &CancellationToken,
) -> QuotaGate {
    let quota_gate = QuotaGate::default();
    tasks.spawn_infallible(
        "quota",
        quota::monitor(consensus.clone(), config.limits, quota_gate.clone(), nodes.own.clone(), serving.clone()),
    );
    if let Some(schedule) = config.backups.clone() {
        let options = backups::Options {
            recipients: options.backup_recipients.clone(),
            cluster_domain: config.cluster_domain.clone(),
            data_dir: config.data_dir.clone(),
            min_free: config.limits.min_free,
        };
        let (alarms, status) = (nodes.own.clone(), nodes.backups.clone());
        let backup_task = backups::run_with(consensus.clone(), schedule, options, alarms, status, serving.clone());
        tasks.spawn_infallible("backups", backup_task);
    }
    quota_gate
}

/// Creates the tracker of node status for a member that advertises `addresses`.
fn track_nodes(consensus: &Consensus, sessions: &Sessions, addresses: Addresses) -> Arc<Nodes> {
    let mut nodes = Nodes::new(consensus.clone(), sessions.board.clone());
    nodes.addresses = addresses;
    Arc::new(nodes)
}

/// Spawns the task that records which of this host's networks overlap a Service range.
fn spawn_overlaps(
    tasks: &mut Tasks,
    options: &RunOptions,
    consensus: &Consensus,
    serving: &CancellationToken,
) -> StartupGate {
    let Some(find) = options.find_overlaps else { return StartupGate::default() };
    let gate = StartupGate::closed();
    tasks.spawn_infallible("overlaps", overlaps::run(consensus.clone(), find, gate.clone(), serving.clone()));
    gate
}

async fn watch_for_failure(consensus: Consensus, cancel: CancellationToken) -> Result<(), String> {
    tokio::select! {
        () = cancel.cancelled() => Ok(()),
        failure = consensus.failed() => Err(failure),
    }
}

async fn grpc_routes(
    objects: ObjectsService,
    (access, members, maintenance): (AccessService, MembersService, MaintenanceService),
    zone: Arc<ReplicatedZone>,
    nodes: &Arc<Nodes>,
    sessions: &Arc<Sessions>,
) -> Result<FastPathService, ServerError> {
    let cluster = ClusterService::new(sessions.consensus.clone(), nodes.clone(), sessions.clone());
    let sync = NodeSyncService(sessions.clone());
    let health_service = grpc_health::service(sessions.consensus.clone(), sessions.cancel.clone()).await;
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(fairlead_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()?;
    let workloads = WorkloadsService::from_objects(&objects);
    let restarts = RestartsServer::new(workloads.clone()).max_decoding_message_size(MAX_ADMIN_REQUEST);
    let workloads = WorkloadsServer::new(workloads).max_decoding_message_size(512 * 1024);
    let hosts = HostsService {
        access: access.clone(),
        objects: objects.clone(),
        cluster: cluster.clone(),
        cluster_domain: sessions.cluster_domain.clone(),
    };
    let own_node = OwnNodeServer::new(hosts.clone()).max_decoding_message_size(512 * 1024);
    let routes = ObjectsServer::new(objects.clone());
    let routes = routes.max_decoding_message_size(MAX_REQUEST_BYTES).max_encoding_message_size(MAX_MESSAGE_BYTES);
    let routes = tonic::service::Routes::new(routes)
        .add_service(PoliciesServer::new(cluster.clone()).max_decoding_message_size(MAX_ADMIN_REQUEST))
        .add_service(TrafficServer::new(cluster.clone()).max_decoding_message_size(MAX_ADMIN_REQUEST))
        .add_service(WorkloadStatesServer::new(cluster.clone()).max_decoding_message_size(MAX_ADMIN_REQUEST))
        .add_service(ClusterServer::new(cluster).max_encoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(sync)
        .add_service(NodeDnsService::new(zone, sessions.consensus.clone(), sessions.cancel.clone()))
        .add_service(workloads)
        .add_service(restarts)
        .add_service(BootstrapServer::new(access.clone()).max_decoding_message_size(MAX_ADMIN_REQUEST))
        .add_service(RevocationsServer::new(access.clone()).max_decoding_message_size(MAX_ADMIN_REQUEST))
        .add_service(UsersServer::new(access.clone()).max_decoding_message_size(MAX_ADMIN_REQUEST))
        .add_service(NetworkServer::new(access.clone()).max_decoding_message_size(MAX_ADMIN_REQUEST))
        .add_service(AccessServer::new(access).max_decoding_message_size(MAX_ADMIN_REQUEST))
        .add_service(MaintenanceServer::new(maintenance).max_decoding_message_size(MAX_ADMIN_REQUEST))
        .add_service(MembersServer::new(members).max_decoding_message_size(MAX_ADMIN_REQUEST))
        .add_service(HostsServer::new(hosts).max_decoding_message_size(MAX_ADMIN_REQUEST))
        .add_service(own_node.max_encoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(health_service)
        .add_service(reflection);
    Ok(FastPathService::new(objects, routes.prepare()))
}

/// Starts the DNS server. Returns its zone, and the channel on which to send the [`Consensus`] handle.
fn serve_dns(
    tasks: &mut Tasks,
    config: &Config,
    options: &RunOptions,
    serving: &CancellationToken,
) -> Result<(Arc<ReplicatedZone>, watch::Sender<Option<Consensus>>), dns::DnsError> {
    let defaults = dns::Config::default();
    let config = dns::Config {
        listen: config.listen_dns,
        zone: config.cluster_domain.clone(),
        ttl_seconds: options.dns_ttl_seconds.unwrap_or(defaults.ttl_seconds),
        stale: config.dns_stale,
        max_stale: options.dns_max_stale.unwrap_or(defaults.max_stale),
    };
    let socket =
        OptionalSocket::new("--listen-dns", config.listen, dns::Listeners::open(config.listen, dns::Role::Server));
    let zone = ReplicatedZone::new(dns::zone::Zone::new(&config.zone, config.ttl_seconds)?);
    let (consensus_tx, consensus_rx) = watch::channel(None);
    let source = Arc::new(ConsensusSource::new(zone.clone(), consensus_rx));
    let (options, serving) = (options.dns.clone(), serving.clone());
    tasks.spawn("dns", async move {
        let bind = |address| std::future::ready(dns::Listeners::open(address, dns::Role::Server));
        let Some(listeners) = socket.wait(bind, &serving).await else { return Ok(()) };
        dns::Server::new(listeners, &config, options, source).serve(serving).await
    });
    Ok((zone, consensus_tx))
}
