//! Liveness check for the watchdog: Raft's core loop responds and committed entries are being applied.

use crate::raft::Consensus;
use crate::raft::core_state;
use crate::raft::health::disk_stall::SLOW_CALL;
use fairlead_proto::lock::MutexExt as _;
use std::time::{Duration, Instant};

/// Upper bound on the time needed to apply one entry or install one snapshot.
const APPLY_STALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Detects a stalled state machine. While entries are pending, holds the applied index and when it was first observed.
#[derive(Debug, Default)]
pub(in crate::raft) struct ApplyProgress(Option<(u64, Instant)>);

impl ApplyProgress {
    /// Returns `false` if committed entries are pending and `applied` has not advanced for [`APPLY_STALL_TIMEOUT`].
    fn check_progress(&mut self, committed: u64, applied: u64, now: Instant) -> bool {
        match self.0 {
            _ if applied >= committed => {
                self.0 = None;
                true
            }
            Some((previous, since)) if previous == applied => now.duration_since(since) < APPLY_STALL_TIMEOUT,
            _ => {
                self.0 = Some((applied, now));
                true
            }
        }
    }
}

impl Consensus {
    /// Returns whether Raft's core loop responds and the state machine is making progress, or both are waiting for the
    /// disk. A restart would not help then, and would silence the alarm.
    ///
    /// Waits indefinitely for the core loop, so the caller must apply a timeout.
    pub async fn is_responsive(&self) -> bool {
        tokio::select! {
            biased;
            () = self.inner.disk.calls.exceeds(SLOW_CALL) => true,
            is_progressing = self.is_progressing() => is_progressing,
        }
    }

    async fn is_progressing(&self) -> bool {
        let committed =
            core_state::read(&self.inner.raft, |state| state.local_committed().map_or(0, |id| id.index)).await;
        let Some(committed) = committed else { return false };
        let applied = self.inner.published.borrow().index;
        let mut progress = self.inner.apply_progress.locked();
        progress.check_progress(committed, applied, Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_stalled_apply() {
        let start = Instant::now();
        let mut progress = ApplyProgress::default();
        let mut check_at = |seconds: u64, committed: u64, applied: u64| {
            progress.check_progress(committed, applied, start + Duration::from_secs(seconds))
        };
        assert!(check_at(0, 7, 7));
        assert!(check_at(10, 9, 7) && check_at(600, 9, 7), "a slow step is not a stall");
        assert!(check_at(605, 12, 8) && check_at(1_200, 12, 8), "progress resets the timer");
        assert!(!check_at(1_206, 900, 8), "commits without applies are a stall");
        assert!(check_at(1_210, 900, 900) && check_at(1_220, 901, 900) && check_at(1_230, 901, 900));
    }
}
