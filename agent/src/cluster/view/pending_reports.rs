//! Tracks the latest readiness report of each pod on this node, and which reports are unsent.
//!
//! Memory is bounded by the number of pods. Every report is resent on a new stream, so none is lost when a stream
//! breaks.

use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::PodReadiness;
use fairlead_proto::view::NamespacedName;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use tokio::sync::Notify;

/// The latest [`PodReadiness`] of each pod, written by the probes and sent by the sync task.
#[derive(Default)]
pub struct PendingReports {
    inner: Mutex<Inner>,
    changed: Notify,
}

#[derive(Default)]
struct Inner {
    /// Boxed, because a map reserves room for up to twice as many values as it holds.
    reports: BTreeMap<NamespacedName, Box<PodReadiness>>,
    unsent: BTreeSet<NamespacedName>,
}

impl PendingReports {
    /// Records a pod's latest report and marks it unsent, unless it equals the previous one.
    pub fn record(&self, report: PodReadiness) {
        let name = NamespacedName::new(&report.namespace, &report.name);
        let mut inner = self.inner.locked();
        if inner.reports.get(&name).is_some_and(|known| **known == report) {
            return;
        }
        inner.reports.insert(name.clone(), Box::new(report));
        inner.unsent.insert(name);
        drop(inner);
        self.changed.notify_one();
    }

    /// Removes a pod's report.
    pub fn remove(&self, name: &NamespacedName) {
        let mut inner = self.inner.locked();
        inner.reports.remove(name);
        inner.unsent.remove(name);
    }

    pub(crate) fn ready_pods(&self) -> BTreeSet<NamespacedName> {
        let inner = self.inner.locked();
        inner.reports.iter().filter(|(_, report)| report.ready).map(|(name, _)| name.clone()).collect()
    }

    /// Marks every report unsent.
    pub fn resend_all(&self) {
        let mut inner = self.inner.locked();
        inner.unsent = inner.reports.keys().cloned().collect();
        drop(inner);
        self.changed.notify_one();
    }

    /// Returns up to `limit` unsent reports and marks them sent.
    #[must_use]
    pub fn take_unsent(&self, limit: usize) -> Vec<PodReadiness> {
        let mut inner = self.inner.locked();
        let names: Vec<_> = inner.unsent.iter().take(limit).cloned().collect();
        let reports =
            names.iter().filter_map(|name| inner.reports.get(name).map(|report| (**report).clone())).collect();
        for name in &names {
            inner.unsent.remove(name);
        }
        let has_more = !inner.unsent.is_empty();
        drop(inner);
        if has_more {
            self.changed.notify_one();
        }
        reports
    }

    /// Waits until there may be unsent reports.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn readiness(name: &str, ready: bool) -> PodReadiness {
        PodReadiness { namespace: "default".into(), name: name.into(), ready, ..PodReadiness::default() }
    }

    #[test]
    fn sends_only_changes_until_resend_all() {
        let pending = PendingReports::default();
        for name in ["a", "b", "c"] {
            pending.record(readiness(name, false));
        }
        assert_eq!(pending.take_unsent(2).len(), 2);
        assert_eq!(pending.take_unsent(2).len(), 1);
        pending.record(readiness("a", false));
        assert_eq!(pending.take_unsent(9).len(), 0);
        pending.record(readiness("a", true));
        assert_eq!(pending.take_unsent(9), [readiness("a", true)]);
        pending.remove(&NamespacedName::new("default", "b"));
        pending.resend_all();
        assert_eq!(pending.take_unsent(9), [readiness("a", true), readiness("c", false)]);
    }
}
