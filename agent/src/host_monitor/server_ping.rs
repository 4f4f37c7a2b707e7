//! Pings the host of the agent's server. Few agents watch that host in the ring, but all of its clients must leave it
//! quickly, or they would miss the removal of its endpoints.

use super::icmp::EchoSockets;
use super::ring::Echo;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between echo requests, which is also the time for a reply.
const INTERVAL: Duration = Duration::from_millis(400);

/// The echo requests to one server.
pub(crate) struct ServerPing {
    sockets: EchoSockets,
    address: IpAddr,
    next: Instant,
    /// Whether the request before the last one was answered.
    was_answered: bool,
}

impl ServerPing {
    pub(crate) fn new(address: IpAddr) -> Self {
        Self { sockets: EchoSockets::new(), address, next: Instant::now(), was_answered: false }
    }

    /// Waits until a request goes unanswered after one that was answered. That may be mere packet loss. Cancel safe.
    pub(crate) async fn missed_reply(&mut self) {
        loop {
            tokio::time::sleep_until(self.next).await;
            self.next = Instant::now() + INTERVAL;
            let is_answered = self.sockets.receive().iter().any(|reply| reply.address == self.address);
            // A request that cannot be sent counts as unanswered.
            let _ = self.sockets.send(Echo { address: self.address, sequence: 0 });
            if std::mem::replace(&mut self.was_answered, is_answered) && !is_answered {
                return;
            }
        }
    }
}
