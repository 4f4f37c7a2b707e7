//! Clients and pod-side responders for TCP, UDP and SCTP.
//!
//! Test hosts may lack SCTP sockets, so SCTP uses raw packets: the request is an INIT, and the response is the state
//! cookie of an INIT ACK (RFC 9260, section 3.3).

use super::net::{Net, RESPONSE_TIMEOUT};
use crate::common::uninterrupted;
use fairlead_agent::plan::service::Protocol;
use socket2::{Domain, SockAddr, Socket, Type};
use std::collections::BTreeMap;
use std::io::{ErrorKind, Read as _};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

/// Returns the port on which pods respond to `protocol`.
pub fn pod_port(protocol: Protocol) -> u16 {
    match protocol {
        Protocol::Tcp => 8080,
        Protocol::Udp => 8054,
        Protocol::Sctp => 8009,
    }
}

/// Starts UDP and SCTP responders in both pods. Like the TCP server, they respond with the pod's name and the peer's
/// address.
pub fn start_responders(net: &Net) {
    for pod in ["pod1", "pod2"] {
        let udp = net.inside(pod, || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, pod_port(Protocol::Udp))).unwrap());
        std::thread::spawn(move || {
            let mut buffer = [0; 64];
            while let Ok((_, peer)) = udp.recv_from(&mut buffer) {
                let _ = udp.send_to(format!("{pod} {}", peer.ip().to_canonical()).as_bytes(), peer);
            }
        });
        for domain in [Domain::IPV4, Domain::IPV6] {
            let raw = net.inside(pod, || sctp_socket(domain));
            std::thread::spawn(move || respond_to_inits(raw, pod));
        }
    }
}

/// Sends `count` requests from the namespace `from` and counts each distinct result: a pod's response, "refused" or
/// "silence".
pub fn send_requests(
    net: &Net,
    timeout: Duration,
    from: &str,
    protocol: Protocol,
    destination: &str,
    count: usize,
) -> BTreeMap<String, usize> {
    let request: fn(SocketAddr, Duration) -> std::io::Result<String> = match protocol {
        Protocol::Tcp => return net.count_responses_within(timeout, from, destination, count),
        Protocol::Udp => request_udp,
        Protocol::Sctp => request_sctp,
    };
    let destination: SocketAddr = destination.parse().unwrap();
    net.inside(from, || {
        let mut responses = BTreeMap::new();
        for _ in 0..count {
            let response = match request(destination, timeout) {
                Ok(response) => response,
                Err(error) => match error.kind() {
                    // The packet filter rejects a locally generated packet with `EPERM`.
                    ErrorKind::ConnectionRefused | ErrorKind::PermissionDenied => "refused".to_owned(),
                    ErrorKind::WouldBlock | ErrorKind::TimedOut => "silence".to_owned(),
                    _ => error.to_string(),
                },
            };
            *responses.entry(response).or_default() += 1;
        }
        responses
    })
}

fn request_udp(destination: SocketAddr, timeout: Duration) -> std::io::Result<String> {
    let bind_address = if destination.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(bind_address)?;
    socket.connect(destination)?;
    socket.set_read_timeout(Some(timeout))?;
    ignore_permission_denied(socket.send(b"?"))?;
    let mut buffer = [0; 128];
    let length = uninterrupted(|| socket.recv(&mut buffer))?;
    Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

fn request_sctp(destination: SocketAddr, timeout: Duration) -> std::io::Result<String> {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(20_000);
    let source_port = NEXT_PORT.fetch_add(1, Ordering::Relaxed);
    let mut socket = sctp_socket(if destination.is_ipv4() { Domain::IPV4 } else { Domain::IPV6 });
    // A connected socket receives ICMP errors and filters out packets from other peers.
    socket.connect(&SockAddr::from(SocketAddr::new(destination.ip(), 0)))?;
    ignore_permission_denied(socket.send(&sctp_packet(source_port, destination.port(), 0, &init_chunk(1, &[]))))?;
    let deadline = Instant::now() + timeout;
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(ErrorKind::TimedOut.into());
        }
        socket.set_read_timeout(Some(remaining))?;
        let mut buffer = [0; 256];
        let length = uninterrupted(|| socket.read(&mut buffer))?;
        let sctp = without_ip_header(&buffer[..length], destination.ip());
        let is_init_ack = sctp.len() > 36 && sctp[2..4] == source_port.to_be_bytes() && sctp[12] == 2;
        if is_init_ack {
            let end = 32 + usize::from(u16::from_be_bytes([sctp[34], sctp[35]]));
            return Ok(String::from_utf8_lossy(&sctp[36..end]).into_owned());
        }
    }
}

/// Ignores the `EPERM` that a send returns when the local packet filter rejects or drops the packet. The following
/// receive distinguishes the two cases.
fn ignore_permission_denied(result: std::io::Result<usize>) -> std::io::Result<()> {
    match result {
        Err(error) if error.kind() != ErrorKind::PermissionDenied => Err(error),
        _ => Ok(()),
    }
}

fn sctp_socket(domain: Domain) -> Socket {
    let socket = Socket::new(domain, Type::RAW, Some(socket2::Protocol::from(132))).expect("raw sockets require root");
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    socket
}

/// Responds to every INIT for the pod's SCTP port until the test ends.
fn respond_to_inits(socket: Socket, pod: &str) {
    let _ = socket.set_read_timeout(None);
    // Converted only for `recv_from`, which returns the sender without requiring an uninitialized buffer.
    let socket = UdpSocket::from(socket);
    let mut buffer = [0; 256];
    while let Ok((length, peer)) = socket.recv_from(&mut buffer) {
        let sctp = without_ip_header(&buffer[..length], peer.ip());
        if sctp.len() < 32 || sctp[2..4] != pod_port(Protocol::Sctp).to_be_bytes() || sctp[12] != 1 {
            continue;
        }
        let peer_port = u16::from_be_bytes([sctp[0], sctp[1]]);
        let tag = u32::from_be_bytes([sctp[16], sctp[17], sctp[18], sctp[19]]);
        let text = format!("{pod} {}", peer.ip().to_canonical());
        let packet = sctp_packet(pod_port(Protocol::Sctp), peer_port, tag, &init_chunk(2, text.as_bytes()));
        let _ = socket.send_to(&packet, SocketAddr::new(peer.ip(), 0));
    }
}

/// Strips the IP header, which raw IPv4 sockets include and raw IPv6 sockets do not.
fn without_ip_header(bytes: &[u8], peer: IpAddr) -> &[u8] {
    match peer {
        IpAddr::V4(_) => bytes.get(usize::from(bytes[0] & 0x0f) * 4..).unwrap_or_default(),
        IpAddr::V6(_) => bytes,
    }
}

/// Builds an INIT (`kind` 1) or INIT ACK (`kind` 2) chunk, with a state cookie unless `cookie` is empty.
pub fn init_chunk(kind: u8, cookie: &[u8]) -> Vec<u8> {
    let mut chunk = vec![kind, 0, 0, 20];
    chunk.extend(0x0f1e_2d3c_u32.to_be_bytes());
    chunk.extend(65_536_u32.to_be_bytes());
    chunk.extend([0, 1, 0, 1]);
    chunk.extend(1_u32.to_be_bytes());
    if !cookie.is_empty() {
        chunk.extend(7_u16.to_be_bytes());
        chunk.extend(u16::try_from(cookie.len() + 4).unwrap().to_be_bytes());
        chunk.extend(cookie);
        let length = u16::try_from(chunk.len()).unwrap().to_be_bytes();
        chunk[2..4].copy_from_slice(&length);
        chunk.resize(chunk.len().next_multiple_of(4), 0);
    }
    chunk
}

/// Builds an SCTP packet from its ports, verification tag and one chunk.
pub fn sctp_packet(source_port: u16, destination_port: u16, tag: u32, chunk: &[u8]) -> Vec<u8> {
    let mut packet = [source_port.to_be_bytes(), destination_port.to_be_bytes()].concat();
    packet.extend(tag.to_be_bytes());
    packet.extend([0; 4]);
    packet.extend(chunk);
    let checksum = crc32c(&packet).to_le_bytes();
    packet[8..12].copy_from_slice(&checksum);
    packet
}

/// Computes the CRC32c checksum (RFC 9260, appendix A). conntrack ignores packets with an invalid checksum.
fn crc32c(bytes: &[u8]) -> u32 {
    let step = |crc: u32, _| if crc & 1 == 1 { (crc >> 1) ^ 0x82f6_3b78 } else { crc >> 1 };
    !bytes.iter().fold(u32::MAX, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), step))
}

#[test]
fn crc32c_matches_check_value() {
    assert_eq!(crc32c(b"123456789"), 0xe306_9283);
}
