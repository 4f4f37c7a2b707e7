//! Holds new writes back while those before them would keep the links busy for more than a second.
//!
//! An entry in the log has to be replicated even if its client has gone, and every later write waits for it. A write that
//! waits here costs nothing, and can still be refused. Small and large writes are counted apart, so that a bulk upload
//! does not hold back a node's lease.

use crate::raft::peers::rate::Rate;
use fairlead_proto::lock::MutexExt as _;
use std::collections::HashSet;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A write above this size is large.
pub(in crate::raft) const SMALL_WRITE_BYTES: usize = 8 * 1024;
/// The unfinished writes of each size class should take no longer than this.
const WINDOW_TIME: Duration = Duration::from_secs(1);
const WINDOW_BYTES: RangeInclusive<usize> = 128 * 1024..=2 * 1024 * 1024;

/// The client and the sequence number of a request.
pub(in crate::raft) type RequestKey = (String, u64);

/// The writes that this member has proposed, and whose outcome is not known yet. Clones share them.
#[derive(Clone, Default)]
pub(in crate::raft) struct Backlog(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Notified when a write has ended.
    released: Notify,
    /// The writes of each class take turns, in the order of their arrival.
    turns: [tokio::sync::Mutex<()>; 2],
}

#[derive(Default)]
struct State {
    /// The bytes of the small writes, and those of the large ones.
    bytes: [usize; 2],
    requests: HashSet<RequestKey>,
    rate: Rate,
}

/// Counts a write as unfinished until it is dropped.
pub(in crate::raft) struct Ticket {
    backlog: Backlog,
    bytes: usize,
    request: Option<RequestKey>,
    admitted_at: Instant,
    /// The size of the backlog with this write, all of which has passed once this write has.
    total_bytes: usize,
}

fn class(bytes: usize) -> usize {
    usize::from(bytes > SMALL_WRITE_BYTES)
}

impl Backlog {
    /// Waits until there is room for a write, and until an earlier attempt of its `request` has ended. Cancel safe.
    pub(in crate::raft) async fn admit(&self, bytes: usize, request: Option<&RequestKey>) -> Ticket {
        loop {
            // A retry must not hold its turn while it waits for the earlier attempt.
            self.wait_until(|state| (!state.has(request)).then_some(())).await;
            let _turn = self.0.turns[class(bytes)].lock().await;
            let admitted = self.wait_until(|state| state.has_room(bytes).then(|| self.issue(state, bytes, request)));
            if let Some(ticket) = admitted.await {
                return ticket;
            }
        }
    }

    /// Like [`Self::admit`], for a write that need not wait.
    pub(in crate::raft) fn try_admit(&self, bytes: usize, request: Option<&RequestKey>) -> Option<Ticket> {
        let _turn = self.0.turns[class(bytes)].try_lock().ok()?;
        let mut state = self.0.state.locked();
        if state.has_room(bytes) { self.issue(&mut state, bytes, request) } else { None }
    }

    /// Returns whether an attempt of `request` is unfinished.
    pub(in crate::raft) fn is_unfinished(&self, request: Option<&RequestKey>) -> bool {
        self.0.state.locked().has(request)
    }

    async fn wait_until<T>(&self, check: impl Fn(&mut State) -> Option<T>) -> T {
        loop {
            let released = self.0.released.notified();
            if let Some(result) = check(&mut self.0.state.locked()) {
                return result;
            }
            released.await;
        }
    }

    /// Returns `None` if another attempt of `request` is unfinished.
    fn issue(&self, state: &mut State, bytes: usize, request: Option<&RequestKey>) -> Option<Ticket> {
        if request.is_some_and(|request| !state.requests.insert(request.clone())) {
            return None;
        }
        state.bytes[class(bytes)] += bytes;
        let total_bytes = state.bytes.iter().sum();
        Some(Ticket {
            backlog: self.clone(),
            bytes,
            request: request.cloned(),
            admitted_at: Instant::now(),
            total_bytes,
        })
    }
}

impl State {
    fn has(&self, request: Option<&RequestKey>) -> bool {
        request.is_some_and(|request| self.requests.contains(request))
    }

    /// A write that is larger than the window passes alone.
    fn has_room(&self, bytes: usize) -> bool {
        let used = self.bytes[class(bytes)];
        used == 0 || used + bytes <= self.rate.bytes_in(WINDOW_TIME, &WINDOW_BYTES, Instant::now())
    }
}

impl Ticket {
    /// Ends a write that has been committed, and so has measured the links.
    pub(in crate::raft) fn committed(self) {
        let now = Instant::now();
        self.backlog.0.state.locked().rate.record(self.total_bytes, now - self.admitted_at, now);
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut state = self.backlog.0.state.locked();
        state.bytes[class(self.bytes)] -= self.bytes;
        if let Some(request) = &self.request {
            state.requests.remove(request);
        }
        drop(state);
        self.backlog.0.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    const LARGE: usize = 200_000;

    #[tokio::test(start_paused = true)]
    async fn window_follows_the_measured_rate() {
        let backlog = Backlog::default();
        let fill = || std::iter::from_fn(|| backlog.try_admit(LARGE, None)).collect::<Vec<_>>();
        for (took_ms, expected) in [(10, 10), (400, 2), (3_000, 1)] {
            let first = backlog.admit(LARGE, None).await;
            tokio::time::sleep(Duration::from_millis(took_ms)).await;
            first.committed();
            let tickets = fill();
            assert_eq!(tickets.len(), expected, "after {took_ms} ms");
            assert!(backlog.try_admit(500, None).is_some(), "a small write passes large ones");
        }
    }

    #[tokio::test]
    async fn retry_waits_for_its_first_attempt_and_holds_up_nobody() {
        let (backlog, request) = (Backlog::default(), ("client".to_owned(), 1));
        let first = backlog.admit(500, Some(&request)).await;
        let mut retry = Box::pin(backlog.admit(500, Some(&request)));
        assert!(retry.as_mut().now_or_never().is_none());
        assert!(backlog.admit(500, None).now_or_never().is_some());
        drop(first);
        assert!(retry.now_or_never().is_some());
    }
}
