//! Renders a Service's assignments into its status, and protects both from clients' writes.
//!
//! The ingress list starts with the assigned addresses. Entries that a client wrote follow them and are never changed.

use super::allocate::Shortage;
use crate::State;
use crate::balancer_index::entries;
use crate::conflicts::set_condition;
use crate::derive::has_condition;
use crate::version::{FAILOVER_VERSION, RETRIES_VERSION, TAKEOVER_VERSION};
use fairlead_proto::model::pool::{ADDRESS_ANNOUNCED, ADDRESS_ASSIGNED, reason};
use fairlead_proto::v1::{AddressAssignment, Condition, LoadBalancerIngress, Service};
use std::net::IpAddr;

/// Maximum number of skipped addresses that a condition names.
const MAX_NAMED_SKIPS: usize = 3;

/// Returns the Service with new assignments.
pub(super) fn with_allocation(
    state: &State,
    service: &Service,
    assignments: Vec<AddressAssignment>,
    shortage: Option<Shortage>,
    now: &str,
) -> Service {
    let mut updated = service.clone();
    set_assignments(&mut updated, assignments);
    let assigned = match shortage.filter(|_| entries::uses_pools(&updated)) {
        Some(Shortage { reason, message }) => Some((false, reason, message)),
        None if updated.assignments.is_empty() => None,
        None => {
            let messages: Vec<String> = updated.assignments.iter().map(describe_assigned).collect();
            Some((true, reason::ASSIGNED, messages.join("; ")))
        }
    };
    update_condition(&mut updated, ADDRESS_ASSIGNED, assigned, now);
    update_announced(state, &mut updated, now);
    updated
}

/// Returns the Service with its assignment of one address replaced.
pub(super) fn with_assignment(state: &State, service: &Service, assignment: &AddressAssignment, now: &str) -> Service {
    let mut updated = service.clone();
    updated.assignments.iter_mut().filter(|old| old.ip == assignment.ip).for_each(|old| old.clone_from(assignment));
    update_announced(state, &mut updated, now);
    updated
}

/// Discards the assignments and conditions that a client sent with a new Service.
///
/// A manifest that was exported with its status lists addresses from a pool, which must not become the client's own:
/// no node would announce them. The Service gets them back from their pool if they are free.
pub(crate) fn prepare_create(state: &State, service: &mut Service) {
    if state.machine_version() < FAILOVER_VERSION {
        return;
    }
    service.assignments.clear();
    let Some(status) = &mut service.status else { return };
    let is_exported = has_condition(&status.conditions, ADDRESS_ASSIGNED);
    status.conditions.retain(|condition| !is_managed(condition));
    let Some(exported) = status.load_balancer.take_if(|_| is_exported) else { return };
    if !entries::uses_pools(service) {
        return;
    }
    let reclaim = |ipv6: bool| {
        let mut addresses = exported.ingress.iter().filter_map(|entry| entry.ip.parse::<IpAddr>().ok());
        let address = addresses.find(|address| address.is_ipv6() == ipv6)?;
        let pool = state.address_pool_at(address).filter(|_| state.balancers().users(address).next().is_none())?;
        let never_owned = state.machine_version() >= TAKEOVER_VERSION;
        Some(AddressAssignment { ip: address.to_string(), pool: pool.to_owned(), never_owned, ..Default::default() })
    };
    let assignments = entries::families(service).filter_map(reclaim).collect();
    set_assignments(service, assignments);
}

/// Gives a client's new version of a Service the assignments and conditions of the stored one. A Service that is no
/// longer of type LoadBalancer loses them.
pub(crate) fn prepare_update(state: &State, service: &mut Service, old: &Service) {
    if state.machine_version() < FAILOVER_VERSION {
        return;
    }
    let is_load_balancer = service.spec.as_ref().is_some_and(|spec| spec.is_load_balancer());
    service.assignments.clear();
    if is_load_balancer {
        set_assignments(service, old.assignments.clone());
    }
    let stored = old.status.iter().flat_map(|status| &status.conditions);
    let stored: Vec<&Condition> = stored.filter(|condition| is_load_balancer && is_managed(condition)).collect();
    if stored.is_empty() && service.status.is_none() {
        return;
    }
    let conditions = &mut service.status.get_or_insert_default().conditions;
    // Conditions that are intact keep their positions, so that writing back what was read changes nothing.
    if !conditions.iter().filter(|condition| is_managed(condition)).eq(stored.iter().copied()) {
        conditions.retain(|condition| !is_managed(condition));
        conditions.splice(..0, stored.into_iter().cloned());
    }
}

fn is_managed(condition: &Condition) -> bool {
    condition.r#type == ADDRESS_ASSIGNED || condition.r#type == ADDRESS_ANNOUNCED
}

/// Replaces the assignments and their ingress entries.
fn set_assignments(service: &mut Service, assignments: Vec<AddressAssignment>) {
    if assignments.is_empty() && service.assignments.is_empty() {
        return;
    }
    let entry = |assignment: &AddressAssignment| LoadBalancerIngress {
        ip: assignment.ip.clone(),
        hostname: String::new(),
        ip_mode: Some("VIP".to_owned()),
    };
    let clients = entries::client_ingress(service).filter(|entry| assignments.iter().all(|new| new.ip != entry.ip));
    let ingress: Vec<LoadBalancerIngress> = assignments.iter().map(entry).chain(clients.cloned()).collect();
    service.status.get_or_insert_default().load_balancer.get_or_insert_default().ingress = ingress;
    service.assignments = assignments;
}

fn describe_assigned(AddressAssignment { ip, pool, skipped, .. }: &AddressAssignment) -> String {
    let named = skipped.iter().take(MAX_NAMED_SKIPS).map(|skipped| format!("{} in use by {}", skipped.ip, skipped.mac));
    let named = named.collect::<Vec<_>>().join(", ");
    match skipped.len() {
        0 => format!("{ip} from pool {pool}"),
        1..=MAX_NAMED_SKIPS => format!("{ip} from pool {pool} (skipped {named})"),
        count => format!("{ip} from pool {pool} (skipped {named}, and {} more)", count - MAX_NAMED_SKIPS),
    }
}

/// Returns the reason and message of `AddressAnnounced` for one address.
fn describe_announced(state: &State, assignment: &AddressAssignment, service: &Service) -> (&'static str, String) {
    let AddressAssignment { ip, pool, nodes, probing, conflict, services_without_endpoint, .. } = assignment;
    let is_this_service = |path: &String| {
        let Some(metadata) = &service.metadata else { return false };
        path.split_once('/') == Some((&metadata.namespace, &metadata.name))
    };
    match &nodes[..] {
        [] => {
            let endpoint = if entries::is_local(service) { " and has a ready endpoint" } else { "" };
            let undrained = if state.machine_version() < RETRIES_VERSION { " is not drained," } else { "" };
            let needs = format!("it needs a node that is ready,{undrained} matches pool {pool}{endpoint}");
            (reason::NO_ELIGIBLE_NODE, format!("no node can announce {ip}: {needs}"))
        }
        [node, ..] if !conflict.is_empty() => {
            let remedy = "give that machine or the Service another address";
            (reason::ADDRESS_CONFLICT, format!("{ip} is in use by {conflict}, as seen from node {node}: {remedy}"))
        }
        [node, ..] if *probing => {
            (reason::ADDRESS_PROBING, format!("node {node} is checking that no other machine uses {ip}"))
        }
        nodes if services_without_endpoint.iter().any(is_this_service) => {
            let cause = format!("{ip} is shared, and announced for other Services by {}", nodes.join(", "));
            let needs = "with externalTrafficPolicy Local, this Service needs a ready endpoint there too";
            (reason::NO_ELIGIBLE_NODE, format!("{cause}: {needs}"))
        }
        [node] => (reason::ANNOUNCED, format!("{ip} from node {node}")),
        nodes => (reason::ANNOUNCED, format!("{ip} from nodes {}", nodes.join(", "))),
    }
}

fn update_announced(state: &State, service: &mut Service, now: &str) {
    let describe = |assignment| describe_announced(state, assignment, service);
    let (reasons, messages): (Vec<_>, Vec<_>) = service.assignments.iter().map(describe).unzip();
    let by_severity = [reason::NO_ELIGIBLE_NODE, reason::ADDRESS_CONFLICT, reason::ADDRESS_PROBING, reason::ANNOUNCED];
    let worst = by_severity.into_iter().find(|reason| reasons.contains(reason));
    let announced = worst.map(|worst| (worst == reason::ANNOUNCED, worst, messages.join("; ")));
    update_condition(service, ADDRESS_ANNOUNCED, announced, now);
}

/// Sets a condition to a status, reason and message, or removes it.
fn update_condition(service: &mut Service, name: &str, value: Option<(bool, &str, String)>, now: &str) {
    let Some((is_true, reason, message)) = value else {
        if let Some(status) = &mut service.status {
            status.conditions.retain(|condition| condition.r#type != name);
        }
        return;
    };
    let condition = Condition {
        r#type: name.to_owned(),
        status: if is_true { "True" } else { "False" }.to_owned(),
        reason: reason.to_owned(),
        message,
        last_transition_time: now.to_owned(),
        ..Condition::default()
    };
    set_condition(&mut service.status.get_or_insert_default().conditions, condition);
}
