//! Tracks released endpoints: those that left a Service through a selector or label change while their pods keep
//! running. Pure; callers pass the time.
//!
//! As in Kubernetes, a released endpoint gets no new connections but keeps its TCP connections, so a blue-green switch
//! interrupts no client. After [`LINGER_MS`] the remaining connections are cut, and their clients reconnect to the
//! current endpoints.
//!
//! Invariants: a released endpoint never gets a new connection, and one that rejoins the Service is treated like any
//! other endpoint.

use fairlead_proto::v1::Endpoint;
use fairlead_proto::view::{EndpointId, NamespacedName, ServiceView, endpoint_id};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

#[doc(hidden)]
pub use crate::compat::release::*;

/// How long a released endpoint keeps its connections, in milliseconds.
pub const LINGER_MS: u64 = 600_000;

/// The released endpoints of each Service, with their expiry times.
#[derive(Clone, Debug, Default)]
pub struct ReleasedEndpoints {
    services: BTreeMap<NamespacedName, BTreeMap<EndpointId, (u64, Endpoint)>>,
    /// The earliest expiry time. [`Self::expire`] has nothing to do before it.
    next_expiry_ms: Option<u64>,
}

impl ReleasedEndpoints {
    /// Records newly released endpoints. `now_ms` is measured from an arbitrary fixed instant.
    pub fn record(&mut self, released: &[(NamespacedName, Endpoint)], now_ms: u64) {
        for (name, endpoint) in released {
            // Marked as not serving, so that UDP and SCTP flows are deleted: they might otherwise never end.
            let released = Endpoint { ready: false, serving: false, weight: Some(0), ..endpoint.clone() };
            let expires_at_ms = now_ms + LINGER_MS;
            self.next_expiry_ms = Some(self.next_expiry_ms.map_or(expires_at_ms, |next| next.min(expires_at_ms)));
            // Releasing an endpoint again restarts its timer.
            self.services.entry(name.clone()).or_default().insert(endpoint_id(endpoint), (expires_at_ms, released));
        }
    }

    /// Removes the released endpoints of a deleted Service.
    pub fn remove(&mut self, name: &NamespacedName) {
        self.services.remove(name);
    }

    /// Removes the Services for which `exists` returns `false`.
    pub fn retain(&mut self, exists: impl Fn(&NamespacedName) -> bool) {
        self.services.retain(|name, _| exists(name));
    }

    /// Removes the expired endpoints and returns the Services that they belonged to.
    pub fn expire(&mut self, now_ms: u64) -> BTreeSet<NamespacedName> {
        let mut changed = BTreeSet::new();
        if self.next_expiry_ms.is_none_or(|next| next > now_ms) {
            return changed;
        }
        self.services.retain(|name, released| {
            let before = released.len();
            released.retain(|_, (expires_at_ms, _)| *expires_at_ms > now_ms);
            if released.len() < before {
                changed.insert(name.clone());
            }
            !released.is_empty()
        });
        self.next_expiry_ms =
            self.services.values().flat_map(BTreeMap::values).map(|(expires_at_ms, _)| *expires_at_ms).min();
        changed
    }

    /// Returns `service` with its released endpoints added, except those whose address belongs to a current endpoint.
    #[must_use]
    pub fn add_to_service<'a>(&self, name: &NamespacedName, service: Cow<'a, ServiceView>) -> Cow<'a, ServiceView> {
        let Some(released) = self.services.get(name) else {
            return service;
        };
        let mut service = service.into_owned();
        let current_addresses: BTreeSet<String> = service.endpoints.values().map(|endpoint| endpoint.address).collect();
        for (_, endpoint) in released.values().filter(|(_, endpoint)| !current_addresses.contains(&endpoint.address)) {
            service.endpoints.insert(endpoint);
        }
        Cow::Owned(service)
    }

    /// Returns the earliest time at which an endpoint may expire.
    #[must_use]
    pub fn next_expiry(&self) -> Option<u64> {
        self.next_expiry_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::plan_ports;
    use crate::{Family, NodeFacts};
    use fairlead_proto::v1::{EndpointPort, ServiceItem, ServicePort};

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
        assert_eq!(releases.services[&name()].len(), 1, "an endpoint that is released twice is recorded once");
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
