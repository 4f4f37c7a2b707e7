//! The host conditions of live nodes that apply to one Service, and their workload problems. Pure.

use super::{MAX_LISTED, ServiceFacts};
use crate::client::diagnosis::check::conditions::{condition_finding, is_unreported};
use crate::client::diagnosis::check::topic;
use crate::client::diagnosis::findings::Finding;
use crate::client::plural::{counted, counted_as};
use fairlead_agent::internal::SERVICE_PATH;
use fairlead_proto::model::host::affects;
use fairlead_proto::v1::{HostCondition, HostConditionState, NodeProgress};

/// Returns the failing conditions, the warnings that name the Service, and one about hosts that were not fully examined.
pub fn check_host_conditions(facts: &ServiceFacts) -> Vec<Finding> {
    let service = facts.path();
    let (mut failing, mut unexamined) = (Vec::new(), Vec::new());
    let (mut warnings, mut confinements) = (Vec::new(), Vec::new());
    for node in facts.nodes.iter().filter(|node| node.live) {
        let applicable = || node.host_conditions.iter().filter(|condition| affects(condition, &service));
        let failed = applicable().filter(|condition| condition.state() == HostConditionState::Failing);
        failing.extend(failed.map(|condition| (node, condition)));
        // A warning without a list of Services is about the host, and is left to `check`.
        let warned = applicable().filter(|it| it.state() == HostConditionState::Warning && !it.services.is_empty());
        warnings.extend(warned.map(|condition| (node, condition)));
        let confined = applicable().filter(|condition| condition.reason == "ContainersConfined");
        confinements
            .extend(confined.map(|condition| Finding::note(format!("on node {}, {}", node.name, condition.message))));
        if is_unreported(node) || applicable().any(|condition| condition.state() == HostConditionState::Unknown) {
            unexamined.push(node);
        }
    }
    // Failing test connections are the effect of the other conditions, which have a fix.
    let is_effect = |condition: &HostCondition| condition.r#type == SERVICE_PATH;
    failing.sort_by_key(|(_, condition)| is_effect(condition));
    let to_finding = |(node, condition): &(&NodeProgress, &HostCondition)| {
        let finding = condition_finding(&node.name, condition);
        if is_effect(condition) {
            // Its own fix is to run `why`.
            let hint = format!("fairlead describe node {}", node.name);
            return Finding::wrong(finding.text, hint).with_topic(topic::of_condition(SERVICE_PATH));
        }
        let fix = format!("fix: {}", finding.hint);
        finding.with_details(vec![fix])
    };
    let mut findings: Vec<Finding> = failing.iter().take(MAX_LISTED).map(to_finding).collect();
    if failing.len() > MAX_LISTED {
        findings.push(Finding::wrong(
            format!(
                "{} failing",
                counted_as(failing.len() - MAX_LISTED, "more host condition is", "more host conditions are")
            ),
            "fairlead check",
        ));
    }
    findings.extend(warnings.iter().take(MAX_LISTED).map(to_finding));
    findings.extend(confinements.into_iter().take(MAX_LISTED));
    if !unexamined.is_empty() {
        let text = format!("the host network was not fully examined on {}", format_node_names(&unexamined));
        findings.push(Finding::unexamined(text, "fairlead check"));
    }
    findings
}

/// Lists the workload problems that live nodes report. Any of them may be the reason why a pod is missing.
pub(super) fn check_workloads(facts: &ServiceFacts) -> Option<Finding> {
    let reports = facts.nodes.iter().filter(|node| node.live).filter_map(|node| Some((node, node.workloads.as_ref()?)));
    let count: u64 = reports.clone().map(|(_, report)| u64::from(report.problem_count)).sum();
    let problems = reports
        .flat_map(|(node, report)| report.problems.iter().map(move |problem| format!("node {}: {problem}", node.name)));
    let text = format!("{} with workloads may explain a missing or outdated pod", counted(count, "problem"));
    let finding = Finding::warn(text, "fairlead check").with_details(problems.take(MAX_LISTED).collect());
    (count > 0).then(|| finding.with_topic(topic::WORKLOADS))
}

/// Lists the names of the first few `nodes` and counts the rest.
pub fn format_node_names(nodes: &[&NodeProgress]) -> String {
    let listed = nodes.iter().take(MAX_LISTED).map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
    if nodes.len() > MAX_LISTED { format!("{listed} and {} more", nodes.len() - MAX_LISTED) } else { listed }
}
