//! The workload report for the servers: how many workloads this host has and what problems they have.
//!
//! The latest report is sent once per stream. Each new problem is also queued as an Event.

use crate::pods::workload::desired::{DesiredPods, WorkloadState};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::WorkloadReport;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Mutex;
use tokio::sync::Notify;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::workload::report::*;

/// Maximum number of problems listed in a report.
pub const MAX_REPORTED_PROBLEMS: usize = 20;
/// Maximum number of queued Events. When the queue is full, new ones are dropped.
const MAX_QUEUED_EVENTS: usize = 20;

/// Holds the latest [`WorkloadReport`] and the Events that are waiting to be sent.
#[derive(Default)]
pub struct WorkloadReporter {
    inner: Mutex<Inner>,
    changed: Notify,
}

#[derive(Default)]
struct Inner {
    latest: Option<WorkloadReport>,
    is_sent: bool,
    problems: BTreeSet<String>,
    events: VecDeque<String>,
}

impl WorkloadReporter {
    /// Updates the report and queues an Event for each new problem. Returns whether any Events are queued.
    pub fn update(&self, desired: &DesiredPods, problems: Vec<String>) -> bool {
        let mut found: BTreeMap<String, u32> = BTreeMap::new();
        for desired_pod in desired.pods.values() {
            *found.entry(desired_pod.source.name().to_owned()).or_default() += 1;
        }
        let stopped = desired.pods.values().filter(|desired_pod| desired_pod.state == WorkloadState::Stopped).count();
        let problems: BTreeSet<String> = problems.into_iter().collect();
        let mut inner = self.inner.locked();
        let new_problems: Vec<String> = problems.difference(&inner.problems).cloned().collect();
        for problem in new_problems {
            tracing::warn!(problem, "found a problem with a workload on this host");
            if inner.events.len() < MAX_QUEUED_EVENTS {
                inner.events.push_back(problem);
            }
        }
        let report = WorkloadReport {
            found,
            stopped: u32::try_from(stopped).unwrap_or(u32::MAX),
            problems: problems.iter().take(MAX_REPORTED_PROBLEMS).cloned().collect(),
            problem_count: u32::try_from(problems.len()).unwrap_or(u32::MAX),
        };
        inner.problems = problems;
        if inner.latest.as_ref() != Some(&report) {
            inner.latest = Some(report);
            inner.is_sent = false;
            self.changed.notify_one();
        }
        !inner.events.is_empty()
    }

    /// Removes and returns the oldest queued Event.
    pub fn pop_event(&self) -> Option<String> {
        self.inner.locked().events.pop_front()
    }

    /// Returns an Event that could not be sent to the front of the queue.
    pub fn requeue_event(&self, event: String) {
        self.inner.locked().events.push_front(event);
    }

    /// Returns the report, if the workloads have been discovered.
    pub(crate) fn latest(&self) -> Option<WorkloadReport> {
        self.inner.locked().latest.clone()
    }

    /// Marks the report as unsent, so that a new stream sends it again.
    pub fn resend(&self) {
        self.inner.locked().is_sent = false;
        self.changed.notify_one();
    }

    /// Returns the report if it has not been sent yet, and marks it sent.
    pub fn take_unsent(&self) -> Option<WorkloadReport> {
        let mut inner = self.inner.locked();
        let unsent = inner.latest.clone().filter(|_| !inner.is_sent);
        inner.is_sent = true;
        unsent
    }

    /// Waits until there may be an unsent report.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_new_problems_as_events_and_sends_report_once() {
        let report = WorkloadReporter::default();
        assert_eq!(report.take_unsent(), None);
        assert!(report.update(&DesiredPods::default(), vec!["a".into()]));
        assert_eq!(report.take_unsent().map(|report| report.problem_count), Some(1));
        assert_eq!((report.take_unsent(), report.pop_event(), report.pop_event()), (None, Some("a".into()), None));
        assert!(!report.update(&DesiredPods::default(), vec!["a".into()]));
        report.resend();
        assert!(report.take_unsent().is_some());
        assert!(!report.update(&DesiredPods::default(), vec![]));
        assert!(report.update(&DesiredPods::default(), (0..30).map(|n| format!("{n:02}")).collect()));
        let sent = report.take_unsent().unwrap();
        assert_eq!((sent.problems.len(), sent.problem_count), (MAX_REPORTED_PROBLEMS, 30));
        assert_eq!(std::iter::from_fn(|| report.pop_event()).count(), MAX_QUEUED_EVENTS);
    }
}
