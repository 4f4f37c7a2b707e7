//! Accumulates repaired drift until it is reported to a server. Only the first few names and a total count are stored.

use fairlead_proto::v1::DriftReport;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;

/// Maximum number of names in one report.
pub const NAMES: usize = 20;

/// The pending [`DriftReport`], written by the reconciler and sent by the sync task.
#[derive(Default)]
pub struct Drifts {
    due: Mutex<DriftReport>,
    changed: Notify,
}

impl Drifts {
    /// Records `count` repairs, of which `names` describes the first few.
    pub fn note(&self, names: Vec<String>, count: u64) {
        let mut due = self.lock();
        due.count += count;
        due.names.extend(names);
        due.names.truncate(NAMES);
        drop(due);
        self.changed.notify_one();
    }

    /// Takes the pending report, or returns `None` if nothing was repaired.
    #[must_use]
    pub fn take(&self) -> Option<DriftReport> {
        Some(std::mem::take(&mut *self.lock())).filter(|report| report.count > 0)
    }

    /// Requeues a report that could not be sent, merging it with any newer repairs.
    pub fn put_back(&self, report: DriftReport) {
        let mut due = self.lock();
        let later = std::mem::replace(&mut *due, report);
        due.count += later.count;
        due.names.extend(later.names);
        due.names.truncate(NAMES);
        drop(due);
        self.changed.notify_one();
    }

    /// Waits until a report may be pending.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    fn lock(&self) -> MutexGuard<'_, DriftReport> {
        self.due.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_names_and_merges_requeued_report() {
        let drifts = Drifts::default();
        assert_eq!(drifts.take(), None);
        drifts.note((0..NAMES + 3).map(|n| format!("rule {n}")).collect(), 25);
        let report = drifts.take().unwrap();
        assert_eq!((report.names.len(), report.count), (NAMES, 25));
        assert_eq!(drifts.take(), None);
        drifts.note(vec!["later".to_owned()], 1);
        drifts.put_back(DriftReport { names: vec!["first".into()], count: 1 });
        assert_eq!(drifts.take(), Some(DriftReport { names: vec!["first".into(), "later".into()], count: 2 }));
    }
}
