//! Limits concurrent lists and queries of the history, each of which can read and render thousands of objects.
//!
//! Each identity queues behind its own lists first, so a caller that sends many delays others by at most a list or two.

use crate::pki::Identity;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::simulation::spawn_blocking;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};
use tonic::Status;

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

impl ListPermit {
    /// Runs `work` off the runtime's threads, and returns its result with the permit.
    ///
    /// The work cannot be cancelled. It keeps the permit, so clients that give up and try again stay within the limit.
    pub(crate) async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<(T, Self), Status> {
        spawn_blocking(move || (work(), self)).await.map_err(|error| Status::internal(error.to_string()))
    }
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

    /// Waits for a permit, and runs `work` with it off the runtime's threads.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        identity: &Identity,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let permit = self.acquire(identity).await.map_err(|_| Status::unavailable("the server is shutting down"))?;
        let (output, _permit) = permit.run(work).await?;
        Ok(output)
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
    use futures::FutureExt as _;

    #[tokio::test]
    async fn abandoned_list_keeps_its_permit_until_its_work_ends() {
        let limiter = ListLimiter::default();
        let (finish, finished) = std::sync::mpsc::channel::<()>();
        let abandoned = limiter.run(&Identity::Unsecured, move || finished.recv()).now_or_never();
        assert!(abandoned.is_none());
        assert_eq!(limiter.global.available_permits(), MAX_CONCURRENT_LISTS - 1);
        drop(finish);
        let all = u32::try_from(MAX_CONCURRENT_LISTS).unwrap();
        drop(limiter.global.acquire_many(all).await.unwrap());
    }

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
