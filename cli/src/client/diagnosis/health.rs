//! Reduces the findings of `why` and `check` to one word per Service or node.

use crate::client::diagnosis::findings::{Finding, Impact, Level, any_wrong};
use crate::client::diagnosis::paths::{PathTests, service_path};
use crate::client::diagnosis::why::ServiceFacts;
use crate::client::diagnosis::why::nodes::has_working_node;
use fairlead_proto::v1::{NodeProgress, Service};

/// The state of a Service or node, ordered from worst to best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// A check of the object itself failed, or no node serves the Service.
    #[default]
    Failing,
    /// Some endpoints or some nodes do not serve the Service.
    Degraded,
    /// No check failed, but no test connection has passed, or an ExternalName has not been looked up.
    Unchecked,
    /// No check failed, and test connections passed.
    Healthy,
}

impl Health {
    /// All states, worst first.
    pub const ALL: [Self; 4] = [Self::Failing, Self::Degraded, Self::Unchecked, Self::Healthy];

    /// Returns the word that pages show.
    pub fn label(self) -> &'static str {
        match self {
            Self::Failing => "Failing",
            Self::Degraded => "Degraded",
            Self::Unchecked => "Not checked",
            Self::Healthy => "Healthy",
        }
    }

    /// Returns the level of a finding that looks the same.
    pub fn level(self) -> Level {
        match self {
            Self::Failing => Level::Wrong,
            Self::Degraded => Level::Warn,
            Self::Unchecked => Level::Note,
            Self::Healthy => Level::Ok,
        }
    }

    /// Rates a node by its findings. As in `check`, warnings leave it healthy: most are about optional set-up.
    pub fn of_node(findings: &[Finding]) -> Self {
        if any_wrong(findings.iter()) { Self::Failing } else { Self::Healthy }
    }

    /// Rates a Service by the findings on its pods, endpoints and addresses.
    pub fn of_backends(findings: &[Finding]) -> Self {
        match first_problem(findings) {
            Some(finding) if finding.level == Level::Wrong => Self::Failing,
            Some(_) => Self::Degraded,
            None => Self::Healthy,
        }
    }

    /// Rates a Service by the findings on the nodes. One broken node among working ones only degrades it.
    pub fn of_dataplanes(findings: &[Finding], facts: &ServiceFacts, revision: u64) -> Self {
        match Self::of_backends(findings) {
            Self::Failing if has_working_node(facts, revision) => Self::Degraded,
            health => health,
        }
    }

    /// Rates a Service by the test connections to it, given the `findings` on them.
    pub fn of_traffic(findings: &[Finding], tests: &PathTests, service: &Service, nodes: &[NodeProgress]) -> Self {
        let path = service_path(service);
        if tests.is_unreachable(&path) || tests.has_unanswered_address(service, nodes) {
            Self::Failing
        } else if any_wrong(findings.iter()) {
            Self::Degraded
        } else if tests.has_passed(&path) && tests.is_complete(nodes) && !tests.is_unconfirmed(&path) {
            Self::Healthy
        } else {
            Self::Unchecked
        }
    }
}

/// Returns true if a finding of `why` means that the Service does not work fully. A check that could not be completed
/// has found nothing.
fn is_problem(finding: &Finding) -> bool {
    match finding.level {
        Level::Wrong => finding.impact != Impact::HostsOff,
        Level::Warn => !finding.incomplete,
        Level::Note => finding.is_partial,
        Level::Ok => false,
    }
}

/// Returns the first failure, or else the first lesser problem.
pub fn first_problem(findings: &[Finding]) -> Option<&Finding> {
    findings.iter().filter(|finding| is_problem(finding)).min_by_key(|finding| finding.level != Level::Wrong)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_partial_note_degrades_a_service() {
        let note = Finding::note("traffic stays on its node").with_details(vec!["node a".to_owned()]);
        assert_eq!(Health::of_backends(&[note]), Health::Healthy);
        assert_eq!(Health::of_backends(&[Finding::partial("1 of 2 selected pods are ready")]), Health::Degraded);
    }
}
