//! Resources that Services share in IPVS mode: frontends, ipset elements and packet marks.
//!
//! Invariants: if several Services claim a frontend, the first by name defines it. A shared element exists while at
//! least one Service needs it.

use crate::compile::Changes;
use crate::flows::{self, Bindings};
use crate::ipvs::IpvsPlane;
use crate::ipvs::op::{Op, diff_server};
use crate::ipvs::rules::{Frontend, FrontendKey, Rules};
use crate::ipvs::server::{MAX_MARKS, VirtualServerId, decode_mark};
use crate::ipvs::set::{Element, Set};
use crate::{Family, NodeFacts};
use fairlead_proto::view::NamespacedName;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// Allocates mark numbers, which identify the virtual servers that are selected by packet mark.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MarkAllocator {
    next: u32,
    allocated: BTreeSet<u32>,
}

impl MarkAllocator {
    /// Allocates a free number, or returns `None` if all are in use. Numbers are issued in rotation, so a freed one is
    /// not reused soon.
    pub fn allocate(&mut self) -> Option<u32> {
        if self.allocated.len() >= MAX_MARKS as usize {
            return None;
        }
        loop {
            let number = self.next % MAX_MARKS;
            self.next = number + 1;
            if self.allocated.insert(number) {
                return Some(number);
            }
        }
    }

    /// Reserves `number`. Returns `false` if it is already in use.
    pub fn reserve(&mut self, number: u32) -> bool {
        self.next = self.next.max(number + 1);
        self.allocated.insert(number)
    }
}

/// The Services that claim a frontend, each with its own definition of it.
#[derive(Clone, Debug, PartialEq, Eq)]
enum FrontendClaims {
    One(Arc<NamespacedName>, Arc<Frontend>),
    Several(BTreeMap<Arc<NamespacedName>, Arc<Frontend>>),
}

/// Tracks the resources that Services share in IPVS mode.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SharedResources {
    /// The allocator of mark numbers.
    pub marks: MarkAllocator,
    frontends: BTreeMap<FrontendKey, FrontendClaims>,
    shared_elements: BTreeMap<(Set, Element), usize>,
    /// The number of IPv6 frontends.
    v6_frontends: usize,
}

impl SharedResources {
    /// Returns `true` if objects are installed for `family`: always for IPv4, and for IPv6 only while a Service needs
    /// them.
    #[must_use]
    pub fn uses(&self, family: Family) -> bool {
        family == Family::V4 || self.v6_frontends > 0
    }

    /// Returns every frontend with its effective definition.
    pub fn frontends(&self) -> impl Iterator<Item = (FrontendKey, &Arc<Frontend>)> {
        self.frontends.iter().filter_map(|(key, claims)| Some((*key, claims.winner()?)))
    }

    /// Returns the shared ipset elements that at least one Service needs.
    pub fn shared_elements(&self) -> impl Iterator<Item = (Set, Element)> {
        self.shared_elements.keys().copied()
    }

    /// Returns `true` if at least one Service needs `element`.
    #[must_use]
    pub fn needs(&self, element: &(Set, Element)) -> bool {
        self.shared_elements.contains_key(element)
    }

    /// Records `changes` and returns the operations that apply them, in execution order. The flag is `false` if IPv6
    /// came into or went out of use, which requires a full diff.
    pub fn apply_changes(&mut self, changes: &Changes<IpvsPlane>, facts: &NodeFacts) -> (Vec<Op>, bool) {
        let used_v6 = self.uses(Family::V6);
        let mut previous_state = PreviousState::default();
        for (name, change) in changes {
            self.record_change(name, change.old.as_deref(), change.new.as_deref(), &mut previous_state);
        }
        let mut ops = Vec::new();
        let (mut before, mut after) = (Bindings::new(), Bindings::new());
        for (key, previous) in &previous_state.frontends {
            let current = self.frontends.get(key).and_then(FrontendClaims::winner);
            frontend_ops(*key, previous.as_deref(), current.map(Arc::as_ref), &mut ops);
            add_binding(*key, previous.as_deref(), &mut before);
            add_binding(*key, current.map(Arc::as_ref), &mut after);
        }
        for (element, was_needed) in previous_state.shared_elements {
            let is_needed = self.shared_elements.contains_key(&element);
            if was_needed != is_needed {
                shared_element_ops(element, facts, is_needed, &mut ops);
            }
        }
        for family in Family::ALL {
            let stale =
                flows::stale_flows(&filter_family(&before, family), &filter_family(&after, family), family, facts);
            ops.extend(stale.into_iter().map(Op::Forget));
        }
        ops.sort_by_key(Op::execution_order);
        (ops, used_v6 == self.uses(Family::V6))
    }

    /// Records one Service's change, and saves the prior state of everything that it affects in `previous_state`.
    pub fn record_change(
        &mut self,
        name: &NamespacedName,
        old: Option<&Rules>,
        new: Option<&Rules>,
        previous_state: &mut PreviousState,
    ) {
        let empty = Rules::default();
        let (old, new) = (old.unwrap_or(&empty), new.unwrap_or(&empty));
        let name = Arc::new(name.clone());
        for key in old.frontends.keys().chain(new.frontends.keys().filter(|key| !old.frontends.contains_key(*key))) {
            let (old_frontend, new_frontend) = (old.frontends.get(key), new.frontends.get(key));
            if old_frontend != new_frontend {
                let previous = || self.frontends.get(key).and_then(FrontendClaims::winner).cloned();
                previous_state.frontends.entry(*key).or_insert_with(previous);
                self.set_claim(*key, &name, new_frontend.cloned());
            }
        }
        for element in new.shared.difference(&old.shared) {
            previous_state
                .shared_elements
                .entry(*element)
                .or_insert_with(|| self.shared_elements.contains_key(element));
            *self.shared_elements.entry(*element).or_default() += 1;
        }
        for element in old.shared.difference(&new.shared) {
            previous_state
                .shared_elements
                .entry(*element)
                .or_insert_with(|| self.shared_elements.contains_key(element));
            if let Some(count) = self.shared_elements.get_mut(element) {
                *count = count.saturating_sub(1);
                if *count == 0 {
                    self.shared_elements.remove(element);
                }
            }
        }
    }

    fn set_claim(&mut self, key: FrontendKey, name: &Arc<NamespacedName>, frontend: Option<Arc<Frontend>>) {
        let is_new = frontend.is_some() && !self.frontends.contains_key(&key);
        let v6_count = usize::from(Family::from_ip(key.0) == Family::V6);
        let mut claims = match self.frontends.remove(&key) {
            None => BTreeMap::new(),
            Some(FrontendClaims::One(name, frontend)) => BTreeMap::from([(name, frontend)]),
            Some(FrontendClaims::Several(by_service)) => by_service,
        };
        let previous = claims.remove(name);
        let released_mark = previous
            .as_ref()
            .and_then(|previous| previous.mark())
            .filter(|mark| frontend.as_ref().and_then(|frontend| frontend.mark()) != Some(*mark));
        if let Some(number) = released_mark.and_then(decode_mark) {
            self.marks.allocated.remove(&number);
        }
        if let Some(frontend) = frontend {
            claims.insert(name.clone(), frontend);
        }
        if is_new {
            self.v6_frontends += v6_count;
        } else if claims.is_empty() && previous.is_some() {
            self.v6_frontends = self.v6_frontends.saturating_sub(v6_count);
        }
        if claims.len() > 1 {
            self.frontends.insert(key, FrontendClaims::Several(claims));
        } else if let Some((name, frontend)) = claims.pop_first() {
            self.frontends.insert(key, FrontendClaims::One(name, frontend));
        }
    }
}

/// The state of frontends and shared elements before a batch of changes. Several changes may affect the same object,
/// and only their net effect is written to the kernel.
#[derive(Debug, Default)]
pub struct PreviousState {
    frontends: BTreeMap<FrontendKey, Option<Arc<Frontend>>>,
    shared_elements: BTreeMap<(Set, Element), bool>,
}

impl FrontendClaims {
    fn winner(&self) -> Option<&Arc<Frontend>> {
        match self {
            Self::One(_, frontend) => Some(frontend),
            Self::Several(by_service) => by_service.values().next(),
        }
    }
}

/// Returns the local route that an ipset element requires, if it is a ClusterIP or an external address.
#[must_use]
pub fn local_route(set: Set, element: Element, _facts: &NodeFacts) -> Option<IpNet> {
    matches!(set, Set::ClusterIps | Set::Addresses).then(|| IpNet::from(element.ip()))
}

/// Returns the source address for the node's own traffic to VIPs. Without one on the route, the kernel would use the
/// VIP itself as the source.
#[must_use]
pub fn route_source(family: Family, facts: &NodeFacts) -> Option<IpAddr> {
    facts.node_ips.iter().find(|ip| Family::from_ip(**ip) == family).copied()
}

fn shared_element_ops((set, element): (Set, Element), facts: &NodeFacts, needed: bool, ops: &mut Vec<Op>) {
    let route = local_route(set, element, facts);
    let source = route_source(element.family(), facts);
    if needed {
        ops.push(Op::Put { set, element, mark: 0 });
        ops.extend(route.map(|net| Op::Route { net, source }));
    } else {
        ops.extend(route.map(|net| Op::Unroute { net, source }));
        ops.push(Op::Remove { set, element });
    }
}

/// Appends the operations that change a frontend from its previous definition to its current one.
fn frontend_ops(key: FrontendKey, previous: Option<&Frontend>, current: Option<&Frontend>, ops: &mut Vec<Op>) {
    let elements = |frontend: Option<&Frontend>| frontend.map(|item| item.elements(key)).unwrap_or_default();
    let (old, new) = (elements(previous), elements(current));
    for ((set, element), mark) in &new {
        if old.get(&(*set, *element)) != Some(mark) {
            ops.push(Op::Put { set: *set, element: *element, mark: *mark });
        }
    }
    let removed = old.keys().filter(|item| !new.contains_key(*item));
    ops.extend(removed.map(|(set, element)| Op::Remove { set: *set, element: *element }));
    let servers = |frontend: Option<&Frontend>| -> BTreeMap<VirtualServerId, Arc<crate::ipvs::VirtualServer>> {
        frontend.into_iter().flat_map(|item| item.servers(key)).map(|(id, server)| (id, server.clone())).collect()
    };
    let (old, new) = (servers(previous), servers(current));
    for id in old.keys().chain(new.keys().filter(|id| !old.contains_key(*id))) {
        diff_server(*id, old.get(id).map(Arc::as_ref), new.get(id).map(Arc::as_ref), ops);
    }
}

/// Returns the endpoints of every frontend in `family`.
#[must_use]
pub fn bindings(resources: &SharedResources, family: Family) -> Bindings {
    let mut bindings = Bindings::new();
    for (key, frontend) in resources.frontends().filter(|(key, _)| Family::from_ip(key.0) == family) {
        add_binding(key, Some(frontend), &mut bindings);
    }
    bindings
}

fn add_binding(key: FrontendKey, frontend: Option<&Frontend>, bindings: &mut Bindings) {
    if let Some(frontend) = frontend {
        let endpoints = bindings.entry(flow_frontend(key)).or_default();
        for (_, server) in frontend.servers(key) {
            endpoints.serves |= server.reals.values().any(|weight| *weight > 0);
            endpoints.living.extend(server.reals.keys());
        }
    }
}

/// Converts a frontend key to a [`flows::Frontend`].
#[must_use]
pub fn flow_frontend((ip, protocol, port): FrontendKey) -> flows::Frontend {
    flows::Frontend { protocol, address: Some(ip), port }
}

fn filter_family(bindings: &Bindings, family: Family) -> Bindings {
    let in_family = |frontend: &flows::Frontend| frontend.address.is_some_and(|ip| Family::from_ip(ip) == family);
    bindings
        .iter()
        .filter(|(frontend, _)| in_family(frontend))
        .map(|(frontend, endpoints)| (*frontend, endpoints.clone()))
        .collect()
}
