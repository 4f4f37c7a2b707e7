//! Alarms: conditions that need an operator, shown by `fairlead status` and in metrics.

use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::MemberStatus;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// The names of all alarms.
pub const ALARMS: &[&str] = &[
    "address",
    "audit",
    "backup",
    "disk",
    "disk-stall",
    "divergence",
    "hang",
    "mass-failure",
    "peer-link",
    "rollback",
    "space",
    "twins",
];

/// The part of its message that identifies the alarm `disk-stall`. A member's status has only the messages.
pub(crate) const DISK_STALLED: &str = "disk has stalled";

/// Returns whether a member has raised the alarm `disk-stall`.
#[must_use]
pub fn is_disk_stalled(member: &MemberStatus) -> bool {
    member.alarms.iter().any(|alarm| alarm.contains(DISK_STALLED))
}

/// The active alarms and their messages, by name.
#[derive(Default)]
pub struct Alarms(Mutex<BTreeMap<&'static str, String>>);

impl Alarms {
    /// Raises the alarm `name` or replaces its message. `None` clears it.
    pub fn set(&self, name: &'static str, message: Option<String>) {
        debug_assert!(ALARMS.contains(&name), "unknown alarm name: {name}");
        let mut alarms = self.0.locked();
        match message {
            Some(message) => {
                if alarms.insert(name, message.clone()).is_none() {
                    tracing::error!(alarm = name, sentence = message, "alarm raised");
                }
            }
            None => {
                if alarms.remove(name).is_some() {
                    tracing::info!(alarm = name, "alarm cleared");
                }
            }
        }
    }

    /// Returns the names of the active alarms.
    #[must_use]
    pub fn names(&self) -> Vec<&'static str> {
        self.0.locked().keys().copied().collect()
    }

    /// Returns the messages of the active alarms.
    #[must_use]
    pub fn list(&self) -> Vec<String> {
        self.0.locked().values().cloned().collect()
    }
}
