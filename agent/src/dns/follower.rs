//! The zone stream to a server. It keeps the agent's zone current and carries its read barriers.
//!
//! It has its own connection, and leaves a server as soon as that fails to confirm a barrier, or another is faster.
//!
//! Invariant: barrier n counts as passed only when a server has echoed a number of at least n, which was sent after n was
//! requested.

use super::members::Members;
use super::receiver::Receiver;
use super::server_choice::{BUSY_READS, COMPARISON_INTERVAL, find_faster};
use super::store::ZoneStore;
use crate::sync::certificate::NodeCertificate;
use fairlead_proto::MAX_MESSAGE_BYTES;
use fairlead_proto::error_chain::root_cause;
use fairlead_proto::tls::SERVER_NAME;
use fairlead_proto::v1::ZoneRequest;
use fairlead_proto::v1::node_dns_client::NodeDnsClient;
use fairlead_server_dns::{ReadFailed, SharedZone, ZoneData, ZoneSource};
use futures::future::BoxFuture;
use rand::Rng as _;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

/// How long a server may be silent while a barrier is pending.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for connecting, and then for the start of the stream, which includes a read.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
/// Initial and maximum delay after every server has failed.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));
/// A stream that lasts longer than this resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// The agent's zone, as the DNS server sees it.
pub(super) struct FollowedZone {
    zone: SharedZone,
    /// The cluster that the state directory belongs to; empty for a new node.
    pub cluster_id: String,
    /// The number of the latest barrier that was requested.
    requested: watch::Sender<u64>,
    progress: watch::Sender<Progress>,
}

#[derive(Clone, Copy)]
struct Progress {
    /// The number of the latest barrier that was passed.
    passed: u64,
    /// False from the time that every server has failed until one responds.
    is_reachable: bool,
}

impl FollowedZone {
    pub fn new(data: ZoneData, cluster_id: String) -> Self {
        let progress = watch::Sender::new(Progress { passed: 0, is_reachable: true });
        Self { zone: SharedZone::new(data), cluster_id, requested: watch::Sender::new(1), progress }
    }

    /// Waits until `count` more barriers have been requested.
    pub async fn until_requested(&self, count: u64) {
        let goal = *self.requested.borrow() + count;
        drop(self.requested.subscribe().wait_for(|requested| *requested >= goal).await);
    }

    /// Returns the request that opens a stream at the zone's position.
    pub fn first_request(&self, barrier: u64) -> ZoneRequest {
        let data = self.zone.read();
        let known = Some(&self.cluster_id).filter(|id| !id.is_empty());
        ZoneRequest {
            cluster_id: known.unwrap_or(&data.settings().cluster_id).clone(),
            history_id: data.settings().history_id.clone(),
            // The saved zone is not resumed: the servers' data may have been replaced with an older copy meanwhile.
            revision: if self.progress.borrow().passed > 0 { data.revision() } else { 0 },
            barrier,
        }
    }
}

impl ZoneSource for FollowedZone {
    fn zone(&self) -> &SharedZone {
        &self.zone
    }

    fn confirm(&self) -> BoxFuture<'_, Result<(), ReadFailed>> {
        let (mut barrier, mut progress) = (0, self.progress.subscribe());
        self.requested.send_modify(|requested| {
            *requested += 1;
            barrier = *requested;
        });
        Box::pin(async move {
            let ended = progress.wait_for(|progress| progress.passed >= barrier || !progress.is_reachable).await;
            let has_passed = ended.is_ok_and(|progress| progress.passed >= barrier);
            has_passed.then_some(()).ok_or_else(|| ReadFailed("no server is reachable".to_owned()))
        })
    }

    fn ready(&self) -> BoxFuture<'_, ()> {
        let mut progress = self.progress.subscribe();
        Box::pin(async move { drop(progress.wait_for(|progress| progress.is_reachable).await) })
    }
}

/// Connects to a server with the certificate that the node has now.
pub(super) async fn connect(
    certificate: &NodeCertificate,
    server: &str,
) -> Result<NodeDnsClient<Channel>, Box<dyn Error + Send + Sync>> {
    let authority = server.split_once("://").map_or(server, |(_, authority)| authority);
    let endpoint = Endpoint::from_shared(format!("http://{authority}"))?.tcp_nodelay(true);
    let transport = certificate.current_transport()?;
    let channel = timeout(OPEN_TIMEOUT, transport.connect(endpoint, SERVER_NAME)).await??;
    Ok(NodeDnsClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
}

/// The task that maintains the zone stream.
pub(super) struct Follower {
    followed: Arc<FollowedZone>,
    members: Members,
    store: Option<ZoneStore>,
    /// Replaces the servers' TTL.
    ttl_seconds: Option<u32>,
    next_comparison: Instant,
}

impl Follower {
    pub fn new(
        followed: Arc<FollowedZone>,
        members: Members,
        store: Option<ZoneStore>,
        ttl_seconds: Option<u32>,
    ) -> Self {
        Self { followed, members, store, ttl_seconds, next_comparison: Instant::now() }
    }

    /// Maintains a stream to one of the servers and saves the members, forever.
    pub async fn run(mut self) {
        let saver = self.members.saver();
        tokio::select! {
            () = self.reconnect() => {}
            () = saver => {}
        }
    }

    async fn reconnect(&mut self) {
        let (mut failures, mut backoff) = (0, BACKOFF.0);
        let mut index = usize::from(rand::rng().random::<u16>());
        loop {
            let (servers, started) = (self.members.certificate.servers(), Instant::now());
            let Some(server) = servers.get(index % servers.len().max(1)) else { return };
            let passed = self.followed.progress.borrow().passed;
            let mut server = server.clone();
            let error = loop {
                let ended = self.follow(&server).await;
                // Only a busy stream can have compared the servers.
                if ended.is_ok() || self.followed.progress.borrow().passed >= passed + BUSY_READS {
                    self.next_comparison = Instant::now() + COMPARISON_INTERVAL;
                }
                match ended {
                    Ok(faster) => server = faster,
                    Err(error) => break error,
                }
                tracing::debug!(server, "moving the DNS zone stream to a faster server");
            };
            // The server that has just failed is tried last.
            index = servers.iter().position(|known| *known == server).unwrap_or(index) + 1;
            let reason = root_cause(&*error);
            tracing::debug!(server, reason, "the DNS zone stream ended");
            if self.followed.progress.borrow().passed > passed && started.elapsed() > STABLE_AFTER {
                (failures, backoff) = (0, BACKOFF.0);
            }
            failures += 1;
            if failures < servers.len() {
                continue;
            }
            let was_reachable =
                self.followed.progress.send_if_modified(|progress| std::mem::take(&mut progress.is_reachable));
            if was_reachable && self.followed.zone.read().is_initialized() {
                tracing::warn!(server, reason, "no server confirms the DNS zone; answers for cluster names are stale");
            }
            let jittered = backoff.mul_f64(rand::rng().random_range(0.5..1.0));
            sleep(jittered).await;
            (failures, backoff) = (0, (backoff * 2).min(BACKOFF.1));
        }
    }

    /// Runs one stream until it fails, or returns a faster server.
    async fn follow(&mut self, server: &str) -> Result<String, Box<dyn Error + Send + Sync>> {
        let mut client = connect(&self.members.certificate, server).await?;
        // The call stays open, and the server keeps reading for it, as long as the requests have not ended.
        let left = CancellationToken::new();
        let requests = futures::StreamExt::take_until(self.requests(), left.clone().cancelled_owned());
        let _end_requests = left.drop_guard();
        let mut messages = timeout(OPEN_TIMEOUT, client.follow(requests)).await??.into_inner();
        let (mut requested, mut receiver) = (self.followed.requested.subscribe(), Receiver::default());
        // The time from which a pending barrier's timeout counts.
        let mut pending_since = Some(Instant::now());
        let (certificate, followed) = (self.members.certificate.clone(), self.followed.clone());
        let pause = sleep_until(self.next_comparison);
        let mut faster = Box::pin(async {
            pause.await;
            find_faster(&certificate, &followed, server).await
        });
        loop {
            tokio::select! {
                biased;
                message = messages.message() => {
                    let mut message = message?.ok_or("the stream closed")?;
                    if let Some((settings, ttl_seconds)) = message.settings.as_mut().zip(self.ttl_seconds) {
                        settings.ttl_seconds = ttl_seconds;
                    }
                    let applied = receiver.apply(&self.followed.zone, &message)?;
                    message.settings.iter().for_each(|settings| self.members.learn(settings));
                    let passed = self.record_barrier(message.barrier);
                    self.store.iter_mut().for_each(|store| store.save(&self.followed.zone, &message, applied));
                    pending_since = (passed < *requested.borrow_and_update()).then(Instant::now);
                }
                Ok(()) = requested.changed(), if pending_since.is_none() => pending_since = Some(Instant::now()),
                () = sleep_until(pending_since.unwrap_or_else(Instant::now) + BARRIER_TIMEOUT), if pending_since.is_some() => {
                    return Err("the server did not confirm a read in time".into());
                }
                faster = &mut faster => return Ok(faster),
            }
        }
    }

    /// Returns the requests of a new stream: the zone's position, and then each new barrier.
    fn requests(&self) -> impl tokio_stream::Stream<Item = ZoneRequest> + use<> {
        let mut requested = self.followed.requested.subscribe();
        let barrier = *requested.borrow_and_update();
        let first = self.followed.first_request(barrier);
        let later =
            WatchStream::from_changes(requested).map(|barrier| ZoneRequest { barrier, ..ZoneRequest::default() });
        tokio_stream::once(first).chain(later)
    }

    /// Records a server's echo, if there is one, and returns the latest barrier that was passed.
    fn record_barrier(&self, barrier: u64) -> u64 {
        let before = *self.followed.progress.borrow();
        if barrier == 0 {
            return before.passed;
        }
        if !before.is_reachable {
            tracing::info!("a server has confirmed the DNS zone");
        }
        self.followed.progress.send_replace(Progress { passed: barrier.max(before.passed), is_reachable: true });
        barrier.max(before.passed)
    }
}
