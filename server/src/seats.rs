//! The connections of a port. Where there are as many as it takes, the oldest without a request under way makes room: nobody
//! who connects and says nothing keeps others out.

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

/// Where all are busy, one may be idle after this time.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// How many requests of one connection are under way.
pub type Requests = Arc<AtomicUsize>;

/// One of them, until its answer is taken.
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

/// The seats of a port.
pub struct Seats {
    most: usize,
    taken: Mutex<Taken>,
    left: Notify,
}

/// Connections by their numbers: the oldest is first.
#[derive(Default)]
struct Taken {
    next: u64,
    of: BTreeMap<u64, (Requests, CancellationToken)>,
}

/// One connection's seat.
pub struct Seat {
    seats: Arc<Seats>,
    number: u64,
    /// Its requests under way.
    pub requests: Requests,
    /// Somebody else needs it.
    pub wanted: CancellationToken,
}

impl Seats {
    /// So many.
    #[must_use]
    pub fn new(most: usize) -> Arc<Self> {
        Arc::new(Self { most, taken: Mutex::default(), left: Notify::new() })
    }

    /// A seat, as soon as there is one.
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
        // One waits at most: who accepts.
        self.seats.left.notify_one();
    }
}

/// Serves a request that holds its connection's seat until its answer is taken.
pub async fn seated(State(requests): State<Requests>, request: Request, next: Next) -> Response {
    let under_way = UnderWay::new(requests);
    // Of the ways to keep something as long as a body, the one that leaves its length known.
    next.run(request).await.map(|body| {
        Body::new(body.map_err(move |error| {
            let _held = &under_way;
            error
        }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_oldest_that_does_nothing_makes_room_and_who_works_stays() {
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
        // Everybody works: whoever comes waits.
        let _busy = [&third, &fourth].map(|seat| UnderWay::new(seat.requests.clone()));
        assert!(seats.try_take().is_none() && !first.wanted.is_cancelled());
        drop(request);
        assert!(seats.try_take().is_none() && first.wanted.is_cancelled());
        drop(first);
        assert!(seats.try_take().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn who_becomes_idle_makes_room_for_who_waits_already() {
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
