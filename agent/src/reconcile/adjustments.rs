//! The changes to a Service's endpoints that depend on time: released endpoints, departed ones whose connections are
//! being reset, and slow start.

use crate::plan::closing::ClosingServices;
use crate::plan::release::ReleasedEndpoints;
use crate::plan::slow_start::SlowStartTracker;
use fairlead_proto::view::{NamespacedName, NodeView, ServiceView, ViewChanges};
use std::borrow::Cow;
use std::collections::BTreeSet;

/// Tracks them for all Services. Times are in milliseconds from an arbitrary fixed instant.
#[derive(Default)]
pub(super) struct Adjustments {
    slow_starts: SlowStartTracker,
    releases: ReleasedEndpoints,
    closing: ClosingServices,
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
        due.append(&mut self.closing.expire(now_ms));
        if visit_all {
            self.closing.retain(|name| view.services.contains_key(name));
            self.slow_starts.retain(|name| view.services.contains_key(name));
            self.releases.retain(|name| view.services.contains_key(name));
        }
        for name in touched.services.union(&due).chain(visit_all.then(|| view.services.keys()).into_iter().flatten()) {
            let service = view.services.get(name);
            self.closing.observe(name, service, now_ms);
            match service {
                Some(service) => self.releases.observe(name, service),
                None => self.releases.remove(name),
            }
            let service = service.map(|service| self.releases.add_to_service(name, Cow::Borrowed(service)));
            self.slow_starts.observe(name, service.as_deref(), now_ms);
        }
        due
    }

    /// Returns `service` with its released and departed endpoints and its current weights.
    pub fn apply<'a>(&self, name: &NamespacedName, service: &'a ServiceView) -> Cow<'a, ServiceView> {
        let service = match self.releases.add_to_service(name, Cow::Borrowed(service)) {
            Cow::Borrowed(service) => self.slow_starts.apply_weights(name, service, self.now_ms),
            Cow::Owned(service) => Cow::Owned(self.slow_starts.apply_weights(name, &service, self.now_ms).into_owned()),
        };
        self.closing.add_to_service(name, service)
    }

    /// Returns the adjusted Service if it asks for connections to be reset.
    pub fn closing_service(&self, view: &NodeView, name: &NamespacedName) -> Option<ServiceView> {
        let service = view.services.get(name).filter(|_| self.closing.contains(name))?;
        Some(self.apply(name, service).into_owned())
    }

    /// Returns when time next changes a Service.
    pub fn next_change_ms(&self) -> Option<u64> {
        let times =
            [self.slow_starts.next_step_at(self.now_ms), self.releases.next_expiry(), self.closing.next_expiry()];
        times.into_iter().flatten().min()
    }
}
