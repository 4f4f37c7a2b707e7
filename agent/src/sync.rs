//! The stream to a server: views down; acknowledgements, heartbeats and pod reports up.
//!
//! Any server will do; a lost one is replaced after a short, jittered wait. INVARIANT: a revision is acknowledged only
//! after it is in the state directory and the kernel serves it; a view that doesn't fold is dropped and asked for anew,
//! while the kernel keeps what it has.

mod line;

use crate::book::Book;
use crate::certificate::{Certificate, NoCertificate};
use crate::dataplane::Dataplane;
use crate::reconcile::Progress;
use crate::shared::{ClusterFacts, Shared};
use crate::standing::Standing;
use crate::state::{Store, snapshot};
use crate::workload::report::Report;
use fairlead_proto::MAX_MESSAGE;
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::simulation::aside;
use fairlead_proto::tls::{SERVER_NAME, Transport};
use fairlead_proto::v1::node_sync_client::NodeSyncClient;
use fairlead_proto::v1::{
    DataplaneAnswer, DataplaneQuery, Heartbeat, Hello, HostReport, NodeDelta, PodStatusReport, ServerMessage, Welcome,
    agent_message, server_message,
};
use fairlead_proto::view::FoldError;
use line::Line;
use rand::Rng as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

/// After so many attempts in vain the certificate is doubted.
const IN_VAIN: u32 = 4;
/// First and longest wait before the next server is tried.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(3));
/// A stream that lasted so long was a good one: the next wait is the shortest again.
const SETTLED: Duration = Duration::from_secs(5);
/// Messages waiting for the socket.
const OUTBOUND: usize = 16;
/// Pods in one report.
const REPORT_PODS: usize = 256;
/// Parts of one step held at most: a step larger than this many messages is no step.
const PARTS: usize = 100_000;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that a server gets to answer a Hello: it may have to find its leader first.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a stream ended.
#[derive(Debug, thiserror::Error)]
pub enum StreamEnd {
    /// The server can't be reached.
    #[error("can't connect: {}", innermost(.0))]
    Connect(#[from] tonic::transport::Error),
    /// There is no certificate to show.
    #[error(transparent)]
    Certificate(#[from] NoCertificate),
    /// The server ended it.
    #[error("{}", .0.message())]
    Status(#[from] tonic::Status),
    /// The server said why it leaves.
    #[error("server says goodbye: {0}")]
    Goodbye(String),
    /// The server closed it without a word.
    #[error("stream closed")]
    Closed,
    /// The server is there, and doesn't answer.
    #[error("no answer to Hello within {} s", HELLO_TIMEOUT.as_secs())]
    Mute,
    /// The server belongs to another cluster.
    #[error(
        "this node belongs to cluster {ours}, the server to cluster {theirs}: point the agent at its own servers, or remove its state directory"
    )]
    OtherCluster {
        /// Ours, from the state directory.
        ours: String,
        /// The server's.
        theirs: String,
    },
    /// The view is broken.
    #[error("{0}; asking for the whole view")]
    Fold(#[from] FoldError),
    /// The node must introduce itself with its new address.
    #[error("the node's address changed")]
    AddressChanged,
    /// A step that never ends.
    #[error("a step of more than {PARTS} parts")]
    Endless,
}

/// What the stream says of the node in its Hello.
#[derive(Clone, Debug)]
pub struct Greeting {
    /// Hello as far as it never changes.
    pub hello: Hello,
    /// Servers, `host:port`.
    pub servers: Vec<String>,
}

/// The task.
pub struct Sync {
    greeting: Greeting,
    certificate: Arc<Certificate>,
    shared: Arc<Shared>,
    book: Arc<Book>,
    dataplane: Arc<Dataplane>,
    progress: watch::Receiver<Progress>,
    store: Arc<Mutex<Store>>,
    cluster: Welcome,
    /// What this host's workloads are, for the servers.
    report: Arc<Report>,
    /// Where others find the stream's connection, while there is one.
    channel: watch::Sender<Option<Channel>>,
    standing: Arc<Standing>,
    /// The node's primary address, if it can change, and the host's conditions.
    node_ip: watch::Receiver<IpAddr>,
    host: watch::Receiver<HostReport>,
    /// The view could be saved when that was last tried.
    saves: bool,
}

impl Sync {
    /// Makes the task.
    #[must_use]
    pub fn new(
        (greeting, certificate): (Greeting, Arc<Certificate>),
        shared: Arc<Shared>,
        dataplane: Arc<Dataplane>,
        (store, cluster): (Store, Welcome),
    ) -> Self {
        let progress = dataplane.progress.clone();
        Self {
            greeting,
            certificate,
            shared,
            book: Arc::default(),
            dataplane,
            progress,
            store: Arc::new(Mutex::new(store)),
            cluster,
            report: Arc::default(),
            channel: watch::Sender::new(None),
            standing: Arc::default(),
            node_ip: watch::channel(IpAddr::from([0; 4])).1,
            host: watch::channel(HostReport::default()).1,
            saves: true,
        }
    }

    /// Tells this report, and shares its connection with others.
    #[must_use]
    pub fn sharing(mut self, report: Arc<Report>, channel: watch::Sender<Option<Channel>>) -> Self {
        (self.report, self.channel) = (report, channel);
        self
    }

    /// With whom it tells which server it has a stream to.
    #[must_use]
    pub fn tells(mut self, standing: Arc<Standing>) -> Self {
        self.standing = standing;
        self
    }

    /// Reconnects when the node's address changes, and sends the host's report.
    #[must_use]
    pub fn with_host(mut self, node_ip: watch::Receiver<IpAddr>, report: watch::Receiver<HostReport>) -> Self {
        (self.node_ip, self.host) = (node_ip, report);
        self
    }

    /// Puts the node's current address into the Hello.
    fn take_node_ip(&mut self) {
        let (new, hello) = (*self.node_ip.borrow_and_update(), &mut self.greeting.hello);
        let Some(old) = hello.node_ips.first_mut().map(|ip| std::mem::replace(ip, new.to_string())) else { return };
        if let Some(metrics) = hello.metrics_address.parse::<SocketAddr>().ok().filter(|at| at.ip().to_string() == old)
        {
            hello.metrics_address = SocketAddr::new(new, metrics.port()).to_string();
        }
    }

    /// The book that pods are reported from.
    #[must_use]
    pub fn book(&self) -> Arc<Book> {
        self.book.clone()
    }

    /// Keeps a stream to some server until cancelled.
    pub async fn run(mut self, cancel: CancellationToken) {
        metrics::gauge!("fairlead_agent_connected").set(0.0);
        let mut at = rand::rng().random_range(0..self.greeting.servers.len().max(1));
        let mut wait = BACKOFF.0;
        let mut last = String::new();
        let mut in_vain = 0_u32;
        self.certificate.learn(known(&self.greeting.servers, &self.cluster.servers));
        loop {
            let servers = known(&self.greeting.servers, &self.cluster.servers);
            let Some(server) = servers.get(at % servers.len().max(1)).cloned() else { return };
            let begun = Instant::now();
            let end = tokio::select! {
                () = cancel.cancelled() => return,
                end = self.stream(&server) => end,
            };
            self.channel.send_replace(None);
            self.standing.connected(None);
            metrics::counter!("fairlead_agent_stream_ends_total").increment(1);
            metrics::gauge!("fairlead_agent_connected").set(0.0);
            if mutant::is_on(Mutant::FlushOnDisconnect) {
                mutant::flush();
            }
            let said = end.to_string();
            // The same trouble at every attempt is said once; the rules stay all the while.
            if said == last {
                tracing::debug!(server, reason = said, "still no stream to a server");
            } else if matches!(end, StreamEnd::OtherCluster { .. }) || is_refusal(&end) {
                tracing::error!(server, reason = said, "the server refuses this node");
            } else {
                tracing::warn!(server, reason = said, "no stream to a server; the rules stay as they are");
            }
            in_vain = if begun.elapsed() > SETTLED || is_refusal(&end) { 0 } else { in_vain + 1 };
            if in_vain.is_multiple_of(IN_VAIN) && in_vain > 0 {
                self.certificate.doubt();
            }
            last = if begun.elapsed() > SETTLED { String::new() } else { said };
            wait = if begun.elapsed() > SETTLED { BACKOFF.0 } else { wait };
            let jittered = wait.mul_f64(rand::rng().random_range(0.5..1.0));
            tokio::select! {
                () = cancel.cancelled() => return,
                () = tokio::time::sleep(jittered) => {}
            }
            wait = (wait * 2).min(BACKOFF.1);
            at = at.wrapping_add(1);
        }
    }

    /// One stream, to its end.
    async fn stream(&mut self, server: &str) -> StreamEnd {
        match self.try_stream(server).await {
            Ok(never) => match never {},
            Err(end) => end,
        }
    }

    async fn try_stream(&mut self, server: &str) -> Result<std::convert::Infallible, StreamEnd> {
        let transport = self.certificate.transport(server).await?;
        let channel = connect(server, &transport, &self.greeting.hello).await?;
        let (outbound, messages) = mpsc::channel(OUTBOUND);
        if self.node_ip.has_changed().unwrap_or(false) {
            self.take_node_ip();
        }
        let (have, digest) = self.shared.have();
        let hello = Hello { cluster_id: self.cluster.cluster_id.clone(), have, digest, ..self.greeting.hello.clone() };
        let mut line = Line::new(outbound);
        line.send(agent_message::Kind::Hello(hello)).await?;
        let mut client = NodeSyncClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE);
        let answer = tokio::time::timeout(HELLO_TIMEOUT, client.sync(ReceiverStream::new(messages))).await;
        let mut inbound = answer.map_err(|_| StreamEnd::Mute)??.into_inner();
        let mut heartbeat =
            tokio::time::interval(Duration::from_secs(u64::from(self.greeting.hello.renew_seconds.max(1))));
        let mut parts = Vec::new();
        let (answers, mut answered) = mpsc::channel::<DataplaneAnswer>(2);
        self.book.report_all();
        self.report.again();
        self.channel.send_replace(Some(channel));
        self.progress.mark_changed();
        self.host.mark_changed();
        loop {
            tokio::select! {
                message = inbound.message() => {
                    let Some(message) = message? else { return Err(StreamEnd::Closed) };
                    self.take(message, (server, &mut parts), (&mut line, &answers)).await?;
                }
                changed = self.progress.changed() => {
                    if changed.is_err() {
                        return Err(StreamEnd::Closed);
                    }
                    let progress = self.progress.borrow_and_update().clone();
                    line.acknowledge(&progress).await?;
                }
                _ = heartbeat.tick() => {
                    let applied = self.progress.borrow().applied;
                    let certificate_ends_s = self.certificate.ends_s();
                    line.send(agent_message::Kind::Heartbeat(Heartbeat { applied, certificate_ends_s })).await?;
                }
                () = self.book.changed() => {
                    let pods = self.book.take(REPORT_PODS);
                    if !pods.is_empty() {
                        line.send(agent_message::Kind::PodStatus(PodStatusReport { pods })).await?;
                    }
                }
                Ok(()) = self.node_ip.changed() => {
                    self.take_node_ip();
                    return Err(StreamEnd::AddressChanged);
                }
                Ok(()) = self.host.changed() => {
                    let report = self.host.borrow_and_update().clone();
                    // Empty until the host has been examined; the servers keep the last run's report until then.
                    if !report.conditions.is_empty() {
                        line.send(agent_message::Kind::Host(report)).await?;
                    }
                }
                Some(answer) = answered.recv() => line.send(agent_message::Kind::Dataplane(answer)).await?,
                () = self.dataplane.drifts.changed() => self.report_drift(&mut line).await?,
                () = self.report.changed() => if let Some(report) = self.report.take() {
                    line.send(agent_message::Kind::Workloads(report)).await?;
                },
            }
        }
    }

    async fn report_drift(&self, line: &mut Line) -> Result<(), StreamEnd> {
        let Some(report) = self.dataplane.drifts.take() else {
            return Ok(());
        };
        let sent = line.send(agent_message::Kind::Drift(report.clone())).await;
        if sent.is_err() {
            self.dataplane.drifts.put_back(report);
        }
        sent
    }

    async fn take(
        &mut self,
        message: ServerMessage,
        (server, parts): (&str, &mut Vec<NodeDelta>),
        (line, answers): (&mut Line, &mpsc::Sender<DataplaneAnswer>),
    ) -> Result<(), StreamEnd> {
        match message.kind {
            Some(server_message::Kind::Welcome(welcome)) => self.welcome(server, &welcome).await,
            Some(server_message::Kind::Delta(delta)) => {
                let last = !delta.more;
                parts.push(delta);
                if last {
                    self.fold(std::mem::take(parts), line).await
                } else if parts.len() > PARTS {
                    Err(StreamEnd::Endless)
                } else {
                    Ok(())
                }
            }
            Some(server_message::Kind::DataplaneQuery(query)) => {
                self.answer(query, answers.clone());
                Ok(())
            }
            Some(server_message::Kind::Goodbye(goodbye)) => Err(StreamEnd::Goodbye(goodbye.reason)),
            // A later server may say more than we know.
            None => Ok(()),
        }
    }

    async fn welcome(&mut self, server: &str, welcome: &Welcome) -> Result<(), StreamEnd> {
        let ours = &self.cluster.cluster_id;
        if !ours.is_empty() && *ours != welcome.cluster_id {
            return Err(StreamEnd::OtherCluster { ours: ours.clone(), theirs: welcome.cluster_id.clone() });
        }
        // The same of every server.
        let cluster = Welcome { server: String::new(), ..welcome.clone() };
        if self.cluster != cluster {
            self.cluster = cluster;
            self.shared.set_cluster(cluster_facts(&self.greeting.servers, &self.cluster));
            self.save().await;
        }
        self.certificate.learn(known(&self.greeting.servers, &self.cluster.servers));
        metrics::gauge!("fairlead_agent_connected").set(1.0);
        self.standing.connected(Some(server.to_owned()));
        tracing::info!(server, name = welcome.server, cluster = welcome.cluster_id, "connected");
        Ok(())
    }

    /// A whole step: into the view, onto the disk, then to whoever waits for it.
    async fn fold(&mut self, mut parts: Vec<NodeDelta>, line: &mut Line) -> Result<(), StreamEnd> {
        line.trace(&mut parts, &self.greeting.hello.node_name);
        let whole = parts.first().is_some_and(|part| part.from.is_none());
        self.shared.fold(&parts)?;
        let appended =
            if whole { Ok(false) } else { self.store.lock().unwrap_or_else(PoisonError::into_inner).append(&parts) };
        if !matches!(appended, Ok(true)) {
            self.save().await;
        }
        line.owed = Some(self.shared.announce());
        line.failed = None;
        let progress = self.progress.borrow().clone();
        line.acknowledge(&progress).await
    }

    /// Writes the whole view. A full disk doesn't keep the kernel from being programmed.
    async fn save(&mut self) {
        let bytes = self.shared.look(|view| snapshot(&self.cluster, view));
        let store = self.store.clone();
        let write = move || store.lock().unwrap_or_else(PoisonError::into_inner).write(&bytes);
        let written = aside(write).await.unwrap_or_else(|error| Err(std::io::Error::other(error)));
        match &written {
            Err(error) if self.saves => {
                tracing::error!(%error, "the view can't be saved: after a restart this agent leaves the kernel as it is until a server answers");
            }
            Ok(()) if !self.saves => tracing::info!("the view can be saved again"),
            _ => {}
        }
        self.saves = written.is_ok();
    }

    fn answer(&self, query: DataplaneQuery, answers: mpsc::Sender<DataplaneAnswer>) {
        // More questions than are being answered are left to time out.
        let Ok(permit) = answers.try_reserve_owned() else {
            return;
        };
        let dataplane = self.dataplane.clone();
        aside(move || permit.send(dataplane.answer(&query)));
    }
}

/// The servers that the agent was told of, and those that a server told it of since: members come and go.
#[must_use]
pub fn known(told: &[String], learned: &[String]) -> Vec<String> {
    let mut servers = told.to_vec();
    let usable =
        |server: &&String| server.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && !port.is_empty());
    for server in learned.iter().filter(usable) {
        if !servers.contains(server) {
            servers.push(server.clone());
        }
    }
    servers
}

/// What rules need to know of the cluster. Servers that are known by a name only are not in it.
#[must_use]
pub fn cluster_facts(told: &[String], cluster: &Welcome) -> ClusterFacts {
    let servers = known(told, &cluster.servers);
    ClusterFacts {
        service_cidrs: cluster.service_cidr.split(',').filter_map(|text| text.trim().parse().ok()).collect(),
        servers: servers.iter().filter_map(|server| server.parse().ok()).collect(),
    }
}

/// The innermost reason of an error, which is what a person can act on.
fn innermost(error: &dyn std::error::Error) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost.to_string()
}

fn is_refusal(end: &StreamEnd) -> bool {
    use tonic::Code::{FailedPrecondition, InvalidArgument, PermissionDenied, Unauthenticated};
    matches!(end, StreamEnd::Status(status) if matches!(status.code(), FailedPrecondition | InvalidArgument | PermissionDenied | Unauthenticated))
}

/// A silent server is asked after this time whether it is there, and left after as much again: no change reaches this node
/// meanwhile, and others soon believe it dead.
fn patience(hello: &Hello) -> Duration {
    Duration::from_secs(u64::from(hello.grace_seconds / 2).clamp(2, 3))
}

async fn connect(server: &str, transport: &Transport, hello: &Hello) -> Result<Channel, StreamEnd> {
    let bare = server.split_once("://").map_or(server, |(_, bare)| bare);
    let uri = format!("http://{bare}");
    let patience = patience(hello);
    let endpoint = Endpoint::from_shared(uri)?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(patience)
        .keep_alive_timeout(patience)
        .keep_alive_while_idle(true);
    Ok(transport.connect(endpoint, SERVER_NAME).await?)
}
