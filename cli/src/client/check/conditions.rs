//! Turns the host conditions that a node's agent reported into findings. Pure.

use crate::client::check::topic;
use crate::client::findings::Finding;
use fairlead_proto::model::host::MAX_SERVICES;
use fairlead_proto::v1::{HostCondition, HostConditionState, NodeProgress};

/// Maximum number of Services listed in one finding.
const NAMED: usize = 5;

/// Returns the findings for one node. The last report of a node without a live lease is stale and is not used.
pub fn judge(node: &NodeProgress) -> Vec<Finding> {
    if !node.live {
        return Vec::new();
    }
    if is_unreported(node) {
        let hint = "upgrade the node's agent; host reports are stored once every server supports machine version 9";
        let text = "the host's routes, forwarding and firewall were not examined: the node has no host report";
        return vec![Finding::unexamined(text, hint).see(topic::HOST_CONDITIONS)];
    }
    let (passed, others): (Vec<_>, Vec<_>) =
        node.host_conditions.iter().partition(|one| one.state() == HostConditionState::Ok);
    let passed: Vec<&str> = passed.iter().map(|one| one.r#type.as_str()).collect();
    let passed = (!passed.is_empty()).then(|| Finding::fine(format!("host conditions: {}", passed.join(", "))));
    passed.into_iter().chain(others.into_iter().map(|one| finding(&node.name, one))).collect()
}

/// Returns true if a live node that programs a kernel has reported no host conditions.
pub fn is_unreported(node: &NodeProgress) -> bool {
    // The mode is empty while the agent is not connected, which is a finding of its own.
    node.live && node.host_conditions.is_empty() && !matches!(node.mode.as_str(), "" | "dry-run")
}

/// Returns the finding for one condition of a node, with the agent's fix as its hint.
pub fn finding(node: &str, condition: &HostCondition) -> Finding {
    let HostCondition { r#type, reason, message, fix, .. } = condition;
    let reason = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
    let cause = if message.is_empty() { String::new() } else { format!(": {message}") };
    let text = |verdict: &str| format!("{} {verdict} on node {node}{reason}{cause}", r#type);
    let hint = if fix.is_empty() { format!("fairlead describe node {node}") } else { fix.clone() };
    let finding = match condition.state() {
        HostConditionState::Ok => Finding::fine(text("passes")),
        HostConditionState::Warning => Finding::warn(text("needs attention"), hint),
        HostConditionState::Failing => Finding::wrong(text("fails"), hint),
        HostConditionState::Unknown => Finding::unexamined(text("could not be examined"), hint),
    };
    // A newer agent may send a type that has no section.
    let section = topic::ALL.iter().copied().find(|anchor| anchor.eq_ignore_ascii_case(r#type));
    finding.with(affected(&condition.services).into_iter().collect()).see(section.unwrap_or(topic::HOST_CONDITIONS))
}

fn affected(services: &[String]) -> Option<String> {
    let named = services.iter().take(NAMED).map(String::as_str).collect::<Vec<_>>().join(", ");
    match services.len() {
        0 => None,
        1..=NAMED => Some(format!("affects {named}")),
        MAX_SERVICES.. => Some(format!("affects {named} and at least {} more", services.len() - NAMED)),
        count => Some(format!("affects {named} and {} more", count - NAMED)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::findings::Level;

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
        let found = judge(&node("nftables", &states));
        let summary: Vec<_> = found.iter().map(|one| (one.level, one.incomplete, one.see)).collect();
        assert_eq!(
            summary,
            [
                (Level::Fine, false, ""),
                (Level::Wrong, false, topic::FORWARDING_ENABLED),
                (Level::Warn, false, topic::CONNTRACK_LIBERAL),
                (Level::Warn, true, topic::HOST_CONDITIONS),
            ]
        );
        assert_eq!(found[1].text, "ForwardingEnabled fails on node n1 (Reason): cause");
        assert_eq!(found[1].hint, "command");
        assert_eq!(found[1].details, ["affects a/s0, a/s1, a/s2, a/s3, a/s4 and 2 more"]);
        assert_eq!(judge(&NodeProgress { live: false, ..node("nftables", &states) }), []);
    }

    #[test]
    fn missing_report_is_incomplete_except_in_dry_run() {
        assert!(judge(&node("iptables", &[]))[0].incomplete);
        assert_eq!(judge(&node("dry-run", &[])), []);
    }
}
