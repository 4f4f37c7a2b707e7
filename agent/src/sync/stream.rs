//! Opens one sync stream, and exchanges its messages until it ends.

use super::queries::Queries;
use super::sender::StreamSender;
use super::server_watch::{Interruption, ServerWatch, next_value};
use super::{MAX_PARTS, StreamEnd, SyncClient, new_run_id};
use crate::cluster::server_link::LinkStream;
use crate::failover_timers::agent_stream::OWNER_HEARTBEAT_INTERVAL;
use crate::host::conditions::is_examined;
use crate::pods::policy::PolicyHandle;
use fairlead_proto::MAX_MESSAGE_BYTES;
use fairlead_proto::tls::{SERVER_NAME, Transport};
use fairlead_proto::v1::agent_message::Kind;
use fairlead_proto::v1::node_sync_client::NodeSyncClient;
use fairlead_proto::v1::{
    FailoverSupport, Heartbeat, Hello, HostConditionState, HostReport, NodeDelta, PodStatusReport, ServerMessage,
    Welcome, server_message,
};
use futures::future::{BoxFuture, OptionFuture};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Interval, MissedTickBehavior};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

/// Capacity of the outgoing message queue.
const OUTBOUND_CAPACITY: usize = 16;
/// Maximum number of pods in one status report.
const MAX_PODS_PER_REPORT: usize = 256;
/// Limits of [`keepalive_interval`].
const MIN_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const MAX_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// The state of an open stream.
struct Stream<'a> {
    server: &'a str,
    watch: &'a mut ServerWatch,
    inbound: Streaming<ServerMessage>,
    sender: StreamSender,
    queries: Queries,
    /// The parts received so far of an update that the server has split into several messages.
    parts: Vec<NodeDelta>,
    /// The ID of a view confirmation that has not been passed on yet; see [`Stream::deliver_confirmation`].
    confirmed: Option<u64>,
    /// The source of the failover tasks' messages, such as suspicions of other hosts. `None` until the first
    /// [`Welcome`] shows that the server belongs to the node's cluster.
    link: Option<LinkStream>,
}

impl Stream<'_> {
    /// Passes a view confirmation on to the failover tasks, once it is true of the shared view.
    ///
    /// A task that must not act on a stale view asks the server to confirm it. The answer means that the deltas before
    /// it include every change that was committed before the request. It can arrive between the parts of an update,
    /// which are not in the view until the last one has arrived, and is then held back.
    fn deliver_confirmation(&mut self) {
        let Some(link) = &self.link else { return };
        if !self.parts.is_empty() {
            return;
        }
        if let Some(id) = self.confirmed.take() {
            link.confirm(id);
        }
    }
}

impl SyncClient {
    /// Connects to `server` and runs one stream until it ends. Returns `Ok` if the agent abandoned it because of what
    /// `watch` noticed, or because `next_server` has completed.
    pub(super) async fn run_stream(
        &mut self,
        server: &str,
        hello_timeout: Duration,
        watch: &mut ServerWatch,
        next_server: BoxFuture<'static, String>,
    ) -> Result<Interruption, StreamEnd> {
        self.watch_server(server, watch);
        let pace = self.pace();
        let hello_timeout = pace.hello_timeout(hello_timeout);
        let transport = self.certificate.transport(server).await?;
        let channel = tokio::select! {
            channel = connect(server, &transport, &self.greeting.hello, pace.connect_timeout()) => channel?,
            interruption = watch.interruption() => return Ok(interruption),
        };

        let (outbound, messages) = mpsc::channel(OUTBOUND_CAPACITY);
        // The address may have changed while there was no stream. An error means that nothing follows the address.
        if self.node_ip.has_changed().unwrap_or(false) {
            self.refresh_node_ip();
        }
        // These tell the server which view the node has, so that it can send only what has changed since.
        let (have, digest) = self.shared.revision_and_digest();
        let hello = Hello { cluster_id: self.cluster.cluster_id.clone(), have, digest, ..self.greeting.hello.clone() };
        // The Hello is queued before the call, because the server responds only after it has read it.
        let mut sender = StreamSender::new(outbound);
        sender.send(Kind::Hello(hello)).await?;
        let mut client = NodeSyncClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let opening = tokio::time::timeout(hello_timeout, client.sync(ReceiverStream::new(messages)));
        let inbound = tokio::select! {
            response = opening => response.map_err(|_| StreamEnd::Mute)??.into_inner(),
            () = watch.server_silent() => return Ok(Interruption::ServerSilent),
        };

        // This server may not have received what was sent on earlier streams, so every report is due again.
        self.shared.pod_reports.resend_all();
        self.workload_report.resend();
        self.channel.send_replace(Some(channel));
        self.progress.mark_changed();
        self.host.mark_changed();

        let queries = Queries::new(self.dataplane.clone(), &self.failover)
            .with_policy(self.policy.clone())
            .with_reach(self.reach.clone())
            .with_open_connections(self.open_connections.clone());
        let stream = Stream { server, watch, inbound, sender, queries, parts: Vec::new(), confirmed: None, link: None };
        self.serve(stream, next_server).await
    }

    /// Makes `watch` interrupt the stream if `server` falls silent, provided that there is another server. Leaving the
    /// only one would gain nothing, and would lose a stream that survives a short outage.
    fn watch_server(&self, server: &str, watch: &mut ServerWatch) {
        let has_others = self.known_servers().len() > 1;
        let watched = if has_others { Some(server) } else { None };
        watch.set_current(watched);
    }

    /// Exchanges messages on an open stream until it ends. Returns as [`Self::run_stream`] does.
    async fn serve(
        &mut self,
        mut stream: Stream<'_>,
        mut next_server: BoxFuture<'static, String>,
    ) -> Result<Interruption, StreamEnd> {
        // Whether this node announces any LoadBalancer address, which sets the rate of its heartbeats.
        let mut owns_addresses = self.failover.link.owns_addresses();
        let mut heartbeat = self.heartbeats(*owns_addresses.borrow_and_update());
        loop {
            // A node that has told the server that it is leaving must not renew its lease.
            let is_leaving = stream.link.as_ref().is_some_and(LinkStream::is_leaving);
            tokio::select! {
                message = stream.inbound.message() => {
                    let Some(message) = message? else { return Err(StreamEnd::Closed) };
                    self.on_message(message, &mut stream).await?;
                }
                // The reconcile loop has programmed the kernel, or has failed to.
                changed = self.progress.changed() => {
                    // An error means that the loop has stopped, so nothing can be acknowledged any more.
                    changed.map_err(|_| StreamEnd::Closed)?;
                    self.acknowledge(&mut stream.sender).await?;
                }
                Some(()) = OptionFuture::from(self.policy.as_mut().map(PolicyHandle::changed)) => {
                    self.acknowledge(&mut stream.sender).await?;
                }

                // Heartbeats renew the node's lease.
                _ = heartbeat.tick(), if !is_leaving => {
                    let applied = self.progress.borrow().applied;
                    let certificate_ends_s = self.certificate.expiry_seconds();
                    stream.sender.send(Kind::Heartbeat(Heartbeat { applied, certificate_ends_s })).await?;
                }
                Ok(()) = owns_addresses.changed() => heartbeat = self.heartbeats(*owns_addresses.borrow_and_update()),

                // The probes have new results for pods.
                () = self.shared.pod_reports.changed() => {
                    let pods = self.shared.pod_reports.take_unsent(MAX_PODS_PER_REPORT);
                    if !pods.is_empty() {
                        stream.sender.send(Kind::PodStatus(PodStatusReport { pods })).await?;
                    }
                }
                // The node registers its address in the Hello, so a new address needs a new stream.
                Ok(()) = self.node_ip.changed() => {
                    self.refresh_node_ip();
                    return Err(StreamEnd::AddressChanged);
                }
                // The host's conditions have changed.
                Ok(()) = self.host.changed() => self.report_host(&mut stream.sender).await?,
                // What the node can announce and its inactive workloads are parts of the host report, so these trigger
                // the arm above.
                _ = next_value(&mut self.failover.support) => self.host.mark_changed(),
                Ok(()) = self.inactive_workloads.changed() => self.host.mark_changed(),
                // A query from the server has finished in the background.
                answer = stream.queries.next_answer() => stream.sender.send(Kind::Dataplane(answer)).await?,
                // The reconcile loop has repaired drift.
                () = self.dataplane.drifts.changed() => self.report_drift(&mut stream.sender).await?,
                // The workloads that were discovered on this host have changed.
                () = self.workload_report.changed() => {
                    if let Some(report) = self.workload_report.take_unsent() {
                        stream.sender.send(Kind::Workloads(report)).await?;
                    }
                }

                // A failover task has a message for the server.
                message = next_from_link(&mut stream.link) => {
                    // The host that it suspects of being down may be this server's own.
                    if let Kind::Suspicion(suspicion) = &message {
                        stream.watch.on_suspicion(suspicion);
                    }
                    stream.sender.send(message).await?;
                }
                // An update that has arrived in part would have to be sent again.
                next = &mut next_server, if !is_leaving && stream.parts.is_empty() => return Ok(Interruption::Planned(next)),
                // The server's host has stopped responding. The connection would take seconds longer to fail.
                () = stream.watch.server_silent() => return Ok(Interruption::ServerSilent),
            }
        }
    }

    /// Returns the schedule of heartbeats. The first is due at once.
    ///
    /// A node that announces LoadBalancer addresses uses [`OWNER_HEARTBEAT_INTERVAL`] instead of `--renew-seconds`.
    fn heartbeats(&self, owns_addresses: bool) -> Interval {
        let renew_interval = Duration::from_secs(self.greeting.hello.renew_seconds.max(1).into());
        let period = if owns_addresses { OWNER_HEARTBEAT_INTERVAL } else { renew_interval };
        let mut interval = tokio::time::interval(period);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        interval
    }

    /// Acts on one message from the server. An error ends the stream.
    async fn on_message(&mut self, message: ServerMessage, stream: &mut Stream<'_>) -> Result<(), StreamEnd> {
        match message.kind {
            Some(server_message::Kind::Welcome(welcome)) => {
                self.on_welcome(&welcome).await?;
                self.watch_server(stream.server, stream.watch);
                // The first Welcome completes the connection. The server sends another when the members change.
                if stream.link.is_none() {
                    self.on_connected(&welcome, stream);
                } else {
                    tracing::info!(members = ?welcome.servers, "the cluster's members changed");
                }
            }
            Some(server_message::Kind::Delta(delta)) => {
                // A large update comes in parts, which are applied together.
                let is_last = !delta.more;
                stream.parts.push(delta);
                if is_last {
                    let parts = std::mem::take(&mut stream.parts);
                    self.apply_update(parts, &mut stream.sender).await?;
                } else if stream.parts.len() > MAX_PARTS {
                    return Err(StreamEnd::Endless);
                }
            }
            Some(server_message::Kind::DataplaneQuery(query)) => {
                if let Some(answer) = stream.queries.start(query) {
                    stream.sender.send(Kind::Dataplane(answer)).await?;
                }
            }
            Some(server_message::Kind::ViewConfirmed(confirmed)) => stream.confirmed = Some(confirmed.id),
            Some(server_message::Kind::Goodbye(goodbye)) => return Err(StreamEnd::Goodbye(goodbye.reason)),
            // Ignore message kinds added by newer servers.
            None => {}
        }
        // This message may have been a confirmation, or the last part of an update that held one back.
        stream.deliver_confirmation();
        self.certificate.contact().record_message();
        Ok(())
    }

    /// Reports that the node is connected, and lets the failover tasks use the stream.
    fn on_connected(&self, welcome: &Welcome, stream: &mut Stream<'_>) {
        let server = stream.server;
        metrics::gauge!("fairlead_agent_connected").set(1.0);
        self.status.set_server(Some(server.to_owned()));
        tracing::info!(server, name = welcome.server, cluster = welcome.cluster_id, "connected");
        stream.watch.on_connected();
        self.certificate.contact().record_connection(server);
        stream.link = Some(self.failover.link.open_stream());
    }

    /// Sends the host's conditions, together with what the node can do for failover and the workloads that do not run.
    async fn report_host(&mut self, sender: &mut StreamSender) -> Result<(), StreamEnd> {
        let host_checks = self.failover.silent_hosts.is_some();
        let failover = (self.failover.support.as_mut())
            .map(|support| FailoverSupport { host_checks, ..support.borrow_and_update().clone() });
        let inactive_workloads = self.inactive_workloads.borrow_and_update().clone();
        let mut report = HostReport { failover, inactive_workloads, ..self.host.borrow_and_update().clone() };
        if !is_examined(&report) {
            // Until the host has been examined, the servers keep the last run's report.
            return Ok(());
        }
        // The servers keep only the first conditions of a long report.
        report.conditions.sort_by_key(|condition| condition.state() == HostConditionState::Ok);
        sender.send(Kind::Host(report)).await
    }

    /// Sends the pending report of repaired drift. If the stream has closed, the report is kept for the next one.
    async fn report_drift(&self, sender: &mut StreamSender) -> Result<(), StreamEnd> {
        let Some(report) = self.dataplane.drifts.take() else {
            return Ok(());
        };
        let sent = sender.send(Kind::Drift(report.clone())).await;
        if sent.is_err() {
            self.dataplane.drifts.requeue(report);
        }
        sent
    }

    /// Updates the [`Hello`] with the node's current address.
    fn refresh_node_ip(&mut self) {
        let new_ip = *self.node_ip.borrow_and_update();
        let hello = &mut self.greeting.hello;
        let Some(primary_ip) = hello.node_ips.first_mut() else { return };
        let old_ip = std::mem::replace(primary_ip, new_ip.to_string());
        if let Some(other) = &self.other_node_ip {
            hello.node_ips.truncate(1);
            hello.node_ips.extend(other.borrow().map(|ip| ip.to_string()));
        }
        // The run ID tells the servers whether two streams come from the same agent. A copy of a running VM starts with
        // the original's, and can tell that it differs only once it has its own address.
        if old_ip != new_ip.to_string() {
            hello.run = new_run_id();
        }
        // The metrics address follows if it was on the old address. It is empty if the node advertises none.
        if let Ok(metrics) = hello.metrics_address.parse::<SocketAddr>()
            && metrics.ip().to_string() == old_ip
        {
            hello.metrics_address = SocketAddr::new(new_ip, metrics.port()).to_string();
        }
    }
}

/// Waits for a message from a failover task. Never completes before the link is open.
async fn next_from_link(link: &mut Option<LinkStream>) -> Kind {
    match link {
        Some(link) => link.next().await,
        None => std::future::pending().await,
    }
}

/// Returns the HTTP/2 keepalive interval, which is also the keepalive timeout. It is short because a node connected to
/// a dead server receives no changes, and its lease soon expires.
fn keepalive_interval(hello: &Hello) -> Duration {
    let half_of_grace = Duration::from_secs(u64::from(hello.grace_seconds / 2));
    half_of_grace.clamp(MIN_KEEPALIVE_INTERVAL, MAX_KEEPALIVE_INTERVAL)
}

/// Opens an HTTP/2 connection to `server`, which is `host:port` with an optional scheme.
async fn connect(server: &str, transport: &Transport, hello: &Hello, timeout: Duration) -> Result<Channel, StreamEnd> {
    let authority = server.split_once("://").map_or(server, |(_, authority)| authority);
    // The scheme is always `http`, because `transport` adds TLS itself.
    let uri = format!("http://{authority}");
    let keepalive = keepalive_interval(hello);
    let endpoint = Endpoint::from_shared(uri)?
        .connect_timeout(timeout)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(keepalive)
        .keep_alive_timeout(keepalive)
        .keep_alive_while_idle(true);
    Ok(transport.connect(endpoint, SERVER_NAME).await?)
}
