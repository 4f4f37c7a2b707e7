//! Decides where the changes since a revision are turned into an update for agents, and limits how many such updates are
//! computed at a time.
//!
//! After an outage, every agent can return from a different old revision. Their updates must neither occupy the
//! runtime's threads nor start so many others that Raft lacks processor time.

use crate::machine::Snapshot;
use crate::machine::internal::entries_after;
use fairlead_proto::simulation::spawn_blocking;
use fairlead_proto::tasks::output_or_log;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Maximum number of changes that are read on a thread of the runtime.
const MAX_INLINE_CHANGES: u64 = 64;
/// Maximum encoded size of those changes, in bytes.
const MAX_INLINE_BYTES: usize = 256 << 10;
/// Maximum number of updates that one [`CatchUpLimiter`] computes at a time.
const MAX_CONCURRENT_UPDATES: usize = 4;

/// Returns whether the changes after `revision` are in the history, and small enough for a thread of the runtime.
pub(crate) fn is_close_behind(snapshot: &Snapshot, revision: u64) -> bool {
    let is_few = snapshot.state.revision().checked_sub(revision).is_some_and(|count| count <= MAX_INLINE_CHANGES);
    let Ok(entries) = entries_after(&snapshot.history, revision) else { return false };
    is_few && entries.map(|entry| entry.size_bytes()).sum::<usize>() <= MAX_INLINE_BYTES
}

/// Computes large updates off the runtime's threads, a few at a time and in order of arrival.
#[derive(Clone)]
pub(crate) struct CatchUpLimiter(Arc<Semaphore>);

impl Default for CatchUpLimiter {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_CONCURRENT_UPDATES)))
    }
}

impl CatchUpLimiter {
    /// Returns the result of `work`, or `None` if it panics or the server shuts down.
    pub(crate) async fn run<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let permit = self.0.acquire_owned().await.ok()?;
        // The work holds the permit, because it continues if the agent disconnects.
        let (output, _permit) = output_or_log("agent's update", spawn_blocking(move || (work(), permit)).await)?;
        Some(output)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{World, namespace, service};
    use futures::FutureExt as _;

    #[test]
    fn many_changes_and_large_ones_are_far_behind() {
        let mut world = World::newest();
        let start = world.state().revision();
        for number in 0..=MAX_INLINE_CHANGES {
            world.create(namespace(&format!("n{number}")));
        }
        let newest = world.state().revision();
        assert!(!is_close_behind(&world.snapshot, start));
        assert!(is_close_behind(&world.snapshot, newest - MAX_INLINE_CHANGES));
        assert!(!is_close_behind(&world.snapshot, newest + 1));

        for name in ["first", "second"] {
            let mut large = service(name);
            large.metadata.get_or_insert_default().annotations.insert("text".into(), "x".repeat(MAX_INLINE_BYTES / 2));
            world.create(large);
        }
        assert!(!is_close_behind(&world.snapshot, newest));
    }

    #[tokio::test]
    async fn update_waits_for_those_of_agents_that_have_left() {
        let limiter = CatchUpLimiter::default();
        let mut unfinished = Vec::new();
        for _ in 0..MAX_CONCURRENT_UPDATES {
            let (finish, finished) = std::sync::mpsc::channel::<()>();
            assert!(limiter.clone().run(move || finished.recv()).now_or_never().is_none());
            unfinished.push(finish);
        }
        assert_eq!(limiter.0.available_permits(), 0);
        unfinished.pop();
        assert_eq!(limiter.run(|| 7).await, Some(7));
    }
}
