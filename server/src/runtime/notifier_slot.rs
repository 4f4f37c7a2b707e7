//! Holds what this server's notifier last said about itself. The notifier is part of the binary, not of this crate.

use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::NotifierStatus;
use std::sync::Mutex;
use std::time::Instant;

/// The notifier's latest status, and when it was set.
#[derive(Default)]
pub(crate) struct NotifierSlot(Mutex<Option<(NotifierStatus, Instant)>>);

impl NotifierSlot {
    pub(crate) fn set(&self, status: NotifierStatus) {
        *self.0.locked() = Some((status, Instant::now()));
    }

    /// Returns the status with its age, from which the other servers can tell that the notifier hangs.
    pub(crate) fn get(&self) -> Option<NotifierStatus> {
        let (status, set_at) = self.0.locked().clone()?;
        let age_ms = u64::try_from(set_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        Some(NotifierStatus { age_ms, ..status })
    }
}
