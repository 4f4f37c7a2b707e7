//! Limits concurrent list requests, each of which can read and render thousands of objects.
//!
//! Each identity queues behind its own lists first, so a caller that sends many delays others by at most a list or two.

use crate::pki::Identity;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

/// Maximum number of lists built concurrently.
const AT_ONCE: usize = 4;
/// Maximum number of lists per identity that are running or waiting for a global permit.
const OF_ONE: usize = 2;

/// Limits concurrent lists, in total and per identity.
#[derive(Clone)]
pub struct Turns {
    places: Arc<Semaphore>,
    lines: Arc<Mutex<HashMap<Identity, Weak<Semaphore>>>>,
}

/// A permit to build one list.
pub struct Turn {
    _place: OwnedSemaphorePermit,
    _own: OwnedSemaphorePermit,
}

impl Default for Turns {
    fn default() -> Self {
        Self { places: Arc::new(Semaphore::new(AT_ONCE)), lines: Arc::default() }
    }
}

impl Turns {
    /// Waits for a permit.
    ///
    /// # Errors
    /// Fails only if a semaphore is closed, which never happens.
    pub async fn take(&self, who: &Identity) -> Result<Turn, AcquireError> {
        let own = self.line(who).acquire_owned().await?;
        Ok(Turn { _place: self.places.clone().acquire_owned().await?, _own: own })
    }

    /// Returns the semaphore for `identity`. Without TLS all callers share one identity, so it gets the full limit.
    fn line(&self, who: &Identity) -> Arc<Semaphore> {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        let who = who.person();
        if let Some(line) = lines.get(&who).and_then(Weak::upgrade) {
            return line;
        }
        lines.retain(|_, line| line.strong_count() > 0);
        let line = Arc::new(Semaphore::new(if who == Identity::Unsecured { AT_ONCE } else { OF_ONE }));
        lines.insert(who, Arc::downgrade(&line));
        line
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn many_lists_from_one_identity_do_not_block_others() {
        let turns = Turns::default();
        let (greedy, other) = (Identity::user("greedy", Vec::new()), Identity::user("other", Vec::new()));
        let lists: Vec<_> = (0..200)
            .map(|_| {
                let (turns, greedy) = (turns.clone(), greedy.clone());
                tokio::spawn(async move {
                    let _permit = turns.take(&greedy).await;
                    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                })
            })
            .collect();
        tokio::task::yield_now().await;
        let begun = tokio::time::Instant::now();
        drop(turns.take(&other).await);
        assert_eq!(begun.elapsed().as_secs(), 0, "one identity must not take every permit");
        for list in lists {
            list.await.unwrap();
        }
        assert_eq!(begun.elapsed().as_secs(), 100, "one identity runs two lists at a time");
        drop(turns.take(&other).await);
        assert_eq!(turns.lines.lock().unwrap().len(), 1, "idle identities must not be tracked");
    }
}
