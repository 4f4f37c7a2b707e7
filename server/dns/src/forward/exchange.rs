//! Sends questions to one upstream over its transport, and decides which of them share a socket.

use super::connection::{Closed, Connection};
use super::limits::Limits;
use super::question::{Question, Resolved};
use super::wire::Response;
use crate::host_resolvers::Transport;
use crate::host_resolvers::resolv_conf::DNS_PORT;
use fairlead_proto::lock::MutexExt as _;
use hickory_net::runtime::TokioRuntimeProvider;
use hickory_net::tcp::TcpClientStream;
use hickory_net::tls::tls_client_connect;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::Record;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex, Weak};
use std::time::{Duration, Instant};

/// The port of DNS over TLS (RFC 7858).
const TLS_PORT: u16 = 853;
/// A UDP socket is shared only by queries that overlap, by at most this many and for this long, so that source ports
/// stay unpredictable (RFC 5452). Their responses fit the socket's default buffer.
const QUERIES_PER_SOCKET: usize = 64;
const SHARING_TIME: Duration = Duration::from_secs(1);
/// With this many UDP sockets open, the newest takes all further queries.
const MAX_SOCKETS: usize = 256;
/// Queries share this many TCP or TLS connections. One that then waits long gets its own, up to [`MAX_SOCKETS`].
const USUAL_STREAMS: usize = 8;
/// How often a query is sent over UDP (RFC 9520, section 3.1).
const UDP_COPIES: usize = 3;
/// How long queries start without EDNS after only a copy without it was answered.
const EDNS_PAUSE: Duration = Duration::from_secs(120);
/// Opportunistic TLS gives up on a handshake after the first of these, and tries again after the second.
const OPTIONAL_TLS_TIMEOUT: Duration = Duration::from_secs(2);
const OPTIONAL_TLS_PAUSE: Duration = Duration::from_secs(60);

static VERIFYING_TLS: LazyLock<Result<Arc<ClientConfig>, rustls::Error>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let builder = ClientConfig::builder_with_provider(fairlead_proto::tls::provider());
    Ok(Arc::new(builder.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth()))
});
static UNVERIFIED_TLS: LazyLock<Result<Arc<ClientConfig>, rustls::Error>> =
    LazyLock::new(|| fairlead_proto::tls::unverified_client_config().map(Arc::new));

/// The sockets to one upstream.
pub(super) struct Exchange {
    address: SocketAddr,
    transport: Transport,
    limits: Limits,
    sockets: Mutex<Sockets>,
}

#[derive(Default)]
struct Sockets {
    /// Oldest first. Each closes with its last query.
    udp: Vec<Weak<Connection>>,
    /// When the newest of those was opened, and how many queries it has taken.
    newest: Option<(Instant, usize)>,
    tcp: Vec<Arc<Connection>>,
    tls: Vec<Arc<Connection>>,
    tls_failed_at: Option<Instant>,
    edns_failed_at: Option<Instant>,
}

impl Exchange {
    pub fn new(address: SocketAddr, transport: Transport, limits: Limits) -> Self {
        Self { address, transport, limits, sockets: Mutex::default() }
    }

    /// Asks until the upstream responds. The caller sets the timeout. The error says why it cannot be reached.
    pub async fn ask(&self, question: &Question, use_edns: bool) -> Result<Response, String> {
        let result = match self.transport {
            Transport::Udp => self.over_udp(question, use_edns).await,
            Transport::Tcp => Box::pin(self.over_stream(question, use_edns, false)).await,
            Transport::Tls { is_strict: true, .. } => Box::pin(self.over_stream(question, use_edns, true)).await,
            Transport::Tls { is_strict: false, .. } => Box::pin(self.over_optional_tls(question, use_edns)).await,
        };
        result.map_err(|closed| match closed {
            Closed::Unreachable(reason) => reason,
            Closed::Unanswered | Closed::AfterUse => "it closed the connection".to_owned(),
        })
    }

    /// Turns the response to a query with EDNS into a complete one, asking again if necessary. Returns `None` if the
    /// upstream has none to give. The caller sets the timeout.
    pub async fn complete(&self, question: &Question, mut response: Response) -> Option<Resolved> {
        // The C library repeats a query after an error, but would then get the cached failure. It uses no EDNS.
        let is_retried = response == Response::Rejected && self.limits.attempts > 1;
        let use_edns = response != Response::NotUnderstood && (!is_retried || question.dnssec_ok);
        if is_retried || !use_edns {
            response = Box::pin(self.ask(question, use_edns)).await.ok()?;
        }
        match response {
            Response::Complete(resolved) => Some(resolved),
            Response::Incomplete(part) if !self.uses_tls() => {
                Box::pin(self.fetch_whole(question, use_edns, part)).await
            }
            _ => None,
        }
    }

    /// Asks again over TCP. If that is unavailable, some of a name's addresses are better than none, as for musl.
    async fn fetch_whole(&self, question: &Question, use_edns: bool, mut part: Vec<Record>) -> Option<Resolved> {
        let is_usable = question.kind.is_ip_addr() && part.iter().any(|record| record.record_type() == question.kind);
        let patience = if is_usable { self.limits.timeout * 3 / 4 } else { self.limits.deadline(1) };
        match tokio::time::timeout(patience, self.over_stream(question, use_edns, false)).await {
            Ok(Ok(Response::Complete(resolved))) => Some(resolved),
            Ok(Err(_)) | Err(_) if is_usable => {
                part.iter_mut().for_each(|record| record.ttl = 0);
                let mut resolved = Resolved::from_code(ResponseCode::NoError);
                resolved.answer.answers = part;
                Some(resolved)
            }
            _ => None,
        }
    }

    fn uses_tls(&self) -> bool {
        matches!(self.transport, Transport::Tls { .. })
            && self.sockets.locked().tls_failed_at.is_none_or(|failed_at| failed_at.elapsed() >= OPTIONAL_TLS_PAUSE)
    }

    async fn over_optional_tls(&self, question: &Question, use_edns: bool) -> Result<Response, Closed> {
        if self.uses_tls() {
            match self.over_stream(question, use_edns, true).await {
                Err(Closed::Unreachable(_)) => self.sockets.locked().tls_failed_at = Some(Instant::now()),
                result => return result,
            }
        }
        self.over_udp(question, use_edns).await
    }

    async fn over_udp(&self, question: &Question, use_edns: bool) -> Result<Response, Closed> {
        let connection = self.udp_socket().map_err(|error| Closed::Unreachable(error.to_string()))?;
        let mut query = connection.start(question)?;
        // Some firewalls drop EDNS, which the C library does not use by default, so the second copy differs in that.
        let may_be_plain = use_edns && !question.dnssec_ok;
        let starts_plain =
            may_be_plain && self.sockets.locked().edns_failed_at.is_some_and(|at| at.elapsed() < EDNS_PAUSE);
        let mut interval = self.limits.retransmit_interval.min(self.limits.timeout / 4);
        for copy in 0..UDP_COPIES {
            query.send(question, use_edns && starts_plain == (may_be_plain && copy == 1));
            if let Ok(result) = tokio::time::timeout(interval, query.response()).await {
                if may_be_plain
                    && copy > 0
                    && let Ok((_, has_edns)) = &result
                {
                    self.sockets.locked().edns_failed_at = (!has_edns).then(Instant::now);
                }
                return Ok(result?.0);
            }
            interval *= 2;
        }
        Ok(query.response().await?.0)
    }

    fn udp_socket(&self) -> std::io::Result<Arc<Connection>> {
        let mut sockets = self.sockets.locked();
        let Sockets { udp, newest, .. } = &mut *sockets;
        if udp.last().is_some_and(|last| last.strong_count() == 0) {
            *newest = None;
        }
        udp.retain(|socket| socket.strong_count() > 0);
        let shared = udp.last().and_then(Weak::upgrade).filter(|socket| socket.load().is_some());
        let has_room = newest.is_some_and(|(at, taken)| taken < QUERIES_PER_SOCKET && at.elapsed() < SHARING_TIME);
        if let Some(shared) = shared.filter(|_| has_room || udp.len() >= MAX_SOCKETS) {
            newest.iter_mut().for_each(|(_, taken)| *taken += 1);
            return Ok(shared);
        }
        let socket = Connection::over_udp(self.address)?;
        udp.push(Arc::downgrade(&socket));
        *newest = Some((Instant::now(), 1));
        Ok(socket)
    }

    async fn over_stream(&self, question: &Question, use_edns: bool, is_tls: bool) -> Result<Response, Closed> {
        let start = |stream: Arc<Connection>| stream.start(question).inspect(|query| query.send(question, use_edns));
        loop {
            let result = async {
                let stream = self.stream(is_tls, USUAL_STREAMS)?;
                let (is_queued, mut query) = (stream.load() != Some(0), start(stream)?);
                // Some upstreams answer the queries of a connection in order.
                let alone = async {
                    tokio::time::sleep(self.limits.suspicion_delay).await;
                    let stream = self.stream(is_tls, MAX_SOCKETS).ok().filter(|stream| stream.load() == Some(0))?;
                    start(stream).ok()?.response().await.ok()
                };
                tokio::select! {
                    result = query.response() => result,
                    Some(received) = alone, if is_queued => Ok(received),
                }
            };
            match result.await {
                // An upstream may close a connection at any time (RFC 7766, section 6.2.4).
                Err(Closed::AfterUse) => {}
                result => return Ok(result?.0),
            }
        }
    }

    /// Returns an idle connection, a new one, or at the `limit` the least busy one.
    fn stream(&self, is_tls: bool, limit: usize) -> Result<Arc<Connection>, Closed> {
        let mut sockets = self.sockets.locked();
        let streams = if is_tls { &mut sockets.tls } else { &mut sockets.tcp };
        streams.retain(|stream| stream.load().is_some());
        let least_busy = streams.iter().min_by_key(|stream| stream.load());
        if let Some(stream) = least_busy.filter(|stream| stream.load() == Some(0) || streams.len() >= limit) {
            return Ok(stream.clone());
        }
        let stream = self.connect(is_tls).map_err(Closed::Unreachable)?;
        streams.push(stream.clone());
        Ok(stream)
    }

    fn connect(&self, is_tls: bool) -> Result<Arc<Connection>, String> {
        let (mut address, provider, deadline) = (self.address, TokioRuntimeProvider::new(), self.limits.deadline(1));
        let (Transport::Tls { name, is_strict }, true) = (&self.transport, is_tls) else {
            let stream = TcpClientStream::new(address, None, Some(deadline), provider);
            return Ok(Connection::over_stream(address, stream, deadline, deadline));
        };
        if address.port() == DNS_PORT {
            address.set_port(TLS_PORT);
        }
        // As in systemd-resolved, a certificate must be for the configured name, or else for the address.
        let name = name.clone().map_or(Ok(ServerName::from(address.ip())), ServerName::try_from);
        let config = if *is_strict { &*VERIFYING_TLS } else { &*UNVERIFIED_TLS };
        let config = config.clone().map_err(|error| error.to_string())?;
        let stream = tls_client_connect(address, name.map_err(|error| error.to_string())?, config, provider);
        Ok(Connection::over_stream(address, stream, if *is_strict { deadline } else { OPTIONAL_TLS_TIMEOUT }, deadline))
    }
}
