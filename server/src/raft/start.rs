//! Member startup: opens the peer listener and storage, starts Raft, and registers the member in the cluster.

mod monitor;

use crate::machine::ranges::Cidrs;
use crate::machine::version::required_version;
use crate::machine::{MACHINE_VERSION, members};
use crate::raft::config::raft_config;
use crate::raft::fast_failover::FailoverState;
use crate::raft::fence;
use crate::raft::forward::Forwarder;
use crate::raft::network::Network;
use crate::raft::peers::Peers;
use crate::raft::propose::MAX_PROPOSALS;
use crate::raft::read::{ReadQueue, Waiter};
use crate::raft::rejoin;
use crate::raft::service::{MAX_INCOMING_SNAPSHOTS, PeerApi, PeerService};
use crate::raft::{Consensus, Inner};
use crate::runtime::time::stamp;
use crate::storage::joined::JoinRecord;
use crate::storage::raft_types::fingerprint;
use crate::storage::raft_types::{MemberAddress, member_id};
use crate::storage::{Identity, OpenError, Storage, backup, recover};
use crate::transport::grpc;
use crate::transport::listener::{Connection, ListenSocket, Security, connections};
use crate::transport::trace_layer::TraceLayer;
use fairlead_proto::MAX_MESSAGE_BYTES;
use fairlead_proto::internal::v1::peer_reads_server::PeerReadsServer;
use fairlead_proto::internal::v1::{InitCluster, Member, SetMember, command, peer_server::PeerServer};
use fairlead_proto::simulation::spawn_blocking;
use fairlead_proto::tls::Transport;
use ipnet::{IpNet, Ipv4Net};
use monitor::{stop_if_removed, watch_raft_metrics};
use std::collections::{BTreeMap, BTreeSet};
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
const REGISTER_RETRY_DELAY: Duration = Duration::from_millis(50);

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
    /// Notified once the listener and storage are open, before waiting for peers or an election.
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
        "{1}; keep {0} for investigation and restart this member with an empty data directory (plus a copy of \
             the pki directory) to recover its data from its peers; if it was added with --join, remove it and \
             join again"
    )]
    Fenced(PathBuf, String),
    /// openraft failed to start.
    #[error("failed to start Raft: {0}")]
    Raft(String),
}

impl Consensus {
    /// Starts a member. Returns once storage is open and peers can reach it; elections continue in the background.
    ///
    /// An initial member with empty storage first waits for its peers, to find out whether it has lost its data.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start(config: ConsensusConfig, api: Arc<dyn PeerApi>) -> Result<Self, StartError> {
        if config.joined.is_none() {
            validate_initial_cluster(&config)?;
        }
        let address = config.listen_peer;
        let listener = ListenSocket::open(address).await;
        let listener = listener.map_err(|error| StartError::Listen { address, error })?;
        let id = config.id();
        if let Some(reason) = fence::read_marker(&config.data_dir) {
            return Err(StartError::Fenced(config.data_dir.clone(), reason));
        }
        let restore_id =
            backup::read_restore_id(&config.data_dir).map_err(|error| StartError::Founding(error.to_string()))?;
        let (cluster, fingerprint, members) = resolve_cluster(&config, restore_id.as_deref());
        let mut former = recover::read_former_fingerprints(&config.data_dir)
            .map_err(|error| StartError::Founding(error.to_string()))?;
        former.retain(|candidate| *candidate != fingerprint);
        let peers = Peers::new(id, fingerprint, &config.transport, members);
        let peers = Arc::new(peers.map_err(|error| StartError::Founding(format!("--initial-cluster: {error}")))?);
        if let Some(joined) = &config.joined {
            joined.check_database(&config.data_dir, &config.name).map_err(StartError::Founding)?;
        }
        let mut storage = open_storage(&config, cluster).await?;
        if let Some(joined) = &config.joined {
            joined.mark_started(&config.data_dir).map_err(|error| StartError::Founding(error.to_string()))?;
        }
        let cancel = CancellationToken::new();
        // Release the port if startup fails or is cancelled.
        let cancel_on_error = cancel.clone().drop_guard();
        let (rejoining, started) = (Arc::new(AtomicBool::new(true)), Arc::new(OnceLock::new()));
        let service = PeerService {
            peers: peers.clone(),
            api,
            snapshots: storage.snapshots.clone(),
            snapshot_permits: Arc::new(Semaphore::new(MAX_INCOMING_SNAPSHOTS)),
            former_fingerprints: former,
            pristine: storage.pristine && !storage.returning && config.joined.is_none(),
            rejoining: rejoining.clone(),
            consensus: started.clone(),
        };
        tokio::spawn(serve(connections(listener, config.security.clone()), service, cancel.clone()));
        if let Some(opened) = &config.opened {
            opened.notify_one();
        }
        // A member that joined has a fresh ID, so it cannot have voted before.
        if config.joined.is_none() {
            rejoin::prepare(&mut storage, &peers, &config).await?;
        }
        rejoining.store(storage.returning, Ordering::Release);
        let marker = storage.rejoin_marker();
        let (consensus, queue) = Self::start_raft(&config, peers, storage, cancel, rejoining.clone()).await?;
        cancel_on_error.disarm();
        let _ = started.set(consensus.clone());
        tokio::spawn(consensus.clone().serve_reads(queue));
        tokio::spawn(consensus.clone().watch_drained_flag());
        tokio::spawn(consensus.clone().lead_as_last_resort());
        tokio::spawn(consensus.clone().run_fast_failover());
        if rejoining.load(Ordering::Acquire) {
            tokio::spawn(consensus.clone().finish_rejoin(marker));
        } else if config.joined.is_none()
            && let Err(error) = consensus.initialize(&config).await
        {
            consensus.shutdown().await;
            return Err(error);
        }
        tokio::spawn(consensus.clone().campaign_after_restart());
        tokio::spawn(consensus.clone().register(config));
        Ok(consensus)
    }

    /// Starts Raft on the opened storage and spawns the tasks that monitor it.
    async fn start_raft(
        config: &ConsensusConfig,
        peers: Arc<Peers>,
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
        let network = Network(peers.clone());
        let log_size = storage.log.size.clone();
        let raft = openraft::Raft::new(id, raft_config, network, storage.log, storage.machine);
        let raft = raft.await.map_err(|error| StartError::Raft(error.to_string()))?;
        let (read_queue, queue) = ReadQueue::new();
        let (leader_tx, leader) = watch::channel(None);
        let failure = watch::Sender::new(None);
        tokio::spawn(watch_raft_metrics(raft.clone(), peers.clone(), leader_tx, failure.clone(), cancel.clone()));
        let failure_tx = failure.clone();
        tokio::spawn(async move {
            if let Ok(reason) = storage_failure.wait_for(Option::is_some).await {
                failure_tx.send_replace(reason.as_ref().map(|reason| format!("storage failed: {reason}")));
            }
        });
        tokio::spawn(stop_if_removed(
            id,
            peers.clone(),
            snapshots.clone(),
            leader.clone(),
            failure.clone(),
            cancel.clone(),
        ));
        let forwarder = Forwarder::new(peers.clone(), published.clone());
        let inner = Inner {
            name: config.name.clone(),
            data_dir: config.data_dir.clone(),
            id,
            raft,
            log_size,
            peers,
            published,
            snapshots,
            leader,
            read_queue,
            proposal_permits: Semaphore::new(MAX_PROPOSALS),
            forwarder,
            failure,
            cancel,
            rejoining,
            drained: Arc::default(),
            failover: FailoverState::default(),
            membership_lock: tokio::sync::Mutex::new(()),
            trace_contexts,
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
        match raft.initialize(self.inner.peers.members()).await {
            Ok(()) => Ok(()),
            // A message from another member initialized Raft first.
            Err(error) if raft.is_initialized().await.unwrap_or(false) => {
                tracing::debug!(%error, name = config.name, "initialized by another member");
                Ok(())
            }
            Err(error) => Err(StartError::Raft(error.to_string())),
        }
    }

    /// Registers this member in the replicated state, first initializing the cluster if necessary. Retries until the
    /// registration is applied or rejected.
    async fn register(self, config: ConsensusConfig) {
        let address = config.initial_cluster.iter().find(|(name, _)| *name == config.name);
        let own_member = Member {
            id: self.inner.id,
            name: config.name.clone(),
            peer_address: address.map(|(_, address)| address.clone()).unwrap_or_default(),
            grpc_address: config.grpc_address.clone(),
            nonce: config.joined.as_ref().map(|joined| joined.nonce.clone()).unwrap_or_default(),
            ..Member::default()
        };
        let mut published = self.inner.published.clone();
        while !self.inner.cancel.is_cancelled() {
            let snapshot = published.borrow_and_update().snapshot.clone();
            let initialized = !snapshot.state.settings().cluster_id.is_empty();
            let registered = snapshot.state.member(own_member.id).map(members::identity);
            if initialized && registered.as_ref() == Some(&own_member) {
                return;
            }
            let command = if initialized {
                let member = Some(own_member.clone());
                Some(command::Kind::SetMember(SetMember { member, join: false }))
            } else {
                // Wait until the machine version that the command requires is active.
                let init = command::Kind::InitCluster(init_cluster(&config));
                (self.is_leader() && snapshot.state.machine_version() >= required_version(&init)).then_some(init)
            };
            let result = match command {
                Some(command) => self.propose(stamp(command, None)).await.map(|outcome| outcome.rejection),
                None => Ok(None),
            };
            match result {
                Ok(None) => {}
                Ok(Some(rejection)) => {
                    let rejection = format!("the cluster rejected this member: {}", rejection.message);
                    self.inner.failure.send_replace(Some(rejection));
                    return;
                }
                Err(error) => tracing::debug!(%error, "member registration was not committed; retrying"),
            }
            // Wake on the next applied entry. The timeout covers a leader change that publishes no new state.
            if matches!(tokio::time::timeout(REGISTER_RETRY_DELAY, published.changed()).await, Ok(Err(_))) {
                return; // Raft has stopped.
            }
        }
    }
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

/// Returns the cluster identity stored in the data directory, the cluster fingerprint and the initially known members.
fn resolve_cluster(
    config: &ConsensusConfig,
    restore_id: Option<&str>,
) -> (String, String, BTreeMap<u64, MemberAddress>) {
    let address = |name: &String, address: &String| MemberAddress { name: name.clone(), peer_address: address.clone() };
    match &config.joined {
        Some(joined) => {
            let members = joined.members.iter().map(|(id, name, peer)| (*id, address(name, peer)));
            (format!("joined {} as {}", joined.fingerprint, joined.id), joined.fingerprint.clone(), members.collect())
        }
        None => {
            let cluster = backup::cluster_identity(&config.initial_cluster, restore_id);
            let members = config.initial_cluster.iter().map(|(name, peer)| (member_id(name), address(name, peer)));
            let fingerprint = fingerprint(&cluster);
            (cluster, fingerprint, members.collect())
        }
    }
}

fn init_cluster(config: &ConsensusConfig) -> InitCluster {
    InitCluster {
        cluster_id: uuid::Uuid::new_v4().to_string(),
        service_cidr: config.service_cidr.to_string(),
        node_port_first: config.node_ports.0.into(),
        node_port_last: config.node_ports.1.into(),
        uids: (0..2).map(|_| uuid::Uuid::new_v4().to_string()).collect(),
        machine_version: if config.initial_cluster.len() > 1 { 0 } else { MACHINE_VERSION },
    }
}

fn validate_initial_cluster(config: &ConsensusConfig) -> Result<(), StartError> {
    let list = &config.initial_cluster;
    let names: BTreeSet<&String> = list.iter().map(|(name, _)| name).collect();
    let ids: BTreeSet<u64> = list.iter().map(|(name, _)| member_id(name)).collect();
    let addresses: BTreeSet<&String> = list.iter().map(|(_, address)| address).collect();
    let problem = if !names.contains(&config.name) {
        format!("this member ({}) is not listed; add it or correct --name", config.name)
    } else if names.len() < list.len() {
        "a name occurs twice; member names must be unique".to_owned()
    } else if addresses.len() < list.len() {
        "an address occurs twice; peer addresses must be unique".to_owned()
    } else if ids.len() < list.len() {
        "two names hash to the same member ID; rename one of them".to_owned()
    } else {
        return Ok(());
    };
    Err(StartError::Founding(format!("--initial-cluster: {problem}")))
}

async fn serve(connections: ReceiverStream<Connection>, service: PeerService, cancel: CancellationToken) {
    let reads = PeerReadsServer::new(service.clone());
    let service = PeerServer::new(service)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let service = TraceLayer { begins: false }.layer(tonic::service::Routes::new(service).add_service(reads).prepare());
    let serving = grpc::run_server(connections, service, grpc::Limits::MEMBERS, cancel.clone());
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
