//! Tests whether full-size packets reach an endpoint. A link with a wrong MTU passes every handshake.
//!
//! The probes are SYNs padded with data, which the endpoint discards. They are as large as the segments of a real
//! connection, so a clamped maximum segment size and a path MTU that the host has learned cause no failure.

use super::handshake::{self, Channel, Stack};
use super::segment::{Flow, Reply};
use super::verdict::{Failure, Fault, Finding, Tally};
use super::wire::Wire;
use std::cell::Cell;
use std::io;
use std::net::SocketAddr;

/// The data in a small probe. Some firewalls drop every SYN with data, and large ones then prove nothing.
const SMALL_DATA_BYTES: usize = 8;
/// The size of a jumbo frame. Only loopback interfaces take much more.
const MAX_PACKET_BYTES: usize = 9_000;
const TCP_HEADER_BYTES: usize = 20;
const PROBES: usize = 2;

/// Pads each SYN, and notes the maximum segment size in the replies.
struct Padded<'a> {
    stack: Stack,
    /// The size of each segment, with its header.
    segment_bytes: usize,
    announced: &'a Cell<Option<u16>>,
}

impl Channel for Padded<'_> {
    fn send(&self, flow: Flow, segment: &[u8]) -> io::Result<()> {
        self.stack.send(flow, &flow.pad(segment, self.segment_bytes))
    }

    async fn receive(&mut self) -> io::Result<Reply> {
        let reply = self.stack.receive().await?;
        self.announced.set(reply.max_segment_size.or(self.announced.get()));
        Ok(reply)
    }

    fn abandon(&self, flow: Flow, sequence: u32) {
        self.stack.abandon(flow, sequence);
    }
}

/// Fails if small probes reach `endpoint` before and after full-size ones that vanish.
pub(super) async fn test(wire: &Wire, endpoint: SocketAddr) -> Finding {
    let unanswered = || Finding::NotTested("an endpoint accepts no SYN with data".to_owned());
    try_sizes(wire, endpoint).await.unwrap_or_else(unanswered)
}

async fn try_sizes(wire: &Wire, endpoint: SocketAddr) -> Option<Finding> {
    let ip_header = if endpoint.is_ipv4() { 20 } else { 40 };
    let send = async |segment_bytes: usize| {
        let (sequence, announced) = (wire.next_sequence(), Cell::new(None));
        let stack = Stack::open(endpoint.ip(), sequence).ok()??;
        let (source, mtu) = (stack.source, stack.mtu().ok()?);
        let channel = Padded { stack, segment_bytes, announced: &announced };
        let tally = handshake::probe(channel, (source, endpoint), sequence, PROBES).await.ok()?;
        Some((tally, announced.get().map(|size| full_segment_bytes(mtu.saturating_sub(ip_header), size))))
    };
    let measure = async || send(TCP_HEADER_BYTES + SMALL_DATA_BYTES).await?.1;
    let segment_bytes = measure().await?.min(MAX_PACKET_BYTES - ip_header);
    let is_lost = send(segment_bytes).await?.0 == Tally::failed(PROBES, Failure::Timeout);
    Some(match is_lost && measure().await? >= segment_bytes {
        true => Finding::Failed(Fault::black_hole(endpoint.ip(), ip_header + segment_bytes)),
        false => Finding::Passed,
    })
}

/// Returns the size of a connection's largest segments, with their header, if an IP packet has room for `room` bytes.
fn full_segment_bytes(room: usize, max_segment_size: u16) -> usize {
    room.min(TCP_HEADER_BYTES + usize::from(max_segment_size))
}
