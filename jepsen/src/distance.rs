//! Sustained latency between the servers. Not every kernel has netem, so a relay in the harness delays the frames.
//!
//! The servers' ports on the bridge are isolated from each other. The relay reads the frames between servers from those
//! ports and sends each one out of its destination's port half a round trip later. Clients and agents are not delayed,
//! and packet filters on the hosts work as they do without the relay.

use crate::cluster::PEER_PORT;
use crate::hosts::{Host, Hosts};
use anyhow::{Context as _, ensure};
use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, SockFlag, SockProtocol, SockType, bind, recv, sendto, setsockopt, socket,
    sockopt,
};
use nix::sys::time::TimeVal;
use std::io::ErrorKind;
use std::net::TcpStream;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

/// Maximum number of frames in flight from one server. Further frames are dropped, as by a router with a full queue.
const MAX_QUEUED_FRAMES: usize = 16_384;
/// The socket also receives the clients' traffic, which must not crowd out the servers' frames.
const RECEIVE_BUFFER_BYTES: usize = 16 << 20;
const ETHERNET_HEADER_BYTES: usize = 14;
const ETHER_TYPE_IPV4: [u8; 2] = [8, 0];
const TCP: u8 = 6;
const UDP: u8 = 17;

/// The running relay. Dropping it ends its threads.
pub(crate) struct Relay {
    stopped: Arc<AtomicBool>,
}

/// A server's port on the bridge.
#[derive(Clone, Copy)]
struct Port {
    host: Host,
    link: LinkAddr,
}

/// A frame in flight.
struct Frame {
    due: Instant,
    destination: LinkAddr,
    bytes: Vec<u8>,
}

impl Relay {
    /// Puts `round_trip` between each pair of servers, and verifies it. Call this before starting any server.
    pub(crate) fn start(hosts: &Hosts, servers: u8, round_trip: Duration) -> anyhow::Result<Self> {
        let servers: Vec<Host> = (1..=servers).map(Host::Server).collect();
        for host in &servers {
            hosts.exec_on_switch(&format!("bridge link set dev {} isolated on", host.name()))?;
            // A packet socket cannot send a frame that is larger than the MTU.
            hosts.exec(*host, "ip link set eth0 gso_max_segs 1")?;
            for other in servers.iter().filter(|other| *other != host) {
                let neighbour = format!("{} lladdr {}", other.address(), other.mac_text());
                hosts.exec(*host, &format!("ip neigh replace {neighbour} dev eth0 nud permanent"))?;
            }
        }
        let relay = Self { stopped: Arc::default() };
        on_new_thread(|| {
            hosts.enter_switch()?;
            let ports = servers.iter().map(|host| find_port(*host)).collect::<anyhow::Result<Vec<_>>>()?;
            ports.iter().try_for_each(|port| relay.spawn_threads(*port, ports.clone(), round_trip / 2))
        })?;
        let measured = on_new_thread(|| measure_round_trip(hosts))?;
        ensure!(measured >= round_trip, "the round trip between servers is {measured:?} instead of {round_trip:?}");
        Ok(relay)
    }

    fn spawn_threads(&self, source: Port, ports: Vec<Port>, delay: Duration) -> anyhow::Result<()> {
        let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::EthAll)?;
        setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES)?;
        setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::new(0, 100_000))?;
        bind(socket.as_raw_fd(), &source.link)?;
        let (output, stopped) = (socket.try_clone()?, self.stopped.clone());
        let (sender, receiver) = sync_channel(MAX_QUEUED_FRAMES);
        std::thread::spawn(move || {
            while !stopped.load(Ordering::Acquire) {
                queue_next_frame(&socket, source, &ports, delay, &sender);
            }
        });
        std::thread::spawn(move || deliver(&output, receiver));
        Ok(())
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Release);
    }
}

/// Runs `task` on a thread of its own, so that it can enter another namespace.
fn on_new_thread<T: Send>(task: impl FnOnce() -> anyhow::Result<T> + Send) -> anyhow::Result<T> {
    std::thread::scope(|scope| scope.spawn(task).join()).map_err(|_| anyhow::anyhow!("the thread panicked"))?
}

fn find_port(host: Host) -> anyhow::Result<Port> {
    let interfaces = nix::ifaddrs::getifaddrs()?.filter(|interface| interface.interface_name == host.name());
    let mut links = interfaces.filter_map(|interface| interface.address?.as_link_addr().copied());
    Ok(Port { host, link: links.next().with_context(|| format!("the switch has no port {}", host.name()))? })
}

/// Returns how long it takes until `n2`, where nothing listens yet, refuses a connection from `n1`.
fn measure_round_trip(hosts: &Hosts) -> anyhow::Result<Duration> {
    hosts.enter(Host::Server(1))?;
    let started = Instant::now();
    let result = TcpStream::connect_timeout(&(Host::Server(2).address(), PEER_PORT).into(), Duration::from_secs(10));
    let is_refused = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
    ensure!(is_refused, "the relay does not connect the servers: {result:?}");
    Ok(started.elapsed())
}

/// Reads one frame, and queues it if it goes from `source` to another server.
fn queue_next_frame(socket: &OwnedFd, source: Port, ports: &[Port], delay: Duration, queue: &SyncSender<Frame>) {
    let mut buffer = [0; 2_048];
    let Ok(length) = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty()) else { return };
    let Some(frame) = buffer.get_mut(..length) else { return };
    let goes_to =
        |port: &&Port| frame.strip_prefix(&port.host.mac()).is_some_and(|rest| rest.starts_with(&source.host.mac()));
    if let Some(destination) = ports.iter().find(goes_to) {
        fill_checksum(frame);
        let _ =
            queue.try_send(Frame { due: Instant::now() + delay, destination: destination.link, bytes: frame.to_vec() });
    }
}

/// Sends each frame when it is due. All frames have the same delay, so they are due in order.
fn deliver(socket: &OwnedFd, queue: Receiver<Frame>) {
    for frame in queue {
        std::thread::sleep(frame.due.saturating_duration_since(Instant::now()));
        let _ = sendto(socket.as_raw_fd(), &frame.bytes, &frame.destination, MsgFlags::empty());
    }
}

/// Computes the TCP or UDP checksum of an IPv4 frame (RFC 1071). A veth device leaves that to hardware, and the
/// receiver accepts the unfinished checksum only in the original packet. Returns `None` for any other frame.
fn fill_checksum(frame: &mut [u8]) -> Option<()> {
    let (ethernet, packet) = frame.split_at_mut_checked(ETHERNET_HEADER_BYTES)?;
    let header_bytes = usize::from(packet.first().filter(|_| ethernet.ends_with(&ETHER_TYPE_IPV4))? & 0xf) * 4;
    let (header, segment) = packet.split_at_mut_checked(header_bytes)?;
    let protocol = *header.get(9)?;
    let field = match protocol {
        TCP => 16..18,
        UDP => 6..8,
        _ => return None,
    };
    let pseudo_header = sum_words(header.get(12..20)?) + u64::from(protocol) + segment.len() as u64;
    segment.get_mut(field.clone())?.fill(0);
    // The remainder is the sum with end-around carry. The result is never 0, which in UDP means "no checksum".
    let checksum = u16::try_from(0xffff - (pseudo_header + sum_words(segment)) % 0xffff).ok()?;
    segment.get_mut(field)?.copy_from_slice(&checksum.to_be_bytes());
    Some(())
}

/// Adds big-endian 16-bit words. An odd last byte is padded with zero.
fn sum_words(bytes: &[u8]) -> u64 {
    bytes.iter().zip([8, 0].into_iter().cycle()).map(|(byte, shift)| u64::from(*byte) << shift).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    /// A UDP datagram with the payload "abc" from 10.77.0.11:1 to 10.77.0.12:2, with an unfinished checksum.
    fn datagram() -> Vec<u8> {
        let header = [0x45, 0, 0, 31, 0, 0, 0, 0, 64, UDP, 0, 0, 10, 77, 0, 11, 10, 77, 0, 12];
        let fields: [&[u8]; 5] = [&[0; 12], &ETHER_TYPE_IPV4, &header, &[0, 1, 0, 2, 0, 11, 0x14, 0xcd], b"abc"];
        fields.concat()
    }

    #[test]
    fn checksum_covers_pseudo_header_and_odd_payload() {
        let mut frame = datagram();
        assert_eq!(fill_checksum(&mut frame), Some(()));
        // 0x14cd for the pseudo header, 0x000e for the UDP header and 0xc462 for the payload add up to 0xd93d.
        assert_eq!(frame[40..42], (!0xd93d_u16).to_be_bytes());
    }

    #[test]
    fn truncated_or_altered_frames_change_only_in_the_checksum() {
        let mut random = Random::new(1);
        for _ in 0..10_000 {
            let mut frame = datagram();
            let index = random.index(frame.len());
            frame[index] = random.next_u64() as u8;
            frame.truncate(random.index(frame.len() + 1));
            let before = frame.clone();
            let limit = if fill_checksum(&mut frame).is_some() { 2 } else { 0 };
            assert!(before.iter().zip(&frame).filter(|(old, new)| old != new).count() <= limit, "{before:?}");
        }
    }
}
