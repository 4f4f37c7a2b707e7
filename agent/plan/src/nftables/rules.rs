//! Compiles one Service into the set and map elements that control load balancing, masquerading and rejection.
//!
//! The endpoints have already been selected in the [`PortPlan`]. The fixed rules of the table look up these elements.

use crate::nftables::class::{Class, Classes};
use crate::nftables::detour;
pub use crate::nftables::packed_rules::PackedRules;
use crate::nftables::pool::{Pool, maglev_table, reassign_slots, weighted_slots};
use crate::nftables::set::{Bytes, CLASS_SHIFT, POOL_MASK, Set};
use crate::service::{Backend, PlannedPort, PortPlan, is_large, plan_service};
use crate::{Family, NodeFacts, first_choice};
use fairlead_proto::model::annotations::Scheduler;
use fairlead_proto::view::ServiceView;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::nftables::rules::*;

/// The set and map elements of one family, as (set, key) → data.
pub type Elements = BTreeMap<(Set, Bytes), Bytes>;

/// A Service port and its endpoint pools.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// The plan that the pools were built from.
    pub plan: PortPlan,
    /// The pool for traffic under the `Cluster` policy.
    pub cluster: Option<Pool>,
    /// The pool of this node's endpoints, for traffic under the `Local` policy.
    pub local: Option<Pool>,
}

/// The compiled ports of one Service, by address family.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rules {
    /// The IPv4 ports.
    pub v4: Vec<Port>,
    /// The IPv6 ports.
    pub v6: Vec<Port>,
}

/// A pool's size, and those of its slots and detours that a change may affect.
pub(crate) struct PartialPool {
    pub size: usize,
    pub slots: Vec<(u32, SocketAddr)>,
}

/// By ID, the pools whose [`Pool::slots`] only lists the endpoints that a change affects.
pub(crate) type PartialPools = BTreeMap<u32, PartialPool>;

/// The [`PartialPools`] of complete rules.
pub(crate) const WHOLE_POOLS: &PartialPools = &BTreeMap::new();

/// Allocates pool IDs in rotation, so that a freed ID is reused as late as possible. A packet that read the ID just
/// before it was freed must not find another Service's endpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolIdAllocator {
    used: std::collections::BTreeSet<u32>,
    last: u32,
}

impl PoolIdAllocator {
    /// Allocates a free ID, or returns `None` if all are in use.
    pub fn allocate(&mut self) -> Option<u32> {
        if self.used.len() >= POOL_MASK as usize {
            return None;
        }
        loop {
            self.last = if self.last >= POOL_MASK { 1 } else { self.last + 1 };
            if self.used.insert(self.last) {
                return Some(self.last);
            }
        }
    }

    /// Makes allocation continue after `id`, unless it is already past it.
    pub fn advance_past(&mut self, id: u32) {
        self.last = self.last.max(id.min(POOL_MASK));
    }

    /// Reserves an ID that is in use in the kernel. Returns `false` if it is invalid or already reserved.
    pub fn reserve(&mut self, id: u32) -> bool {
        id != 0 && id <= POOL_MASK && self.used.insert(id)
    }

    /// Releases `id` for later reuse.
    pub fn free(&mut self, id: u32) {
        self.used.remove(&id);
    }
}

impl Rules {
    /// Compiles one Service, reusing the pool IDs and slot positions of its `old` rules.
    #[must_use]
    pub fn compile(
        view: &ServiceView,
        (facts, zone): (&NodeFacts, &str),
        old: Option<&Self>,
        pool_ids: &mut PoolIdAllocator,
    ) -> Self {
        let mut for_family = |family| {
            let ports = plan_service(view, facts, zone, family);
            let before = old.map_or(&[][..], |old| old.family(family));
            ports.into_iter().map(|port| Port::with_pools(port, view, facts, before, pool_ids)).collect()
        };
        Self { v4: for_family(Family::V4), v6: for_family(Family::V6) }
    }

    /// Returns the ports of `family`.
    #[must_use]
    pub fn family(&self, family: Family) -> &[Port] {
        match family {
            Family::V4 => &self.v4,
            Family::V6 => &self.v6,
        }
    }

    /// Returns the ports of `family` for modification.
    pub fn family_mut(&mut self, family: Family) -> &mut Vec<Port> {
        match family {
            Family::V4 => &mut self.v4,
            Family::V6 => &mut self.v6,
        }
    }

    /// Returns `true` if the Service has no ports in either family.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.v4.is_empty() && self.v6.is_empty()
    }

    /// Returns the pools of both families.
    pub fn pools(&self) -> impl Iterator<Item = &Pool> {
        self.v4.iter().chain(&self.v6).flat_map(|port| port.cluster.iter().chain(&port.local))
    }

    /// Returns the pools of both families for modification.
    pub fn pools_mut(&mut self) -> impl Iterator<Item = &mut Pool> {
        self.v4.iter_mut().chain(&mut self.v6).flat_map(|port| port.cluster.iter_mut().chain(&mut port.local))
    }

    /// Returns the Service's set and map elements in `family`.
    #[must_use]
    pub fn elements(&self, family: Family, (facts, classes): (&NodeFacts, &Classes)) -> Elements {
        self.partial_elements(family, facts, classes, WHOLE_POOLS)
    }

    /// Like [`Self::elements`], for rules that have the `partial` pools.
    pub(super) fn partial_elements(
        &self,
        family: Family,
        facts: &NodeFacts,
        classes: &Classes,
        partial: &PartialPools,
    ) -> Elements {
        let mut elements = Elements::new();
        for port in self.family(family) {
            port.pools().for_each(|pool| port.add_pool(pool, classes, partial, &mut elements));
            port.add_frontends(facts, &mut elements);
        }
        elements
    }

    /// Returns the class of each pool in `family`, for rules that have the `partial` pools.
    pub(crate) fn partial_classes(&self, family: Family, partial: &PartialPools) -> impl Iterator<Item = Class> {
        self.family(family).iter().flat_map(move |port| port.pools().map(move |pool| port.class(pool, partial)))
    }
}

impl Port {
    fn with_pools(
        planned: PlannedPort,
        view: &ServiceView,
        facts: &NodeFacts,
        before: &[Self],
        pool_ids: &mut PoolIdAllocator,
    ) -> Self {
        let plan = &planned.plan;
        let old = before.iter().find(|port| keeps_pools(&port.plan, plan));
        // A large Service's table would have to be computed again for each change of an endpoint.
        let hashes_clients = is_maglev(plan) || (plan.needs_first_choice() && !is_large(view));
        let mut pool = |old: Option<&Pool>, endpoints: &[Backend]| {
            if endpoints.is_empty() {
                return None;
            }
            let id = old.map(|pool| pool.id).or_else(|| pool_ids.allocate())?;
            let before = old.map_or(&[][..], |pool| &pool.slots);
            let slots = if hashes_clients {
                first_choice::buckets(&planned, endpoints, &view.endpoints, facts)
                    .unwrap_or_else(|| maglev_table(endpoints))
            } else {
                reassign_slots(before, &weighted_slots(endpoints))
            };
            Some(Pool { id, slots })
        };
        let cluster = pool(old.and_then(|old| old.cluster.as_ref()), &plan.cluster);
        let local = pool(old.and_then(|old| old.local.as_ref()), &plan.local);
        let mut plan = planned.plan;
        if hashes_clients {
            plan.scheduler = Some(Scheduler::Maglev);
        }
        Self { plan, cluster, local }
    }

    pub(super) fn pools(&self) -> impl Iterator<Item = &Pool> {
        self.cluster.iter().chain(&self.local)
    }

    /// Returns the detours of one of this port's pools, which must be whole.
    pub(super) fn detours(&self, pool: &Pool) -> Vec<(u32, SocketAddr)> {
        let is_local = self.local.as_ref().is_some_and(|local| local.id == pool.id);
        let backends = if is_local { &self.plan.local } else { &self.plan.cluster };
        let has_detours = detour::applies(self.plan.protocol, backends.len(), pool.slots.len());
        if has_detours { detour::detours(&pool.slots) } else { Vec::new() }
    }

    fn class(&self, pool: &Pool, partial: &PartialPools) -> Class {
        let size = partial.get(&pool.id).map_or(pool.slots.len(), |partial| partial.size);
        let (size, maglev) = (u32::try_from(size).unwrap_or(u32::MAX), is_maglev(&self.plan));
        let slots = if maglev { size } else { Class::slots_for(size) };
        Class { protocol: self.plan.protocol, maglev, slots, affinity: self.plan.affinity_seconds }
    }

    fn add_frontends(&self, facts: &NodeFacts, elements: &mut Elements) {
        self.add_cluster_ips(elements);
        for ip in self.plan.external_ips.iter().chain(&self.plan.load_balancer_ips) {
            let key = Bytes::frontend(*ip, self.plan.protocol, self.plan.port);
            self.add_external_frontend(&key, &FrontendSets::ADDRESS, elements);
        }
        if let Some(port) = self.plan.node_port {
            self.add_external_frontend(&Bytes::node_port(self.plan.protocol, port), &FrontendSets::NODE_PORT, elements);
        }
        if !self.plan.source_ranges.is_empty() && self.plan.has_endpoints {
            self.add_source_ranges(facts, elements);
        }
    }

    fn add_pool(&self, pool: &Pool, classes: &Classes, partial: &PartialPools, elements: &mut Elements) {
        let Some(class) = classes.number(self.class(pool, partial)) else {
            return;
        };
        let tag = u32::from(class) << CLASS_SHIFT | pool.id;
        elements.insert((Set::Pools, Bytes::number(pool.id)), Bytes::number(tag));
        let slot_element = |(slot, endpoint): (u32, SocketAddr)| {
            ((Set::Endpoints(self.plan.protocol), Bytes::slot(pool.id, slot)), Bytes::endpoint(endpoint))
        };
        match partial.get(&pool.id) {
            Some(partial) => elements.extend(partial.slots.iter().copied().map(slot_element)),
            None => {
                elements.extend((0..).zip(pool.slots.iter().copied()).map(slot_element));
                elements.extend(self.detours(pool).into_iter().map(slot_element));
            }
        }
        for endpoint in &pool.slots {
            let pair = Bytes::address(endpoint.ip()).with_network(endpoint.ip().into());
            elements.insert((Set::Hairpins, pair), Bytes::none());
        }
        if let Some(seconds) = self.plan.affinity_seconds {
            elements.insert((Set::Sticky(seconds), Bytes::number(pool.id)), Bytes::none());
        }
    }

    fn add_cluster_ips(&self, elements: &mut Elements) {
        let pool = if self.plan.internal_local { &self.local } else { &self.cluster };
        for ip in &self.plan.cluster_ips {
            let key = Bytes::frontend(*ip, self.plan.protocol, self.plan.port);
            elements.insert((Set::ClusterIps, Bytes::address(*ip)), Bytes::none());
            match pool {
                Some(pool) => elements.insert((Set::Frontends, key), Bytes::number(pool.id)),
                None => elements.insert(
                    (self.no_endpoints_set(self.plan.internal_local, &FrontendSets::ADDRESS), key),
                    Bytes::none(),
                ),
            };
        }
    }

    /// Adds the elements of an external IP, load-balancer IP or NodePort.
    fn add_external_frontend(&self, key: &Bytes, sets: &FrontendSets, elements: &mut Elements) {
        let mut put = |set, data| elements.insert((set, key.clone()), data);
        if let Some(pool) = &self.cluster {
            put(sets.cluster_pools, Bytes::number(pool.id));
        }
        if !self.plan.external_local {
            if self.cluster.is_some() {
                put(sets.masqueraded, Bytes::none());
            } else {
                put(sets.rejected, Bytes::none());
            }
            return;
        }
        put(sets.local_policy, Bytes::none());
        match &self.local {
            Some(pool) => put(sets.local_pools, Bytes::number(pool.id)),
            None => put(self.no_endpoints_set(true, sets), Bytes::none()),
        };
    }

    /// Returns the set for a frontend with no eligible endpoint. Traffic is rejected if the Service has no endpoints at
    /// all. If only the `Local` policy excludes them, it is dropped instead, because a retry may reach a node that has
    /// one.
    fn no_endpoints_set(&self, local_policy: bool, sets: &FrontendSets) -> Set {
        if local_policy && self.plan.has_endpoints { sets.dropped } else { sets.rejected }
    }

    fn add_source_ranges(&self, facts: &NodeFacts, elements: &mut Elements) {
        let ranges = &self.plan.source_ranges;
        let allows_node = ranges.iter().any(|net| facts.node_ips.iter().any(|ip| net.contains(ip)));
        for ip in &self.plan.load_balancer_ips {
            let key = Bytes::frontend(*ip, self.plan.protocol, self.plan.port);
            // If the node is an allowed source, its own connections may have the load-balancer IP as their source.
            let load_balancer_source = allows_node.then(|| IpNet::from(*ip));
            for net in ranges.iter().copied().chain(load_balancer_source) {
                elements.insert((Set::Ranges(net.prefix_len()), key.with_network(net)), Bytes::none());
            }
            elements.insert((Set::Guarded, key), Bytes::none());
        }
        if let Some(port) = self.plan.node_port {
            let key = Bytes::node_port(self.plan.protocol, port);
            for net in ranges {
                elements.insert((Set::NodePortRanges(net.prefix_len()), key.with_network(*net)), Bytes::none());
            }
            elements.insert((Set::GuardedNodePorts, key), Bytes::none());
        }
    }
}

/// Returns whether `new` continues the pools of `old`. A different affinity setting needs new pools, because the
/// affinity entries of the old ones do not apply to it.
pub(super) fn keeps_pools(old: &PortPlan, new: &PortPlan) -> bool {
    (&old.name, old.protocol, old.affinity_seconds) == (&new.name, new.protocol, new.affinity_seconds)
}

/// Returns `true` if the port hashes the client's address, for Maglev or for session affinity across nodes. A table then
/// dictates the slot positions, so they must not be rearranged.
#[must_use]
pub fn is_maglev(plan: &PortPlan) -> bool {
    plan.scheduler == Some(Scheduler::Maglev)
}

/// The sets and maps for one kind of frontend: an address and port, or a NodePort.
struct FrontendSets {
    cluster_pools: Set,
    local_pools: Set,
    masqueraded: Set,
    local_policy: Set,
    rejected: Set,
    dropped: Set,
}

impl FrontendSets {
    const ADDRESS: Self = Self {
        cluster_pools: Set::Frontends,
        local_pools: Set::Outside,
        masqueraded: Set::Masqueraded,
        local_policy: Set::LocalPolicy,
        rejected: Set::Rejected,
        dropped: Set::Dropped,
    };
    const NODE_PORT: Self = Self {
        cluster_pools: Set::NodePorts,
        local_pools: Set::OutsideNodePorts,
        masqueraded: Set::MasqueradedNodePorts,
        local_policy: Set::LocalPolicyNodePorts,
        rejected: Set::RejectedNodePorts,
        dropped: Set::DroppedNodePorts,
    };
}
