//! Tests whether full-size packets reach an endpoint. A link with a wrong MTU passes every handshake.
//!
//! The probes are SYNs padded with data, which the endpoint discards. They are as large as the segments of a real
//! connection, so a clamped maximum segment size and a path MTU that the host has learned cause no failure.

use super::channel::{Channel, Stack};
use super::handshake;
use super::kind::ProbeKind;
use super::segment::{Flow, Reply};
use super::verdict::{Failure, Fault, Finding, Tally};
use super::wire::Wire;
use crate::packet::{ip, tcp};
use std::cell::Cell;
use std::io;
use std::net::SocketAddr;

/// The data in a small probe. Some firewalls drop every SYN with data, and large ones then prove nothing.
const SMALL_DATA_BYTES: usize = 8;
/// The size of a jumbo frame. Only loopback interfaces take much more.
const MAX_PACKET_BYTES: usize = 9_000;
/// The number of probes of each size. One is enough, because it is repeated while it is unanswered.
const PROBES: usize = 1;

/// Pads each SYN, and notes the maximum segment size in the replies.
struct Padded<'a> {
    stack: Stack,
    /// The size of each segment, with its header.
    segment_bytes: usize,
    /// The last maximum segment size that a reply has named. It is borrowed, because the burst consumes the channel.
    announced: &'a Cell<Option<u16>>,
}

impl Channel for Padded<'_> {
    fn send(&self, flow: Flow, segment: &[u8]) -> io::Result<()> {
        let padded = flow.pad(segment, self.segment_bytes);
        self.stack.send(flow, &padded)
    }

    async fn receive(&mut self) -> io::Result<Reply> {
        let reply = self.stack.receive().await?;
        if reply.max_segment_size.is_some() {
            self.announced.set(reply.max_segment_size);
        }
        Ok(reply)
    }

    fn abandon(&self, flow: Flow, sequence: u32) {
        self.stack.abandon(flow, sequence);
    }
}

/// What a burst of padded probes has shown.
struct Outcome {
    tally: Tally,
    /// The size of a connection's largest segments, with their header. `None` if no reply named its limit.
    full_segment_bytes: Option<usize>,
}

/// Returns whether `endpoint` accepts a SYN that is as large as the route allows. Smaller packets then arrive too.
pub(super) async fn is_accepted(wire: &Wire, endpoint: SocketAddr) -> bool {
    let largest = MAX_PACKET_BYTES - ip::header_bytes(endpoint.ip());
    send(wire, endpoint, largest).await.is_ok_and(|outcome| outcome.tally.accepted > 0)
}

/// Fails if small probes reach `endpoint` before and after full-size ones that vanish.
pub(super) async fn test(wire: &Wire, endpoint: SocketAddr) -> Finding {
    compare_sizes(wire, endpoint).await.unwrap_or_else(|obstacle| Finding::NotTested(obstacle.to_string()))
}

/// Why the sizes could not be compared.
#[derive(Debug, thiserror::Error)]
enum Untestable {
    #[error("an endpoint accepts no SYN with data")]
    SmallProbesFail,
    #[error("this node has no route to an endpoint")]
    NoRoute,
    #[error("the probes cannot be sent: {0}")]
    NotSent(#[from] io::Error),
}

async fn compare_sizes(wire: &Wire, endpoint: SocketAddr) -> Result<Finding, Untestable> {
    let ip_header_bytes = ip::header_bytes(endpoint.ip());
    let measured_bytes = measure(wire, endpoint).await?;
    let segment_bytes = measured_bytes.min(MAX_PACKET_BYTES - ip_header_bytes);

    let full_size = send(wire, endpoint, segment_bytes).await?;
    // A refusal or an ICMP error is an answer too, so only complete silence is suspect.
    if full_size.tally != Tally::failed(PROBES, Failure::Timeout) {
        return Ok(Finding::Passed);
    }
    // The endpoint may have died meanwhile. Or the probes have taught the host a lower path MTU, which real connections
    // use as well.
    if measure(wire, endpoint).await? < segment_bytes {
        return Ok(Finding::Passed);
    }
    Ok(Finding::Failed(Fault::black_hole(endpoint.ip(), ip_header_bytes + segment_bytes)))
}

/// Sends small probes, and returns the size of a connection's largest segments.
async fn measure(wire: &Wire, endpoint: SocketAddr) -> Result<usize, Untestable> {
    let outcome = send(wire, endpoint, tcp::HEADER_BYTES + SMALL_DATA_BYTES).await?;
    outcome.full_segment_bytes.ok_or(Untestable::SmallProbesFail)
}

/// Sends probes whose segments have this size, or the largest that the route allows.
async fn send(wire: &Wire, endpoint: SocketAddr, segment_bytes: usize) -> Result<Outcome, Untestable> {
    // The burst begins with this TCP sequence number. The socket's filter uses it to pass only the burst's replies.
    let sequence = wire.next_sequence(ProbeKind::Real);
    let stack = Stack::open(endpoint.ip(), sequence)?.ok_or(Untestable::NoRoute)?;
    let source = stack.source;
    let allowed_by_route = stack.mtu()?.saturating_sub(ip::header_bytes(endpoint.ip()));

    let announced = Cell::new(None);
    let channel = Padded { stack, segment_bytes: segment_bytes.min(allowed_by_route), announced: &announced };
    let tally = handshake::probe(channel, source, endpoint, sequence, PROBES).await?;

    // A maximum segment size counts only the data.
    let allowed_by_endpoint = announced.get().map(|size| tcp::HEADER_BYTES + usize::from(size));
    let full_segment_bytes = allowed_by_endpoint.map(|bytes| bytes.min(allowed_by_route));
    Ok(Outcome { tally, full_segment_bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn probes_that_cannot_leave_are_not_blamed_on_the_endpoint() {
        // Without a scope, the kernel cannot choose an interface for a link-local address, so nothing is sent.
        let Finding::NotTested(reason) = test(&Wire::new(), "[fe80::1]:80".parse().unwrap()).await else {
            panic!("nothing was tested");
        };
        assert!(reason.contains("cannot be sent") || reason.contains("no route"), "{reason}");
    }
}
