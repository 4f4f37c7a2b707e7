//! The DNS sockets: one UDP socket per worker thread, sharing the port, and a TCP listener.
//!
//! hickory's server loop is not used, for two reasons. On a wildcard address it replies from the route's source
//! address, so clients of a multi-homed host drop the reply. It also spawns a task per packet, and limits neither those
//! tasks nor TCP connections.

mod datagrams;
mod tcp;
mod udp;

use crate::config::{DnsError, Role};
use crate::responder::Responder;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Socket, Type};
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Maximum number of sockets that share the UDP port.
const MAX_UDP_SOCKETS: usize = 8;
/// Maximum request size in bytes. It exceeds the size of a query with every option set.
const MAX_REQUEST_BYTES: usize = 4096;
/// Size of a UDP socket's kernel buffers in bytes. It holds about 10,000 queries.
const KERNEL_BUFFER: usize = 4 << 20;
/// Time that queries in flight get to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The bound UDP and TCP sockets of a DNS server.
#[derive(Debug)]
pub struct Listeners {
    address: SocketAddr,
    tcp: std::net::TcpListener,
    udp: Vec<std::net::UdpSocket>,
}

impl Listeners {
    /// Binds all sockets in the calling thread's network namespace.
    ///
    /// An agent and its standby share a port: the agent binds the address and the standby the wildcard, so the kernel
    /// prefers the agent.
    ///
    /// # Errors
    /// Returns [`DnsError::Bind`] if a socket cannot be bound.
    pub fn open(listen: SocketAddr, role: Role) -> Result<Self, DnsError> {
        let is_node_local = role != Role::Server && listen.port() == crate::node_local::NODE_LOCAL_PORT;
        // Bind TCP first and exclusively, so that a second server gets an error instead of sharing the UDP port.
        let tcp = tcp_socket(listen, is_node_local).map_err(|error| bind_error(listen, "TCP", error))?;
        let address = tcp.local_addr().map_err(|error| bind_error(listen, "TCP", error))?;
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let count = if role == Role::Server { cores.min(MAX_UDP_SOCKETS) } else { 1 };
        let udp = (0..count).map(|_| udp_socket(address, is_node_local)).collect::<io::Result<_>>();
        let udp = udp.map_err(|error| bind_error(address, "UDP", error))?;
        Ok(Self { address, tcp, udp })
    }

    /// Returns the bound address, including the port that was chosen for port 0.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Waits until a datagram or a connection is queued, and leaves it there.
    ///
    /// # Errors
    /// Fails if the sockets cannot be polled.
    pub async fn wait_for_client(&self) -> io::Result<()> {
        // tokio's listener cannot wait without accepting, but a stream can wait for any socket.
        let sockets = self.udp.iter().map(|socket| socket.as_fd()).chain([self.tcp.as_fd()]);
        let sockets = sockets.map(|socket| TcpStream::from_std(socket.try_clone_to_owned()?.into()));
        let sockets = sockets.collect::<io::Result<Vec<_>>>()?;
        let (ready, ..) = futures::future::select_all(sockets.iter().map(|socket| Box::pin(socket.readable()))).await;
        ready
    }

    /// Serves until a socket fails or `cancel` is cancelled. In the latter case, it stops receiving queries and answers
    /// those in flight.
    pub(crate) async fn serve(self, responder: Arc<Responder>, cancel: CancellationToken) -> io::Result<()> {
        let mut tasks = JoinSet::new();
        for socket in self.udp {
            tasks.spawn(udp::serve(UdpSocket::from_std(socket)?, responder.clone(), cancel.clone()));
        }
        tasks.spawn(tcp::serve(TcpListener::from_std(self.tcp)?, responder, cancel.clone()));
        let finished = async {
            while let Some(result) = tasks.join_next().await {
                result.map_err(io::Error::other)??;
            }
            Ok(())
        };
        let drain_timeout = async {
            cancel.cancelled().await;
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        let result = tokio::select! {
            result = finished => result,
            () = drain_timeout => Ok(()),
        };
        tasks.shutdown().await;
        result
    }
}

fn bind_error(address: SocketAddr, transport: &'static str, error: io::Error) -> DnsError {
    let hint = match error.kind() {
        io::ErrorKind::AddrInUse => {
            "; another DNS server, such as systemd-resolved or another fairlead, is using the port; stop it \
                 or choose another address with --listen-dns"
        }
        io::ErrorKind::AddrNotAvailable => "; no interface of this host has that address; check --listen-dns",
        io::ErrorKind::PermissionDenied => {
            "; ports below 1024 require root or CAP_NET_BIND_SERVICE; run as root or choose another port with \
                 --listen-dns"
        }
        _ => "; check --listen-dns",
    };
    DnsError::Bind { address, transport, error, hint }
}

fn new_socket(listen: SocketAddr, kind: Type, is_node_local: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(listen), kind, None)?;
    socket.set_nonblocking(true)?;
    if is_node_local {
        socket.set_reuse_port(true)?;
        // The address may be added later, or removed and restored.
        setsockopt(&socket, sockopt::IpFreebind, &true)?;
    }
    Ok(socket)
}

fn tcp_socket(listen: SocketAddr, is_node_local: bool) -> io::Result<std::net::TcpListener> {
    let socket = new_socket(listen, Type::STREAM, is_node_local)?;
    socket.set_reuse_address(true)?;
    socket.bind(&listen.into())?;
    socket.listen(4096)?;
    Ok(socket.into())
}

fn udp_socket(listen: SocketAddr, is_node_local: bool) -> io::Result<std::net::UdpSocket> {
    let socket = new_socket(listen, Type::DGRAM, is_node_local)?;
    socket.set_reuse_port(true)?;
    // Best effort: without CAP_NET_ADMIN, the kernel caps the sizes at its own limits.
    if setsockopt(&socket, sockopt::RcvBufForce, &KERNEL_BUFFER).is_err() {
        let _ = socket.set_recv_buffer_size(KERNEL_BUFFER);
    }
    let _ = socket.set_send_buffer_size(KERNEL_BUFFER);
    if listen.is_ipv4() {
        setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
    } else {
        setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
    }
    socket.bind(&listen.into())?;
    Ok(socket.into())
}
