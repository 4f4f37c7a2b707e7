//! The zone stream to a server. It keeps the agent's zone current and carries its read barriers.
//!
//! A *barrier* is a numbered request, which the server echoes once it has sent every change up to a linearizable read.
//! Queries wait for that echo. The stream therefore has its own connection, and leaves a server as soon as that fails to
//! echo a barrier in time, or another is faster.

use super::followed_zone::FollowedZone;
use super::members::Members;
use super::receiver::Receiver;
use super::server_choice::{BUSY_READS, COMPARISON_INTERVAL, find_faster};
use super::store::ZoneStore;
use crate::overload::stretch;
use crate::sync::certificate::NodeCertificate;
use fairlead_proto::MAX_MESSAGE_BYTES;
use fairlead_proto::error_chain::root_cause;
use fairlead_proto::tls::{SERVER_NAME, Traffic};
use fairlead_proto::v1::node_dns_client::NodeDnsClient;
use fairlead_proto::v1::{ZoneMessage, ZoneRequest};
use fairlead_server_dns::zone::BadZone;
use rand::Rng as _;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

/// How long a server may be silent while a barrier is pending.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for connecting, and then for the start of the stream, which includes a read.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay after every server has failed. It doubles with each such round, up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// A stream that lasts longer than this resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// Why a stream could not be opened, or has ended.
type StreamError = Box<dyn Error + Send + Sync>;

/// Connects to a server with the certificate that the node has now.
pub(super) async fn connect(
    certificate: &NodeCertificate,
    server: &str,
    traffic: &Traffic,
) -> Result<NodeDnsClient<Channel>, StreamError> {
    let authority = server.split_once("://").map_or(server, |(_, authority)| authority);
    // The scheme is `http` because the transport adds TLS itself.
    let endpoint = Endpoint::from_shared(format!("http://{authority}"))?.tcp_nodelay(true);
    let transport = certificate.current_transport()?.counting(traffic);
    let channel = timeout(stretch(OPEN_TIMEOUT), transport.connect(endpoint, SERVER_NAME)).await??;
    Ok(NodeDnsClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
}

/// The task that maintains the zone stream.
pub(super) struct Follower {
    followed: Arc<FollowedZone>,
    members: Members,
    /// `None` in the standby, which does not save the zone.
    store: Option<ZoneStore>,
    /// Replaces the servers' TTL.
    ttl_seconds: Option<u32>,
    /// The earliest time at which to look for a faster server. It outlives a stream.
    next_comparison: Instant,
}

/// The failure that ended a series of streams.
struct Failure {
    /// The server of the last stream.
    server: String,
    error: StreamError,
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

    /// Follows one server after another, and backs off whenever all of them have failed in a row. Returns only if no
    /// server is known.
    async fn reconnect(&mut self) {
        let mut failures = 0;
        let mut backoff = INITIAL_BACKOFF;
        // A random start spreads the agents over the servers.
        let mut index = usize::from(rand::rng().random::<u16>());
        loop {
            // Read for each attempt, because a stream may have named new members.
            let servers = self.members.certificate.servers();
            if servers.is_empty() {
                return;
            }
            let started = Instant::now();
            let passed_before = self.followed.passed();
            let first = servers[index % servers.len()].clone();
            let Failure { server, error } = self.follow_until_failure(first).await;
            let reason = root_cause(&*error);
            tracing::debug!(server, reason, "the DNS zone stream ended");

            // The server that has just failed is tried last.
            let failed_index = servers.iter().position(|known| *known == server);
            index = failed_index.unwrap_or(index) + 1;

            let was_stable = self.followed.passed() > passed_before && started.elapsed() > STABLE_AFTER;
            if was_stable {
                failures = 0;
                backoff = INITIAL_BACKOFF;
            }
            failures += 1;
            if failures < servers.len() {
                continue;
            }

            // Every server has failed, so queries stop waiting for one.
            let was_reachable = self.followed.mark_unreachable();
            if was_reachable && self.followed.zone.read().is_initialized() {
                tracing::warn!(server, reason, "no server confirms the DNS zone; answers for cluster names are stale");
            }
            let jittered = backoff.mul_f64(rand::rng().random_range(0.5..1.0));
            sleep(stretch(jittered)).await;
            failures = 0;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    /// Follows `server`, and then each faster one that is found, until a stream fails.
    async fn follow_until_failure(&mut self, mut server: String) -> Failure {
        let passed_before = self.followed.passed();
        loop {
            let ended = self.follow(&server).await;
            // A new stream must not compare the servers again right after the last one did. `Ok` is the result of a
            // comparison. A stream that failed may have run one too, since `find_faster` starts one after `BUSY_READS`
            // barriers. `passed` is the number of the latest barrier that was echoed.
            let may_have_compared = ended.is_ok() || self.followed.passed() >= passed_before + BUSY_READS;
            if may_have_compared {
                self.next_comparison = Instant::now() + COMPARISON_INTERVAL;
            }
            match ended {
                Ok(faster) => server = faster,
                Err(error) => return Failure { server, error },
            }
            tracing::debug!(server, "moving the DNS zone stream");
        }
    }

    /// Runs one stream until it fails, or returns the server of the next one, such as a faster server.
    async fn follow(&mut self, server: &str) -> Result<String, StreamError> {
        let (traffic, mut renewed) = (Traffic::default(), self.members.certificate.subscribe_renewed());
        let mut client = connect(&self.members.certificate, server, &traffic).await?;
        // The call stays open, and the server keeps reading for it, as long as the requests have not ended.
        let left = CancellationToken::new();
        let requests = futures::StreamExt::take_until(self.requests(), left.clone().cancelled_owned());
        let _end_requests = left.drop_guard();
        let mut messages = timeout(stretch(OPEN_TIMEOUT), client.follow(requests)).await??.into_inner();

        let mut requested = self.followed.subscribe_requested();
        let mut receiver = Receiver::default();
        // The time from which a pending barrier's timeout counts; `None` if no barrier is pending. The first request
        // of a stream carries one.
        let mut pending_since = Some(Instant::now());

        let certificate = self.members.certificate.clone();
        let followed = self.followed.clone();
        let pause = sleep_until(self.next_comparison);
        let mut faster = Box::pin(async {
            pause.await;
            find_faster(&certificate, &followed, server).await
        });
        loop {
            let deadline = pending_since.unwrap_or_else(Instant::now) + BARRIER_TIMEOUT;
            let has_progressed = traffic.progress();
            tokio::select! {
                // A message that has arrived takes precedence over the timeout.
                biased;
                message = messages.message() => {
                    let message = message?.ok_or("the stream closed")?;
                    self.apply_message(&mut receiver, message)?;
                    // Any message restarts the timeout, because a complete zone may precede the echo in many parts.
                    let is_pending = self.followed.passed() < *requested.borrow_and_update();
                    pending_since = if is_pending { Some(Instant::now()) } else { None };
                }
                Ok(()) = requested.changed(), if pending_since.is_none() => pending_since = Some(Instant::now()),
                () = sleep_until(deadline), if pending_since.is_some() => {
                    // On a slow link, a single message may take longer.
                    if !has_progressed() {
                        return Err("the server did not confirm a read in time".into());
                    }
                    pending_since = Some(Instant::now());
                }
                // The server closes a connection when its certificate expires.
                Ok(()) = renewed.changed() => return Ok(server.to_owned()),
                faster = &mut faster => return Ok(faster),
            }
        }
    }

    /// Applies a server's message to the zone, releases the queries that wait for its barrier, and saves it.
    fn apply_message(&mut self, receiver: &mut Receiver, mut message: ZoneMessage) -> Result<(), BadZone> {
        if let Some(settings) = &mut message.settings
            && let Some(ttl_seconds) = self.ttl_seconds
        {
            settings.ttl_seconds = ttl_seconds;
        }
        let applied = receiver.apply(&self.followed.zone, &message)?;
        if let Some(settings) = &message.settings {
            self.members.learn(settings);
        }
        self.followed.record_echo(message.barrier);
        if let Some(store) = &mut self.store {
            store.save(&self.followed.zone, &message, applied);
        }
        Ok(())
    }

    /// Returns the requests of a new stream: the zone's position, and then each new barrier.
    fn requests(&self) -> impl tokio_stream::Stream<Item = ZoneRequest> + use<> {
        let mut requested = self.followed.subscribe_requested();
        let barrier = *requested.borrow_and_update();
        let first = self.followed.first_request(barrier);
        // The channel may skip numbers. That is harmless, because an echo passes all lower barriers too.
        let later =
            WatchStream::from_changes(requested).map(|barrier| ZoneRequest { barrier, ..ZoneRequest::default() });
        tokio_stream::once(first).chain(later)
    }
}
