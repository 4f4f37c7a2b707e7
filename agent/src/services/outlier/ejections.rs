//! The handle through which the reconciler, outlier detection and diagnostics share the ejections.
//!
//! When an endpoint starts or stops failing, detection marks its Services as outdated. The reconciler then calls
//! `take_outdated`, `plan` and `apply`, and `mark_programmed` once the kernel has the new rules.

use crate::plan::NodeFacts;
use crate::plan::compile::ServiceAdjuster;
use crate::plan::ejection::eject;
use crate::services::outlier::client_failures::ClientFailures;
use crate::services::outlier::state::{Change, State};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::{Ejection, EjectionReport};
use fairlead_proto::view::{NamespacedName, NodeView, ServiceView};
use std::borrow::Cow;
use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tokio::sync::{Notify, watch};

/// Maximum number of ejections in [`Ejections::list`].
const MAX_LISTED: usize = 1_000;
/// Maximum number of changes that wait for a server. The oldest are dropped.
const MAX_UNREPORTED: usize = 1_000;
/// Maximum number of changes in one report.
const MAX_REPORTED: usize = 100;

/// The endpoints that this node has ejected. Clones share their state.
#[derive(Clone, Default)]
pub struct Ejections(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// The changes that no server has been sent, oldest first.
    unreported: Mutex<VecDeque<Change>>,
    /// Wakes the reconciler.
    outdated: Notify,
    /// Wakes outlier detection.
    programmed: Notify,
    /// [`State::failing_locally`] as of the rules in the kernel.
    failing_locally: watch::Sender<BTreeSet<NamespacedName>>,
    client_failures: watch::Sender<ClientFailures>,
}

impl Ejections {
    /// Returns up to 1,000 of the ejections that are in the kernel.
    #[must_use]
    pub fn list(&self) -> Vec<Ejection> {
        let state = self.0.state.locked();
        state.list(Instant::now()).take(MAX_LISTED).collect()
    }

    /// Follows the Services with `externalTrafficPolicy: Local` for which, on some port and in some family, every
    /// endpoint on this node refuses connections or has been silent for seconds.
    pub(crate) fn failing_locally(&self) -> watch::Receiver<BTreeSet<NamespacedName>> {
        self.0.failing_locally.subscribe()
    }

    /// Follows the Services whose clients fail on this node.
    pub(crate) fn client_failures(&self) -> watch::Receiver<ClientFailures> {
        self.0.client_failures.subscribe()
    }

    /// Waits until [`Self::take_outdated`] may have something to return. Cancel safe.
    pub(crate) async fn outdated(&self) {
        self.0.outdated.notified().await;
    }

    /// Returns the Services that must be planned and compiled again.
    pub(crate) fn take_outdated(&self) -> BTreeSet<NamespacedName> {
        std::mem::take(&mut self.0.state.locked().outdated)
    }

    /// Selects the endpoints to eject for the `changed` Services, or for all if that is `None`.
    pub(crate) fn plan<'a>(
        &self,
        view: &NodeView,
        changed: Option<impl Iterator<Item = &'a NamespacedName>>,
        facts: &NodeFacts,
        adjust: ServiceAdjuster<'_>,
    ) {
        // This holds the lock for only one Service, so that detection can run in between.
        let plan_service = |name: &NamespacedName| {
            let service = view.services.get(name).map(|service| adjust(name, service));
            self.0.state.locked().plan(name, service.as_deref(), facts);
        };
        if let Some(changed) = changed {
            changed.for_each(plan_service);
            return;
        }
        // Without a list of changes, a deleted Service shows only by being recorded here and missing from the view.
        let mut deleted = Vec::new();
        for name in self.0.state.locked().services() {
            if !view.services.contains_key(name) {
                deleted.push(name.clone());
            }
        }
        view.services.keys().chain(&deleted).for_each(plan_service);
    }

    /// Returns `service` with the endpoints that [`Self::plan`] selected drained.
    pub(crate) fn apply<'a>(
        &self,
        name: &NamespacedName,
        service: Cow<'a, ServiceView>,
        facts: &NodeFacts,
    ) -> Cow<'a, ServiceView> {
        let state = self.0.state.locked();
        let ejected = state.planned(name);
        if ejected.is_empty() {
            return service;
        }
        Cow::Owned(eject(&service, ejected, facts))
    }

    /// Records that the kernel holds everything that was planned.
    pub(crate) fn mark_programmed(&self) {
        let changes = {
            let mut state = self.0.state.locked();
            let has_changed = *self.0.failing_locally.borrow() != state.failing_locally;
            if has_changed {
                self.0.failing_locally.send_replace(state.failing_locally.clone());
            }
            state.mark_programmed(Instant::now())
        };
        if changes.is_empty() {
            return;
        }
        // Detection can start the rescues and send the report.
        self.0.programmed.notify_one();
        for change in &changes {
            log_and_count(change);
        }
        let mut unreported = self.0.unreported.locked();
        unreported.extend(changes);
        let excess = unreported.len().saturating_sub(MAX_UNREPORTED);
        unreported.drain(..excess);
    }

    /// Updates [`Self::client_failures`], and wakes its receivers only if that changes it.
    pub(super) fn publish_client_failures(&self, failures: ClientFailures) {
        let has_changed = *self.0.client_failures.borrow() != failures;
        if has_changed {
            self.0.client_failures.send_replace(failures);
        }
    }

    /// Waits until an ejection has started or ended in the kernel. Cancel safe.
    pub(super) async fn programmed(&self) {
        self.0.programmed.notified().await;
    }

    /// Calls `update` with the state, and wakes the reconciler if a Service is outdated afterwards.
    pub(super) fn update<T>(&self, update: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.0.state.locked();
        // If a Service is outdated already, the reconciler has been woken for it.
        let was_current = state.outdated.is_empty();
        let result = update(&mut state);
        if was_current && !state.outdated.is_empty() {
            self.0.outdated.notify_one();
        }
        result
    }

    /// Passes the oldest unreported changes to `send`, and keeps them if it returns `false`.
    pub(super) fn report(&self, send: impl FnOnce(EjectionReport) -> bool) {
        let mut unreported = self.0.unreported.locked();
        let mut report = EjectionReport::default();
        // A report does not order its two lists, so it has only changes of one kind.
        for change in unreported.iter().take(MAX_REPORTED) {
            match change {
                Change::Ejected(ejection) if report.readmitted.is_empty() => {
                    report.ejected.push(ejection.clone());
                }
                Change::Readmitted(ejection) if report.ejected.is_empty() => {
                    report.readmitted.push(ejection.clone());
                }
                _ => break,
            }
        }
        let count = report.ejected.len() + report.readmitted.len();
        if count == 0 {
            return;
        }
        if send(report) {
            unreported.drain(..count);
        }
    }
}

fn log_and_count(change: &Change) {
    match change {
        Change::Ejected(Ejection { service, endpoint, reason, .. }) => {
            tracing::warn!(service, endpoint, reason, "ejected an endpoint because connections to it fail");
            metrics::counter!("fairlead_agent_ejections_total", "reason" => reason.clone()).increment(1);
        }
        Change::Readmitted(Ejection { service, endpoint, duration_ms, .. }) => {
            tracing::info!(service, endpoint, duration_ms, "readmitted an endpoint");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_keep_order_and_wait_for_a_server() {
        let ejections = Ejections::default();
        let ejected = std::iter::repeat_n(Change::Ejected(Ejection::default()), 101);
        let others = [Change::Readmitted(Ejection::default()), Change::Ejected(Ejection::default())];
        ejections.0.unreported.locked().extend(ejected.chain(others));
        let mut sizes = Vec::new();
        for is_connected in [false, true, true, true, true, true] {
            ejections.report(|report| {
                sizes.push((report.ejected.len(), report.readmitted.len()));
                is_connected
            });
        }
        assert_eq!(sizes, [(100, 0), (100, 0), (1, 0), (0, 1), (1, 0)]);
    }
}
