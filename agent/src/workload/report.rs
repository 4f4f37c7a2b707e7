//! The workload report for the servers: how many workloads this host has and what problems they have.
//!
//! The latest report is sent once per stream. Each new problem is also queued as an Event.

use crate::workload::desired::{Desired, State};
use fairlead_proto::v1::WorkloadReport;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;

/// Maximum number of problems listed in a report.
pub const NAMED: usize = 20;
/// Maximum number of queued Events. When the queue is full, new ones are dropped.
const EVENTS: usize = 20;

/// Holds the latest [`WorkloadReport`] and the Events that are waiting to be sent.
#[derive(Default)]
pub struct Report {
    inner: Mutex<Inner>,
    changed: Notify,
}

#[derive(Default)]
struct Inner {
    newest: Option<WorkloadReport>,
    is_sent: bool,
    problems: BTreeSet<String>,
    events: VecDeque<String>,
}

impl Report {
    /// Updates the report and queues an Event for each new problem. Returns whether any Events are queued.
    pub fn tell(&self, desired: &Desired, problems: Vec<String>) -> bool {
        let mut found: BTreeMap<String, u32> = BTreeMap::new();
        for wanted in desired.pods.values() {
            *found.entry(wanted.source.name().to_owned()).or_default() += 1;
        }
        let stopped = desired.pods.values().filter(|wanted| wanted.state == State::Stopped).count();
        let problems: BTreeSet<String> = problems.into_iter().collect();
        let mut inner = self.lock();
        let fresh: Vec<String> = problems.difference(&inner.problems).cloned().collect();
        for problem in fresh {
            tracing::warn!(problem, "found a problem with a workload on this host");
            if inner.events.len() < EVENTS {
                inner.events.push_back(problem);
            }
        }
        let report = WorkloadReport {
            found,
            stopped: u32::try_from(stopped).unwrap_or(u32::MAX),
            problems: problems.iter().take(NAMED).cloned().collect(),
            problem_count: u32::try_from(problems.len()).unwrap_or(u32::MAX),
        };
        inner.problems = problems;
        if inner.newest.as_ref() != Some(&report) {
            inner.newest = Some(report);
            inner.is_sent = false;
            self.changed.notify_one();
        }
        !inner.events.is_empty()
    }

    /// Removes and returns the oldest queued Event.
    pub fn event(&self) -> Option<String> {
        self.lock().events.pop_front()
    }

    /// Returns an Event that could not be sent to the front of the queue.
    pub fn put_back(&self, event: String) {
        self.lock().events.push_front(event);
    }

    /// Marks the report as unsent, so that a new stream sends it again.
    pub fn again(&self) {
        self.lock().is_sent = false;
        self.changed.notify_one();
    }

    /// Returns the report if it has not been sent yet, and marks it sent.
    pub fn take(&self) -> Option<WorkloadReport> {
        let mut inner = self.lock();
        let due = inner.newest.clone().filter(|_| !inner.is_sent);
        inner.is_sent = true;
        due
    }

    /// Waits until there may be an unsent report.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_new_problems_as_events_and_sends_report_once() {
        let report = Report::default();
        assert_eq!(report.take(), None);
        assert!(report.tell(&Desired::default(), vec!["a".into()]));
        assert_eq!(report.take().map(|report| report.problem_count), Some(1));
        assert_eq!((report.take(), report.event(), report.event()), (None, Some("a".into()), None));
        assert!(!report.tell(&Desired::default(), vec!["a".into()]));
        report.again();
        assert!(report.take().is_some());
        assert!(!report.tell(&Desired::default(), vec![]));
        assert!(report.tell(&Desired::default(), (0..30).map(|n| format!("{n:02}")).collect()));
        let told = report.take().unwrap();
        assert_eq!((told.problems.len(), told.problem_count), (NAMED, 30));
        assert_eq!(std::iter::from_fn(|| report.event()).count(), EVENTS);
    }
}
