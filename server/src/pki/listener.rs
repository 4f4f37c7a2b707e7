//! A listener's connections: plain, or through TLS with the certificates of the moment, each with who is at its end.
//!
//! Handshakes go on beside each other and are bounded in number and time. Where there are as many as that, the oldest makes room:
//! nobody who connects and says nothing holds up anybody else.

use crate::pki::Identity;
use crate::pki::identity::issuer;
use crate::seats::Seats;
use fairlead_proto::simulation::{self, Duplex};
use rustls::ServerConfig;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;

/// Time for one TLS handshake.
const HANDSHAKE: Duration = Duration::from_secs(5);
/// Handshakes under way at once.
const MAX_HANDSHAKES: usize = 256;
/// Connections of one listener at once; more are hung up on.
const MAX_CONNECTIONS: usize = 16_384;
/// Connections made that nobody has taken yet.
const READY: usize = 64;
/// Between two failed handshakes that are shown.
const SHOWN_EVERY: Duration = Duration::from_secs(60);
/// Pause after an accept that failed: most often there are no file descriptors left.
const PAUSE: Duration = Duration::from_millis(50);

/// How a listener speaks.
#[derive(Clone, Default)]
pub enum Security {
    /// Plaintext: everybody may do everything.
    #[default]
    Plain,
    /// TLS, with the configuration of the moment.
    Tls(Arc<dyn Fn() -> Arc<ServerConfig> + Send + Sync>),
}

impl std::fmt::Debug for Security {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if matches!(self, Self::Plain) { "Plain" } else { "Tls" })
    }
}

/// Who is at the other end.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// By its certificate.
    pub identity: Identity,
    /// Who signed a user's certificate.
    pub issuer: Option<Arc<str>>,
    /// Its address.
    pub remote: Option<SocketAddr>,
}

/// One connection.
pub struct Connection {
    stream: Stream,
    caller: Caller,
    _open: OwnedSemaphorePermit,
}

enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
    Simulated(Box<dyn Duplex>),
}

/// A port that is listened on.
pub enum Port {
    /// The system's.
    Tcp(TcpListener),
    /// A simulation's.
    Simulated(Box<dyn simulation::Port>),
}

impl Port {
    /// Listens on a port.
    ///
    /// # Errors
    /// The system's.
    pub async fn open(address: SocketAddr) -> io::Result<Self> {
        match simulation::network() {
            None => TcpListener::bind(address).await.map(Self::Tcp),
            Some(network) => network.listen(address).await.map(Self::Simulated),
        }
    }

    /// Where it is.
    ///
    /// # Errors
    /// The system's.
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
                let _ = tcp.set_nodelay(true);
                Ok((Stream::Plain(tcp), remote))
            }
            Self::Simulated(port) => port.accept().await.map(|(stream, remote)| (Stream::Simulated(stream), remote)),
        }
    }
}

/// A listener's connections, as they become ready.
#[must_use]
pub fn connections(listener: Port, security: Security) -> ReceiverStream<Connection> {
    let (ready, taken) = mpsc::channel(READY);
    tokio::spawn(accept(listener, security, ready));
    ReceiverStream::new(taken)
}

async fn accept(listener: Port, security: Security, ready: mpsc::Sender<Connection>) {
    let handshakes = Seats::new(MAX_HANDSHAKES);
    let open = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = ready.closed() => return,
        };
        let (stream, remote) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "a connection can't be accepted");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        let Ok(open) = open.clone().try_acquire_owned() else {
            tracing::warn!(%remote, "too many connections: hung up");
            metrics::counter!("fairlead_api_refused_connections_total").increment(1);
            continue;
        };
        let Security::Tls(config) = &security else {
            let caller = Caller { identity: Identity::Unsecured, issuer: None, remote: Some(remote) };
            if ready.send(Connection { stream, caller, _open: open }).await.is_err() {
                return;
            }
            continue;
        };
        let Stream::Plain(tcp) = stream else { continue }; // Simulations have no TLS.
        let (acceptor, ready, seat) = (TlsAcceptor::from(config()), ready.clone(), handshakes.take().await);
        tokio::spawn(async move {
            let handshake = tokio::select! {
                handshake = tokio::time::timeout(HANDSHAKE, acceptor.accept(tcp)) => handshake,
                () = seat.wanted.cancelled() => return strange(remote, "nothing, while many others came"),
            };
            // Whoever has shown a certificate keeps no place from others.
            drop(seat);
            match handshake {
                Ok(Ok(stream)) => {
                    let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
                    let identity = shown.map_or(Identity::Anonymous, Identity::of_certificate);
                    let is_user = matches!(identity, Identity::User { .. });
                    let issuer = shown.filter(|_| is_user).map(|shown| issuer(shown).into());
                    let caller = Caller { identity, issuer, remote: Some(remote) };
                    let _ = ready.send(Connection { stream: Stream::Tls(Box::new(stream)), caller, _open: open }).await;
                }
                Ok(Err(error)) => strange(remote, &error.to_string()),
                Err(_) => strange(remote, "nothing within 5 s"),
            }
        });
    }
}

/// Counts who comes without a proper handshake: a scan, a check of the port, or a member that is set up wrongly. One a minute is
/// shown.
fn strange(remote: SocketAddr, why: &str) {
    static SHOWN: Mutex<Option<Instant>> = Mutex::new(None);
    metrics::counter!("fairlead_api_failed_handshakes_total").increment(1);
    let mut shown = SHOWN.lock().unwrap_or_else(PoisonError::into_inner);
    if shown.is_none_or(|shown| shown.elapsed() > SHOWN_EVERY) {
        *shown = Some(Instant::now());
        tracing::info!(%remote, why, "refused: no TLS handshake");
    } else {
        tracing::debug!(%remote, why, "refused: no TLS handshake");
    }
}

impl Connection {
    /// The TCP connection below.
    #[must_use]
    pub fn tcp(&self) -> Option<&TcpStream> {
        match &self.stream {
            Stream::Plain(tcp) => Some(tcp),
            Stream::Tls(tls) => Some(tls.get_ref().0),
            Stream::Simulated(_) => None,
        }
    }

    /// Who is at its other end.
    #[must_use]
    pub fn caller(&self) -> Caller {
        self.caller.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_read(cx, buffer),
            Stream::Tls(stream) => Pin::new(stream).poll_read(cx, buffer),
            Stream::Simulated(stream) => Pin::new(stream).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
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
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Stream::Tls(stream) => Pin::new(stream).poll_flush(cx),
            Stream::Simulated(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.stream {
            Stream::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Stream::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
            Stream::Simulated(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

/// Connections for an HTTP server.
pub struct HttpListener {
    connections: ReceiverStream<Connection>,
    address: SocketAddr,
}

impl HttpListener {
    /// On a listener.
    ///
    /// # Errors
    /// It has no address.
    pub fn new(listener: Port, security: Security) -> io::Result<Self> {
        let address = listener.local_addr()?;
        Ok(Self { connections: connections(listener, security), address })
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
