//! Derives the node's condition from its own failing probes and from other nodes' reports. Pure.

use super::failing::Failing;
use super::target::{Key, Scope};
use super::verdict::{Fault, Verdict};
use crate::failover_timers::path::REPORT_LIFETIME;
use crate::host::conditions::{self, SERVICE_PATH};
use fairlead_proto::model::path::normalize_report;
use fairlead_proto::v1::{HostCondition, HostConditionState, PathKind, PathReport, PathResult};
use fairlead_proto::view::NamespacedName;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// Maximum number of nodes whose reports are kept.
const MAX_OBSERVERS: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Condition {
    /// The last report of each observer, unless it was empty.
    reports: BTreeMap<String, ReceivedReport>,
    /// Whether one of this node's own probes has passed.
    pub has_passed: bool,
    /// The message of the last failing condition. It stays while it is true, because each change is a write.
    message: String,
}

#[derive(Debug)]
struct ReceivedReport {
    failures: Vec<PathResult>,
    received_at: Instant,
}

/// A failing path that counts against this node.
struct Cause {
    service: NamespacedName,
    reason: Reason,
    message: String,
}

#[derive(Clone, Copy)]
enum Reason {
    ProbesFail,
    EndpointsUnreachable,
    PeerProbesFail,
}

impl Condition {
    /// Replaces an observer's report. Failures of Services that are not `known` are left out.
    pub fn take_report(&mut self, report: &PathReport, known: impl Fn(&NamespacedName) -> bool, now: Instant) {
        let PathReport { observer, mut failures, .. } = normalize_report(report, &report.observer);
        failures.retain(|failure| known(&NamespacedName::parse(&failure.service)));
        // An empty report withdraws the last one.
        self.reports.remove(&observer);
        if !failures.is_empty() && self.reports.len() < MAX_OBSERVERS {
            self.reports.insert(observer, ReceivedReport { failures, received_at: now });
        }
    }

    /// Returns the condition, or `None` if nothing has been tested.
    pub fn evaluate(&mut self, failing: &Failing, now: Instant) -> Option<HostCondition> {
        self.reports.retain(|_, report| now < report.received_at + REPORT_LIFETIME);
        let causes = self.causes(failing);
        let Some(first) = causes.first() else {
            return self.without_failures();
        };

        // The condition describes one cause, and names the Services of all.
        let described_before = causes.iter().find(|cause| cause.message == self.message);
        let cause = described_before.unwrap_or(first);
        self.message.clone_from(&cause.message);
        let condition = conditions::failing(SERVICE_PATH, cause.reason.label(), &cause.message, &cause.fix());
        let services: BTreeSet<&NamespacedName> = causes.iter().map(|cause| &cause.service).collect();
        Some(conditions::affecting(condition, services))
    }

    fn without_failures(&self) -> Option<HostCondition> {
        // Success is claimed only after a real packet has passed.
        if !self.has_passed {
            return None;
        }
        let message = "probes of Services through this node pass";
        Some(conditions::without_fix(SERVICE_PATH, HostConditionState::Ok, "ProbesPass", message))
    }

    /// Returns this node's own findings, and then those of its observers.
    fn causes(&self, failing: &Failing) -> Vec<Cause> {
        let mut causes = Vec::new();
        for (key, fault) in failing.certain() {
            // Failures in the other scopes count against other nodes.
            if key.scope == Scope::Own {
                causes.push(Cause::own(key, fault));
            }
        }
        for (observer, report) in &self.reports {
            for failure in &report.failures {
                causes.push(Cause::reported(observer, failure));
            }
        }
        causes
    }
}

impl Cause {
    fn own(key: &Key, fault: &Fault) -> Self {
        let Key { service, address, .. } = key;
        let reason = match fault.verdict {
            Verdict::EndpointsUnreachable => Reason::EndpointsUnreachable,
            _ => Reason::ProbesFail,
        };
        let message = format!("from this node to ClusterIP {address} of Service {service}: {}", fault.message);
        Self { service: service.clone(), reason, message }
    }

    fn reported(observer: &str, failure: &PathResult) -> Self {
        let PathResult { service, address, message, .. } = failure;
        let kind = match failure.kind() {
            PathKind::LoadBalancer => "LoadBalancer address",
            _ => "NodePort",
        };
        Self {
            service: NamespacedName::parse(service),
            reason: Reason::PeerProbesFail,
            message: format!("from node {observer} to {kind} {address} of Service {service}: {message}"),
        }
    }

    /// Returns the advice to the operator.
    fn fix(&self) -> String {
        let NamespacedName { namespace, name } = &self.service;
        let suspects = match self.reason {
            Reason::EndpointsUnreachable => "the endpoints' hosts, and the routes and firewalls on the way to them",
            Reason::ProbesFail | Reason::PeerProbesFail => {
                "what drops the packets on this host or its network: `nft list ruleset`, `tc filter`, routes, rp_filter"
            }
        };
        format!("run `fairlead why {name} -n {namespace}`, and examine {suspects}")
    }
}

impl Reason {
    /// Returns the reason as the condition has it.
    fn label(self) -> &'static str {
        match self {
            Self::ProbesFail => "ProbesFail",
            Self::EndpointsUnreachable => "EndpointsUnreachable",
            Self::PeerProbesFail => "PeerProbesFail",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::path_probe::fixtures::key;
    use crate::failover::path_probe::verdict::{Fault, Finding};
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
