//! The nodes whose streams this server holds, and the way to ask them.
//!
//! INVARIANT: a node has one link, that of its newest stream; every older one was told that it is replaced.

use fairlead_proto::v1::{DataplaneAnswer, DataplaneQuery};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// How long a node may take to answer what its kernel holds.
const DATAPLANE_TIMEOUT: Duration = Duration::from_secs(5);

/// A question to a node, and where its answer goes. Boxed: an idle channel has room for 32.
pub(super) type Query = (Box<DataplaneQuery>, oneshot::Sender<DataplaneAnswer>);

/// The ways to the connected nodes.
#[derive(Default)]
pub struct Links(Mutex<BTreeMap<String, Link>>);

struct Link {
    queries: mpsc::Sender<Query>,
    replaced: CancellationToken,
}

impl Links {
    /// Their names.
    #[must_use]
    pub fn connected(&self) -> Vec<String> {
        self.lock().keys().cloned().collect()
    }

    /// Asks a connected node what its kernel holds. `None`: not connected here, or no answer in time.
    pub async fn dataplane(&self, node: &str, query: DataplaneQuery) -> Option<DataplaneAnswer> {
        let queries = self.lock().get(node)?.queries.clone();
        let (reply, answer) = oneshot::channel();
        queries.send((Box::new(query), reply)).await.ok()?;
        tokio::time::timeout(DATAPLANE_TIMEOUT, answer).await.ok()?.ok()
    }

    /// Registers a node's stream; the token says when a newer one has replaced it.
    pub(super) fn enter(&self, node: &str) -> (CancellationToken, mpsc::Receiver<Query>) {
        let ((queries, received), replaced) = (mpsc::channel(4), CancellationToken::new());
        let mut links = self.lock();
        if let Some(older) = links.insert(node.to_owned(), Link { queries, replaced: replaced.clone() }) {
            older.replaced.cancel();
        }
        (replaced, received)
    }

    /// Unless a stream was replaced, its node is gone: `forget` is done before another one can enter.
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
    fn a_stream_that_ends_late_takes_nothing_from_the_next_but_one() {
        let links = Links::default();
        let (first, second) = (links.enter("n1").0, links.enter("n1").0);
        links.leave("n1", &second, || ());
        assert!(links.connected().is_empty());
        let _third = links.enter("n1");
        links.leave("n1", &first, || panic!("the node is forgotten"));
        assert_eq!(links.connected(), ["n1"]);
    }
}
