//! Adjusts the node's own endpoints while its pods return from a boot. Pure; callers pass the time.
//!
//! An endpoint gets no connection while its pod is [unproven](crate::cluster::view::after_boot). It keeps those that it
//! has got since, also in the moment in which the servers replace its pod by that of the new run.

use crate::cluster::view::after_boot::{AfterBoot, WAIT};
use crate::plan::internal::{Disguise, EndpointState, Rank};
use fairlead_proto::v1::Endpoint;
use fairlead_proto::view::{NamespacedName, ServiceView, endpoint_id};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

const WAIT_MS: u64 = WAIT.as_secs() * 1_000;

/// The state of the node's pods as the rules have it. Times are in milliseconds since the agent's start.
pub(super) struct ReturningEndpoints {
    boot: Arc<AfterBoot>,
    unproven: BTreeSet<NamespacedName>,
    is_wait_over: bool,
}

impl ReturningEndpoints {
    pub fn new(boot: Arc<AfterBoot>) -> Self {
        let unproven = boot.follow_unproven().borrow().clone();
        Self { boot, unproven, is_wait_over: false }
    }

    /// Takes in the pods that have been proven, and the time. Returns the Services that this changes.
    pub fn update(&mut self, now_ms: u64) -> BTreeSet<NamespacedName> {
        let proven: BTreeSet<_> = self.unproven.iter().filter(|pod| !self.boot.is_unproven(pod)).cloned().collect();
        let has_wait_ended = !self.is_wait_over && now_ms >= WAIT_MS;
        if proven.is_empty() && !has_wait_ended {
            return BTreeSet::new();
        }
        self.unproven.retain(|pod| !proven.contains(pod));
        self.is_wait_over |= has_wait_ended;
        let is_changed = |(service, endpoints): &(&NamespacedName, &Vec<Endpoint>)| {
            has_wait_ended || endpoints.iter().any(|endpoint| proven.contains(&pod_of(service, endpoint)))
        };
        self.boot.endpoints.iter().filter(is_changed).map(|(service, _)| service.clone()).collect()
    }

    /// Returns when time next changes a Service.
    pub fn next_change_ms(&self) -> Option<u64> {
        (!self.is_wait_over).then_some(WAIT_MS)
    }

    /// Returns `service` without unproven endpoints in use.
    pub fn apply<'a>(&self, name: &NamespacedName, mut service: Cow<'a, ServiceView>) -> Cow<'a, ServiceView> {
        for before_boot in self.boot.endpoints.get(name).into_iter().flatten() {
            let adjusted = match service.endpoints.get(&endpoint_id(before_boot)) {
                Some(endpoint) if self.is_wrongly_usable(name, &endpoint) => self.disguise().apply(endpoint),
                None if !self.is_wait_over => Disguise::Released.apply(before_boot.clone()),
                _ => continue,
            };
            service.to_mut().endpoints.insert(&adjusted);
        }
        service
    }

    fn is_wrongly_usable(&self, service: &NamespacedName, endpoint: &Endpoint) -> bool {
        let state = EndpointState::of(endpoint);
        // The Service has `publishNotReadyAddresses`.
        let ignores_probes = state.is_ready() && !state.is_serving();
        let is_unproven = endpoint.node_name == self.boot.node && self.unproven.contains(&pod_of(service, endpoint));
        is_unproven && state.rank() != Rank::Unusable && !ignores_probes
    }

    /// Where connections cannot wait, an unproven endpoint is the last resort. It may work, and a refusal never does.
    fn disguise(&self) -> Disguise {
        if self.boot.can_wait() { Disguise::Unproven } else { Disguise::SilentHost }
    }
}

fn pod_of(service: &NamespacedName, endpoint: &Endpoint) -> NamespacedName {
    NamespacedName::new(&service.namespace, &endpoint.pod_name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{Pod, ServiceItem};
    use fairlead_proto::view::NodeView;

    fn name(name: &str) -> NamespacedName {
        NamespacedName::new("default", name)
    }

    /// Returns a ready endpoint on the node with this number.
    fn endpoint(number: u8) -> Endpoint {
        let (address, node_name) = (format!("10.0.0.{number}"), format!("n{number}"));
        let pod_name = format!("db-{node_name}");
        Endpoint { address, node_name, pod_name, ready: true, serving: true, ..Endpoint::default() }
    }

    fn service(endpoints: &[Endpoint]) -> ServiceView {
        ServiceView::new(&ServiceItem::default(), endpoints.iter().cloned().collect())
    }

    /// Returns the state of n1 after a boot. Before it, n1 and n2 had an endpoint of `db`.
    fn booted() -> (Arc<AfterBoot>, ReturningEndpoints) {
        let mut view = NodeView::default();
        view.services.insert(name("db"), service(&[endpoint(1), endpoint(2)]));
        view.pods.insert(name("db-n1"), Pod::default());
        let boot = Arc::new(AfterBoot::new(&view, "n1"));
        (boot.clone(), ReturningEndpoints::new(boot))
    }

    fn ranks(returning: &ReturningEndpoints, endpoints: &[Endpoint]) -> Vec<Rank> {
        let adjusted = returning.apply(&name("db"), Cow::Owned(service(endpoints)));
        adjusted.endpoints.values().map(|endpoint| EndpointState::of(&endpoint).rank()).collect()
    }

    #[test]
    fn own_endpoint_is_unusable_until_its_pod_is_proven() {
        let (boot, mut returning) = booted();
        returning.update(WAIT_MS);
        for own in [endpoint(1), Disguise::SilentHost.apply(endpoint(1))] {
            assert_eq!(ranks(&returning, &[own, endpoint(2)]), [Rank::Unusable, Rank::Ready]);
        }
        assert_eq!(ranks(&returning, &[Endpoint { serving: false, ..endpoint(1) }]), [Rank::Ready], "published");
        boot.prove(&name("db-n1"));
        assert_eq!(returning.update(WAIT_MS), [name("db")].into());
        assert_eq!(ranks(&returning, &[endpoint(1), endpoint(2)]), [Rank::Ready; 2]);
        assert!(returning.update(WAIT_MS).is_empty());
    }

    #[test]
    fn endpoint_of_a_pod_that_is_replaced_stays_for_its_connections() {
        let (_, mut returning) = booted();
        assert_eq!(ranks(&returning, &[]), [Rank::Unusable]);
        assert_eq!(returning.update(returning.next_change_ms().unwrap()), [name("db")].into());
        assert_eq!(ranks(&returning, &[]), []);
        assert_eq!(returning.next_change_ms(), None);
    }

    #[test]
    fn unproven_endpoint_is_the_last_resort_where_connections_cannot_wait() {
        let (boot, returning) = booted();
        boot.set_unable_to_wait();
        assert_eq!(ranks(&returning, &[endpoint(1)]), [Rank::Unreachable]);
    }
}
