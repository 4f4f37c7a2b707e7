//! The sync stream to a server. It receives view updates and sends acknowledgements, heartbeats and reports.
//!
//! The agent can use any server. When a stream ends, it tries the next one after a short, jittered backoff.
//!
//! Invariant: a revision is acknowledged only after the kernel is programmed and the revision has been written to the
//! state directory (a failed write is logged and does not block it). If an update does not apply, the view is discarded
//! and requested in full, while the kernel keeps its rules.

pub mod certificate;
mod sender;

use crate::diagnostics::queries::DataplaneQueries;
use crate::probe::pending_reports::PendingReports;
use crate::reconcile::status::AgentStatus;
use crate::reconcile::status::Progress;
use crate::sync::certificate::{CertificateError, NodeCertificate};
use crate::view::shared::{ClusterFacts, SharedView};
use crate::view::store::{ViewStore, encode_snapshot};
use crate::workload::report::WorkloadReporter;
use fairlead_proto::MAX_MESSAGE_BYTES;
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::simulation::spawn_blocking;
use fairlead_proto::tls::{SERVER_NAME, Transport};
use fairlead_proto::v1::node_sync_client::NodeSyncClient;
use fairlead_proto::v1::{
    DataplaneAnswer, DataplaneQuery, Heartbeat, Hello, HostReport, NodeDelta, PodStatusReport, ServerMessage, Welcome,
    agent_message, server_message,
};
use fairlead_proto::view::FoldError;
use rand::Rng as _;
use sender::StreamSender;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

#[doc(hidden)]
pub use crate::compat::sync::*;

/// Consecutive failed attempts after which the node tries to rejoin, in case its certificate is the cause.
const FAILURES_BEFORE_REJOIN: u32 = 4;
/// Initial and maximum delay before the next server is tried.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(3));
/// A stream that lasts longer than this resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(5);
/// Capacity of the outgoing message queue.
const OUTBOUND_CAPACITY: usize = 16;
/// Maximum number of pods in one status report.
const MAX_PODS_PER_REPORT: usize = 256;
/// Maximum number of parts buffered for one update.
const MAX_PARTS: usize = 100_000;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for the response to a [`Hello`]. The server may have to find its leader first.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a stream ended.
#[derive(Debug, thiserror::Error)]
pub enum StreamEnd {
    /// The server is unreachable.
    #[error("failed to connect: {}", root_cause(.0))]
    Connect(#[from] tonic::transport::Error),
    /// The node has no usable certificate.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// The server ended the stream with an error status.
    #[error("{}", .0.message())]
    Status(#[from] tonic::Status),
    /// The server closed the stream deliberately, for the given reason.
    #[error("the server closed the stream: {0}")]
    Goodbye(String),
    /// The stream closed without a reason.
    #[error("stream closed")]
    Closed,
    /// The server accepted the connection but did not respond to the [`Hello`] in time.
    #[error("no response to Hello within {} s", HELLO_TIMEOUT.as_secs())]
    Mute,
    /// The server belongs to another cluster.
    #[error(
        "this node belongs to cluster {ours}, but the server belongs to cluster {theirs}; point the agent at \
             its own servers or remove its state directory"
    )]
    OtherCluster {
        /// The cluster ID in the node's state directory.
        ours: String,
        /// The server's cluster ID.
        theirs: String,
    },
    /// An update did not apply to the view.
    #[error("{0}; requesting the full view")]
    Fold(#[from] FoldError),
    /// The node's address changed, so it must reconnect with a new [`Hello`].
    #[error("the node's address changed")]
    AddressChanged,
    /// An update exceeded the limit on its number of parts.
    #[error("received an update with more than {MAX_PARTS} parts")]
    Endless,
}

/// The settings for opening a sync stream.
#[derive(Clone, Debug)]
pub struct Greeting {
    /// Template of the first message. The cluster ID, revision and digest are filled in for each stream.
    pub hello: Hello,
    /// The configured servers, as `host:port`.
    pub servers: Vec<String>,
}

/// The task that maintains the sync stream.
pub struct SyncClient {
    greeting: Greeting,
    certificate: Arc<NodeCertificate>,
    shared: Arc<SharedView>,
    pod_reports: Arc<PendingReports>,
    dataplane: Arc<DataplaneQueries>,
    progress: watch::Receiver<Progress>,
    store: Arc<Mutex<ViewStore>>,
    cluster: Welcome,
    /// The report on this host's workloads.
    workload_report: Arc<WorkloadReporter>,
    /// Shares the current connection with other tasks. `None` while disconnected.
    channel: watch::Sender<Option<Channel>>,
    status: Arc<AgentStatus>,
    /// The node's primary address. A change makes the stream reconnect.
    node_ip: watch::Receiver<IpAddr>,
    /// The host's conditions, which are sent to the server whenever they change.
    host: watch::Receiver<HostReport>,
    /// Whether the last snapshot was saved, so that only changes of this state are logged.
    last_save_ok: bool,
}

impl SyncClient {
    /// Creates the task. `cluster` holds the cluster's settings as saved in `store`.
    #[must_use]
    pub fn from_parts(
        greeting: Greeting,
        certificate: Arc<NodeCertificate>,
        shared: Arc<SharedView>,
        dataplane: Arc<DataplaneQueries>,
        store: ViewStore,
        cluster: Welcome,
    ) -> Self {
        let progress = dataplane.progress.clone();
        Self {
            greeting,
            certificate,
            shared,
            pod_reports: Arc::default(),
            dataplane,
            progress,
            store: Arc::new(Mutex::new(store)),
            cluster,
            workload_report: Arc::default(),
            channel: watch::Sender::new(None),
            status: Arc::default(),
            node_ip: watch::channel(IpAddr::from([0; 4])).1,
            host: watch::channel(HostReport::default()).1,
            last_save_ok: true,
        }
    }

    /// Sends the workload `report` to the servers, and publishes the current connection on `channel`.
    #[must_use]
    pub fn with_workloads(mut self, report: Arc<WorkloadReporter>, channel: watch::Sender<Option<Channel>>) -> Self {
        (self.workload_report, self.channel) = (report, channel);
        self
    }

    /// Reports the connected server to `status`.
    #[must_use]
    pub fn with_status(mut self, status: Arc<AgentStatus>) -> Self {
        self.status = status;
        self
    }

    /// Reconnects when the node's address changes, and sends the host's report.
    #[must_use]
    pub fn with_host(mut self, node_ip: watch::Receiver<IpAddr>, report: watch::Receiver<HostReport>) -> Self {
        (self.node_ip, self.host) = (node_ip, report);
        self
    }

    /// Updates the [`Hello`] with the node's current address.
    fn refresh_node_ip(&mut self) {
        let (new, hello) = (*self.node_ip.borrow_and_update(), &mut self.greeting.hello);
        let Some(old) = hello.node_ips.first_mut().map(|ip| std::mem::replace(ip, new.to_string())) else { return };
        if let Some(metrics) =
            hello.metrics_address.parse::<SocketAddr>().ok().filter(|address| address.ip().to_string() == old)
        {
            hello.metrics_address = SocketAddr::new(new, metrics.port()).to_string();
        }
    }

    /// Returns the queue of pod reports that this task sends.
    #[must_use]
    pub fn pod_reports(&self) -> Arc<PendingReports> {
        self.pod_reports.clone()
    }

    /// Maintains a stream to one of the servers until cancelled.
    pub async fn run(mut self, cancel: CancellationToken) {
        metrics::gauge!("fairlead_agent_connected").set(0.0);
        let mut server_index = rand::rng().random_range(0..self.greeting.servers.len().max(1));
        let mut backoff = BACKOFF.0;
        let mut last_reason = String::new();
        let mut failures = 0_u32;
        self.certificate.set_servers(merge_servers(&self.greeting.servers, &self.cluster.servers));
        loop {
            let servers = merge_servers(&self.greeting.servers, &self.cluster.servers);
            let Some(server) = servers.get(server_index % servers.len().max(1)).cloned() else { return };
            let started = Instant::now();
            let end = tokio::select! {
                () = cancel.cancelled() => return,
                end = self.run_stream(&server) => end,
            };
            self.channel.send_replace(None);
            self.status.set_server(None);
            metrics::counter!("fairlead_agent_stream_ends_total").increment(1);
            metrics::gauge!("fairlead_agent_connected").set(0.0);
            if mutant::is_on(Mutant::FlushOnDisconnect) {
                mutant::flush();
            }
            let end_reason = end.to_string();
            // Log a repeated error only at debug level.
            if end_reason == last_reason {
                tracing::debug!(server, reason = end_reason, "still not connected to a server");
            } else if matches!(end, StreamEnd::OtherCluster { .. }) || is_rejection(&end) {
                tracing::error!(server, reason = end_reason, "the server rejected this node");
            } else {
                tracing::warn!(server, reason = end_reason, "not connected to a server; existing rules stay in place");
            }
            failures = if started.elapsed() > STABLE_AFTER || is_rejection(&end) { 0 } else { failures + 1 };
            if failures.is_multiple_of(FAILURES_BEFORE_REJOIN) && failures > 0 {
                self.certificate.request_rejoin();
            }
            last_reason = if started.elapsed() > STABLE_AFTER { String::new() } else { end_reason };
            backoff = if started.elapsed() > STABLE_AFTER { BACKOFF.0 } else { backoff };
            let jittered = backoff.mul_f64(rand::rng().random_range(0.5..1.0));
            tokio::select! {
                () = cancel.cancelled() => return,
                () = tokio::time::sleep(jittered) => {}
            }
            backoff = (backoff * 2).min(BACKOFF.1);
            server_index = server_index.wrapping_add(1);
        }
    }

    /// Runs one stream and returns why it ended.
    async fn run_stream(&mut self, server: &str) -> StreamEnd {
        match self.try_stream(server).await {
            Ok(never) => match never {},
            Err(end) => end,
        }
    }

    async fn try_stream(&mut self, server: &str) -> Result<std::convert::Infallible, StreamEnd> {
        let transport = self.certificate.transport(server).await?;
        let channel = connect(server, &transport, &self.greeting.hello).await?;
        let (outbound, messages) = mpsc::channel(OUTBOUND_CAPACITY);
        if self.node_ip.has_changed().unwrap_or(false) {
            self.refresh_node_ip();
        }
        let (have, digest) = self.shared.revision_and_digest();
        let hello = Hello { cluster_id: self.cluster.cluster_id.clone(), have, digest, ..self.greeting.hello.clone() };
        let mut sender = StreamSender::new(outbound);
        sender.send(agent_message::Kind::Hello(hello)).await?;
        let mut client = NodeSyncClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let response = tokio::time::timeout(HELLO_TIMEOUT, client.sync(ReceiverStream::new(messages))).await;
        let mut inbound = response.map_err(|_| StreamEnd::Mute)??.into_inner();
        let mut heartbeat =
            tokio::time::interval(Duration::from_secs(u64::from(self.greeting.hello.renew_seconds.max(1))));
        let mut parts = Vec::new();
        let (answers, mut answers_rx) = mpsc::channel::<DataplaneAnswer>(2);
        self.pod_reports.resend_all();
        self.workload_report.resend();
        self.channel.send_replace(Some(channel));
        self.progress.mark_changed();
        self.host.mark_changed();
        loop {
            tokio::select! {
                message = inbound.message() => {
                    let Some(message) = message? else { return Err(StreamEnd::Closed) };
                    self.on_message(message, server, &mut parts, &mut sender, &answers).await?;
                }
                changed = self.progress.changed() => {
                    if changed.is_err() {
                        return Err(StreamEnd::Closed);
                    }
                    let progress = self.progress.borrow_and_update().clone();
                    sender.acknowledge(&progress).await?;
                }
                _ = heartbeat.tick() => {
                    let applied = self.progress.borrow().applied;
                    let certificate_ends_s = self.certificate.expiry_seconds();
                    sender.send(agent_message::Kind::Heartbeat(Heartbeat { applied, certificate_ends_s })).await?;
                }
                () = self.pod_reports.changed() => {
                    let pods = self.pod_reports.take_unsent(MAX_PODS_PER_REPORT);
                    if !pods.is_empty() {
                        sender.send(agent_message::Kind::PodStatus(PodStatusReport { pods })).await?;
                    }
                }
                Ok(()) = self.node_ip.changed() => {
                    self.refresh_node_ip();
                    return Err(StreamEnd::AddressChanged);
                }
                Ok(()) = self.host.changed() => {
                    let report = self.host.borrow_and_update().clone();
                    // Until the host has been examined, the servers keep the last run's report.
                    if crate::host::conditions::is_examined(&report) {
                        sender.send(agent_message::Kind::Host(report)).await?;
                    }
                }
                Some(response) = answers_rx.recv() => sender.send(agent_message::Kind::Dataplane(response)).await?,
                () = self.dataplane.drifts.changed() => self.report_drift(&mut sender).await?,
                () = self.workload_report.changed() => if let Some(report) = self.workload_report.take_unsent() {
                    sender.send(agent_message::Kind::Workloads(report)).await?;
                },
            }
        }
    }

    async fn report_drift(&self, sender: &mut StreamSender) -> Result<(), StreamEnd> {
        let Some(report) = self.dataplane.drifts.take() else {
            return Ok(());
        };
        let sent = sender.send(agent_message::Kind::Drift(report.clone())).await;
        if sent.is_err() {
            self.dataplane.drifts.requeue(report);
        }
        sent
    }

    async fn on_message(
        &mut self,
        message: ServerMessage,
        server: &str,
        parts: &mut Vec<NodeDelta>,
        sender: &mut StreamSender,
        answers: &mpsc::Sender<DataplaneAnswer>,
    ) -> Result<(), StreamEnd> {
        match message.kind {
            Some(server_message::Kind::Welcome(welcome)) => self.on_welcome(server, &welcome).await,
            Some(server_message::Kind::Delta(delta)) => {
                let is_last = !delta.more;
                parts.push(delta);
                if is_last {
                    self.apply_update(std::mem::take(parts), sender).await
                } else if parts.len() > MAX_PARTS {
                    Err(StreamEnd::Endless)
                } else {
                    Ok(())
                }
            }
            Some(server_message::Kind::DataplaneQuery(query)) => {
                self.spawn_query(query, answers.clone());
                Ok(())
            }
            Some(server_message::Kind::Goodbye(goodbye)) => Err(StreamEnd::Goodbye(goodbye.reason)),
            // Ignore message kinds added by newer servers.
            None => Ok(()),
        }
    }

    async fn on_welcome(&mut self, server: &str, welcome: &Welcome) -> Result<(), StreamEnd> {
        let ours = &self.cluster.cluster_id;
        if !ours.is_empty() && *ours != welcome.cluster_id {
            return Err(StreamEnd::OtherCluster { ours: ours.clone(), theirs: welcome.cluster_id.clone() });
        }
        // Clear the server's name, so that the saved settings are the same for every server.
        let cluster = Welcome { server: String::new(), ..welcome.clone() };
        if self.cluster != cluster {
            self.cluster = cluster;
            self.shared.set_cluster(cluster_facts(&self.greeting.servers, &self.cluster));
            self.save_snapshot().await;
        }
        self.certificate.set_servers(merge_servers(&self.greeting.servers, &self.cluster.servers));
        metrics::gauge!("fairlead_agent_connected").set(1.0);
        self.status.set_server(Some(server.to_owned()));
        tracing::info!(server, name = welcome.server, cluster = welcome.cluster_id, "connected");
        Ok(())
    }

    /// Applies a complete update to the view, saves it, and only then publishes it.
    async fn apply_update(&mut self, mut parts: Vec<NodeDelta>, sender: &mut StreamSender) -> Result<(), StreamEnd> {
        sender.start_spans(&mut parts, &self.greeting.hello.node_name);
        let is_full_view = parts.first().is_some_and(|part| part.from.is_none());
        self.shared.apply_update(&parts)?;
        let appended = if is_full_view {
            Ok(false)
        } else {
            self.store.lock().unwrap_or_else(PoisonError::into_inner).append(&parts)
        };
        if !matches!(appended, Ok(true)) {
            self.save_snapshot().await;
        }
        sender.pending_ack = Some(self.shared.publish());
        sender.reported_failure = None;
        let progress = self.progress.borrow().clone();
        sender.acknowledge(&progress).await
    }

    /// Writes a snapshot of the view. Failures are only logged, so that a full disk does not prevent programming the
    /// kernel.
    async fn save_snapshot(&mut self) {
        let bytes = self.shared.with_view(|view| encode_snapshot(&self.cluster, view));
        let store = self.store.clone();
        let write = move || store.lock().unwrap_or_else(PoisonError::into_inner).write_snapshot(&bytes);
        let written = spawn_blocking(write).await.unwrap_or_else(|error| Err(std::io::Error::other(error)));
        match &written {
            Err(error) if self.last_save_ok => {
                tracing::error!(%error, "failed to save the view; after a restart, the rules will stay unchanged until a server is \
                     reachable");
            }
            Ok(()) if !self.last_save_ok => tracing::info!("saved the view after earlier failures"),
            _ => {}
        }
        self.last_save_ok = written.is_ok();
    }

    fn spawn_query(&self, query: DataplaneQuery, answers: mpsc::Sender<DataplaneAnswer>) {
        // If too many queries are in flight, drop this one and let it time out.
        let Ok(permit) = answers.try_reserve_owned() else {
            return;
        };
        let dataplane = self.dataplane.clone();
        spawn_blocking(move || permit.send(dataplane.answer(&query)));
    }
}

/// Returns the `configured` servers followed by the `learned` ones, without duplicates. Servers advertise the current
/// members because membership can change.
#[must_use]
pub fn merge_servers(configured: &[String], learned: &[String]) -> Vec<String> {
    let mut servers = configured.to_vec();
    let usable =
        |server: &&String| server.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && !port.is_empty());
    for server in learned.iter().filter(usable) {
        if !servers.contains(server) {
            servers.push(server.clone());
        }
    }
    servers
}

/// Returns the cluster-wide settings that the rules depend on. Servers known only by host name are omitted.
#[must_use]
pub fn cluster_facts(configured: &[String], cluster: &Welcome) -> ClusterFacts {
    let servers = merge_servers(configured, &cluster.servers);
    ClusterFacts {
        service_cidrs: cluster.service_cidr.split(',').filter_map(|text| text.trim().parse().ok()).collect(),
        servers: servers.iter().filter_map(|server| server.parse().ok()).collect(),
    }
}

/// Returns the message of the innermost source of `error`, which is the actionable one.
pub(crate) fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

fn is_rejection(end: &StreamEnd) -> bool {
    use tonic::Code::{FailedPrecondition, InvalidArgument, PermissionDenied, Unauthenticated};
    matches!(end, StreamEnd::Status(status) if matches!(status.code(), FailedPrecondition | InvalidArgument | PermissionDenied | Unauthenticated))
}

/// Returns the HTTP/2 keepalive interval, which is also the keepalive timeout. It is short because a node connected to
/// a dead server receives no changes, and its lease soon expires.
fn keepalive_interval(hello: &Hello) -> Duration {
    Duration::from_secs(u64::from(hello.grace_seconds / 2).clamp(2, 3))
}

async fn connect(server: &str, transport: &Transport, hello: &Hello) -> Result<Channel, StreamEnd> {
    let authority = server.split_once("://").map_or(server, |(_, authority)| authority);
    let uri = format!("http://{authority}");
    let keepalive = keepalive_interval(hello);
    let endpoint = Endpoint::from_shared(uri)?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(keepalive)
        .keep_alive_timeout(keepalive)
        .keep_alive_while_idle(true);
    Ok(transport.connect(endpoint, SERVER_NAME).await?)
}
