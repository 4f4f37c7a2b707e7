//! Sends questions to one upstream over its transport, and decides which of them share a socket.
//!
//! The futures of the rarer paths are boxed, so that they do not enlarge the future of every UDP query.

use super::connection::{Closed, Connection, Query, Received, StreamTimeouts};
use super::limits::Limits;
use super::question::{Question, Resolved};
use super::wire::{Format, Response};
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
/// A UDP socket is shared only by queries that overlap, and by at most this many, so that source ports stay
/// unpredictable (RFC 5452). Their responses fit the socket's default buffer.
const QUERIES_PER_SOCKET: usize = 64;
/// For the same reason, a UDP socket takes further queries only for this long.
const SHARING_TIME: Duration = Duration::from_secs(1);
/// With this many UDP sockets open, the newest takes all further queries.
const MAX_SOCKETS: usize = 256;
/// Queries share this many TCP or TLS connections. One that then waits long gets its own, up to [`MAX_SOCKETS`].
const USUAL_STREAMS: usize = 8;
/// How long queries start without EDNS after only a copy without it was answered.
const EDNS_PAUSE: Duration = Duration::from_secs(120);
/// Opportunistic TLS gives up on a handshake after this long, which leaves time to ask over UDP.
const OPTIONAL_TLS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long queries use UDP after that, before TLS is tried again.
const OPTIONAL_TLS_PAUSE: Duration = Duration::from_secs(60);

/// For strict TLS, with the host's trusted roots.
static VERIFYING_TLS: LazyLock<Result<Arc<ClientConfig>, rustls::Error>> = LazyLock::new(|| {
    // A root that cannot be loaded shows as a failed handshake, if an upstream needs it.
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let builder = ClientConfig::builder_with_provider(fairlead_proto::tls::provider());
    let builder = builder.with_safe_default_protocol_versions()?;
    Ok(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()))
});
/// For opportunistic TLS.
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
    /// The use of the UDP socket that was opened last, until that has closed.
    newest: Option<SocketUse>,
    tcp: Vec<Arc<Connection>>,
    tls: Vec<Arc<Connection>>,
    /// When opportunistic TLS last failed.
    tls_failed_at: Option<Instant>,
    /// When only a copy without EDNS was last answered, unless one with EDNS has been since.
    edns_failed_at: Option<Instant>,
}

/// How much a UDP socket has been shared.
#[derive(Clone, Copy)]
struct SocketUse {
    opened_at: Instant,
    /// The number of queries that it has taken, including those that have ended.
    queries: usize,
}

impl SocketUse {
    fn has_room(self) -> bool {
        self.queries < QUERIES_PER_SOCKET && self.opened_at.elapsed() < SHARING_TIME
    }
}

/// The two kinds of connections that carry a stream.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamKind {
    Tcp,
    Tls,
}

impl Exchange {
    pub fn new(address: SocketAddr, transport: Transport, limits: Limits) -> Self {
        Self { address, transport, limits, sockets: Mutex::default() }
    }

    /// Asks until the upstream responds. The caller sets the timeout. The error says why it cannot be reached.
    pub async fn ask(&self, question: &Question, format: Format) -> Result<Response, String> {
        let result = match self.transport {
            Transport::Udp => self.over_udp(question, format).await,
            Transport::Tcp => Box::pin(self.over_stream(question, format, StreamKind::Tcp)).await,
            Transport::Tls { is_strict: true, .. } => {
                Box::pin(self.over_stream(question, format, StreamKind::Tls)).await
            }
            Transport::Tls { is_strict: false, .. } => Box::pin(self.over_optional_tls(question, format)).await,
        };
        result.map_err(|closed| match closed {
            Closed::Unreachable(reason) => reason,
            Closed::Unanswered | Closed::AfterUse => "it closed the connection".to_owned(),
        })
    }

    /// Turns the response to a query with EDNS into a complete one, asking again if necessary. Returns `None` if the
    /// upstream has none to give. The caller sets the timeout.
    pub async fn complete(&self, question: &Question, mut response: Response) -> Option<Resolved> {
        let mut format = Format::Edns;
        if let Some(retry_format) = self.retry_format(question, &response) {
            format = retry_format;
            // The upstream has responded with an error, and that remains its answer if it cannot be asked again.
            response = Box::pin(self.ask(question, format)).await.ok()?;
        }
        match response {
            Response::Complete(resolved) => Some(resolved),
            // Asking over TCP would reveal a question that TLS is to protect.
            Response::Incomplete(_) if self.uses_tls() => None,
            Response::Incomplete(part) => Box::pin(self.fetch_whole(question, format, part)).await,
            Response::NotUnderstood | Response::Rejected => None,
        }
    }

    /// Returns how to ask again after `response`, if that is an error that another query may avoid.
    fn retry_format(&self, question: &Question, response: &Response) -> Option<Format> {
        match response {
            Response::NotUnderstood => Some(Format::Plain),
            // The C library repeats a query after an error, but would then get the cached failure.
            Response::Rejected if self.limits.attempts > 1 => {
                // It uses no EDNS, but only EDNS can carry the DO flag.
                Some(if question.dnssec_ok { Format::Edns } else { Format::Plain })
            }
            _ => None,
        }
    }

    /// Asks again over TCP, after a response that had only a `part` of the answers.
    async fn fetch_whole(&self, question: &Question, format: Format, mut part: Vec<Record>) -> Option<Resolved> {
        // If TCP is unavailable, some of a name's addresses are better than none, as for musl. They must then reach the
        // client before its timeout.
        let has_addresses =
            question.kind.is_ip_addr() && part.iter().any(|record| record.record_type() == question.kind);
        let patience = if has_addresses { self.limits.timeout * 3 / 4 } else { self.limits.deadline(1) };
        let asking = self.over_stream(question, format, StreamKind::Tcp);
        if let Ok(Ok(response)) = tokio::time::timeout(patience, asking).await {
            return match response {
                Response::Complete(resolved) => Some(resolved),
                _ => None,
            };
        }
        if !has_addresses {
            return None;
        }
        // No cache may keep a partial answer.
        for record in &mut part {
            record.ttl = 0;
        }
        let mut resolved = Resolved::from_code(ResponseCode::NoError);
        resolved.answer.answers = part;
        Some(resolved)
    }

    /// Returns whether TLS is configured, and not paused after a failure.
    fn uses_tls(&self) -> bool {
        if !matches!(self.transport, Transport::Tls { .. }) {
            return false;
        }
        let failed_at = self.sockets.locked().tls_failed_at;
        failed_at.is_none_or(|failed_at| failed_at.elapsed() >= OPTIONAL_TLS_PAUSE)
    }

    /// Asks over TLS if the upstream offers it, and otherwise over UDP.
    async fn over_optional_tls(&self, question: &Question, format: Format) -> Result<Response, Closed> {
        if self.uses_tls() {
            let result = self.over_stream(question, format, StreamKind::Tls).await;
            if !matches!(result, Err(Closed::Unreachable(_))) {
                return result;
            }
            self.sockets.locked().tls_failed_at = Some(Instant::now());
        }
        self.over_udp(question, format).await
    }

    /// Sends copies of the query until the caller gives up. They share an ID, so a response to any of them counts.
    async fn over_udp(&self, question: &Question, format: Format) -> Result<Response, Closed> {
        let connection = self.udp_socket().map_err(|error| Closed::Unreachable(error.to_string()))?;
        let mut query = connection.start(question)?;

        // Some firewalls drop EDNS, which the C library does not use by default, so the second copy differs in that.
        // A query with the DO flag cannot do without it.
        let is_edns_optional = format == Format::Edns && !question.dnssec_ok;
        let [mut next_format, mut other_format] = if !is_edns_optional {
            [format, format]
        } else if self.has_edns_failed_recently() {
            [Format::Plain, Format::Edns]
        } else {
            [Format::Edns, Format::Plain]
        };

        // With at most a quarter of the timeout, the third copy still leaves before the client gives up.
        let first_interval = self.limits.retransmit_interval.min(self.limits.timeout / 4);
        let mut is_first_copy = true;
        // RFC 9520 (section 3.1) allows a query three copies. This one also stands for the clients that join it later,
        // who would not see the upstream's recovery without further copies.
        let received = loop {
            query.send(question, next_format);
            let interval = if is_first_copy { first_interval } else { first_interval * 2 };
            if let Ok(result) = tokio::time::timeout(interval, query.response()).await {
                break result?;
            }
            std::mem::swap(&mut next_format, &mut other_format);
            is_first_copy = false;
        };
        // Once both formats have been sent, the response shows which of them gets through.
        if is_edns_optional && !is_first_copy {
            let failed_at = if received.may_have_edns { None } else { Some(Instant::now()) };
            self.sockets.locked().edns_failed_at = failed_at;
        }
        Ok(received.response)
    }

    fn has_edns_failed_recently(&self) -> bool {
        let failed_at = self.sockets.locked().edns_failed_at;
        failed_at.is_some_and(|failed_at| failed_at.elapsed() < EDNS_PAUSE)
    }

    /// Returns the newest UDP socket if it may be shared, and otherwise a new one.
    fn udp_socket(&self) -> std::io::Result<Arc<Connection>> {
        let mut sockets = self.sockets.locked();
        // An older socket may become the last in the list, and must not inherit the room that the newest had left.
        let has_newest_closed = sockets.udp.last().is_some_and(|last| last.strong_count() == 0);
        if has_newest_closed {
            sockets.newest = None;
        }
        sockets.udp.retain(|socket| socket.strong_count() > 0);

        let has_room = sockets.newest.is_some_and(SocketUse::has_room);
        let must_share = sockets.udp.len() >= MAX_SOCKETS;
        if (has_room || must_share)
            && let Some(last) = sockets.udp.last().and_then(Weak::upgrade)
            && last.is_open()
        {
            if let Some(newest) = &mut sockets.newest {
                newest.queries += 1;
            }
            return Ok(last);
        }

        let socket = Connection::over_udp(self.address)?;
        sockets.udp.push(Arc::downgrade(&socket));
        sockets.newest = Some(SocketUse { opened_at: Instant::now(), queries: 1 });
        Ok(socket)
    }

    /// Asks over TCP or TLS.
    async fn over_stream(&self, question: &Question, format: Format, kind: StreamKind) -> Result<Response, Closed> {
        loop {
            match self.over_shared_stream(question, format, kind).await {
                Ok(received) => return Ok(received.response),
                // An upstream may close a connection at any time (RFC 7766, section 6.2.4).
                Err(Closed::AfterUse) => {}
                Err(closed) => return Err(closed),
            }
        }
    }

    /// Asks once, over a connection that may have other queries.
    async fn over_shared_stream(
        &self,
        question: &Question,
        format: Format,
        kind: StreamKind,
    ) -> Result<Received, Closed> {
        let stream = self.stream(kind, USUAL_STREAMS)?;
        let is_behind_others = !stream.is_idle();
        let mut query = send_over(stream, question, format)?;
        // Some upstreams answer the queries of a connection in order, so a slow one would hold up this one.
        tokio::select! {
            result = query.response() => result,
            Some(received) = self.over_own_stream(question, format, kind), if is_behind_others => Ok(received),
        }
    }

    /// Waits until a query is overdue, and then repeats it over a connection that has no other query. Its errors do not
    /// matter, because the first copy is still waiting.
    async fn over_own_stream(&self, question: &Question, format: Format, kind: StreamKind) -> Option<Received> {
        tokio::time::sleep(self.limits.suspicion_delay).await;
        let stream = self.stream(kind, MAX_SOCKETS).ok()?;
        if !stream.is_idle() {
            return None;
        }
        let mut query = send_over(stream, question, format).ok()?;
        query.response().await.ok()
    }

    /// Returns an idle connection, a new one, or at the `limit` the least busy one.
    fn stream(&self, kind: StreamKind, limit: usize) -> Result<Arc<Connection>, Closed> {
        let mut sockets = self.sockets.locked();
        let streams = match kind {
            StreamKind::Tcp => &mut sockets.tcp,
            StreamKind::Tls => &mut sockets.tls,
        };
        streams.retain(|stream| stream.is_open());
        if let Some(least_busy) = streams.iter().min_by_key(|stream| stream.load())
            && (least_busy.is_idle() || streams.len() >= limit)
        {
            return Ok(least_busy.clone());
        }
        let stream = match &self.transport {
            Transport::Tls { name, is_strict } if kind == StreamKind::Tls => {
                self.connect_tls(name.as_deref(), *is_strict).map_err(Closed::Unreachable)?
            }
            _ => self.connect_tcp(),
        };
        streams.push(stream.clone());
        Ok(stream)
    }

    /// Starts a TCP connection in the background.
    fn connect_tcp(&self) -> Arc<Connection> {
        let deadline = self.limits.deadline(1);
        let timeouts = StreamTimeouts { connect: deadline, idle: deadline };
        let (connecting, sender) =
            TcpClientStream::new(self.address, None, Some(deadline), TokioRuntimeProvider::new());
        Connection::over_stream(self.address, connecting, sender, timeouts)
    }

    /// Starts a TLS connection in the background. The parameters are those of [`Transport::Tls`].
    fn connect_tls(&self, name: Option<&str>, is_strict: bool) -> Result<Arc<Connection>, String> {
        // A port other than the default was chosen on purpose, and stays.
        let mut address = self.address;
        if address.port() == DNS_PORT {
            address.set_port(TLS_PORT);
        }
        let config = if is_strict { &*VERIFYING_TLS } else { &*UNVERIFIED_TLS };
        let config = config.clone().map_err(|error| error.to_string())?;
        // As in systemd-resolved, a certificate must be for the configured name, or else for the address.
        let server_name = match name {
            Some(name) => ServerName::try_from(name.to_owned()).map_err(|error| error.to_string())?,
            None => ServerName::from(address.ip()),
        };
        let deadline = self.limits.deadline(1);
        let connect_timeout = if is_strict { deadline } else { OPTIONAL_TLS_TIMEOUT };
        let timeouts = StreamTimeouts { connect: connect_timeout, idle: deadline };
        let (connecting, sender) = tls_client_connect(address, server_name, config, TokioRuntimeProvider::new());
        Ok(Connection::over_stream(address, connecting, sender, timeouts))
    }
}

/// Starts a query on `stream`, and sends its only copy.
fn send_over(stream: Arc<Connection>, question: &Question, format: Format) -> Result<Query, Closed> {
    let query = stream.start(question)?;
    query.send(question, format);
    Ok(query)
}
