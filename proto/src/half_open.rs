//! Asks whether a TCP port accepts connections, without ever completing one.
//!
//! Applications log connections that end before they say anything, and MySQL bans a host after 100 of them. This probe
//! is an ordinary connection attempt, whose socket has a filter that discards the SYN-ACK. The kernel therefore never
//! sends the last ACK, however late this process runs and whatever is lost. It counts the discarded segment, and that
//! count is the answer. The probe needs no privilege.
//!
//! The peer repeats its SYN-ACK after a second. The socket is closed by then, so this host resets the handshake.

use socket2::{Domain, SockFilter, Socket, Type};
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::TcpStream;

/// A discarded segment wakes nobody, so the count is polled: at first after this long, and then ever less often.
const FIRST_POLL: Duration = Duration::from_millis(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(16);

/// The TTL or hop limit with which Fairlead sends its probes, so that nodes do not count them as clients' connections.
/// Operating systems start at 64, 128 or 255, and no path is long enough to bring those near this value.
pub const PROBE_HOP_LIMIT: u8 = crate::internal::probes::HOP_LIMIT;

/// The position of the flags in a TCP header, at which a TCP socket's filter begins to read.
const FLAGS_OFFSET: u32 = 13;
const SYN_FLAG: u32 = 0x02;

// The instructions of classic BPF that the filter uses.
const LOAD_BYTE: u16 = 0x30;
const JUMP_IF_ANY_SET: u16 = 0x45;
const RETURN: u16 = 0x06;

/// Discards segments with the SYN flag. A filter returns the number of bytes to keep.
const DISCARD_SYN: [SockFilter; 4] = [
    SockFilter::new(LOAD_BYTE, 0, 0, FLAGS_OFFSET),
    SockFilter::new(JUMP_IF_ANY_SET, 0, 1, SYN_FLAG),
    SockFilter::new(RETURN, 0, 0, 0),
    SockFilter::new(RETURN, 0, 0, u32::MAX),
];

/// `SO_MEMINFO` of Linux 4.12, which returns an array of counters. The last of these is `SK_MEMINFO_DROPS`.
const SO_MEMINFO: libc::c_int = 55;
const MEMINFO_COUNTERS: usize = 9;

/// Sends a SYN to `endpoint`, and waits until that is answered with a SYN-ACK.
///
/// The kernel repeats the SYN as it does for any connection, at first after a second. The caller sets the deadline, by
/// dropping the future. The first poll sends the SYN.
///
/// # Errors
/// Those of an ordinary connection attempt, such as [`io::ErrorKind::ConnectionRefused`].
pub async fn probe(endpoint: SocketAddr) -> io::Result<()> {
    Handshake::start(endpoint)?.answer().await
}

/// Makes `socket` send its packets to `peer` with the [`PROBE_HOP_LIMIT`].
///
/// # Errors
/// The socket is not of the peer's family.
pub fn mark_as_probe(socket: &Socket, peer: SocketAddr) -> io::Result<()> {
    match peer {
        SocketAddr::V4(_) => socket.set_ttl_v4(PROBE_HOP_LIMIT.into()),
        SocketAddr::V6(_) => socket.set_unicast_hops_v6(PROBE_HOP_LIMIT.into()),
    }
}

/// A [`probe`] in two steps, for a caller that needs its source address.
#[derive(Debug)]
pub struct Handshake {
    stream: TcpStream,
    source: SocketAddr,
    endpoint: SocketAddr,
}

impl Handshake {
    /// Sends a SYN to `endpoint`. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// The socket cannot be opened, or there is no route to `endpoint`.
    pub fn start(endpoint: SocketAddr) -> io::Result<Self> {
        let socket = Socket::new(Domain::for_address(endpoint), Type::STREAM.nonblocking(), None)?;
        socket.attach_filter(&DISCARD_SYN)?;
        mark_as_probe(&socket, endpoint)?;
        match socket.connect(&endpoint.into()) {
            Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => return Err(error),
            Ok(()) | Err(_) => {}
        }
        let stream = TcpStream::from_std(socket.into())?;
        let source = stream.local_addr()?;
        Ok(Self { stream, source, endpoint })
    }

    /// Returns the address and port from which the SYN was sent.
    #[must_use]
    pub fn source(&self) -> SocketAddr {
        self.source
    }

    /// Waits until the SYN is answered with a SYN-ACK. The caller sets the deadline.
    ///
    /// # Errors
    /// Those of an ordinary connection attempt, such as [`io::ErrorKind::ConnectionRefused`].
    pub async fn answer(self) -> io::Result<()> {
        // An attempt at a free local port can get that port as its source, and then receives its own SYN.
        if self.source == self.endpoint {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let mut interval = FIRST_POLL;
        loop {
            if discarded_segments(&self.stream)? > 0 {
                return Ok(());
            }
            if let Some(error) = self.stream.take_error()? {
                return Err(error);
            }
            // The socket never connects, so only an error ends this wait early. The next turn reads it.
            let _ = tokio::time::timeout(interval, self.stream.ready(Interest::ERROR)).await;
            interval = (interval * 2).min(MAX_POLL_INTERVAL);
        }
    }
}

#[allow(unsafe_code, reason = "no safe wrapper exists")]
fn discarded_segments(stream: &TcpStream) -> io::Result<u32> {
    let mut counters = [0_u32; MEMINFO_COUNTERS];
    let mut length = libc::socklen_t::try_from(size_of_val(&counters)).map_err(io::Error::other)?;
    let buffer = counters.as_mut_ptr().cast();
    // SAFETY: The kernel writes at most `length` bytes to `buffer`, which has that size and outlives the call.
    let status = unsafe { libc::getsockopt(stream.as_raw_fd(), libc::SOL_SOCKET, SO_MEMINFO, buffer, &raw mut length) };
    if status != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(counters[MEMINFO_COUNTERS - 1])
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpSocket;

    #[tokio::test]
    async fn listener_answers_but_never_gets_a_connection() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        for _ in 0..20 {
            probe(listener.local_addr().unwrap()).await.unwrap();
        }
        // This outlasts a delayed ACK, and the first repetition of the SYN-ACK.
        tokio::time::sleep(Duration::from_millis(1_300)).await;
        assert_eq!(listener.accept().unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }

    #[tokio::test]
    async fn closed_port_refuses() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let error = probe(socket.local_addr().unwrap()).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn full_accept_queue_gives_no_answer() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(0).unwrap();
        let address = listener.local_addr().unwrap();
        let _waiting = TcpStream::connect(address).await.unwrap();
        assert!(tokio::time::timeout(Duration::from_millis(200), probe(address)).await.is_err());
    }
}
