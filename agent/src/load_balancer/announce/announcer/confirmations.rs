//! Follows the stream to a server, and asks on it whether the view is current.

use super::clock::now;
use crate::cluster::server_link::ServerLink;
use futures::future::{BoxFuture, OptionFuture};
use std::time::Duration;
use tokio::sync::watch;

/// Minimum time between two requests to confirm the view. Each costs the servers a linearizable read.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(200);

/// What [`Confirmations::next`] has seen.
#[derive(Clone, Copy)]
pub(super) enum ServerEvent {
    /// The stream has started or ended, or both.
    StreamChanged,
    /// A server has confirmed that the view holds all changes up to `asked_at`.
    Confirmed { asked_at: Duration },
    /// A request has ended without a confirmation.
    Unconfirmed,
}

/// The requests to confirm the view. At most one is in flight.
pub(super) struct Confirmations {
    /// Whether any address waits for a server to confirm the view.
    pub is_needed: bool,
    link: ServerLink,
    connected: watch::Receiver<bool>,
    /// It is kept here, so that cancelling [`Self::next`] does not cancel it.
    in_flight: Option<BoxFuture<'static, ServerEvent>>,
    /// The earliest time of the next request.
    not_before: Duration,
}

impl Confirmations {
    pub fn new(link: ServerLink) -> Self {
        Self { is_needed: false, connected: link.connected(), link, in_flight: None, not_before: Duration::ZERO }
    }

    /// Waits for a change of the stream, or for the end of the request. Cancel safe.
    pub async fn next(&mut self) -> ServerEvent {
        tokio::select! {
            Ok(()) = self.connected.changed() => ServerEvent::StreamChanged,
            Some(outcome) = OptionFuture::from(self.in_flight.as_mut()) => {
                self.in_flight = None;
                outcome
            }
            // The sender is gone, and nothing is in flight.
            else => std::future::pending().await,
        }
    }

    /// Returns whether there is a stream, and [`Self::next`] has reported its last change.
    pub fn has_steady_stream(&self) -> bool {
        let has_stream = *self.connected.borrow();
        let has_stream_changed = self.connected.has_changed().unwrap_or(true);
        has_stream && !has_stream_changed
    }

    /// Returns when to [`Self::ask`], or `None` if that is unnecessary or impossible.
    pub fn due(&self) -> Option<Duration> {
        let may_ask = self.is_needed && self.in_flight.is_none() && *self.connected.borrow();
        may_ask.then_some(self.not_before)
    }

    /// Starts a request, which [`Self::next`] drives.
    pub fn ask(&mut self) {
        let link = self.link.clone();
        let asked_at = now();
        self.not_before = asked_at + CONFIRM_INTERVAL;
        self.in_flight = Some(Box::pin(async move {
            let is_confirmed = link.confirm_view().await;
            if is_confirmed { ServerEvent::Confirmed { asked_at } } else { ServerEvent::Unconfirmed }
        }));
    }
}
