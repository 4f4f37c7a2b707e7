//! Tells the parts of the agent that have connections of their own which server the sync stream reaches.
//!
//! After an outage, each connection and each retry loop is somewhere in its own backoff. The sync stream notices first
//! that the network works, and the others need not wait any longer.

use tokio::sync::watch;
use tokio::time::Instant;

/// What the sync stream knows about the way to the servers.
#[derive(Default)]
pub(crate) struct ServerContact {
    /// The server that last accepted a stream.
    server: watch::Sender<String>,
    /// When that server's latest message arrived.
    heard_at: watch::Sender<Option<Instant>>,
}

impl ServerContact {
    /// Records that `server` has accepted a new stream.
    pub fn record_connection(&self, server: &str) {
        self.server.send_replace(server.to_owned());
    }

    /// Records that a message has arrived on the current stream.
    pub fn record_message(&self) {
        self.heard_at.send_replace(Some(Instant::now()));
    }

    /// Returns a receiver that gets the server of each new stream.
    pub fn subscribe_connections(&self) -> watch::Receiver<String> {
        self.server.subscribe()
    }

    /// Returns a server once it has been heard from later than `time`. Cancel safe.
    pub async fn heard_after(&self, time: Instant) -> String {
        // This cannot fail, because `self` holds the sender.
        drop(self.heard_at.subscribe().wait_for(|heard_at| *heard_at > Some(time)).await);
        self.server.borrow().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn only_a_later_message_names_a_server() {
        let contact = ServerContact::default();
        contact.record_connection("first:7400");
        contact.record_message();
        let mut heard = Box::pin(contact.heard_after(Instant::now()));
        assert_eq!(heard.as_mut().now_or_never(), None);

        tokio::time::sleep(Duration::from_secs(1)).await;
        contact.record_connection("second:7400");
        contact.record_message();
        assert_eq!(heard.await, "second:7400");
    }
}
