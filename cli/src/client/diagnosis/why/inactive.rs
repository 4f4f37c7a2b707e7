//! The units and containers that a Service would select if they ran.

use super::ServiceFacts;
use crate::client::diagnosis::findings::Finding;
use crate::client::diagnosis::workloads::{
    blame_failures, describe, evaluate_with_details, selected_by, start_command,
};
use fairlead_agent::plan::internal::EndpointState;
use fairlead_proto::v1::{InactiveState, Service};

/// Returns what is wrong if they are the reason why the Service has no endpoint that works.
pub(super) fn explain_outage(facts: &ServiceFacts, service: &Service, has_pods: bool) -> Option<Finding> {
    let endpoints = facts.endpoints.as_ref().map_or(&[][..], |record| &record.endpoints);
    if endpoints.iter().any(|endpoint| EndpointState::of(endpoint).is_available()) {
        return None;
    }
    let copies = selected_by(service, facts.inactive.iter().map(AsRef::as_ref));
    if let Some(finding) = blame_failures(service, &copies) {
        return Some(finding);
    }
    if has_pods || copies.is_empty() {
        return None;
    }
    // The stopped copies have findings of their own.
    let jobs = copies.iter().filter(|copy| copy.state() == InactiveState::Completed);
    let details = jobs.take(super::MAX_LISTED).map(|job| describe(job)).collect();
    let startable = copies.iter().find_map(|copy| Some((&copy.node, start_command(copy)?)));
    let hint = match startable {
        Some((node, command)) => format!("on {node}: {command}"),
        None => format!("fairlead get workloads -n {}", facts.namespace),
    };
    Some(
        Finding::wrong("none of the Service's workloads is running, so it has no endpoint", hint).with_details(details),
    )
}

/// Returns a finding for each of them.
pub(super) fn check_copies(facts: &ServiceFacts, service: &Service) -> Vec<Finding> {
    evaluate_with_details(selected_by(service, facts.inactive.iter().map(AsRef::as_ref)))
}

#[cfg(test)]
mod tests {
    use super::super::{check_backends, diagnose_service};
    use super::*;
    use crate::client::diagnosis::findings::Level;
    use crate::client::diagnosis::workloads::tests::{service, unit};

    fn facts(state: InactiveState) -> ServiceFacts {
        ServiceFacts {
            namespace: "default".into(),
            name: "web".into(),
            service: Some(service("default")),
            inactive: vec![unit(state).into()],
            ..ServiceFacts::default()
        }
    }

    #[test]
    fn selector_is_not_blamed_for_a_unit_that_does_not_run() {
        for (state, expected) in [
            (InactiveState::Failed, vec![Level::Wrong, Level::Warn]),
            (InactiveState::Stopped, vec![Level::Wrong, Level::Note]),
            (InactiveState::Completed, vec![Level::Wrong]),
        ] {
            let findings = check_backends(&facts(state));
            assert_eq!(findings.iter().map(|finding| finding.level).collect::<Vec<_>>(), expected);
            assert!(findings.iter().all(|finding| !finding.text.contains("selector")), "{findings:?}");
        }
        let next = diagnose_service(&facts(InactiveState::Failed)).next_command;
        assert_eq!(next, "on host2: journalctl -u web.service -n 50");
        let next = diagnose_service(&facts(InactiveState::Stopped)).next_command;
        assert_eq!(next, "on host2: systemctl start web.service");
    }
}
