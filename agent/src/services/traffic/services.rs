//! Finds the Service port and the endpoint of each counted flow, and keeps their totals. Pure.

use super::tally::{Counts, Flow};
use crate::plan::flows::Frontend;
use crate::plan::internal::EndpointState;
use crate::plan::service::{Protocol, serves_dns};
use crate::plan::{Family, NodeFacts};
use fairlead_proto::v1::ServiceItem;
use fairlead_proto::view::{EndpointList, NamespacedName, ServiceView};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// The most endpoints that have totals of their own. The connections of further ones count only for their Service.
const MAX_ENDPOINT_TOTALS: usize = 1_000;

/// The number and protocol of a Service's port.
pub(super) type PortId = (u16, Protocol);

/// The connections of one client to one endpoint of a Service port.
pub(super) struct Attributed {
    pub service: Arc<NamespacedName>,
    pub port: PortId,
    /// As the Service lists it. `None` if the node had no endpoint.
    pub endpoint: Option<SocketAddr>,
    pub client: IpAddr,
    pub counts: Counts,
}

/// The Services that have rules, with their connections since the agent started.
#[derive(Default)]
pub(super) struct Services {
    by_name: HashMap<Arc<NamespacedName>, Service>,
    /// Finds the Service of a ClusterIP.
    cluster_ips: BTreeMap<IpAddr, Arc<NamespacedName>>,
    /// Finds the Service and its port for every other frontend.
    external: BTreeMap<Frontend, (Arc<NamespacedName>, PortId)>,
    /// The totals of the endpoints that have had connections.
    endpoint_totals: HashMap<Arc<NamespacedName>, BTreeMap<(PortId, SocketAddr), Counts>>,
    endpoint_total_count: usize,
}

struct Service {
    ports: Vec<(PortId, Counts)>,
    cluster_ips: Vec<IpAddr>,
    external: Vec<(Frontend, PortId)>,
    endpoints: EndpointList,
    serves_dns: bool,
    /// Whether it has been without a ready endpoint at some time since the previous reading.
    lacked_endpoints: bool,
}

impl Services {
    /// Replaces or removes a Service. The totals of its remaining ports and endpoints continue.
    pub fn update(&mut self, name: NamespacedName, view: Option<ServiceView>) {
        // The stored name is used again, so that all indexes share one copy.
        let (name, old) = match self.by_name.remove_entry(&name) {
            Some((stored, old)) => (stored, Some(old)),
            None => (Arc::new(name), None),
        };
        if let Some(old) = &old {
            self.unindex(&name, old);
        }
        let new = view.and_then(|view| Service::new(view, old.as_ref()));
        self.retain_endpoint_totals(&name, new.as_ref());
        let Some(new) = new else { return };
        self.cluster_ips.extend(new.cluster_ips.iter().map(|ip| (*ip, name.clone())));
        self.external.extend(new.external.iter().map(|(frontend, port)| (*frontend, (name.clone(), *port))));
        self.by_name.insert(name, new);
    }

    /// Removes the frontends of `old`, except those that another Service has taken meanwhile.
    fn unindex(&mut self, name: &Arc<NamespacedName>, old: &Service) {
        for ip in &old.cluster_ips {
            if self.cluster_ips.get(ip) == Some(name) {
                self.cluster_ips.remove(ip);
            }
        }
        for (frontend, _) in &old.external {
            if self.external.get(frontend).is_some_and(|(owner, _)| owner == name) {
                self.external.remove(frontend);
            }
        }
    }

    fn retain_endpoint_totals(&mut self, name: &NamespacedName, service: Option<&Service>) {
        let Some(totals) = self.endpoint_totals.get_mut(name) else { return };
        let before = totals.len();
        totals.retain(|(port, endpoint), _| service.is_some_and(|it| it.has_port(*port) && it.has_endpoint(*endpoint)));
        self.endpoint_total_count -= before - totals.len();
        if totals.is_empty() {
            self.endpoint_totals.remove(name);
        }
    }

    /// Adds the counts of one reading to the totals, and returns those that belong to a Service.
    pub fn record(&mut self, flows: Vec<(Flow, Counts)>, facts: &NodeFacts) -> Vec<Attributed> {
        let attributed = flows.into_iter().filter_map(|(flow, counts)| self.record_flow(flow, counts, facts)).collect();
        for service in self.by_name.values_mut().filter(|service| service.lacked_endpoints) {
            service.lacked_endpoints = !has_ready(&service.endpoints);
        }
        attributed
    }

    fn record_flow(&mut self, flow: Flow, counts: Counts, facts: &NodeFacts) -> Option<Attributed> {
        let (name, port) = self.find(&flow)?;
        let service = self.by_name.get_mut(&name)?;
        if flow.endpoint.is_none() && counts.denied == 0 && !service.was_refused_at(flow.frontend.ip(), facts) {
            return None;
        }
        let (_, total) = service.ports.iter_mut().find(|(id, _)| *id == port)?;
        *total += counts;

        let listed = flow.endpoint.and_then(|address| service.listed_endpoint(address, flow.protocol, facts));
        if let Some(endpoint) = listed {
            self.add_to_endpoint(&name, (port, endpoint), counts);
        }
        Some(Attributed { service: name, port, endpoint: listed.or(flow.endpoint), client: flow.client, counts })
    }

    fn add_to_endpoint(&mut self, name: &Arc<NamespacedName>, key: (PortId, SocketAddr), counts: Counts) {
        if let Some(total) = self.endpoint_totals.get_mut(name).and_then(|totals| totals.get_mut(&key)) {
            *total += counts;
        } else if self.endpoint_total_count < MAX_ENDPOINT_TOTALS {
            self.endpoint_totals.entry(name.clone()).or_default().insert(key, counts);
            self.endpoint_total_count += 1;
        }
    }

    fn find(&self, flow: &Flow) -> Option<(Arc<NamespacedName>, PortId)> {
        let (protocol, ip, port) = (flow.protocol, flow.frontend.ip(), flow.frontend.port());
        // In IPVS mode, connections straight to a pod are in the sets too.
        if flow.endpoint == Some(flow.frontend) {
            return None;
        }
        if let Some(name) = self.cluster_ips.get(&ip) {
            return Some((name.clone(), (port, protocol)));
        }
        let at = |address| self.external.get(&Frontend { protocol, address, port });
        at(Some(ip)).or_else(|| at(None)).cloned()
    }

    pub fn names(&self) -> impl Iterator<Item = &NamespacedName> {
        self.by_name.keys().map(Arc::as_ref)
    }

    /// Returns whether a Service has a ClusterIP of `family`.
    pub fn uses(&self, family: Family) -> bool {
        // IPv4 addresses are ordered before IPv6 addresses.
        let ends = [self.cluster_ips.first_key_value(), self.cluster_ips.last_key_value()];
        ends.into_iter().flatten().any(|(ip, _)| Family::from_ip(*ip) == family)
    }

    /// Returns the NodePorts, and the LoadBalancer addresses and external IPs of `family`.
    pub fn external_frontends(&self, family: Family) -> BTreeSet<Frontend> {
        let is_in_family = |frontend: &Frontend| frontend.address.is_none_or(|ip| Family::from_ip(ip) == family);
        self.external.keys().copied().filter(is_in_family).collect()
    }

    /// Returns the totals of all ports, including those without connections.
    pub fn port_totals(&self) -> impl Iterator<Item = (&NamespacedName, PortId, Counts)> {
        self.by_name
            .iter()
            .flat_map(|(name, service)| service.ports.iter().map(|(port, total)| (name.as_ref(), *port, *total)))
    }

    pub fn endpoint_totals(&self) -> impl Iterator<Item = (&NamespacedName, PortId, SocketAddr, Counts)> {
        self.endpoint_totals.iter().flat_map(|(name, totals)| {
            totals.iter().map(|((port, endpoint), total)| (name.as_ref(), *port, *endpoint, *total))
        })
    }
}

impl Service {
    /// Returns `None` for a Service without a ClusterIP, which has no rules.
    fn new(view: ServiceView, old: Option<&Self>) -> Option<Self> {
        let item = view.item();
        let cluster_ips = parse_addresses(&item.cluster_ips);
        if cluster_ips.is_empty() {
            return None;
        }
        let mut service = Self {
            ports: Vec::with_capacity(item.ports.len()),
            cluster_ips,
            external: Vec::new(),
            serves_dns: serves_dns(&item),
            lacked_endpoints: old.is_some_and(|old| old.lacked_endpoints) || !has_ready(&view.endpoints),
            endpoints: view.endpoints,
        };
        service.add_ports(&item);
        for (port, total) in &mut service.ports {
            let earlier = old.and_then(|old| old.ports.iter().find(|(id, _)| id == port));
            *total = earlier.map(|(_, total)| *total).unwrap_or_default();
        }
        Some(service)
    }

    fn add_ports(&mut self, item: &ServiceItem) {
        let addresses = [parse_addresses(&item.external_ips), parse_addresses(&item.load_balancer_ips)].concat();
        for port in &item.ports {
            let Some(protocol) = Protocol::from_kubernetes(&port.protocol) else { continue };
            let Ok(number) = u16::try_from(port.port) else { continue };
            let id = (number, protocol);
            self.ports.push((id, Counts::default()));
            for address in &addresses {
                self.external.push((Frontend { protocol, address: Some(*address), port: number }, id));
            }
            if let Ok(node_port @ 1..) = u16::try_from(port.node_port) {
                self.external.push((Frontend { protocol, address: None, port: node_port }, id));
            }
        }
    }

    /// Returns whether connections to `address` that the node did not translate have failed for lack of an endpoint.
    fn was_refused_at(&self, address: IpAddr, facts: &NodeFacts) -> bool {
        if self.cluster_ips.contains(&address) {
            // Otherwise they went to the host that really has this address.
            return !facts.host.conflicts_with(address, self.serves_dns);
        }
        // Source ranges and `externalTrafficPolicy: Local` turn clients away on purpose.
        self.lacked_endpoints
    }

    fn has_port(&self, port: PortId) -> bool {
        self.ports.iter().any(|(id, _)| *id == port)
    }

    fn has_endpoint(&self, address: SocketAddr) -> bool {
        self.targets_at(address.ip()).any(|target| target == address)
    }

    fn targets_at(&self, ip: IpAddr) -> impl Iterator<Item = SocketAddr> {
        let ports = self.endpoints.with_ip(ip).into_iter().flat_map(|endpoint| endpoint.ports);
        ports.filter_map(move |port| Some(SocketAddr::new(ip, u16::try_from(port.port).ok()?)))
    }

    /// Returns the endpoint for which the rules use `address`, unless it has left. The two differ for a published port.
    fn listed_endpoint(&self, address: SocketAddr, protocol: Protocol, facts: &NodeFacts) -> Option<SocketAddr> {
        if self.has_endpoint(address) {
            return Some(address);
        }
        let mut on_this_host = facts.node_ips.iter().flat_map(|ip| self.targets_at(*ip));
        on_this_host.find(|target| facts.host.published.container(protocol, *target, &facts.node_ips) == Some(address))
    }
}

fn has_ready(endpoints: &EndpointList) -> bool {
    endpoints.values().any(|endpoint| EndpointState::of(&endpoint).is_ready())
}

fn parse_addresses(texts: &[String]) -> Vec<IpAddr> {
    texts.iter().filter_map(|text| text.parse().ok()).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::plan::published::PublishedPort;
    use fairlead_proto::v1::{Endpoint, EndpointPort, ServicePort};

    pub fn name() -> NamespacedName {
        NamespacedName::new("default", "web")
    }

    /// Returns a LoadBalancer Service whose endpoints have port 8080.
    pub fn web(endpoints: &[&str]) -> ServiceView {
        let item = ServiceItem {
            cluster_ips: vec!["10.96.0.10".into()],
            load_balancer_ips: vec!["198.51.100.7".into()],
            ports: vec![ServicePort { port: 80, node_port: 30_080, ..ServicePort::default() }],
            ..ServiceItem::default()
        };
        let endpoint = |address: &&str| Endpoint {
            address: (*address).into(),
            ready: true,
            ports: vec![EndpointPort { port: 8080, ..EndpointPort::default() }],
            ..Endpoint::default()
        };
        ServiceView::new(&item, endpoints.iter().map(endpoint).collect())
    }

    pub fn connection(frontend: &str, endpoint: &str) -> (Flow, Counts) {
        let client = "10.244.1.2".parse().unwrap();
        let (frontend, endpoint) = (frontend.parse().unwrap(), endpoint.parse().ok());
        (Flow { protocol: Protocol::Tcp, client, frontend, endpoint }, Counts { connections: 1, ..Counts::default() })
    }

    fn totals(services: &Services) -> (Vec<u64>, Vec<String>) {
        let ports = services.port_totals().map(|(_, _, total)| total.connections).collect();
        (ports, services.endpoint_totals().map(|(_, _, endpoint, _)| endpoint.to_string()).collect())
    }

    #[test]
    fn totals_have_every_frontend_and_last_as_long_as_their_object() {
        let mut services = Services::default();
        services.update(name(), Some(web(&["10.0.0.1", "10.0.0.2"])));
        let flows = vec![
            connection("10.96.0.10:80", "10.0.0.1:8080"),
            connection("198.51.100.7:80", "10.0.0.1:8080"),
            connection("192.0.2.1:30080", "10.0.0.2:8080"),
            connection("10.96.0.10:81", ""),
            connection("10.0.0.1:30080", "10.0.0.1:30080"),
        ];
        assert_eq!(services.record(flows, &NodeFacts::default()).len(), 3);
        services.update(name(), Some(web(&["10.0.0.2"])));
        assert_eq!(totals(&services), (vec![3], vec!["10.0.0.2:8080".into()]));
        services.update(name(), None);
        assert_eq!(totals(&services), (vec![], vec![]));
        assert!(!services.uses(Family::V4) && services.external.is_empty() && services.endpoint_total_count == 0);
    }

    #[test]
    fn client_that_is_turned_away_on_purpose_does_not_count() {
        let mut services = Services::default();
        let record = |services: &mut Services| {
            services.record(vec![connection("198.51.100.7:80", "")], &NodeFacts::default()).len()
        };
        services.update(name(), Some(web(&[])));
        assert_eq!(record(&mut services), 1);
        services.update(name(), Some(web(&["10.0.0.1"])));
        assert_eq!(record(&mut services), 1, "it may have come before the endpoint");
        assert_eq!(record(&mut services), 0);
    }

    #[test]
    fn container_counts_as_its_published_port() {
        let mut facts = NodeFacts { node_ips: vec!["192.0.2.1".parse().unwrap()], ..NodeFacts::default() };
        let container = "172.17.0.2:80".parse().unwrap();
        let published = PublishedPort { protocol: Protocol::Tcp, host_address: None, host_port: 8080, container };
        facts.host.published = [published].into_iter().collect();
        let mut services = Services::default();
        services.update(name(), Some(web(&["192.0.2.1"])));
        services.record(vec![connection("10.96.0.10:80", "172.17.0.2:80")], &facts);
        assert_eq!(totals(&services), (vec![1], vec!["192.0.2.1:8080".into()]));
    }
}
