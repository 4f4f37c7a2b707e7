//! Chooses the snapshot from which queries are answered, and limits how long stale answers are served without a quorum.
//!
//! Invariant: a read starts only after the queries that it serves have arrived, so its snapshot includes every write
//! acknowledged before them. If it does not complete within [`READ_WAIT`], the [`StalePolicy`] applies. A missing state
//! is never treated as an empty one.

use crate::message::{Origin, Question, Received, UnavailableReason, View, receive, reply};
use crate::source::ZoneSource;
use crate::zone::{BadZone, Zone};
use fairlead_proto::mutant::{self, Mutant};
use futures::future::BoxFuture;
use hickory_proto::op::ResponseCode;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// How long queries wait for a linearizable read.
pub const READ_WAIT: Duration = Duration::from_millis(500);
/// Interval of the background reads that confirm the local snapshot even when there are no queries.
const FRESHNESS_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Performs a linearizable read, returning a snapshot that includes every write acknowledged before the call.
pub type ReadFn = Arc<dyn Fn() -> BoxFuture<'static, Result<Arc<dyn ZoneSource>, ReadFailed>> + Send + Sync>;
/// Returns this server's latest snapshot, or `None` if it has none yet.
pub type LocalFn = Arc<dyn Fn() -> Option<Arc<dyn ZoneSource>> + Send + Sync>;

/// The error of a failed linearizable read.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct ReadFailed(pub String);

/// How queries are answered when there is no quorum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StalePolicy {
    /// Answer from the local snapshot, with a TTL of 0 and marked stale, for up to [`Config::max_stale`].
    #[default]
    ServeStale,
    /// Answer with SERVFAIL.
    Strict,
}

/// Configuration of the DNS server.
#[derive(Clone, Debug)]
pub struct Config {
    /// The listen address, for both UDP and TCP.
    pub listen: SocketAddr,
    /// The zone, e.g. `cluster.local`.
    pub zone: String,
    /// The TTL of answers, in seconds.
    pub ttl_seconds: u32,
    /// How queries are answered without a quorum.
    pub stale: StalePolicy,
    /// The maximum age of the snapshot behind a stale answer.
    pub max_stale: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([0, 0, 0, 0], 53)),
            zone: "cluster.local".to_owned(),
            ttl_seconds: 5,
            stale: StalePolicy::default(),
            max_stale: Duration::from_secs(3600),
        }
    }
}

/// An error that prevents the DNS server from starting, or stops it.
#[derive(Debug, thiserror::Error)]
pub enum DnsError {
    /// The zone is not a valid domain name.
    #[error(transparent)]
    Zone(#[from] BadZone),
    /// A socket could not be bound.
    #[error("can't listen on {address} for DNS ({transport}): {error}{hint}")]
    Bind {
        /// The requested listen address.
        address: SocketAddr,
        /// UDP or TCP.
        transport: &'static str,
        /// The underlying I/O error.
        error: std::io::Error,
        /// Advice for the operator, appended to the message.
        hint: &'static str,
    },
    /// A socket failed with an unrecoverable error.
    #[error("DNS server on {address} failed: {error}")]
    Socket {
        /// The listen address.
        address: SocketAddr,
        /// The underlying I/O error.
        error: std::io::Error,
    },
}

/// Answers DNS messages, independently of the transport.
pub(super) struct Responder {
    zone: Zone,
    stale: StalePolicy,
    max_stale: Duration,
    read: ReadFn,
    local: LocalFn,
    /// The start time of the last successful read, which is when the local snapshot was last known to be current.
    fresh_at: Mutex<Instant>,
}

/// A snapshot and its freshness. This is the owned form of [`View`].
enum SnapshotRead {
    Fresh(Arc<dyn ZoneSource>),
    Stale(Arc<dyn ZoneSource>),
    Unavailable(UnavailableReason),
}

impl SnapshotRead {
    fn view(&self) -> View<'_> {
        match self {
            Self::Fresh(snapshot) => View::Fresh(snapshot.as_ref()),
            Self::Stale(snapshot) => View::Stale(snapshot.as_ref()),
            Self::Unavailable(reason) => View::Nothing(*reason),
        }
    }
}

impl Responder {
    pub(super) fn new(config: &Config, read: ReadFn, local: LocalFn) -> Result<Self, BadZone> {
        Ok(Self {
            zone: Zone::new(&config.zone, config.ttl_seconds)?,
            stale: config.stale,
            max_stale: config.max_stale,
            read,
            local,
            // A restarted server cannot know the age of its stored state, so it counts from start-up.
            fresh_at: Mutex::new(Instant::now()),
        })
    }

    /// Decodes a received message.
    pub(super) fn receive(&self, bytes: Vec<u8>, origin: Origin) -> Received {
        receive(&self.zone, bytes, origin)
    }

    /// Answers a batch of queries from one snapshot. All of them must have arrived before the call.
    pub(super) async fn answer_batch(&self, questions: &[Question]) -> Vec<Vec<u8>> {
        let start = Instant::now();
        let snapshot_read = self.read_snapshot().await;
        let replies = self.encode_replies(questions, &snapshot_read);
        metrics::histogram!("fairlead_dns_reply_seconds").record(start.elapsed().as_secs_f64());
        replies
    }

    /// Answers a batch of queries with SERVFAIL, so that the clients try another server.
    pub(super) fn reject_overloaded(&self, questions: &[Question]) -> Vec<Vec<u8>> {
        metrics::counter!("fairlead_dns_overload_total").increment(questions.len() as u64);
        self.encode_replies(questions, &SnapshotRead::Unavailable(UnavailableReason::Overload))
    }

    fn encode_replies(&self, questions: &[Question], snapshot_read: &SnapshotRead) -> Vec<Vec<u8>> {
        let view = snapshot_read.view();
        let encode_reply = |question| {
            let (bytes, code) = reply(&self.zone, question, view);
            metrics::counter!("fairlead_dns_replies_total", "code" => code_name(code)).increment(1);
            bytes
        };
        questions.iter().map(encode_reply).collect()
    }

    async fn read_snapshot(&self) -> SnapshotRead {
        let read_start = Instant::now();
        if mutant::is_on(Mutant::DnsFromMemory)
            && let Some(snapshot) = (self.local)()
        {
            return SnapshotRead::Fresh(snapshot);
        }
        if let Ok(Ok(snapshot)) = tokio::time::timeout(READ_WAIT, (self.read)()).await {
            self.mark_fresh(read_start);
            return SnapshotRead::Fresh(snapshot);
        }
        let may_serve_stale = self.stale == StalePolicy::ServeStale && self.age() <= self.max_stale;
        let Some(snapshot) = (self.local)().filter(|_| may_serve_stale) else {
            metrics::counter!("fairlead_dns_unavailable_total").increment(1);
            return SnapshotRead::Unavailable(UnavailableReason::NoQuorum);
        };
        metrics::counter!("fairlead_dns_stale_reads_total").increment(1);
        if mutant::is_on(Mutant::DnsUnmarked) { SnapshotRead::Fresh(snapshot) } else { SnapshotRead::Stale(snapshot) }
    }

    /// Returns the time since the local snapshot was last known to be current.
    fn age(&self) -> Duration {
        let fresh_at = *self.fresh_at.lock().unwrap_or_else(PoisonError::into_inner);
        fresh_at.elapsed()
    }

    fn mark_fresh(&self, confirmed_at: Instant) {
        let mut fresh_at = self.fresh_at.lock().unwrap_or_else(PoisonError::into_inner);
        *fresh_at = confirmed_at.max(*fresh_at);
    }

    /// Reads periodically to confirm the local snapshot, so that an idle server does not consider it too old.
    pub(super) async fn check_freshness(self: Arc<Self>) {
        let interval = FRESHNESS_CHECK_INTERVAL.min(self.max_stale / 4).max(Duration::from_millis(100));
        loop {
            let read_start = Instant::now();
            if let Ok(Ok(_)) = tokio::time::timeout(READ_WAIT, (self.read)()).await {
                self.mark_fresh(read_start);
            }
            metrics::gauge!("fairlead_dns_snapshot_age_seconds").set(self.age().as_secs_f64());
            tokio::time::sleep(interval).await;
        }
    }
}

fn code_name(code: ResponseCode) -> &'static str {
    match code {
        ResponseCode::NoError => "NOERROR",
        ResponseCode::NXDomain => "NXDOMAIN",
        ResponseCode::ServFail => "SERVFAIL",
        ResponseCode::Refused => "REFUSED",
        _ => "OTHER",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Server;
    use crate::fixtures;
    use crate::listen::Listeners;
    use hickory_proto::op::{Edns, Message, Query as WireQuery};
    use hickory_proto::rr::{Name, RecordType};
    use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpStream, UdpSocket};
    use tokio_util::sync::CancellationToken;

    /// A DNS server backed by a fake cluster whose quorum can be switched off.
    struct TestServer {
        address: SocketAddr,
        quorum: Arc<AtomicBool>,
        reads: Arc<AtomicU32>,
        cancel: CancellationToken,
        task: tokio::task::JoinHandle<Result<(), DnsError>>,
    }

    impl TestServer {
        async fn start(config: Config, state: fixtures::Cluster) -> Self {
            let quorum = Arc::new(AtomicBool::new(true));
            let reads = Arc::new(AtomicU32::new(0));
            let snapshot = fixtures::snapshot(state);
            let (local, quorum_flag, read_count) = (snapshot.clone(), quorum.clone(), reads.clone());
            let read: ReadFn = Arc::new(move || {
                read_count.fetch_add(1, Ordering::Relaxed);
                let (snapshot, has_quorum) = (snapshot.clone(), quorum_flag.load(Ordering::Relaxed));
                Box::pin(async move {
                    if !has_quorum {
                        tokio::time::sleep(Duration::from_secs(3600)).await;
                    }
                    Ok(snapshot)
                })
            });
            let local: LocalFn = Arc::new(move || Some(local.clone()));
            let server = Server::open(&config, read, local).unwrap();
            let address = server.listeners.address();
            let cancel = CancellationToken::new();
            let task = tokio::spawn(server.serve(cancel.clone()));
            Self { address, quorum, reads, cancel, task }
        }

        async fn udp(&self, name: &str) -> Message {
            self.udp_at(self.address, name).await
        }

        async fn udp_at(&self, server: SocketAddr, name: &str) -> Message {
            let any: SocketAddr = if server.is_ipv4() { "127.0.0.1:0" } else { "[::1]:0" }.parse().unwrap();
            let socket = UdpSocket::bind(any).await.unwrap();
            // A connected socket accepts replies only from the address that it queried.
            socket.connect(server).await.unwrap();
            socket.send(&request(name).to_vec().unwrap()).await.unwrap();
            let mut buffer = [0; 2048];
            let length =
                tokio::time::timeout(Duration::from_secs(10), socket.recv(&mut buffer)).await.unwrap().unwrap();
            Message::from_vec(&buffer[..length]).unwrap()
        }

        async fn stop(self) {
            self.cancel.cancel();
            self.task.await.unwrap().unwrap();
        }
    }

    fn loopback() -> Config {
        Config { listen: "127.0.0.1:0".parse().unwrap(), ..Config::default() }
    }

    fn request(name: &str) -> Message {
        let mut message = Message::query();
        message.add_query(WireQuery::query(Name::from_ascii(name).unwrap(), RecordType::A));
        message.set_edns(Edns::new());
        message
    }

    async fn tcp_exchange(stream: &mut TcpStream, message: &Message) -> Message {
        let bytes = message.to_vec().unwrap();
        let frame = [&(bytes.len() as u16).to_be_bytes()[..], &bytes].concat();
        // Write the frame in two parts, because TCP may split it anywhere.
        stream.write_all(&frame[..5]).await.unwrap();
        stream.flush().await.unwrap();
        stream.write_all(&frame[5..]).await.unwrap();
        let length = stream.read_u16().await.unwrap();
        let mut bytes = vec![0; usize::from(length)];
        stream.read_exact(&mut bytes).await.unwrap();
        Message::from_vec(&bytes).unwrap()
    }

    const WEB: &str = "web.shop.svc.cluster.local.";

    #[tokio::test]
    async fn udp_and_tcp_return_same_answers() {
        let test_server = TestServer::start(loopback(), fixtures::state()).await;
        let udp = test_server.udp(WEB).await;
        assert_eq!(udp.answers.len(), 1);
        let mut stream = TcpStream::connect(test_server.address).await.unwrap();
        for _ in 0..3 {
            let tcp = tcp_exchange(&mut stream, &request(WEB)).await;
            assert_eq!(tcp.answers, udp.answers);
        }
        let none = test_server.udp("none.shop.svc.cluster.local.").await;
        assert_eq!(none.metadata.response_code, ResponseCode::NXDomain);
        let foreign = test_server.udp("example.com.").await;
        assert_eq!(foreign.metadata.response_code, ResponseCode::Refused);
        test_server.stop().await;
    }

    #[tokio::test]
    async fn wildcard_listener_replies_from_queried_address() {
        for (listen, destination) in [("0.0.0.0:0", "127.0.0.77"), ("[::]:0", "::1")] {
            let listen = listen.parse().unwrap();
            let test_server = TestServer::start(Config { listen, ..Config::default() }, fixtures::state()).await;
            let server = SocketAddr::new(destination.parse().unwrap(), test_server.address.port());
            assert_eq!(test_server.udp_at(server, WEB).await.answers.len(), 1);
            let ns_reply = test_server.udp_at(server, "ns.dns.cluster.local.").await;
            let v4 = destination.parse::<std::net::Ipv4Addr>().is_ok();
            assert_eq!(ns_reply.answers.len(), usize::from(v4));
            test_server.stop().await;
        }
    }

    #[tokio::test]
    async fn serves_marked_stale_answers_without_quorum() {
        let test_server = TestServer::start(loopback(), fixtures::state()).await;
        assert_eq!(test_server.udp(WEB).await.answers[0].ttl, 5);
        test_server.quorum.store(false, Ordering::Relaxed);
        let start = Instant::now();
        let reply = test_server.udp(WEB).await;
        assert!(start.elapsed() >= READ_WAIT && start.elapsed() < 8 * READ_WAIT, "{:?}", start.elapsed());
        assert_eq!((reply.metadata.response_code, reply.answers[0].ttl), (ResponseCode::NoError, 0));
        assert!(!reply.edns.unwrap().options().options.is_empty());
        test_server.quorum.store(true, Ordering::Relaxed);
        assert_eq!(test_server.udp(WEB).await.answers[0].ttl, 5);
        test_server.stop().await;
    }

    #[tokio::test]
    async fn servfail_when_strict_or_too_stale() {
        let strict = Config { stale: StalePolicy::Strict, ..loopback() };
        let old = Config { max_stale: Duration::from_millis(200), ..loopback() };
        for config in [strict, old] {
            let test_server = TestServer::start(config, fixtures::state()).await;
            test_server.quorum.store(false, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(250)).await;
            let reply = test_server.udp(WEB).await;
            assert_eq!((reply.metadata.response_code, reply.answers.len()), (ResponseCode::ServFail, 0));
            test_server.stop().await;
        }
    }

    #[tokio::test]
    async fn servfail_before_cluster_is_initialized() {
        let test_server = TestServer::start(loopback(), fixtures::Cluster::default()).await;
        assert_eq!(test_server.udp(WEB).await.metadata.response_code, ResponseCode::ServFail);
        test_server.stop().await;
    }

    #[tokio::test]
    async fn burst_of_queries_shares_reads() {
        let test_server = TestServer::start(loopback(), fixtures::state()).await;
        let before = test_server.reads.load(Ordering::Relaxed);
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.connect(test_server.address).await.unwrap();
        let bytes = request(WEB).to_vec().unwrap();
        for _ in 0..200 {
            socket.send(&bytes).await.unwrap();
        }
        let mut buffer = [0; 2048];
        for _ in 0..200 {
            let received = tokio::time::timeout(Duration::from_secs(5), socket.recv(&mut buffer)).await;
            assert!(received.unwrap().unwrap() > 12);
        }
        let reads = test_server.reads.load(Ordering::Relaxed) - before;
        assert!(reads < 200, "{reads} reads");
        test_server.stop().await;
    }

    #[tokio::test]
    async fn survives_malformed_input() {
        let test_server = TestServer::start(loopback(), fixtures::state()).await;
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        for length in [0, 1, 11, 12, 13, 40, 500, 5000] {
            socket.send_to(&vec![0x5a; length], test_server.address).await.unwrap();
            socket.send_to(&vec![0; length], test_server.address).await.unwrap();
        }
        // An oversized frame, and a connection that closes in the middle of a frame.
        for bytes in [&[0xff, 0xff, 1, 2, 3][..], &[0, 40, 1]] {
            let mut stream = TcpStream::connect(test_server.address).await.unwrap();
            stream.write_all(bytes).await.unwrap();
        }
        assert_eq!(test_server.udp(WEB).await.answers.len(), 1);
        test_server.stop().await;
    }

    #[tokio::test]
    async fn bind_errors_name_address_and_remedy() {
        let test_server = TestServer::start(loopback(), fixtures::state()).await;
        let message = Listeners::open(test_server.address).err().unwrap().to_string();
        assert!(message.starts_with(&format!("can't listen on {} for DNS (TCP): ", test_server.address)), "{message}");
        assert!(message.contains("--listen-dns"), "{message}");
        test_server.stop().await;
        // Use a separate loopback address, because another test may hold this TCP port on 127.0.0.1.
        let taken = std::net::UdpSocket::bind("127.53.0.1:0").unwrap();
        let message = Listeners::open(taken.local_addr().unwrap()).err().unwrap().to_string();
        assert!(message.contains("for DNS (UDP): "), "{message}");
        let elsewhere = Listeners::open("192.0.2.1:0".parse().unwrap()).err().unwrap().to_string();
        assert!(elsewhere.contains("no interface of this host"), "{elsewhere}");
    }

    #[tokio::test]
    async fn rejects_invalid_zone() {
        let (read, local): (ReadFn, LocalFn) = (
            Arc::new(|| Box::pin(std::future::pending())),
            Arc::new(|| Some(fixtures::snapshot(fixtures::Cluster::default()))),
        );
        let config = Config { zone: "no zone".into(), ..loopback() };
        assert!(matches!(Server::open(&config, read, local), Err(DnsError::Zone(_))));
    }

    #[tokio::test]
    async fn fails_immediately_without_state() {
        let read: ReadFn = Arc::new(|| Box::pin(std::future::ready(Err(ReadFailed("none yet".into())))));
        let server = Server::open(&loopback(), read, Arc::new(|| None)).unwrap();
        let (address, cancel) = (server.listeners.address(), CancellationToken::new());
        let task = tokio::spawn(server.serve(cancel.clone()));
        let (quorum, reads) = (Arc::default(), Arc::default());
        let test_server = TestServer { address, quorum, reads, cancel, task };
        let start = Instant::now();
        for name in [WEB, "nothing.default.svc.cluster.local."] {
            assert_eq!(test_server.udp(name).await.metadata.response_code, ResponseCode::ServFail, "{name}");
        }
        assert!(start.elapsed() < READ_WAIT, "{:?}", start.elapsed());
        test_server.stop().await;
    }
}
