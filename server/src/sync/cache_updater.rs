//! Keeps the [`DeltaCache`] up to date for the nodes connected to this server. No cache is maintained while there are
//! none.

use crate::machine::Snapshot;
use crate::sync::catch_up::is_close_behind;
use crate::sync::delta_cache::DeltaCache;
use fairlead_proto::simulation::spawn_blocking;
use fairlead_proto::tasks::output_or_log;
use std::sync::Arc;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

/// The cache for the latest snapshot, or `None` while no node is connected to this server.
pub type LatestCache = Option<Arc<DeltaCache>>;

/// Advances the cache on every new snapshot, so that digests are computed once per revision for all nodes.
///
/// Without subscribers, it drops the cache and sleeps until a new stream notifies `wanted`.
pub async fn run_updater(
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    cache_tx: watch::Sender<LatestCache>,
    wanted: Arc<Notify>,
    cancel: CancellationToken,
) {
    loop {
        // `Sessions` always holds one receiver, which it clones for new streams.
        let has_subscribers = cache_tx.receiver_count() > 1;
        let next = snapshots.borrow_and_update().clone();
        match has_subscribers.then_some(next) {
            None => drop(cache_tx.send_if_modified(|latest| latest.take().is_some())),
            Some(next) => {
                if update_cache(next, &cache_tx).await.is_none() {
                    return;
                }
            }
        }
        tokio::select! {
            () = cancel.cancelled() => return,
            () = wanted.notified(), if !has_subscribers => {}
            changed = snapshots.changed(), if has_subscribers => if changed.is_err() { return },
        }
    }
}

/// Publishes the cache for `next` if its revision differs from the current one. Returns `None` if the server is
/// shutting down.
async fn update_cache(next: Arc<Snapshot>, cache_tx: &watch::Sender<LatestCache>) -> Option<()> {
    let current = cache_tx.borrow().clone();
    let cache = match current {
        Some(cache) if cache.snapshot.state.revision() == next.state.revision() => return Some(()),
        Some(cache) if is_close_behind(&next, cache.snapshot.state.revision()) => cache.advance(next),
        Some(cache) => output_or_log("delta cache", spawn_blocking(move || cache.advance(next)).await)?,
        // This scans all Services and pods, so run it off the async worker threads.
        None => output_or_log("delta cache", spawn_blocking(move || DeltaCache::new(next)).await)?,
    };
    cache_tx.send_replace(Some(Arc::new(cache)));
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{World, service};

    #[tokio::test]
    async fn cache_exists_only_while_subscribed() {
        let mut world = World::new();
        let (publish, snapshots) = watch::channel(Arc::new(world.snapshot.clone()));
        let (cache_tx, cache_rx) = watch::channel(None);
        let (wanted, cancel) = (Arc::new(Notify::new()), CancellationToken::new());
        let updater = tokio::spawn(run_updater(snapshots, cache_tx, wanted.clone(), cancel.clone()));
        let revision = |latest: &LatestCache| latest.as_ref().map(|cache| cache.snapshot.state.revision());
        for name in ["a", "b"] {
            assert_eq!(revision(&cache_rx.borrow()), None);
            let mut stream = cache_rx.clone();
            wanted.notify_one();
            let now = world.state().revision();
            stream.wait_for(|latest| revision(latest) == Some(now)).await.unwrap();
            // Later snapshots are picked up without another notification.
            world.create(service(name));
            publish.send_replace(Arc::new(world.snapshot.clone()));
            stream.wait_for(|latest| revision(latest) == Some(world.state().revision())).await.unwrap();
            drop(stream);
            world.create(service(&format!("{name}-next")));
            publish.send_replace(Arc::new(world.snapshot.clone()));
            while cache_rx.borrow().is_some() {
                tokio::task::yield_now().await;
            }
        }
        cancel.cancel();
        updater.await.unwrap();
    }
}
