//! The two ways in which probes leave this host: through its network stack, or as Ethernet frames.

use super::segment::{self, Flow, Layout, Reply};
use super::target::EthernetSegment;
use super::wire::{BURST_MASK, Received, Subscription, Topic, Wire};
use crate::packet::Mac;
use fairlead_proto::half_open::mark_as_probe;
use nix::errno::Errno;
use rustix::net::sockopt::{ip_mtu, ipv6_mtu};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use tokio::net::UdpSocket;

/// This much of a reply is read, which is enough for its headers.
const READ_BYTES: usize = 128;

/// A way to exchange the TCP segments of one burst with one address.
pub(super) trait Channel {
    /// Sends a segment without waiting.
    fn send(&self, flow: Flow, segment: &[u8]) -> io::Result<()>;
    /// Waits for a reply, or for an ICMP error. Cancel safe.
    async fn receive(&mut self) -> io::Result<Reply>;
    /// Makes the other side forget a handshake that it has answered.
    fn abandon(&self, flow: Flow, sequence: u32);
}

/// A raw socket. Its segments pass the host's routes, rules and conntrack like those of any local client.
pub(super) struct Stack {
    /// Tokio registers an arbitrary descriptor only with `unsafe`. Its UDP type serves any datagram socket.
    socket: UdpSocket,
    /// The address that the host's routes choose for the destination.
    pub source: IpAddr,
}

impl Stack {
    /// Opens a channel for the burst that begins with `sequence`. Returns `None` if the host's routes reject the
    /// destination.
    pub fn open(destination: IpAddr, sequence: u32) -> io::Result<Option<Self>> {
        let address = SocketAddr::new(destination, 0);
        let socket = Socket::new(Domain::for_address(address), Type::RAW.nonblocking(), Some(Protocol::TCP))?;
        // Without a filter, the socket would get a copy of every segment of the host's real connections.
        let layout = if destination.is_ipv4() { Layout::Ipv4 } else { Layout::Tcp };
        socket.attach_filter(&segment::reply_filter(layout, sequence, BURST_MASK))?;
        mark_as_probe(&socket, address)?;
        // Connecting sends nothing. It looks up the route, and with it the source address.
        match socket.connect(&address.into()) {
            Ok(()) => {}
            Err(error) if is_rejection(&error) => return Ok(None),
            Err(error) => return Err(error),
        }
        let socket = UdpSocket::from_std(socket.into())?;
        let source = socket.local_addr()?.ip();
        Ok(Some(Self { socket, source }))
    }

    /// Returns the path MTU, as far as the host knows it.
    pub fn mtu(&self) -> io::Result<usize> {
        let mtu = match self.source {
            IpAddr::V4(_) => ip_mtu(&self.socket)?,
            IpAddr::V6(_) => ipv6_mtu(&self.socket)?,
        };
        Ok(usize::try_from(mtu).unwrap_or(usize::MAX))
    }
}

impl Channel for Stack {
    fn send(&self, _: Flow, segment: &[u8]) -> io::Result<()> {
        let socket = SockRef::from(&self.socket);
        // An ICMP error about an earlier packet would fail the next call.
        socket.take_error()?;
        // The first call fails for a dry probe that has passed the firewall, and the rules then answer the second.
        if socket.send(segment).is_err() {
            socket.send(segment)?;
        }
        Ok(())
    }

    async fn receive(&mut self) -> io::Result<Reply> {
        let mut buffer = [0; READ_BYTES];
        loop {
            let length = self.socket.recv(&mut buffer).await?;
            let bytes = &buffer[..length];
            // Only an IPv4 socket sees the IP header.
            let reply = match self.source {
                IpAddr::V4(_) => segment::parse_ipv4(bytes).map(|(_, reply)| reply),
                IpAddr::V6(_) => segment::parse_tcp(bytes),
            };
            if let Some(reply) = reply {
                return Ok(reply);
            }
        }
    }

    /// The kernel sends the reset, because no socket listens on the port.
    fn abandon(&self, _: Flow, _: u32) {}
}

/// Ethernet frames to one neighbor. They bypass this host's rules, which would translate the address themselves.
pub(super) struct Frames {
    subscription: Subscription,
    own: Mac,
    next_hop: Mac,
}

impl Frames {
    /// Opens a channel to the address of `segment`, for the burst that begins with `sequence`.
    pub fn open(wire: &Rc<Wire>, segment: &EthernetSegment, next_hop: Mac, sequence: u32) -> io::Result<Self> {
        let topic = Topic::Replies { address: segment.address, sequence };
        let subscription = wire.subscribe(topic, segment.interface)?;
        Ok(Self { subscription, own: segment.own, next_hop })
    }
}

impl Channel for Frames {
    fn send(&self, flow: Flow, segment: &[u8]) -> io::Result<()> {
        let frame = flow.frame(self.own, self.next_hop, segment);
        self.subscription.send(&frame)
    }

    async fn receive(&mut self) -> io::Result<Reply> {
        loop {
            if let Received::Reply(reply) = self.subscription.receive().await {
                return Ok(reply);
            }
        }
    }

    fn abandon(&self, flow: Flow, sequence: u32) {
        // If the reset cannot be sent, the half-open connection times out.
        let _ = self.send(flow, &flow.reset(sequence));
    }
}

/// Returns whether an error comes from the routes or a firewall, and not from a lack of resources.
pub(super) fn is_rejection(error: &io::Error) -> bool {
    use Errno::{EACCES, ECONNREFUSED, EHOSTUNREACH, EINVAL, ENETUNREACH, EPERM};
    let Some(code) = error.raw_os_error() else {
        return false;
    };
    // A blackhole route gives EINVAL.
    matches!(Errno::from_raw(code), EACCES | ECONNREFUSED | EHOSTUNREACH | EINVAL | ENETUNREACH | EPERM)
}
