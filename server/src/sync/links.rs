//! The registry of node streams on this server, through which nodes can be queried.
//!
//! Invariant: only a node's newest stream is registered, and every older stream has been notified that it was replaced.

use fairlead_proto::v1::{DataplaneAnswer, DataplaneQuery};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// Timeout for a node's response to a data plane query.
const DATAPLANE_TIMEOUT: Duration = Duration::from_secs(5);

/// A data plane query and the channel for its response. The query is boxed because even an idle channel allocates 32
/// slots.
pub(super) type Query = (Box<DataplaneQuery>, oneshot::Sender<DataplaneAnswer>);

/// The streams of the nodes connected to this server, by node name.
#[derive(Default)]
pub struct Links(Mutex<BTreeMap<String, Link>>);

struct Link {
    queries: mpsc::Sender<Query>,
    replaced: CancellationToken,
}

impl Links {
    /// Returns the names of the connected nodes.
    #[must_use]
    pub fn connected(&self) -> Vec<String> {
        self.lock().keys().cloned().collect()
    }

    /// Queries a node for the rules in its kernel. Returns `None` if it is not connected to this server or does not
    /// respond in time.
    pub async fn dataplane(&self, node: &str, query: DataplaneQuery) -> Option<DataplaneAnswer> {
        let queries = self.lock().get(node)?.queries.clone();
        let (reply, answer) = oneshot::channel();
        queries.send((Box::new(query), reply)).await.ok()?;
        tokio::time::timeout(DATAPLANE_TIMEOUT, answer).await.ok()?.ok()
    }

    /// Registers a node's stream. Returns a token that is cancelled when a newer stream replaces it, and the receiver
    /// for queries.
    pub(super) fn enter(&self, node: &str) -> (CancellationToken, mpsc::Receiver<Query>) {
        let ((queries, received), replaced) = (mpsc::channel(4), CancellationToken::new());
        let mut links = self.lock();
        if let Some(older) = links.insert(node.to_owned(), Link { queries, replaced: replaced.clone() }) {
            older.replaced.cancel();
        }
        (replaced, received)
    }

    /// Unregisters a stream unless it was replaced. `on_removed` runs under the lock, before another stream can
    /// register.
    pub(super) fn leave(&self, node: &str, replaced: &CancellationToken, forget: impl FnOnce()) {
        let mut links = self.lock();
        if !replaced.is_cancelled() {
            links.remove(node);
            forget();
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Link>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_stream_does_not_unregister_newer_one() {
        let links = Links::default();
        let (first, second) = (links.enter("n1").0, links.enter("n1").0);
        links.leave("n1", &second, || ());
        assert!(links.connected().is_empty());
        let _third = links.enter("n1");
        links.leave("n1", &first, || panic!("a replaced stream must not remove the node"));
        assert_eq!(links.connected(), ["n1"]);
    }
}
