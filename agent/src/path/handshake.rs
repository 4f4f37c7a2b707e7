//! Sends a burst of half-open TCP handshakes to one address, and counts how they end.
//!
//! The agent writes the SYNs itself. A TCP socket would retransmit only after a second, and would complete the
//! handshake if the agent were slow to close it. Each probe keeps its source port, as a client does, and a late reply
//! to any attempt counts.

use super::segment::{self, Flow, Layout, Reply};
use super::target::Segment;
use super::verdict::{Failure, Tally};
use super::wire::{BURST_MASK, Received, Subscription, Topic, Wire};
use crate::packet::Mac;
use nix::errno::Errno;
use rustix::net::sockopt::{ip_mtu, ipv6_mtu};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};

/// What each attempt adds to the sequence number. The first has its own, so a reply shows whether that SYN got through.
/// Linux repeats a SYN-ACK only once in 500 ms. A SYN with a slightly higher number makes it reset its half-open
/// connection, so that the attempt after that starts afresh.
const ATTEMPTS: [u32; 7] = [0, 2, 2, 4, 4, 6, 6];
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(60);
/// Added to the wait after the last attempt. A burst that gets no reply takes 600 ms.
const LAST_WAIT: Duration = Duration::from_millis(175);
/// If a probe was answered later than the first value, the others get as much more time, up to the second.
const SLOW_REPLY: (Duration, Duration) = (Duration::from_millis(150), Duration::from_millis(400));
/// A last wait for replies that arrived while this thread was not running.
const FINAL_WAIT: Duration = Duration::from_millis(5);
/// A burst whose timers were this late in total proves no failure.
const MAX_LATENESS: Duration = Duration::from_millis(400);

/// A way to exchange segments with one address.
pub(super) trait Channel {
    fn send(&self, flow: Flow, segment: &[u8]) -> io::Result<()>;
    /// Waits for a reply, or for an ICMP error. Cancel safe.
    async fn receive(&mut self) -> io::Result<Reply>;
    /// Makes the other side forget a handshake that it has answered.
    fn abandon(&self, flow: Flow, sequence: u32);
}

/// A raw socket. Its segments pass the host's routes, rules and conntrack like those of any local client.
pub(super) struct Stack {
    socket: UdpSocket,
    pub source: IpAddr,
}

impl Stack {
    /// Returns `None` if the host's routes reject the destination.
    pub fn open(destination: IpAddr, sequence: u32) -> io::Result<Option<Self>> {
        let address = SocketAddr::new(destination, 0);
        let socket = Socket::new(Domain::for_address(address), Type::RAW.nonblocking(), Some(Protocol::TCP))?;
        let layout = if destination.is_ipv4() { Layout::Ipv4 } else { Layout::Tcp };
        socket.attach_filter(&segment::reply_filter(layout, sequence, BURST_MASK))?;
        match socket.connect(&address.into()) {
            Err(error) if is_rejection(&error) => return Ok(None),
            connected => connected?,
        }
        let socket = UdpSocket::from_std(socket.into())?;
        Ok(Some(Self { source: socket.local_addr()?.ip(), socket }))
    }

    /// Returns the path MTU, as far as the host knows it.
    pub fn mtu(&self) -> io::Result<usize> {
        let mtu = if self.source.is_ipv4() { ip_mtu(&self.socket) } else { ipv6_mtu(&self.socket) };
        Ok(usize::try_from(mtu?).unwrap_or(usize::MAX))
    }
}

impl Channel for Stack {
    fn send(&self, _: Flow, segment: &[u8]) -> io::Result<()> {
        let socket = SockRef::from(&self.socket);
        // The first call may only return an ICMP error about an earlier packet.
        socket.send(segment).or_else(|_| socket.send(segment)).map(drop)
    }

    async fn receive(&mut self) -> io::Result<Reply> {
        let mut buffer = [0; 128];
        loop {
            let length = self.socket.recv(&mut buffer).await?;
            let reply = match self.source {
                IpAddr::V4(_) => segment::parse_ipv4(&buffer[..length]).map(|(_, reply)| reply),
                IpAddr::V6(_) => segment::parse_tcp(&buffer[..length]),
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
    pub fn open(wire: &Rc<Wire>, segment: &Segment, next_hop: Mac, sequence: u32) -> io::Result<Self> {
        let subscription = wire.subscribe(Topic::Replies { address: segment.address, sequence }, segment.interface)?;
        Ok(Self { subscription, own: segment.own, next_hop })
    }
}

impl Channel for Frames {
    fn send(&self, flow: Flow, segment: &[u8]) -> io::Result<()> {
        self.subscription.send(&flow.frame(self.own, self.next_hop, segment))
    }

    async fn receive(&mut self) -> io::Result<Reply> {
        loop {
            if let Received::Reply(reply) = self.subscription.receive().await {
                return Ok(reply);
            }
        }
    }

    fn abandon(&self, flow: Flow, sequence: u32) {
        // Without it, the half-open connection times out.
        let _ = self.send(flow, &flow.reset(sequence));
    }
}

/// Returns whether an error comes from the routes or a firewall, and not from a lack of resources.
fn is_rejection(error: &io::Error) -> bool {
    use Errno::{EACCES, ECONNREFUSED, EHOSTUNREACH, EINVAL, ENETUNREACH, EPERM};
    // A blackhole route gives EINVAL.
    let rejections = [EACCES, ECONNREFUSED, EHOSTUNREACH, EINVAL, ENETUNREACH, EPERM];
    error.raw_os_error().is_some_and(|code| rejections.contains(&Errno::from_raw(code)))
}

/// Sends `count` probes, each from a port of its own.
///
/// # Errors
/// Fails if the probes could not be sent, or not on time. That says nothing about the path.
pub(super) async fn probe(
    channel: impl Channel,
    (source, destination): (IpAddr, SocketAddr),
    sequence: u32,
    count: usize,
) -> io::Result<Tally> {
    let (mut reserved, mut flows) = (Vec::new(), Vec::new());
    for _ in 0..count {
        // A bound socket keeps the port from the host's real connections.
        let socket = Socket::new(Domain::for_address(destination), Type::STREAM, None)?;
        socket.bind(&SocketAddr::new(source, 0).into())?;
        let source = socket.local_addr()?.as_socket().ok_or(io::ErrorKind::AddrNotAvailable)?;
        flows.push(Flow { source, destination });
        reserved.push(socket);
    }
    Burst::new(channel, flows, sequence).run().await
}

struct Burst<C> {
    channel: C,
    sequence: u32,
    /// The probes that have no final reply, each with the way it fails if that remains so.
    pending: Vec<(Flow, Failure)>,
    tally: Tally,
    started: Instant,
    slowest: Duration,
    lateness: Duration,
}

impl<C: Channel> Burst<C> {
    fn new(channel: C, flows: Vec<Flow>, sequence: u32) -> Self {
        let pending = flows.into_iter().map(|flow| (flow, Failure::Timeout)).collect();
        let (slowest, lateness) = (Duration::ZERO, Duration::ZERO);
        Self { channel, sequence, pending, tally: Tally::default(), started: Instant::now(), slowest, lateness }
    }

    async fn run(mut self) -> io::Result<Tally> {
        for step in ATTEMPTS {
            for (flow, failure) in &mut self.pending {
                match self.channel.send(*flow, &flow.syn(self.sequence + step)) {
                    Err(error) if is_rejection(&error) => *failure = Failure::Rejected,
                    // A queue or a filter of the interface has dropped it, as it would a client's.
                    Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => {}
                    sent => sent?,
                }
            }
            self.wait(ATTEMPT_INTERVAL).await;
        }
        self.wait(LAST_WAIT).await;
        if self.slowest > SLOW_REPLY.0 {
            self.wait(self.slowest.min(SLOW_REPLY.1)).await;
        }
        self.wait(FINAL_WAIT).await;
        if !self.pending.is_empty() && self.lateness > MAX_LATENESS {
            return Err(io::Error::other("the agent did not run on time"));
        }
        Ok(self.pending.iter().fold(self.tally, |tally, (_, failure)| tally + Tally::failed(1, *failure)))
    }

    /// Takes replies for `duration` from now, so that a stall does not shorten the time of later attempts.
    async fn wait(&mut self, duration: Duration) {
        let deadline = Instant::now() + duration;
        while !self.pending.is_empty() && Instant::now() < deadline {
            match timeout_at(deadline, self.channel.receive()).await {
                Ok(Ok(reply)) => self.take(reply),
                // The error may be about another connection to this address, so it ends no probe.
                Ok(Err(_)) => self.pending.iter_mut().for_each(|(_, failure)| *failure = Failure::Rejected),
                Err(_) => break,
            }
        }
        self.lateness += Instant::now().saturating_duration_since(deadline);
    }

    fn take(&mut self, reply: Reply) {
        let ports = (reply.local_port, reply.remote_port);
        let index = self.pending.iter().position(|(flow, _)| (flow.source.port(), flow.destination.port()) == ports);
        let Some(index) = index.filter(|_| reply.sequence & BURST_MASK == self.sequence) else { return };
        if reply.is_reset && reply.sequence != self.sequence {
            // It may be the reset of a half-open connection whose SYN-ACKs were lost.
            self.pending[index].1 = Failure::Refused;
            return;
        }
        let (flow, _) = self.pending.swap_remove(index);
        self.slowest = self.started.elapsed();
        if reply.is_reset {
            self.tally = self.tally + Tally::failed(1, Failure::Refused);
        } else {
            self.channel.abandon(flow, reply.sequence);
            self.tally.accepted += 1;
            self.tally.retried += usize::from(reply.sequence != self.sequence);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    const SEQUENCE: u32 = 0x1230;

    /// Answers the nth SYN as the nth letter of `script` says: accept, reset or nothing.
    struct Scripted {
        script: RefCell<std::str::Chars<'static>>,
        round_trip: Duration,
        replies: RefCell<Vec<(Instant, Reply)>>,
    }

    impl Channel for Scripted {
        fn send(&self, flow: Flow, segment: &[u8]) -> io::Result<()> {
            if let Some(action @ ('a' | 'r')) = self.script.borrow_mut().next() {
                let sequence = u32::from_be_bytes(segment[4..8].try_into().unwrap());
                let (local_port, is_reset) = (flow.source.port(), action == 'r');
                let reply = Reply { local_port, remote_port: 80, sequence, is_reset, max_segment_size: None };
                self.replies.borrow_mut().push((Instant::now() + self.round_trip, reply));
            }
            Ok(())
        }

        async fn receive(&mut self) -> io::Result<Reply> {
            let Some((at, _)) = self.replies.get_mut().first() else { return std::future::pending().await };
            tokio::time::sleep_until(*at).await;
            Ok(self.replies.get_mut().remove(0).1)
        }

        fn abandon(&self, _: Flow, _: u32) {}
    }

    async fn run(script: &'static str, round_trip_ms: u64, count: u16) -> io::Result<Tally> {
        let round_trip = Duration::from_millis(round_trip_ms);
        let channel = Scripted { script: script.chars().into(), round_trip, replies: RefCell::default() };
        let flow = |port| Flow { source: ([192, 0, 2, 1], port).into(), destination: ([192, 0, 2, 2], 80).into() };
        Burst::new(channel, (1..=count).map(flow).collect(), SEQUENCE).run().await
    }

    #[tokio::test(start_paused = true)]
    async fn probe_survives_loss_and_delay() {
        for (script, round_trip) in [("......a", 1), (".ra", 1), (".r.ra", 1), ("..a", 400)] {
            let retried = Tally { retried: 1, ..Tally::accepted(1) };
            assert_eq!(run(script, round_trip, 1).await.unwrap(), retried, "{script} {round_trip}");
        }
        assert_eq!(run("ara", 550, 1).await.unwrap(), Tally::accepted(1), "a slow reply is no loss");
        assert_eq!(run("a......a", 400, 2).await.unwrap().accepted, 2, "a slow reply extends the wait");
    }

    #[tokio::test(start_paused = true)]
    async fn refusal_is_final_and_silence_takes_600_ms() {
        let started = Instant::now();
        assert_eq!(run("ra", 1, 1).await.unwrap(), Tally::failed(1, Failure::Refused));
        assert_eq!(run("", 1, 3).await.unwrap(), Tally::failed(3, Failure::Timeout));
        assert!((600..620).contains(&started.elapsed().as_millis()), "{:?}", started.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn silence_during_a_stall_is_no_failure() {
        let (result, ()) = tokio::join!(run("", 1, 1), tokio::time::advance(Duration::from_secs(2)));
        assert!(result.is_err());
    }
}
