//! Member startup: opens the peer listener and storage, starts Raft, and registers the member in the cluster.

mod configured;
mod monitor;
mod register;

use configured::{advertised_address, initial_members, validate_initial_cluster};

use crate::machine::ranges::Cidrs;
use crate::raft::config::raft_config;
use crate::raft::elections::fast_failover::FailoverState;
use crate::raft::fence;
use crate::raft::peers::Peers;
use crate::raft::peers::greeting::Greeter;
use crate::raft::reads::read::{ReadQueue, Waiter};
use crate::raft::recovery::rejoin;
use crate::raft::recovery::rollback::RollbackDetector;
use crate::raft::replication::network::Network;
use crate::raft::service::{MAX_INCOMING_SNAPSHOTS, PeerApi, PeerService};
use crate::raft::writes::forward::Forwarder;
use crate::raft::writes::propose::MAX_PROPOSALS;
use crate::raft::{Consensus, Inner, Timing};
use crate::runtime::open_files::Port;
use crate::storage::data_dir::{self, cluster_file};
use crate::storage::joined::JoinRecord;
use crate::storage::raft_types::fingerprint;
use crate::storage::raft_types::member_id;
use crate::storage::{Identity, OpenError, Storage, backup, recover};
use crate::transport::grpc;
use crate::transport::listener::{Connection, ListenSocket, Security, port_connections};
use crate::transport::trace_layer::TraceLayer;
use fairlead_proto::MAX_MESSAGE_BYTES;
use fairlead_proto::internal::v1::peer_greetings_server::PeerGreetingsServer;
use fairlead_proto::internal::v1::peer_health_server::PeerHealthServer;
use fairlead_proto::internal::v1::peer_heartbeats_server::PeerHeartbeatsServer;
use fairlead_proto::internal::v1::peer_reads_server::PeerReadsServer;
use fairlead_proto::internal::v1::peer_server::PeerServer;
use fairlead_proto::simulation::spawn_blocking;
use fairlead_proto::tasks::log_panic;
use fairlead_proto::tls::Transport;
use ipnet::{IpNet, Ipv4Net};
use monitor::{announce_history, stop_if_removed, watch_raft_metrics};
use openraft::storage::RaftStateMachine as _;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tower::Layer as _;

/// How long peer connections may stay open after shutdown starts.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_millis(200);

/// Configuration of a Raft member.
#[derive(Clone, Debug)]
pub struct ConsensusConfig {
    /// The member's name.
    pub name: String,
    /// Directory that holds the member's data.
    pub data_dir: PathBuf,
    /// Listen address of the peer API.
    pub listen_peer: SocketAddr,
    /// Client gRPC address to advertise to the cluster.
    pub grpc_address: String,
    /// The initial members, as (name, peer `host:port`).
    pub initial_cluster: Vec<(String, String)>,
    /// ClusterIP ranges. Used only when creating a cluster.
    pub service_cidr: Cidrs,
    /// Inclusive NodePort range. Used only when creating a cluster.
    pub node_ports: (u16, u16),
    /// Milliseconds between heartbeats.
    pub heartbeat_ms: u64,
    /// Minimum and maximum election timeout in milliseconds.
    pub election_ms: (u64, u64),
    /// Number of log entries between snapshots.
    pub snapshot_entries: u64,
    /// Number of log entries retained before the snapshot, so that slightly lagging members can catch up from the log.
    pub keep_entries: u64,
    /// The join record, or `None` for a member listed in `initial_cluster`.
    pub joined: Option<JoinRecord>,
    /// Notified once the listener and storage are open, before waiting for peers or an election. A new cluster of one
    /// member waits for nobody, and notifies once it is initialized.
    pub opened: Option<Arc<Notify>>,
    /// TLS settings of the peer listener.
    pub security: Security,
    /// Transport for outgoing peer connections.
    pub transport: Transport,
}

impl Default for ConsensusConfig {
    fn default() -> Self {
        Self {
            name: String::new(),
            data_dir: PathBuf::new(),
            listen_peer: SocketAddr::from(([127, 0, 0, 1], 7401)),
            grpc_address: String::new(),
            initial_cluster: Vec::new(),
            service_cidr: IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(10, 96, 0, 0), 12)).into(),
            node_ports: (30_000, 32_767),
            heartbeat_ms: 100,
            election_ms: (500, 1_000),
            snapshot_entries: 10_000,
            keep_entries: 5_000,
            joined: None,
            opened: None,
            security: Security::Plain,
            transport: Transport::plain(),
        }
    }
}

/// Error returned when a member fails to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The peer port could not be opened.
    #[error(
        "can't listen on peer address {address}: {error}; check whether another process uses the port, or \
             choose another with --listen-peer"
    )]
    Listen {
        /// The listen address.
        address: SocketAddr,
        /// The underlying I/O error.
        error: std::io::Error,
    },
    /// The data directory could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// `--initial-cluster` is invalid, or the member's join or restore records are unusable.
    #[error("{0}")]
    Founding(String),
    /// The member was fenced because its state diverged. Holds the data directory and the reason.
    #[error(
        "{1}; run `fairlead member remove` for this member, keep the contents of {0} elsewhere for investigation, and \
             start the server with the empty data directory, --join and a new join token"
    )]
    Fenced(PathBuf, String),
    /// openraft failed to start.
    #[error("failed to start Raft: {0}")]
    Raft(String),
}

/// The peer address that a member asks the others to dial.
#[derive(Default)]
pub(crate) struct Advertising {
    /// Peer addresses at which any other member may be found.
    pub peer_hints: Vec<String>,
    /// `None` for the one in `initial_cluster`.
    pub address: Option<String>,
    /// If set, the member fails with this message instead of leaving the address at which other hosts know it.
    pub move_error: Option<String>,
}

impl Consensus {
    /// Starts a member. Returns once storage is open and peers can reach it; elections continue in the background.
    ///
    /// An initial member with empty storage first waits for its peers, to find out whether it has lost its data.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start(config: ConsensusConfig, api: Arc<dyn PeerApi>) -> Result<Self, StartError> {
        Self::start_advertising(config, Advertising::default(), None, api).await
    }

    /// Like [`Self::start`], for a member that may have another peer address than the one in `initial_cluster`.
    pub(crate) async fn start_advertising(
        config: ConsensusConfig,
        advertising: Advertising,
        peer_connections: Option<crate::pki::revocation::RevocationList>,
        api: Arc<dyn PeerApi>,
    ) -> Result<Self, StartError> {
        if config.joined.is_none() {
            validate_initial_cluster(&config)?;
        }
        let advertised = advertised_address(&config, advertising.address)?;
        let address = config.listen_peer;
        let listener = ListenSocket::open(address).await;
        let listener = listener.map_err(|error| StartError::Listen { address, error })?;
        let (mut storage, peers, greeter) = open_data_dir(&config, advertised, &advertising.peer_hints).await?;
        if let Some(error) = advertising.move_error
            && is_move_noticed(&config, &storage, &peers, &greeter.advertised)
        {
            return Err(StartError::Founding(error));
        }
        let mut former = recover::read_former_fingerprints(&config.data_dir)
            .map_err(|error| StartError::Founding(error.to_string()))?;
        former.retain(|candidate| candidate != peers.fingerprint());
        let cancel = CancellationToken::new();
        // Release the port if startup fails or is cancelled.
        let cancel_on_error = cancel.clone().drop_guard();
        let (rejoining, started) = (Arc::new(AtomicBool::new(true)), Arc::new(OnceLock::new()));
        let service = PeerService {
            peers: peers.clone(),
            greeter: greeter.clone(),
            api,
            snapshots: storage.snapshots.clone(),
            snapshot_permits: Arc::new(Semaphore::new(MAX_INCOMING_SNAPSHOTS)),
            former_fingerprints: former,
            pristine: storage.pristine && !storage.returning && config.joined.is_none(),
            rejoining: rejoining.clone(),
            consensus: started.clone(),
        };
        tokio::spawn(log_panic(
            "peer service",
            serve(
                port_connections(listener, config.security.clone(), peer_connections, Port::Peer),
                service,
                cancel.clone(),
            ),
        ));
        let mut opened = config.opened.clone();
        // Only a new single server delays its startup notification until the cluster is initialized. With several members,
        // that delay would deadlock a script that starts them sequentially.
        let is_new_and_alone = storage.pristine && peers.other_ids().is_empty();
        if let Some(opened) = opened.take_if(|_| !is_new_and_alone) {
            opened.notify_one();
        }
        // A member that joined has a fresh ID, so it cannot have voted before.
        if config.joined.is_none() {
            rejoin::prepare(&mut storage, &peers, &config).await?;
        }
        // Only now have the other members confirmed the identity of one that started empty.
        cluster_file::save(&config.data_dir, &storage.founding).map_err(|error| directory_error(&config, error))?;
        let detector = RollbackDetector::start(&config.name, greeter.clone(), &mut storage).await?;
        rejoining.store(storage.returning, Ordering::Release);
        let marker = storage.rejoin_marker();
        let (consensus, queue) = Self::start_raft(&config, peers, greeter, storage, cancel, rejoining.clone()).await?;
        cancel_on_error.disarm();
        let _ = started.set(consensus.clone());
        tokio::spawn(log_panic("reads", consensus.clone().serve_reads(queue)));
        tokio::spawn(log_panic("drained flag", consensus.clone().watch_drained_flag()));
        tokio::spawn(log_panic("last resort leader", consensus.clone().lead_as_last_resort()));
        tokio::spawn(log_panic("fast failover", consensus.clone().run_fast_failover()));
        tokio::spawn(log_panic("Raft timers", consensus.clone().run_timers()));
        if rejoining.load(Ordering::Acquire) {
            tokio::spawn(log_panic("rejoin", consensus.clone().finish_rejoin(marker)));
        } else if config.joined.is_none()
            && let Err(error) = consensus.initialize(&config).await
        {
            consensus.shutdown().await;
            return Err(error);
        }
        tokio::spawn(log_panic("campaign", consensus.clone().campaign_after_restart()));
        tokio::spawn(log_panic("greetings", consensus.clone().run_greetings(detector)));
        tokio::spawn(log_panic("registration", consensus.clone().register(config, opened)));
        Ok(consensus)
    }

    /// Starts Raft on the opened storage and spawns the tasks that monitor it.
    async fn start_raft(
        config: &ConsensusConfig,
        peers: Arc<Peers>,
        greeter: Arc<Greeter>,
        storage: Storage,
        cancel: CancellationToken,
        rejoining: Arc<AtomicBool>,
    ) -> Result<(Self, mpsc::Receiver<Waiter>), StartError> {
        let id = config.id();
        let (published, snapshots) = storage.machine.subscribe();
        let trace_contexts = storage.machine.trace_contexts();
        let (storage_open, mut storage_failure) = (storage.open_tracker(), storage.failure());
        #[cfg(test)]
        let database = storage.database.clone();
        let raft_config = Arc::new(raft_config(config, storage.returning).map_err(StartError::Raft)?);
        announce_history(&peers, snapshots.clone());
        let network = Network(peers.clone());
        let (log_size, disk) = (storage.log.size.clone(), storage.disk.clone());
        let raft = openraft::Raft::new(id, raft_config, network, storage.log, storage.machine);
        let raft = raft.await.map_err(|error| StartError::Raft(error.to_string()))?;
        let (read_queue, queue) = ReadQueue::new();
        let (leader_tx, leader) = watch::channel(None);
        let failure = watch::Sender::new(None);
        let monitor = watch_raft_metrics(
            raft.clone(),
            peers.clone(),
            greeter.clone(),
            leader_tx,
            failure.clone(),
            cancel.clone(),
        );
        tokio::spawn(log_panic("Raft monitor", monitor));
        let failure_tx = failure.clone();
        tokio::spawn(async move {
            if let Ok(reason) = storage_failure.wait_for(Option::is_some).await {
                failure_tx.send_replace(reason.as_ref().map(|reason| format!("storage failed: {reason}")));
            }
        });
        let removal =
            stop_if_removed(id, peers.clone(), snapshots.clone(), leader.clone(), failure.clone(), cancel.clone());
        tokio::spawn(log_panic("removal monitor", removal));
        let forwarder = Forwarder::new(peers.clone(), published.clone());
        let read_record = super::health::check::initial_record(id, &snapshots.borrow().state);
        let inner = Inner {
            name: config.name.clone(),
            data_dir: config.data_dir.clone(),
            id,
            raft,
            log_size,
            disk,
            peers,
            greeter,
            published,
            snapshots,
            leader,
            read_queue,
            proposal_permits: Semaphore::new(MAX_PROPOSALS),
            backlog: super::writes::backlog::Backlog::default(),
            forwarder,
            failure,
            cancel,
            rejoining,
            drained: Arc::default(),
            failover: FailoverState::default(),
            cut_off: Arc::default(),
            read_record: read_record.into(),
            membership_lock: tokio::sync::Mutex::new(()),
            trace_contexts,
            notifier: crate::runtime::notifier_slot::NotifierSlot::default(),
            storage_open,
            apply_progress: std::sync::Mutex::default(),
            #[cfg(test)]
            database,
        };
        Ok((Self { inner: Arc::new(inner) }, queue))
    }

    /// Initializes Raft from `--initial-cluster` on first start. The same list gives the same first entry on every
    /// member.
    async fn initialize(&self, config: &ConsensusConfig) -> Result<(), StartError> {
        let raft = &self.inner.raft;
        let initialized = raft.is_initialized().await;
        if initialized.map_err(|error| StartError::Raft(error.to_string()))? {
            return Ok(());
        }
        match raft.initialize(initial_members(config)).await {
            Ok(()) => Ok(()),
            // A message from another member initialized Raft first.
            Err(error) if raft.is_initialized().await.unwrap_or(false) => {
                tracing::debug!(%error, name = config.name, "initialized by another member");
                Ok(())
            }
            Err(error) => Err(StartError::Raft(error.to_string())),
        }
    }
}

/// Opens the data directory, and prepares the connections to the members that it lists.
async fn open_data_dir(
    config: &ConsensusConfig,
    advertised: String,
    peer_hints: &[String],
) -> Result<(Storage, Arc<Peers>, Arc<Greeter>), StartError> {
    let unusable = |error: std::io::Error| StartError::Founding(error.to_string());
    data_dir::finish_interrupted(&config.data_dir).map_err(|error| directory_error(config, error))?;
    if let Some(reason) = fence::read_marker(&config.data_dir).map_err(unusable)? {
        return Err(StartError::Fenced(config.data_dir.clone(), reason));
    }
    let restore_id = backup::read_restore_id(&config.data_dir).map_err(unusable)?;
    let cluster = match &config.joined {
        Some(joined) => {
            joined.check_database(&config.data_dir, &config.name).map_err(StartError::Founding)?;
            format!("joined {} as {}", joined.fingerprint, joined.id)
        }
        None => backup::cluster_identity(&config.initial_cluster, restore_id.as_deref()),
    };
    let founding = if config.joined.is_some() { cluster.clone() } else { founding_identity(config, &cluster)? };
    let mut storage = open_storage(config, founding).await?;
    if let Some(joined) = &config.joined {
        joined.mark_started(&config.data_dir).map_err(unusable)?;
    }
    // The fingerprint stays that of the original list, whatever addresses --initial-cluster has now.
    let fingerprint =
        config.joined.as_ref().map_or_else(|| fingerprint(&storage.founding), |joined| joined.fingerprint.clone());
    let (applied, mut stored) = storage.machine.applied_state().await.map_err(unusable)?;
    // At the first start after a fork, the members are only in the snapshot.
    if applied.is_none()
        && let Some(snapshot) = storage.snapshots.current().map_err(unusable)?
    {
        stored = snapshot.meta.last_membership;
    }
    // After a change, an unknown name in the list may be that of a member that has been removed.
    let has_first_members = stored.log_id().is_none_or(|entry| entry.index == 0);
    let stored: BTreeMap<_, _> = stored.membership().nodes().map(|(id, node)| (*id, node.clone())).collect();
    let names: Vec<String> = stored.values().map(|member| member.name.clone()).collect();
    if has_first_members && !cluster_file::added_names(&cluster, &storage.founding).is_empty() {
        let was = format!("member {} of the cluster {}", config.name, storage.founding);
        let is = format!("member {} of {cluster}", config.name);
        return Err(OpenError::Foreign { path: config.data_dir.clone(), was, is }.into());
    }
    let members = if stored.is_empty() { initial_members(config) } else { stored };
    let peers = Peers::new(config.id(), fingerprint, &config.transport, members, Timing::of(config));
    let peers = Arc::new(peers.map_err(|error| StartError::Founding(format!("--initial-cluster: {error}")))?);
    // The original list says nothing new, and its addresses may belong to other hosts by now.
    let is_edited = config.joined.is_some() || storage.founding != cluster;
    let mut configured = if is_edited { config.initial_cluster.clone() } else { Vec::new() };
    configured.extend(names.iter().flat_map(|name| peer_hints.iter().map(|address| (name.clone(), address.clone()))));
    let versions = storage.data_versions.clone();
    let greeter = Greeter::new(config.id(), advertised, configured, peers.clone(), config.transport.clone(), versions);
    Ok((storage, peers, Arc::new(greeter)))
}

/// Returns whether `advertised` is a new address for this member, in a cluster that has other hosts.
fn is_move_noticed(config: &ConsensusConfig, storage: &Storage, peers: &Peers, advertised: &str) -> bool {
    let is_move = peers.members().get(&config.id()).is_some_and(|own| own.peer_address != advertised);
    let (_, snapshots) = storage.machine.subscribe();
    let has_other_nodes = snapshots.borrow().state.count_of(fairlead_proto::v1::Kind::Node) > 1;
    is_move && (has_other_nodes || !peers.other_ids().is_empty())
}

/// Returns the cluster identity of a member that did not join. `listed` is the one that its flags give.
fn founding_identity(config: &ConsensusConfig, listed: &str) -> Result<String, StartError> {
    let saved = cluster_file::read(&config.data_dir).map_err(|error| directory_error(config, error))?;
    cluster_file::choose(listed, saved.as_deref(), data_dir::has_database(&config.data_dir)).ok_or_else(|| {
        StartError::Founding(format!(
            "the database in {} is gone, and this member cannot get it back from --initial-cluster; move everything \
             out of the directory, then, if other members have a quorum, {}; otherwise restore a backup with \
             `fairlead snapshot restore`",
            config.data_dir.display(),
            rejoin::replacement_advice(&config.name)
        ))
    })
}

fn directory_error(config: &ConsensusConfig, error: std::io::Error) -> StartError {
    OpenError::Directory { path: config.data_dir.clone(), error }.into()
}

async fn open_storage(config: &ConsensusConfig, cluster: String) -> Result<Storage, StartError> {
    let path = config.data_dir.clone();
    let name = config.name.clone();
    let opening = move || Storage::open(&path, &Identity { name, founding: cluster });
    let opened = spawn_blocking(opening).await;
    Ok(opened.map_err(|error| StartError::Raft(error.to_string()))??)
}

impl ConsensusConfig {
    /// Returns this member's ID.
    fn id(&self) -> u64 {
        self.joined.as_ref().map_or_else(|| member_id(&self.name), |joined| joined.id)
    }
}

async fn serve(connections: ReceiverStream<Connection>, service: PeerService, cancel: CancellationToken) {
    let reads = PeerReadsServer::new(service.clone());
    let health = PeerHealthServer::new(service.clone());
    let heartbeats = PeerHeartbeatsServer::new(service.clone());
    let greetings = PeerGreetingsServer::new(service.clone());
    let service = PeerServer::new(service)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let routes = tonic::service::Routes::new(service)
        .add_service(reads)
        .add_service(health)
        .add_service(heartbeats)
        .add_service(greetings);
    let service = TraceLayer { begins: false }.layer(routes.prepare());
    let serving = grpc::run_server(connections, service, grpc::Limits::MEMBERS.within(Port::Peer), cancel.clone());
    // Peer streams never end on their own, so cut them off after a grace period.
    let grace_period = async {
        cancel.cancelled().await;
        tokio::time::sleep(SHUTDOWN_GRACE_PERIOD).await;
    };
    tokio::select! {
        () = serving => {}
        () = grace_period => {}
    }
}
