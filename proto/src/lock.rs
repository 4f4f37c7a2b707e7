//! Locks that stay usable after a thread has panicked while holding them.
//!
//! A daemon whose task panics shuts down in order, which needs the same locks. `parking_lot` does not poison either, but
//! its types would change released signatures and take `RefUnwindSafe` from the types that contain them.

use std::sync::{LockResult, Mutex, MutexGuard, PoisonError};

/// Returns the result of a lock operation, whether or not the lock is poisoned.
pub fn ignore_poison<T>(result: LockResult<T>) -> T {
    result.unwrap_or_else(PoisonError::into_inner)
}

/// Adds [`locked`](Self::locked) to [`Mutex`].
pub trait MutexExt<T: ?Sized> {
    /// Locks the mutex, ignoring poisoning.
    fn locked(&self) -> MutexGuard<'_, T>;
}

impl<T: ?Sized> MutexExt<T> for Mutex<T> {
    fn locked(&self) -> MutexGuard<'_, T> {
        ignore_poison(self.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locks_a_poisoned_mutex() {
        let mutex = Mutex::new(1);
        let panicked = std::panic::catch_unwind(|| {
            let mut value = mutex.locked();
            *value = 2;
            panic!("with the lock held");
        });
        assert!(panicked.is_err() && mutex.is_poisoned());
        assert_eq!(*mutex.locked(), 2);
    }
}
