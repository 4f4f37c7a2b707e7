//! One connection attempt from the agent to an endpoint. It never completes the handshake.

use crate::services::outlier::detector::{Outcome, Reason};
use fairlead_proto::half_open;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Instant;

/// Sends a SYN and waits for the response. The caller sets the deadline, by dropping the future.
pub(super) async fn connect(endpoint: SocketAddr) -> Outcome {
    let started = Instant::now();
    let Err(error) = half_open::probe(endpoint).await else {
        return Outcome::Accepted(started.elapsed());
    };
    match error.kind() {
        ErrorKind::ConnectionRefused => Outcome::Failed(Reason::Refused),
        ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => Outcome::Failed(Reason::Unreachable),
        _ => Outcome::Inconclusive,
    }
}
