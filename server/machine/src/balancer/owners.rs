//! Builds the assignment of an address, and keeps its generation and probing state in step with its owner.

use super::election::Election;
use super::successors;
use crate::State;
use crate::balancer_index::entries::Announcer;
use crate::version::{FALLBACKS_VERSION, FALSE_ALARMS_VERSION, RETRIES_VERSION, TAKEOVER_VERSION};
use fairlead_proto::model::ObjectRef;
use fairlead_proto::model::pool::ROUTED;
use fairlead_proto::v1::{AddressAssignment, FormerOwner};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// Maximum number of former owners. Each is a hop for the packets of the oldest one's connections.
const MAX_FORMER_OWNERS: usize = 4;

/// What the present entry has told about the nodes.
#[derive(Default)]
pub(super) struct News {
    /// The nodes that have reported an outage, and are therefore known to be alive.
    pub witnesses: Vec<String>,
    /// The nodes whose lease or `Announcer` has changed.
    pub changed_nodes: BTreeSet<String>,
}

/// Returns the stored assignment of an address. While an entry updates the holders one by one, this is the newest.
pub(crate) fn current(holders: &[ObjectRef], address: IpAddr) -> Option<&AddressAssignment> {
    let ip = address.to_string();
    let assignments = holders.iter().filter_map(|object| object.as_service()).flat_map(|held| &held.assignments);
    assignments.filter(|assignment| assignment.ip == ip).min_by_key(|assignment| Reverse(assignment.generation))
}

/// Returns the assignment that `holders` should have for an address, or `None` if it is in no pool.
pub(super) fn assignment(
    state: &State,
    address: IpAddr,
    holders: &[ObjectRef],
    news: &News,
) -> Option<AddressAssignment> {
    let pool = state.address_pool_at(address)?;
    let spec = state.address_pool(pool)?.spec.as_ref()?;
    let unassigned = AddressAssignment { never_owned: true, ..AddressAssignment::default() };
    let mut current = current(holders, address).unwrap_or(&unassigned).clone();
    let election = Election::new(state, address, spec, holders);
    if current.nodes.iter().any(|owner| ends_last_resort(&election, owner, news)) {
        current.last_resort = false;
    }
    let nodes = election.nodes(&current, &news.witnesses);
    let routed = spec.mode == ROUTED;
    let mut assignment = if routed || state.machine_version() < TAKEOVER_VERSION {
        let mut assignment = AddressAssignment { nodes, ..AddressAssignment::default() };
        if current.routed {
            assignment.generation = current.generation;
            assignment.successors.clone_from(&current.successors);
        }
        assignment.successors = successors::choose(&election, &assignment);
        assignment
    } else {
        let mut assignment = with_owner(state, &current, nodes);
        assignment.successors = successors::choose(&election, &assignment);
        assignment.last_resort =
            assignment.last_resort && assignment.nodes.iter().any(|owner| looks_worse(&election, owner));
        assignment
    };
    assignment.backups = successors::backups(&election, &assignment);
    assignment.services_without_endpoint = election.holders_without_endpoint(&assignment.nodes);
    (assignment.ip, assignment.pool) = (address.to_string(), pool.to_owned());
    (assignment.interfaces, assignment.routed) = (spec.interfaces.clone(), routed);
    assignment.single_owner = spec.single_owner;
    Some(assignment)
}

/// Returns whether an owner would lose the address, had it not taken it from the nodes that look better.
fn looks_worse(election: &Election<'_>, owner: &str) -> bool {
    if election.is_drained_last_resort(owner) {
        let mut nodes = election.state.balancers().announcers();
        return nodes.any(|(other, _)| election.is_fitter(other, owner));
    }
    election.is_unserved_on(owner) || election.is_outranked_backup(owner)
}

/// Returns whether a drained owner has to compete for the address again. It may only just have been drained, or a fitter
/// node may have returned.
fn ends_last_resort(election: &Election<'_>, owner: &str, news: &News) -> bool {
    let matters = |node: &String| node == owner || election.is_fitter(node, owner);
    election.is_drained_last_resort(owner) && news.changed_nodes.iter().any(matters)
}

/// Returns the assignment after a successor has taken the address over. The deposed owner becomes the last successor.
pub(crate) fn taken_over(
    state: &State,
    current: &AddressAssignment,
    holders: &[ObjectRef],
    successor: &str,
) -> AddressAssignment {
    let mut assignment = with_owner(state, current, vec![successor.to_owned()]);
    assignment.successors.retain(|name| name != successor);
    assignment.successors.extend(current.nodes.iter().cloned());
    let fails_a_holder = |node: &Announcer| holders.iter().any(|object| node.fails(&object.key().path()));
    let is_backup = current.backups.iter().any(|name| name == successor);
    assignment.last_resort = is_backup || state.balancers().announcer(successor).is_some_and(fails_a_holder);
    assignment
}

/// Returns the assignment after a node without servers has run its address hook. A successor keeps the address. In any
/// case, the new generation makes the owner run its own hook again.
pub(crate) fn attached_by(state: &State, current: &AddressAssignment, node: &str) -> AddressAssignment {
    let mut assignment = AddressAssignment { generation: state.revision().saturating_add(1), ..current.clone() };
    if current.successors.iter().any(|name| name == node) {
        assignment.nodes = vec![node.to_owned()];
    }
    assignment
}

/// Returns a Layer2 assignment with `nodes`, which is its owner or empty.
fn with_owner(state: &State, current: &AddressAssignment, nodes: Vec<String>) -> AddressAssignment {
    let mut new = AddressAssignment { nodes, ..current.clone() };
    if new.nodes != current.nodes || current.generation == 0 {
        // The revision of the next write, so no earlier assignment of the address had it.
        new.generation = state.revision().saturating_add(1);
        new.last_resort = false;
        let previous = current.nodes.first().filter(|_| !current.routed).unwrap_or(&current.former_owner);
        new.former_owner = if new.nodes.contains(previous) { String::new() } else { previous.clone() };
        if state.machine_version() >= FALSE_ALARMS_VERSION {
            new.former_owners = former_owners(current, &new.nodes);
        }
    }
    if let Some(owner) = new.nodes.first() {
        new.probing |= std::mem::take(&mut new.never_owned);
        if !state.balancers().announcer(owner).is_some_and(|node| node.takeover) {
            // This agent would never report the address as unused.
            new.probing = false;
            new.conflict.clear();
        }
    }
    new
}

/// Returns the former owners once the address has moved from the owner in `current` to the one in `nodes`, if any.
fn former_owners(current: &AddressAssignment, nodes: &[String]) -> Vec<FormerOwner> {
    let mut owners = current.former_owners.clone();
    // A node that was still probing the address has no connections.
    if let Some(owner) = current.nodes.first()
        && !current.routed
        && !current.probing
    {
        owners.insert(0, FormerOwner { node: owner.clone(), generation: current.generation });
    }
    owners.retain(|owner| !nodes.contains(&owner.node));
    owners.truncate(MAX_FORMER_OWNERS);
    owners
}

/// Returns the addresses whose nodes may change because a node's lease or `Announcer` has changed: those that it owns
/// or stands by for, and those for which it may be a better choice than a present one.
pub(super) fn affected_addresses(state: &State, node: &str) -> Vec<IpAddr> {
    let index = state.balancers();
    let announced_by = |name| index.announced_by(name, false).chain(index.announced_by(name, true));
    let mut addresses: Vec<IpAddr> = announced_by(node).chain(index.succeeded_by(node)).collect();
    if state.machine_version() >= FALLBACKS_VERSION {
        // Any node may have better endpoints than a backup, or be the first or the last to have an address hook.
        addresses.extend(index.all_local_addresses());
        for (name, pool) in state.address_pools() {
            if pool.spec.as_ref().is_some_and(|spec| spec.mode == ROUTED) {
                addresses.extend(index.assigned_from(name));
            }
        }
    }
    let has_last_resorts = state.machine_version() >= RETRIES_VERSION;
    let is_candidate = |announcer: &&Announcer| state.is_live(node) && (has_last_resorts || !announcer.drained);
    let Some(candidate) = index.announcer(node).filter(is_candidate) else {
        return addresses;
    };
    addresses.extend(index.vacant());
    if state.machine_version() >= FALSE_ALARMS_VERSION {
        addresses.extend(index.shared_by_local_services());
    }
    if candidate.takeover {
        addresses.extend(index.lacking_successors());
        addresses.extend(index.preferring(node));
        for (name, pool) in state.address_pools() {
            if pool.spec.iter().flat_map(|spec| &spec.preferred_nodes).any(|preferred| preferred == node) {
                addresses.extend(index.assigned_from(name));
            }
        }
    }
    for (name, other) in index.announcers() {
        if !other.unserved.is_empty() || (other.drained && has_last_resorts) {
            addresses.extend(announced_by(name).chain(index.succeeded_by(name)));
        } else if other.drained {
            addresses.extend(announced_by(name));
        } else if !candidate.subnets.is_subset(&other.subnets) {
            let is_closer = |address: &IpAddr| candidate.has_subnet(*address) && !other.has_subnet(*address);
            addresses.extend(index.announced_by(name, false).filter(is_closer));
        }
    }
    addresses
}
