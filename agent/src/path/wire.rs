//! The packet sockets through which probes bypass this host's own rules, and the delivery of what they receive.
//!
//! Closing a packet socket waits for an RCU grace period, so all probes share one socket per protocol. It is open only
//! while it is in use.

use super::segment::{self, ETHERTYPE_IPV4, Layout, Reply};
use crate::announce::packet::{self, ADVERTISEMENT, ETHERTYPE_ARP, ETHERTYPE_IPV6, ICMPV6, Mac};
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{LinkAddr, MsgFlags, recvfrom, sendto, setsockopt, sockopt};
use socket2::{Domain, SockFilter, Socket, Type};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd as _;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;

/// A socket is closed once nobody has used it for this long.
const IDLE_TIME: Duration = Duration::from_secs(5);
const BUFFER_BYTES: usize = 1024 * 1024;
/// Capacity of a subscription's queue.
const QUEUE_CAPACITY: usize = 128;
/// The bits of a sequence number that are the same in all probes of one run of the agent.
const RUN_MASK: u32 = 0xfff0_0000;
/// The bits of a sequence number that are the same in all probes of one burst.
pub(super) const BURST_MASK: u32 = 0xffff_fff0;
/// `PACKET_HOST`: the frame is addressed to this host alone.
const TO_THIS_HOST: u8 = 0;
const ARP_REPLY: u8 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Protocol {
    Tcp4,
    Tcp6,
    Arp,
    Ndp,
}

/// The frames that a subscriber waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Topic {
    /// Replies from an address to the burst with this first sequence number.
    Replies(IpAddr, u32),
    /// Answers for an address that arrive on an interface.
    Neighbors(IpAddr, u32),
}

/// What a frame says.
#[derive(Clone, Copy, Debug)]
pub(super) enum Received {
    Reply(Reply),
    Neighbor(Mac),
}

/// The sockets. It must be used inside a `LocalSet`.
pub(super) struct Wire {
    run: u32,
    bursts: Cell<u16>,
    /// Each with the time of its last use. Tokio's UDP type serves any datagram socket.
    sockets: RefCell<BTreeMap<Protocol, (Rc<UdpSocket>, std::time::Instant)>>,
    /// The socket addresses that select an interface, by index. Only `getifaddrs` can make one without `unsafe`.
    destinations: RefCell<BTreeMap<u32, LinkAddr>>,
    subscribers: RefCell<BTreeMap<Topic, mpsc::Sender<Received>>>,
}

/// Sends frames on one interface, and receives those of one topic.
pub(super) struct Subscription {
    wire: Rc<Wire>,
    topic: Topic,
    socket: Rc<UdpSocket>,
    destination: LinkAddr,
    received: mpsc::Receiver<Received>,
}

impl Wire {
    pub fn new() -> Rc<Self> {
        Rc::new(Self {
            run: rand::random::<u32>() & RUN_MASK,
            bursts: Cell::default(),
            sockets: RefCell::default(),
            destinations: RefCell::default(),
            subscribers: RefCell::default(),
        })
    }

    /// Returns the first sequence number of a new burst.
    pub fn next_sequence(&self) -> u32 {
        self.bursts.set(self.bursts.get().wrapping_add(1));
        self.run | (u32::from(self.bursts.get()) << BURST_MASK.trailing_zeros())
    }

    /// Fails if the topic has a subscriber already, or if the socket cannot be opened.
    pub fn subscribe(self: &Rc<Self>, topic: Topic, interface: u32) -> io::Result<Subscription> {
        if self.subscribers.borrow().contains_key(&topic) {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        let socket = self.socket(match topic {
            Topic::Replies(IpAddr::V4(_), _) => Protocol::Tcp4,
            Topic::Replies(IpAddr::V6(_), _) => Protocol::Tcp6,
            Topic::Neighbors(IpAddr::V4(_), _) => Protocol::Arp,
            Topic::Neighbors(IpAddr::V6(_), _) => Protocol::Ndp,
        })?;
        let destination = self.destination(interface)?;
        let (sender, received) = mpsc::channel(QUEUE_CAPACITY);
        self.subscribers.borrow_mut().insert(topic, sender);
        Ok(Subscription { wire: self.clone(), topic, socket, destination, received })
    }

    fn destination(&self, interface: u32) -> io::Result<LinkAddr> {
        let mut destinations = self.destinations.borrow_mut();
        if !destinations.contains_key(&interface) {
            let links = getifaddrs()?.filter_map(|entry| entry.address?.as_link_addr().copied());
            *destinations = links.filter_map(|link| Some((u32::try_from(link.ifindex()).ok()?, link))).collect();
        }
        destinations.get(&interface).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn socket(self: &Rc<Self>, protocol: Protocol) -> io::Result<Rc<UdpSocket>> {
        let (mut sockets, now) = (self.sockets.borrow_mut(), std::time::Instant::now());
        if let Some((socket, used_at)) = sockets.get_mut(&protocol) {
            *used_at = now;
            return Ok(socket.clone());
        }
        let (ethertype, filter) = self.selection(protocol);
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(i32::from(ethertype.to_be()).into()))?;
        socket.attach_filter(&filter)?;
        // The default size is enough for all but the largest queries.
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES);
        let socket = Rc::new(UdpSocket::from_std(socket.into())?);
        sockets.insert(protocol, (socket.clone(), now));
        tokio::task::spawn_local(self.clone().serve(protocol, socket.clone()));
        Ok(socket)
    }

    fn selection(&self, protocol: Protocol) -> (u16, Vec<SockFilter>) {
        match protocol {
            Protocol::Tcp4 => (ETHERTYPE_IPV4, segment::reply_filter(Layout::Ipv4Frame, self.run, RUN_MASK)),
            Protocol::Tcp6 => (ETHERTYPE_IPV6, segment::reply_filter(Layout::Ipv6Frame, self.run, RUN_MASK)),
            Protocol::Arp => (ETHERTYPE_ARP, segment::byte_filter(&[(21, ARP_REPLY)])),
            Protocol::Ndp => (ETHERTYPE_IPV6, segment::byte_filter(&[(20, ICMPV6), (54, ADVERTISEMENT)])),
        }
    }

    /// Delivers a socket's frames until it is idle, and then closes it.
    async fn serve(self: Rc<Self>, protocol: Protocol, socket: Rc<UdpSocket>) {
        let is_idle = || {
            // The map and this task hold one reference each.
            Rc::strong_count(&socket) == 2
                && self.sockets.borrow().get(&protocol).is_none_or(|(_, used_at)| used_at.elapsed() >= IDLE_TIME)
        };
        while !is_idle() {
            let _ =
                tokio::time::timeout(IDLE_TIME, socket.async_io(Interest::READABLE, || self.deliver(&socket))).await;
        }
        self.sockets.borrow_mut().remove(&protocol);
        if let Some(socket) = Rc::into_inner(socket).and_then(|socket| socket.into_std().ok()) {
            tokio::task::spawn_blocking(move || drop(socket));
        }
    }

    fn deliver(&self, socket: &UdpSocket) -> io::Result<()> {
        let mut buffer = [0; 256];
        let (length, from) = recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut buffer)?;
        let from = from.filter(|from| from.pkttype() == TO_THIS_HOST);
        if let Some((topic, received)) = from.and_then(|from| classify(buffer.get(..length)?, from.ifindex()))
            && let Some(subscriber) = self.subscribers.borrow().get(&topic)
        {
            let _ = subscriber.try_send(received);
        }
        Ok(())
    }
}

/// A reply counts on any interface, because the way back may differ from the way there.
fn classify(frame: &[u8], interface: usize) -> Option<(Topic, Received)> {
    if let Some((source, reply)) = segment::parse_frame(frame) {
        return Some((Topic::Replies(source, reply.sequence & BURST_MASK), Received::Reply(reply)));
    }
    let message = packet::parse(frame)?;
    Some((Topic::Neighbors(message.claimed?, u32::try_from(interface).ok()?), Received::Neighbor(message.sender)))
}

impl Subscription {
    /// Sends a frame without waiting.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        sendto(self.socket.as_raw_fd(), frame, &self.destination, MsgFlags::empty())?;
        Ok(())
    }

    /// Waits for the next frame. Cancel safe.
    pub async fn receive(&mut self) -> Received {
        match self.received.recv().await {
            Some(received) => received,
            None => std::future::pending().await,
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.wire.subscribers.borrow_mut().remove(&self.topic);
    }
}
