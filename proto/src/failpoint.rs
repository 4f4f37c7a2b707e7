//! Failpoints for crash-safety tests. A failpoint aborts the process between two storage steps, as a power failure
//! would.
//!
//! `FAIRLEAD_CRASH=NAME:N` aborts the process when it reaches the named [`Point`] for the Nth time. Failpoints exist
//! only in builds with debug assertions.

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::failpoint::*;

/// A location at which the process can be made to crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    /// A write batch has been assembled but not written.
    BeforeWrite,
    /// A batch has been written, and synced if required, but not acknowledged.
    Written,
    /// A vote is durable but has not been sent.
    VoteWritten,
    /// Entries have been applied and their responses sent, but the new state has not been written to the store.
    Answered,
    /// A prefix of the log has been purged.
    Purged,
    /// A snapshot file is complete and synced but has not been renamed to its final name.
    SnapshotWritten,
    /// A snapshot file has been renamed, but its directory has not been synced.
    SnapshotNamed,
    /// A received snapshot has become the current snapshot, but its state has not been installed.
    SnapshotAdopted,
    /// The snapshot's state is partly written, and the old state is still active.
    HalfInstalled,
    /// The snapshot's state is active, but the old state has not been deleted.
    Installed,
}

impl Point {
    /// All failpoints.
    pub const ALL: [Self; 10] = [
        Self::BeforeWrite,
        Self::Written,
        Self::VoteWritten,
        Self::Answered,
        Self::Purged,
        Self::SnapshotWritten,
        Self::SnapshotNamed,
        Self::SnapshotAdopted,
        Self::HalfInstalled,
        Self::Installed,
    ];
}

/// Returns the environment variable and value that make a process crash when it reaches `point` for the `nth` time,
/// counting from 1.
#[must_use]
pub fn env_setting(point: Point, nth: u64) -> (&'static str, String) {
    (ENV_VAR, format!("{point:?}:{nth}"))
}

const ENV_VAR: &str = "FAIRLEAD_CRASH";

/// Marks a failpoint. Does nothing in release builds.
#[cfg(not(debug_assertions))]
#[inline]
pub const fn pass(_: Point) {}

/// Marks a failpoint. Aborts the process if `FAIRLEAD_CRASH` selects this point and hit count.
#[cfg(debug_assertions)]
pub fn pass(point: Point) {
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicU64, Ordering};
    static SELECTED: OnceLock<Option<(Point, u64)>> = OnceLock::new();
    static HIT_COUNT: AtomicU64 = AtomicU64::new(0);
    let selected = SELECTED.get_or_init(|| {
        let value = std::env::var(ENV_VAR).ok()?;
        let (name, nth) = value.split_once(':')?;
        let point = Point::ALL.into_iter().find(|point| format!("{point:?}") == name)?;
        Some((point, nth.parse().ok()?))
    });
    if let Some((selected, nth)) = selected
        && *selected == point
        && HIT_COUNT.fetch_add(1, Ordering::Relaxed) + 1 == *nth
    {
        // Abort without unwinding, flushing or notifying anything.
        std::process::abort();
    }
}
