//! Keeps the [`DeltaCache`] up to date for the nodes connected to this server. No cache is maintained while there are
//! none.

use crate::machine::Snapshot;
use crate::sync::delta_cache::Stamped;
use fairlead_proto::simulation::aside;
use std::sync::Arc;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

/// The cache for the latest snapshot, or `None` while no node is connected to this server.
pub type Newest = Option<Arc<Stamped>>;

/// Advances the cache on every new snapshot, so that digests are computed once per revision for all nodes.
///
/// Without subscribers, it drops the cache and sleeps until a new stream notifies `wanted`.
pub async fn keep(
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    to: watch::Sender<Newest>,
    wanted: Arc<Notify>,
    cancel: CancellationToken,
) {
    loop {
        // `Sessions` always holds one receiver, which it clones for new streams.
        let is_wanted = to.receiver_count() > 1;
        let next = snapshots.borrow_and_update().clone();
        match is_wanted.then_some(next) {
            None => drop(to.send_if_modified(|newest| newest.take().is_some())),
            Some(next) => {
                if bring_along(next, &to).await.is_none() {
                    return;
                }
            }
        }
        tokio::select! {
            () = cancel.cancelled() => return,
            () = wanted.notified(), if !is_wanted => {}
            changed = snapshots.changed(), if is_wanted => if changed.is_err() { return },
        }
    }
}

/// Publishes the cache for `next` if its revision differs from the current one. Returns `None` if the server is
/// shutting down.
async fn bring_along(next: Arc<Snapshot>, to: &watch::Sender<Newest>) -> Option<()> {
    let known = to.borrow().clone();
    let stamped = match known {
        Some(stamped) if stamped.snapshot.state.revision() == next.state.revision() => return Some(()),
        Some(stamped) => stamped.advance(next),
        // This scans all Services and pods, so run it off the async worker threads.
        None => aside(move || Stamped::new(next)).await.ok()?,
    };
    to.send_replace(Some(Arc::new(stamped)));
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
        let (to, own) = watch::channel(None);
        let (wanted, cancel) = (Arc::new(Notify::new()), CancellationToken::new());
        let kept = tokio::spawn(keep(snapshots, to, wanted.clone(), cancel.clone()));
        let revision = |newest: &Newest| newest.as_ref().map(|stamped| stamped.snapshot.state.revision());
        for name in ["a", "b"] {
            assert_eq!(revision(&own.borrow()), None);
            let mut stream = own.clone();
            wanted.notify_one();
            let now = world.state().revision();
            stream.wait_for(|newest| revision(newest) == Some(now)).await.unwrap();
            // Later snapshots are picked up without another notification.
            world.create(service(name));
            publish.send_replace(Arc::new(world.snapshot.clone()));
            stream.wait_for(|newest| revision(newest) == Some(world.state().revision())).await.unwrap();
            drop(stream);
            world.create(service(&format!("{name}-next")));
            publish.send_replace(Arc::new(world.snapshot.clone()));
            while own.borrow().is_some() {
                tokio::task::yield_now().await;
            }
        }
        cancel.cancel();
        kept.await.unwrap();
    }
}
