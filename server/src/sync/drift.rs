//! Recent drift repairs reported by agents, stored as Node events in the memory of the server that received them.
//!
//! They are not replicated: a transient error in one kernel is not cluster state, and a flood of repairs must not
//! become a flood of log entries. The events are lost when the server restarts, but remain in the agents' logs.

use fairlead_proto::model::Key;
use fairlead_proto::v1::{DriftReport, HistoryEvent, Kind};
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

#[doc(hidden)]
pub use crate::compat::sync::drift::*;

/// Maximum number of events retained.
pub const MAX_EVENTS: usize = 256;
/// Maximum number of names listed in one event.
const MAX_NAMES: usize = 20;
/// Maximum length of a name, in characters.
const MAX_NAME_CHARS: usize = 200;

/// A bounded log of the most recent drift events.
#[derive(Default)]
pub struct DriftLog(Mutex<VecDeque<HistoryEvent>>);

impl DriftLog {
    /// Records a node's drift report as an event with the given revision and RFC 3339 time.
    pub fn record(&self, node: &str, report: &DriftReport, revision: u64, time: String) {
        let event = HistoryEvent {
            revision,
            time,
            r#type: "Warning".to_owned(),
            reason: "DriftRepaired".to_owned(),
            key: Some(Key::new(Kind::Node, "", node).to_wire()),
            message: event_message(report),
        };
        let mut events = self.lock();
        if events.len() >= MAX_EVENTS {
            events.pop_front();
        }
        events.push_back(event);
    }

    /// Returns all events, oldest first.
    #[must_use]
    pub fn events(&self) -> Vec<HistoryEvent> {
        self.lock().iter().cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<HistoryEvent>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn event_message(report: &DriftReport) -> String {
    let names: Vec<String> =
        report.names.iter().take(MAX_NAMES).map(|name| name.chars().take(MAX_NAME_CHARS).collect()).collect();
    let omitted = report.count.saturating_sub(names.len() as u64);
    let suffix = if omitted > 0 { format!("; and {omitted} more") } else { String::new() };
    format!("kernel rules were modified externally and have been repaired: {}{suffix}", names.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_event_count_and_name_length() {
        let drifts = DriftLog::default();
        let report = DriftReport { names: vec!["x".repeat(1_000), "chain b missing".into()], count: 5 };
        for revision in 0..MAX_EVENTS as u64 + 2 {
            drifts.record("n1", &report, revision, String::new());
        }
        let events = drifts.events();
        assert_eq!((events.len(), events[0].revision), (MAX_EVENTS, 2));
        let text = &events[0].message;
        assert!(text.ends_with("; chain b missing; and 3 more") && text.len() < 300, "{text}");
    }
}
