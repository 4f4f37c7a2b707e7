//! Detects network conflicts: overlapping pod CIDRs of two nodes, and one address used by pods on two nodes. The latter
//! is common because every Podman or Docker host has its own 10.88.0.2.
//!
//! A conflict is detected in the entry that creates it, before any endpoint uses the address. It is reported as a
//! condition on the object that came later, and the earlier object keeps serving. Only a pod whose node
//! [owns](crate::node_addresses) the address takes it from an earlier one, or a pod whose node can still probe an
//! [outside machine](crate::outside_machines).
//!
//! Invariants: among the pods that claim an address, those of exactly one existing node lack the conflict condition
//! ([`address_conflict_type`]). No two nodes without [`CIDR_CONFLICT`] overlap. The conditions are therefore also the
//! record of which object came first.

use crate::State;
use crate::derive::ADDRESS_CONFLICT;
use crate::derive::CIDR_CONFLICT;
use crate::derive::IPV6_CONFLICT;
use crate::derive::address_conflict_type;
use crate::derive::{self, claimed_addresses, has_condition, node_of};
use crate::node_addresses::{Ownership, ownership, pod_cidrs};
use crate::outside_machines;
use crate::ranges::Stack;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Condition, Kind, Node, Pod};
use std::cmp::Reverse;
use std::net::IpAddr;

/// Sets or removes the conflict conditions of a pod that is about to be written.
pub(super) fn update_pod_conditions(state: &State, pod: &mut Pod, now: &str) {
    let stack = state.stack();
    let claimed = claimed_addresses(pod, state.rules());
    let condition_types = [Some(ADDRESS_CONFLICT), (stack == Stack::Dual).then_some(IPV6_CONFLICT)];
    for condition_type in condition_types.into_iter().flatten() {
        let address = claimed.iter().find(|address| address_conflict_type(**address, stack) == condition_type);
        let conflict = address.and_then(|address| find_address_conflict(state, pod, *address));
        set_pod_conflict(pod, condition_type, conflict, now);
    }
}

/// Sets or removes the conflict condition of a node that is about to be written. While the node's pod CIDRs are
/// unchanged, the stored condition is preserved.
pub(super) fn update_node_condition(state: &State, node: &mut Node, now: &str) {
    let name = node_name(node).to_owned();
    let old = state.peek(&Key::new(Kind::Node, "", &name)).and_then(|object| object.as_node());
    let old_conditions =
        old.and_then(|old| old.status.as_ref()).map(|status| status.conditions.as_slice()).unwrap_or_default();
    let message = if old.is_some_and(|old| pod_cidrs(old) == pod_cidrs(node)) {
        old_conditions
            .iter()
            .find(|condition| condition.r#type == CIDR_CONFLICT && condition.is_true())
            .map(|condition| condition.message.clone())
    } else {
        find_cidr_conflict(state, node)
    };
    set_node_conflict(node, message, now);
}

/// Finds a node whose conflict condition is out of date, and returns it with the condition removed or naming a
/// different node. Returns `None` if all conditions are current.
pub(super) fn next_node_to_update(state: &State, now: &str) -> Option<Node> {
    let conflicted = state.nodes().filter(|node| derive::is_conflicted(node));
    for node in conflicted {
        let mut updated = node.clone();
        set_node_conflict(&mut updated, find_cidr_conflict(state, node), now);
        if updated != *node {
            return Some(updated);
        }
    }
    None
}

/// Returns updated copies of the pods at `address` whose conflict condition is out of date.
pub(super) fn pods_to_update(state: &State, address: IpAddr, now: &str) -> Vec<Pod> {
    if state.is_uncontested(address, None) {
        return Vec::new();
    }
    let condition_type = address_conflict_type(address, state.stack());
    let claimants: Vec<ObjectRef> = state.pods_with_address(address).collect();
    let pods: Vec<&Pod> = claimants.iter().filter_map(|object| object.as_pod()).collect();
    let claiming_pods = || pods.iter().copied().filter(|pod| node_exists(state, pod));
    let rank = |pod: &&Pod| {
        let is_blocked = is_blocked(pod, condition_type);
        let claim = if is_blocked { challenge(state, pod, address) } else { claim(state, pod, address) };
        (Reverse(claim), is_blocked, creation_order(pod))
    };
    let holder_node = claiming_pods().min_by_key(rank).and_then(node_of);
    let holder_pod = claiming_pods().find(|pod| node_of(pod) == holder_node);
    let mut changed = Vec::new();
    for pod in &pods {
        let blocked = node_exists(state, pod) && node_of(pod) != holder_node;
        let mut updated = (*pod).clone();
        let conflict = holder_pod.filter(|_| blocked).map(|holder| Conflict::new(state, pod, holder, address));
        set_pod_conflict(&mut updated, condition_type, conflict, now);
        if updated != **pod {
            changed.push(updated);
        }
    }
    changed
}

/// Adds a condition or replaces the one of the same type. Preserves the transition time if the status is unchanged.
pub(super) fn set_condition(conditions: &mut Vec<Condition>, mut new: Condition) {
    match conditions.iter_mut().find(|condition| condition.r#type == new.r#type) {
        Some(old) => {
            if old.status == new.status && !old.last_transition_time.is_empty() {
                new.last_transition_time.clone_from(&old.last_transition_time);
            }
            *old = new;
        }
        None => conditions.push(new),
    }
}

fn set_pod_conflict(pod: &mut Pod, condition_type: &str, conflict: Option<Conflict>, now: &str) {
    let is_set =
        pod.status.iter().flat_map(|status| &status.conditions).any(|condition| condition.r#type == condition_type);
    if conflict.is_none() && !is_set {
        return;
    }
    let (reason, message) = conflict.map(|conflict| (conflict.reason, conflict.message)).unzip();
    let status = pod.status.get_or_insert_default();
    set_or_remove_condition(&mut status.conditions, condition_type, reason.unwrap_or_default(), message, now);
}

fn set_node_conflict(node: &mut Node, message: Option<String>, now: &str) {
    let is_set = node
        .status
        .as_ref()
        .is_some_and(|status| status.conditions.iter().any(|condition| condition.r#type == CIDR_CONFLICT));
    if message.is_none() && !is_set {
        return;
    }
    let status = node.status.get_or_insert_default();
    set_or_remove_condition(&mut status.conditions, CIDR_CONFLICT, "OverlappingPodCIDR", message, now);
}

/// Sets a condition to True with `message`, or removes it if there is no message.
fn set_or_remove_condition(
    conditions: &mut Vec<Condition>,
    name: &str,
    reason: &str,
    message: Option<String>,
    now: &str,
) {
    let Some(message) = message else {
        conditions.retain(|condition| condition.r#type != name);
        return;
    };
    set_condition(
        conditions,
        Condition {
            r#type: name.to_owned(),
            status: "True".to_owned(),
            reason: reason.to_owned(),
            message,
            last_transition_time: now.to_owned(),
            ..Condition::default()
        },
    );
}

/// Returns the conflict if a pod on another node already holds `address`.
fn find_address_conflict(state: &State, pod: &Pod, address: IpAddr) -> Option<Conflict> {
    if state.is_uncontested(address, node_of(pod)) || !node_exists(state, pod) {
        return None;
    }
    let condition_type = address_conflict_type(address, state.stack());
    let claimants: Vec<ObjectRef> = state.pods_with_address(address).collect();
    let others = claimants.iter().filter_map(|object| object.as_pod());
    let mut candidates = others.filter(|other| {
        node_of(other) != node_of(pod)
            && !is_blocked(other, condition_type)
            && node_exists(state, other)
            && claim(state, other, address) >= challenge(state, pod, address)
    });
    candidates.next().map(|other| Conflict::new(state, pod, other, address))
}

/// Why a pod is not an endpoint at an address.
struct Conflict {
    reason: &'static str,
    message: String,
}

impl Conflict {
    fn new(state: &State, pod: &Pod, holder: &Pod, address: IpAddr) -> Self {
        let holder_name = namespaced_name(holder);
        let holder_node = node_of(holder).unwrap_or_default();
        if outside_machines::is_outside(state, pod) && outside_machines::is_outside(state, holder) {
            let message = format!(
                "pod \"{holder_name}\" on node {holder_node:?} already stands for {address}; this one takes over while \
                 that node is drained or down"
            );
            return Self { reason: outside_machines::STANDS_BY, message };
        }
        let node = node_of(pod).unwrap_or_default();
        let message = format!(
            "address {address} on node {node:?} is also that of pod \"{holder_name}\" on node {holder_node:?}: give the \
             nodes pod networks that don't overlap, or publish a hostPort"
        );
        Self { reason: "AddressInUse", message }
    }
}

/// Returns the conflict message if the node's pod CIDR overlaps that of a node that has no conflict itself.
fn find_cidr_conflict(state: &State, node: &Node) -> Option<String> {
    let own_cidrs = pod_cidrs(node);
    let name = node_name(node);
    let others = state.nodes();
    let candidates = others.filter(|other| node_name(other) != name && !derive::is_conflicted(other));
    for other in candidates {
        for (own_cidr, other_cidr) in own_cidrs
            .iter()
            .flat_map(|own_cidr| pod_cidrs(other).into_iter().map(move |other_cidr| (own_cidr, other_cidr)))
        {
            if own_cidr.contains(&other_cidr) || other_cidr.contains(own_cidr) {
                let other_name = node_name(other);
                return Some(format!(
                    "pod CIDR {own_cidr} of node {name:?} overlaps {other_cidr} of node {other_name:?}: pods of {name:?} are not served until one of them changes"
                ));
            }
        }
    }
    None
}

/// Returns true if a node's pod CIDRs changed, which may have resolved a conflict.
pub(super) fn pod_cidrs_differ(old: Option<&Node>, new: Option<&Node>) -> bool {
    old.map(pod_cidrs).unwrap_or_default() != new.map(pod_cidrs).unwrap_or_default()
}

/// How a pod is entitled to an address. The greatest wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    ownership: Ownership,
    is_in_service: bool,
}

fn claim(state: &State, pod: &Pod, address: IpAddr) -> Claim {
    Claim {
        ownership: ownership(state, node_of(pod).unwrap_or_default(), address),
        is_in_service: !outside_machines::needs_successor(state, pod),
    }
}

/// Returns the claim of a pod that does not hold the address.
fn challenge(state: &State, pod: &Pod, address: IpAddr) -> Claim {
    let mut claim = claim(state, pod, address);
    claim.is_in_service &= !outside_machines::awaits_probe(state, pod);
    claim
}

fn is_blocked(pod: &Pod, condition: &str) -> bool {
    pod.status.as_ref().is_some_and(|status| has_condition(&status.conditions, condition))
}

fn node_exists(state: &State, pod: &Pod) -> bool {
    node_of(pod).is_some_and(|node| state.has(&Key::new(Kind::Node, "", node)))
}

/// Returns a sort key that puts older pods first and breaks ties by name.
fn creation_order(pod: &Pod) -> (String, String) {
    (
        pod.metadata.as_ref().map(|metadata| metadata.creation_timestamp.clone()).unwrap_or_default(),
        namespaced_name(pod),
    )
}

fn namespaced_name(pod: &Pod) -> String {
    pod.metadata.as_ref().map(|metadata| format!("{}/{}", metadata.namespace, metadata.name)).unwrap_or_default()
}

fn node_name(node: &Node) -> &str {
    node.metadata.as_ref().map_or("", |metadata| &metadata.name)
}
