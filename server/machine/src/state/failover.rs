//! Queries about address pools, the nodes that announce their addresses, and node outages.

use super::{State, scan};
use crate::balancer_index::BalancerIndex;
use crate::derive;
use fairlead_proto::internal::v1::NodeOutage;
use fairlead_proto::model::{Key, annotations, host};
use fairlead_proto::v1::{AddressPool, FailoverSupport, Kind, Node, Pod};
use std::net::{IpAddr, SocketAddr};

/// Maximum number of pods that [`State::tcp_endpoints_on_node`] examines.
const MAX_EXAMINED_PODS: usize = 1_024;

impl State {
    /// Returns what a node's agent last reported that it can do for failover, or `None` if it takes no part.
    #[must_use]
    pub fn failover_support(&self, node: &str) -> Option<FailoverSupport> {
        host::stored_report(self.node(node)?).failover
    }

    /// Returns how many seconds longer than by default a host may be silent before anything is done about it.
    #[must_use]
    pub fn failover_patience_seconds(&self) -> u32 {
        let namespace = self.get(&Key::new(Kind::Namespace, "", annotations::SETTINGS_NAMESPACE));
        let value =
            namespace.as_ref().and_then(|object| object.metadata().annotations.get(annotations::FAILOVER_PATIENCE));
        value.and_then(|value| annotations::parse_failover_patience(value)).unwrap_or(0)
    }

    /// Returns true if the node answers ARP or NDP for at least one address.
    #[must_use]
    pub fn owns_addresses(&self, node: &str) -> bool {
        self.balancers.has_pools() && self.balancers.announced_by(node, false).next().is_some()
    }

    /// Returns whether a node announces an address of a Routed pool.
    #[must_use]
    pub fn routes_addresses(&self, node: &str) -> bool {
        self.balancers.has_pools() && self.balancers.announced_by(node, true).next().is_some()
    }

    /// Returns why a node's lease has expired, or `None` if it is live or the node has none.
    #[must_use]
    pub fn outage(&self, node: &str) -> Option<NodeOutage> {
        self.lease(node).filter(|lease| lease.expired).map(|lease| lease.outage())
    }

    /// Returns whether a node's lease has expired because its host is silent, and the host is not yet dead.
    pub(crate) fn may_return(&self, node: &str) -> bool {
        self.lease(node).is_some_and(|lease| lease.may_return)
    }

    /// Returns the name of the AddressPool that contains `address`.
    #[must_use]
    pub fn address_pool_at(&self, address: IpAddr) -> Option<&str> {
        self.balancers.pool_at(address)
    }

    /// Returns up to `limit` distinct TCP endpoints of a node's pods that are in service and may be probed, from as
    /// many pods as possible.
    #[must_use]
    pub fn tcp_endpoints_on_node(&self, node: &str, limit: usize) -> Vec<SocketAddr> {
        let (mut chosen, mut spare) = (Vec::new(), Vec::new());
        for object in self.pods_on_node(node).take(MAX_EXAMINED_PODS) {
            let Some(pod) = object.as_pod().filter(|_| chosen.len() < limit) else { break };
            let mut endpoints = self.tcp_endpoints_of(pod, self.node(node));
            endpoints.retain(|endpoint| !chosen.contains(endpoint));
            chosen.extend(endpoints.first().copied());
            if spare.len() < limit {
                spare.extend(endpoints.into_iter().skip(1));
            }
        }
        for endpoint in spare {
            if chosen.len() < limit && !chosen.contains(&endpoint) {
                chosen.push(endpoint);
            }
        }
        chosen
    }

    fn tcp_endpoints_of(&self, pod: &Pod, node: Option<&Node>) -> Vec<SocketAddr> {
        let namespace = pod.metadata.as_ref().map(|metadata| metadata.namespace.as_str()).unwrap_or_default();
        let mut found = Vec::new();
        for name in self.services_selecting(pod) {
            let service = self.get(&Key::new(Kind::Service, namespace, name));
            let Some(service) = service.as_ref().and_then(|object| object.as_service()) else { continue };
            if service.metadata.as_ref().is_some_and(|metadata| !annotations::allows_probes(&metadata.annotations)) {
                continue;
            }
            for endpoint in derive::endpoints(service, pod, node, self.rules()) {
                let in_service = endpoint.ready || endpoint.serving;
                let Some(address) = endpoint.address.parse::<IpAddr>().ok().filter(|_| in_service) else { continue };
                let ports = endpoint.ports.iter().filter(|port| port.protocol == "TCP");
                let ports = ports.filter_map(|port| u16::try_from(port.port).ok());
                found.extend(ports.map(|port| SocketAddr::new(address, port)));
            }
        }
        found.sort_unstable();
        found.dedup();
        found
    }

    pub(crate) fn balancers(&self) -> &BalancerIndex {
        &self.balancers
    }

    pub(crate) fn address_pool(&self, name: &str) -> Option<&AddressPool> {
        self.decoded_objects.get(&Key::new(Kind::AddressPool, "", name))?.as_address_pool()
    }

    /// Returns all AddressPools with their names, ordered by name.
    pub(crate) fn address_pools(&self) -> impl Iterator<Item = (&str, &AddressPool)> {
        let pools = scan(&self.decoded_objects, Kind::AddressPool, "", None);
        pools.filter_map(|(key, object)| Some((key.name.as_str(), object.as_address_pool()?)))
    }
}
