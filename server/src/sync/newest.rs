//! The newest stamped snapshot, kept for the nodes whose streams are here. Where there are none nobody pays for it.

use crate::machine::Snapshot;
use crate::sync::stamped::Stamped;
use fairlead_proto::simulation::aside;
use std::sync::Arc;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

/// The newest stamped snapshot; none while no node has its stream here.
pub type Newest = Option<Arc<Stamped>>;

/// Keeps the stamped snapshot current: one digest a revision for all nodes. The stream of the first one wakes it.
pub async fn keep(
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    to: watch::Sender<Newest>,
    wanted: Arc<Notify>,
    cancel: CancellationToken,
) {
    loop {
        // One receiver is `Sessions`' own, for streams to come.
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

/// Stamps a snapshot, if it is another one. `None`: the server stops.
async fn bring_along(next: Arc<Snapshot>, to: &watch::Sender<Newest>) -> Option<()> {
    let known = to.borrow().clone();
    let stamped = match known {
        Some(stamped) if stamped.snapshot.state.revision() == next.state.revision() => return Some(()),
        Some(stamped) => stamped.advance(next),
        // All services and pods are looked at: not on the threads that everybody else runs on.
        None => aside(move || Stamped::new(next)).await.ok()?,
    };
    to.send_replace(Some(Arc::new(stamped)));
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::tests::{World, service};

    #[tokio::test]
    async fn it_is_there_while_a_node_wants_it() {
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
            // What follows comes by itself.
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
