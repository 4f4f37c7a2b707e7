//! Lets the agent's other tasks use the sync stream, whichever server it currently goes to.
//!
//! Tasks hold a [`ServerLink`]. The sync task opens a [`LinkStream`] for each stream and sends what it yields.
//!
//! Invariant: no call blocks on the network without a time limit, and nothing queues up without a stream.

use crate::failover_timers::agent_stream::{CONFIRM_TIMEOUT, LEAVE_TIMEOUT};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::agent_message::Kind;
use fairlead_proto::v1::{ConfirmView, HostSuspicion, Leave};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;

/// Capacity of the queue behind [`ServerLink::send`].
const QUEUE_CAPACITY: usize = 32;
/// Maximum number of suspicions that wait for a stream. The host monitor may raise this many at once.
pub(crate) const MAX_SUSPICIONS: usize = 64;
/// A suspicion that has waited this long for a stream is dropped.
const SUSPICION_LIFETIME: Duration = Duration::from_secs(3);

/// A handle to the sync stream. Clones share it. A new one is not connected.
#[derive(Clone, Default)]
pub struct ServerLink(Arc<Shared>);

#[derive(Default)]
struct Shared {
    pending: Mutex<Pending>,
    /// Wakes the stream when `pending` has changed.
    wake: Notify,
    connected: watch::Sender<bool>,
    owns_addresses: watch::Sender<bool>,
    /// The highest [`ConfirmView`] ID that a server has answered.
    confirmed: watch::Sender<u64>,
    /// Whether a stream that carried a [`Leave`] has ended.
    has_left: watch::Sender<bool>,
}

/// What the current stream, or else the next one, has to send.
#[derive(Default)]
struct Pending {
    queue: Option<mpsc::Sender<Kind>>,
    /// The round-trip time in milliseconds and the time of the suspicion, by node.
    suspicions: BTreeMap<String, (u32, Instant)>,
    /// The newest [`ConfirmView`] ID. Its answer also serves the older ones.
    confirm_id: u64,
    leave: Option<Leave>,
    is_stopping: bool,
}

impl ServerLink {
    /// Queues a message for the current stream. Returns `false` if there is none or its queue is full. A queued message
    /// is still lost if the stream ends.
    pub fn send(&self, message: Kind) -> bool {
        self.pending().queue.as_ref().is_some_and(|queue| queue.try_send(message).is_ok())
    }

    /// Asks the leader to check the host of `node`. `rtt` is the round-trip time to it while it responded.
    ///
    /// Without a stream, the request waits a few seconds for one: the dead host may have been this node's server.
    pub fn suspect_host(&self, node: &str, rtt: Option<Duration>) {
        let rtt_ms = rtt.map_or(0, |rtt| u32::try_from(rtt.as_micros().div_ceil(1_000)).unwrap_or(u32::MAX));
        let mut pending = self.pending();
        pending.suspicions.retain(|_, (_, since)| since.elapsed() < SUSPICION_LIFETIME);
        if pending.suspicions.len() < MAX_SUSPICIONS || pending.suspicions.contains_key(node) {
            pending.suspicions.insert(node.to_owned(), (rtt_ms, Instant::now()));
            self.0.wake.notify_one();
        }
    }

    /// Returns `true` once the shared view holds every change that was committed before the call, or `false` if no
    /// server confirms that within 2 s. Cancel safe.
    pub async fn confirm_view(&self) -> bool {
        let id = {
            let mut pending = self.pending();
            pending.confirm_id += 1;
            pending.confirm_id
        };
        self.0.wake.notify_one();
        let mut confirmed = self.0.confirmed.subscribe();
        let answered = async { confirmed.wait_for(|confirmed| *confirmed >= id).await.is_ok() };
        tokio::time::timeout(CONFIRM_TIMEOUT, answered).await.unwrap_or(false)
    }

    /// Returns a receiver of whether a server has accepted the current stream.
    #[must_use]
    pub fn connected(&self) -> watch::Receiver<bool> {
        self.0.connected.subscribe()
    }

    /// Records whether this node announces any LoadBalancer address. An owner sends a heartbeat every second, and hands
    /// its addresses over when it is stopped.
    pub fn set_owns_addresses(&self, owns: bool) {
        self.0.owns_addresses.send_if_modified(|old| std::mem::replace(old, owns) != owns);
    }

    /// Returns a receiver of the value that [`Self::set_owns_addresses`] sets.
    #[must_use]
    pub fn owns_addresses(&self) -> watch::Receiver<bool> {
        self.0.owns_addresses.subscribe()
    }

    /// Tells a server that the agent is stopping, and waits until the server closes the stream. Returns `false` if that
    /// takes more than 5 s.
    pub async fn leave(&self, leave: Leave) -> bool {
        self.pending().is_stopping = true;
        self.pending().leave = Some(leave);
        self.0.wake.notify_one();
        let mut has_left = self.0.has_left.subscribe();
        let closed = async { has_left.wait_for(|has_left| *has_left).await.is_ok() };
        tokio::time::timeout(LEAVE_TIMEOUT, closed).await.unwrap_or(false)
    }

    /// Returns whether the node is handing its traffic over, because its agent stops or its host shuts down.
    pub(crate) fn is_stopping(&self) -> bool {
        self.pending().is_stopping
    }

    /// Returns whether the node has left. Another stream would make it ready again.
    #[must_use]
    pub fn has_left(&self) -> bool {
        *self.0.has_left.borrow()
    }

    /// Marks the link as connected until the result is dropped. At most one may exist at a time.
    #[must_use]
    pub fn open_stream(&self) -> LinkStream {
        let (sender, queue) = mpsc::channel(QUEUE_CAPACITY);
        self.pending().queue = Some(sender);
        self.0.connected.send_replace(true);
        LinkStream { link: self.clone(), queue, sent_confirm_id: *self.0.confirmed.borrow(), is_leaving: false }
    }

    fn pending(&self) -> MutexGuard<'_, Pending> {
        self.0.pending.locked()
    }
}

/// The sync task's side of a [`ServerLink`], for the duration of one stream.
pub struct LinkStream {
    link: ServerLink,
    queue: mpsc::Receiver<Kind>,
    sent_confirm_id: u64,
    is_leaving: bool,
}

impl LinkStream {
    /// Waits for the next message to send. Cancel safe.
    pub async fn next(&mut self) -> Kind {
        loop {
            if let Some(message) = self.take_pending() {
                return message;
            }
            tokio::select! {
                Some(message) = self.queue.recv() => return message,
                () = self.link.0.wake.notified() => {}
            }
        }
    }

    /// Records a server's answer to a [`ConfirmView`]. Call it after the deltas before it have been published.
    pub fn confirm(&self, id: u64) {
        // An ID that was never sent must not confirm requests in advance.
        if id <= self.sent_confirm_id {
            self.link.0.confirmed.send_modify(|confirmed| *confirmed = id.max(*confirmed));
        }
    }

    /// Returns whether this stream has carried a [`Leave`].
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    fn take_pending(&mut self) -> Option<Kind> {
        let mut pending = self.link.pending();
        if let Some(leave) = pending.leave.take() {
            self.is_leaving = true;
            return Some(Kind::Leave(leave));
        }
        while let Some((node, (rtt_ms, since))) = pending.suspicions.pop_first() {
            if since.elapsed() < SUSPICION_LIFETIME {
                return Some(Kind::Suspicion(HostSuspicion { node, rtt_ms }));
            }
        }
        let id = pending.confirm_id;
        (std::mem::replace(&mut self.sent_confirm_id, id) < id).then_some(Kind::ConfirmView(ConfirmView { id }))
    }
}

impl Drop for LinkStream {
    fn drop(&mut self) {
        self.link.pending().queue = None;
        self.link.0.connected.send_replace(false);
        if self.is_leaving {
            self.link.0.has_left.send_replace(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::Heartbeat;
    use futures::FutureExt as _;

    #[tokio::test]
    async fn queue_is_bounded_and_ends_with_its_stream() {
        let (link, message) = (ServerLink::default(), || Kind::Heartbeat(Heartbeat::default()));
        assert!(!link.send(message()) && !*link.connected().borrow());
        let mut stream = link.open_stream();
        assert!(*link.connected().borrow());
        assert_eq!((0..100).filter(|_| link.send(message())).count(), QUEUE_CAPACITY);
        assert_eq!(stream.next().await, message());
        drop(stream);
        assert!(!link.send(message()) && !*link.connected().borrow());
        assert_eq!(link.open_stream().next().now_or_never(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn recent_suspicions_wait_for_a_stream() {
        let link = ServerLink::default();
        link.suspect_host("old", None);
        tokio::time::sleep(SUSPICION_LIFETIME / 2).await;
        link.suspect_host("n2", None);
        link.suspect_host("n2", Some(Duration::from_micros(200)));
        tokio::time::sleep(SUSPICION_LIFETIME / 2).await;
        let mut stream = link.open_stream();
        assert_eq!(stream.next().await, Kind::Suspicion(HostSuspicion { node: "n2".into(), rtt_ms: 1 }));
        assert_eq!(stream.next().now_or_never(), None);
        (0..100).for_each(|index| link.suspect_host(&format!("n{index}"), None));
        assert_eq!(std::iter::from_fn(|| stream.take_pending()).count(), MAX_SUSPICIONS);
    }

    #[tokio::test(start_paused = true)]
    async fn view_is_confirmed_only_by_a_request_sent_after_the_call() {
        let link = ServerLink::default();
        assert!(!link.confirm_view().await, "there is no stream");
        let mut stream = link.open_stream();
        assert_eq!(stream.next().await, Kind::ConfirmView(ConfirmView { id: 1 }));
        let mut call = Box::pin(link.confirm_view());
        assert_eq!(call.as_mut().now_or_never(), None);
        stream.confirm(1);
        stream.confirm(2);
        assert_eq!(call.as_mut().now_or_never(), None);
        assert_eq!(stream.next().await, Kind::ConfirmView(ConfirmView { id: 2 }));
        drop(stream);
        let mut stream = link.open_stream();
        assert_eq!(stream.next().await, Kind::ConfirmView(ConfirmView { id: 2 }), "a new stream repeats it");
        stream.confirm(2);
        assert!(call.await);
    }

    #[tokio::test(start_paused = true)]
    async fn leave_ends_with_the_stream_that_carried_it() {
        let (link, leave) = (ServerLink::default(), Leave { host_shutdown: true });
        let mut call = Box::pin(link.leave(leave));
        assert_eq!(call.as_mut().now_or_never(), None);
        drop(link.open_stream());
        assert!(!link.has_left());
        let mut stream = link.open_stream();
        assert_eq!(stream.next().await, Kind::Leave(leave));
        drop(stream);
        assert!(call.await && link.has_left());
        assert!(!ServerLink::default().leave(leave).await, "there is no stream");
    }
}
