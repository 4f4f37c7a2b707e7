//! The DNS sockets: one UDP socket per core, sharing the port, and a TCP listener. This module has no lookup logic.
//!
//! hickory's server loop is not used, for two reasons. On a wildcard address it replies from the route's source
//! address, so clients of a multi-homed host drop the reply. It also spawns a task per packet, and limits neither those
//! tasks nor TCP connections.
//!
//! Invariants: a reply is sent from the address that received the query. At most [`MAX_PENDING_QUERIES`] queries per
//! socket and [`MAX_TCP_CONNECTIONS`] connections are in flight.

use crate::message::{Origin, Question, Received};
use crate::serve::{DnsError, Responder};
use hickory_server::net::xfer::Protocol;
use nix::errno::Errno;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use socket2::{Domain, Socket, Type};
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// Maximum number of sockets that share the UDP port.
const MAX_UDP_SOCKETS: usize = 8;
/// Maximum number of queries answered from one linearizable read.
const MAX_BATCH: usize = 64;
/// Maximum number of queries per socket that wait for a read. Further queries get SERVFAIL, so that clients try another
/// server.
const MAX_PENDING_QUERIES: usize = 8192;
/// Maximum request size in bytes. It exceeds the size of a query with every option set.
const MAX_REQUEST_BYTES: usize = 4096;
/// Size of a UDP socket's kernel buffers in bytes, large enough to absorb a burst.
const KERNEL_BUFFER: usize = 1 << 20;
/// Maximum number of open TCP connections.
const MAX_TCP_CONNECTIONS: usize = 256;
/// A TCP connection is closed if it sends no query, or does not read its reply, for this long (RFC 7766 6.2.3).
const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed accept, which usually means that file descriptors are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The bound UDP and TCP sockets.
pub(super) struct Listeners {
    address: SocketAddr,
    tcp: TcpListener,
    udp: Vec<UdpSocket>,
}

impl Listeners {
    /// Binds all sockets, or none if any of them fails.
    pub(super) fn open(listen: SocketAddr) -> Result<Self, DnsError> {
        // Bind TCP first and exclusively, so that a second server gets an error instead of sharing the UDP port.
        let tcp = tcp_socket(listen).map_err(|error| bind_error(listen, "TCP", error))?;
        let address = tcp.local_addr().map_err(|error| bind_error(listen, "TCP", error))?;
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let udp = (0..cores.min(MAX_UDP_SOCKETS)).map(|_| udp_socket(address)).collect::<io::Result<_>>();
        let udp = udp.map_err(|error| bind_error(address, "UDP", error))?;
        Ok(Self { address, tcp, udp })
    }

    /// Returns the bound address, including the port that was chosen for port 0.
    #[cfg(test)]
    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves until a socket fails. Dropping the future aborts all of its tasks.
    pub(super) async fn serve(self, responder: Arc<Responder>) -> Result<(), DnsError> {
        let mut tasks = JoinSet::new();
        for socket in self.udp {
            tasks.spawn(serve_udp(socket, responder.clone()));
        }
        tasks.spawn(serve_tcp(self.tcp, responder));
        match tasks.join_next().await {
            Some(Ok(Err(error))) => Err(DnsError::Socket { address: self.address, error }),
            Some(Err(error)) => Err(DnsError::Socket { address: self.address, error: io::Error::other(error) }),
            Some(Ok(Ok(()))) | None => Ok(()),
        }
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

fn tcp_socket(listen: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(listen), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&listen.into())?;
    socket.listen(1024)?;
    TcpListener::from_std(socket.into())
}

fn udp_socket(listen: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(listen), Type::DGRAM, None)?;
    socket.set_reuse_port(true)?;
    socket.set_nonblocking(true)?;
    // Best effort: the kernel caps the sizes at its own limits.
    let _ = socket.set_recv_buffer_size(KERNEL_BUFFER);
    let _ = socket.set_send_buffer_size(KERNEL_BUFFER);
    if listen.is_ipv4() {
        setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
    } else {
        setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
    }
    socket.bind(&listen.into())?;
    UdpSocket::from_std(socket.into())
}

async fn serve_udp(socket: UdpSocket, responder: Arc<Responder>) -> io::Result<()> {
    let socket = Arc::new(socket);
    let pending = Arc::new(Semaphore::new(MAX_PENDING_QUERIES));
    let mut buffer = vec![0; MAX_REQUEST_BYTES];
    let mut reply_tasks = JoinSet::new();
    loop {
        while reply_tasks.try_join_next().is_some() {}
        let datagrams = socket.async_io(Interest::READABLE, || receive_batch(&socket, &mut buffer)).await?;
        let mut batch = Vec::new();
        for (bytes, client, server) in datagrams {
            let origin = Origin { client, protocol: Protocol::Udp, server };
            match responder.receive(bytes, origin) {
                Received::Ignore => {}
                Received::Reply(reply) => send_reply(&socket, &reply, client, server).await,
                Received::Question(question) => batch.push((*question, (client, server))),
            }
        }
        if batch.is_empty() {
            continue;
        }
        let (questions, reply_addresses): (Vec<Question>, Vec<_>) = batch.into_iter().unzip();
        let count = u32::try_from(questions.len()).unwrap_or(u32::MAX);
        let Ok(permit) = pending.clone().try_acquire_many_owned(count) else {
            for (reply, (client, server)) in responder.reject_overloaded(&questions).iter().zip(reply_addresses) {
                send_reply(&socket, reply, client, server).await;
            }
            continue;
        };
        let (socket, responder) = (socket.clone(), responder.clone());
        reply_tasks.spawn(async move {
            for (reply, (client, server)) in responder.answer_batch(&questions).await.iter().zip(reply_addresses) {
                send_reply(&socket, reply, client, server).await;
            }
            drop(permit);
        });
    }
}

/// A received datagram: its payload, the client's address and the local address that received it.
type Datagram = (Vec<u8>, SocketAddr, Option<IpAddr>);

/// Receives up to [`MAX_BATCH`] queued datagrams, skipping invalid datagrams and ICMP errors.
fn receive_batch(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<Vec<Datagram>> {
    let mut datagrams = Vec::new();
    // Allow more attempts than datagrams, because errors caused by earlier replies are also delivered here.
    for _ in 0..2 * MAX_BATCH {
        match receive_one(socket, buffer) {
            Ok(Some(datagram)) => datagrams.push(datagram),
            Ok(None) => {}
            Err(Errno::EAGAIN) if datagrams.is_empty() => {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            Err(Errno::EAGAIN) => break,
            Err(
                Errno::EINTR
                | Errno::ECONNREFUSED
                | Errno::EHOSTUNREACH
                | Errno::ENETUNREACH
                | Errno::ENOBUFS
                | Errno::ENOMEM,
            ) => {}
            Err(error) => return Err(error.into()),
        }
        if datagrams.len() == MAX_BATCH {
            break;
        }
    }
    Ok(datagrams)
}

fn receive_one(socket: &UdpSocket, buffer: &mut [u8]) -> Result<Option<Datagram>, Errno> {
    // Large enough for the packet info of either address family.
    let mut control = nix::cmsg_space!(libc::in6_pktinfo);
    let mut slices = [IoSliceMut::new(buffer)];
    let message =
        recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut slices, Some(&mut control), MsgFlags::MSG_DONTWAIT)?;
    let client = message.address.as_ref().and_then(socket_address);
    let server = message.cmsgs().ok().and_then(|mut messages| messages.find_map(|cmsg| local_address(&cmsg)));
    let is_complete = !message.flags.contains(MsgFlags::MSG_TRUNC);
    let length = message.bytes;
    // A reply cannot be sent to port 0.
    let client = client.filter(|client| is_complete && client.port() != 0);
    Ok(client.and_then(|client| Some((buffer.get(..length)?.to_vec(), client, server))))
}

fn socket_address(address: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = address.as_sockaddr_in().map(|v4| SocketAddr::V4(SocketAddrV4::from(*v4)));
    v4.or_else(|| address.as_sockaddr_in6().map(|v6| SocketAddr::V6(SocketAddrV6::from(*v6))))
}

fn local_address(message: &ControlMessageOwned) -> Option<IpAddr> {
    match message {
        ControlMessageOwned::Ipv4PacketInfo(info) => {
            Some(Ipv4Addr::from(u32::from_be(info.ipi_spec_dst.s_addr)).into())
        }
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(Ipv6Addr::from(info.ipi6_addr.s6_addr).into()),
        _ => None,
    }
}

/// Sends a reply from the address that received the query. On failure the reply is dropped, which UDP permits.
async fn send_reply(socket: &UdpSocket, reply: &[u8], client: SocketAddr, server: Option<IpAddr>) {
    let sent = socket.async_io(Interest::WRITABLE, || {
        let to = SockaddrStorage::from(client);
        let slices = [IoSlice::new(reply)];
        let send = |control: &[ControlMessage<'_>]| {
            sendmsg(socket.as_raw_fd(), &slices, control, MsgFlags::MSG_DONTWAIT, Some(&to)).map_err(io::Error::from)
        };
        match server {
            Some(IpAddr::V4(from)) => {
                let address = libc::in_addr { s_addr: u32::from(from).to_be() };
                let info =
                    libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: address, ipi_addr: libc::in_addr { s_addr: 0 } };
                send(&[ControlMessage::Ipv4PacketInfo(&info)])
            }
            Some(IpAddr::V6(from)) => {
                let info = libc::in6_pktinfo { ipi6_addr: libc::in6_addr { s6_addr: from.octets() }, ipi6_ifindex: 0 };
                send(&[ControlMessage::Ipv6PacketInfo(&info)])
            }
            None => send(&[]),
        }
    });
    if let Err(error) = sent.await {
        tracing::debug!(%client, %error, "failed to send a DNS reply");
    }
}

async fn serve_tcp(listener: TcpListener, responder: Arc<Responder>) -> io::Result<()> {
    let connections = Arc::new(Semaphore::new(MAX_TCP_CONNECTIONS));
    let mut connection_tasks = JoinSet::new();
    loop {
        while connection_tasks.try_join_next().is_some() {}
        let Ok(permit) = connections.clone().acquire_owned().await else {
            return Ok(());
        };
        let (stream, client) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a DNS connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let responder = responder.clone();
        connection_tasks.spawn(async move {
            if let Err(error) = serve_connection(stream, client, &responder).await {
                tracing::debug!(%client, %error, "DNS connection failed");
            }
            drop(permit);
        });
    }
}

/// Answers the queries of one TCP connection in order, until it is idle or closed.
async fn serve_connection(mut stream: TcpStream, client: SocketAddr, responder: &Responder) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let server = stream.local_addr().ok().map(|address| address.ip());
    loop {
        let bytes = match tokio::time::timeout(TCP_IDLE_TIMEOUT, read_message(&mut stream)).await {
            Ok(Ok(Some(bytes))) => bytes,
            Ok(Ok(None)) | Err(_) => return Ok(()),
            Ok(Err(error)) => return Err(error),
        };
        let origin = Origin { client, protocol: Protocol::Tcp, server };
        let reply = match responder.receive(bytes, origin) {
            Received::Ignore => continue,
            Received::Reply(reply) => Some(reply),
            Received::Question(question) => responder.answer_batch(&[*question]).await.pop(),
        };
        let Some(reply) = reply else { continue };
        let length = u16::try_from(reply.len()).map_err(io::Error::other)?;
        let frame = [&length.to_be_bytes()[..], &reply].concat();
        tokio::time::timeout(TCP_IDLE_TIMEOUT, stream.write_all(&frame)).await??;
    }
}

/// Reads one length-prefixed message. Returns `None` if the connection closed between messages or the message exceeds
/// [`MAX_REQUEST_BYTES`].
async fn read_message(stream: &mut TcpStream) -> io::Result<Option<Vec<u8>>> {
    let mut length = [0; 2];
    if let Err(error) = stream.read_exact(&mut length).await {
        return if error.kind() == io::ErrorKind::UnexpectedEof { Ok(None) } else { Err(error) };
    }
    let length = usize::from(u16::from_be_bytes(length));
    if length > MAX_REQUEST_BYTES {
        return Ok(None);
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    Ok(Some(bytes))
}
