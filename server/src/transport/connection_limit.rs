//! Limits the number of connections to a port.
//!
//! At the limit, the oldest connection with no request in flight is evicted to admit a new one, so idle clients cannot
//! lock others out.

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use fairlead_proto::lock::MutexExt as _;
use http_body_util::BodyExt as _;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// How often to look for an idle connection to evict while all connections are busy.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The number of in-flight requests on one connection.
pub type InFlightCount = Arc<AtomicUsize>;

/// Counts one request as in flight until dropped.
pub(crate) struct InFlightGuard(InFlightCount);

impl InFlightGuard {
    pub(crate) fn new(requests: InFlightCount) -> Self {
        requests.fetch_add(1, Ordering::Relaxed);
        Self(requests)
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The connection limit of one port.
pub struct ConnectionLimit {
    limit: usize,
    connections: Mutex<OpenConnections>,
    released: Notify,
}

/// The open connections by ID. IDs increase, so the oldest connection comes first.
#[derive(Default)]
struct OpenConnections {
    next_id: u64,
    by_id: BTreeMap<u64, (InFlightCount, CancellationToken)>,
}

/// One connection's slot in a [`ConnectionLimit`], released on drop.
pub struct ConnectionSlot {
    limit: Arc<ConnectionLimit>,
    id: u64,
    /// The number of in-flight requests on this connection.
    pub requests: InFlightCount,
    /// Cancelled when this connection is evicted to admit a new one.
    pub wanted: CancellationToken,
}

impl ConnectionLimit {
    /// Creates a limit of `limit` connections.
    #[must_use]
    pub fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, connections: Mutex::default(), released: Notify::new() })
    }

    /// Waits for a free slot, evicting the oldest idle connection if the limit is reached.
    pub async fn acquire(self: &Arc<Self>) -> ConnectionSlot {
        loop {
            let released = self.released.notified();
            if let Some(slot) = self.try_acquire() {
                return slot;
            }
            let _ = tokio::time::timeout(RECHECK_INTERVAL, released).await;
        }
    }

    fn try_acquire(self: &Arc<Self>) -> Option<ConnectionSlot> {
        let mut connections = self.connections.locked();
        if connections.by_id.len() >= self.limit {
            let is_idle = |(requests, evicted): &&(InFlightCount, CancellationToken)| {
                requests.load(Ordering::Relaxed) == 0 && !evicted.is_cancelled()
            };
            if let Some((_, evicted)) = connections.by_id.values().find(is_idle) {
                evicted.cancel();
                metrics::counter!("fairlead_api_replaced_connections_total").increment(1);
            }
            return None;
        }
        let (id, requests, evicted) = (connections.next_id, InFlightCount::default(), CancellationToken::new());
        connections.next_id += 1;
        connections.by_id.insert(id, (requests.clone(), evicted.clone()));
        Some(ConnectionSlot { limit: self.clone(), id, requests, wanted: evicted })
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.limit.connections.locked().by_id.remove(&self.id);
        // Only the accept loop waits, so there is at most one waiter.
        self.limit.released.notify_one();
    }
}

/// Middleware that counts a request as in flight until its response body is dropped.
pub async fn track_in_flight(State(requests): State<InFlightCount>, request: Request, next: Next) -> Response {
    let in_flight = InFlightGuard::new(requests);
    // `map_err` ties the guard to the body's lifetime and, unlike other adapters, preserves the body's size hint.
    next.run(request).await.map(|body| {
        Body::new(body.map_err(move |error| {
            let _guard = &in_flight;
            error
        }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn evicts_oldest_idle_connection_at_limit() {
        let limit = ConnectionLimit::new(3);
        let (first, second, third) = (limit.acquire().await, limit.acquire().await, limit.acquire().await);
        let request = InFlightGuard::new(first.requests.clone());
        let waiter = tokio::spawn({
            let limit = limit.clone();
            async move { limit.acquire().await }
        });
        second.wanted.cancelled().await;
        assert!(!first.wanted.is_cancelled() && !third.wanted.is_cancelled());
        drop(second);
        let fourth = waiter.await.unwrap();
        // All connections are busy, so a new one must wait.
        let _busy = [&third, &fourth].map(|slot| InFlightGuard::new(slot.requests.clone()));
        assert!(limit.try_acquire().is_none() && !first.wanted.is_cancelled());
        drop(request);
        assert!(limit.try_acquire().is_none() && first.wanted.is_cancelled());
        drop(first);
        assert!(limit.try_acquire().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn evicts_connection_that_becomes_idle_while_another_waits() {
        let limit = ConnectionLimit::new(1);
        let slot = limit.acquire().await;
        let busy = InFlightGuard::new(slot.requests.clone());
        tokio::spawn(async move {
            drop(busy);
            slot.wanted.cancelled().await;
            drop(slot);
        });
        tokio::time::timeout(2 * RECHECK_INTERVAL, limit.acquire()).await.unwrap();
    }
}
