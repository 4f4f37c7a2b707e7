//! What is known about the delivery of large messages to one member.
//!
//! Pings and heartbeats fit in any packet, so they pass a link that drops full-size ones. A stream that stalls therefore
//! starts *checks*: pings that are larger than any packet, in both directions. They repeat until one passes.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// The padding of a check, which exceeds a jumbo frame.
pub(in crate::raft) const CHECK_BYTES: usize = 10_000;
/// This many failures in a row take longer than a leader needs to hand over, if it is at fault.
const LASTING_FAILURES: u32 = 3;

#[derive(Default)]
pub(in crate::raft) struct DataLink {
    /// The failed checks in a row. A stalled stream counts as the first.
    failures: AtomicU32,
}

impl DataLink {
    pub(in crate::raft) fn record_stall(&self) {
        self.failures.fetch_max(1, Relaxed);
    }

    pub(in crate::raft) fn record_failed_check(&self) {
        self.failures.fetch_add(1, Relaxed);
    }

    /// Records that a large message has arrived.
    pub(in crate::raft) fn record_delivery(&self) {
        self.failures.store(0, Relaxed);
    }

    pub(in crate::raft) fn has_failed(&self) -> bool {
        self.failures.load(Relaxed) > 0
    }

    /// Returns whether the link has failed for so long that waiting is no remedy.
    pub(in crate::raft) fn is_blocked(&self) -> bool {
        self.failures.load(Relaxed) >= LASTING_FAILURES
    }
}
