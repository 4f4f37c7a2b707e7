//! One node's sync stream: the server sends deltas, and the agent sends acknowledgements, heartbeats and reports.
//!
//! At most one unacknowledged delta is in flight, so changes for a slow node are coalesced instead of queued. An
//! acknowledgement also covers all later revisions that did not affect the node.

mod failover;
mod shared;

pub use shared::Sessions;

use crate::machine::version::HOST_NETWORKS_VERSION;
use crate::runtime::metrics::cached_metric;
use crate::runtime::poll_on_wake::poll_on_wake;
use crate::runtime::time::{now_ms, rfc3339};
use crate::sync::address_reports::AddressReports;
use crate::sync::delta;
use crate::sync::delta_cache::DeltaCache;
use crate::sync::host_reports::HostReports;
use crate::sync::node_claims;
use crate::sync::node_progress::AgentStatus;
use crate::sync::pod_reports::report_pods;
use crate::sync::registration;
use crate::sync::stream_registry::PendingQuery;
use crate::transport::grpc::call::Call;
use crate::transport::grpc::framed::Framed;
use crate::transport::grpc::stream::MessageSender;
use failover::FailoverRequests;
use fairlead_proto::internal::v1::{command, rejection};
use fairlead_proto::trace;
use fairlead_proto::v1::{
    AgentMessage, DataplaneAnswer, DataplaneQuery, Goodbye, Hello, PodStatusReport, ServerMessage, Welcome,
    agent_message, server_message,
};
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tracing::Span;

/// Maximum number of pod reports waiting to be committed.
const REPORT_BUFFER: usize = 64;
/// Maximum length of the reason why an agent could not program a revision.
const MAX_ERROR_CHARS: usize = 4_096;
/// An idle node is sent an empty delta after 1 to 1.5 times this interval if the revision has advanced, so that its
/// view stays resumable.
const IDLE_DELTA_INTERVAL: Duration = Duration::from_secs(10);
/// How long a server waits to catch up to a revision that the agent has already seen.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a stream ends when the node has a newer one, to this server or another.
const REPLACED: &str = "replaced by a newer stream from the same node";

/// The server side of one node's stream.
pub(super) struct Session {
    shared: Arc<Sessions>,
    node: String,
    hello: Hello,
    outbound: MessageSender,
    /// The revision at which this stream's `NodeUp` command was applied.
    up_revision: u64,
    /// The revision at which the node's lease was last seen to be live.
    lease_live_revision: u64,
    /// The revision of the last delta sent, or `None` before the first.
    sent: Option<u64>,
    /// A revision up to which no change since `sent` affects the node. Deltas are computed from there, so that such
    /// changes are examined only once.
    unaffected_until: u64,
    /// The highest revision that the agent has acknowledged.
    acknowledged: u64,
    waiting_ack: bool,
    last_sent: Instant,
    pending_queries: BTreeMap<u64, oneshot::Sender<DataplaneAnswer>>,
    next_query: u64,
    reports: mpsc::Sender<PodStatusReport>,
    host_reports: HostReports,
    address_reports: AddressReports,
    failover: FailoverRequests,
    /// The trace spans of the in-flight delta.
    delta_spans: Vec<Span>,
    /// Set once the stream is registered, and cancelled when a newer stream replaces it.
    replaced: Option<CancellationToken>,
}

impl Drop for Session {
    fn drop(&mut self) {
        if let Some(replaced) = &self.replaced {
            self.shared
                .links
                .unregister(&self.node, replaced, || self.shared.board.remove(&self.node, &self.shared.server));
        }
    }
}

impl Session {
    /// Validates the agent's `Hello`, commits `NodeUp` and creates the session.
    pub(super) async fn open(shared: Arc<Sessions>, mut hello: Hello, outbound: MessageSender) -> Result<Self, Status> {
        let node = hello.node_name.clone();
        registration::validate(&hello).map_err(Status::invalid_argument)?;
        let snapshot = shared.consensus.read().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let cluster = &snapshot.state.settings().cluster_id;
        if !hello.cluster_id.is_empty() && hello.cluster_id != *cluster {
            return Err(Status::failed_precondition(format!(
                "agent {node} belongs to cluster {}, but this is cluster {cluster}; point it at its own \
                     servers, or remove its state directory",
                hello.cluster_id
            )));
        }
        let claim = shared.claims.check(&shared.consensus, &shared.links, &snapshot.state, &hello);
        // Boxed, because few streams need it.
        Box::pin(claim).await.map_err(Status::failed_precondition)?;
        let stored = snapshot.state.node(&node);
        match registration::remove_refused_labels(&mut hello.labels, stored) {
            Some(problem) if stored.is_none() => return Err(Status::invalid_argument(problem)),
            // A node that serves traffic must not lose its updates over a label.
            Some(problem) => tracing::warn!(node, problem, "ignoring labels that the agent may not set"),
            None => {}
        }
        // The agent may be ahead of this server. Catch up first, so that its view does not move backwards.
        if hello.have > snapshot.state.revision() && !snapshot.state.is_forked() {
            let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, shared.consensus.read_at_least(hello.have)).await;
        }
        let stream = node_claims::new_stream_id(&hello.run);
        let node_up = registration::node_up(&hello, &stream, snapshot.state.machine_version());
        let outcome = shared
            .writer
            .propose(command::Kind::NodeUp(node_up))
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let up_revision = outcome.revision;
        if let Some(rejection) = outcome.rejection {
            // The agent keeps trying while another node has its address, because that node may be about to expire.
            let is_temporary = rejection.code() == rejection::Code::Conflict;
            let code = if is_temporary { tonic::Code::AlreadyExists } else { tonic::Code::FailedPrecondition };
            return Err(Status::new(code, rejection.message));
        }
        let (reports, receiver) = mpsc::channel(REPORT_BUFFER);
        tokio::spawn(report_pods(shared.writer.clone(), node.clone(), receiver));
        Ok(Self {
            reports,
            host_reports: HostReports::new(shared.clone(), node.clone(), stream.clone()),
            address_reports: AddressReports::new(shared.clone(), node.clone(), stream.clone()),
            failover: FailoverRequests::new(stream),
            shared,
            node,
            up_revision,
            lease_live_revision: 0,
            sent: None,
            unaffected_until: 0,
            acknowledged: 0,
            waiting_ack: false,
            last_sent: Instant::now(),
            outbound,
            hello,
            pending_queries: BTreeMap::new(),
            next_query: 1,
            delta_spans: Vec::new(),
            replaced: None,
        })
    }

    /// Serves the stream until it ends.
    pub(super) async fn run(mut self, mut inbound: Call<AgentMessage>) {
        let shared = self.shared.clone();
        let (replaced, queries) = shared.links.register(&self.node);
        self.replaced = Some(replaced.clone());
        shared.board.set_commit(&self.node, &self.hello.commit);
        shared.board.insert(&self.node, self.initial_status());
        let (rejected, leaving) = (self.host_reports.rejected.clone(), self.failover.leaving.clone());
        let report_rejected = async {
            rejected.cancelled().await;
            // A leaving node has given up its lease, and must not take this for the end of the handover.
            if leaving.is_cancelled() {
                std::future::pending::<()>().await;
            }
        };
        let end_reason = poll_on_wake(async {
            tokio::select! {
                () = replaced.cancelled() => REPLACED,
                () = report_rejected => "the host report was rejected: open a new stream",
                () = shared.cancel.cancelled() => "server is shutting down",
                () = shared.lost.notified() => "this server has lost its quorum; try another server",
            }
        });
        let goodbye = tokio::select! {
            biased;
            reason = end_reason => Some(reason.to_owned()),
            reason = self.serve(&mut inbound, queries) => reason,
        };
        if let Some(reason) = goodbye {
            tracing::info!(node = self.node, reason, "closing node stream");
            self.outbound.send_now(encode_message(server_message::Kind::Goodbye(Goodbye { reason })));
        }
    }

    /// Runs the session loop. Returns the reason if the server ends the stream, or `None` if the stream closed or the
    /// server is shutting down.
    async fn serve(
        &mut self,
        inbound: &mut Call<AgentMessage>,
        queries: mpsc::Receiver<PendingQuery>,
    ) -> Option<String> {
        let mut query_ready = poll_on_wake(next_query(queries));
        let mut members_changed = poll_on_wake(next_change(self.shared.members_changed.subscribe()));
        self.send_welcome().await?;
        let (mut latest, cache_rx) = self.shared.subscribe_to_cache().await?;
        let mut changed = pin!(next_change(cache_rx));
        loop {
            if let Some(reason) = self.lease_loss(&latest).filter(|_| !self.failover.leaving.is_cancelled()) {
                return Some(reason.to_owned());
            }
            if !self.waiting_ack {
                self.send_delta(&latest, inbound).await?;
                self.failover.view_revision = latest.snapshot.state.revision();
            }
            self.send_view_confirmations();
            tokio::select! {
                cache_rx = &mut changed => {
                    let mut cache_rx = cache_rx?;
                    // The cache may have been dropped just before this stream subscribed. It is then rebuilt, so keep
                    // the old one meanwhile.
                    latest = cache_rx.borrow_and_update().clone().unwrap_or(latest);
                    changed.set(next_change(cache_rx));
                }
                members = &mut members_changed => {
                    members_changed = poll_on_wake(next_change(members?));
                    self.send_welcome().await?;
                }
                message = inbound.message() => if let Some(kind) = message.ok()??.kind {
                    self.on_message(kind).await;
                },
                reason = self.failover.advance() => if reason.is_some() {
                    return reason;
                },
                (query, queries) = &mut query_ready => {
                    query_ready = poll_on_wake(next_query(queries));
                    if let Some((query, reply)) = query {
                        self.send_dataplane_query(*query, reply);
                    }
                }
            }
        }
    }

    async fn send_welcome(&mut self) -> Option<()> {
        // `members_changed` is derived from this channel, which can be ahead of the local snapshot.
        let snapshot = self.shared.consensus.subscribe().borrow().clone();
        let settings = snapshot.state.settings();
        let (first, last) = settings.node_ports;
        let welcome = Welcome {
            cluster_id: settings.cluster_id.clone(),
            server: self.shared.server.clone(),
            service_cidr: settings.service_cidr.to_string(),
            cluster_domain: self.shared.cluster_domain.clone(),
            node_port_range: format!("{first}-{last}"),
            servers: snapshot.state.members().map(|member| member.grpc_address.clone()).collect(),
            failover_patience_ms: snapshot.state.failover_patience_seconds() * 1_000,
        };
        self.outbound.send(encode_message(server_message::Kind::Welcome(welcome))).await
    }

    /// Returns why this stream no longer has the node's lease. The agent must then register and report its pods again.
    fn lease_loss(&mut self, cache: &DeltaCache) -> Option<&'static str> {
        const ENDED: &str = "the node's lease expired or the node was deleted; open a new stream";
        if cache.leases_since < self.lease_live_revision {
            return None;
        }
        let state = &cache.snapshot.state;
        // A cache at `up_revision` may precede this stream's `NodeUp`, if that changed no object.
        let is_after_up = state.revision() > self.up_revision;
        let Some(lease) = state.lease(&self.node) else { return is_after_up.then_some(ENDED) };
        self.lease_live_revision = state.revision();
        let is_replaced = is_after_up && !lease.stream.is_empty() && lease.stream != self.failover.stream;
        lease.expired.then_some(ENDED).or(is_replaced.then_some(REPLACED))
    }

    /// Sends the delta to the latest revision, if any change affects the node. Returns `None` if the stream is closed.
    async fn send_delta(&mut self, cache: &Arc<DeltaCache>, inbound: &mut Call<AgentMessage>) -> Option<()> {
        let current_revision = cache.snapshot.state.revision();
        let have =
            self.sent.or((self.hello.have > 0 && self.hello.have <= current_revision).then_some(self.hello.have));
        if have == Some(current_revision) && self.sent.is_some() {
            self.record_progress(current_revision);
            return Some(());
        }
        let resumed = have.map(|have| (have, have.max(self.unaffected_until)));
        let encoded = match resumed {
            Some((have, examined)) if cache.is_delta_cheap(examined) => {
                delta::delta_after(cache, &self.node, have, examined)
            }
            _ => {
                let (cache, node) = (cache.clone(), self.node.clone());
                let compute = move || match resumed {
                    Some((have, examined)) => delta::delta_after(&cache, &node, have, examined),
                    None => delta::delta(&cache, &node, None),
                };
                // Boxed, because few streams need it at a time.
                Box::pin(self.compute_while_receiving(compute, inbound)).await?
            }
        };
        let mut encoded = match encoded {
            Some(encoded) => encoded,
            // An empty delta verifies a resumed view by its digest, and keeps an idle node's view resumable.
            None if self.sent.is_none() || self.last_sent.elapsed() > IDLE_DELTA_INTERVAL => {
                delta::empty_delta(cache, &self.node, have.unwrap_or(0))
            }
            None => {
                self.unaffected_until = current_revision;
                self.record_progress(current_revision);
                return Some(());
            }
        };
        if let Some(have) = have {
            let traceparents = self.start_delta_spans(have, current_revision);
            encoded = encoded.modify_last(|last| last.traceparents = traceparents);
        }
        // Queue the remaining parts without waiting, so that heartbeats are still read while a large view is in flight.
        // They are shared with other nodes and use no extra memory.
        let mut parts = encoded.framed();
        self.outbound.send(parts.next()?).await?;
        parts.try_for_each(|part| self.outbound.send_now(part))?;
        cached_metric!(Counter = metrics::counter!("fairlead_sync_deltas_total")).increment(1);
        self.sent = Some(current_revision);
        self.waiting_ack = true;
        self.last_sent = Instant::now();
        Some(())
    }

    /// Runs `compute` off the runtime's threads. Many nodes may be ahead in the queue, so the agent's heartbeats are read
    /// meanwhile. Returns `None` if the stream is closed.
    async fn compute_while_receiving<T: Send + 'static>(
        &mut self,
        compute: impl FnOnce() -> T + Send + 'static,
        inbound: &mut Call<AgentMessage>,
    ) -> Option<T> {
        // A task of its own, so that it does not hold up the queue while this one is busy with a message.
        let mut computed = AbortOnDropHandle::new(tokio::spawn(self.shared.catch_ups.clone().run(compute)));
        loop {
            tokio::select! {
                output = &mut computed => return output.ok()?,
                message = inbound.message() => if let Some(kind) = message.ok()??.kind {
                    self.on_message(kind).await;
                },
            }
        }
    }

    /// Starts a span for each traced change in a delta, and returns the trace contexts to send with it. The spans end
    /// when the delta is acknowledged.
    fn start_delta_spans(&mut self, have: u64, current_revision: u64) -> Vec<String> {
        let mut contexts = self.shared.consensus.trace_contexts().between(have, current_revision);
        self.delta_spans.clear();
        if trace::is_enabled() {
            for context in &mut contexts {
                let node = self.node.as_str();
                let span = tracing::info_span!(
                    target: trace::TARGET, parent: None, "sync.delta", otel.kind = "producer", node, revision = current_revision
                );
                let span = trace::with_remote_parent(span, context);
                *context = trace::sampled_context(&span);
                self.delta_spans.push(span);
            }
        }
        contexts
    }

    /// Advances the node's progress to `revision` if it has acknowledged everything sent. The caller has checked that
    /// no later change affects it.
    fn record_progress(&mut self, revision: u64) {
        if self.sent == Some(self.acknowledged) && revision > self.acknowledged {
            self.shared.board.advance(&self.node, revision);
        }
    }

    async fn on_message(&mut self, message: agent_message::Kind) {
        match message {
            agent_message::Kind::Applied(applied) => {
                self.acknowledged = self.acknowledged.max(applied.revision);
                self.waiting_ack = self.sent.is_some_and(|sent| applied.revision < sent);
                if !self.waiting_ack {
                    self.delta_spans.clear();
                }
                cached_metric!(Histogram = metrics::histogram!("fairlead_sync_kernel_seconds"))
                    .record(micros_to_seconds(applied.took_us));
                let acknowledged = self.acknowledged;
                self.shared.board.update(&self.node, |status| {
                    status.acknowledged = status.acknowledged.max(acknowledged);
                    status.error.clear();
                });
            }
            agent_message::Kind::Failed(failed) => {
                // The agent keeps its view and retries. Continue sending, because a newer delta may fix the failure.
                self.waiting_ack = false;
                self.shared
                    .board
                    .update(&self.node, |status| status.error = failed.error.chars().take(MAX_ERROR_CHARS).collect());
            }
            agent_message::Kind::Heartbeat(heartbeat) => {
                self.shared.board.update(&self.node, |status| status.certificate_ends_s = heartbeat.certificate_ends_s);
            }
            agent_message::Kind::PodStatus(mut report) => {
                if self.shared.consensus.local_snapshot().state.machine_version() < HOST_NETWORKS_VERSION {
                    report.pods.iter_mut().for_each(|pod| pod.dual_stack_host_ports = false);
                }
                let _ = self.reports.send(report).await;
            }
            agent_message::Kind::Dataplane(response) => {
                if let Some(reply) = self.pending_queries.remove(&response.query_id) {
                    let _ = reply.send(response);
                }
            }
            agent_message::Kind::Drift(report) => {
                self.shared.drifts.record(
                    &self.node,
                    &report,
                    self.shared.consensus.local_snapshot().state.revision(),
                    rfc3339(now_ms()),
                );
            }
            agent_message::Kind::Host(report) => self.host_reports.submit(&report),
            agent_message::Kind::Workloads(report) => {
                self.shared.board.update(&self.node, |status| status.set_workloads(report));
            }
            agent_message::Kind::Suspicion(suspicion) => self.forward_suspicion(suspicion),
            agent_message::Kind::Leave(leave) => self.start_leaving(leave),
            agent_message::Kind::Ejections(report) => self.record_ejections(&report),
            agent_message::Kind::ConfirmView(request) => self.start_view_confirmation(request.id),
            agent_message::Kind::Addresses(reports) => self.address_reports.submit(reports.addresses),
            agent_message::Kind::Path(report) => self.forward_path_report(&report),
            agent_message::Kind::Hello(_) => {
                tracing::warn!(node = self.node, "ignoring duplicate Hello on node stream")
            }
        }
    }

    /// Forwards a data plane query to the agent. It is dropped if the agent is behind with reading, because waiting
    /// would block its heartbeats.
    fn send_dataplane_query(&mut self, query: DataplaneQuery, reply: oneshot::Sender<DataplaneAnswer>) {
        let query_id = self.next_query;
        self.next_query += 1;
        self.pending_queries.retain(|_, reply| !reply.is_closed());
        if self
            .outbound
            .try_send(encode_message(server_message::Kind::DataplaneQuery(DataplaneQuery { query_id, ..query })))
            .is_some()
        {
            self.pending_queries.insert(query_id, reply);
        }
    }

    fn initial_status(&self) -> AgentStatus {
        AgentStatus {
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

fn encode_message(kind: server_message::Kind) -> Framed {
    Framed::encode(&ServerMessage { kind: Some(kind) })
}

/// Waits for the next value. Returns `None` if the server is shutting down.
async fn next_change<T>(mut receiver: watch::Receiver<T>) -> Option<watch::Receiver<T>> {
    receiver.changed().await.ok().map(|()| receiver)
}

/// Waits for the next query. Yields `None` when it is time to check whether an idle node needs an empty delta.
async fn next_query(mut queries: mpsc::Receiver<PendingQuery>) -> (Option<PendingQuery>, mpsc::Receiver<PendingQuery>) {
    tokio::select! {
        Some(query) = queries.recv() => (Some(query), queries),
        () = tokio::time::sleep(IDLE_DELTA_INTERVAL / 2) => (None, queries),
    }
}

#[allow(clippy::cast_precision_loss, reason = "metrics tolerate rounding")]
fn micros_to_seconds(micros: u64) -> f64 {
    micros as f64 / 1e6
}
