//! Pings the host of the agent's server. Few agents watch that host in the ring, but all of its clients must leave it
//! quickly, or they would miss the removal of its endpoints.

use super::ring::Echo;
use crate::echo::EchoSockets;
use crate::timer::{Timer, next_beat};
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Interval between echo requests, which is also the time for a reply.
const INTERVAL: Duration = Duration::from_millis(400);

/// The echo requests to one server.
pub(crate) struct ServerPing {
    sockets: EchoSockets,
    address: IpAddr,
    timer: Timer,
    next_request_at: Instant,
    /// Whether the request before the last one was answered.
    was_answered: bool,
}

impl ServerPing {
    pub(crate) fn new(address: IpAddr) -> Self {
        Self {
            sockets: EchoSockets::new(),
            address,
            timer: Timer::new(),
            next_request_at: Instant::now(),
            was_answered: false,
        }
    }

    /// Waits until a request goes unanswered after one that was answered. That may be mere packet loss. Cancel safe.
    pub(crate) async fn missed_reply(&mut self) {
        loop {
            self.timer.sleep_until(self.next_request_at).await;
            let interval = crate::overload::stretch(INTERVAL);
            self.next_request_at = next_beat(Instant::now() + interval / 2, interval);

            // Any reply is a sign of life, so the requests need no sequence numbers.
            let replies = self.sockets.receive();
            let is_answered = replies.iter().any(|reply| reply.address == self.address);
            // A request that cannot be sent counts as unanswered.
            let _ = self.sockets.send(Echo { address: self.address, sequence: 0 });

            // A host that never answers may have a firewall, so only the change means something.
            let has_fallen_silent = self.was_answered && !is_answered;
            self.was_answered = is_answered;
            if has_fallen_silent {
                return;
            }
        }
    }
}
