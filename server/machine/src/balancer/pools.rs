//! Checks writes and deletions of AddressPools against the state, and computes their status.
//!
//! Invariant: pools overlap neither each other nor a Service range, and each contains the addresses it has assigned.

use crate::balancer_index::entries::User;
use crate::version::FALLBACKS_VERSION;
use crate::{State, outcome};
use fairlead_proto::internal::v1::Rejection;
use fairlead_proto::model::host::stored_report;
use fairlead_proto::model::pool::{self, AddressRange};
use fairlead_proto::model::{Invalid, Key};
use fairlead_proto::v1::{AddressPool, AddressPoolSpec, AddressPoolStatus, Kind};
use std::net::IpAddr;

/// Maximum number of AddressPools.
const MAX_POOLS: usize = 256;

/// Checks a pool that is about to be written, and sets its status.
pub(crate) fn complete(state: &State, key: &Key, new: &mut AddressPool) -> Result<(), Rejection> {
    let old = state.address_pool(&key.name);
    if old.is_none() && state.count_of(Kind::AddressPool) >= MAX_POOLS {
        let message = format!("the limit of {MAX_POOLS} address pools is reached; add the addresses to another pool");
        return Err(outcome::forbidden(key, &message));
    }
    let spec = new.spec.get_or_insert_default();
    let ranges = pool::parse_addresses(&spec.addresses).map_err(|problems| outcome::invalid(key, &problems))?;
    let mut problems = Vec::new();
    for (index, (entry, range)) in spec.addresses.iter().zip(&ranges).enumerate() {
        let detail = find_overlap(state, &key.name, *range).or_else(|| find_host(state, &key.name, spec, *range));
        problems.extend(detail.map(|detail| Invalid::invalid(format!("spec.addresses[{index}]"), entry, &detail)));
    }
    let is_dropped = |address: &IpAddr| !ranges.iter().any(|range| range.contains(*address));
    if let Some(address) = state.balancers().assigned_from(&key.name).find(is_dropped) {
        let detail = format!("must still include {}", describe_assignment(state, address));
        problems.push(Invalid::forbidden("spec.addresses", &detail));
    }
    let old_class = old.and_then(|old| old.spec.as_ref()).map(|old| &old.load_balancer_class);
    if old_class != Some(&spec.load_balancer_class) && state.balancers().count_assigned(&key.name) > 0 {
        problems.push(Invalid::forbidden("spec.loadBalancerClass", "may not change while addresses are assigned"));
    }
    if !problems.is_empty() {
        return Err(outcome::invalid(key, &problems));
    }
    new.status = Some(status(state, &key.name, ranges.into_iter()));
    Ok(())
}

/// Rejects deleting a pool that has assigned addresses.
pub(crate) fn check_unused(state: &State, key: &Key) -> Result<(), Rejection> {
    let Some(address) = state.balancers().assigned_from(&key.name).next() else { return Ok(()) };
    let others = match state.balancers().count_assigned(&key.name) {
        0 | 1 => String::new(),
        count => format!(", and {} more", count - 1),
    };
    let message = format!(
        "it is in use: it contains {}{others}; delete those Services or move them to another pool first",
        describe_assignment(state, address)
    );
    Err(outcome::forbidden(key, &message))
}

/// Returns the status of a pool with these ranges. An address that a host or a Service's own settings use counts as
/// neither assigned nor available.
pub(crate) fn status(state: &State, name: &str, ranges: impl Iterator<Item = AddressRange>) -> AddressPoolStatus {
    let index = state.balancers();
    let free = ranges.map(|range| index.count_free(range)).fold(0, u128::saturating_add);
    AddressPoolStatus {
        assigned: i64::try_from(index.count_assigned(name)).unwrap_or(i64::MAX),
        available: i32::try_from(free).unwrap_or(i32::MAX).into(),
    }
}

/// Returns true if finalizers delay the pool's deletion. It then assigns no address.
pub(super) fn is_terminating(pool: &AddressPool) -> bool {
    pool.metadata.as_ref().is_some_and(|metadata| !metadata.deletion_timestamp.is_empty())
}

/// Describes a Service range or another pool that overlaps `range`.
fn find_overlap(state: &State, name: &str, range: AddressRange) -> Option<String> {
    let mut service_ranges =
        ["IPv4", "IPv6"].into_iter().filter_map(|family| state.addresses().pool(family)?.network());
    if let Some(network) = service_ranges.find(|network| range.overlaps(&AddressRange::from(*network))) {
        return Some(format!("overlaps the Service range {network}"));
    }
    // Search downwards, past the ranges that the pool itself has had so far.
    let mut rest = range;
    loop {
        let (found, owner) = state.balancers().last_overlap(rest)?;
        if owner != name {
            return Some(format!("overlaps {found} of pool {owner:?}"));
        }
        rest.last = pool::previous_address(found.first).filter(|last| *last >= rest.first)?;
    }
}

/// Describes a host whose own address `range` would add to the pool. An address that a host took after it was added
/// does not prevent updates; it is only skipped.
fn find_host(state: &State, name: &str, spec: &AddressPoolSpec, range: AddressRange) -> Option<String> {
    let is_floating = |host: &str, address: IpAddr| {
        let secondary = state.node(host).map(stored_report).unwrap_or_default().addresses;
        has_floating_addresses(state, spec) && secondary.contains(&address.to_string())
    };
    state.balancers().users_in(range).find_map(|(address, user)| {
        let (role, host) = match user {
            User::Node(host) if is_floating(host, address) => return None,
            User::Node(host) => ("node", host),
            User::Server(host) => ("server", host),
            User::Holder(_) | User::External(_) => return None,
        };
        let is_added = state.address_pool_at(address) != Some(name);
        is_added.then(|| format!("includes {address}, the address of {role} {host:?}"))
    })
}

fn describe_assignment(state: &State, address: IpAddr) -> String {
    let holder = state.balancers().holders(address).next().map(Key::path).unwrap_or_default();
    format!("{address}, which is assigned to Service {holder}")
}

/// Returns whether a pool's addresses may appear among the secondary addresses of hosts.
pub(crate) fn has_floating_addresses(state: &State, spec: &AddressPoolSpec) -> bool {
    spec.single_owner && spec.mode == pool::ROUTED && state.machine_version() >= FALLBACKS_VERSION
}
