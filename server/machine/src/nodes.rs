//! Commands for node leases and pod reports: NodeUp and ReportPods. `outages` ends leases.
//!
//! A lease's epoch is the position of the entry that opened or reopened it. Epochs are therefore never reused, even if
//! the node was deleted in between.
//!
//! A report from a node without a live lease is rejected. It may have been sent before the lease expired, and applying
//! it would restore endpoints that nothing would remove again.

use crate::conflicts::set_condition;
use crate::delete::{Removable, removable};
use crate::derive;
use crate::outcome::CommandResult;
use crate::ranges::{Stack, family_of};
use crate::transaction::Transaction;
use crate::version::{APPLICATIONS_VERSION, HOST_NETWORKS_VERSION, LIMITS_VERSION};
use crate::{State, hosts, node_addresses, outcome, readdress};
use fairlead_proto::convert::{label_value_problem, qualified_name_problems};
use fairlead_proto::internal::v1::{LeaseEpoch, NodeUp, Rejection, ReportPods, ReportedPod};
use fairlead_proto::manifest::set_kubelet_port;
use fairlead_proto::model::READY;
use fairlead_proto::model::{Invalid, Key};
use fairlead_proto::v1::{Condition, Kind, Node, ObjectMeta, Pod, PodIp, WriteEffect};
use ipnet::IpNet;
use std::net::IpAddr;

/// The default lease duration, which equals Kubernetes' `node-monitor-grace-period`.
const DEFAULT_GRACE_SECONDS: u32 = 50;
/// Maximum number of bytes of a probe's output that are stored.
const MAX_MESSAGE_BYTES: usize = 4096;
const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

/// Creates or updates a Node and opens its lease, when its agent connects or resumes heartbeats.
pub(super) fn node_up(txn: &mut Transaction<'_>, command: &NodeUp) -> Result<CommandResult, Rejection> {
    validate_node_up(command)?;
    let key = Key::new(Kind::Node, "", &command.node);
    check_claims(txn.state, &key, command)?;
    let current = txn.state.get(&key);
    let now = txn.now();
    let mut node = match current.as_ref().and_then(|object| object.as_node()) {
        Some(node) => node.clone(),
        None => new_node(command, &now),
    };
    let old_addresses = hosts::primary_addresses(&node);
    update_node(&mut node, command, &now);
    if txn.state.machine_version() >= LIMITS_VERSION {
        remove_invalid_labels(&mut node);
    }
    if txn.state.machine_version() >= APPLICATIONS_VERSION {
        set_kubelet_port(&mut node, command.metrics_port);
    }
    let lease_changed = open_lease(txn, command);
    let written = txn.write(node.into());
    if txn.state.machine_version() >= HOST_NETWORKS_VERSION {
        readdress::follow_node(txn, &command.node, &old_addresses, &command.addresses);
    }
    let effect = match (&current, &written) {
        (None, _) => WriteEffect::Created,
        (Some(_), Some(_)) => WriteEffect::Configured,
        (Some(_), None) if lease_changed => WriteEffect::Configured,
        (Some(_), None) => WriteEffect::Unchanged,
    };
    let object = written.or(current);
    Ok(object.map_or_else(|| CommandResult::effect(effect), |object| CommandResult::object(effect, object)))
}

/// Applies an agent's pod reports. Ignores reports for pods on other nodes and for pods whose UID has changed.
pub(super) fn report_pods(txn: &mut Transaction<'_>, report: &ReportPods) -> Result<CommandResult, Rejection> {
    let node = Key::new(Kind::Node, "", &report.node);
    if !txn.state.is_live(&report.node) {
        return Err(outcome::conflict(&node, "it has no live lease; its agent must reconnect before it reports pods"));
    }
    let host_ips = txn.state.node(&report.node).map(hosts::primary_addresses).unwrap_or_default();
    let mut changed = false;
    for reported in &report.pods {
        let key = Key::new(Kind::Pod, &reported.namespace, &reported.name);
        let current = txn.state.get(&key);
        let pod = current.as_ref().and_then(|object| object.as_pod());
        let Some(pod) = pod.filter(|pod| matches_report(pod, report, reported)) else {
            continue;
        };
        changed |= report_pod(txn, pod, reported, &host_ips);
    }
    Ok(CommandResult::configured(changed))
}

fn matches_report(pod: &Pod, report: &ReportPods, reported: &ReportedPod) -> bool {
    derive::node_of(pod) == Some(&report.node)
        && pod.metadata.as_ref().is_some_and(|metadata| metadata.uid == reported.uid)
}

fn report_pod(txn: &mut Transaction<'_>, pod: &Pod, reported: &ReportedPod, host_ips: &[String]) -> bool {
    let mut pod = pod.clone();
    let second_ip = other_family_host_ip(txn.state, &pod, reported, host_ips);
    let now = txn.now();
    if reported.terminated && pod.metadata.as_ref().is_some_and(|metadata| !metadata.deletion_timestamp.is_empty()) {
        return finish_termination(txn, pod, &now);
    }
    if derive::is_finished(&pod) {
        return false;
    }
    let status = pod.status.get_or_insert_default();
    status.phase = "Running".to_owned();
    status.host_ip = host_ips.first().cloned().unwrap_or_default();
    if status.start_time.is_empty() {
        status.start_time.clone_from(&now);
    }
    if reported.pod_ip.parse::<IpAddr>().is_ok() && status.pod_ip != reported.pod_ip {
        status.pod_ip.clone_from(&reported.pod_ip);
        status.pod_ips = vec![PodIp { ip: reported.pod_ip.clone() }];
    }
    if let Some(ip) = second_ip {
        status.pod_ips = vec![PodIp { ip: reported.pod_ip.clone() }, PodIp { ip }];
    }
    let ready = if reported.ready && !reported.terminated { "True" } else { "False" };
    let message = truncate_message(&reported.message);
    for name in ["ContainersReady", READY] {
        set_condition(&mut status.conditions, condition(name, ready, &reported.reason, message, &now));
    }
    txn.write(pod.into()).is_some()
}

/// Returns the host's address in the other family if the pod is also reachable there. This applies in a dual-stack
/// cluster to a pod that uses the host network or publishes its ports in both families.
fn other_family_host_ip(state: &State, pod: &Pod, reported: &ReportedPod, host_ips: &[String]) -> Option<String> {
    let listens_on_both = reported.dual_stack_host_ports || pod.spec.as_ref().is_some_and(|spec| spec.host_network);
    if state.stack() != Stack::Dual || !listens_on_both || !host_ips.contains(&reported.pod_ip) {
        return None;
    }
    let family = family_of(reported.pod_ip.parse().ok()?);
    host_ips.iter().find(|ip| ip.parse().is_ok_and(|ip| family_of(ip) != family)).cloned()
}

/// Records that the agent stopped a terminating pod. The pod is removed unless it has finalizers.
fn finish_termination(txn: &mut Transaction<'_>, mut pod: Pod, now: &str) -> bool {
    if let Some(metadata) = &mut pod.metadata {
        metadata.deletion_grace_period_seconds = Some(0);
    }
    let status = pod.status.get_or_insert_default();
    set_condition(&mut status.conditions, condition(READY, "False", "PodTerminated", "", now));
    let object = pod.into();
    if removable(txn.state, &object) == Removable::Now {
        txn.remove(&object.key()).is_some()
    } else {
        txn.write(object).is_some()
    }
}

fn validate_node_up(command: &NodeUp) -> Result<(), Rejection> {
    let mut problems = Vec::new();
    if command.node.is_empty() {
        problems.push(Invalid::required("node", ""));
    }
    for (index, address) in
        command.addresses.iter().enumerate().filter(|(_, address)| address.parse::<IpAddr>().is_err())
    {
        problems.push(Invalid::invalid(format!("addresses[{index}]"), address, "must be a valid IP address"));
    }
    for (field, cidr) in [("pod_cidr", &command.pod_cidr), ("other_pod_cidr", &command.other_pod_cidr)] {
        if !cidr.is_empty() && cidr.parse::<IpNet>().is_err() {
            problems.push(Invalid::invalid(field, cidr, "must be a valid CIDR, like 10.244.1.0/24"));
        }
    }
    if problems.is_empty() { Ok(()) } else { Err(outcome::invalid_command(&problems)) }
}

/// Rejects an address or a pod CIDR that has an address of another node.
fn check_claims(state: &State, key: &Key, command: &NodeUp) -> Result<(), Rejection> {
    for address in command.addresses.iter().filter_map(|text| text.parse().ok()) {
        if let Some(other) = node_addresses::other_owner(state, &key.name, address) {
            let remedy = "set --node-ip, or stop that node's agent and wait until the node is not ready";
            return Err(outcome::conflict(key, &format!("address {address} belongs to node {other:?}; {remedy}")));
        }
    }
    for cidr in [&command.pod_cidr, &command.other_pod_cidr].into_iter().filter_map(|text| text.parse().ok()) {
        if let Some((other, address)) = node_addresses::other_in_range(state, &key.name, cidr) {
            let message = format!("pod CIDR {cidr} has the address {address} of node {other:?}; correct --pod-cidr");
            return Err(outcome::conflict(key, &message));
        }
    }
    Ok(())
}

/// Removes the labels that would make every edit of the Node invalid, such as a host name above 63 bytes.
fn remove_invalid_labels(node: &mut Node) {
    let labels = &mut node.metadata.get_or_insert_default().labels;
    labels.retain(|label, value| qualified_name_problems(label).is_empty() && label_value_problem(value).is_none());
}

fn new_node(command: &NodeUp, now: &str) -> Node {
    let metadata = ObjectMeta {
        name: command.node.clone(),
        uid: command.uid.clone(),
        generation: 1,
        creation_timestamp: now.to_owned(),
        ..ObjectMeta::default()
    };
    Node { metadata: Some(metadata), ..Node::default() }
}

fn update_node(node: &mut Node, command: &NodeUp, now: &str) {
    let metadata = node.metadata.get_or_insert_default();
    metadata.labels.insert(HOSTNAME_LABEL.to_owned(), command.node.clone());
    metadata.labels.extend(command.labels.iter().map(|(label, value)| (label.clone(), value.clone())));
    if !command.pod_cidr.is_empty() {
        let spec = node.spec.get_or_insert_default();
        let other = Some(&command.other_pod_cidr).filter(|other| !other.is_empty());
        let cidrs: Vec<String> = std::iter::once(&command.pod_cidr).chain(other).cloned().collect();
        if spec.pod_cidr != command.pod_cidr || other.is_some() && spec.pod_cidrs != cidrs {
            metadata.generation = metadata.generation.saturating_add(1);
            spec.pod_cidr.clone_from(&command.pod_cidr);
            spec.pod_cidrs = cidrs;
        }
    }
    hosts::set_primary_addresses(node, &command.node, &command.addresses);
    let status = node.status.get_or_insert_default();
    set_condition(
        &mut status.conditions,
        condition(READY, "True", "AgentReady", "the node's agent renews its lease", now),
    );
}

/// Opens or updates a node's lease, and returns true if it changed. A live lease keeps its epoch.
fn open_lease(txn: &mut Transaction<'_>, command: &NodeUp) -> bool {
    let grace_seconds = if command.grace_seconds == 0 { DEFAULT_GRACE_SECONDS } else { command.grace_seconds };
    let old = txn.state.lease(&command.node).cloned();
    let epoch = old.as_ref().filter(|lease| !lease.expired).map_or(txn.state.applied_entries(), |lease| lease.epoch);
    let stream = if txn.state.machine_version() >= HOST_NETWORKS_VERSION { command.uid.clone() } else { String::new() };
    let lease = LeaseEpoch { node: command.node.clone(), epoch, grace_seconds, stream, ..LeaseEpoch::default() };
    let changed = old.as_ref() != Some(&lease);
    if changed {
        txn.put_lease(lease);
    }
    changed
}

pub(super) fn condition(name: &str, status: &str, reason: &str, message: &str, now: &str) -> Condition {
    Condition {
        r#type: name.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        last_transition_time: now.to_owned(),
        ..Condition::default()
    }
}

fn truncate_message(message: &str) -> &str {
    let end = (0..=MAX_MESSAGE_BYTES.min(message.len())).rev().find(|end| message.is_char_boundary(*end)).unwrap_or(0);
    &message[..end]
}
