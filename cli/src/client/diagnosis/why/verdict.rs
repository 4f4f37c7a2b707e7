//! Sums a diagnosis up in one sentence, with the words of `status` and the UI. Pure.

use super::nodes::is_off;
use super::{ServiceFacts, check_backends, check_dataplanes, hosts};
use crate::client::diagnosis::findings::{Finding, Impact, Level};
use crate::client::diagnosis::health::{Health, first_problem};
use fairlead_agent::plan::internal::EndpointState;

/// The last word of `why`.
#[derive(Debug, PartialEq, Eq)]
pub struct Verdict {
    /// How well the Service works.
    pub health: Health,
    /// The sentence, without a period.
    pub text: String,
}

/// Judges a Service by all `findings` of its diagnosis.
pub fn judge(facts: &ServiceFacts, findings: &[Finding]) -> Verdict {
    let name = &facts.name;
    let Some(problem) = first_problem(findings) else { return judge_without_problem(facts, findings) };
    if facts.service.is_none() {
        return Verdict { health: Health::Failing, text: problem.text.clone() };
    }
    let health = if problem.level == Level::Wrong && !fails_in_part(facts, findings) {
        Health::Failing
    } else {
        Health::Degraded
    };
    let state = match health {
        Health::Failing if has_no_ready_endpoint(facts) => "is down",
        Health::Failing => "is failing",
        _ => "is degraded",
    };
    Verdict { health, text: format!("{name} {state}: {}", problem.text) }
}

fn judge_without_problem(facts: &ServiceFacts, findings: &[Finding]) -> Verdict {
    let name = &facts.name;
    let is_alias = facts.service.iter().flat_map(|service| &service.spec).any(|spec| spec.is_external_name());
    let has_passed = facts.paths.as_ref().is_some_and(|tests| tests.has_passed(&facts.path()));
    let mut verdict = if has_passed {
        Verdict { health: Health::Healthy, text: format!("{name} is healthy") }
    } else if is_alias {
        Verdict { health: Health::Unchecked, text: format!("no problem was found with the alias {name}") }
    } else {
        let text = format!("no problem was found with {name}, but its traffic was not tested");
        Verdict { health: Health::Unchecked, text }
    };
    if findings.iter().any(|finding| finding.impact == Impact::HostsOff) {
        let off: Vec<_> = facts.nodes.iter().filter(|node| is_off(facts, node)).collect();
        let verb = if off.len() == 1 { "is" } else { "are" };
        verdict.text += &format!(", although {} {verb} down", hosts::format_node_names(&off));
    }
    verdict
}

/// Returns whether the failures leave the Service working for some clients.
fn fails_in_part(facts: &ServiceFacts, findings: &[Finding]) -> bool {
    // On a node, the endpoints are not known in this form, and a failure is one for all clients that it can speak of.
    let Some((service, _)) = facts.service.as_ref().zip(facts.endpoints.as_ref()) else { return false };
    let (backends, dataplanes) = (check_backends(facts), check_dataplanes(facts, facts.revision()));
    let traffic = facts.paths.as_ref().map(|tests| Health::of_traffic(findings, tests, service, &facts.nodes));
    Health::of_backends(&backends) != Health::Failing
        && Health::of_dataplanes(&dataplanes, facts, facts.revision()) != Health::Failing
        && traffic != Some(Health::Failing)
}

fn has_no_ready_endpoint(facts: &ServiceFacts) -> bool {
    let is_available = |endpoint| EndpointState::of(endpoint).is_available();
    facts.endpoints.as_ref().is_some_and(|record| !record.endpoints.iter().any(is_available))
}
