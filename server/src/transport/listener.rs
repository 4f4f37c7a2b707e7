//! Accepts plaintext or TLS connections and identifies the caller of each. TLS handshakes use the current certificates.
//!
//! Handshakes run concurrently and are limited in number and duration. At the limit, the oldest is evicted, so clients
//! that connect and send nothing cannot block others.
//!
//! Once a connection's client certificate is revoked or has expired, or its CA is retired, every read and write fails. That
//! ends all its requests and streams, whatever their protocol.

use crate::pki::Identity;
use crate::pki::identity::issuer;
use crate::pki::revocation::{RevocationList, TrackedCertificate};
use crate::runtime::open_files::Port;
use crate::transport::connection_limit::ConnectionLimit;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::simulation::{self, Duplex};
use fairlead_proto::tasks::log_panic;
use rustls::ServerConfig;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::transport::listener::*;

/// Timeout for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent handshakes.
const MAX_HANDSHAKES: usize = 256;
/// Maximum number of connections per listener. Further connections are closed immediately.
const MAX_CONNECTIONS: usize = 16_384;
/// Maximum number of established connections queued for the server.
const READY_QUEUE_SIZE: usize = 64;
/// Minimum interval between handshake failures logged at info level.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Delay after a failed accept, which usually means that the process is out of file descriptors.
const ACCEPT_ERROR_DELAY: Duration = Duration::from_millis(50);

/// Whether a listener uses TLS.
#[derive(Clone, Default)]
pub enum Security {
    /// Plaintext. Every caller has full access.
    #[default]
    Plain,
    /// TLS. The function returns the current configuration.
    Tls(Arc<dyn Fn() -> Arc<ServerConfig> + Send + Sync>),
}

impl std::fmt::Debug for Security {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if matches!(self, Self::Plain) { "Plain" } else { "Tls" })
    }
}

/// The remote end of a connection.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// The caller's identity, from its client certificate.
    pub identity: Identity,
    /// The issuer of the certificate, if the caller is a user.
    pub issuer: Option<Arc<str>>,
    /// The caller's address.
    pub remote: Option<SocketAddr>,
}

/// An accepted connection.
pub struct Connection {
    stream: Stream,
    caller: Caller,
    certificate: Option<TrackedCertificate>,
    _permit: OwnedSemaphorePermit,
}

enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
    Simulated(Box<dyn Duplex>),
}

/// A listening socket.
pub enum ListenSocket {
    /// A real TCP socket.
    Tcp(TcpListener),
    /// A socket on a simulated network.
    Simulated(Box<dyn simulation::Port>),
}

impl ListenSocket {
    /// Listens on `address`, using the simulated network if there is one.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub async fn open(address: SocketAddr) -> io::Result<Self> {
        match simulation::network() {
            None => TcpListener::bind(address).await.map(Self::Tcp),
            Some(network) => network.listen(address).await.map(Self::Simulated),
        }
    }

    /// Returns the bound address.
    ///
    /// # Errors
    /// Fails if the operating system cannot report it.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr(),
            Self::Simulated(port) => Ok(port.address()),
        }
    }

    async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        match self {
            Self::Tcp(listener) => {
                let (tcp, remote) = listener.accept().await?;
                let _ = fairlead_proto::tls::configure_socket(&tcp);
                Ok((Stream::Plain(tcp), remote))
            }
            Self::Simulated(port) => port.accept().await.map(|(stream, remote)| (Stream::Simulated(stream), remote)),
        }
    }
}

/// Spawns an accept loop and returns the stream of established connections, within the share of open files that `port`
/// has. A connection fails once `revocations` contains its client certificate.
pub(crate) fn port_connections(
    listener: ListenSocket,
    security: Security,
    revocations: Option<RevocationList>,
    port: Port,
) -> ReceiverStream<Connection> {
    let (ready, receiver) = mpsc::channel(READY_QUEUE_SIZE);
    let sockets = MAX_CONNECTIONS.min(port.sockets());
    tokio::spawn(log_panic("listener", accept(listener, security, revocations, ready, sockets)));
    ReceiverStream::new(receiver)
}

async fn accept(
    listener: ListenSocket,
    security: Security,
    revocations: Option<RevocationList>,
    ready: mpsc::Sender<Connection>,
    sockets: usize,
) {
    let handshakes = ConnectionLimit::new((sockets / 8).clamp(1, MAX_HANDSHAKES));
    let connection_limit = Arc::new(Semaphore::new(sockets));
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = ready.closed() => return,
        };
        let (stream, remote) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_ERROR_DELAY).await;
                continue;
            }
        };
        let Ok(permit) = connection_limit.clone().try_acquire_owned() else {
            tracing::warn!(%remote, "closed a new connection because the connection limit is reached");
            metrics::counter!("fairlead_api_refused_connections_total").increment(1);
            continue;
        };
        let Security::Tls(config) = &security else {
            let caller = Caller { identity: Identity::Unsecured, issuer: None, remote: Some(remote) };
            if ready.send(Connection { stream, caller, certificate: None, _permit: permit }).await.is_err() {
                return;
            }
            continue;
        };
        let Stream::Plain(tcp) = stream else { continue }; // Simulations do not use TLS.
        let (acceptor, ready, slot) = (TlsAcceptor::from(config()), ready.clone(), handshakes.acquire().await);
        let revocations = revocations.clone();
        tokio::spawn(async move {
            let handshake = tokio::select! {
                handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(tcp)) => handshake,
                () = slot.wanted.cancelled() => return record_failed_handshake(remote, "evicted by newer connections at the handshake limit"),
            };
            // The handshake is over, so free its slot before waiting for space in the queue.
            drop(slot);
            match handshake {
                Ok(Ok(stream)) => {
                    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
                    let identity = certificate.map_or(Identity::Anonymous, Identity::from_certificate);
                    let is_user = matches!(identity, Identity::User { .. });
                    let issuer = certificate.filter(|_| is_user).map(|certificate| issuer(certificate).into());
                    let caller = Caller { identity, issuer, remote: Some(remote) };
                    let certificate = certificate.zip(revocations).map(|(certificate, list)| list.track(certificate));
                    let stream = Stream::Tls(Box::new(stream));
                    let _ = ready.send(Connection { stream, caller, certificate, _permit: permit }).await;
                }
                Ok(Err(error)) => record_failed_handshake(remote, &error.to_string()),
                Err(_) => record_failed_handshake(remote, "timed out after 5 s"),
            }
        });
    }
}

/// Counts a failed handshake, typically from a port scan, a TCP health check or a misconfigured member. Logs one per
/// minute at info level and the rest at debug level.
fn record_failed_handshake(remote: SocketAddr, why: &str) {
    static LAST_LOGGED: Mutex<Option<Instant>> = Mutex::new(None);
    metrics::counter!("fairlead_api_failed_handshakes_total").increment(1);
    let mut last_logged = LAST_LOGGED.locked();
    if last_logged.is_none_or(|last_logged| last_logged.elapsed() > FAILURE_LOG_INTERVAL) {
        *last_logged = Some(Instant::now());
        tracing::info!(%remote, why, "TLS handshake failed");
    } else {
        tracing::debug!(%remote, why, "TLS handshake failed");
    }
}

impl Connection {
    /// Returns the underlying TCP stream, or `None` in a simulation.
    #[must_use]
    pub fn tcp(&self) -> Option<&TcpStream> {
        match &self.stream {
            Stream::Plain(tcp) => Some(tcp),
            Stream::Tls(tls) => Some(tls.get_ref().0),
            Stream::Simulated(_) => None,
        }
    }

    /// Returns the remote end of the connection.
    #[must_use]
    pub fn caller(&self) -> Caller {
        self.caller.clone()
    }

    /// Fails if the client certificate is revoked. Otherwise, the task is woken once it is.
    fn check_revocation(&self, cx: &Context<'_>) -> io::Result<()> {
        if self.certificate.as_ref().is_some_and(|certificate| certificate.is_revoked(cx.waker())) {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the client certificate is no longer valid"));
        }
        Ok(())
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check_revocation(cx)?;
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_read(cx, buffer),
            Stream::Tls(stream) => Pin::new(stream).poll_read(cx, buffer),
            Stream::Simulated(stream) => Pin::new(stream).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check_revocation(cx)?;
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_write(cx, bytes),
            Stream::Tls(stream) => Pin::new(stream).poll_write(cx, bytes),
            Stream::Simulated(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_revocation(cx)?;
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, parts),
            Stream::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, parts),
            Stream::Simulated(stream) => Pin::new(stream).poll_write_vectored(cx, parts),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.stream {
            Stream::Plain(stream) => stream.is_write_vectored(),
            Stream::Tls(stream) => stream.is_write_vectored(),
            Stream::Simulated(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_revocation(cx)?;
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Stream::Tls(stream) => Pin::new(stream).poll_flush(cx),
            Stream::Simulated(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_revocation(cx)?;
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Stream::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
            Stream::Simulated(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

/// Adapts a listener's connections for an axum server.
pub struct HttpListener {
    connections: ReceiverStream<Connection>,
    address: SocketAddr,
    pub(crate) port: Port,
}

impl HttpListener {
    /// Starts accepting connections on `listener`.
    ///
    /// # Errors
    /// Fails if the listener's local address is unavailable.
    pub fn new(listener: ListenSocket, security: Security) -> io::Result<Self> {
        Self::for_port(listener, security, None, Port::Rest)
    }

    /// Like [`Self::new`], within the share of open files that `port` has. A connection fails once `revocations`
    /// contains its client certificate.
    pub(crate) fn for_port(
        listener: ListenSocket,
        security: Security,
        revocations: Option<RevocationList>,
        port: Port,
    ) -> io::Result<Self> {
        let address = listener.local_addr()?;
        Ok(Self { connections: port_connections(listener, security, revocations, port), address, port })
    }
}

impl axum::serve::Listener for HttpListener {
    type Io = Connection;
    type Addr = Caller;

    async fn accept(&mut self) -> (Connection, Caller) {
        use tokio_stream::StreamExt as _;
        let Some(connection) = self.connections.next().await else { return std::future::pending().await };
        let caller = connection.caller();
        (connection, caller)
    }

    fn local_addr(&self) -> io::Result<Caller> {
        Ok(Caller { identity: Identity::Unsecured, issuer: None, remote: Some(self.address) })
    }
}
