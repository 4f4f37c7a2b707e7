//! The host conditions of live nodes that apply to one Service. Pure.

use super::{Facts, NAMED};
use crate::client::check::conditions::{finding, is_unreported};
use crate::client::findings::Finding;
use fairlead_proto::model::host::affects;
use fairlead_proto::v1::{HostConditionState, NodeProgress};

/// Returns the failing conditions, and a warning about hosts that were not fully examined.
pub fn findings(facts: &Facts) -> Vec<Finding> {
    let service = format!("{}/{}", facts.namespace, facts.name);
    let (mut failing, mut unexamined) = (Vec::new(), Vec::new());
    for node in facts.nodes.iter().filter(|node| node.live) {
        let applicable = || node.host_conditions.iter().filter(|one| affects(one, &service));
        let failed = applicable().filter(|one| one.state() == HostConditionState::Failing);
        failing.extend(failed.map(|one| (node, one)));
        if is_unreported(node) || applicable().any(|one| one.state() == HostConditionState::Unknown) {
            unexamined.push(node);
        }
    }
    let with_fix = |found: Finding| {
        let fix = format!("fix: {}", found.hint);
        found.with(vec![fix])
    };
    let mut findings: Vec<Finding> =
        failing.iter().take(NAMED).map(|(node, one)| with_fix(finding(&node.name, one))).collect();
    if failing.len() > NAMED {
        findings.push(Finding::wrong(
            format!("{} more host condition(s) are failing", failing.len() - NAMED),
            "fairlead check",
        ));
    }
    if !unexamined.is_empty() {
        let text = format!("the host network was not fully examined on {}", names(&unexamined));
        findings.push(Finding::unexamined(text, "fairlead check"));
    }
    findings
}

fn names(nodes: &[&NodeProgress]) -> String {
    let named = nodes.iter().take(NAMED).map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
    if nodes.len() > NAMED { format!("{named} and {} more", nodes.len() - NAMED) } else { named }
}
