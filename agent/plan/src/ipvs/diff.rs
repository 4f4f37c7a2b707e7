//! Computes the IPVS operations that turn the observed state into the desired one, and adopts the kernel's packet marks
//! after an agent restart.

use crate::compile::Desired;
use crate::flows::{self, Bindings};
use crate::ipvs::chain::{self, JUMPS, Table};
use crate::ipvs::op::{Op, diff_server};
use crate::ipvs::rules::{FrontendKey, Rules};
use crate::ipvs::server::{VirtualServer, VirtualServerId, decode_mark, encode_mark};
use crate::ipvs::set::{Element, Set};
use crate::ipvs::shared_resources::{
    PreviousState, SharedResources, bindings, flow_frontend, local_route, route_source,
};
use crate::ipvs::{FamilyState, IpvsPlane, IpvsState};
use crate::{Family, NodeFacts};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::ipvs::diff::*;

/// Returns the complete desired state, omitting everything that conflicts with the `foreign` virtual servers.
#[must_use]
pub fn desired_state(desired: &Desired<IpvsPlane>, foreign: &BTreeSet<VirtualServerId>) -> IpvsState {
    let Desired { facts, book: resources, .. } = desired;
    let mut state = IpvsState { device: true, ..IpvsState::default() };
    for family in Family::ALL.into_iter().filter(|family| resources.uses(*family)) {
        state.families.insert(family, fixed_state(family, facts));
    }
    let conflicts = conflicting_cluster_ips(foreign, resources);
    for (set, element) in resources.shared_elements().filter(|entry| !conflicts.contains(entry)) {
        state.routes.extend(local_route(set, element, facts).map(|net| (net, route_source(element.family(), facts))));
        state.insert_element(set, element, 0);
    }
    for (key, frontend) in resources.frontends() {
        if conflicts.contains(&(Set::ClusterIps, Element::Ip(key.0)))
            || foreign.contains(&VirtualServerId::from_frontend(key))
        {
            continue;
        }
        for ((set, element), mark) in frontend.elements(key) {
            state.insert_element(set, element, mark);
        }
        state.servers.extend(frontend.servers(key).map(|(id, server)| (id, (**server).clone())));
    }
    state
}

/// Returns the ClusterIPs on which another program has a virtual server. Adding such an address to the ipset would make
/// that server look like Fairlead's.
fn conflicting_cluster_ips(
    foreign: &BTreeSet<VirtualServerId>,
    resources: &SharedResources,
) -> BTreeSet<(Set, Element)> {
    let address =
        |id: &VirtualServerId| if let VirtualServerId::Address(_, address) = id { Some(address.ip()) } else { None };
    let conflicts = foreign.iter().filter_map(address).map(|ip| (Set::ClusterIps, Element::Ip(ip)));
    conflicts.filter(|entry| resources.needs(entry)).collect()
}

fn fixed_state(family: Family, facts: &NodeFacts) -> FamilyState {
    let lines = |rules: Vec<chain::InstalledRule>| rules.iter().map(|rule| rule.render(family)).collect();
    let mut jumps: BTreeMap<(Table, String), Vec<String>> = BTreeMap::new();
    for (table, from, to) in JUMPS {
        jumps.entry((table, from.to_owned())).or_default().push(chain::render_jump(to));
    }
    FamilyState {
        sets: Set::ALL.into_iter().map(|set| (set, BTreeMap::new())).collect(),
        chains: chain::installed_chains(family, facts).into_iter().map(|(name, rules)| (name, lines(rules))).collect(),
        jumps,
    }
}

/// Returns the operations that turn the `observed` state into the `desired` one.
#[must_use]
pub fn diff(observed: &IpvsState, desired: &Desired<IpvsPlane>) -> Vec<Op> {
    let target = desired_state(desired, &observed.foreign);
    let mut ops = diff_state(observed, &target);
    let claimed = desired.book.frontends().map(|(key, _)| VirtualServerId::from_frontend(key));
    ops.extend(claimed.filter(|at| observed.foreign.contains(at)).map(|at| Op::Foreign { at }));
    for family in Family::ALL {
        let (old, new) = (observed_bindings(observed, family), bindings(&desired.book, family));
        ops.extend(flows::stale_flows(&old, &new, family, &desired.facts).into_iter().map(Op::Forget));
    }
    ops.sort_by_key(Op::execution_order);
    ops
}

/// Returns the operations that remove all of Fairlead's objects.
#[must_use]
pub fn cleanup(observed: &IpvsState) -> Vec<Op> {
    let mut ops = diff_state(observed, &IpvsState::default());
    ops.extend(conntrack_cleanup_ops(observed));
    ops.sort_by_key(Op::execution_order);
    ops
}

/// Returns the operations that delete all virtual servers except those of `active_frontends`, whose real servers get
/// weight 0 so that they keep only their existing connections.
#[must_use]
pub fn drain(observed: &IpvsState, active_frontends: impl Iterator<Item = FrontendKey>) -> Vec<Op> {
    let mut retained = BTreeSet::new();
    for key in active_frontends {
        let element = Element::Port(key.0, key.1, key.2);
        let local = observed.families.get(&element.family()).and_then(|tables| tables.sets.get(&Set::Local));
        let mark = local.and_then(|set| set.get(&element)).map(|mark| VirtualServerId::Mark(element.family(), *mark));
        retained.extend([Some(VirtualServerId::from_frontend(key)), mark].into_iter().flatten());
    }
    let mut removed =
        IpvsState { servers: observed.servers.clone(), families: observed.families.clone(), ..IpvsState::default() };
    removed.servers.retain(|at, _| !retained.contains(at));
    let deleted = removed.servers.keys().map(|at| Op::Delete { at: *at });
    // The new data plane translates new connections first. Any that still reach IPVS, such as those to a deleted
    // Service, are rejected because of the zero weights.
    let zero_weights = observed.servers.iter().filter(|(at, _)| retained.contains(*at)).flat_map(|(at, server)| {
        let weighted = server.reals.iter().filter(|(_, weight)| **weight > 0);
        weighted.map(|(address, _)| Op::Real { at: *at, address: *address, weight: 0, is_new: false })
    });
    deleted.chain(zero_weights).chain(conntrack_cleanup_ops(&removed)).collect()
}

/// Returns the conntrack deletions for the removal of `state`. Without them, UDP and SCTP flows would still be
/// translated by their conntrack entries.
fn conntrack_cleanup_ops(state: &IpvsState) -> Vec<Op> {
    let empty = Bindings::new();
    let stale = |family| flows::stale_flows(&observed_bindings(state, family), &empty, family, &NodeFacts::default());
    Family::ALL.into_iter().flat_map(stale).map(Op::Forget).collect()
}

/// Returns the conntrack deletions needed after a period in which the kernel was not monitored.
#[must_use]
pub fn stray_flow_ops(desired: &Desired<IpvsPlane>) -> Vec<Op> {
    let for_family = |family| flows::stray_flows(&bindings(&desired.book, family), family, &desired.facts);
    Family::ALL.into_iter().flat_map(for_family).map(Op::Forget).collect()
}

fn diff_state(observed: &IpvsState, target: &IpvsState) -> Vec<Op> {
    let mut ops = Vec::new();
    match (observed.device, target.device) {
        (false, true) => ops.push(Op::Device),
        (true, false) => ops.push(Op::DropDevice),
        _ => {}
    }
    let empty = FamilyState::default();
    for family in Family::ALL {
        let old = observed.families.get(&family).unwrap_or(&empty);
        let new = target.families.get(&family).unwrap_or(&empty);
        diff_sets(family, old, new, &mut ops);
        diff_chains(family, old, new, &mut ops);
    }
    ops.extend(observed.strays.iter().map(|name| Op::Destroy { name: name.clone() }));
    for at in observed.servers.keys().chain(target.servers.keys().filter(|at| !observed.servers.contains_key(*at))) {
        diff_server(*at, observed.servers.get(at), target.servers.get(at), &mut ops);
    }
    // If the device is missing or down, its routes are gone too, even if they were observed earlier.
    let observed_source = |net: &IpNet| observed.routes.get(net).filter(|_| observed.device);
    let missing = target.routes.iter().filter(|(net, source)| observed_source(net) != Some(*source));
    ops.extend(missing.map(|(net, source)| Op::Route { net: *net, source: *source }));
    // Adding an IPv6 route with a new source replaces the old route. With IPv4 both exist until the old one is deleted.
    let is_retained = |(net, source): &(&IpNet, &Option<IpAddr>)| {
        target.routes.get(*net).is_some_and(|new| new == *source || net.addr().is_ipv6())
    };
    let extra = observed.routes.iter().filter(|entry| !is_retained(entry) && observed.device);
    ops.extend(extra.map(|(net, source)| Op::Unroute { net: *net, source: *source }));
    ops
}

fn diff_sets(family: Family, old: &FamilyState, new: &FamilyState, ops: &mut Vec<Op>) {
    let empty = BTreeMap::new();
    for (set, elements) in &new.sets {
        let existing = old.sets.get(set);
        if existing.is_none() {
            ops.push(Op::Create { family, set: *set });
        }
        let existing = existing.unwrap_or(&empty);
        let missing = elements.iter().filter(|(element, mark)| existing.get(*element) != Some(*mark));
        ops.extend(missing.map(|(element, mark)| Op::Put { set: *set, element: *element, mark: *mark }));
        let extra = existing.keys().filter(|element| !elements.contains_key(*element));
        ops.extend(extra.map(|element| Op::Remove { set: *set, element: *element }));
    }
    let removed = old.sets.keys().filter(|set| !new.sets.contains_key(*set));
    ops.extend(removed.map(|set| Op::Destroy { name: set.name(family) }));
}

fn diff_chains(family: Family, old: &FamilyState, new: &FamilyState, ops: &mut Vec<Op>) {
    for ((table, name), lines) in &new.chains {
        if old.chains.get(&(*table, name.clone())) != Some(lines) {
            ops.push(Op::Chain { family, table: *table, name: name.clone(), lines: lines.clone() });
        }
    }
    for (table, name) in old.chains.keys().filter(|chain| !new.chains.contains_key(*chain)) {
        ops.push(Op::DropChain { family, table: *table, name: name.clone() });
    }
    for (chain, lines) in &new.jumps {
        let existing = old.jumps.get(chain).map_or(&[][..], Vec::as_slice);
        for line in lines.iter().filter(|line| !existing.contains(line)) {
            ops.push(Op::Jump { family, table: chain.0, chain: chain.1.clone(), line: line.clone() });
        }
    }
    for (chain, lines) in &old.jumps {
        let mut unmatched = new.jumps.get(chain).cloned().unwrap_or_default();
        for line in lines {
            // Remove jumps that are unexpected or duplicated.
            match unmatched.iter().position(|entry| entry == line) {
                Some(index) => drop(unmatched.swap_remove(index)),
                None => ops.push(Op::Unjump { family, table: chain.0, chain: chain.1.clone(), line: line.clone() }),
            }
        }
    }
}

/// Derives the endpoints of each frontend from the virtual servers.
fn observed_bindings(state: &IpvsState, family: Family) -> Bindings {
    let mut bindings = Bindings::new();
    let mut add = |key: FrontendKey, server: &VirtualServer| {
        let endpoints = bindings.entry(flow_frontend(key)).or_default();
        endpoints.serves |= server.reals.values().any(|weight| *weight > 0);
        endpoints.living.extend(server.reals.keys());
    };
    for (id, server) in &state.servers {
        if let VirtualServerId::Address(protocol, address) = id
            && Family::from_ip(address.ip()) == family
        {
            add((address.ip(), *protocol, address.port()), server);
        }
    }
    let local = state.families.get(&family).and_then(|tables| tables.sets.get(&Set::Local));
    for (element, mark) in local.into_iter().flatten() {
        let server = state.servers.get(&VirtualServerId::Mark(family, *mark));
        if let Some((key, server)) = element.frontend().zip(server) {
            add(key, server);
        }
    }
    bindings
}

/// Rebuilds the shared resources, reusing the packet marks that are already in the kernel.
pub fn adopt(desired: &mut Desired<IpvsPlane>, observed: &IpvsState) {
    let mut resources = SharedResources::default();
    let observed_mark = |element: &Element| {
        let sets = &observed.families.get(&element.family())?.sets;
        sets.get(&Set::Local)?.get(element).copied()
    };
    let mut services: BTreeMap<_, Rules> = BTreeMap::new();
    let mut unassigned = Vec::new();
    for (name, rules) in &desired.services {
        let mut rules = (**rules).clone();
        for (key, frontend) in &mut rules.frontends {
            let Some(current_mark) = frontend.mark() else {
                continue;
            };
            let element = Element::Port(key.0, key.1, key.2);
            match observed_mark(&element)
                .filter(|mark| decode_mark(*mark).is_some_and(|number| resources.marks.reserve(number)))
            {
                Some(mark) if mark == current_mark => {}
                Some(mark) => *frontend = Arc::new(frontend.with_mark(mark)),
                None => unassigned.push((name.clone(), *key)),
            }
        }
        services.insert(name.clone(), rules);
    }
    for (name, key) in unassigned {
        let frontend = services.get_mut(&name).and_then(|rules| rules.frontends.get_mut(&key));
        if let (Some(frontend), Some(number)) = (frontend, resources.marks.allocate()) {
            *frontend = Arc::new(frontend.with_mark(encode_mark(number)));
        }
    }
    for (name, rules) in &services {
        resources.record_change(name, None, Some(rules), &mut PreviousState::default());
    }
    desired.services = services.into_iter().map(|(name, rules)| (name, Arc::new(rules))).collect();
    desired.book = resources;
}
