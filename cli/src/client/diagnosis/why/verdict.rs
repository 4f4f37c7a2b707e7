//! Sums a diagnosis up in one sentence, with the words of `status` and the UI. Pure.

use super::nodes::is_off;
use super::{ServiceFacts, check_backends, check_dataplanes, check_traffic, hosts};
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
    // The fault may lie outside the Service, as with a wrong port, a denied client, or a node that reaches no server.
    let health = rate_service(facts, problem);
    let state = match health {
        Health::Failing if has_no_ready_endpoint(facts) => "is down:",
        Health::Failing => "is failing:",
        Health::Degraded => "is degraded:",
        Health::Unchecked | Health::Healthy => "works, but",
    };
    Verdict { health: health.min(Health::Degraded), text: format!("{name} {state} {}", problem.text) }
}

fn judge_without_problem(facts: &ServiceFacts, findings: &[Finding]) -> Verdict {
    let name = &facts.name;
    let is_alias = facts.service.iter().flat_map(|service| &service.spec).any(|spec| spec.is_external_name());
    let mut verdict = if has_passed(facts) {
        // A node does not know of the copies that have failed elsewhere.
        let state = if is_node_view(facts) { "works from this host" } else { "is healthy" };
        Verdict { health: Health::Healthy, text: format!("{name} {state}") }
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

/// Rates the Service itself, as the UI does, given that its diagnosis has a `problem`.
fn rate_service(facts: &ServiceFacts, problem: &Finding) -> Health {
    let untested = if problem.level == Level::Wrong { Health::Failing } else { Health::Degraded };
    let (Some(service), false) = (&facts.service, is_node_view(facts)) else {
        return if has_passed(facts) { Health::Healthy } else { untested };
    };
    let backends = Health::of_backends(&check_backends(facts));
    let dataplanes = Health::of_dataplanes(&check_dataplanes(facts, facts.revision()), facts, facts.revision());
    let traffic = facts.paths.as_ref().map(|it| Health::of_traffic(&check_traffic(facts), it, service, &facts.nodes));
    match backends.min(dataplanes).min(traffic.unwrap_or(Health::Unchecked)) {
        Health::Unchecked if !has_passed(facts) => untested,
        health => health,
    }
}

fn has_passed(facts: &ServiceFacts) -> bool {
    facts.paths.as_ref().is_some_and(|tests| tests.has_passed(&facts.path()))
}

/// Returns whether the facts are only those that one node has.
fn is_node_view(facts: &ServiceFacts) -> bool {
    facts.endpoints.is_none() && facts.nodes.is_empty() && facts.hidden_nodes.is_none()
}

fn has_no_ready_endpoint(facts: &ServiceFacts) -> bool {
    let is_available = |endpoint| EndpointState::of(endpoint).is_available();
    facts.endpoints.as_ref().is_some_and(|record| !record.endpoints.iter().any(is_available))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::model::tests::cluster;

    #[test]
    fn a_fault_outside_the_service_is_not_blamed_on_it() {
        let facts = cluster().service_facts("shop", "web").unwrap();
        let on_node = ServiceFacts { endpoints: None, nodes: Vec::new(), ..facts.clone() };
        let wrong_port = [Finding::wrong("it has no port 8080", "")];
        assert_eq!(judge(&facts, &[]).text, "web is healthy");
        assert_eq!(judge(&on_node, &[]).text, "web works from this host");
        for facts in [&facts, &on_node] {
            assert_eq!(judge(facts, &wrong_port).text, "web works, but it has no port 8080");
        }
        assert_eq!(judge(&ServiceFacts { paths: None, ..on_node }, &wrong_port).health, Health::Failing);
    }
}
