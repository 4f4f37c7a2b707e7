//! Selects the TCP connections to reset for Services with the `close-on-unready` annotation. Pure; callers pass the
//! time.
//!
//! A reset needs the connection's conntrack entry, which the data planes delete as soon as its endpoint is gone. An
//! endpoint that leaves such a Service therefore stays in the plan for `LINGER_MS`, as one that is not ready.
//!
//! Invariant: a connection to an endpoint that is ready, or whose host may return, is never selected.

use crate::endpoint_state::{Disguise, EndpointState, Level};
use crate::flows::{Frontend, bindings};
use crate::service::{Protocol, plan_frontends, plan_ports, target_address};
use crate::{Family, NodeFacts};
use fairlead_proto::model::annotations::CLOSE_ON_UNREADY;
use fairlead_proto::model::assignment;
use fairlead_proto::v1::Endpoint;
use fairlead_proto::view::{EndpointId, EndpointList, NamespacedName, PersistentMap, ServiceView, endpoint_id};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::closing::*;

/// How long a departed endpoint stays in the plan, in milliseconds.
const LINGER_MS: u64 = 5_000;

/// Pairs of a frontend and an endpoint whose connections are reset.
pub type ClosedEndpoints = BTreeSet<(Frontend, SocketAddr)>;

/// The Services that have the annotation, and the endpoints that recently left them.
#[derive(Clone, Debug, Default)]
pub struct ClosingServices {
    services: BTreeMap<NamespacedName, Closing>,
    /// The times at which departed endpoints may expire.
    expiries: BTreeSet<(u64, NamespacedName)>,
}

#[derive(Clone, Debug, Default)]
struct Closing {
    /// The endpoints that were last observed.
    endpoints: EndpointList,
    /// The number of them that are unreachable, by node.
    unreachable: PersistentMap<String, u32>,
    /// Each with its expiry time.
    departed: BTreeMap<EndpointId, (u64, Endpoint)>,
}

impl ClosingServices {
    /// Records the current state of a Service, or its deletion. `now_ms` is measured from an arbitrary fixed instant.
    pub fn observe(&mut self, name: &NamespacedName, service: Option<&ServiceView>, now_ms: u64) {
        let Some(service) = service.filter(|service| is_annotated(service)) else {
            self.services.remove(name);
            return;
        };
        let closing = self.services.entry(name.clone()).or_default();
        let previous = std::mem::replace(&mut closing.endpoints, service.endpoints.clone());
        for change in service.endpoints.changes_since(&previous) {
            for (endpoint, sign) in change.signed() {
                if EndpointState::of(endpoint).is_unreachable() {
                    closing.unreachable.add_to_count(endpoint.node_name.clone(), sign);
                }
            }
            let is_lost = |endpoint: &Endpoint| EndpointState::of(endpoint).is_lost();
            let remains =
                |old: &Endpoint| change.new.as_ref().is_some_and(|new| !is_lost(new) && new.ports == old.ports);
            let Some(old) = change.old.as_ref().filter(|old| !is_lost(old) && !remains(old)) else { continue };
            let departed = Disguise::Departed.apply(old.clone());
            closing.departed.insert(endpoint_id(&departed), (now_ms + LINGER_MS, departed));
            self.expiries.insert((now_ms + LINGER_MS, name.clone()));
        }
    }

    /// Removes the Services for which `exists` returns `false`.
    pub fn retain(&mut self, exists: impl Fn(&NamespacedName) -> bool) {
        self.services.retain(|name, _| exists(name));
    }

    /// Removes the expired endpoints and returns the Services that they belonged to.
    pub fn expire(&mut self, now_ms: u64) -> BTreeSet<NamespacedName> {
        let mut changed = BTreeSet::new();
        while self.next_expiry().is_some_and(|next| next <= now_ms)
            && let Some((_, name)) = self.expiries.pop_first()
        {
            let Some(closing) = self.services.get_mut(&name) else { continue };
            closing.departed.retain(|_, (expires_at_ms, _)| *expires_at_ms > now_ms);
            changed.insert(name);
        }
        changed
    }

    /// Returns the earliest time at which an endpoint may expire.
    #[must_use]
    pub fn next_expiry(&self) -> Option<u64> {
        self.expiries.first().map(|(expires_at_ms, _)| *expires_at_ms)
    }

    /// Returns the unreachable nodes whose death would reset connections.
    #[must_use]
    pub fn unreachable_nodes(&self) -> BTreeSet<String> {
        self.services.values().flat_map(|closing| closing.unreachable.keys()).cloned().collect()
    }

    /// Returns whether the Service had the annotation when it was last observed.
    #[must_use]
    pub fn contains(&self, name: &NamespacedName) -> bool {
        self.services.contains_key(name)
    }

    /// Returns `service` with its departed endpoints added.
    #[must_use]
    pub fn add_to_service<'a>(&self, name: &NamespacedName, mut service: Cow<'a, ServiceView>) -> Cow<'a, ServiceView> {
        for (_, endpoint) in self.services.get(name).into_iter().flat_map(|closing| closing.departed.values()) {
            service.to_mut().endpoints.insert(endpoint);
        }
        service
    }
}

fn is_annotated(service: &ServiceView) -> bool {
    service.item().annotations.get(CLOSE_ON_UNREADY).is_some_and(|value| value == "true")
}

/// Returns the TCP endpoints of `service` that are not ready and get no new connections, at each of their frontends.
/// An unreachable endpoint is spared unless `is_dead` holds for the name of its node.
#[must_use]
pub fn closed_endpoints_with(
    service: &ServiceView,
    facts: &NodeFacts,
    is_dead: impl Fn(&str) -> bool,
) -> ClosedEndpoints {
    let item = service.item();
    let endpoints: Vec<Endpoint> = service.endpoints.values().collect();
    let is_ready = |endpoint: &Endpoint| EndpointState::of(endpoint).is_ready();
    let is_backup = |endpoint: &Endpoint| {
        let state = EndpointState::of(endpoint);
        state.is_in_service() && state.level() != Level::Active
    };
    // Clients that have nowhere else to go may as well wait for a dead host.
    let has_replacement = endpoints.iter().any(|endpoint| is_ready(endpoint) || is_backup(endpoint));
    let is_awaited = |endpoint: &Endpoint| {
        EndpointState::of(endpoint).is_unreachable() && !(has_replacement && is_dead(&endpoint.node_name))
    };
    let spared: Vec<&Endpoint> =
        endpoints.iter().filter(|endpoint| is_ready(endpoint) || is_awaited(endpoint)).collect();
    // The `Local` policy always has this node's backups, but they are in service only if clients are meant to come here.
    let has_clients =
        item.internal_local || assignment::from_item(&item).iter().any(|it| it.nodes.contains(&facts.node_name));
    let idle_backups: Vec<&Endpoint> =
        endpoints.iter().filter(|endpoint| is_backup(endpoint) && !has_clients).collect();
    let mut closed = ClosedEndpoints::new();
    for family in Family::ALL {
        let ports = plan_frontends(&item, facts, family).into_iter().map(|(port, _)| port);
        // The zone chooses only among ready endpoints, so it makes no difference here.
        let plans = ports.zip(plan_ports(service, facts, "", family));
        for (port, plan) in plans.filter(|(_, plan)| plan.protocol == Protocol::Tcp) {
            let open: BTreeSet<SocketAddr> =
                spared.iter().filter_map(|endpoint| target_address(endpoint, port, facts)).collect();
            let in_use: BTreeSet<SocketAddr> = plan.cluster.iter().map(|backend| backend.address).collect();
            let idle = idle_backups.iter().filter_map(|endpoint| target_address(endpoint, port, facts));
            let idle = idle.filter(|address| Family::from_ip(address.ip()) == family && !in_use.contains(address));
            let unready = plan.kept.iter().copied().chain(idle).filter(|address| !open.contains(address));
            for frontend in bindings([&plan]).into_keys() {
                closed.extend(unready.clone().map(|address| (frontend, address)));
            }
        }
    }
    closed
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{EndpointPort, ServiceItem, ServicePort};

    fn service(annotation: &str, endpoints: &[Endpoint]) -> ServiceView {
        let item = ServiceItem {
            cluster_ips: vec!["10.96.0.10".into()],
            ports: vec![ServicePort { port: 80, protocol: "TCP".into(), ..ServicePort::default() }],
            annotations: [(CLOSE_ON_UNREADY.into(), annotation.into())].into(),
            ..ServiceItem::default()
        };
        ServiceView::new(&item, endpoints.iter().cloned().collect())
    }

    fn ready(address: &str, port: i32) -> Endpoint {
        let ports = vec![EndpointPort { port, protocol: "TCP".into(), ..EndpointPort::default() }];
        Endpoint { address: address.into(), ready: true, serving: true, ports, ..Endpoint::default() }
    }

    fn name() -> NamespacedName {
        NamespacedName::new("default", "db")
    }

    fn closed(tracker: &ClosingServices, service: &ServiceView) -> Vec<String> {
        let name = name();
        let service = tracker.add_to_service(&name, Cow::Borrowed(service));
        let closed = closed_endpoints_with(&service, &NodeFacts::default(), |_| true);
        closed.iter().map(|(_, endpoint)| endpoint.to_string()).collect()
    }

    #[test]
    fn closes_endpoint_that_is_neither_ready_nor_chosen() {
        let (old, new) = (ready("10.0.0.1", 1), ready("10.0.0.2", 1));
        let unready = Endpoint { ready: false, serving: false, ..old.clone() };
        let terminating = Endpoint { ready: false, terminating: true, ..old.clone() };
        for (case, endpoints, is_closed) in [
            ("not ready", vec![unready.clone(), new.clone()], true),
            ("the last one is not ready", vec![unready.clone()], true),
            ("removed", vec![new.clone()], true),
            ("lost", vec![Endpoint { lost: true, ..unready }], true),
            ("another port", vec![ready("10.0.0.1", 2)], true),
            ("terminating", vec![terminating.clone(), new.clone()], true),
            ("terminating, but the only one that serves", vec![terminating], false),
            ("weight 0", vec![Endpoint { weight: Some(0), ..old.clone() }, new], false),
            ("another pod at the address", vec![Endpoint { pod_name: "other".into(), ..old.clone() }], false),
        ] {
            let mut tracker = ClosingServices::default();
            tracker.observe(&name(), Some(&service("true", std::slice::from_ref(&old))), 0);
            let changed = service("true", &endpoints);
            tracker.observe(&name(), Some(&changed), 0);
            assert_eq!(closed(&tracker, &changed), Vec::from_iter(is_closed.then_some("10.0.0.1:1")), "{case}");
        }
    }

    #[test]
    fn unreachable_endpoint_keeps_its_connections_only_while_no_other_is_ready() {
        let hostname = fairlead_proto::view::UNREACHABLE_HOSTNAME.into();
        let unreachable = Endpoint { ready: false, serving: false, hostname, ..ready("10.0.0.1", 1) };
        let closed = |endpoints: &[Endpoint]| closed(&ClosingServices::default(), &service("true", endpoints));
        assert_eq!(closed(std::slice::from_ref(&unreachable)), [""; 0]);
        assert_eq!(closed(&[unreachable, ready("10.0.0.2", 1)]), ["10.0.0.1:1"]);
    }

    #[test]
    fn backup_replaces_a_silent_primary_whose_connections_wait_for_its_death() {
        let marked = |address: &str, marks: &str| Endpoint {
            ready: false,
            serving: false,
            hostname: marks.into(),
            ..ready(address, 1)
        };
        let closed = |primary: Endpoint, is_dead: bool| {
            let service = service("true", &[primary, marked("10.0.0.2", "/backup/-1")]);
            let closed = closed_endpoints_with(&service, &NodeFacts::default(), |_| is_dead);
            Vec::from_iter(closed.iter().map(|(_, endpoint)| endpoint.to_string()))
        };
        assert_eq!(closed(marked("10.0.0.1", "/unreachable"), false), [""; 0]);
        assert_eq!(closed(marked("10.0.0.1", "/unreachable"), true), ["10.0.0.1:1"]);
        assert_eq!(closed(ready("10.0.0.1", 1), false), ["10.0.0.2:1"]);
    }

    #[test]
    fn departed_endpoint_expires() {
        let (mut tracker, empty) = (ClosingServices::default(), service("true", &[]));
        tracker.observe(&name(), Some(&service("true", &[ready("10.0.0.1", 1)])), 0);
        tracker.observe(&name(), Some(&empty), 100);
        assert!(tracker.expire(LINGER_MS).is_empty());
        assert_eq!(closed(&tracker, &empty), ["10.0.0.1:1"]);
        assert_eq!(tracker.expire(LINGER_MS + 100), [name()].into());
        assert!(closed(&tracker, &empty).is_empty() && tracker.next_expiry().is_none());
    }

    #[test]
    fn forgets_service_that_is_deleted_or_turns_the_annotation_off() {
        for last in [None, Some(service("false", &[]))] {
            let mut tracker = ClosingServices::default();
            tracker.observe(&name(), Some(&service("true", &[])), 0);
            assert!(tracker.contains(&name()));
            tracker.observe(&name(), last.as_ref(), 0);
            assert!(!tracker.contains(&name()));
        }
    }
}
