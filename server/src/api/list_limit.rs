//! Limits concurrent list requests, each of which can read and render thousands of objects.
//!
//! Each identity queues behind its own lists first, so a caller that sends many delays others by at most a list or two.

use crate::pki::Identity;
use fairlead_proto::lock::MutexExt as _;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

/// Maximum number of lists built concurrently.
const MAX_CONCURRENT_LISTS: usize = 4;
/// Maximum number of lists per identity that are running or waiting for a global permit.
const MAX_LISTS_PER_IDENTITY: usize = 2;

/// Limits concurrent lists, in total and per identity.
#[derive(Clone)]
pub struct ListLimiter {
    global: Arc<Semaphore>,
    per_identity: Arc<Mutex<HashMap<Identity, Weak<Semaphore>>>>,
}

/// A permit to build one list.
pub struct ListPermit {
    _global: OwnedSemaphorePermit,
    _per_identity: OwnedSemaphorePermit,
}

impl Default for ListLimiter {
    fn default() -> Self {
        Self { global: Arc::new(Semaphore::new(MAX_CONCURRENT_LISTS)), per_identity: Arc::default() }
    }
}

impl ListLimiter {
    /// Waits for a permit.
    ///
    /// # Errors
    /// Fails only if a semaphore is closed, which never happens.
    pub async fn acquire(&self, identity: &Identity) -> Result<ListPermit, AcquireError> {
        let identity_permit = self.identity_semaphore(identity).acquire_owned().await?;
        Ok(ListPermit { _global: self.global.clone().acquire_owned().await?, _per_identity: identity_permit })
    }

    /// Returns the semaphore for `identity`. Without TLS all callers share one identity, so it gets the full limit.
    fn identity_semaphore(&self, identity: &Identity) -> Arc<Semaphore> {
        let mut per_identity = self.per_identity.locked();
        let identity = identity.principal();
        if let Some(semaphore) = per_identity.get(&identity).and_then(Weak::upgrade) {
            return semaphore;
        }
        per_identity.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(if identity == Identity::Unsecured {
            MAX_CONCURRENT_LISTS
        } else {
            MAX_LISTS_PER_IDENTITY
        }));
        per_identity.insert(identity, Arc::downgrade(&semaphore));
        semaphore
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn many_lists_from_one_identity_do_not_block_others() {
        let limiter = ListLimiter::default();
        let (greedy, other) = (Identity::user("greedy", Vec::new()), Identity::user("other", Vec::new()));
        let lists: Vec<_> = (0..200)
            .map(|_| {
                let (limiter, greedy) = (limiter.clone(), greedy.clone());
                tokio::spawn(async move {
                    let _permit = limiter.acquire(&greedy).await;
                    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                })
            })
            .collect();
        tokio::task::yield_now().await;
        let started = tokio::time::Instant::now();
        drop(limiter.acquire(&other).await);
        assert_eq!(started.elapsed().as_secs(), 0, "one identity must not take every permit");
        for list in lists {
            list.await.unwrap();
        }
        assert_eq!(started.elapsed().as_secs(), 100, "one identity runs two lists at a time");
        drop(limiter.acquire(&other).await);
        assert_eq!(limiter.per_identity.lock().unwrap().len(), 1, "idle identities must not be tracked");
    }
}
