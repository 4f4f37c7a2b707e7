//! Host reports in the Node object: the stored report, and the conditions and addresses that it adds to the status.
//!
//! Invariant: a stored report lists none of the node's primary addresses (those in its agent's `Hello` message). The
//! primary addresses are therefore the `InternalIP`s that the report does not list.

use crate::balancer::pools::has_floating_addresses;
use crate::conflicts::set_condition;
use crate::{State, node_addresses, outcome};
use fairlead_proto::internal::v1::Rejection;
use fairlead_proto::model::{Key, host};
use fairlead_proto::v1::{Condition, HostCondition, HostConditionState, HostReport, Kind, Node, NodeAddress};
use prost::Message as _;
use std::net::IpAddr;

const INTERNAL_IP: &str = "InternalIP";

/// Returns the node that sent a report about `subject`, if it is live and `stream` is its newest stream.
pub(super) fn reporting_node<'a>(
    state: &'a State,
    name: &str,
    stream: &str,
    subject: &str,
) -> Result<&'a Node, Rejection> {
    let conflict = |message: String| outcome::conflict(&Key::new(Kind::Node, "", name), &message);
    let (Some(lease), Some(node)) = (state.lease(name).filter(|lease| !lease.expired), state.node(name)) else {
        return Err(conflict(format!(
            "it has no live lease; its agent must reconnect before it reports its {subject}"
        )));
    };
    if !lease.stream.is_empty() && lease.stream != stream {
        return Err(conflict(format!("the {subject} report is from a stream that a newer one has replaced")));
    }
    Ok(node)
}

/// Returns true if storing a normalized report would not change the node.
#[must_use]
pub fn is_stored(state: &State, node: &str, report: &HostReport) -> bool {
    state.node(node).is_some_and(|node| with_report(state, node, report.clone(), "") == *node)
}

/// Returns the node's primary addresses: those in its agent's latest `Hello` message.
pub(super) fn primary_addresses(node: &Node) -> Vec<String> {
    let secondary = host::stored_report(node).addresses;
    let entries = node.status.iter().flat_map(|status| &status.addresses);
    let primary = entries.filter(|entry| entry.r#type == INTERNAL_IP && !secondary.contains(&entry.address));
    primary.map(|entry| entry.address.clone()).collect()
}

/// Replaces a node's primary addresses. The secondary ones stay until the next report.
pub(super) fn set_primary_addresses(node: &mut Node, name: &str, primary: &[String]) {
    let mut report = host::stored_report(node);
    remove_primary(&mut report, primary);
    let hostname = NodeAddress { r#type: "Hostname".to_owned(), address: name.to_owned() };
    let addresses = primary.iter().chain(&report.addresses).map(|address| internal_ip(address));
    node.status.get_or_insert_default().addresses = addresses.chain([hostname]).collect();
    node.host_report = report.encode_to_vec();
}

/// Returns the nodes that list a floating address as their own, each without it.
pub(super) fn without_floating_addresses(state: &State) -> Vec<Node> {
    let mut corrected = Vec::new();
    for node in state.nodes() {
        let report = host::stored_report(node);
        if report.addresses.iter().filter_map(|text| text.parse().ok()).any(|address| is_floating(state, address)) {
            corrected.push(with_report(state, node, report, ""));
        }
    }
    corrected
}

/// Returns whether an address is in a pool with `singleOwner`. Some distributions add a cloud's floating address to the
/// interface of the host that has it for now, which does not make it that node's.
fn is_floating(state: &State, address: IpAddr) -> bool {
    let spec = state.address_pool_at(address).and_then(|name| state.address_pool(name)?.spec.as_ref());
    spec.is_some_and(|spec| has_floating_addresses(state, spec))
}

pub(super) fn with_report(state: &State, node: &Node, mut report: HostReport, now: &str) -> Node {
    let (old, name) = (host::stored_report(node), node.metadata.as_ref().map_or("", |metadata| &metadata.name));
    let is_taken = |address| node_addresses::other_owner(state, name, address).is_some() || is_floating(state, address);
    report.addresses.retain(|text| !text.parse().is_ok_and(is_taken));
    remove_primary(&mut report, &primary_addresses(node));
    let mut node = node.clone();
    let status = node.status.get_or_insert_default();

    status.addresses.retain(|entry| entry.r#type != INTERNAL_IP || !old.addresses.contains(&entry.address));
    let end = status.addresses.iter().rposition(|entry| entry.r#type == INTERNAL_IP).map_or(0, |last| last + 1);
    status.addresses.splice(end..end, report.addresses.iter().map(|address| internal_ip(address)));

    let has_condition =
        |report: &HostReport, name: &str| report.conditions.iter().any(|condition| condition.r#type == name);
    status
        .conditions
        .retain(|existing| has_condition(&report, &existing.r#type) || !has_condition(&old, &existing.r#type));
    for condition in &report.conditions {
        set_condition(&mut status.conditions, node_condition(condition, now));
    }
    node.host_report = report.encode_to_vec();
    node
}

fn remove_primary(report: &mut HostReport, primary: &[String]) {
    let primary: Vec<IpAddr> = primary.iter().filter_map(|text| text.parse().ok()).collect();
    report.addresses.retain(|text| text.parse::<IpAddr>().is_ok_and(|address| !primary.contains(&address)));
}

fn internal_ip(address: &str) -> NodeAddress {
    NodeAddress { r#type: INTERNAL_IP.to_owned(), address: address.to_owned() }
}

fn node_condition(condition: &HostCondition, now: &str) -> Condition {
    let status = match condition.state() {
        HostConditionState::Ok | HostConditionState::Warning => "True",
        HostConditionState::Failing => "False",
        HostConditionState::Unknown => "Unknown",
    };
    let message = match (condition.message.as_str(), condition.fix.as_str()) {
        (message, "") => message.to_owned(),
        ("", fix) => format!("fix: {fix}"),
        (message, fix) => format!("{message}; fix: {fix}"),
    };
    Condition {
        r#type: condition.r#type.clone(),
        status: status.to_owned(),
        reason: condition.reason.clone(),
        message,
        last_transition_time: now.to_owned(),
        ..Condition::default()
    }
}
