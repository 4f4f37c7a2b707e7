//! Trace contexts of recent changes, recorded when an entry is applied so that deltas can propagate them to agents.
//!
//! The buffer is bounded and in memory only. It is not replicated state, so tracing cannot affect the state machine. A
//! context is recorded before its change is published, so any reader that sees the revision also finds the context.

use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::trace::MAX_CONTEXTS_PER_DELTA;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum number of contexts retained.
const CAPACITY: usize = 256;

/// The trace contexts of the most recent traced changes, by revision.
#[derive(Default)]
pub struct TraceContexts {
    newest: AtomicU64,
    changes: Mutex<VecDeque<(u64, String)>>,
}

impl TraceContexts {
    /// Records the trace context of an entry under its last revision. Revisions must increase from call to call.
    pub fn record(&self, revision: u64, traceparent: String) {
        let mut changes = self.changes.locked();
        if changes.len() == CAPACITY {
            changes.pop_front();
        }
        changes.push_back((revision, traceparent));
        self.newest.store(revision, Ordering::Release);
    }

    /// Returns up to four contexts of changes with revisions in `(after, through]`, newest first.
    #[must_use]
    pub fn between(&self, after: u64, through: u64) -> Vec<String> {
        if self.newest.load(Ordering::Acquire) <= after {
            return Vec::new();
        }
        let changes = self.changes.locked();
        let newest = changes.iter().rev().take_while(|(revision, _)| *revision > after);
        newest
            .filter(|(revision, _)| *revision <= through)
            .take(MAX_CONTEXTS_PER_DELTA)
            .map(|(_, context)| context.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returns_newest_contexts_in_revision_range() {
        let contexts = TraceContexts::default();
        assert!(contexts.between(0, u64::MAX).is_empty());
        for revision in [3, 5, 9] {
            contexts.record(revision, format!("of {revision}"));
        }
        assert_eq!(contexts.between(3, 9), ["of 9", "of 5"]);
        assert_eq!(contexts.between(0, 4), ["of 3"]);
        assert!(contexts.between(9, 20).is_empty() && contexts.between(5, 8).is_empty());
        for revision in 10..1_000 {
            contexts.record(revision, format!("of {revision}"));
        }
        assert_eq!(contexts.between(0, 1_000).len(), MAX_CONTEXTS_PER_DELTA);
        assert!(contexts.between(0, 500).is_empty(), "old contexts are evicted");
    }
}
