//! One node's sync stream: the server sends deltas, and the agent sends acknowledgements, heartbeats and reports.
//!
//! At most one unacknowledged delta is in flight, so changes for a slow node are coalesced instead of queued. An
//! acknowledgement also covers all later revisions that did not affect the node.

use crate::machine::version::HOST_NETWORKS;
use crate::raft::Consensus;
use crate::raft::proposer::Writer;
use crate::runtime::metrics::kept;
use crate::runtime::poll_on_wake::seldom;
use crate::runtime::time::{now_ms, rfc3339};
use crate::sync::delta;
use crate::sync::delta_cache::Stamped;
use crate::sync::drift::Drifts;
use crate::sync::host_reports::HostReports;
use crate::sync::links::{Links, Query};
use crate::sync::newest::Newest;
use crate::sync::node_progress::{Board, Word};
use crate::sync::reports::report_pods;
use crate::transport::grpc::call::Call;
use crate::transport::grpc::framed::Framed;
use crate::transport::grpc::stream::Outlet;
use fairlead_proto::internal::v1::{NodeUp, command};
use fairlead_proto::model::host::MAX_ADDRESSES;
use fairlead_proto::simulation::aside;
use fairlead_proto::trace;
use fairlead_proto::v1::{
    AgentMessage, DataplaneAnswer, DataplaneQuery, Goodbye, Hello, PodStatusReport, ServerMessage, Welcome,
    agent_message, server_message,
};
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tracing::Span;

/// Maximum number of pod reports waiting to be committed.
const REPORT_BUFFER: usize = 64;
/// An idle node is sent an empty delta after 1 to 1.5 times this interval if the revision has advanced, so that its
/// view stays resumable.
const STEP_EVERY: Duration = Duration::from_secs(10);
/// How long a server waits to catch up to a revision that the agent has already seen.
const CATCH_UP: Duration = Duration::from_secs(3);

/// State shared by all sessions on this server.
pub struct Sessions {
    /// The handle to Raft and the replicated state.
    pub consensus: Consensus,
    /// Proposes commands.
    pub writer: Writer,
    /// The status of the nodes connected to this server.
    pub board: Arc<Board>,
    /// The drift repairs that those nodes reported.
    pub drifts: Drifts,
    /// This server's name.
    pub server: String,
    /// The cluster domain, which is passed on to agents.
    pub cluster_domain: String,
    stamped: watch::Receiver<Newest>,
    /// Notified when a stream needs the delta cache, to wake the task that maintains it.
    pub wanted: Arc<Notify>,
    /// Ends every session when cancelled.
    pub cancel: CancellationToken,
    /// Notified when this server has no quorum, which ends every session.
    pub lost: Arc<Notify>,
    /// The registered streams of the connected nodes.
    pub links: Links,
}

impl Sessions {
    /// Creates the shared state. The caller must then set `server` and `cluster_domain`.
    #[must_use]
    pub fn new(
        consensus: Consensus,
        writer: Writer,
        stamped: watch::Receiver<Newest>,
        cancel: CancellationToken,
    ) -> Self {
        Self {
            consensus,
            writer,
            board: Arc::default(),
            drifts: Drifts::default(),
            server: String::new(),
            cluster_domain: String::new(),
            stamped,
            wanted: Arc::default(),
            cancel,
            lost: Arc::default(),
            links: Links::default(),
        }
    }

    /// Waits for a delta cache at the current revision or later, and returns it with a receiver for updates. Returns
    /// `None` if the server is shutting down.
    async fn stamped(&self) -> Option<(Arc<Stamped>, watch::Receiver<Newest>)> {
        let now = self.consensus.local().state.revision();
        let mut stamped = self.stamped.clone();
        self.wanted.notify_one();
        let is_new = |newest: &Newest| newest.as_ref().is_some_and(|one| one.snapshot.state.revision() >= now);
        let newest = stamped.wait_for(is_new).await.ok()?.clone()?;
        Some((newest, stamped))
    }
}

/// The server side of one node's stream.
pub(super) struct Session {
    shared: Arc<Sessions>,
    node: String,
    hello: Hello,
    outbound: Outlet,
    /// The revision at which this stream's `NodeUp` command was applied.
    up: u64,
    /// The revision at which the node's lease was last seen to be live.
    live_at: u64,
    /// The revision of the last delta sent, or `None` before the first.
    sent: Option<u64>,
    /// The highest revision that the agent has acknowledged.
    acknowledged: u64,
    waiting_ack: bool,
    last_sent: Instant,
    pending_queries: BTreeMap<u64, oneshot::Sender<DataplaneAnswer>>,
    next_query: u64,
    reports: mpsc::Sender<PodStatusReport>,
    host_reports: HostReports,
    /// The trace spans of the in-flight delta.
    traced: Vec<Span>,
    /// Set once the stream is registered, and cancelled when a newer stream replaces it.
    link: Option<CancellationToken>,
}

impl Drop for Session {
    fn drop(&mut self) {
        if let Some(replaced) = &self.link {
            self.shared.links.leave(&self.node, replaced, || self.shared.board.forget(&self.node, &self.shared.server));
        }
    }
}

impl Session {
    /// Validates the agent's `Hello`, commits `NodeUp` and creates the session.
    pub(super) async fn open(shared: Arc<Sessions>, hello: Hello, outbound: Outlet) -> Result<Self, Status> {
        let node = hello.node_name.clone();
        validate(&hello)?;
        let snapshot = shared.consensus.read().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let cluster = &snapshot.state.settings().cluster_id;
        if !hello.cluster_id.is_empty() && hello.cluster_id != *cluster {
            return Err(Status::failed_precondition(format!(
                "agent {node} belongs to cluster {}, but this is cluster {cluster}; point it at its own \
                     servers, or remove its state directory",
                hello.cluster_id
            )));
        }
        // The agent may be ahead of this server. Catch up first, so that its view does not move backwards.
        if hello.have > snapshot.state.revision() {
            let _ = tokio::time::timeout(CATCH_UP, shared.consensus.read_at_least(hello.have)).await;
        }
        let stream = uuid::Uuid::new_v4().to_string();
        let node_up = NodeUp {
            node: node.clone(),
            addresses: hello.node_ips.clone(),
            labels: hello.labels.clone(),
            pod_cidr: hello.pod_cidr.clone(),
            other_pod_cidr: if snapshot.state.machine_version() >= 7 {
                hello.other_pod_cidr.clone()
            } else {
                String::new()
            },
            uid: stream.clone(),
            grace_seconds: hello.grace_seconds,
        };
        let outcome = shared
            .writer
            .propose(command::Kind::NodeUp(node_up))
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let up = outcome.revision;
        if let Some(rejection) = outcome.rejection {
            return Err(Status::failed_precondition(rejection.message));
        }
        let (reports, received) = mpsc::channel(REPORT_BUFFER);
        tokio::spawn(report_pods(shared.writer.clone(), node.clone(), received));
        Ok(Self {
            reports,
            host_reports: HostReports::new(shared.clone(), node.clone(), stream),
            shared,
            node,
            up,
            live_at: 0,
            sent: None,
            acknowledged: 0,
            waiting_ack: false,
            last_sent: Instant::now(),
            outbound,
            hello,
            pending_queries: BTreeMap::new(),
            next_query: 1,
            traced: Vec::new(),
            link: None,
        })
    }

    /// Serves the stream until it ends.
    pub(super) async fn run(mut self, mut inbound: Call<AgentMessage>) {
        let shared = self.shared.clone();
        let (replaced, queries) = shared.links.enter(&self.node);
        self.link = Some(replaced.clone());
        shared.board.hear(&self.node, self.first_word());
        let rejected = self.host_reports.rejected.clone();
        let ended = seldom(async {
            tokio::select! {
                () = replaced.cancelled() => "replaced by a newer stream from the same node",
                () = rejected.cancelled() => "the host report was rejected: open a new stream",
                () = shared.cancel.cancelled() => "server is shutting down",
                () = shared.lost.notified() => "this server has lost its quorum; try another server",
            }
        });
        let goodbye = tokio::select! {
            biased;
            reason = ended => Some(reason.to_owned()),
            reason = self.serve(&mut inbound, queries) => reason,
        };
        if let Some(reason) = goodbye {
            tracing::info!(node = self.node, reason, "closing node stream");
            self.outbound.send_now(framed(server_message::Kind::Goodbye(Goodbye { reason })));
        }
    }

    /// Runs the session loop. Returns the reason if the server ends the stream, or `None` if the stream closed or the
    /// server is shutting down.
    async fn serve(&mut self, inbound: &mut Call<AgentMessage>, queries: mpsc::Receiver<Query>) -> Option<String> {
        let mut asked = seldom(next_query(queries));
        self.welcome().await?;
        let (mut newest, stamped) = self.shared.stamped().await?;
        let mut changed = pin!(next_stamped(stamped));
        loop {
            if self.is_forgotten(&newest) {
                return Some("the node's lease expired or the node was deleted; open a new stream".to_owned());
            }
            if !self.waiting_ack && self.bring_to(&newest).await.is_none() {
                return None;
            }
            tokio::select! {
                stamped = &mut changed => {
                    let mut stamped = stamped?;
                    // The cache may have been dropped just before this stream subscribed. It is then rebuilt, so keep
                    // the old one meanwhile.
                    newest = stamped.borrow_and_update().clone().unwrap_or(newest);
                    changed.set(next_stamped(stamped));
                }
                message = inbound.message() => if let Some(kind) = message.ok()??.kind {
                    self.take(kind).await;
                },
                (query, queries) = &mut asked => {
                    asked = seldom(next_query(queries));
                    if let Some((query, reply)) = query {
                        self.ask_dataplane(*query, reply);
                    }
                }
            }
        }
    }

    async fn welcome(&mut self) -> Option<()> {
        let snapshot = self.shared.consensus.local();
        let settings = snapshot.state.settings();
        let (first, last) = settings.node_ports;
        let welcome = Welcome {
            cluster_id: settings.cluster_id.clone(),
            server: self.shared.server.clone(),
            service_cidr: settings.service_cidr.to_string(),
            cluster_domain: self.shared.cluster_domain.clone(),
            node_port_range: format!("{first}-{last}"),
            servers: snapshot.state.members().map(|member| member.grpc_address.clone()).collect(),
        };
        self.outbound.send(framed(server_message::Kind::Welcome(welcome))).await
    }

    /// Returns whether the node's lease expired or the node was deleted. The agent must then reconnect and report its
    /// pods again.
    fn is_forgotten(&mut self, stamped: &Stamped) -> bool {
        if stamped.leases_since < self.live_at {
            return false;
        }
        let state = &stamped.snapshot.state;
        let Some(lease) = state.lease(&self.node) else { return state.revision() > self.up };
        self.live_at = state.revision();
        lease.expired
    }

    /// Sends the delta to the latest revision, if any change affects the node. Returns `None` if the stream is closed.
    async fn bring_to(&mut self, stamped: &Arc<Stamped>) -> Option<()> {
        let now = stamped.snapshot.state.revision();
        let have = self.sent.or((self.hello.have > 0 && self.hello.have <= now).then_some(self.hello.have));
        if have == Some(now) && self.sent.is_some() {
            self.note_progress(now);
            return Some(());
        }
        let told = if stamped.has_step_from(have) {
            delta::delta(stamped, &self.node, have)
        } else {
            let (view, node) = (stamped.clone(), self.node.clone());
            // A full view scans all Services, so build it off the async worker threads.
            aside(move || delta::delta(&view, &node, have)).await.ok()?
        };
        let mut told = match told {
            Some(told) => told,
            // An empty delta verifies a resumed view by its digest, and keeps an idle node's view resumable.
            None if self.sent.is_none() || self.last_sent.elapsed() > STEP_EVERY => {
                delta::step(stamped, &self.node, have.unwrap_or(0))
            }
            None => {
                self.note_progress(now);
                return Some(());
            }
        };
        if let Some(have) = have {
            let traced = self.trace(have, now);
            told = told.ending(|last| last.traceparents = traced);
        }
        // Queue the remaining parts without waiting, so that heartbeats are still read while a large view is in flight.
        // They are shared with other nodes and use no extra memory.
        let mut parts = told.framed();
        self.outbound.send(parts.next()?).await?;
        parts.try_for_each(|part| self.outbound.send_now(part))?;
        kept!(Counter = metrics::counter!("fairlead_sync_deltas_total")).increment(1);
        self.sent = Some(now);
        self.waiting_ack = true;
        self.last_sent = Instant::now();
        Some(())
    }

    /// Starts a span for each traced change in a delta, and returns the trace contexts to send with it. The spans end
    /// when the delta is acknowledged.
    fn trace(&mut self, have: u64, now: u64) -> Vec<String> {
        let mut contexts = self.shared.consensus.traced().between(have, now);
        self.traced.clear();
        if trace::is_on() {
            for context in &mut contexts {
                let node = self.node.as_str();
                let span = tracing::info_span!(
                    target: trace::TARGET, parent: None, "sync.delta", otel.kind = "producer", node, revision = now
                );
                let span = trace::child(span, context);
                *context = trace::sampled(&span);
                self.traced.push(span);
            }
        }
        contexts
    }

    /// Advances the node's progress to `revision` if it has acknowledged everything sent. The caller has checked that
    /// no later change affects it.
    fn note_progress(&mut self, revision: u64) {
        if self.sent == Some(self.acknowledged) && revision > self.acknowledged {
            self.shared.board.advance(&self.node, revision);
        }
    }

    async fn take(&mut self, message: agent_message::Kind) {
        match message {
            agent_message::Kind::Applied(applied) => {
                self.acknowledged = self.acknowledged.max(applied.revision);
                self.waiting_ack = self.sent.is_some_and(|sent| applied.revision < sent);
                if !self.waiting_ack {
                    self.traced.clear();
                }
                kept!(Histogram = metrics::histogram!("fairlead_sync_kernel_seconds")).record(seconds(applied.took_us));
                let acknowledged = self.acknowledged;
                self.shared.board.update(&self.node, |word| {
                    word.acknowledged = word.acknowledged.max(acknowledged);
                    word.error.clear();
                });
            }
            agent_message::Kind::Failed(failed) => {
                // The agent keeps its view and retries. Continue sending, because a newer delta may fix the failure.
                self.waiting_ack = false;
                self.shared.board.update(&self.node, |word| word.error = failed.error);
            }
            agent_message::Kind::Heartbeat(beat) => {
                self.shared.board.update(&self.node, |word| word.certificate_ends_s = beat.certificate_ends_s);
            }
            agent_message::Kind::PodStatus(mut report) => {
                if self.shared.consensus.local().state.machine_version() < HOST_NETWORKS {
                    report.pods.iter_mut().for_each(|pod| pod.dual_stack_host_ports = false);
                }
                let _ = self.reports.send(report).await;
            }
            agent_message::Kind::Dataplane(answer) => {
                if let Some(reply) = self.pending_queries.remove(&answer.query_id) {
                    let _ = reply.send(answer);
                }
            }
            agent_message::Kind::Drift(report) => {
                let at = (self.shared.consensus.local().state.revision(), rfc3339(now_ms()));
                self.shared.drifts.note(&self.node, &report, at);
            }
            agent_message::Kind::Host(report) => self.host_reports.submit(&report),
            agent_message::Kind::Workloads(report) => {
                self.shared.board.update(&self.node, |word| word.take_workloads(report));
            }
            agent_message::Kind::Hello(_) => {
                tracing::warn!(node = self.node, "ignoring duplicate Hello on node stream")
            }
        }
    }

    /// Forwards a data plane query to the agent. It is dropped if the agent is behind with reading, because waiting
    /// would block its heartbeats.
    fn ask_dataplane(&mut self, query: DataplaneQuery, reply: oneshot::Sender<DataplaneAnswer>) {
        let query_id = self.next_query;
        self.next_query += 1;
        self.pending_queries.retain(|_, reply| !reply.is_closed());
        if self
            .outbound
            .try_send(framed(server_message::Kind::DataplaneQuery(DataplaneQuery { query_id, ..query })))
            .is_some()
        {
            self.pending_queries.insert(query_id, reply);
        }
    }

    fn first_word(&self) -> Word {
        Word {
            acknowledged: 0,
            mode: self.hello.mode.clone(),
            error: String::new(),
            version: self.hello.version.clone(),
            metrics: self.hello.metrics_address.clone(),
            certificate_ends_s: 0,
            grace: Duration::from_secs(u64::from(self.hello.grace_seconds.max(1))),
            heard: Instant::now(),
            server: self.shared.server.clone(),
            workloads: None,
            run: self.hello.run.chars().take(16).collect(),
            address: self.hello.node_ips.first().cloned().unwrap_or_default(),
        }
    }
}

fn validate(hello: &Hello) -> Result<(), Status> {
    let node = &hello.node_name;
    if !fairlead_proto::convert::is_dns1123_subdomain(node) {
        return Err(Status::invalid_argument(format!("node name {node:?} is not a DNS-1123 subdomain")));
    }
    if hello.node_ips.len() > MAX_ADDRESSES {
        return Err(Status::invalid_argument(format!("node {node:?} has more than {MAX_ADDRESSES} node IPs")));
    }
    Ok(())
}

fn framed(kind: server_message::Kind) -> Framed {
    Framed::of(&ServerMessage { kind: Some(kind) })
}

/// Waits for the next cache update. Returns `None` if the server is shutting down.
async fn next_stamped(mut stamped: watch::Receiver<Newest>) -> Option<watch::Receiver<Newest>> {
    stamped.changed().await.ok().map(|()| stamped)
}

/// Waits for the next query. Yields `None` when it is time to check whether an idle node needs an empty delta.
async fn next_query(mut queries: mpsc::Receiver<Query>) -> (Option<Query>, mpsc::Receiver<Query>) {
    tokio::select! {
        Some(query) = queries.recv() => (Some(query), queries),
        () = tokio::time::sleep(STEP_EVERY / 2) => (None, queries),
    }
}

#[allow(clippy::cast_precision_loss, reason = "metrics tolerate rounding")]
fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}
