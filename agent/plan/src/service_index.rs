//! Groups a Service's endpoints by port and tier, and follows their changes in O(log n) each.
//!
//! An index is immutable. The next one shares everything that did not change, so its users find the changes by
//! comparing the two.
//!
//! Invariant: an index does not depend on the sequence of updates that led to it.

use crate::eligibility::{Eligibility, Tier};
use crate::endpoint_state::Level;
use crate::service::{Protocol, target_address};
use crate::{Family, HostFacts, NodeFacts};
use fairlead_proto::v1::{Endpoint, ServicePort};
use fairlead_proto::view::{EndpointList, PersistentMap, PersistentSet};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The endpoints of some of a Service's ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServiceIndex {
    /// Only the facts that the index depends on.
    facts: NodeFacts,
    zone: String,
    endpoints: EndpointList,
    ports: BTreeMap<PortKey, PortIndex>,
}

type PortKey = (Family, String, Protocol);

/// The endpoints of one port in one family.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PortIndex {
    /// The number of endpoints by target address and eligibility.
    counts: PersistentMap<(SocketAddr, Eligibility), u32>,
    /// The groups that are not empty.
    tiers: BTreeMap<(Tier, Level), Backends>,
    /// The addresses that keep their connections while they are not selected.
    pub keeping: PersistentSet<SocketAddr>,
}

/// The endpoints of one tier.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Backends {
    pub weights: PersistentMap<SocketAddr, u32>,
    /// The number of endpoints with each weight.
    pub histogram: PersistentMap<u32, u32>,
}

impl ServiceIndex {
    /// Returns the index of `endpoints` for `ports`. Costs O(n log n) if the ports or the node's identity differ from
    /// this index's. A change to the published ports revisits the endpoints at this host's addresses.
    pub fn updated<'a>(
        &self,
        endpoints: &EndpointList,
        ports: impl Iterator<Item = (Family, &'a ServicePort)>,
        facts: &NodeFacts,
        zone: &str,
    ) -> Self {
        let ports: BTreeMap<PortKey, &ServicePort> =
            ports.filter_map(|(family, port)| Some((port_key(family, port)?, port))).collect();
        let is_reusable = self.ports.keys().eq(ports.keys())
            && (&self.facts.node_name, &self.facts.node_ips, self.zone.as_str())
                == (&facts.node_name, &facts.node_ips, zone);
        let mut index = if is_reusable { self.clone() } else { Self::empty(ports.keys(), facts, zone) };
        let old = std::mem::replace(&mut index.endpoints, endpoints.clone());
        if index.facts.host.published != facts.host.published {
            let mut on_host: Vec<Endpoint> = facts.node_ips.iter().flat_map(|ip| old.with_ip(*ip)).collect();
            on_host.sort_by_key(fairlead_proto::view::endpoint_id);
            on_host.dedup();
            on_host.iter().for_each(|endpoint| index.count(&ports, endpoint, -1));
            index.facts.host.published = facts.host.published.clone();
            on_host.iter().for_each(|endpoint| index.count(&ports, endpoint, 1));
        }
        for change in endpoints.changes_since(&old) {
            change.signed().for_each(|(endpoint, sign)| index.count(&ports, endpoint, sign));
        }
        index
    }

    /// Returns the endpoints of a port, or none if it is not indexed.
    pub fn port(&self, family: Family, port: &ServicePort) -> PortIndex {
        port_key(family, port).and_then(|key| self.ports.get(&key)).cloned().unwrap_or_default()
    }

    fn empty<'a>(ports: impl Iterator<Item = &'a PortKey>, facts: &NodeFacts, zone: &str) -> Self {
        let facts = NodeFacts {
            node_name: facts.node_name.clone(),
            node_ips: facts.node_ips.clone(),
            host: HostFacts { published: facts.host.published.clone(), ..HostFacts::default() },
            ..NodeFacts::default()
        };
        let ports = ports.map(|key| (key.clone(), PortIndex::default())).collect();
        Self { facts, zone: zone.to_owned(), endpoints: EndpointList::default(), ports }
    }

    /// Adds or removes an endpoint. `ports` has the same keys as `self.ports`.
    fn count(&mut self, ports: &BTreeMap<PortKey, &ServicePort>, endpoint: &Endpoint, sign: i32) {
        for (((family, _, protocol), index), port) in self.ports.iter_mut().zip(ports.values()) {
            let address = target_address(endpoint, port, &self.facts);
            if let Some(address) = address.filter(|address| Family::from_ip(address.ip()) == *family) {
                index.count(address, Eligibility::new(endpoint, *protocol, &self.facts.node_name, &self.zone), sign);
            }
        }
    }
}

impl PortIndex {
    /// Returns the endpoints of the first of `tiers` that has any.
    pub fn select(&self, tiers: &[Tier]) -> Backends {
        self.groups(tiers).next().cloned().unwrap_or_default()
    }

    /// Returns the groups of endpoints in the order in which a policy with these `tiers` falls back to them.
    pub fn groups<'a>(&'a self, tiers: &'a [Tier]) -> impl Iterator<Item = &'a Backends> {
        let levels = |tier: &Tier| self.tiers.range((*tier, Level::Standby(i32::MIN))..=(*tier, Level::Active)).rev();
        tiers.iter().flat_map(levels).map(|(_, backends)| backends)
    }

    /// Returns the endpoint that counts at an address.
    fn best_at(&self, address: SocketAddr) -> Option<Eligibility> {
        let at_address = self.counts.iter_from(|(other, _)| *other < address).map(|(key, _)| *key);
        at_address.take_while(|(other, _)| *other == address).last().map(|(_, best)| best)
    }

    /// Sets or removes the weight of `endpoint` in each of its groups.
    fn set_weight(&mut self, address: SocketAddr, endpoint: Eligibility, weight: Option<u32>) {
        for tier in Tier::ALL.into_iter().filter(|tier| tier.includes(&endpoint)) {
            let group = self.tiers.entry((tier, endpoint.level)).or_default();
            group.set(address, weight);
            if group.weights.is_empty() {
                self.tiers.remove(&(tier, endpoint.level));
            }
        }
    }

    fn count(&mut self, address: SocketAddr, eligibility: Eligibility, sign: i32) {
        if let Some(old) = self.best_at(address) {
            self.set_weight(address, old, None);
        }
        self.counts.add_to_count((address, eligibility), sign);
        let best = self.best_at(address);
        if let Some(new) = best {
            self.set_weight(address, new, Some(new.weight));
        }
        self.keeping.set(address, best.filter(|best| best.keeps_connections).map(|_| ()));
    }
}

impl Backends {
    fn set(&mut self, address: SocketAddr, weight: Option<u32>) {
        let old = self.weights.get(&address).copied();
        if old != weight {
            old.into_iter().for_each(|old| self.histogram.add_to_count(old, -1));
            weight.into_iter().for_each(|new| self.histogram.add_to_count(new, 1));
            self.weights.set(address, weight);
        }
    }
}

fn port_key(family: Family, port: &ServicePort) -> Option<PortKey> {
    Some((family, port.name.clone(), Protocol::from_kubernetes(&port.protocol)?))
}
