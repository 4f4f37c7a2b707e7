//! One connection attempt from the agent to an endpoint. It sends no data.

use crate::outlier::detector::{Outcome, Reason};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Instant;
use tokio::net::TcpStream;

/// Connects and closes the connection. The caller sets the deadline, by dropping the future.
pub(super) async fn connect(endpoint: SocketAddr) -> Outcome {
    let started = Instant::now();
    match TcpStream::connect(endpoint).await {
        Ok(stream) => {
            // A connection to a free local port can get that port as its source, and then reaches itself.
            let has_reached_itself = stream.local_addr().is_ok_and(|local| local == endpoint);
            if has_reached_itself {
                return Outcome::Failed(Reason::Refused);
            }
            Outcome::Accepted(started.elapsed())
        }
        Err(error) => match error.kind() {
            // Only an endpoint that has completed the handshake can reset the connection.
            ErrorKind::ConnectionReset => Outcome::Accepted(started.elapsed()),
            ErrorKind::ConnectionRefused => Outcome::Failed(Reason::Refused),
            ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => Outcome::Failed(Reason::Unreachable),
            _ => Outcome::Inconclusive,
        },
    }
}
