//! Outlier ejection: decides which failing TCP endpoints a Service leaves out on this node, and removes them. Pure.
//!
//! An ejected endpoint is drained: it gets no new connections and keeps its established ones. Its other ports are not
//! affected.
//!
//! Invariants:
//! - At most half of the endpoints that a traffic policy can choose from are ejected, so never the last one.
//! - Among more failing endpoints than that, those that failed first are ejected, so the choice is stable.

use crate::eligibility::Tier;
use crate::service::{Protocol, node_port, parse_addresses, target_address};
use crate::service_index::ServiceIndex;
use crate::{Family, NodeFacts};
use fairlead_proto::model::annotations;
use fairlead_proto::v1::{Endpoint, ServicePort};
use fairlead_proto::view::{PersistentMap, ServiceView};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// The endpoints that the TCP ports of a Service can choose from.
#[derive(Clone, Debug, Default)]
pub struct Candidates {
    index: ServiceIndex,
    ports: Vec<PortCandidates>,
    addresses: CandidateAddresses,
    /// Whether the Service's annotation allows ejection.
    is_enabled: bool,
}

/// The addresses of a Service's candidates, each with the number of ports and traffic policies that have it.
pub type CandidateAddresses = PersistentMap<SocketAddr, u32>;

/// The candidates of one port in one family. The set of a traffic policy that is not in use is empty.
///
/// `trafficDistribution` does not narrow them, because it falls back to the other endpoints.
#[derive(Clone, Debug)]
struct PortCandidates {
    port: ServicePort,
    cluster: PersistentMap<SocketAddr, u32>,
    local: PersistentMap<SocketAddr, u32>,
    /// Whether the candidates are ready endpoints, as opposed to terminating ones that are the last resort.
    are_ready: bool,
}

/// An endpoint that one port of a Service leaves out.
#[derive(Clone, Debug, PartialEq)]
pub struct EjectedEndpoint {
    /// The address to which this node would send its connections.
    pub address: SocketAddr,
    port: ServicePort,
    /// Whether it is the only endpoint of the `Local` policy, which keeps it.
    is_last_local: bool,
}

impl Candidates {
    /// Finds the candidates of `service` on the node that `facts` describe.
    #[must_use]
    pub fn new(service: &ServiceView, facts: &NodeFacts) -> Self {
        Self::default().updated(service, facts)
    }

    /// Like [`Self::new`], but costs only O(log n) per endpoint that has changed since these candidates were found.
    #[must_use]
    pub fn updated(&self, service: &ServiceView, facts: &NodeFacts) -> Self {
        let item = service.item();
        let has_external_address = !item.external_ips.is_empty() || !item.load_balancer_ips.is_empty();
        let is_tcp = |port: &&ServicePort| Protocol::from_kubernetes(&port.protocol) == Some(Protocol::Tcp);
        let families = Family::ALL.into_iter().filter(|family| !parse_addresses(&item.cluster_ips, *family).is_empty());
        let tcp_ports: Vec<(Family, &ServicePort)> =
            families.flat_map(|family| item.ports.iter().filter(is_tcp).map(move |port| (family, port))).collect();
        let index = self.index.updated(&service.endpoints, tcp_ports.iter().copied(), facts, "");
        let port_candidates = |(family, port): (Family, &ServicePort)| {
            let endpoints = index.port(family, port);
            let is_external = has_external_address || node_port(&item, port).is_some();
            let uses_cluster = !item.internal_local || is_external;
            let uses_local = item.internal_local || (item.external_local && is_external);
            PortCandidates {
                port: port.clone(),
                cluster: endpoints.select(if uses_cluster { Tier::CLUSTER } else { &[] }).weights,
                local: endpoints.select(if uses_local { Tier::LOCAL } else { &[] }).weights,
                are_ready: !endpoints.select(&[Tier::Ready]).weights.is_empty(),
            }
        };
        let ports: Vec<PortCandidates> = tcp_ports.into_iter().map(port_candidates).collect();
        let is_enabled = item.annotations.get(annotations::OUTLIER_EJECTION).is_none_or(|value| value != "false");
        Self { addresses: self.addresses_for(&ports), index, ports, is_enabled }
    }

    /// Returns the addresses of `ports`, by applying their differences from these candidates.
    fn addresses_for(&self, ports: &[PortCandidates]) -> CandidateAddresses {
        let lists = |port: Option<&PortCandidates>| {
            port.map(|port| [port.cluster.clone(), port.local.clone()]).unwrap_or_default()
        };
        let mut addresses = self.addresses.clone();
        for position in 0..ports.len().max(self.ports.len()) {
            for (new, old) in lists(ports.get(position)).iter().zip(&lists(self.ports.get(position))) {
                for change in new.diff(old) {
                    let sign = i32::from(change.new.is_some()) - i32::from(change.old.is_some());
                    addresses.add_to_count(*change.key, sign);
                }
            }
        }
        addresses
    }

    /// Returns the addresses of all candidates.
    #[must_use]
    pub fn addresses(&self) -> &CandidateAddresses {
        &self.addresses
    }

    /// Returns whether the Service could eject any endpoint.
    #[must_use]
    pub fn allow_ejection(&self) -> bool {
        self.is_enabled && self.ports.iter().any(|port| port.cluster.len() > 1 || port.local.len() > 1)
    }

    /// Selects the endpoints to eject among the `failing` ones, each of which comes with the time that it failed.
    #[must_use]
    pub fn select<T: Ord>(&self, failing: impl Iterator<Item = (T, SocketAddr)>) -> Vec<EjectedEndpoint> {
        let failing: BTreeSet<(T, SocketAddr)> = failing.collect();
        let mut ejected = Vec::new();
        for PortCandidates { port, cluster, local, are_ready } in self.ports.iter().filter(|_| self.is_enabled) {
            let (mut cluster_quota, mut local_quota) = (cluster.len() / 2, local.len() / 2);
            for address in failing.iter().map(|(_, address)| *address) {
                let (in_cluster, in_local) = (cluster.contains_key(&address), local.contains_key(&address));
                let is_last_local = in_cluster && *are_ready && local.len() == 1 && in_local;
                let costs = (usize::from(in_cluster), usize::from(in_local && !is_last_local));
                if (in_cluster || in_local) && costs.0 <= cluster_quota && costs.1 <= local_quota {
                    (cluster_quota, local_quota) = (cluster_quota - costs.0, local_quota - costs.1);
                    ejected.push(EjectedEndpoint { address, port: port.clone(), is_last_local });
                }
            }
        }
        ejected
    }
}

/// Returns `service` with the `ejected` endpoints drained. Visits only the endpoints at their addresses and at
/// this host's.
#[must_use]
pub fn eject(service: &ServiceView, ejected: &[EjectedEndpoint], facts: &NodeFacts) -> ServiceView {
    let mut by_port: BTreeMap<&str, (&ServicePort, BTreeMap<SocketAddr, bool>)> = BTreeMap::new();
    for EjectedEndpoint { address, port, is_last_local } in ejected {
        by_port.entry(&port.name).or_insert_with(|| (port, BTreeMap::new())).1.insert(*address, *is_last_local);
    }
    let mut adjusted = service.clone();
    // A published port is ejected by its container's address, but its endpoint has the host's.
    let ips: BTreeSet<IpAddr> =
        ejected.iter().map(|to| to.address.ip()).chain(facts.node_ips.iter().copied()).collect();
    for mut endpoint in ips.into_iter().flat_map(|ip| service.endpoints.with_ip(ip)) {
        for (port, addresses) in by_port.values() {
            let Some(is_last_local) = target_address(&endpoint, port, facts).and_then(|to| addresses.get(&to)) else {
                continue;
            };
            // Readiness and weight apply to all ports of an endpoint, so the port moves to a copy. No pod has a slash
            // in its name.
            let ports = endpoint.ports.extract_if(.., |candidate| candidate.name == port.name).collect();
            let mut copy =
                Endpoint { ports, pod_name: format!("{}/{}", endpoint.pod_name, port.name), ..endpoint.clone() };
            if *is_last_local && endpoint.ready {
                // A terminating endpoint is chosen only by a policy that has no ready one.
                (copy.ready, copy.serving, copy.terminating) = (false, true, true);
            } else {
                copy.weight = Some(0);
            }
            adjusted.endpoints.insert(&endpoint);
            adjusted.endpoints.insert(&copy);
        }
    }
    adjusted
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::published::PublishedPort;
    use crate::service::{Backend, PortPlan, plan_ports};
    use fairlead_proto::v1::{EndpointPort, ServiceItem};

    const PORTS: [(&str, &str, i32); 3] = [("http", "TCP", 80), ("admin", "TCP", 81), ("quic", "UDP", 80)];

    fn facts() -> NodeFacts {
        NodeFacts { node_name: "here".into(), node_ips: vec![[10, 0, 0, 1].into()], ..NodeFacts::default() }
    }

    /// Returns a Service with the endpoints 10.0.0.1 to 10.0.0.`count`, of which the first `local` are on this node.
    fn service(count: u8, local: u8, edit: impl FnOnce(&mut ServiceItem)) -> ServiceView {
        let ports = PORTS.map(|(name, protocol, port)| ServicePort {
            name: name.into(),
            protocol: protocol.into(),
            port,
            ..ServicePort::default()
        });
        let mut item =
            ServiceItem { cluster_ips: vec!["10.96.0.1".into()], ports: ports.into(), ..ServiceItem::default() };
        edit(&mut item);
        let port = |(name, protocol, port): (&str, &str, i32)| EndpointPort {
            name: name.into(),
            protocol: protocol.into(),
            port,
            app_protocol: None,
        };
        let endpoint = |host: u8| Endpoint {
            address: format!("10.0.0.{host}"),
            node_name: if host <= local { "here" } else { "there" }.into(),
            ready: true,
            serving: true,
            ports: PORTS.map(port).into(),
            ..Endpoint::default()
        };
        ServiceView::new(&item, (1..=count).map(endpoint).collect())
    }

    fn address(host: u8) -> SocketAddr {
        ([10, 0, 0, host], 80).into()
    }

    fn plan_with(service: &ServiceView, failing: &[SocketAddr], facts: &NodeFacts) -> Vec<PortPlan> {
        let ejected = Candidates::new(service, facts).select(failing.iter().copied().enumerate());
        plan_ports(&eject(service, &ejected, facts), facts, "", Family::V4)
    }

    /// Plans the Service after port 80 of the `failing` hosts has failed, in that order.
    fn plan(service: &ServiceView, failing: &[u8]) -> Vec<PortPlan> {
        plan_with(service, &failing.iter().copied().map(address).collect::<Vec<_>>(), &facts())
    }

    fn hosts(backends: &[Backend]) -> Vec<u8> {
        let host = |backend: &Backend| (1..10).find(|host| address(*host).ip() == backend.address.ip()).unwrap();
        backends.iter().map(host).collect()
    }

    fn external_local(item: &mut ServiceItem) {
        (item.external_local, item.external_ips) = (true, vec!["192.0.2.1".into()]);
    }

    #[test]
    fn drains_only_the_failing_tcp_port() {
        let ports = plan(&service(3, 0, |_| {}), &[2]);
        assert_eq!((hosts(&ports[0].cluster), &ports[0].kept), (vec![1, 3], &vec![address(2)]));
        assert_eq!([hosts(&ports[1].cluster), hosts(&ports[2].cluster)], [[1, 2, 3]; 2]);
    }

    #[test]
    fn ejects_first_failures_up_to_half() {
        for (count, failing, left) in [
            (1, &[1][..], &[1][..]),
            (2, &[2, 1], &[1]),
            (3, &[3, 1, 2], &[1, 2]),
            (4, &[4, 1, 2], &[2, 3]),
            (5, &[1, 2, 3, 4, 5], &[3, 4, 5]),
        ] {
            assert_eq!(hosts(&plan(&service(count, 0, |_| {}), failing)[0].cluster), left, "{failing:?} of {count}");
        }
    }

    #[test]
    fn unusable_endpoints_do_not_raise_the_limit() {
        let mut service = service(4, 0, |_| {});
        let endpoints: Vec<Endpoint> = service.endpoints.values().collect();
        service.endpoints.insert(&Endpoint { ready: false, ..endpoints[1].clone() });
        service.endpoints.insert(&Endpoint { ready: false, terminating: true, ..endpoints[2].clone() });
        service.endpoints.insert(&Endpoint { weight: Some(0), ..endpoints[3].clone() });
        assert!(!Candidates::new(&service, &facts()).allow_ejection());
        assert_eq!(hosts(&plan(&service, &[1])[0].cluster), [1]);
    }

    #[test]
    fn local_policy_has_its_own_limit() {
        let internal = plan(&service(6, 2, |item| item.internal_local = true), &[1, 2]);
        assert_eq!(hosts(&internal[0].local), [2]);
        let external = plan(&service(6, 2, external_local), &[1, 2, 3]);
        assert_eq!((hosts(&external[0].local), hosts(&external[0].cluster)), (vec![2], vec![2, 4, 5, 6]));
    }

    #[test]
    fn last_local_endpoint_leaves_only_the_cluster_policy() {
        let ports = plan(&service(3, 1, external_local), &[1]);
        assert_eq!((hosts(&ports[0].local), hosts(&ports[0].cluster)), (vec![1], vec![2, 3]));
        let server = crate::ipvs::server::VirtualServer::from_plan(&ports[0], &ports[0].cluster).unwrap();
        assert_eq!(server.reals[&address(1)], 0, "IPVS would cut the connections of a removed real server");
    }

    #[test]
    fn traffic_distribution_falls_back_to_other_nodes() {
        let service = service(3, 1, |item| item.traffic_distribution = "PreferSameNode".into());
        assert_eq!(hosts(&plan(&service, &[1])[0].cluster), [2, 3]);
    }

    #[test]
    fn annotation_turns_ejection_off() {
        let service =
            service(3, 0, |item| item.annotations = [(annotations::OUTLIER_EJECTION.into(), "false".into())].into());
        assert!(!Candidates::new(&service, &facts()).allow_ejection());
        assert_eq!(hosts(&plan(&service, &[1])[0].cluster), [1, 2, 3]);
    }

    #[test]
    fn published_port_is_ejected_by_its_container_address() {
        let container: SocketAddr = "172.17.0.2:8080".parse().unwrap();
        let mut facts = facts();
        let published = PublishedPort { protocol: Protocol::Tcp, host_address: None, host_port: 80, container };
        facts.host.published = [published].into_iter().collect();
        let ports = plan_with(&service(2, 1, |_| {}), &[container], &facts);
        assert_eq!((hosts(&ports[0].cluster), &ports[0].kept), (vec![2], &vec![container]));
    }
}
