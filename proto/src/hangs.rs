//! Tracks the blocking calls in progress in this process, so that a daemon can report those that do not return.

use crate::lock::MutexExt as _;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A call that takes longer than this is reported as hung.
pub const LIMIT: Duration = Duration::from_secs(10);

type Calls = BTreeMap<u64, (String, Instant)>;

static CALLS: Mutex<Calls> = Mutex::new(BTreeMap::new());
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// A call in progress. Dropping it ends the call.
#[derive(Debug)]
#[must_use = "the call ends when this is dropped"]
pub struct Call(u64);

/// Records the start of a call. `what` completes the sentence "... does not finish", as in "reading /etc/hosts".
pub fn track(what: impl Into<String>) -> Call {
    let (id, what) = (NEXT_ID.fetch_add(1, Ordering::Relaxed), what.into());
    calls().insert(id, (what, Instant::now()));
    Call(id)
}

/// Describes the calls that have been in progress for at least `limit`, in sorted order and without duplicates.
#[must_use]
pub fn older_than(limit: Duration) -> Vec<String> {
    let mut hung: Vec<String> =
        calls().values().filter(|(_, started)| started.elapsed() >= limit).map(|(what, _)| what.clone()).collect();
    hung.sort();
    hung.dedup();
    hung
}

impl Drop for Call {
    fn drop(&mut self) {
        calls().remove(&self.0);
    }
}

fn calls() -> MutexGuard<'static, Calls> {
    CALLS.locked()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_a_call_from_the_limit_until_it_ends() {
        let is_listed = |limit| older_than(limit).contains(&"reading a test file".to_owned());
        let call = track("reading a test file");
        assert!(is_listed(Duration::ZERO) && !is_listed(Duration::from_secs(3_600)));
        drop(call);
        assert!(!is_listed(Duration::ZERO));
    }
}
