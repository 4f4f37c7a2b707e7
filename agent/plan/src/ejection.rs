//! Outlier ejection: decides which failing TCP endpoints a Service leaves out on this node, and removes them. Pure.
//!
//! An ejected endpoint is drained: it gets no new connections and keeps its established ones. Its other ports are not
//! affected.
//!
//! Invariants:
//! - A traffic policy chooses no failing endpoint while it has one that is not failing, even a backup or a terminating one.
//! - If all endpoints of a policy are failing, it keeps them, because the probes may be wrong.

use crate::eligibility::Tier;
use crate::endpoint_state::{Disguise, EndpointState};
use crate::service::{Protocol, node_port, parse_addresses, target_address};
use crate::service_index::{PortIndex, ServiceIndex};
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
    with_terminating: CandidateAddresses,
    /// Whether the Service's annotation allows ejection.
    is_enabled: bool,
    /// Whether its annotation forbids SYNs to idle endpoints.
    forbids_probes: bool,
}

/// The addresses of a Service's candidates, each with the number of ports and traffic policies that have it.
pub type CandidateAddresses = PersistentMap<SocketAddr, u32>;

/// The candidates of one port in one family.
///
/// `trafficDistribution` does not narrow them, because it falls back to the other endpoints.
#[derive(Clone, Debug)]
struct PortCandidates {
    port: ServicePort,
    cluster: Policy,
    local: Policy,
    /// This node's endpoints, whether or not the `Local` policy is in use.
    on_node: Policy,
    /// The backup endpoints on all nodes.
    backups: PersistentMap<SocketAddr, u32>,
    /// Whether external traffic uses the `Local` policy.
    is_external_local: bool,
}

/// The tiers of a [`Policy`], of which all but the first are its reserve.
const CLUSTER_TIERS: [Tier; 3] = [Tier::Ready, Tier::Backup, Tier::Fallback];
const LOCAL_TIERS: [Tier; 3] = [Tier::ReadyOnNode, Tier::BackupOnNode, Tier::FallbackOnNode];

/// Returns the endpoints of all of `tiers`. Only a Service with priorities has several groups to merge.
fn merged(endpoints: &PortIndex, tiers: &[Tier]) -> PersistentMap<SocketAddr, u32> {
    let mut groups = endpoints.groups(tiers);
    let mut all = groups.next().map(|group| group.weights.clone()).unwrap_or_default();
    for (address, weight) in groups.flat_map(|group| group.weights.iter()) {
        all.insert(*address, *weight);
    }
    all
}

/// The endpoints of one traffic policy: the ready ones, and its reserve of backup and terminating ones. Both are empty if
/// the policy is not in use.
#[derive(Clone, Debug, Default)]
struct Policy([PersistentMap<SocketAddr, u32>; 2]);

impl Policy {
    fn len(&self) -> usize {
        self.0.iter().map(PersistentMap::len).sum()
    }

    /// Returns the endpoints that the policy chooses from while none fails.
    fn chosen(&self) -> &PersistentMap<SocketAddr, u32> {
        &self.0[usize::from(self.0[0].is_empty())]
    }

    /// Returns the position of the first tier that has an endpoint that is not failing.
    fn working_tier(&self, failing: &BTreeSet<SocketAddr>) -> Option<usize> {
        self.0.iter().position(|tier| tier.keys().any(|address| !failing.contains(address)))
    }

    /// Returns whether `address` is in one of the tiers up to position `last`.
    fn has(&self, address: SocketAddr, last: usize) -> bool {
        self.0.iter().take(last + 1).any(|tier| tier.contains_key(&address))
    }
}

/// What a Service does about its failing endpoints.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Selection {
    /// The endpoints to leave out.
    pub ejected: Vec<EjectedEndpoint>,
    /// The failing endpoints for which a traffic policy has no ready replacement. Their recovery is urgent.
    pub missed: Vec<SocketAddr>,
    /// Whether external traffic has the `Local` policy, and all of this node's endpoints fail on some port.
    pub fails_locally: bool,
}

/// An endpoint that one port of a Service leaves out.
#[derive(Clone, Debug, PartialEq)]
pub struct EjectedEndpoint {
    /// The address to which this node would send its connections.
    pub address: SocketAddr,
    port: ServicePort,
    /// Whether the `Local` policy keeps it, because it has no endpoint that works.
    is_last_local: bool,
}

impl Candidates {
    /// Finds the candidates of `service` on the node that `facts` describe.
    /// Costs O(log n) per endpoint that has changed since these candidates were found.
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
            let policy = |is_used: bool, tiers: [Tier; 3]| {
                let (ready, reserve) = tiers.split_at(1);
                if is_used {
                    Policy([merged(&endpoints, ready), merged(&endpoints, reserve)])
                } else {
                    Policy::default()
                }
            };
            PortCandidates {
                port: port.clone(),
                cluster: policy(uses_cluster, CLUSTER_TIERS),
                local: policy(uses_local, LOCAL_TIERS),
                on_node: policy(true, LOCAL_TIERS),
                backups: merged(&endpoints, &[Tier::Backup]),
                is_external_local: item.external_local && is_external,
            }
        };
        let ports: Vec<PortCandidates> = tcp_ports.into_iter().map(port_candidates).collect();
        let is_enabled = item.annotations.get(annotations::OUTLIER_EJECTION).is_none_or(|value| value != "false");
        let addresses = self.recount(&self.addresses, &ports, Policy::chosen);
        let with_ready = self.recount(&self.with_terminating, &ports, |policy| &policy.0[0]);
        let with_terminating = self.recount(&with_ready, &ports, |policy| &policy.0[1]);
        let forbids_probes = !annotations::allows_probes(&item.annotations);
        Self { index, ports, addresses, with_terminating, is_enabled, forbids_probes }
    }

    /// Returns `counts` after applying the differences between these candidates and `ports`, in one `list` of each
    /// policy.
    fn recount(
        &self,
        counts: &CandidateAddresses,
        ports: &[PortCandidates],
        list: fn(&Policy) -> &PersistentMap<SocketAddr, u32>,
    ) -> CandidateAddresses {
        let lists = |port: Option<&PortCandidates>| {
            port.map(|port| [list(&port.cluster).clone(), list(&port.local).clone()]).unwrap_or_default()
        };
        let mut counts = counts.clone();
        for position in 0..ports.len().max(self.ports.len()) {
            for (new, old) in lists(ports.get(position)).iter().zip(&lists(self.ports.get(position))) {
                for change in new.diff(old) {
                    let sign = i32::from(change.new.is_some()) - i32::from(change.old.is_some());
                    counts.add_to_count(*change.key, sign);
                }
            }
        }
        counts
    }

    /// Returns the addresses that the traffic policies choose from while none fails.
    #[must_use]
    pub fn addresses(&self) -> &CandidateAddresses {
        &self.addresses
    }

    /// Returns [`Self::addresses`], and those of the backup and terminating endpoints that replace them if all fail.
    #[must_use]
    pub fn with_terminating(&self) -> &CandidateAddresses {
        &self.with_terminating
    }

    /// Returns the endpoints that can replace each other: for each port and family, the ready ones and the reserve.
    #[must_use]
    pub fn alternatives(&self) -> Vec<[CandidateAddresses; 2]> {
        // The `Cluster` policy, if it is in use, has all endpoints of the other.
        let widest = |port: &PortCandidates| if port.cluster.len() > 0 { &port.cluster } else { &port.local }.0.clone();
        self.ports.iter().map(widest).collect()
    }

    /// Returns this node's endpoints for each port whose external traffic has the `Local` policy.
    #[must_use]
    pub fn external_local(&self) -> Vec<CandidateAddresses> {
        self.ports.iter().filter(|port| port.is_external_local).flat_map(|port| port.local.0.clone()).collect()
    }

    /// Returns this node's endpoints, in lists that may overlap.
    #[must_use]
    pub fn on_node(&self) -> Vec<CandidateAddresses> {
        let tiers = self.ports.iter().flat_map(|port| &port.on_node.0);
        tiers.filter(|tier| !tier.is_empty()).cloned().collect()
    }

    /// Returns whether the Service's annotation allows SYNs to endpoints that have no clients.
    #[must_use]
    pub fn allows_probes(&self) -> bool {
        !self.forbids_probes
    }

    /// Returns whether the Service's annotation allows ejection.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Returns whether the Service could eject any endpoint.
    #[must_use]
    pub fn allow_ejection(&self) -> bool {
        self.is_enabled && self.ports.iter().any(|port| port.cluster.len() > 1 || port.local.len() > 1)
    }

    /// Selects the endpoints to eject among the `failing` ones. The time that comes with each makes no difference.
    #[must_use]
    pub fn select<T: Ord>(&self, failing: impl Iterator<Item = (T, SocketAddr)>) -> Vec<EjectedEndpoint> {
        self.selection(&failing.map(|(_, address)| address).collect()).ejected
    }

    /// Decides what to do about the `failing` endpoints. Its cost follows their number.
    #[must_use]
    pub fn selection(&self, failing: &BTreeSet<SocketAddr>) -> Selection {
        let mut selection = Selection::default();
        for PortCandidates { port, cluster, local, backups, is_external_local, .. } in
            self.ports.iter().filter(|_| self.is_enabled)
        {
            let (cluster_tier, local_tier) = (cluster.working_tier(failing), local.working_tier(failing));
            let policies = [(cluster, cluster_tier), (local, local_tier)];
            selection.fails_locally |= *is_external_local && local.len() > 0 && local_tier.is_none();
            let spares_terminating = cluster_tier == Some(0) || backups.keys().any(|backup| !failing.contains(backup));
            for address in failing.iter().copied() {
                if policies.iter().any(|(policy, tier)| tier.is_some_and(|tier| policy.has(address, tier))) {
                    // The `Local` policy can keep it only as a terminating endpoint, which the other must not be using.
                    let is_last_local = local_tier.is_none() && spares_terminating && local.has(address, 0);
                    selection.ejected.push(EjectedEndpoint { address, port: port.clone(), is_last_local });
                }
                if policies.iter().any(|(policy, tier)| *tier != Some(0) && policy.has(address, tier.map_or(1, |_| 0)))
                {
                    selection.missed.push(address);
                }
            }
        }
        selection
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
            let copy = Endpoint { ports, pod_name: format!("{}/{}", endpoint.pod_name, port.name), ..endpoint.clone() };
            let stays_local = *is_last_local && EndpointState::of(&endpoint).is_ready();
            let disguise = if stays_local { Disguise::EjectedLastLocal } else { Disguise::Ejected };
            adjusted.endpoints.insert(&endpoint);
            adjusted.endpoints.insert(&disguise.apply(copy));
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
        let ejected = Candidates::default().updated(service, facts).select(failing.iter().copied().enumerate());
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
    fn backups_replace_failing_endpoints_in_the_order_of_their_priorities() {
        let mut service = service(4, 1, external_local);
        for (endpoint, priority) in service.endpoints.clone().values().skip(1).zip([-2, -1, -2]) {
            let hostname = format!("/backup/{priority}");
            service.endpoints.insert(&Endpoint { ready: false, serving: false, hostname, ..endpoint });
        }
        for (failing, used) in
            [(&[][..], &[1][..]), (&[3], &[1]), (&[1], &[3]), (&[1, 3], &[2, 4]), (&[1, 2, 3, 4], &[1])]
        {
            let port = &plan(&service, failing)[0];
            assert_eq!((hosts(&port.cluster), hosts(&port.local)), (used.to_vec(), vec![1]), "{failing:?}");
        }
    }

    #[test]
    fn drains_only_the_failing_tcp_port() {
        let ports = plan(&service(3, 0, |_| {}), &[2]);
        assert_eq!((hosts(&ports[0].cluster), &ports[0].kept), (vec![1, 3], &vec![address(2)]));
        assert_eq!([hosts(&ports[1].cluster), hosts(&ports[2].cluster)], [[1, 2, 3]; 2]);
    }

    #[test]
    fn ejects_every_failing_endpoint_unless_all_fail() {
        for (count, failing, left) in
            [(1, &[1][..], &[1][..]), (2, &[2, 1], &[1, 2]), (3, &[3, 1], &[2]), (9, &[1, 2, 3, 4, 6, 7, 8, 9], &[5])]
        {
            assert_eq!(hosts(&plan(&service(count, 0, |_| {}), failing)[0].cluster), left, "{failing:?} of {count}");
        }
    }

    #[test]
    fn terminating_endpoints_are_the_last_resort() {
        let mut service = service(5, 1, external_local);
        let endpoints: Vec<Endpoint> = service.endpoints.values().collect();
        service.endpoints.insert(&Endpoint { ready: false, ..endpoints[1].clone() });
        service.endpoints.insert(&Endpoint { weight: Some(0), ..endpoints[2].clone() });
        assert!(Candidates::default().updated(&service, &facts()).allow_ejection());
        for endpoint in &endpoints[3..] {
            service.endpoints.insert(&Endpoint { ready: false, terminating: true, ..endpoint.clone() });
        }
        for (failing, left) in [(&[4][..], &[1][..]), (&[1], &[4, 5]), (&[1, 4], &[5]), (&[1, 4, 5], &[1])] {
            assert_eq!(hosts(&plan(&service, failing)[0].cluster), left, "{failing:?}");
        }
    }

    #[test]
    fn local_policy_keeps_its_endpoints_only_if_all_fail() {
        let internal = |failing| hosts(&plan(&service(6, 3, |item| item.internal_local = true), failing)[0].local);
        assert_eq!((internal(&[1, 2]), internal(&[1, 2, 3])), (vec![3], vec![1, 2, 3]));
        let external = plan(&service(6, 2, external_local), &[1, 2, 3]);
        assert_eq!((hosts(&external[0].local), hosts(&external[0].cluster)), (vec![1, 2], vec![4, 5, 6]));
    }

    #[test]
    fn reports_when_external_traffic_has_no_working_local_endpoint() {
        let select = |service: ServiceView, failing: &[u8]| {
            let failing = failing.iter().copied().map(address).collect();
            let selection = Candidates::default().updated(&service, &facts()).selection(&failing);
            (selection.fails_locally, selection.missed.len())
        };
        assert_eq!(select(service(3, 1, external_local), &[1]), (true, 1));
        assert_eq!(select(service(3, 2, external_local), &[1, 3]), (false, 0));
        assert_eq!(select(service(3, 0, external_local), &[1]), (false, 0));
        assert_eq!(select(service(3, 2, |item| item.internal_local = true), &[1, 2]), (false, 2));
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
        assert!(!Candidates::default().updated(&service, &facts()).allow_ejection());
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
