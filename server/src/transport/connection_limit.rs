//! Limits the number of connections to a port.
//!
//! At the limit, the oldest connection with no request in flight is evicted to admit a new one, so idle clients cannot
//! lock others out.

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http_body_util::BodyExt as _;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// How often to look for an idle connection to evict while all connections are busy.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// The number of in-flight requests on one connection.
pub type Requests = Arc<AtomicUsize>;

/// Counts one request as in flight until dropped.
pub(crate) struct UnderWay(Requests);

impl UnderWay {
    pub(crate) fn new(requests: Requests) -> Self {
        requests.fetch_add(1, Ordering::Relaxed);
        Self(requests)
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The connection limit of one port.
pub struct Seats {
    most: usize,
    taken: Mutex<Taken>,
    left: Notify,
}

/// The open connections by ID. IDs increase, so the oldest connection comes first.
#[derive(Default)]
struct Taken {
    next: u64,
    of: BTreeMap<u64, (Requests, CancellationToken)>,
}

/// One connection's slot in a [`ConnectionLimit`], released on drop.
pub struct Seat {
    seats: Arc<Seats>,
    number: u64,
    /// The number of in-flight requests on this connection.
    pub requests: Requests,
    /// Cancelled when this connection is evicted to admit a new one.
    pub wanted: CancellationToken,
}

impl Seats {
    /// Creates a limit of `limit` connections.
    #[must_use]
    pub fn new(most: usize) -> Arc<Self> {
        Arc::new(Self { most, taken: Mutex::default(), left: Notify::new() })
    }

    /// Waits for a free slot, evicting the oldest idle connection if the limit is reached.
    pub async fn take(self: &Arc<Self>) -> Seat {
        loop {
            let left = self.left.notified();
            if let Some(seat) = self.try_take() {
                return seat;
            }
            let _ = tokio::time::timeout(LOOK_AGAIN, left).await;
        }
    }

    fn try_take(self: &Arc<Self>) -> Option<Seat> {
        let mut taken = self.lock();
        if taken.of.len() >= self.most {
            let idle = |(requests, wanted): &&(Requests, CancellationToken)| {
                requests.load(Ordering::Relaxed) == 0 && !wanted.is_cancelled()
            };
            if let Some((_, wanted)) = taken.of.values().find(idle) {
                wanted.cancel();
                metrics::counter!("fairlead_api_replaced_connections_total").increment(1);
            }
            return None;
        }
        let (number, requests, wanted) = (taken.next, Requests::default(), CancellationToken::new());
        taken.next += 1;
        taken.of.insert(number, (requests.clone(), wanted.clone()));
        Some(Seat { seats: self.clone(), number, requests, wanted })
    }

    fn lock(&self) -> MutexGuard<'_, Taken> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.seats.lock().of.remove(&self.number);
        // Only the accept loop waits, so there is at most one waiter.
        self.seats.left.notify_one();
    }
}

/// Middleware that counts a request as in flight until its response body is dropped.
pub async fn seated(State(requests): State<Requests>, request: Request, next: Next) -> Response {
    let under_way = UnderWay::new(requests);
    // `map_err` ties the guard to the body's lifetime and, unlike other adapters, preserves the body's size hint.
    next.run(request).await.map(|body| {
        Body::new(body.map_err(move |error| {
            let _guard = &under_way;
            error
        }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn evicts_oldest_idle_connection_at_limit() {
        let seats = Seats::new(3);
        let (first, second, third) = (seats.take().await, seats.take().await, seats.take().await);
        let request = UnderWay::new(first.requests.clone());
        let waits = tokio::spawn({
            let seats = seats.clone();
            async move { seats.take().await }
        });
        second.wanted.cancelled().await;
        assert!(!first.wanted.is_cancelled() && !third.wanted.is_cancelled());
        drop(second);
        let fourth = waits.await.unwrap();
        // All connections are busy, so a new one must wait.
        let _busy = [&third, &fourth].map(|seat| UnderWay::new(seat.requests.clone()));
        assert!(seats.try_take().is_none() && !first.wanted.is_cancelled());
        drop(request);
        assert!(seats.try_take().is_none() && first.wanted.is_cancelled());
        drop(first);
        assert!(seats.try_take().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn evicts_connection_that_becomes_idle_while_another_waits() {
        let seats = Seats::new(1);
        let seat = seats.take().await;
        let busy = UnderWay::new(seat.requests.clone());
        tokio::spawn(async move {
            drop(busy);
            seat.wanted.cancelled().await;
            drop(seat);
        });
        tokio::time::timeout(2 * LOOK_AGAIN, seats.take()).await.unwrap();
    }
}
