//! Liveness check for the watchdog: Raft's core loop responds and committed entries are being applied.

use crate::raft::Consensus;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

/// Upper bound on the time needed to apply one entry or install one snapshot.
const LONGEST_STEP: Duration = Duration::from_secs(600);

/// Detects a stalled state machine. While entries are pending, holds the applied index and when it was first observed.
#[derive(Debug, Default)]
pub(super) struct Applying(Option<(u64, Instant)>);

impl Applying {
    /// Returns `false` if committed entries are pending and `applied` has not advanced for [`APPLY_STALL_TIMEOUT`].
    fn judge(&mut self, (committed, applied): (u64, u64), now: Instant) -> bool {
        match self.0 {
            _ if applied >= committed => {
                self.0 = None;
                true
            }
            Some((before, since)) if before == applied => now.duration_since(since) < LONGEST_STEP,
            _ => {
                self.0 = Some((applied, now));
                true
            }
        }
    }
}

impl Consensus {
    /// Returns whether Raft's core loop responds and the state machine is making progress.
    ///
    /// Waits indefinitely for the core loop, so the caller must apply a timeout.
    pub async fn is_turning(&self) -> bool {
        let committed = self.inner.raft.with_raft_state(|state| state.local_committed().map_or(0, |id| id.index)).await;
        let Ok(committed) = committed else { return false };
        let applied = self.inner.published.borrow().index;
        let mut applying = self.inner.applying.lock().unwrap_or_else(PoisonError::into_inner);
        applying.judge((committed, applied), Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_stalled_apply() {
        let begun = Instant::now();
        let mut applying = Applying::default();
        let mut after = |seconds: u64, at| applying.judge(at, begun + Duration::from_secs(seconds));
        assert!(after(0, (7, 7)));
        assert!(after(10, (9, 7)) && after(600, (9, 7)), "a slow step is not a stall");
        assert!(after(605, (12, 8)) && after(1_200, (12, 8)), "progress resets the timer");
        assert!(!after(1_206, (900, 8)), "commits without applies are a stall");
        assert!(after(1_210, (900, 900)) && after(1_220, (901, 900)) && after(1_230, (901, 900)));
    }
}
