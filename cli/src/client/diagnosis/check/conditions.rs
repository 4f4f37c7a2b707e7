//! Turns the host conditions that a node's agent reported into findings. Pure.

use crate::client::agent_mode;
use crate::client::diagnosis::check::topic;
use crate::client::diagnosis::findings::Finding;
use crate::client::plural::counted_as;
use fairlead_proto::model::host::MAX_SERVICES;
use fairlead_proto::model::pod_network;
use fairlead_proto::v1::{HostCondition, HostConditionState, NodeProgress};

/// Maximum number of Services listed in one finding.
const MAX_LISTED_SERVICES: usize = 5;

/// Returns the findings for one node. The last report of a node without a live lease is stale and is not used.
pub fn evaluate(node: &NodeProgress) -> Vec<Finding> {
    if !node.live {
        return Vec::new();
    }
    if is_unreported(node) {
        let hint = "upgrade the node's agent; host reports are stored once every server supports machine version 9";
        let text = "the host's routes, forwarding and firewall were not examined: the node has no host report";
        return vec![Finding::unexamined(text, hint).with_topic(topic::HOST_CONDITIONS)];
    }
    let (passed, others): (Vec<_>, Vec<_>) =
        node.host_conditions.iter().partition(|condition| condition.state() == HostConditionState::Ok);
    let passed: Vec<&str> = passed.iter().map(|condition| condition.r#type.as_str()).collect();
    let passed = (!passed.is_empty()).then(|| Finding::ok(format!("host conditions: {}", passed.join(", "))));
    let blocked = others.iter().find(|condition| condition.reason == pod_network::BLOCKED_REASON);
    let to_finding = |condition: &&HostCondition| {
        let finding = condition_finding(&node.name, condition);
        match blocked {
            // The pod network's probes can only guess at a cause, while the firewall's condition knows the rule.
            Some(blocked) if condition.r#type == pod_network::CONDITION => {
                Finding { hint: blocked.fix.clone(), ..finding }
            }
            _ => finding,
        }
    };
    passed.into_iter().chain(others.iter().map(to_finding)).collect()
}

/// Fails if some live nodes are part of the pod network and others know nothing of it.
pub fn check_pod_network(nodes: &[NodeProgress]) -> Option<Finding> {
    let reporting = nodes.iter().filter(|node| node.live && !node.host_conditions.is_empty());
    let (inside, outside): (Vec<_>, Vec<_>) = reporting
        .partition(|node| node.host_conditions.iter().any(|condition| condition.r#type == pod_network::CONDITION));
    let first = outside.first().filter(|_| !inside.is_empty())?;
    let text = format!(
        "{} not part of the pod network and cannot reach its pods, such as {}",
        counted_as(outside.len(), "node is", "nodes are"),
        first.name
    );
    Some(Finding::wrong(text, "fairlead network status").with_topic(topic::of_condition(pod_network::CONDITION)))
}

/// Returns true if a live node that programs a kernel has reported no host conditions.
pub fn is_unreported(node: &NodeProgress) -> bool {
    // The mode is empty while the agent is not connected, which is a finding of its own.
    let programs_kernel = !node.mode.is_empty() && !agent_mode::is_dry_run(&node.mode);
    node.live && node.host_conditions.is_empty() && programs_kernel
}

/// Returns the finding for one condition of a node, with the agent's fix as its hint.
pub fn condition_finding(node: &str, condition: &HostCondition) -> Finding {
    let HostCondition { r#type, reason, message, fix, .. } = condition;
    let reason = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
    let cause = if message.is_empty() { String::new() } else { format!(": {message}") };
    let text = |verdict: &str| format!("{} {verdict} on node {node}{reason}{cause}", r#type);
    let hint = if fix.is_empty() { format!("fairlead describe node {node}") } else { fix.clone() };
    let finding = match condition.state() {
        HostConditionState::Ok => Finding::ok(text("passes")),
        HostConditionState::Warning => Finding::warn(text("needs attention"), hint),
        HostConditionState::Failing => Finding::wrong(text("fails"), hint),
        HostConditionState::Unknown => Finding::unexamined(text("could not be examined"), hint),
    };
    let section =
        if condition.reason == "EndpointsUnreachable" { topic::ENDPOINTS } else { topic::of_condition(r#type) };
    finding.with_details(describe_affected_services(&condition.services).into_iter().collect()).with_topic(section)
}

fn describe_affected_services(services: &[String]) -> Option<String> {
    let listed = services.iter().take(MAX_LISTED_SERVICES).map(String::as_str).collect::<Vec<_>>().join(", ");
    match services.len() {
        0 => None,
        1..=MAX_LISTED_SERVICES => Some(format!("affects {listed}")),
        MAX_SERVICES.. => Some(format!("affects {listed} and at least {} more", services.len() - MAX_LISTED_SERVICES)),
        count => Some(format!("affects {listed} and {} more", count - MAX_LISTED_SERVICES)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::diagnosis::findings::Level;

    fn node(mode: &str, states: &[(&str, HostConditionState)]) -> NodeProgress {
        let condition = |(name, state): &(&str, HostConditionState)| HostCondition {
            r#type: (*name).into(),
            state: (*state).into(),
            reason: "Reason".into(),
            message: "cause".into(),
            fix: "command".into(),
            services: (0..7).map(|index| format!("a/s{index}")).collect(),
        };
        let host_conditions = states.iter().map(condition).collect();
        NodeProgress { name: "n1".into(), live: true, mode: mode.into(), host_conditions, ..NodeProgress::default() }
    }

    #[test]
    fn maps_state_to_level_and_type_to_topic() {
        let states = [
            ("ForwardingEnabled", HostConditionState::Failing),
            ("NodeAddressAssigned", HostConditionState::Ok),
            ("ConntrackLiberal", HostConditionState::Warning),
            ("Newer", HostConditionState::Unknown),
        ];
        let findings = evaluate(&node("nftables", &states));
        let summary: Vec<_> = findings.iter().map(|entry| (entry.level, entry.incomplete, entry.topic)).collect();
        assert_eq!(
            summary,
            [
                (Level::Ok, false, ""),
                (Level::Wrong, false, "forwardingenabled"),
                (Level::Warn, false, "conntrackliberal"),
                (Level::Warn, true, topic::HOST_CONDITIONS),
            ]
        );
        assert_eq!(findings[1].text, "ForwardingEnabled fails on node n1 (Reason): cause");
        assert_eq!(findings[1].hint, "command");
        assert_eq!(findings[1].details, ["affects a/s0, a/s1, a/s2, a/s3, a/s4 and 2 more"]);
        assert_eq!(evaluate(&NodeProgress { live: false, ..node("nftables", &states) }), []);
    }

    #[test]
    fn missing_report_is_incomplete_except_in_dry_run() {
        assert!(evaluate(&node("iptables", &[]))[0].incomplete);
        assert_eq!(evaluate(&node("dry-run", &[])), []);
    }
}
