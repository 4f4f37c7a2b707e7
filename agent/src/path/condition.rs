//! Derives the node's condition from its own failing probes and from other nodes' reports. Pure.

use super::failing::Failing;
use super::target::Scope;
use super::verdict::Verdict;
use crate::host::conditions::{self, SERVICE_PATH};
use fairlead_proto::model::path::normalize_report;
use fairlead_proto::v1::{HostCondition, HostConditionState, PathKind, PathReport, PathResult};
use fairlead_proto::view::NamespacedName;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Maximum number of nodes whose reports are kept.
const MAX_OBSERVERS: usize = 16;
/// A report counts for this long unless it is repeated.
const REPORT_LIFETIME: Duration = Duration::from_secs(6);

#[derive(Debug, Default)]
pub(super) struct Condition {
    /// The failures that each observer has reported, and when.
    reports: BTreeMap<String, (Vec<PathResult>, Instant)>,
    /// Whether one of this node's own probes has passed.
    pub has_passed: bool,
    /// The message of the last failing condition. It stays while it is true, because each change is a write.
    message: String,
}

struct Cause {
    service: NamespacedName,
    reason: &'static str,
    message: String,
}

impl Condition {
    /// Replaces an observer's report. Failures of Services that are not `known` are left out.
    pub fn take_report(&mut self, report: &PathReport, known: impl Fn(&NamespacedName) -> bool, now: Instant) {
        let PathReport { observer, mut failures, .. } = normalize_report(report, &report.observer);
        failures.retain(|failure| known(&NamespacedName::parse(&failure.service)));
        self.reports.remove(&observer);
        if !failures.is_empty() && self.reports.len() < MAX_OBSERVERS {
            self.reports.insert(observer, (failures, now));
        }
    }

    /// Returns the condition, or `None` if nothing has been tested.
    pub fn evaluate(&mut self, failing: &Failing, now: Instant) -> Option<HostCondition> {
        self.reports.retain(|_, (_, at)| now < *at + REPORT_LIFETIME);
        let causes = self.causes(failing);
        let Some(cause) = causes.iter().find(|cause| cause.message == self.message).or(causes.first()) else {
            let message = "probes of Services through this node pass";
            return (self.has_passed)
                .then(|| conditions::without_fix(SERVICE_PATH, HostConditionState::Ok, "ProbesPass", message));
        };
        self.message.clone_from(&cause.message);
        let NamespacedName { namespace, name } = &cause.service;
        let suspects = match cause.reason {
            "EndpointsUnreachable" => "the endpoints' hosts, and the routes and firewalls on the way to them",
            _ => {
                "what drops the packets on this host or its network: `nft list ruleset`, `tc filter`, routes, rp_filter"
            }
        };
        let fix = format!("run `fairlead why {name} -n {namespace}`, and examine {suspects}");
        let services: BTreeSet<&NamespacedName> = causes.iter().map(|cause| &cause.service).collect();
        Some(conditions::affecting(conditions::failing(SERVICE_PATH, cause.reason, &cause.message, &fix), services))
    }

    fn causes(&self, failing: &Failing) -> Vec<Cause> {
        let own = failing.certain().filter(|(key, _)| key.scope == Scope::Own).map(|(key, fault)| Cause {
            service: key.service.clone(),
            reason: if fault.verdict == Verdict::EndpointsUnreachable { "EndpointsUnreachable" } else { "ProbesFail" },
            message: format!(
                "from this node to ClusterIP {} of Service {}: {}",
                key.address, key.service, fault.message
            ),
        });
        let reported = self.reports.iter().flat_map(|(observer, (failures, _))| {
            failures.iter().map(move |failure| {
                let kind = if failure.kind() == PathKind::LoadBalancer { "LoadBalancer address" } else { "NodePort" };
                let PathResult { service, address, message, .. } = failure;
                Cause {
                    service: NamespacedName::parse(service),
                    reason: "PeerProbesFail",
                    message: format!("from node {observer} to {kind} {address} of Service {service}: {message}"),
                }
            })
        });
        own.chain(reported).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::path::fixtures::key;
    use crate::path::verdict::{Fault, Finding};
    use fairlead_proto::v1::PathOutcome;

    fn report(observer: &str, services: &[&str]) -> PathReport {
        let failure = |service: &&str| key(Scope::Own, service).result("n1", PathOutcome::PathFailed, "it fails");
        PathReport { node: "n1".into(), observer: observer.into(), failures: services.iter().map(failure).collect() }
    }

    #[test]
    fn is_absent_until_tested_and_follows_own_probes() {
        let (mut condition, mut failing, now) = (Condition::default(), Failing::default(), Instant::now());
        assert_eq!(condition.evaluate(&failing, now), None);
        condition.has_passed = true;
        assert_eq!(condition.evaluate(&failing, now).unwrap().state(), HostConditionState::Ok);
        failing.record(&key(Scope::Takeover("n2".into()), "db"), &Finding::Failed(Fault::unanswered()), now);
        failing.record(&key(Scope::Own, "web"), &Finding::Failed(Fault::unanswered()), now);
        let found = condition.evaluate(&failing, now).unwrap();
        assert_eq!((found.state(), found.services), (HostConditionState::Failing, vec!["default/web".to_owned()]));
    }

    #[test]
    fn reports_keep_one_message_and_end_when_withdrawn_or_old() {
        let (mut condition, failing, now) = (Condition::default(), Failing::default(), Instant::now());
        let mut after = |report: PathReport| {
            condition.take_report(&report, |service| service.name != "unknown", now);
            condition.evaluate(&failing, now)
        };
        assert_eq!(after(report("n3", &["unknown"])), None);
        let first = after(report("n3", &["web"]));
        let expected = "from node n3 to NodePort 192.0.2.2:30080 of Service default/web: it fails";
        assert_eq!(first.as_ref().unwrap().message, expected);
        assert_eq!(after(report("n2", &["web"])), first);
        assert!(after(report("n3", &[])).unwrap().message.starts_with("from node n2"));
        assert_eq!(condition.evaluate(&failing, now + REPORT_LIFETIME), None);
    }
}
