//! The changes to a Service's endpoints that depend on time: released endpoints and slow start.

use crate::plan::release::ReleasedEndpoints;
use crate::plan::slow_start::SlowStartTracker;
use fairlead_proto::view::{NamespacedName, NodeView, ServiceView, ViewChanges};
use std::borrow::Cow;
use std::collections::BTreeSet;

/// Tracks both for all Services. Times are in milliseconds from an arbitrary fixed instant.
#[derive(Default)]
pub(super) struct Adjustments {
    slow_starts: SlowStartTracker,
    releases: ReleasedEndpoints,
    /// The time of the last update.
    now_ms: u64,
}

impl Adjustments {
    /// Records the `touched` Services, or all if `visit_all` is set. Returns the Services that time has changed.
    pub fn update(
        &mut self,
        view: &NodeView,
        touched: &ViewChanges,
        visit_all: bool,
        now_ms: u64,
    ) -> BTreeSet<NamespacedName> {
        let mut due = self.slow_starts.changed_between(std::mem::replace(&mut self.now_ms, now_ms), now_ms);
        self.releases.record(&touched.released, now_ms);
        due.append(&mut self.releases.expire(now_ms));
        if visit_all {
            self.slow_starts.retain(|name| view.services.contains_key(name));
            self.releases.retain(|name| view.services.contains_key(name));
        }
        for name in touched.services.union(&due).chain(visit_all.then(|| view.services.keys()).into_iter().flatten()) {
            let service = view.services.get(name);
            match service {
                Some(service) => self.releases.observe(name, service),
                None => self.releases.remove(name),
            }
            let service = service.map(|service| self.releases.add_to_service(name, Cow::Borrowed(service)));
            self.slow_starts.observe(name, service.as_deref(), now_ms);
        }
        due
    }

    /// Returns `service` with its released endpoints and its current weights.
    pub fn apply<'a>(&self, name: &NamespacedName, service: &'a ServiceView) -> Cow<'a, ServiceView> {
        match self.releases.add_to_service(name, Cow::Borrowed(service)) {
            Cow::Borrowed(service) => self.slow_starts.apply_weights(name, service, self.now_ms),
            Cow::Owned(service) => Cow::Owned(self.slow_starts.apply_weights(name, &service, self.now_ms).into_owned()),
        }
    }

    /// Returns when time next changes a Service.
    pub fn next_change_ms(&self) -> Option<u64> {
        self.slow_starts.next_step_at(self.now_ms).into_iter().chain(self.releases.next_expiry()).min()
    }
}
