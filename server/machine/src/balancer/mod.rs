//! LoadBalancer addresses: assigns them from pools, and chooses the nodes that announce them.
//!
//! A transaction reports its changes to a [`Backlog`] and then makes the writes that the backlog asks for. Nothing is
//! recorded while the cluster has no pool.
//!
//! Invariants, after every entry:
//! - An assigned address is in a pool, and belongs to one Service or to Services that may share it.
//! - Services that share an address have equal assignments for it.
//! - No Service waits while an address that it could have is free, and no address lacks a node while one is eligible.
//! - No Layer2 address lacks a successor while a node is eligible as one.

pub(crate) mod allocate;
mod election;
pub(crate) mod moves;
pub(crate) mod owners;
pub(crate) mod pools;
pub(crate) mod status;
mod successors;

use crate::balancer_index::entries::{self, Entry, Place, Queue, SharingGroup, User};
use crate::same_spec::same_spec;
use crate::{Change, State};
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{AddressAssignment, AddressPool, Kind, Object, Service};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Maximum number of witnesses of an outage that are taken into account.
const MAX_WITNESSES: usize = 16;

/// What must be evaluated again before the entry ends, in the order of evaluation.
#[derive(Default)]
pub(crate) struct Backlog {
    /// Services that changed. They come first, so that of two Services that can no longer share an address, the one
    /// that changed gives it up.
    changed: BTreeSet<Key>,
    /// Services whose circumstances changed, oldest first.
    waiting: BTreeSet<Place>,
    /// Pools that may have a free address of a family again, with the last Service to which it was offered.
    offers: BTreeMap<(String, bool), Option<Place>>,
    groups: BTreeSet<SharingGroup>,
    /// Nodes whose eligibility changed.
    nodes: BTreeSet<String>,
    /// Addresses whose nodes may have to change.
    addresses: BTreeSet<IpAddr>,
    /// Pools whose status may have changed.
    pools: BTreeSet<String>,
    news: owners::News,
}

/// Recording changes.
impl Backlog {
    /// Records a change that has just been made to `state`.
    pub(crate) fn record(&mut self, state: &State, change: &Change) {
        let (key, old, new) = (&change.key, change.old.as_deref(), change.new.as_deref());
        match key.kind {
            Kind::AddressPool => self.record_pool(state, &key.name, old, new),
            _ if !state.balancers().has_pools() => {}
            Kind::Endpoints => {
                let service = Key::new(Kind::Service, &key.namespace, &key.name);
                self.addresses.extend(state.balancers().local_addresses(&service));
            }
            Kind::Node => self.record_entries(state, &entries::entries_of(key, old), &entries::entries_of(key, new)),
            Kind::Service => self.record_service(state, key, old, new),
            _ => {}
        }
    }

    /// Records that a node's lease was opened or has expired.
    pub(crate) fn record_lease(&mut self, state: &State, node: &str) {
        if state.balancers().has_pools() {
            self.record_node(node);
        }
    }

    fn record_node(&mut self, node: &str) {
        self.nodes.insert(node.to_owned());
        self.news.changed_nodes.insert(node.to_owned());
    }

    /// Records that a record's index entries have changed.
    pub(crate) fn record_entries(&mut self, state: &State, old: &BTreeSet<Entry>, new: &BTreeSet<Entry>) {
        for entry in old.symmetric_difference(new) {
            match entry {
                Entry::Announcer(node, _) => self.record_node(node),
                Entry::Used(address, _) => {
                    let Some(pool) = state.address_pool_at(*address) else { continue };
                    self.pools.insert(pool.to_owned());
                    if old.contains(entry) {
                        self.record_release(state, pool, *address);
                    }
                }
                Entry::Skipped(address, _) if old.contains(entry) => {
                    let pool = state.address_pool_at(*address);
                    self.offers.extend(pool.map(|pool| ((pool.to_owned(), address.is_ipv6()), None)));
                }
                _ => {}
            }
        }
    }

    /// Records that the nodes of these addresses may have to change.
    pub(crate) fn record_addresses(&mut self, addresses: impl IntoIterator<Item = IpAddr>) {
        self.addresses.extend(addresses);
    }

    /// Prefers these nodes as new owners, because they are known to be alive.
    pub(crate) fn prefer(&mut self, witnesses: &[String]) {
        self.news.witnesses = witnesses.iter().take(MAX_WITNESSES).cloned().collect();
    }

    fn record_release(&mut self, state: &State, pool: &str, address: IpAddr) {
        self.offers.insert((pool.to_owned(), address.is_ipv6()), None);
        // An address that is still in use may now be available to its only user, or to those that share it.
        match state.balancers().users(address).next() {
            Some(User::External(key)) => self.record_waiting(state, key),
            Some(User::Holder(key)) => {
                let object = state.get(key);
                let Some(service) = object.as_ref().and_then(|object| object.as_service()) else { return };
                self.groups.extend(entries::sharing_group(service));
                // An address that is no longer shared can be skipped.
                if service.assignments.iter().any(entries::is_blocked) {
                    self.waiting.insert(entries::place_of(key, service));
                }
            }
            _ => {}
        }
    }

    fn record_waiting(&mut self, state: &State, key: &Key) {
        self.waiting.extend(state.get(key).and_then(|object| Some(entries::place_of(key, object.as_service()?))));
    }

    fn record_service(&mut self, state: &State, key: &Key, old: Option<&Object>, new: Option<&Object>) {
        let versions = [old, new].map(|object| object.and_then(Object::as_service));
        if let [Some(old), Some(new)] = versions
            && has_same_inputs(old, new)
        {
            return;
        }
        self.record_entries(state, &entries::entries_of(key, old), &entries::entries_of(key, new));
        for service in versions.into_iter().flatten().filter(|service| entries::uses_pools(service)) {
            self.changed.insert(key.clone());
            self.addresses.extend(service.assignments.iter().filter_map(|assigned| assigned.ip.parse::<IpAddr>().ok()));
            self.groups.extend(entries::sharing_group(service).filter(|_| !service.assignments.is_empty()));
        }
    }

    fn record_pool(&mut self, state: &State, name: &str, old: Option<&Object>, new: Option<&Object>) {
        let settings = |object: Option<&Object>| {
            object.and_then(Object::as_address_pool).map(|pool| (pool.spec.clone(), pools::is_terminating(pool)))
        };
        if settings(old) != settings(new) {
            self.waiting.extend(state.balancers().waiting().cloned());
            self.addresses.extend(state.balancers().assigned_from(name));
        }
    }
}

/// Working off the backlog.
impl Backlog {
    /// Evaluates the next item and returns the objects to write, which may be unchanged. Returns `None` once the
    /// backlog is empty. The writes must be made and recorded before the next call.
    pub(crate) fn next_writes(&mut self, state: &State, now: impl Fn() -> String) -> Option<Vec<Object>> {
        let service = self.changed.pop_first().or_else(|| self.waiting.pop_first().map(|(_, key)| key));
        if let Some(key) = service.or_else(|| self.next_offer(state)) {
            return Some(self.updated_service(state, &key, &now()).into_iter().map(Object::from).collect());
        }
        if let Some(group) = self.groups.pop_first() {
            state.balancers().waiting_to_share(&group).for_each(|key| self.record_waiting(state, key));
            return Some(Vec::new());
        }
        if let Some(node) = self.nodes.pop_first() {
            self.addresses.extend(owners::affected_addresses(state, &node));
            return Some(Vec::new());
        }
        if let Some(address) = self.addresses.pop_first() {
            return Some(self.updated_holders(state, address, &now()));
        }
        let name = self.pools.pop_first()?;
        let status = Some(pools::status(state, &name, state.balancers().ranges_of(&name)));
        Some(
            state
                .address_pool(&name)
                .map(|pool| Object::from(AddressPool { status, ..pool.clone() }))
                .into_iter()
                .collect(),
        )
    }

    /// Returns the next Service to which a free address is offered. A queue is left as soon as the pool is full again,
    /// so that releasing one address does not cost as much as the queue is long.
    fn next_offer(&mut self, state: &State) -> Option<Key> {
        loop {
            let ((name, ipv6), last) = self.offers.pop_first()?;
            let spec = state.address_pool(&name).and_then(|pool| pool.spec.as_ref());
            let Some(spec) = spec.filter(|_| state.balancers().first_free(&name, ipv6).is_some()) else { continue };
            let queue = Queue { class: spec.load_balancer_class.clone(), ipv6 };
            if let Some(place) = state.balancers().next_waiting(&queue, last.as_ref()) {
                self.offers.insert((name, ipv6), Some(place.clone()));
                return Some(place.1.clone());
            }
        }
    }

    /// Returns a Service with the addresses that it should have.
    fn updated_service(&self, state: &State, key: &Key, now: &str) -> Option<Service> {
        let object = state.get(key)?;
        let service = object.as_service()?;
        let allocation = allocate::allocate(state, key, service);
        let assignment = |address: &IpAddr| {
            let others = state.balancers().holders(*address).filter(|holder| *holder != key);
            let holders: Vec<ObjectRef> =
                others.filter_map(|holder| state.get(holder)).chain([object.clone()]).collect();
            let mut assignment = owners::assignment(state, *address, &holders, &self.news)?;
            if !assignment.routed && owners::current(&holders, *address).is_none() {
                assignment.skipped = allocate::skipped_for(service, *address);
            }
            Some(assignment)
        };
        let assignments: Vec<AddressAssignment> = allocation.addresses.iter().filter_map(assignment).collect();
        Some(status::with_allocation(state, service, assignments, allocation.shortage, now))
    }

    /// Returns the holders of an address whose assignment is out of date, with the nodes that it should have.
    fn updated_holders(&self, state: &State, address: IpAddr, now: &str) -> Vec<Object> {
        let holders = holders(state, address);
        if holders.is_empty() {
            return Vec::new();
        }
        let assignment = owners::assignment(state, address, &holders, &self.news);
        assignment.map(|assignment| outdated(state, &holders, &assignment, now)).unwrap_or_default()
    }
}

/// Returns the Services to which an address is assigned.
pub(crate) fn holders(state: &State, address: IpAddr) -> Vec<ObjectRef> {
    state.balancers().holders(address).filter_map(|key| state.get(key)).collect()
}

/// Returns the writes that give every holder of an address this assignment.
pub(crate) fn holders_with(state: &State, address: IpAddr, assignment: &AddressAssignment, now: &str) -> Vec<Object> {
    outdated(state, &holders(state, address), assignment, now)
}

fn outdated(state: &State, holders: &[ObjectRef], assignment: &AddressAssignment, now: &str) -> Vec<Object> {
    let services = holders.iter().filter_map(|object| object.as_service());
    let outdated = services.filter(|service| !service.assignments.contains(assignment));
    outdated.map(|service| status::with_assignment(state, service, assignment, now).into()).collect()
}

/// Returns true if two versions of a Service differ in nothing that allocation depends on.
fn has_same_inputs(old: &Service, new: &Service) -> bool {
    let annotations = [old, new].map(|service| service.metadata.as_ref().map(|metadata| &metadata.annotations));
    let ingress = [old, new].map(|service| service.status.as_ref().and_then(|status| status.load_balancer.as_ref()));
    same_spec(old, new)
        && entries::uses_pools(old) == entries::uses_pools(new)
        && annotations[0] == annotations[1]
        && ingress[0] == ingress[1]
        && old.assignments.len() == new.assignments.len()
        && (old.assignments.iter().zip(&new.assignments))
            .all(|(old, new)| entries::is_blocked(old) == entries::is_blocked(new) && old.skipped == new.skipped)
}

#[cfg(any(test, feature = "fixtures"))]
mod fixtures {
    use super::*;

    /// Returns the assignments that a Service would get if it were evaluated now.
    pub(crate) fn expected_assignments(state: &State, key: &Key) -> Vec<AddressAssignment> {
        Backlog::default().updated_service(state, key, "").map(|service| service.assignments).unwrap_or_default()
    }
}
#[cfg(any(test, feature = "fixtures"))]
pub(crate) use fixtures::expected_assignments;
