//! Opens one sync stream, and exchanges its messages until it ends.

use super::queries::Queries;
use super::sender::StreamSender;
use super::server_watch::{Interruption, ServerWatch, next_value};
use super::{HELLO_TIMEOUT, MAX_PARTS, StreamEnd, SyncClient};
use crate::failover_timers::agent_stream::{CONNECT_TIMEOUT, OWNER_HEARTBEAT_INTERVAL};
use crate::host::conditions::is_examined;
use crate::server_link::LinkStream;
use fairlead_proto::MAX_MESSAGE_BYTES;
use fairlead_proto::tls::{SERVER_NAME, Transport};
use fairlead_proto::v1::agent_message::Kind;
use fairlead_proto::v1::node_sync_client::NodeSyncClient;
use fairlead_proto::v1::{
    FailoverSupport, Heartbeat, Hello, HostReport, NodeDelta, PodStatusReport, ServerMessage, server_message,
};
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

/// The state of an open stream.
struct Stream<'a> {
    server: &'a str,
    watch: &'a mut ServerWatch,
    inbound: Streaming<ServerMessage>,
    sender: StreamSender,
    queries: Queries,
    /// The parts of an incomplete update.
    parts: Vec<NodeDelta>,
    /// A confirmation of the view that arrived between those parts.
    confirmed: Option<u64>,
    /// `None` until the server is known to belong to the node's cluster.
    link: Option<LinkStream>,
}

impl SyncClient {
    /// Runs one stream. Returns `Ok` if the agent abandoned it.
    pub(super) async fn run_stream(
        &mut self,
        server: &str,
        watch: &mut ServerWatch,
    ) -> Result<Interruption, StreamEnd> {
        self.watch_server(server, watch);
        let transport = self.certificate.transport(server).await?;
        let channel = tokio::select! {
            channel = connect(server, &transport, &self.greeting.hello) => channel?,
            interruption = watch.interruption() => return Ok(interruption),
        };
        let (outbound, messages) = mpsc::channel(OUTBOUND_CAPACITY);
        if self.node_ip.has_changed().unwrap_or(false) {
            self.refresh_node_ip();
        }
        let (have, digest) = self.shared.revision_and_digest();
        let hello = Hello { cluster_id: self.cluster.cluster_id.clone(), have, digest, ..self.greeting.hello.clone() };
        let mut sender = StreamSender::new(outbound);
        sender.send(Kind::Hello(hello)).await?;
        let mut client = NodeSyncClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let inbound = tokio::select! {
            response = tokio::time::timeout(HELLO_TIMEOUT, client.sync(ReceiverStream::new(messages))) => {
                response.map_err(|_| StreamEnd::Mute)??.into_inner()
            }
            () = watch.server_silent() => return Ok(Interruption::ServerSilent),
        };
        self.pod_reports.resend_all();
        self.workload_report.resend();
        self.channel.send_replace(Some(channel));
        self.progress.mark_changed();
        self.host.mark_changed();
        let queries = Queries::new(self.dataplane.clone(), &self.failover);
        self.serve(Stream { server, watch, inbound, sender, queries, parts: Vec::new(), confirmed: None, link: None })
            .await
    }

    /// Leaving the only server would gain nothing, and would lose a stream that survives a short outage.
    fn watch_server(&self, server: &str, watch: &mut ServerWatch) {
        let has_others = self.known_servers().len() > 1;
        watch.set_current(Some(server).filter(|_| has_others));
    }

    async fn serve(&mut self, mut stream: Stream<'_>) -> Result<Interruption, StreamEnd> {
        let mut owns_addresses = self.failover.link.owns_addresses();
        let mut heartbeat = self.heartbeats(*owns_addresses.borrow_and_update());
        loop {
            // A node that is leaving must not renew its lease.
            let is_leaving = stream.link.as_ref().is_some_and(LinkStream::is_leaving);
            tokio::select! {
                message = stream.inbound.message() => {
                    let Some(message) = message? else { return Err(StreamEnd::Closed) };
                    self.on_message(message, &mut stream).await?;
                }
                changed = self.progress.changed() => {
                    changed.map_err(|_| StreamEnd::Closed)?;
                    let progress = self.progress.borrow_and_update().clone();
                    stream.sender.acknowledge(&progress).await?;
                }
                _ = heartbeat.tick(), if !is_leaving => {
                    let applied = self.progress.borrow().applied;
                    let certificate_ends_s = self.certificate.expiry_seconds();
                    stream.sender.send(Kind::Heartbeat(Heartbeat { applied, certificate_ends_s })).await?;
                }
                Ok(()) = owns_addresses.changed() => heartbeat = self.heartbeats(*owns_addresses.borrow_and_update()),
                () = self.pod_reports.changed() => {
                    let pods = self.pod_reports.take_unsent(MAX_PODS_PER_REPORT);
                    if !pods.is_empty() {
                        stream.sender.send(Kind::PodStatus(PodStatusReport { pods })).await?;
                    }
                }
                Ok(()) = self.node_ip.changed() => {
                    self.refresh_node_ip();
                    return Err(StreamEnd::AddressChanged);
                }
                Ok(()) = self.host.changed() => self.report_host(&mut stream.sender).await?,
                _ = next_value(&mut self.failover.support) => self.host.mark_changed(),
                answer = stream.queries.next_answer() => stream.sender.send(Kind::Dataplane(answer)).await?,
                () = self.dataplane.drifts.changed() => self.report_drift(&mut stream.sender).await?,
                () = self.workload_report.changed() => if let Some(report) = self.workload_report.take_unsent() {
                    stream.sender.send(Kind::Workloads(report)).await?;
                },
                message = next_from_link(&mut stream.link) => {
                    if let Kind::Suspicion(suspicion) = &message {
                        stream.watch.on_suspicion(suspicion);
                    }
                    stream.sender.send(message).await?;
                }
                () = stream.watch.server_silent() => return Ok(Interruption::ServerSilent),
            }
        }
    }

    /// Returns the schedule of heartbeats. The first is due at once.
    fn heartbeats(&self, owns_addresses: bool) -> Interval {
        let renew_interval = Duration::from_secs(self.greeting.hello.renew_seconds.max(1).into());
        let period = if owns_addresses { OWNER_HEARTBEAT_INTERVAL } else { renew_interval };
        let mut interval = tokio::time::interval(period);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        interval
    }

    async fn on_message(&mut self, message: ServerMessage, stream: &mut Stream<'_>) -> Result<(), StreamEnd> {
        match message.kind {
            Some(server_message::Kind::Welcome(welcome)) => {
                self.on_welcome(&welcome).await?;
                self.watch_server(stream.server, stream.watch);
                if stream.link.is_some() {
                    tracing::info!(members = ?welcome.servers, "the cluster's members changed");
                } else {
                    metrics::gauge!("fairlead_agent_connected").set(1.0);
                    self.status.set_server(Some(stream.server.to_owned()));
                    let server = stream.server;
                    tracing::info!(server, name = welcome.server, cluster = welcome.cluster_id, "connected");
                    stream.watch.on_connected();
                    stream.link = Some(self.failover.link.open_stream());
                }
            }
            Some(server_message::Kind::Delta(delta)) => {
                let is_last = !delta.more;
                stream.parts.push(delta);
                if is_last {
                    self.apply_update(std::mem::take(&mut stream.parts), &mut stream.sender).await?;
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
        if let Some(link) = &stream.link
            && let Some(id) = stream.confirmed.take_if(|_| stream.parts.is_empty())
        {
            link.confirm(id);
        }
        Ok(())
    }

    async fn report_host(&mut self, sender: &mut StreamSender) -> Result<(), StreamEnd> {
        let host_checks = self.failover.silent_hosts.is_some();
        let failover = (self.failover.support.as_mut())
            .map(|support| FailoverSupport { host_checks, ..support.borrow_and_update().clone() });
        let report = HostReport { failover, ..self.host.borrow_and_update().clone() };
        // Until the host has been examined, the servers keep the last run's report.
        if is_examined(&report) { sender.send(Kind::Host(report)).await } else { Ok(()) }
    }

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
        let (new, hello) = (*self.node_ip.borrow_and_update(), &mut self.greeting.hello);
        let Some(old) = hello.node_ips.first_mut().map(|ip| std::mem::replace(ip, new.to_string())) else { return };
        // A copy of a running VM starts with the original's run ID, and differs from it only once it has its own address.
        if old != new.to_string() {
            hello.run = format!("{:016x}", rand::random::<u64>());
        }
        if let Some(metrics) =
            hello.metrics_address.parse::<SocketAddr>().ok().filter(|address| address.ip().to_string() == old)
        {
            hello.metrics_address = SocketAddr::new(new, metrics.port()).to_string();
        }
    }
}

async fn next_from_link(link: &mut Option<LinkStream>) -> Kind {
    match link {
        Some(link) => link.next().await,
        None => std::future::pending().await,
    }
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
