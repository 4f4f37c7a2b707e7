//! The identity of the state's history. See [`crate::fork`].

use super::State;
use fairlead_proto::internal::v1::Entry;

/// The highest first revision that is taken from a clock, which it reaches in 2112. This leaves ample room below 2^53,
/// up to which JSON numbers are exact.
const MAX_CLOCK_REVISION: u64 = 1 << 52;
/// Range of the random offset that separates forks at the same clock reading. As a time it is shorter than a restart,
/// so it does not reorder forks.
pub(crate) const CLOCK_SPREAD: u64 = 1 << 16;
/// Range of the random offset that takes the place of a wrong clock.
const RANDOM_SPREAD: u64 = 1 << 42;

/// Returns the ID and the first revision of the history that `entry` starts, given the revision and clock of the forked
/// state.
///
/// A cluster issues far fewer than a million revisions a second, so a history never reaches the time, in microseconds,
/// at which another one starts. If the state is already ahead of the time, the time since its last entry separates its
/// forks instead.
pub(crate) fn new_history(revision: u64, state_ms: u64, entry: &Entry) -> (String, u64) {
    let micros = |ms: u64| ms.saturating_mul(1_000);
    let elapsed_ms = entry.at_ms.saturating_sub(state_ms);
    let from_clock = micros(entry.at_ms).max(revision.saturating_add(micros(elapsed_ms)));
    let start = if elapsed_ms > 0 && from_clock <= MAX_CLOCK_REVISION {
        from_clock + entry.history_seed % CLOCK_SPREAD
    } else {
        revision.saturating_add(1 + entry.history_seed % RANDOM_SPREAD)
    };
    (format!("{:016x}", entry.history_seed ^ start), start)
}

impl State {
    /// Returns the ID of the history. It is the cluster ID until the first fork, and empty while a history is pending.
    #[must_use]
    pub fn history_id(&self) -> &str {
        self.fork_id.as_deref().unwrap_or(&self.settings.cluster_id)
    }

    /// Returns true if this is not the cluster's first history, so that clients may hold revisions of another.
    #[must_use]
    pub fn is_forked(&self) -> bool {
        self.fork_id.is_some()
    }

    /// Returns true from a fork until the first entry after it.
    #[must_use]
    pub fn is_history_pending(&self) -> bool {
        self.fork_id.as_deref() == Some("")
    }

    /// Starts the pending history with the time and seed of `entry`.
    pub(crate) fn start_history(&mut self, entry: &Entry) {
        let (id, revision) = new_history(self.revision, self.at_ms, entry);
        (self.fork_id, self.revision) = (Some(id.into()), revision);
    }
}
