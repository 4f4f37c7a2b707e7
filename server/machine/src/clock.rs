//! The cluster's clock, from which timestamps in objects and events are taken. It follows the timestamps of log entries.
//!
//! Members' clocks differ a little and entries overtake each other, so the clock ignores small steps back. It follows a
//! large one, because otherwise a single entry from the future would stop it until that time has come.
//!
//! No expiry depends on this clock: tokens and certificates are checked against each member's own, and leases and grace
//! periods are measured on monotonic clocks.

use crate::version::OPERATIONS_VERSION;

/// The largest step back that the clock ignores, in milliseconds.
pub const MAX_IGNORED_STEP_BACK_MS: u64 = 60_000;

/// Returns the clock's value after an entry with the timestamp `entry_ms`, which is 0 if the entry has none.
pub(crate) fn advance(now_ms: u64, entry_ms: u64, machine_version: u32) -> u64 {
    let is_correction = entry_ms != 0 && now_ms.saturating_sub(entry_ms) > MAX_IGNORED_STEP_BACK_MS;
    if is_correction && machine_version >= OPERATIONS_VERSION { entry_ms } else { now_ms.max(entry_ms) }
}
