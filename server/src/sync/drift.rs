//! Recent drift repairs reported by agents, stored as Node events in the memory of the server that received them.
//!
//! They are not replicated: a transient error in one kernel is not cluster state, and a flood of repairs must not
//! become a flood of log entries. The events are lost when the server restarts, but remain in the agents' logs.

use fairlead_proto::model::Key;
use fairlead_proto::v1::{DriftReport, HistoryEvent, Kind};
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Maximum number of events retained.
pub const KEPT: usize = 256;
/// Maximum number of names listed in one event.
const NAMES: usize = 20;
/// Maximum length of a name, in characters.
const NAME: usize = 200;

/// A bounded log of the most recent drift events.
#[derive(Default)]
pub struct Drifts(Mutex<VecDeque<HistoryEvent>>);

impl Drifts {
    /// Records a node's drift report as an event with the given revision and RFC 3339 time.
    pub fn note(&self, node: &str, report: &DriftReport, (revision, time): (u64, String)) {
        let event = HistoryEvent {
            revision,
            time,
            r#type: "Warning".to_owned(),
            reason: "DriftRepaired".to_owned(),
            key: Some(Key::new(Kind::Node, "", node).to_wire()),
            message: message(report),
        };
        let mut events = self.lock();
        if events.len() >= KEPT {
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

fn message(report: &DriftReport) -> String {
    let names: Vec<String> = report.names.iter().take(NAMES).map(|name| name.chars().take(NAME).collect()).collect();
    let more = report.count.saturating_sub(names.len() as u64);
    let rest = if more > 0 { format!("; and {more} more") } else { String::new() };
    format!("kernel rules were modified externally and have been repaired: {}{rest}", names.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_event_count_and_name_length() {
        let drifts = Drifts::default();
        let report = DriftReport { names: vec!["x".repeat(1_000), "chain b missing".into()], count: 5 };
        for revision in 0..KEPT as u64 + 2 {
            drifts.note("n1", &report, (revision, String::new()));
        }
        let events = drifts.events();
        assert_eq!((events.len(), events[0].revision), (KEPT, 2));
        let said = &events[0].message;
        assert!(said.ends_with("; chain b missing; and 3 more") && said.len() < 300, "{said}");
    }
}
