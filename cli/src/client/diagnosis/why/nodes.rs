//! Checks that the nodes have programmed a Service, and explains why a node has not. Pure.

use super::ServiceFacts;
use super::hosts::format_node_names;
use crate::client::diagnosis::findings::{Finding, Impact};
use crate::client::plural::counted;
use fairlead_proto::model::host::affects;
use fairlead_proto::v1::{HostConditionState, Node, NodeProgress};
use fairlead_server::machine::derive::{AGENT_NOT_RESPONDING, HOST_UNREACHABLE, NODE_SHUTDOWN};

const CHECK_COMMAND: &str = "fairlead check";

/// Checks that every node is live and has programmed `revision` without errors or drift.
pub(super) fn check_nodes(facts: &ServiceFacts, revision: u64) -> Finding {
    let count = count_nodes(facts);
    if count == 0 {
        return Finding::wrong("no node has an agent, so the Service is not programmed anywhere", CHECK_COMMAND);
    }
    let troubled = facts.nodes.iter().filter_map(|node| Some((node, describe_problem(facts, node, revision)?)));
    let (troubled, problems): (Vec<&NodeProgress>, Vec<String>) = troubled.unzip();
    if !problems.is_empty() {
        let text = format!("{} of {count} nodes may not be serving the Service correctly", problems.len());
        let are_only_off = troubled.len() < count && troubled.iter().all(|node| is_off(facts, node));
        let impact = if are_only_off { Impact::HostsOff } else { Impact::ByLevel };
        return Finding { impact, ..Finding::wrong(text, CHECK_COMMAND).with_details(problems) };
    }
    let pending = count - count_programmed(facts, revision);
    if pending > 0 {
        return Finding::note(format!("{pending} of {count} nodes are still programming revision {revision}"));
    }
    let text = format!("all nodes ({count}) have programmed revision {revision}");
    let unexamined: Vec<_> = facts.nodes.iter().filter(|node| !facts.drift.contains_key(&node.name)).collect();
    if facts.hidden_nodes.is_some() {
        Finding::ok(text)
    } else if unexamined.is_empty() {
        Finding::ok(format!("{text}, and none reports drift"))
    } else {
        Finding::ok(text).with_details(vec![format!("drift was not examined on {}", format_node_names(&unexamined))])
    }
}

/// Returns whether a node's host is known to be unreachable or shut down.
pub fn is_off(facts: &ServiceFacts, node: &NodeProgress) -> bool {
    !node.live && matches!(facts.outages.get(&node.name).map(String::as_str), Some(HOST_UNREACHABLE | NODE_SHUTDOWN))
}

/// Returns the number of nodes.
pub fn count_nodes(facts: &ServiceFacts) -> usize {
    facts.nodes.len() + facts.hidden_nodes.map_or(0, |hidden| hidden.count)
}

/// Returns the number of nodes that are known to have programmed `revision`.
pub fn count_programmed(facts: &ServiceFacts, revision: u64) -> usize {
    let hidden = facts.hidden_nodes.filter(|hidden| hidden.acknowledged >= revision);
    facts.nodes.iter().filter(|node| node.acknowledged >= revision).count() + hidden.map_or(0, |hidden| hidden.count)
}

/// Returns true if some node has neither a problem nor a failing host condition that affects the Service.
pub fn has_working_node(facts: &ServiceFacts, revision: u64) -> bool {
    let service = facts.path();
    let works = |node: &NodeProgress| {
        let mut conditions = node.host_conditions.iter();
        describe_problem(facts, node, revision).is_none()
            && !conditions.any(|it| it.state() == HostConditionState::Failing && affects(it, &service))
    };
    count_nodes(facts) > facts.nodes.len() || facts.nodes.iter().any(works)
}

/// Returns why a node may not be serving a Service that last changed at `revision`, or `None` if nothing is wrong.
pub fn describe_problem(facts: &ServiceFacts, node: &NodeProgress, revision: u64) -> Option<String> {
    let NodeProgress { name, acknowledged, error, .. } = node;
    let drift = facts.drift.get(name).copied().unwrap_or_default();
    if !node.live {
        Some(describe_outage(facts, node))
    } else if !error.is_empty() {
        Some(format!("node {name}: {error}"))
    } else if *acknowledged < revision.min(facts.due_revision.unwrap_or(revision)) {
        Some(format!("node {name} is at revision {acknowledged}, but the Service last changed at revision {revision}"))
    } else if drift > 0 {
        Some(format!("node {name}: another program changed the kernel rules ({})", counted(drift, "difference")))
    } else {
        None
    }
}

/// Returns an entry of [`ServiceFacts::outages`] if the Node is not ready.
pub fn outage(node: &Node) -> Option<(String, String)> {
    let conditions = &node.status.as_ref()?.conditions;
    let ready = conditions.iter().find(|condition| condition.is_readiness() && !condition.is_true())?;
    Some((node.metadata.as_ref()?.name.clone(), ready.reason.clone()))
}

/// Describes the outage of a node that is not live.
fn describe_outage(facts: &ServiceFacts, node: &NodeProgress) -> String {
    let NodeProgress { name, acknowledged, .. } = node;
    match facts.outages.get(name).map(String::as_str) {
        Some(AGENT_NOT_RESPONDING) => format!(
            "node {name}: its agent is not responding but its host is, so its endpoints stay in service; it may still \
             be using the rules of revision {acknowledged}"
        ),
        Some(HOST_UNREACHABLE) => format!("node {name}: its host is unreachable, so its endpoints were removed"),
        Some(NODE_SHUTDOWN) => format!("node {name}: its host has shut down, so its endpoints were drained"),
        _ => format!(
            "node {name} has stopped sending heartbeats and may still be using the rules of revision {acknowledged}"
        ),
    }
}
