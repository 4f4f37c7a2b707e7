//! Detects network conflicts: overlapping pod CIDRs of two nodes, and one address used by pods on two nodes. The latter
//! is common because every Podman or Docker host has its own 10.88.0.2.
//!
//! A conflict is detected in the entry that creates it, before any endpoint uses the address. It is reported as a
//! condition on the object that came later, and the earlier object keeps serving.
//!
//! Invariants: among the pods that claim an address, those of exactly one existing node lack the conflict condition
//! ([`address_conflict_type`]). No two nodes without [`CIDR_CONFLICT`] overlap. The conditions are therefore also the
//! record of which object came first.

use crate::State;
use crate::derive::{self, claimed_addresses, has_condition, node_of};
use crate::ranges::Stack;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Condition, Kind, Node, Pod};
use ipnet::IpNet;
use std::net::IpAddr;

/// Node condition that is True if the node's pod CIDR overlaps another node's. Its pods are then not endpoints, except
/// at the node's own addresses.
pub const CIDR_CONFLICT: &str = "PodCIDRConflict";
/// Pod condition that is True if a pod on another node already has this pod's address. The pod is then not an endpoint
/// at that address.
pub const ADDRESS_CONFLICT: &str = "PodIPConflict";
/// Like [`ADDRESS_CONFLICT`], for the IPv6 address of a pod in a dual-stack cluster.
pub const IPV6_CONFLICT: &str = "PodIPv6Conflict";

/// Returns the type of the pod condition that reports a conflict on `address`.
pub(super) fn address_conflict(address: IpAddr, stack: Stack) -> &'static str {
    if stack == Stack::Dual && address.is_ipv6() { IPV6_CONFLICT } else { ADDRESS_CONFLICT }
}

/// Sets or removes the conflict conditions of a pod that is about to be written.
pub(super) fn mark_pod(state: &State, pod: &mut Pod, now: &str) {
    let stack = state.stack();
    let claimed = claimed_addresses(pod, stack);
    let conditions = [Some(ADDRESS_CONFLICT), (stack == Stack::Dual).then_some(IPV6_CONFLICT)];
    for condition in conditions.into_iter().flatten() {
        let address = claimed.iter().find(|address| address_conflict(**address, stack) == condition);
        let rival = address.and_then(|address| rival(state, pod, *address));
        set_pod(pod, condition, (rival, now));
    }
}

/// Sets or removes the conflict condition of a node that is about to be written. While the node's pod CIDRs are
/// unchanged, the stored condition is preserved.
pub(super) fn mark_node(state: &State, node: &mut Node, now: &str) {
    let name = node_name(node).to_owned();
    let old = state.peek(&Key::new(Kind::Node, "", &name)).and_then(|object| object.as_node());
    let was = old.and_then(|old| old.status.as_ref()).map(|status| status.conditions.as_slice()).unwrap_or_default();
    let message = if old.is_some_and(|old| networks(old) == networks(node)) {
        was.iter().find(|one| one.r#type == CIDR_CONFLICT && one.status == "True").map(|one| one.message.clone())
    } else {
        overlap(state, node)
    };
    set_node(node, message, now);
}

/// Finds a node whose conflict condition is out of date, and returns it with the condition removed or naming a
/// different node. Returns `None` if all conditions are current.
pub(super) fn solved_node(state: &State, now: &str) -> Option<Node> {
    let conflicted = state.nodes().filter(|node| derive::is_conflicted(node));
    for node in conflicted {
        let mut solved = node.clone();
        set_node(&mut solved, overlap(state, node), now);
        if solved != *node {
            return Some(solved);
        }
    }
    None
}

/// Returns updated copies of the pods at `address` whose conflict condition is out of date.
pub(super) fn solved_pods(state: &State, address: IpAddr, now: &str) -> Vec<Pod> {
    let condition = address_conflict(address, state.stack());
    let claimants: Vec<ObjectRef> = state.pods_with_address(address).collect();
    let pods: Vec<&Pod> = claimants.iter().filter_map(|object| object.as_pod()).collect();
    let claims = || pods.iter().copied().filter(|pod| exists(state, pod));
    let oldest = claims()
        .filter(|pod| !is_blocked(pod, condition))
        .min_by_key(|pod| age(pod))
        .or_else(|| claims().min_by_key(|pod| age(pod)));
    let holder = oldest.and_then(node_of);
    let first = claims().find(|pod| node_of(pod) == holder);
    let mut changed = Vec::new();
    for pod in &pods {
        let blocked = exists(state, pod) && node_of(pod) != holder;
        let mut solved = (*pod).clone();
        let message = first.filter(|_| blocked).map(|first| conflict_message(pod, first, address));
        set_pod(&mut solved, condition, (message, now));
        if solved != **pod {
            changed.push(solved);
        }
    }
    changed
}

/// Adds a condition or replaces the one of the same type. Preserves the transition time if the status is unchanged.
pub(super) fn set_condition(conditions: &mut Vec<Condition>, mut new: Condition) {
    match conditions.iter_mut().find(|one| one.r#type == new.r#type) {
        Some(old) => {
            if old.status == new.status && !old.last_transition_time.is_empty() {
                new.last_transition_time.clone_from(&old.last_transition_time);
            }
            *old = new;
        }
        None => conditions.push(new),
    }
}

fn set_pod(pod: &mut Pod, condition_type: &str, (message, now): (Option<String>, &str)) {
    let is_set = pod.status.iter().flat_map(|status| &status.conditions).any(|one| one.r#type == condition_type);
    if message.is_none() && !is_set {
        return;
    }
    let status = pod.status.get_or_insert_default();
    set_or_remove(&mut status.conditions, (condition_type, "AddressInUse"), (message, now));
}

fn set_node(node: &mut Node, message: Option<String>, now: &str) {
    let holds =
        node.status.as_ref().is_some_and(|status| status.conditions.iter().any(|one| one.r#type == CIDR_CONFLICT));
    if message.is_none() && !holds {
        return;
    }
    let status = node.status.get_or_insert_default();
    set_or_remove(&mut status.conditions, (CIDR_CONFLICT, "OverlappingPodCIDR"), (message, now));
}

/// Sets a condition to True with `message`, or removes it if there is no message.
fn set_or_remove(
    conditions: &mut Vec<Condition>,
    (name, reason): (&str, &str),
    (message, now): (Option<String>, &str),
) {
    let Some(message) = message else {
        conditions.retain(|one| one.r#type != name);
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

/// Returns the conflict message if a pod on another node already holds `address`.
fn rival(state: &State, pod: &Pod, address: IpAddr) -> Option<String> {
    if !exists(state, pod) {
        return None;
    }
    let condition = address_conflict(address, state.stack());
    let claimants: Vec<ObjectRef> = state.pods_with_address(address).collect();
    let others = claimants.iter().filter_map(|object| object.as_pod());
    let mut rivals =
        others.filter(|other| node_of(other) != node_of(pod) && !is_blocked(other, condition) && exists(state, other));
    rivals.next().map(|other| conflict_message(pod, other, address))
}

fn conflict_message(pod: &Pod, first: &Pod, address: IpAddr) -> String {
    format!(
        "address {address} on node {:?} is also that of pod \"{}\" on node {:?}: give the nodes pod networks that don't overlap, or publish a hostPort",
        node_of(pod).unwrap_or_default(),
        path(first),
        node_of(first).unwrap_or_default(),
    )
}

/// Returns the conflict message if the node's pod CIDR overlaps that of a node that has no conflict itself.
fn overlap(state: &State, node: &Node) -> Option<String> {
    let own = networks(node);
    let name = node_name(node);
    let others = state.nodes();
    let rivals = others.filter(|other| node_name(other) != name && !derive::is_conflicted(other));
    for other in rivals {
        for (one, two) in own.iter().flat_map(|one| networks(other).into_iter().map(move |two| (one, two))) {
            if one.contains(&two) || two.contains(one) {
                let who = node_name(other);
                return Some(format!(
                    "pod CIDR {one} of node {name:?} overlaps {two} of node {who:?}: pods of {name:?} are not served until one of them changes"
                ));
            }
        }
    }
    None
}

fn networks(node: &Node) -> Vec<IpNet> {
    let Some(spec) = &node.spec else {
        return Vec::new();
    };
    let mut networks: Vec<IpNet> = std::iter::once(&spec.pod_cidr)
        .chain(&spec.pod_cidrs)
        .filter_map(|text| text.parse::<IpNet>().ok())
        .map(|net| net.trunc())
        .collect();
    networks.sort();
    networks.dedup();
    networks
}

/// Returns true if a node's pod CIDRs changed, which may have resolved a conflict.
pub(super) fn networks_differ(old: Option<&Node>, new: Option<&Node>) -> bool {
    old.map(networks).unwrap_or_default() != new.map(networks).unwrap_or_default()
}

fn is_blocked(pod: &Pod, condition: &str) -> bool {
    pod.status.as_ref().is_some_and(|status| has_condition(&status.conditions, condition))
}

fn exists(state: &State, pod: &Pod) -> bool {
    node_of(pod).is_some_and(|node| state.has(&Key::new(Kind::Node, "", node)))
}

/// Returns a sort key that puts older pods first and breaks ties by name.
fn age(pod: &Pod) -> (String, String) {
    (pod.metadata.as_ref().map(|metadata| metadata.creation_timestamp.clone()).unwrap_or_default(), path(pod))
}

fn path(pod: &Pod) -> String {
    pod.metadata.as_ref().map(|metadata| format!("{}/{}", metadata.namespace, metadata.name)).unwrap_or_default()
}

fn node_name(node: &Node) -> &str {
    node.metadata.as_ref().map_or("", |metadata| &metadata.name)
}
