//! Cluster-wide node status. Each server reports the progress of its connected nodes to the leader, and any member can
//! query the leader for the combined result.

use crate::machine::MACHINE_VERSION;
use crate::raft::timing::millis;
use crate::raft::{Consensus, PeerApi};
use crate::runtime::alarms::Alarms;
use crate::runtime::beat;
use crate::runtime::time::now_ms;
use crate::sync::node_progress::ProgressTable;
use crate::sync::paths::{self, Ring};
use crate::sync::session::Sessions;
use crate::sync::stream_registry::DATAPLANE_TIMEOUT;
use fairlead_proto::internal::v1::{
    BoardRequest, BoardResponse, DriftResponse, MemberStatusRequest, NodeReport, ReportNodesRequest,
    ReportNodesResponse,
};
use fairlead_proto::v1::{BackupStatus, DataplaneQuery, NodeDataplane, PathQuery};
use fairlead_proto::v1::{DataplaneRequest, DataplaneResponse, MemberStatus, NodeProgress};
use futures::FutureExt as _;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Interval between full reports to the leader. Changes are reported at once, so these matter only to a leader that has
/// cleared its table without losing its term.
const FULL_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which a failed report is repeated. It is short so that the leader does not mistake this server's delay
/// for a node's missed heartbeat.
const RETRY_REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between reports, so that many acknowledgements are batched into one.
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(2);
/// Timeout for a node's traffic figures. It is short, so that a node that hangs does not hold up a live view.
const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a node's answer that a command can do without.
const URGENT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a status request to another member.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a request to the leader, besides the round trip.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which the leader is asked whether the nodes have programmed a revision.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Provides the status of all nodes and members, querying the leader and other members as needed.
pub struct Nodes {
    consensus: Consensus,
    /// Progress of the nodes connected to this server.
    local: Arc<ProgressTable>,
    /// Progress of all nodes. Populated only on the leader.
    pub cluster: Arc<ProgressTable>,
    /// Active cluster-wide alarms. Populated only on the leader.
    pub alarms: Arc<Alarms>,
    /// Active alarms about this member itself.
    pub own: Arc<Alarms>,
    /// This server's advertised addresses.
    pub addresses: Addresses,
    /// This member's scheduled backups.
    pub(crate) backups: tokio::sync::watch::Sender<BackupStatus>,
}

/// The node progress and active alarms returned by [`Nodes::overview`].
pub struct NodeOverview {
    /// Progress of every node.
    pub nodes: Vec<NodeProgress>,
    /// Active alarms.
    pub alarms: Vec<String>,
    /// Whether the data came from the leader. If `false`, `nodes` reflects only this server's local knowledge.
    pub known: bool,
}

impl Nodes {
    /// Creates the status provider. `local` tracks the nodes connected to this server.
    #[must_use]
    pub fn new(consensus: Consensus, local: Arc<ProgressTable>) -> Self {
        let (cluster, alarms, own) = (Arc::default(), Arc::default(), consensus.alarms());
        let backups = tokio::sync::watch::Sender::default();
        Self { consensus, local, cluster, alarms, own, addresses: Addresses::default(), backups }
    }

    /// Returns the number of nodes connected to this server.
    #[must_use]
    pub fn local_count(&self) -> usize {
        self.local.len()
    }

    /// Waits until the local or cluster-wide node progress changes.
    pub async fn changed(&self) {
        tokio::select! {
            () = self.cluster.changed() => {}
            () = self.local.changed() => {}
        }
    }

    /// Returns the status that each member reports about itself, sorted by name.
    ///
    /// For a member that does not respond, the entry contains its membership data and the error.
    pub async fn members(&self) -> Vec<MemberStatus> {
        let raft = self.consensus.status();
        let (own_id, voters) = (raft.id, &raft.voters);
        let requests = self.consensus.members().into_iter().map(|member| async move {
            if member.id == own_id {
                return own_status(&self.consensus, self);
            }
            let fetch = async {
                let mut peer = self.consensus.peer_client(member.id).await.map_err(|error| error.to_string())?;
                let response = peer.member_status(MemberStatusRequest {}).await;
                let status = response.map_err(|status| status.message().to_owned())?.into_inner();
                if status.id == member.id { Ok(status) } else { Err("another member answers at this address".into()) }
            };
            let response = tokio::time::timeout(MEMBER_TIMEOUT, fetch)
                .await
                .unwrap_or_else(|_| Err("no response within 1 s".into()));
            response.unwrap_or_else(|error| MemberStatus {
                id: member.id,
                name: member.name.clone(),
                peer_address: member.peer_address.clone(),
                grpc_address: member.grpc_address.clone(),
                voter: voters.contains(&member.id),
                error,
                ..MemberStatus::default()
            })
        });
        let mut members = futures::future::join_all(requests).await;
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }

    /// Returns node progress and alarms from the leader, or local data if the leader is unreachable.
    pub async fn overview(&self) -> NodeOverview {
        if self.consensus.is_leader() {
            return NodeOverview { nodes: self.progress(&self.cluster), alarms: self.alarms.list(), known: true };
        }
        let fetch = async {
            let leader = self.consensus.status().leader?;
            let mut peer = self.consensus.peer_client(leader).await.ok()?;
            let request = BoardRequest { header: Some(self.consensus.peer_header(leader)) };
            peer.board(request).await.ok().map(tonic::Response::into_inner)
        };
        match tokio::time::timeout(LEADER_TIMEOUT + self.consensus.round_trip(), fetch).await {
            Ok(Some(response)) => NodeOverview { nodes: response.nodes, alarms: response.alarms, known: true },
            _ => NodeOverview {
                nodes: self.progress(&self.local),
                alarms: vec![
                    "the leader is unreachable; node status reflects only this server's local view".to_owned(),
                ],
                known: false,
            },
        }
    }

    /// Waits until every live node has programmed `revision`, without a timeout.
    async fn wait_programmed(self: Arc<Self>, revision: u64) {
        loop {
            let overview = self.overview().await;
            if overview.known && overview.nodes.iter().all(|node| !node.live || node.acknowledged >= revision) {
                return;
            }
            tokio::time::sleep(PROGRESS_POLL_INTERVAL).await;
        }
    }

    fn progress(&self, table: &ProgressTable) -> Vec<NodeProgress> {
        let snapshot = self.consensus.local_snapshot();
        let nodes: BTreeMap<String, bool> =
            snapshot.state.leases().map(|lease| (lease.node.clone(), !lease.expired)).collect();
        table.progress(&nodes, snapshot.state.revision())
    }

    /// Reports the progress of this server's nodes to the leader until cancelled.
    pub async fn run_reporter(self: Arc<Self>, cancel: CancellationToken) {
        // The term whose leader received the last full report, and when.
        let mut last_full_report: Option<(u64, Instant)> = None;
        let mut leadership = self.consensus.subscribe_leadership();
        loop {
            let changed = self.local.changed();
            leadership.mark_unchanged();
            let raft = self.consensus.status();
            if let Some(leader) = raft.leader {
                let is_incremental = last_full_report
                    .is_some_and(|(term, sent_at)| term == raft.term && sent_at.elapsed() < FULL_REPORT_INTERVAL);
                let nodes = if is_incremental { self.local.incremental_report() } else { self.local.full_report() };
                // A request to a dead leader must not delay the first report to its successor.
                let delivered = tokio::select! {
                    delivered = self.report_to(leader, raft.name, nodes) => delivered,
                    Ok(()) = leadership.changed() => {
                        last_full_report = None;
                        continue;
                    }
                };
                if !delivered {
                    last_full_report = None;
                } else if !is_incremental {
                    last_full_report = Some((raft.term, Instant::now()));
                }
            }
            tokio::select! {
                () = cancel.cancelled() => return,
                () = changed => tokio::time::sleep(MIN_REPORT_INTERVAL).await,
                () = beat::sleep(RETRY_REPORT_INTERVAL) => {}
                Ok(()) = leadership.changed() => last_full_report = None,
            }
        }
    }

    /// Sends `nodes` to the leader. Returns `false` if the leader may not have received the report.
    async fn report_to(&self, leader: u64, server: String, nodes: Vec<NodeReport>) -> bool {
        if self.consensus.is_leader() {
            self.cluster.merge_reports(&server, nodes);
            return true;
        }
        if nodes.is_empty() {
            return true;
        }
        let send = async {
            let mut peer = self.consensus.peer_client(leader).await.ok()?;
            let header = Some(self.consensus.peer_header(leader));
            let request = ReportNodesRequest { header, server, nodes, suspicions: Vec::new() };
            peer.report_nodes(request).await.ok()
        };
        let response = tokio::time::timeout(LEADER_TIMEOUT + self.consensus.round_trip(), send).await.ok().flatten();
        let accepted = response.is_some_and(|response| response.get_ref().accepted);
        if !accepted {
            tracing::debug!(leader, "failed to report nodes to the leader");
        }
        accepted
    }
}

/// Implements the [`PeerApi`] that other members call.
///
/// It is created before Raft starts, and returns UNAVAILABLE until [`Self::initialize`] is called.
#[derive(Default)]
pub struct PeerApiHandler {
    inner: OnceLock<(Arc<Nodes>, Arc<Sessions>)>,
}

impl PeerApiHandler {
    /// Supplies the components that exist only once Raft is running.
    pub fn initialize(&self, nodes: Arc<Nodes>, sessions: Arc<Sessions>) {
        let progress = nodes.clone();
        let _ =
            sessions.wait_programmed.set(Box::new(move |revision| progress.clone().wait_programmed(revision).boxed()));
        let _ = self.inner.set((nodes, sessions));
    }

    fn parts(&self) -> Result<&(Arc<Nodes>, Arc<Sessions>), tonic::Status> {
        self.inner.get().ok_or_else(|| tonic::Status::unavailable("starting"))
    }
}

#[tonic::async_trait]
impl PeerApi for PeerApiHandler {
    async fn report_nodes(&self, request: ReportNodesRequest) -> Result<ReportNodesResponse, tonic::Status> {
        let (nodes, sessions) = self.parts()?;
        let accepted = nodes.consensus.is_leader();
        if accepted {
            nodes.cluster.merge_reports(&request.server, request.nodes);
            sessions.suspicions.receive(request.suspicions);
        }
        Ok(ReportNodesResponse { accepted })
    }

    async fn board(&self, _: BoardRequest) -> Result<BoardResponse, tonic::Status> {
        let (nodes, _) = self.parts()?;
        if !nodes.consensus.is_leader() {
            return Err(tonic::Status::failed_precondition("not the leader"));
        }
        Ok(BoardResponse { nodes: nodes.progress(&nodes.cluster), alarms: nodes.alarms.list() })
    }

    async fn member_status(&self) -> Result<MemberStatus, tonic::Status> {
        let (nodes, _) = self.parts()?;
        Ok(own_status(&nodes.consensus, nodes))
    }

    async fn dataplane(&self, request: DataplaneRequest) -> Result<DataplaneResponse, tonic::Status> {
        let (_, sessions) = self.parts()?;
        Ok(DataplaneResponse { nodes: local_dataplane(sessions, &request).await })
    }

    async fn drift(&self) -> Result<DriftResponse, tonic::Status> {
        let (_, sessions) = self.parts()?;
        Ok(DriftResponse { events: sessions.drifts.events() })
    }
}

/// Returns this member's status.
#[must_use]
pub fn own_status(consensus: &Consensus, nodes: &Nodes) -> MemberStatus {
    let raft = consensus.status();
    let snapshot = consensus.local_snapshot();
    let micros = |duration: Duration| u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
    let own_member = consensus.members().into_iter().find(|member| member.id == raft.id);
    MemberStatus {
        id: raft.id,
        name: raft.name,
        peer_address: own_member.as_ref().map(|member| member.peer_address.clone()).unwrap_or_default(),
        grpc_address: own_member.map(|member| member.grpc_address).unwrap_or_default(),
        leader: raft.leader == Some(raft.id),
        voter: raft.voters.contains(&raft.id),
        term: raft.term,
        applied_index: raft.applied_index,
        revision: snapshot.state.revision(),
        state_digest: snapshot.state.digest_hex(),
        error: String::new(),
        last_log_index: raft.last_log_index,
        drained: consensus.is_drained(),
        machine_version: MACHINE_VERSION,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        commit: fairlead_proto::build_info::commit().to_owned(),
        free_bytes: consensus.free_bytes().unwrap_or(0),
        alarms: nodes.own.list(),
        alarm_names: nodes.own.names().into_iter().map(str::to_owned).collect(),
        https_address: nodes.addresses.https.clone(),
        metrics_address: nodes.addresses.metrics.clone(),
        dns_address: nodes.addresses.dns.clone(),
        backups: Some(nodes.backups.borrow().clone()),
        notifier: consensus.notifier().get(),
        state: consensus.health().state().into(),
        clock_ms: now_ms(),
        round_trip_us: micros(consensus.round_trip()),
        fsync_us: micros(consensus.disk_latency()),
        heartbeat_interval_ms: millis(consensus.timing().heartbeat_interval()),
        election_timeout_ms: millis(consensus.timing().election_timeout()),
    }
}

/// Queries the data planes of the nodes that are connected to this server. A host check goes only to the named
/// node, and waits for it to connect. A path report goes only to its node, and has no answer.
pub async fn local_dataplane(sessions: &Sessions, request: &DataplaneRequest) -> Vec<NodeDataplane> {
    if let Some(check) = &request.host_check {
        let query = DataplaneQuery { host_check: Some(check.clone()), ..DataplaneQuery::default() };
        let answer = sessions.links.query_when_connected(&request.node, query).await;
        return vec![NodeDataplane { node: request.node.clone(), answer }];
    }
    if let Some(report) = &request.path_report {
        paths::deliver_locally(sessions, report).await;
        return Vec::new();
    }
    let ring = request.paths.as_ref().map(|_| Ring::new(&sessions.consensus.local_snapshot().state));
    let path_query = request.paths.as_ref().zip(ring.as_ref());
    let wanted = sessions.links.connected().into_iter().filter(|node| request.node.is_empty() || *node == request.node);
    let requests = wanted.map(|node| async move {
        let query = DataplaneQuery {
            query_id: 0,
            rules: request.rules,
            diff: request.diff,
            observed: request.observed,
            trace: request.trace.clone(),
            reach: request.reach.clone(),
            resolve: request.resolve.clone(),
            host_check: None,
            only_ejections: request.only_ejections,
            paths: path_query
                .map(|(query, ring)| PathQuery { services: query.services.clone(), peers: ring.peers_of(&node) }),
            path_report: None,
            outside_dns: request.outside_dns,
            traffic: request.traffic.clone(),
            denials: request.denials.clone(),
            open_connections: request.open_connections.clone(),
            exposure: request.exposure.clone(),
        };
        let response = tokio::time::timeout(node_timeout(request), sessions.links.query_dataplane(&node, query)).await;
        NodeDataplane { node, answer: response.ok().flatten() }
    });
    futures::future::join_all(requests).await
}

/// Returns how long a server waits for a node's answer to `request`.
pub(crate) fn node_timeout(request: &DataplaneRequest) -> Duration {
    if request.is_urgent {
        URGENT_TIMEOUT
    } else if request.traffic.is_some() || request.denials.is_some() {
        TRAFFIC_TIMEOUT
    } else {
        DATAPLANE_TIMEOUT
    }
}

/// A server's advertised addresses, as `host:port`. An address is empty if it is unknown or unreachable from other
/// hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addresses {
    /// The address of the REST API over TLS. The host is always an IP address.
    pub https: String,
    /// The address of the metrics endpoint.
    pub metrics: String,
    /// The address of the DNS server.
    pub dns: String,
}
