//! The changes to a Service's endpoints that depend on time. They are applied to the view's Services before compiling.
//!
//! - A *released* endpoint has left its Service through a selector or label change, while its pod keeps running. It
//!   gets no new connections, but is added back for a while so that it keeps its TCP connections.
//! - A *departed* endpoint has left a *closing* Service, which is one with the `close-on-unready` annotation. It is
//!   added back for a few seconds as not ready, because resetting its connections needs their conntrack entries.
//! - *Slow start* raises the weight of a newly ready endpoint in steps.

use crate::plan::closing::ClosingServices;
use crate::plan::release::ReleasedEndpoints;
use crate::plan::slow_start::SlowStartTracker;
use fairlead_proto::view::{NamespacedName, NodeView, ServiceView, ViewChanges};
use std::borrow::Cow;
use std::collections::BTreeSet;

/// Tracks the adjustments of all Services. Times are in milliseconds from an arbitrary fixed instant.
#[derive(Default)]
pub(super) struct Adjustments {
    slow_starts: SlowStartTracker,
    releases: ReleasedEndpoints,
    closing: ClosingServices,
    /// The time of the last update.
    now_ms: u64,
}

impl Adjustments {
    /// Advances the time to `now_ms`, and records the `touched` Services, or all if `visit_all` is set. Returns the
    /// Services that time has changed, which must be recompiled too.
    pub fn update(
        &mut self,
        view: &NodeView,
        touched: &ViewChanges,
        visit_all: bool,
        now_ms: u64,
    ) -> BTreeSet<NamespacedName> {
        let mut due = self.slow_starts.changed_between(self.now_ms, now_ms);
        self.now_ms = now_ms;
        // Recording comes before expiry, because an endpoint that is released again restarts its timer.
        self.releases.record(&touched.released, now_ms);
        due.append(&mut self.releases.expire(now_ms));
        due.append(&mut self.closing.expire(now_ms));

        if visit_all {
            // `touched` may not name the Services that were deleted.
            self.closing.retain(|name| view.services.contains_key(name));
            self.slow_starts.retain(|name| view.services.contains_key(name));
            self.releases.retain(|name| view.services.contains_key(name));
        }
        // Observing comes last, because it uses the released endpoints that remain after the steps above.
        for name in touched.services.union(&due) {
            self.observe(name, view.services.get(name));
        }
        if visit_all {
            for name in view.services.keys() {
                self.observe(name, view.services.get(name));
            }
        }
        due
    }

    /// Shows each tracker the current state of a Service, which is `None` if it was deleted.
    fn observe(&mut self, name: &NamespacedName, service: Option<&ServiceView>) {
        self.closing.observe(name, service, self.now_ms);
        let Some(service) = service else {
            self.releases.remove(name);
            self.slow_starts.observe(name, None, self.now_ms);
            return;
        };
        self.releases.observe(name, service);
        // Slow start must see the same endpoints that `apply` asks it to weight.
        let with_released = self.releases.add_to_service(name, Cow::Borrowed(service));
        self.slow_starts.observe(name, Some(&*with_released), self.now_ms);
    }

    /// Returns `service` with its released and departed endpoints and its current weights.
    pub fn apply<'a>(&self, name: &NamespacedName, service: &'a ServiceView) -> Cow<'a, ServiceView> {
        let with_released = self.releases.add_to_service(name, Cow::Borrowed(service));
        // The arms differ only in ownership: the result cannot borrow from a local copy.
        let weighted = match with_released {
            Cow::Borrowed(service) => self.slow_starts.apply_weights(name, service, self.now_ms),
            Cow::Owned(service) => Cow::Owned(self.slow_starts.apply_weights(name, &service, self.now_ms).into_owned()),
        };
        self.closing.add_to_service(name, weighted)
    }

    /// Returns the adjusted Service if it asks for connections to be reset.
    pub fn closing_service(&self, view: &NodeView, name: &NamespacedName) -> Option<ServiceView> {
        if !self.closing.contains(name) {
            return None;
        }
        let service = view.services.get(name)?;
        Some(self.apply(name, service).into_owned())
    }

    /// Returns when time next changes a Service.
    pub fn next_change_ms(&self) -> Option<u64> {
        let times =
            [self.slow_starts.next_step_at(self.now_ms), self.releases.next_expiry(), self.closing.next_expiry()];
        times.into_iter().flatten().min()
    }
}
