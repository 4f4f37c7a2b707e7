//! Starts a TCP handshake that never completes, in the way of [`fairlead_proto::half_open`], and tells its source port.
//! A connectivity test needs that to find the attempt in conntrack.

use nix::libc;
use socket2::{Domain, SockFilter, Socket, Type};
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::time::Duration;

/// A discarded segment wakes nobody, so the socket is polled: at first after this long, and then ever less often.
const FIRST_POLL: Duration = Duration::from_millis(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(16);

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

/// `SO_MEMINFO` returns an array of counters. The last of these is `SK_MEMINFO_DROPS`.
const SO_MEMINFO: libc::c_int = 55;
const MEMINFO_COUNTERS: usize = 9;

/// Returns a socket for connecting to `to`, which discards the SYN-ACK.
pub(super) fn socket(to: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
    socket.attach_filter(&DISCARD_SYN)?;
    Ok(socket)
}

/// Waits until a connecting [`socket`] has discarded a SYN-ACK, or has failed. The caller sets the deadline.
pub(super) async fn answer(socket: &Socket) -> io::Result<()> {
    let mut interval = FIRST_POLL;
    while discarded_segments(socket)? == 0 {
        if let Some(error) = socket.take_error()? {
            return Err(error);
        }
        tokio::time::sleep(interval).await;
        interval = (interval * 2).min(MAX_POLL_INTERVAL);
    }
    Ok(())
}

#[allow(unsafe_code, reason = "no safe wrapper exists")]
fn discarded_segments(socket: &Socket) -> io::Result<u32> {
    let mut counters = [0_u32; MEMINFO_COUNTERS];
    let mut length = libc::socklen_t::try_from(size_of_val(&counters)).map_err(io::Error::other)?;
    let buffer = counters.as_mut_ptr().cast();
    // SAFETY: The kernel writes at most `length` bytes to `buffer`, which has that size and outlives the call.
    let status = unsafe { libc::getsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, SO_MEMINFO, buffer, &raw mut length) };
    if status != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(counters[MEMINFO_COUNTERS - 1])
}
