//! How the live nodes resolve one Service's name. Nodes with the same result share a finding. Pure.

use super::ServiceFacts;
use super::hosts::format_node_names;
use crate::client::diagnosis::check::resolution::{self, Expected, format_addresses};
use crate::client::diagnosis::findings::{Finding, Level};
use crate::client::plural::counted_as;
use fairlead_proto::v1::{Endpoint, Endpoints, NodeProgress, ServiceSpec};

/// Maximum number of distinct results shown. The most severe come first.
const MAX_RESULTS: usize = 10;

/// Returns what the name should resolve to, followed by what the nodes observed.
pub fn check_dns(facts: &ServiceFacts, spec: &ServiceSpec) -> Vec<Finding> {
    let expected = expectation(facts, spec);
    let mut groups: Vec<(Finding, Vec<&NodeProgress>)> = Vec::new();
    for node in facts.nodes.iter().filter(|node| node.live) {
        let results = match facts.responses.get(&node.name) {
            Some(response) => resolution::evaluate(&expected, response),
            None => {
                vec![Finding::unexamined(
                    "name resolution was not examined: the agent did not respond",
                    "fairlead check",
                )]
            }
        };
        for result in results {
            match groups.iter_mut().find(|(finding, _)| *finding == result) {
                Some((_, nodes)) => nodes.push(node),
                None => groups.push((result, vec![node])),
            }
        }
    }
    groups.sort_by_key(|(finding, _)| (finding.level != Level::Wrong, finding.level != Level::Warn));
    let omitted = groups.len().saturating_sub(MAX_RESULTS);
    let is_met = !groups.is_empty() && groups.iter().all(|(finding, _)| finding.level == Level::Ok);
    let mut findings = vec![describe_expectation(facts, &expected, is_met)];
    findings.extend(groups.into_iter().take(MAX_RESULTS).map(|(finding, nodes)| attribute(finding, &nodes)));
    findings.extend((omitted > 0).then(|| {
        Finding::note(format!("DNS: {} not shown", counted_as(omitted, "more result is", "more results are")))
    }));
    findings
}

fn expectation(facts: &ServiceFacts, spec: &ServiceSpec) -> Expected {
    if spec.is_external_name() {
        let describe_command = format!("fairlead describe service {} -n {}", facts.name, facts.namespace);
        Expected::Alias { target: spec.external_name.clone(), describe_command }
    } else if spec.is_headless() {
        let later = facts.later_endpoints.as_ref().or(facts.endpoints.as_ref());
        Expected::ready_endpoints(endpoint_list(facts.endpoints.as_ref()), endpoint_list(later))
    } else {
        Expected::cluster_ips(spec)
    }
}

fn endpoint_list(record: Option<&Endpoints>) -> &[Endpoint] {
    record.map_or(&[], |record| record.endpoints.as_slice())
}

/// Says what the name should resolve to, or that it does if the expectation `is_met` on every node.
fn describe_expectation(facts: &ServiceFacts, expected: &Expected, is_met: bool) -> Finding {
    let domain = if facts.domain.is_empty() { "cluster.local" } else { &facts.domain };
    let name = format!("{}.{}.svc.{domain}", facts.name, facts.namespace);
    match expected {
        Expected::Alias { target, .. } => Finding::note(format!("DNS: {name} is a CNAME for {target}")),
        Expected::Addresses { allowed, .. } if allowed.is_empty() => {
            Finding::note(format!("DNS: {name} has no addresses until an endpoint is ready"))
        }
        Expected::Addresses { allowed, .. } if is_met => {
            Finding::ok(format!("DNS: {name} resolves to {}", format_addresses(allowed.iter())))
        }
        Expected::Addresses { allowed, .. } => {
            Finding::note(format!("DNS: {name} should resolve to {}", format_addresses(allowed.iter())))
        }
    }
}

/// Names the nodes in a finding, and adds its hint to the details because `why` does not print hints.
fn attribute(mut finding: Finding, nodes: &[&NodeProgress]) -> Finding {
    finding.text = format!("DNS on {}: {}", format_node_names(nodes), finding.text);
    if !finding.hint.is_empty() {
        finding.details.push(format!("hint: {}", finding.hint));
    }
    finding
}
