//! Slow start: raises the weight of a newly ready endpoint to its full value in steps. Pure; callers pass the time.
//!
//! Invariants:
//! - A Service without the slow-start annotation is never modified.
//! - An endpoint that was ready when its Service was first seen has its full weight, so an agent restart starts no
//!   ramp.
//! - Every ramp ends.
//! - Endpoints that are all at the same step have the same relative weights as without slow start.

use fairlead_proto::model::annotations;
use fairlead_proto::v1::Endpoint;
use fairlead_proto::view::{EndpointId, NamespacedName, ServiceView, endpoint_id};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// The number of steps in a ramp. Each step adds a tenth of the endpoint's full weight.
pub const STEPS: u32 = 10;

/// Tracks when each endpoint became ready, for the Services that use slow start.
#[derive(Clone, Debug, Default)]
pub struct SlowStartTracker {
    services: BTreeMap<NamespacedName, Ramp>,
    /// The Services with an endpoint below its full weight. Only their weights depend on the time.
    ramping: BTreeSet<NamespacedName>,
}

/// The slow-start state of one Service.
#[derive(Clone, Debug, Default)]
struct Ramp {
    /// The duration of one step, in milliseconds.
    step_ms: u64,
    /// When each endpoint became ready, or `None` if it was already ready when the Service was first seen.
    ready_since_ms: BTreeMap<EndpointId, Option<u64>>,
}

impl SlowStartTracker {
    /// Records the current endpoints of a Service, or removes the Service if `service` is `None`. `now_ms` is measured
    /// from an arbitrary fixed instant.
    pub fn observe(&mut self, name: &NamespacedName, service: Option<&ServiceView>, now_ms: u64) {
        let Some((service, seconds)) = service.and_then(|service| Some((service, slow_start_seconds(service)?))) else {
            self.remove(name);
            return;
        };
        let previous = self.services.remove(name);
        let since = |id: &EndpointId| match &previous {
            None => None,
            Some(ramp) => ramp.ready_since_ms.get(id).copied().unwrap_or(Some(now_ms)),
        };
        let ready = service.endpoints.values().filter(|endpoint| endpoint.ready).map(|endpoint| endpoint_id(&endpoint));
        let since = ready.map(|id| (id.clone(), since(&id))).collect();
        let ramp = Ramp { step_ms: u64::from(seconds) * 1_000 / u64::from(STEPS), ready_since_ms: since };
        if ramp.is_ramping(now_ms) {
            self.ramping.insert(name.clone());
        } else {
            self.ramping.remove(name);
        }
        self.services.insert(name.clone(), ramp);
    }

    fn remove(&mut self, name: &NamespacedName) {
        self.services.remove(name);
        self.ramping.remove(name);
    }

    /// Removes the Services for which `exists` returns `false`.
    pub fn retain(&mut self, exists: impl Fn(&NamespacedName) -> bool) {
        self.services.retain(|name, _| exists(name));
        self.ramping.retain(|name| exists(name));
    }

    /// Returns `service` with the endpoint weights that apply at `now_ms`.
    #[must_use]
    pub fn apply_weights<'a>(
        &self,
        name: &NamespacedName,
        service: &'a ServiceView,
        now_ms: u64,
    ) -> Cow<'a, ServiceView> {
        let Some(ramp) = self.services.get(name).filter(|ramp| ramp.is_ramping(now_ms)) else {
            return Cow::Borrowed(service);
        };
        let scale_weight = |endpoint: Endpoint| {
            let step =
                ramp.ready_since_ms.get(&endpoint_id(&endpoint)).map_or(STEPS, |since| ramp.step(*since, now_ms));
            Endpoint { weight: Some(endpoint.weight.unwrap_or(1) * step), ..endpoint }
        };
        let mut adjusted = service.clone();
        adjusted.endpoints = service.endpoints.values().map(scale_weight).collect();
        Cow::Owned(adjusted)
    }

    /// Returns the Services in which an endpoint advanced a step between the two times, and stops tracking completed
    /// ramps as active. Costs O(ramping Services).
    #[must_use]
    pub fn changed_between(&mut self, before_ms: u64, now_ms: u64) -> BTreeSet<NamespacedName> {
        let Self { services, ramping } = self;
        let step_changed = |ramp: &Ramp| ramp.steps(before_ms).ne(ramp.steps(now_ms));
        let changed = ramping.iter().filter(|name| services.get(*name).is_some_and(step_changed)).cloned().collect();
        ramping.retain(|name| services.get(name).is_some_and(|ramp| ramp.is_ramping(now_ms)));
        changed
    }

    /// Returns the time of the next step, or `None` if every endpoint has its full weight.
    #[must_use]
    pub fn next_step_at(&self, now_ms: u64) -> Option<u64> {
        let next = |ramp: &Ramp| {
            let ramping =
                ramp.ready_since_ms.values().flatten().filter(|since| ramp.step(Some(**since), now_ms) < STEPS);
            ramping.map(|since| since + u64::from(ramp.step(Some(*since), now_ms)) * ramp.step_ms).min()
        };
        self.ramping.iter().filter_map(|name| next(self.services.get(name)?)).min()
    }
}

impl Ramp {
    fn is_ramping(&self, now_ms: u64) -> bool {
        self.steps(now_ms).any(|step| step < STEPS)
    }

    fn steps(&self, now_ms: u64) -> impl Iterator<Item = u32> {
        self.ready_since_ms.values().map(move |since| self.step(*since, now_ms))
    }

    /// Returns an endpoint's current step, from 1 when it becomes ready up to [`STEPS`].
    fn step(&self, since: Option<u64>, now_ms: u64) -> u32 {
        let Some(since) = since.filter(|_| self.step_ms > 0) else {
            return STEPS;
        };
        let elapsed_steps = now_ms.saturating_sub(since) / self.step_ms;
        u32::try_from(elapsed_steps).unwrap_or(STEPS).saturating_add(1).min(STEPS)
    }
}

/// Returns the slow-start duration from the Service's annotation, if it is valid and non-zero.
fn slow_start_seconds(service: &ServiceView) -> Option<u32> {
    let item = service.item();
    let text = item.annotations.get(annotations::SLOW_START)?;
    annotations::parse_slow_start(text).filter(|seconds| *seconds > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::ServiceItem;

    fn service(endpoints: &[(&str, bool)]) -> ServiceView {
        let annotations = [(annotations::SLOW_START.into(), "10s".into())].into();
        let item = ServiceItem { annotations, ..ServiceItem::default() };
        let endpoint = |(address, ready): &(&str, bool)| Endpoint {
            address: (*address).into(),
            ready: *ready,
            ..Endpoint::default()
        };
        ServiceView::new(&item, endpoints.iter().map(endpoint).collect())
    }

    fn weights(tracker: &SlowStartTracker, view: &ServiceView, now_ms: u64) -> Vec<Option<u32>> {
        tracker.apply_weights(&name(), view, now_ms).endpoints.values().map(|endpoint| endpoint.weight).collect()
    }

    fn name() -> NamespacedName {
        NamespacedName::new("default", "web")
    }

    #[test]
    fn ramps_new_endpoint_up_to_full_weight() {
        let mut tracker = SlowStartTracker::default();
        tracker.observe(&name(), Some(&service(&[("a", true), ("b", false)])), 5_000);
        let both = service(&[("a", true), ("b", true)]);
        assert_eq!(
            weights(&tracker, &both, 5_000),
            [None, None],
            "an endpoint that was already ready has its full weight"
        );
        tracker.observe(&name(), Some(&both), 10_000);
        assert_eq!(weights(&tracker, &both, 10_000), [Some(10), Some(1)]);
        assert_eq!(tracker.next_step_at(10_000), Some(11_000));
        assert_eq!(weights(&tracker, &both, 14_500), [Some(10), Some(5)]);
        assert_eq!(tracker.changed_between(14_500, 14_900), [].into());
        assert_eq!(tracker.changed_between(14_500, 15_000), [name()].into());
        // An unrelated update of the Service does not restart the ramp.
        tracker.observe(&name(), Some(&both), 15_000);
        assert_eq!(weights(&tracker, &both, 18_999), [Some(10), Some(9)]);
        assert_eq!(weights(&tracker, &both, 19_000), [None, None]);
        assert_eq!(tracker.next_step_at(19_000), None);
        assert_eq!(tracker.changed_between(15_000, 19_000), [name()].into(), "the final step is reported too");
        assert_eq!(
            (tracker.changed_between(15_000, 19_000), tracker.ramping.len()),
            ([].into(), 0),
            "a completed ramp is no longer tracked"
        );
        // An endpoint that becomes unready and then ready again restarts its ramp.
        tracker.observe(&name(), Some(&service(&[("a", true), ("b", false)])), 20_000);
        tracker.observe(&name(), Some(&both), 21_000);
        assert_eq!(weights(&tracker, &both, 21_000), [Some(10), Some(1)]);
    }

    #[test]
    fn ignores_service_without_annotation() {
        let mut tracker = SlowStartTracker::default();
        tracker.observe(&name(), Some(&service(&[("a", true)])), 0);
        let unannotated = ServiceView::new(&ServiceItem::default(), service(&[("a", true), ("b", true)]).endpoints);
        tracker.observe(&name(), Some(&unannotated), 1);
        assert!(matches!(tracker.apply_weights(&name(), &unannotated, 1), Cow::Borrowed(_)));
        assert_eq!(tracker.next_step_at(1), None);
        tracker.observe(&name(), None, 2);
        assert_eq!(tracker.changed_between(0, 9_999), [].into());
    }
}
