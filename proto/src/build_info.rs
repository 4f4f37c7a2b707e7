//! The commit that the running program was built from.
//!
//! The program sets it at startup. As a constant of this crate, it would make every commit rebuild the whole workspace.

use std::sync::OnceLock;

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Sets the commit that servers and agents report. Only the first call has an effect.
pub fn set_commit(commit: &'static str) {
    let _ = COMMIT.set(commit);
}

/// Returns the commit, which is empty if it is unknown.
#[must_use]
pub fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or_default()
}
