//! Recent drift repairs and endpoint ejections reported by agents, stored as events in the memory of the server that
//! received them.
//!
//! They are not replicated: a transient error in one kernel is not cluster state, and a flood of repairs must not
//! become a flood of log entries. The events are lost when the server restarts, but remain in the agents' logs.

use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{DriftReport, EjectionReport, HistoryEvent, Kind};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Mutex;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::sync::drift::*;

/// Maximum number of drift events retained.
pub const MAX_EVENTS: usize = 256;
/// Maximum number of ejection events retained. One dead host causes some on every node, so they have their own limit.
const MAX_EJECTION_EVENTS: usize = 1_024;
/// Maximum number of ejections, and of readmissions, that are taken from one report.
const MAX_EJECTIONS_PER_REPORT: usize = 100;
/// Maximum number of names listed in one event.
const MAX_NAMES: usize = 20;
/// Maximum length of a name, in characters.
const MAX_NAME_CHARS: usize = 200;

/// A bounded log of the most recent drift and ejection events.
#[derive(Default)]
pub struct DriftLog(Mutex<Events>);

#[derive(Default)]
struct Events {
    repairs: VecDeque<HistoryEvent>,
    ejections: VecDeque<HistoryEvent>,
}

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
        push_bounded(&mut self.0.locked().repairs, event, MAX_EVENTS);
    }

    /// Records a node's ejections and readmissions as events of their Services. Malformed entries, and those for which
    /// `exists` returns `false`, are dropped.
    pub(super) fn record_ejections(
        &self,
        node: &str,
        report: &EjectionReport,
        exists: impl Fn(&Key) -> bool,
        revision: u64,
        time: &str,
    ) {
        let ejected = report.ejected.iter().take(MAX_EJECTIONS_PER_REPORT).map(|entry| (entry, true));
        let readmitted = report.readmitted.iter().take(MAX_EJECTIONS_PER_REPORT).map(|entry| (entry, false));
        for (entry, is_ejected) in ejected.chain(readmitted) {
            let service =
                entry.service.split_once('/').map(|(namespace, name)| Key::new(Kind::Service, namespace, name));
            let (Some(service), Ok(endpoint)) = (service.filter(&exists), entry.endpoint.parse::<SocketAddr>()) else {
                continue;
            };
            let (event_type, reason, message) = if is_ejected {
                let cause = ejection_cause(&entry.reason);
                ("Warning", "EndpointEjected", format!("node {node} ejected endpoint {endpoint}: {cause}"))
            } else {
                let seconds = entry.duration_ms.div_ceil(1_000);
                ("Normal", "EndpointReadmitted", format!("node {node} readmitted endpoint {endpoint} after {seconds}s"))
            };
            let event = HistoryEvent {
                revision,
                time: time.to_owned(),
                r#type: event_type.to_owned(),
                reason: reason.to_owned(),
                key: Some(service.to_wire()),
                message,
            };
            push_bounded(&mut self.0.locked().ejections, event, MAX_EJECTION_EVENTS);
        }
    }

    /// Returns the drift events and then the ejection events, each oldest first.
    #[must_use]
    pub fn events(&self) -> Vec<HistoryEvent> {
        let events = self.0.locked();
        events.repairs.iter().chain(&events.ejections).cloned().collect()
    }
}

fn push_bounded(events: &mut VecDeque<HistoryEvent>, event: HistoryEvent, limit: usize) {
    if events.len() >= limit {
        events.pop_front();
    }
    events.push_back(event);
}

fn ejection_cause(reason: &str) -> &'static str {
    match reason {
        "Timeout" => "connections to it time out",
        "Refused" => "it refuses connections",
        "Unreachable" => "it is unreachable",
        _ => "connections to it fail",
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
    use fairlead_proto::v1::Ejection;

    fn ejection(service: &str, endpoint: &str, reason: &str) -> Ejection {
        Ejection { service: service.into(), endpoint: endpoint.into(), reason: reason.into(), duration_ms: 2_500 }
    }

    #[test]
    fn only_valid_ejections_of_existing_services_become_events() {
        let log = DriftLog::default();
        let ejected = vec![
            ejection("default/web", "10.0.0.1:80", "\x1b[2J"),
            ejection("default/absent", "10.0.0.1:80", "Timeout"),
            ejection("web", "10.0.0.1:80", "Timeout"),
            ejection("default/web", "nonsense", "Timeout"),
        ];
        let report = EjectionReport { ejected, readmitted: vec![ejection("default/web", "[fd00::1]:80", "Refused")] };
        log.record_ejections("n1", &report, |key| *key == Key::new(Kind::Service, "default", "web"), 1, "");
        let events: Vec<_> = log.events().iter().map(|event| format!("{}: {}", event.reason, event.message)).collect();
        assert_eq!(
            events,
            [
                "EndpointEjected: node n1 ejected endpoint 10.0.0.1:80: connections to it fail",
                "EndpointReadmitted: node n1 readmitted endpoint [fd00::1]:80 after 3s",
            ]
        );
    }

    #[test]
    fn flood_of_ejections_is_bounded_and_keeps_drift_events() {
        let log = DriftLog::default();
        log.record("n1", &DriftReport::default(), 1, String::new());
        let report =
            EjectionReport { ejected: vec![ejection("a/b", "10.0.0.1:80", "Timeout"); 500], readmitted: vec![] };
        log.record_ejections("n1", &report, |_| true, 2, "");
        assert_eq!(log.events().len(), 1 + MAX_EJECTIONS_PER_REPORT);
        (0..20).for_each(|_| log.record_ejections("n1", &report, |_| true, 2, ""));
        let events = log.events();
        assert_eq!((events.len(), events[0].reason.as_str()), (1 + MAX_EJECTION_EVENTS, "DriftRepaired"));
    }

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
