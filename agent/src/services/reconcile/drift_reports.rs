//! Accumulates repaired drift until it is reported to a server. Only the first few names and a total count are stored.

use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::DriftReport;
use std::sync::Mutex;
use tokio::sync::Notify;

/// Maximum number of names in one report.
pub const MAX_NAMES: usize = 20;

/// The pending [`DriftReport`], written by the reconciler and sent by the sync task.
#[derive(Default)]
pub struct DriftReports {
    pending: Mutex<DriftReport>,
    changed: Notify,
}

impl DriftReports {
    /// Records `count` repairs, of which `names` describes the first few.
    pub fn record(&self, names: Vec<String>, count: u64) {
        let mut pending = self.pending.locked();
        pending.count += count;
        pending.names.extend(names);
        pending.names.truncate(MAX_NAMES);
        drop(pending);
        self.changed.notify_one();
    }

    /// Takes the pending report, or returns `None` if nothing was repaired.
    #[must_use]
    pub fn take(&self) -> Option<DriftReport> {
        let report = std::mem::take(&mut *self.pending.locked());
        if report.count > 0 { Some(report) } else { None }
    }

    /// Requeues a report that could not be sent, merging it with any newer repairs.
    pub fn requeue(&self, report: DriftReport) {
        let mut pending = self.pending.locked();
        // The requeued names go first, because a report keeps the earliest ones.
        let newer = std::mem::replace(&mut *pending, report);
        pending.count += newer.count;
        pending.names.extend(newer.names);
        pending.names.truncate(MAX_NAMES);
        drop(pending);
        self.changed.notify_one();
    }

    /// Waits until a report may be pending.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_names_and_merges_requeued_report() {
        let reports = DriftReports::default();
        assert_eq!(reports.take(), None);
        reports.record((0..MAX_NAMES + 3).map(|n| format!("rule {n}")).collect(), 25);
        let report = reports.take().unwrap();
        assert_eq!((report.names.len(), report.count), (MAX_NAMES, 25));
        assert_eq!(reports.take(), None);
        reports.record(vec!["later".to_owned()], 1);
        reports.requeue(DriftReport { names: vec!["first".into()], count: 1 });
        assert_eq!(reports.take(), Some(DriftReport { names: vec!["first".into(), "later".into()], count: 2 }));
    }
}
