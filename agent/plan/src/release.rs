//! Tracks released endpoints: those that left a Service through a change of selector, label or target port while
//! their pods keep running. Pure; callers pass the time.
//!
//! As in Kubernetes, a released endpoint gets no new connections but keeps its TCP connections, so a blue-green switch
//! interrupts no client. After [`LINGER_MS`] the remaining connections are cut, and their clients reconnect to the
//! current endpoints.
//!
//! Invariants: a released endpoint never gets a new connection, and one that rejoins the Service is treated like any
//! other endpoint.

use crate::endpoint_state::Disguise;
use fairlead_proto::v1::Endpoint;
use fairlead_proto::view::{EndpointId, EndpointList, NamespacedName, ServiceView, endpoint_id};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::release::*;

/// How long a released endpoint keeps its connections, in milliseconds.
pub const LINGER_MS: u64 = 600_000;

/// The released endpoints of each Service, with their expiry times.
#[derive(Clone, Debug, Default)]
pub struct ReleasedEndpoints {
    services: BTreeMap<NamespacedName, Released>,
    /// Every released endpoint, by expiry time.
    expiries: BTreeSet<(u64, NamespacedName, EndpointId)>,
}

/// The released endpoints of one Service.
#[derive(Clone, Debug, Default)]
struct Released {
    endpoints: EndpointList,
    expiries_ms: BTreeMap<EndpointId, u64>,
    /// The last result of [`Self::merge`], from which the next one is derived.
    last: Option<Merged>,
}

/// A Service's current and released endpoints, and the list that combines them.
#[derive(Clone, Debug)]
struct Merged {
    current: EndpointList,
    released: EndpointList,
    combined: EndpointList,
}

impl ReleasedEndpoints {
    /// Records newly released endpoints. `now_ms` is measured from an arbitrary fixed instant.
    pub fn record(&mut self, released: &[(NamespacedName, Endpoint)], now_ms: u64) {
        for (name, endpoint) in released {
            let released = Disguise::Released.apply(endpoint.clone());
            let expires_at_ms = now_ms + LINGER_MS;
            let (service, id) = (self.services.entry(name.clone()).or_default(), endpoint_id(endpoint));
            service.endpoints.insert(&released);
            // Releasing an endpoint again restarts its timer.
            if let Some(old) = service.expiries_ms.insert(id.clone(), expires_at_ms) {
                self.expiries.remove(&(old, name.clone(), id.clone()));
            }
            self.expiries.insert((expires_at_ms, name.clone(), id));
        }
    }

    /// Removes the released endpoints of a deleted Service.
    pub fn remove(&mut self, name: &NamespacedName) {
        for (id, expires_at_ms) in self.services.remove(name).into_iter().flat_map(|service| service.expiries_ms) {
            self.expiries.remove(&(expires_at_ms, name.clone(), id));
        }
    }

    /// Removes the Services for which `exists` returns `false`.
    pub fn retain(&mut self, exists: impl Fn(&NamespacedName) -> bool) {
        self.services.retain(|name, _| exists(name));
        self.expiries.retain(|(_, name, _)| self.services.contains_key(name));
    }

    /// Removes the expired endpoints and returns the Services that they belonged to.
    pub fn expire(&mut self, now_ms: u64) -> BTreeSet<NamespacedName> {
        let mut changed = BTreeSet::new();
        while self.next_expiry().is_some_and(|next| next <= now_ms)
            && let Some((_, name, id)) = self.expiries.pop_first()
        {
            let Some(service) = self.services.get_mut(&name) else { continue };
            service.endpoints.remove(&id);
            service.expiries_ms.remove(&id);
            if service.endpoints.is_empty() {
                self.services.remove(&name);
            }
            changed.insert(name);
        }
        changed
    }

    /// Records the current endpoints of a Service, so that [`Self::add_to_service`] costs only O(log n) per endpoint
    /// that has changed since. Forgets the released endpoints that have rejoined it.
    pub fn observe(&mut self, name: &NamespacedName, service: &ServiceView) {
        if let Some(released) = self.services.get_mut(name) {
            for id in released.rejoined(&service.endpoints) {
                released.endpoints.remove(&id);
                if let Some(expires_at_ms) = released.expiries_ms.remove(&id) {
                    self.expiries.remove(&(expires_at_ms, name.clone(), id));
                }
            }
            if released.endpoints.is_empty() {
                self.services.remove(name);
                return;
            }
            let combined = released.merge(&service.endpoints);
            released.last =
                Some(Merged { current: service.endpoints.clone(), released: released.endpoints.clone(), combined });
        }
    }

    /// Returns `service` with its released endpoints added, except those that a current endpoint stands in for.
    #[must_use]
    pub fn add_to_service<'a>(&self, name: &NamespacedName, service: Cow<'a, ServiceView>) -> Cow<'a, ServiceView> {
        let Some(released) = self.services.get(name) else {
            return service;
        };
        let mut service = service.into_owned();
        service.endpoints = released.merge(&service.endpoints);
        Cow::Owned(service)
    }

    /// Returns the earliest time at which an endpoint may expire.
    #[must_use]
    pub fn next_expiry(&self) -> Option<u64> {
        self.expiries.first().map(|(expires_at_ms, ..)| *expires_at_ms)
    }
}

impl Released {
    /// Returns the released endpoints that `current` has. Only one that has changed in either list can be among them.
    fn rejoined(&self, current: &EndpointList) -> BTreeSet<EndpointId> {
        let empty = EndpointList::default();
        let old_current = self.last.as_ref().map_or(current, |last| &last.current);
        let old_released = self.last.as_ref().map_or(&empty, |last| &last.released);
        let changes = current.changes_since(old_current).chain(self.endpoints.changes_since(old_released));
        let ids = changes.filter_map(|change| change.new).map(|endpoint| endpoint_id(&endpoint));
        ids.filter(|id| self.expiries_ms.contains_key(id) && current.get(id).is_some()).collect()
    }

    /// Returns `current`, and the released endpoints whose address and ports it does not have.
    fn merge(&self, current: &EndpointList) -> EndpointList {
        let first =
            || Merged { current: current.clone(), released: EndpointList::default(), combined: current.clone() };
        let Merged { current: old_current, released: old_released, mut combined } =
            self.last.clone().unwrap_or_else(first);
        let changes = current.changes_since(&old_current).chain(self.endpoints.changes_since(&old_released));
        let addresses: BTreeSet<String> =
            changes.filter_map(|change| Some(change.new.or(change.old)?.address)).collect();
        for address in addresses {
            for endpoint in combined.with_address(&address) {
                combined.remove(&endpoint_id(&endpoint));
            }
            let (serving, mut released) = (current.with_address(&address), self.endpoints.with_address(&address));
            released.retain(|released| !serving.iter().any(|current| stands_in_for(current, released)));
            for endpoint in serving.iter().chain(&released) {
                combined.insert(endpoint);
            }
        }
        combined
    }
}

/// Returns whether two endpoints at one address are the same pod, or share a port.
fn stands_in_for(current: &Endpoint, released: &Endpoint) -> bool {
    current.pod_name == released.pod_name || current.ports.iter().any(|port| released.ports.contains(port))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::plan_ports;
    use crate::{Family, NodeFacts};
    use fairlead_proto::v1::{EndpointPort, NodeDelta, ServiceEndpoints, ServiceItem, ServicePort};
    use fairlead_proto::view::NodeView;

    fn service(protocol: &str, addresses: &[&str]) -> ServiceView {
        let item = ServiceItem {
            cluster_ips: vec!["10.96.0.10".into()],
            ports: vec![ServicePort { port: 80, protocol: protocol.into(), ..ServicePort::default() }],
            ..ServiceItem::default()
        };
        ServiceView::new(&item, addresses.iter().map(|address| endpoint(protocol, address)).collect())
    }

    fn endpoint(protocol: &str, address: &str) -> Endpoint {
        let ports = vec![EndpointPort { port: 8080, protocol: protocol.into(), ..EndpointPort::default() }];
        Endpoint { address: address.into(), ready: true, serving: true, ports, ..Endpoint::default() }
    }

    /// Returns the addresses of the active endpoints and of the draining endpoints.
    fn plan(releases: &ReleasedEndpoints, view: &ServiceView) -> (Vec<String>, Vec<String>) {
        let merged = releases.add_to_service(&name(), Cow::Borrowed(view));
        let plan = plan_ports(&merged, &NodeFacts::default(), "", Family::V4).remove(0);
        let text = |address: &std::net::SocketAddr| address.ip().to_string();
        (plan.cluster.iter().map(|backend| text(&backend.address)).collect(), plan.kept.iter().map(text).collect())
    }

    fn name() -> NamespacedName {
        NamespacedName::new("default", "web")
    }

    #[test]
    fn released_endpoint_keeps_tcp_connections_until_expiry() {
        let (blue, green) = ("10.244.0.1", "10.244.0.2");
        let mut releases = ReleasedEndpoints::default();
        releases.record(&[(name(), endpoint("UDP", blue))], 0);
        assert_eq!(plan(&releases, &service("UDP", &[green])), (vec![green.to_owned()], Vec::new()));
        releases.remove(&name());
        releases.record(&[(name(), endpoint("TCP", blue))], 500);
        releases.record(&[(name(), endpoint("TCP", blue))], 1_000);
        assert_eq!(releases.expiries.len(), 1, "an endpoint that is released twice is recorded once");
        let tcp = service("TCP", &[green]);
        assert_eq!(plan(&releases, &tcp), (vec![green.to_owned()], vec![blue.to_owned()]));
        assert_eq!(
            plan(&releases, &service("TCP", &[])),
            (Vec::new(), vec![blue.to_owned()]),
            "a released endpoint gets no new connections"
        );
        assert_eq!(
            plan(&releases, &service("TCP", &[blue])),
            (vec![blue.to_owned()], Vec::new()),
            "the endpoint rejoined the Service"
        );
        assert_eq!(releases.expire(LINGER_MS), [].into());
        assert_eq!(releases.next_expiry(), Some(1_000 + LINGER_MS), "the second release restarted the timer");
        assert_eq!(releases.expire(1_000 + LINGER_MS), [name()].into());
        assert_eq!(plan(&releases, &tcp), (vec![green.to_owned()], Vec::new()));
        assert_eq!(releases.next_expiry(), None);
    }

    #[test]
    fn endpoint_that_has_rejoined_loses_its_connections_when_it_is_deleted() {
        let (blue, green) = ("10.244.0.1", "10.244.0.2");
        for is_seen_absent in [false, true] {
            let mut releases = ReleasedEndpoints::default();
            releases.record(&[(name(), endpoint("TCP", blue)), (name(), endpoint("TCP", green))], 0);
            if is_seen_absent {
                releases.observe(&name(), &service("TCP", &[]));
            }
            releases.observe(&name(), &service("TCP", &[blue]));
            assert_eq!(plan(&releases, &service("TCP", &[])), (Vec::new(), vec![green.to_owned()]));
            releases.observe(&name(), &service("TCP", &[green]));
            assert_eq!(releases.next_expiry(), None);
        }
    }

    #[test]
    fn former_target_port_keeps_its_connections() {
        let item = ServiceItem { namespace: "default".into(), name: "web".into(), ..service("TCP", &[]).item() };
        let (mut view, mut releases) = (NodeView::default(), ReleasedEndpoints::default());
        view.fold(&NodeDelta { upsert_services: vec![item], ..NodeDelta::default() }).unwrap();
        let mut move_to = |port| {
            let mut moved = endpoint("TCP", "10.244.0.1");
            moved.ports[0].port = port;
            let (namespace, service) = ("default".into(), "web".into());
            let endpoints = vec![ServiceEndpoints { namespace, service, upsert: vec![moved], remove: Vec::new() }];
            let changes = view.fold(&NodeDelta { from: Some(view.revision), endpoints, ..NodeDelta::default() });
            releases.record(&changes.unwrap().released, 0);
            let merged = releases.add_to_service(&name(), Cow::Borrowed(&view.services[&name()]));
            let plan = plan_ports(&merged, &NodeFacts::default(), "", Family::V4).remove(0);
            let active: Vec<u16> = plan.cluster.iter().map(|backend| backend.address.port()).collect();
            (active, plan.kept.iter().map(std::net::SocketAddr::port).collect::<Vec<_>>())
        };
        assert_eq!(move_to(8080), (vec![8080], vec![]));
        assert_eq!(move_to(8081), (vec![8081], vec![8080]));
        assert_eq!(move_to(8082), (vec![8082], vec![8080, 8081]));
        assert_eq!(move_to(8080), (vec![8080], vec![8081, 8082]));
    }

    #[test]
    fn removes_released_endpoints_of_deleted_service() {
        let mut releases = ReleasedEndpoints::default();
        releases.record(&[(name(), endpoint("TCP", "10.244.0.1"))], 0);
        releases.remove(&name());
        assert_eq!(
            plan(&releases, &service("TCP", &[])),
            (Vec::new(), Vec::new()),
            "a recreated Service inherits no endpoints"
        );
        assert_eq!(releases.expire(LINGER_MS), [].into());
        assert_eq!(releases.next_expiry(), None);
    }
}
