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

/// The part of its message by which clients up to 0.3.0 recognize the alarm `disk-stall`.
pub(crate) const DISK_STALLED: &str = "disk has stalled";

/// Returns whether a member has raised the alarm `disk-stall`.
#[must_use]
pub fn is_disk_stalled(member: &MemberStatus) -> bool {
    if member.alarm_names.is_empty() {
        return old_status_names_disk_stall(&member.alarms);
    }
    member.alarm_names.iter().any(|name| name == "disk-stall")
}

/// A status has only the alarms' messages if its member, or the server that relayed it, is of 0.3.0 or older.
fn old_status_names_disk_stall(messages: &[String]) -> bool {
    messages.iter().any(|message| message.contains(DISK_STALLED))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_stall_is_recognized_by_name_or_else_by_the_released_words() {
        let is_stalled = |names: &[&str], message: &str| {
            let alarm_names = names.iter().map(|name| (*name).to_owned()).collect();
            is_disk_stalled(&MemberStatus { alarm_names, alarms: vec![message.into()], ..MemberStatus::default() })
        };
        assert!(is_stalled(&["disk-stall"], "other words"));
        assert!(!is_stalled(&["backup"], "the backup's disk has stalled"));
        assert!(is_stalled(&[], "n1's disk has stalled: a call to /data has not returned for 9 s"));
        assert!(!is_stalled(&[], "other words"));
    }
}
