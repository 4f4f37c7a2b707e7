//! One connection attempt from the agent to an endpoint. It sends no data.

use crate::outlier::detector::{Outcome, Reason};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Instant;
use tokio::net::TcpStream;

/// Connects and closes the connection. The caller sets the deadline, by dropping the future.
pub(super) async fn connect(endpoint: SocketAddr) -> Outcome {
    let started = Instant::now();
    match TcpStream::connect(endpoint).await.map_err(|error| error.kind()) {
        // A connection to a free local port can get that port as its source, and then reaches itself.
        Ok(stream) if stream.local_addr().is_ok_and(|local| local == endpoint) => Outcome::Failed(Reason::Refused),
        // Only an endpoint that has completed the handshake can reset the connection.
        Ok(_) | Err(ErrorKind::ConnectionReset) => Outcome::Accepted(started.elapsed()),
        Err(ErrorKind::ConnectionRefused) => Outcome::Failed(Reason::Refused),
        Err(ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable) => Outcome::Failed(Reason::Unreachable),
        Err(_) => Outcome::Inconclusive,
    }
}
