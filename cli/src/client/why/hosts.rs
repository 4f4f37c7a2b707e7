//! The host conditions of live nodes that apply to one Service. Pure.

use super::{MAX_LISTED, ServiceFacts};
use crate::client::check::conditions::{condition_finding, is_unreported};
use crate::client::findings::Finding;
use fairlead_proto::model::host::affects;
use fairlead_proto::v1::{HostConditionState, NodeProgress};

/// Returns the failing conditions, and a warning about hosts that were not fully examined.
pub fn check_host_conditions(facts: &ServiceFacts) -> Vec<Finding> {
    let service = format!("{}/{}", facts.namespace, facts.name);
    let (mut failing, mut unexamined) = (Vec::new(), Vec::new());
    for node in facts.nodes.iter().filter(|node| node.live) {
        let applicable = || node.host_conditions.iter().filter(|condition| affects(condition, &service));
        let failed = applicable().filter(|condition| condition.state() == HostConditionState::Failing);
        failing.extend(failed.map(|condition| (node, condition)));
        if is_unreported(node) || applicable().any(|condition| condition.state() == HostConditionState::Unknown) {
            unexamined.push(node);
        }
    }
    let with_fix = |host_finding: Finding| {
        let fix = format!("fix: {}", host_finding.hint);
        host_finding.with_details(vec![fix])
    };
    let mut findings: Vec<Finding> = failing
        .iter()
        .take(MAX_LISTED)
        .map(|(node, condition)| with_fix(condition_finding(&node.name, condition)))
        .collect();
    if failing.len() > MAX_LISTED {
        findings.push(Finding::wrong(
            format!("{} more host condition(s) are failing", failing.len() - MAX_LISTED),
            "fairlead check",
        ));
    }
    if !unexamined.is_empty() {
        let text = format!("the host network was not fully examined on {}", format_node_names(&unexamined));
        findings.push(Finding::unexamined(text, "fairlead check"));
    }
    findings
}

/// Lists the names of the first few `nodes` and counts the rest.
pub fn format_node_names(nodes: &[&NodeProgress]) -> String {
    let listed = nodes.iter().take(MAX_LISTED).map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
    if nodes.len() > MAX_LISTED { format!("{listed} and {} more", nodes.len() - MAX_LISTED) } else { listed }
}
