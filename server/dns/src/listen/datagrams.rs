//! Receives and sends UDP datagrams in batches, with one system call each.
//!
//! Invariant: a reply is sent from the address that received the query.

use super::MAX_REQUEST_BYTES;
use crate::message::Origin;
use hickory_server::net::xfer::Protocol;
use nix::errno::Errno;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, MultiHeaders, SockaddrStorage, recvmmsg, sendmmsg,
};
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::os::fd::AsRawFd as _;
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// Maximum number of datagrams received at once.
pub(super) const MAX_BATCH: usize = 64;

/// A message with its client and the local address that the client used.
pub(super) type Datagram = (Vec<u8>, Origin);

/// Number of datagrams received at once while the socket is quiet. Preparing for a full batch costs more than one query.
const SMALL_BATCH: usize = 4;

/// Receives the datagrams of one socket.
pub(super) struct Receiver {
    buffer: Vec<u8>,
    /// The size of the next batch.
    capacity: usize,
    /// Whether the last batch was full, so that more datagrams may be queued.
    pub is_busy: bool,
}

impl Receiver {
    pub fn new() -> Self {
        Self { buffer: vec![0; MAX_BATCH * MAX_REQUEST_BYTES], capacity: SMALL_BATCH, is_busy: false }
    }

    /// Waits for the next batch. This method is cancel safe.
    pub async fn next(&mut self, socket: &UdpSocket) -> io::Result<Vec<Datagram>> {
        loop {
            socket.readable().await?;
            let mut received = None;
            let result = socket.try_io(Interest::READABLE, || {
                received = Some(self.try_next(socket)?);
                // A batch that is not full has emptied the queue. Reporting that saves a system call to find out.
                if self.is_busy { Ok(()) } else { Err(io::ErrorKind::WouldBlock.into()) }
            });
            match (received, result) {
                (Some(received), _) => return Ok(received),
                (None, Err(error)) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                (None, _) => {}
            }
        }
    }

    /// Receives a batch, or fails with `WouldBlock` if nothing is queued.
    pub fn try_next(&mut self, socket: &UdpSocket) -> io::Result<Vec<Datagram>> {
        let (datagrams, count) = receive(socket, &mut self.buffer[..self.capacity * MAX_REQUEST_BYTES])?;
        self.is_busy = count.is_none_or(|count| count == self.capacity);
        self.capacity = if count.is_some_and(|count| count < SMALL_BATCH) { SMALL_BATCH } else { MAX_BATCH };
        Ok(datagrams)
    }
}

/// Receives as many datagrams as fit in `buffer`. Returns those that can be answered, and how many were received, which
/// is `None` after a transient error.
fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(Vec<Datagram>, Option<usize>)> {
    let capacity = buffer.len() / MAX_REQUEST_BYTES;
    // Large enough for the packet info of either address family.
    let mut headers = MultiHeaders::<SockaddrStorage>::preallocate(capacity, Some(nix::cmsg_space!(libc::in6_pktinfo)));
    let mut slices: Vec<_> = buffer.chunks_mut(MAX_REQUEST_BYTES).map(|chunk| [IoSliceMut::new(chunk)]).collect();
    let messages = match recvmmsg(socket.as_raw_fd(), &mut headers, &mut slices, MsgFlags::MSG_DONTWAIT, None) {
        Ok(messages) => messages,
        // Errors caused by earlier replies are also delivered here.
        Err(Errno::ECONNREFUSED | Errno::EHOSTUNREACH | Errno::ENETUNREACH) => return Ok((Vec::new(), None)),
        Err(Errno::EINTR | Errno::ENOBUFS | Errno::ENOMEM) => return Ok((Vec::new(), None)),
        Err(error) => return Err(error.into()),
    };
    let mut count = 0;
    let datagrams = messages.filter_map(|message| {
        count += 1;
        // A reply cannot be sent to port 0.
        let client = message.address.as_ref().and_then(socket_address).filter(|client| client.port() != 0)?;
        let server = message.cmsgs().ok().and_then(|mut messages| messages.find_map(|cmsg| local_address(&cmsg)));
        let bytes = message.iovs().next().filter(|_| !message.flags.contains(MsgFlags::MSG_TRUNC))?;
        Some((bytes.to_vec(), Origin { client, protocol: Protocol::Udp, server }))
    });
    let datagrams = datagrams.collect();
    Ok((datagrams, Some(count)))
}

/// Sends replies. One that cannot be sent is dropped, which UDP permits.
pub(super) async fn send(socket: &UdpSocket, replies: &[Datagram]) {
    for mut remaining in replies.chunk_by(|(_, left), (_, right)| left.server == right.server) {
        while let Some((_, origin)) = remaining.first() {
            let batch = &remaining[..remaining.len().min(2 * MAX_BATCH)];
            let sent = socket.async_io(Interest::WRITABLE, || send_from(socket, origin.server, batch)).await;
            let count = sent.unwrap_or_else(|error| {
                tracing::debug!(client = %origin.client, %error, "failed to send a DNS reply");
                1
            });
            remaining = &remaining[count.max(1)..];
        }
    }
}

/// Sends the first replies from `source`, and returns how many were sent.
fn send_from(socket: &UdpSocket, source: Option<IpAddr>, replies: &[Datagram]) -> io::Result<usize> {
    let slices: Vec<_> = replies.iter().map(|(bytes, _)| [IoSlice::new(bytes)]).collect();
    let clients: Vec<_> = replies.iter().map(|(_, origin)| Some(SockaddrStorage::from(origin.client))).collect();
    // The kernel parses the whole control buffer, so its size must match the message exactly.
    let send = |control: &[ControlMessage<'_>], space: Option<Vec<u8>>| {
        let mut headers = MultiHeaders::preallocate(replies.len(), space);
        Ok(sendmmsg(socket.as_raw_fd(), &mut headers, &slices, &clients, control, MsgFlags::MSG_DONTWAIT)?.count())
    };
    match source {
        Some(IpAddr::V4(source)) => {
            let address = libc::in_addr { s_addr: u32::from(source).to_be() };
            let info =
                libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: address, ipi_addr: libc::in_addr { s_addr: 0 } };
            send(&[ControlMessage::Ipv4PacketInfo(&info)], Some(nix::cmsg_space!(libc::in_pktinfo)))
        }
        Some(IpAddr::V6(source)) => {
            let info = libc::in6_pktinfo { ipi6_addr: libc::in6_addr { s6_addr: source.octets() }, ipi6_ifindex: 0 };
            send(&[ControlMessage::Ipv6PacketInfo(&info)], Some(nix::cmsg_space!(libc::in6_pktinfo)))
        }
        None => send(&[], None),
    }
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
