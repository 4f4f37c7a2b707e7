//! The changes to a Service's endpoints that this node makes by itself, before it compiles them.
//!
//! - A *released* endpoint has left its Service through a selector or label change, while its pod keeps running. It
//!   gets no new connections, but is added back for a while so that it keeps its TCP connections.
//! - A *departed* endpoint has left a *closing* Service, which is one with the `close-on-unready` annotation. It is
//!   added back for a few seconds as not ready, because resetting its connections needs their conntrack entries.
//! - *Slow start* raises the weight of a newly ready endpoint in steps.
//! - An endpoint on a *silent* host is marked as unreachable, as the servers would mark it if they are there.
//! - An *awaited* endpoint is on a silent host too, but stays in use until that is dead, for the sake of its sessions.
//! - A *recovered* endpoint is one of this node whose probes pass again, while no server can record that. It ranks like
//!   a terminating one, and so before those on silent hosts.
//! - A *returning* endpoint is one of this node after a boot. It is left out until its probes have passed.

use crate::cluster::host_table::Verdicts;
use crate::cluster::view::after_boot::AfterBoot;
use crate::plan::closing::ClosingServices;
use crate::plan::internal::{Disguise, EndpointState};
use crate::plan::release::ReleasedEndpoints;
use crate::plan::slow_start::SlowStartTracker;
use crate::services::reconcile::pauses::AwaitedEndpoints;
use crate::services::reconcile::returning::ReturningEndpoints;
use fairlead_proto::model::annotations::ACTIVE_ENDPOINTS;
use fairlead_proto::v1::Endpoint;
use fairlead_proto::view::{NamespacedName, NodeView, ServiceView, ViewChanges};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Tracks the adjustments of all Services. Times are in milliseconds from an arbitrary fixed instant.
#[derive(Default)]
pub(super) struct Adjustments {
    slow_starts: SlowStartTracker,
    releases: ReleasedEndpoints,
    closing: ClosingServices,
    awaited: AwaitedEndpoints,
    returning: Option<ReturningEndpoints>,
    pub verdicts: Verdicts,
    /// The time of the last update.
    now_ms: u64,
}

impl Adjustments {
    pub fn new(after_boot: Option<Arc<AfterBoot>>) -> Self {
        Self { returning: after_boot.map(ReturningEndpoints::new), ..Self::default() }
    }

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
        due.append(&mut self.awaited.expire(now_ms));
        due.extend(self.returning.iter_mut().flat_map(|returning| returning.update(now_ms)));

        if visit_all {
            // `touched` may not name the Services that were deleted.
            self.closing.retain(|name| view.services.contains_key(name));
            self.awaited.retain(|name| view.services.contains_key(name));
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

    /// Takes the verdicts on the hosts, and returns the Services that have an endpoint where those have changed.
    pub fn set_verdicts(&mut self, view: &NodeView, verdicts: Verdicts) -> BTreeSet<NamespacedName> {
        let old = std::mem::replace(&mut self.verdicts, verdicts);
        let affected = self.affected_by_verdicts(view, &old);
        for name in &affected {
            self.observe_silence(name, view.services.get(name));
        }
        affected
    }

    fn affected_by_verdicts(&self, view: &NodeView, old: &Verdicts) -> BTreeSet<NamespacedName> {
        if old.ready_pods != self.verdicts.ready_pods {
            return view.services.keys().cloned().collect();
        }
        let silent = &old.silent ^ &self.verdicts.silent;
        let dead = &old.dead ^ &self.verdicts.dead;
        if silent.is_empty() && dead.is_empty() {
            return BTreeSet::new();
        }
        let is_affected = |(name, service): &(&NamespacedName, &ServiceView)| {
            let waits_for_death = self.closing.contains(name) || self.awaited.has_any(name);
            let matters = |node: &str| silent.contains(node) || (dead.contains(node) && waits_for_death);
            service.endpoints.on_nodes(matters).next().is_some()
        };
        view.services.iter().filter(is_affected).map(|(name, _)| name.clone()).collect()
    }

    /// Returns the nodes that the servers have found unreachable, and whose death would reset connections.
    pub fn unreachable_nodes(&self) -> BTreeSet<String> {
        self.closing.unreachable_nodes()
    }

    /// Returns `service` with only the adjustments that follow from the state of the hosts.
    pub fn follow_hosts<'a>(&self, name: &NamespacedName, service: &'a ServiceView) -> Cow<'a, ServiceView> {
        self.avoid_failed_hosts(name, self.awaited.restore(name, service))
    }

    /// Returns `service` without the endpoints in use that a silent host or this host's boot has made doubtful.
    fn avoid_failed_hosts<'a>(&self, name: &NamespacedName, service: Cow<'a, ServiceView>) -> Cow<'a, ServiceView> {
        let reachable = self.avoid_silent_hosts(service, |endpoint| self.awaited.contains(name, endpoint));
        match &self.returning {
            Some(returning) => returning.apply(name, reachable),
            None => reachable,
        }
    }

    /// Returns `service` with the endpoints on silent hosts marked as unreachable, except the awaited ones.
    fn avoid_silent_hosts<'a>(
        &self,
        mut service: Cow<'a, ServiceView>,
        is_awaited: impl Fn(&Endpoint) -> bool,
    ) -> Cow<'a, ServiceView> {
        if self.verdicts.silent.is_empty() {
            return service;
        }
        let endpoints = service.endpoints.clone();
        for endpoint in endpoints.on_nodes(|node| self.verdicts.silent.contains(node)) {
            if EndpointState::of(&endpoint).is_in_service() && !is_awaited(&endpoint) {
                service.to_mut().endpoints.insert(&Disguise::SilentHost.apply(endpoint));
            }
        }
        self.add_recovered(service)
    }

    fn add_recovered<'a>(&self, mut service: Cow<'a, ServiceView>) -> Cow<'a, ServiceView> {
        if self.verdicts.ready_pods.is_empty() {
            return service;
        }
        let item = service.item();
        // Only a quorum may choose the single active endpoint.
        if item.annotations.get(ACTIVE_ENDPOINTS).is_some_and(|active| active == "one") {
            return service;
        }
        let endpoints = service.endpoints.clone();
        for endpoint in endpoints.values() {
            let pod = NamespacedName::new(&item.namespace, &endpoint.pod_name);
            if EndpointState::of(&endpoint).awaits_readiness() && self.verdicts.ready_pods.contains(&pod) {
                service.to_mut().endpoints.insert(&Disguise::Recovered.apply(endpoint));
            }
        }
        service
    }

    /// Shows each tracker the current state of a Service, which is `None` if it was deleted.
    fn observe(&mut self, name: &NamespacedName, service: Option<&ServiceView>) {
        self.closing.observe(name, service, self.now_ms);
        self.observe_silence(name, service);
        let Some(service) = service else {
            self.releases.remove(name);
            self.slow_starts.observe(name, None, self.now_ms);
            return;
        };
        self.releases.observe(name, service);
        // Slow start must see the same endpoints that `apply` asks it to weight.
        let with_released = self.releases.add_to_service(name, self.awaited.restore(name, service));
        self.slow_starts.observe(name, Some(&*with_released), self.now_ms);
    }

    /// Finds the endpoints that a Service has to await.
    fn observe_silence(&mut self, name: &NamespacedName, service: Option<&ServiceView>) {
        let Some(service) = service.filter(|service| service.item().affinity_seconds > 0) else {
            self.awaited.remove(name);
            return;
        };
        let endpoints = self.avoid_silent_hosts(Cow::Borrowed(service), |_| false).endpoints.clone();
        self.awaited.observe(name, endpoints, &self.verdicts.dead, self.now_ms);
    }

    /// Returns `service` with all adjustments.
    pub fn apply<'a>(&self, name: &NamespacedName, service: &'a ServiceView) -> Cow<'a, ServiceView> {
        let with_released = self.releases.add_to_service(name, self.awaited.restore(name, service));
        // The arms differ only in ownership: the result cannot borrow from a local copy.
        let weighted = match with_released {
            Cow::Borrowed(service) => self.slow_starts.apply_weights(name, service, self.now_ms),
            Cow::Owned(service) => Cow::Owned(self.slow_starts.apply_weights(name, &service, self.now_ms).into_owned()),
        };
        self.closing.add_to_service(name, self.avoid_failed_hosts(name, weighted))
    }

    /// Returns whether a Service asks for connections to be reset.
    pub fn is_closing(&self, name: &NamespacedName) -> bool {
        self.closing.contains(name)
    }

    /// Returns when time next changes a Service.
    pub fn next_change_ms(&self) -> Option<u64> {
        let times = [
            self.slow_starts.next_step_at(self.now_ms),
            self.releases.next_expiry(),
            self.closing.next_expiry(),
            self.awaited.next_expiry(),
            self.returning.as_ref().and_then(ReturningEndpoints::next_change_ms),
        ];
        times.into_iter().flatten().min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::ServiceItem;

    /// A node whose view has a Service with one endpoint, which is on n1.
    struct Node {
        adjustments: Adjustments,
        view: NodeView,
        affinity_seconds: u32,
    }

    fn ready() -> Endpoint {
        let address = "10.0.0.1".into();
        Endpoint { address, node_name: "n1".into(), ready: true, serving: true, ..Endpoint::default() }
    }

    fn unreachable() -> Endpoint {
        Disguise::SilentHost.apply(ready())
    }

    fn n1_is(silent: bool, dead: bool) -> Verdicts {
        let nodes = |has_n1: bool| has_n1.then(|| "n1".to_owned()).into_iter().collect();
        Verdicts { silent: nodes(silent), dead: nodes(dead), ..Verdicts::default() }
    }

    impl Node {
        fn new(affinity_seconds: u32) -> Self {
            let mut node = Self { adjustments: Adjustments::default(), view: NodeView::default(), affinity_seconds };
            assert!(node.uses(0, ready(), Verdicts::default()));
            node
        }

        /// Makes a pass of the reconciler, and returns whether the endpoint is ready in the rules.
        fn uses(&mut self, now_ms: u64, endpoint: Endpoint, verdicts: Verdicts) -> bool {
            let name = NamespacedName::new("default", "web");
            let item = ServiceItem { affinity_seconds: self.affinity_seconds, ..ServiceItem::default() };
            self.view.services.insert(name.clone(), ServiceView::new(&item, [endpoint].into_iter().collect()));
            let touched = ViewChanges { services: [name.clone()].into(), ..ViewChanges::default() };
            self.adjustments.update(&self.view, &touched, false, now_ms);
            self.adjustments.set_verdicts(&self.view, verdicts);
            let adjusted = self.adjustments.apply(&name, &self.view.services[&name]);
            adjusted.endpoints.values().any(|endpoint| EndpointState::of(&endpoint).is_ready())
        }
    }

    #[test]
    fn only_a_service_with_affinity_awaits_a_silent_host() {
        for (affinity_seconds, is_used) in [(0, false), (60, true)] {
            assert_eq!(Node::new(affinity_seconds).uses(100, ready(), n1_is(true, false)), is_used);
            assert_eq!(Node::new(affinity_seconds).uses(100, unreachable(), Verdicts::default()), is_used);
        }
    }

    #[test]
    fn wait_starts_with_the_first_sign_of_silence_and_again_after_a_return() {
        let mut node = Node::new(60);
        assert!(node.uses(100, ready(), n1_is(true, false)));
        assert!(node.uses(1_000, unreachable(), n1_is(true, false)));
        assert_eq!(node.adjustments.next_change_ms(), Some(5_100));
        assert!(!node.uses(5_100, unreachable(), n1_is(true, false)));
        assert!(node.uses(9_000, ready(), Verdicts::default()));
        assert!(node.uses(9_100, unreachable(), Verdicts::default()));
    }

    #[test]
    fn wait_ends_with_a_death_a_shutdown_or_a_drain() {
        let shut_down = Endpoint { ready: false, serving: false, ..ready() };
        let drained = Endpoint { terminating: true, ..unreachable() };
        for (endpoint, is_dead) in [(unreachable(), true), (shut_down, false), (drained, false)] {
            let mut node = Node::new(60);
            assert!(node.uses(100, unreachable(), n1_is(true, false)));
            assert!(!node.uses(200, endpoint, n1_is(true, is_dead)));
        }
    }

    #[test]
    fn recovered_pod_serves_unless_a_quorum_has_to_choose() {
        let ready_pods = [NamespacedName::new("default", "recovered")].into();
        let verdicts = Verdicts { silent: ["n1".to_owned()].into(), ready_pods, ..Verdicts::default() };
        let adjustments = Adjustments { verdicts, ..Adjustments::default() };
        for (active, expected) in [("tier", &["recovered"][..]), ("one", &[])] {
            let annotations = [(ACTIVE_ENDPOINTS.to_owned(), active.to_owned())].into();
            let item = ServiceItem { namespace: "default".into(), annotations, ..ServiceItem::default() };
            let mut service = ServiceView::new(&item, Default::default());
            for name in ["recovered", "unready"] {
                let endpoint = Endpoint { address: "10.0.0.2".into(), pod_name: name.into(), ..Endpoint::default() };
                service.endpoints.insert(&endpoint);
            }
            let adjusted = adjustments.avoid_silent_hosts(Cow::Owned(service), |_| false);
            let serving: Vec<_> = adjusted.endpoints.values().filter(|it| it.serving).map(|it| it.pod_name).collect();
            assert_eq!(serving, expected);
        }
    }
}
