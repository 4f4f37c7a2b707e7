//! The rules of a large Service, in a form that is compiled and compared in O(log n) per changed endpoint.
//!
//! Two versions are reduced to their [`Excerpt`]s without a visit to the endpoints that are the same.
//!
//! Invariant: [`IndexedRules::to_rules`] equals the result of [`Rules::compile`], except for the order of the slots.

use crate::eligibility::Tier;
use crate::nftables::detour;
use crate::nftables::excerpt::Excerpt;
use crate::nftables::pool::Pool;
use crate::nftables::rules::{PartialPool, PoolIdAllocator, Port, Rules, is_maglev, keeps_pools};
use crate::nftables::slot_table::SlotTable;
use crate::service::{
    Backend, PlannedPort, PortPlan, Protocol, is_large, plan_frontends, policy_tiers, weight_divisor,
};
use crate::service_index::{Backends, ServiceIndex};
use crate::{Family, NodeFacts};
use fairlead_proto::view::{PersistentMap, PersistentSet, ServiceView};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// The compiled ports of one Service. Successive versions share their unchanged parts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct IndexedRules {
    index: ServiceIndex,
    /// The IPv4 ports and then the IPv6 ports, each in the order of [`Rules`].
    ports: Vec<IndexedPort>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct IndexedPort {
    family: Family,
    /// The plan without endpoints.
    frontends: PortPlan,
    has_endpoints: bool,
    /// The endpoints that keep their connections while they are not selected.
    keeping: PersistentSet<SocketAddr>,
    /// For the `Cluster` policy and for the `Local` policy.
    policies: [Policy; 2],
}

/// The endpoints that one traffic policy selects, and their pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Policy {
    backends: Backends,
    divisor: u32,
    pool_id: Option<u32>,
    table: SlotTable,
}

impl IndexedRules {
    /// Returns whether `view` should be compiled to this form. A Maglev table cannot be updated in part.
    pub fn suits(view: &ServiceView, facts: &NodeFacts) -> bool {
        is_large(view) && {
            let item = view.item();
            let mut ports = Family::ALL.into_iter().flat_map(|family| plan_frontends(&item, facts, family));
            ports.next().is_some_and(|(_, port)| !is_maglev(&port.plan))
        }
    }

    /// Returns a starting point for [`Self::updated`] that has the pool IDs and slot positions of `rules`.
    pub fn with_pools_of(rules: &Rules) -> Self {
        let policy = |pool: &Option<Pool>| match pool {
            Some(pool) => {
                Policy { pool_id: Some(pool.id), table: SlotTable::from_slots(&pool.slots), ..Policy::default() }
            }
            None => Policy::default(),
        };
        let ports = Family::ALL.into_iter().flat_map(|family| {
            rules.family(family).iter().map(move |port| IndexedPort {
                family,
                frontends: port.plan.clone(),
                has_endpoints: false,
                keeping: PersistentSet::default(),
                policies: [&port.cluster, &port.local].map(policy),
            })
        });
        Self { index: ServiceIndex::default(), ports: ports.collect() }
    }

    /// Compiles `view`, reusing the pool IDs and slot positions of these rules.
    pub fn updated(&self, view: &ServiceView, facts: &NodeFacts, zone: &str, pool_ids: &mut PoolIdAllocator) -> Self {
        let item = view.item();
        let plans: Vec<_> = Family::ALL.into_iter().flat_map(|family| plan_frontends(&item, facts, family)).collect();
        let service_ports = plans.iter().map(|(port, planned)| (planned.family, *port));
        let index = self.index.updated(&view.endpoints, service_ports, facts, zone);
        let mut ports = Vec::with_capacity(plans.len());
        for (port, PlannedPort { plan: frontends, family, .. }) in plans {
            let endpoints = index.port(family, port);
            let old = self.ports.iter().find(|old| old.family == family && keeps_pools(&old.frontends, &frontends));
            let mut policies = old.map(|old| old.policies.clone()).unwrap_or_default();
            for (policy, tiers) in policies.iter_mut().zip(policy_tiers(&frontends, &item)) {
                let backends = endpoints.select(tiers);
                let divisor = weight_divisor(view, &item, backends.histogram.keys().copied());
                policy.update(backends, divisor, pool_ids);
            }
            let has_endpoints = !endpoints.select(Tier::CLUSTER).weights.is_empty();
            ports.push(IndexedPort { family, frontends, has_endpoints, keeping: endpoints.keeping, policies });
        }
        Self { index, ports }
    }

    /// Returns these rules with the pool IDs and slot order of `rules`, which must otherwise equal [`Self::to_rules`].
    pub fn rearranged(&self, rules: &Rules) -> Self {
        let mut rearranged = self.clone();
        for (indexed, port) in rearranged.ports.iter_mut().zip(rules.v4.iter().chain(&rules.v6)) {
            for (policy, pool) in indexed.policies.iter_mut().zip([&port.cluster, &port.local]) {
                let Some(pool) = pool else { continue };
                policy.pool_id = Some(pool.id);
                if !policy.table.slots.iter().map(|(_, endpoint)| endpoint).eq(&pool.slots) {
                    policy.table = policy.table.rearranged(&pool.slots);
                }
            }
        }
        rearranged
    }

    /// Returns the complete rules, in O(n).
    pub fn to_rules(&self) -> Rules {
        let mut rules = Rules::default();
        for port in &self.ports {
            let [cluster, local] = port.policies.each_ref().map(|policy| {
                policy.pool_id.map(|id| Pool { id, slots: policy.table.slots.iter().map(|(_, to)| *to).collect() })
            });
            rules.family_mut(port.family).push(Port { plan: port.plan(None), cluster, local });
        }
        rules
    }

    /// Returns the excerpts of `old` and of these rules, or `None` if their ports or frontends differ.
    pub fn excerpts(&self, old: &Self) -> Option<[Excerpt; 2]> {
        let pairs = || old.ports.iter().zip(&self.ports);
        if old.ports.len() != self.ports.len() || !pairs().all(|(old, new)| old.is_comparable(new)) {
            return None;
        }
        // By IP address and for all ports together, because the ports share an address's hairpin element.
        let ips: BTreeSet<IpAddr> = pairs().flat_map(|(old, new)| new.affected(old)).map(|to| to.ip()).collect();
        Some([(old, self), (self, old)].map(|(version, other)| {
            let mut excerpt = Excerpt::default();
            version
                .ports
                .iter()
                .zip(&other.ports)
                .for_each(|(port, other)| port.add_excerpt(other, &ips, &mut excerpt));
            excerpt
        }))
    }
}

impl IndexedPort {
    fn is_comparable(&self, other: &Self) -> bool {
        let mut ids = self.policies.iter().zip(&other.policies).filter_map(|(a, b)| a.pool_id.zip(b.pool_id));
        self.family == other.family && self.frontends == other.frontends && ids.all(|(a, b)| a == b)
    }

    /// Returns the endpoints that differ from those of `old`, and one more of each list, so that a list in an excerpt
    /// is empty only if the whole list is.
    fn affected(&self, old: &Self) -> Vec<SocketAddr> {
        let mut affected: Vec<SocketAddr> = self.keeping.diff(&old.keeping).map(|change| *change.key).collect();
        for (new, old) in self.policies.iter().zip(&old.policies) {
            let (new, old) = (&new.backends.weights, &old.backends.weights);
            affected.extend(new.diff(old).map(|change| change.key).chain(new.keys().next()).chain(old.keys().next()));
        }
        affected
    }

    fn add_excerpt(&self, other: &Self, ips: &BTreeSet<IpAddr>, excerpt: &mut Excerpt) {
        let plan = self.plan(Some(ips));
        let mut pool = |index: usize, backends: &[Backend]| {
            let (id, slots) = (self.policies[index].pool_id?, &self.policies[index].table.slots);
            let differences = slots.diff(&other.policies[index].table.slots);
            let mut changed = self.policies[index].detours(self.frontends.protocol);
            changed.extend(differences.filter_map(|change| Some((*change.key, *change.new?))));
            excerpt.pools.insert(id, PartialPool { size: slots.len(), slots: changed });
            Some(Pool { id, slots: backends.iter().map(|backend| backend.address).collect() })
        };
        let (cluster, local) = (pool(0, &plan.cluster), pool(1, &plan.local));
        excerpt.rules.family_mut(self.family).push(Port { plan, cluster, local });
    }

    /// Returns the plan with the endpoints at `ips`, or with all.
    fn plan(&self, ips: Option<&BTreeSet<IpAddr>>) -> PortPlan {
        let [cluster, local] = self.policies.each_ref().map(|policy| {
            let entries = entries_at(&policy.backends.weights, ips).into_iter();
            entries.map(|(address, weight)| Backend { address, weight: weight / policy.divisor }).collect()
        });
        let is_selected = |to: &SocketAddr| self.policies.iter().any(|policy| policy.backends.weights.contains_key(to));
        let keeping = entries_at(&self.keeping, ips).into_iter().map(|(address, ())| address);
        let kept = keeping.filter(|address| !is_selected(address)).collect();
        PortPlan { cluster, local, kept, has_endpoints: self.has_endpoints, ..self.frontends.clone() }
    }
}

impl Policy {
    fn detours(&self, protocol: Protocol) -> Vec<(u32, SocketAddr)> {
        if !detour::applies(protocol, self.backends.weights.len(), self.table.slots.len()) {
            return Vec::new();
        }
        let slots: Vec<SocketAddr> = self.table.slots.iter().map(|(_, endpoint)| *endpoint).collect();
        detour::detours(&slots)
    }

    fn update(&mut self, backends: Backends, divisor: u32, pool_ids: &mut PoolIdAllocator) {
        self.pool_id = if backends.weights.is_empty() { None } else { self.pool_id.or_else(|| pool_ids.allocate()) };
        match self.pool_id {
            Some(_) => self.table.update(&backends, divisor),
            None => self.table = SlotTable::default(),
        }
        (self.backends, self.divisor) = (backends, divisor);
    }
}

/// Returns the entries of `map` at `ips`, or all of them.
fn entries_at<V: Copy>(map: &PersistentMap<SocketAddr, V>, ips: Option<&BTreeSet<IpAddr>>) -> Vec<(SocketAddr, V)> {
    let copy = |(address, value): (&SocketAddr, &V)| (*address, *value);
    let at = |ip: IpAddr| map.iter_from(move |to| to.ip() < ip).take_while(move |(to, _)| to.ip() == ip);
    match ips {
        Some(ips) => ips.iter().copied().flat_map(at).map(copy).collect(),
        None => map.iter().map(copy).collect(),
    }
}
