//! The registry of node streams on this server, through which nodes can be queried.
//!
//! Invariant: only a node's newest stream is registered, and every older stream has been notified that it was replaced.

use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::{DataplaneAnswer, DataplaneQuery};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// Timeout for a node's response to a data plane query.
pub(crate) const DATAPLANE_TIMEOUT: Duration = Duration::from_secs(5);

/// A data plane query and the channel for its response. The query is boxed because even an idle channel allocates 32
/// slots.
pub(super) type PendingQuery = (Box<DataplaneQuery>, oneshot::Sender<DataplaneAnswer>);

/// The streams of the nodes connected to this server, by node name.
#[derive(Default)]
pub struct StreamRegistry {
    streams: Mutex<BTreeMap<String, StreamHandle>>,
    registered: Notify,
}

struct StreamHandle {
    queries: mpsc::Sender<PendingQuery>,
    replaced: CancellationToken,
}

impl StreamRegistry {
    /// Returns the names of the connected nodes.
    #[must_use]
    pub fn connected(&self) -> Vec<String> {
        self.streams.locked().keys().cloned().collect()
    }

    /// Queries a node for the rules in its kernel. Returns `None` if it is not connected to this server or does not
    /// respond in time.
    pub async fn query_dataplane(&self, node: &str, query: DataplaneQuery) -> Option<DataplaneAnswer> {
        let queries = self.streams.locked().get(node)?.queries.clone();
        let (reply, response) = oneshot::channel();
        queries.send((Box::new(query), reply)).await.ok()?;
        tokio::time::timeout(DATAPLANE_TIMEOUT, response).await.ok()?.ok()
    }

    /// Like [`Self::query_dataplane`], but also waits for the node to connect, and repeats the query on a new stream.
    /// When a host dies, the agents that used its server are moving to others just as the leader needs them.
    pub(crate) async fn query_when_connected(&self, node: &str, query: DataplaneQuery) -> Option<DataplaneAnswer> {
        let attempts = async {
            loop {
                let registered = self.registered.notified();
                if let Some(answer) = self.query_dataplane(node, query.clone()).await {
                    return answer;
                }
                registered.await;
            }
        };
        tokio::time::timeout(DATAPLANE_TIMEOUT, attempts).await.ok()
    }

    /// Registers a node's stream. Returns a token that is cancelled when a newer stream replaces it, and the receiver
    /// for queries.
    pub(super) fn register(&self, node: &str) -> (CancellationToken, mpsc::Receiver<PendingQuery>) {
        let ((queries, receiver), replaced) = (mpsc::channel(4), CancellationToken::new());
        let mut streams = self.streams.locked();
        if let Some(older) = streams.insert(node.to_owned(), StreamHandle { queries, replaced: replaced.clone() }) {
            older.replaced.cancel();
        }
        drop(streams);
        self.registered.notify_waiters();
        (replaced, receiver)
    }

    /// Unregisters a stream unless it was replaced. `on_removed` runs under the lock, before another stream can
    /// register.
    pub(super) fn unregister(&self, node: &str, replaced: &CancellationToken, on_removed: impl FnOnce()) {
        let mut streams = self.streams.locked();
        if !replaced.is_cancelled() {
            streams.remove(node);
            on_removed();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn query_waits_for_a_stream_and_survives_its_replacement() {
        let streams = StreamRegistry::default();
        assert_eq!(streams.query_when_connected("n1", DataplaneQuery::default()).await, None);
        let agent = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let unanswered = streams.register("n1").1.recv().await;
            let mut queries = streams.register("n1").1;
            drop(unanswered);
            queries.recv().await.unwrap().1.send(DataplaneAnswer::default()).unwrap();
        };
        assert!(tokio::join!(streams.query_when_connected("n1", DataplaneQuery::default()), agent).0.is_some());
    }

    #[test]
    fn replaced_stream_does_not_unregister_newer_one() {
        let streams = StreamRegistry::default();
        let (first, second) = (streams.register("n1").0, streams.register("n1").0);
        streams.unregister("n1", &second, || ());
        assert!(streams.connected().is_empty());
        let _third = streams.register("n1");
        streams.unregister("n1", &first, || panic!("a replaced stream must not remove the node"));
        assert_eq!(streams.connected(), ["n1"]);
    }
}
