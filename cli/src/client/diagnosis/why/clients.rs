//! Reports how the real clients of a Service have fared in the last minute. Pure.
//!
//! Failures are a warning, not an error, because they stay in the figures for a minute after their cause has gone.

use super::{MAX_LISTED, ServiceFacts};
use crate::client::diagnosis::findings::Finding;
use crate::client::plural::{counted, counted_as};
use crate::client::traffic::{caller_name, describe_retries, describe_uncounted, failure_share, share, total};
use fairlead_agent::plan::internal::EndpointState;
use fairlead_proto::model::annotations::SCHEDULER;
use fairlead_proto::v1::{Endpoint, Service, TrafficFigures, TrafficReport};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// A smaller share of failures is no warning. A busy Service loses a few connections whenever an endpoint stops.
const MIN_FAILURE_SHARE: f64 = 0.01;
/// With this share of denied attempts, the denied clients are hardly just strangers.
const MIN_LOCKOUT_SHARE: f64 = 0.9;
/// An endpoint that should have had this many connections has not missed them all by chance.
const MIN_EXPECTED_CONNECTIONS: u64 = 15;

/// Returns nothing if no client has connected.
#[must_use]
pub fn check_clients(facts: &ServiceFacts) -> Vec<Finding> {
    let Some(report) = facts.clients.as_deref().filter(|report| !report.ports.is_empty()) else { return Vec::new() };
    let total = total(report);
    let summary = if are_failing(facts) {
        let text = format!("real clients are failing: in the last minute, {}", describe_failures(&total));
        Finding::warn(text, top_command(facts)).with_details(failure_details(report))
    } else {
        let (connections, failures) = (total.connections, total.failures());
        Finding::ok(format!(
            "real clients made {} in the last minute, and {failures} failed",
            counted(connections, "connection")
        ))
    };
    let details = [summary.details.clone(), describe_uncounted(report)].concat();
    let mut findings = vec![summary.with_details(details)];
    findings.extend(check_retries(report, total.retried));
    findings.extend(check_lockout(&total));
    // The nodes that are missing may be the ones that use an endpoint.
    if report.uncounted_nodes.is_empty() && !report.truncated {
        findings.extend(check_idle_endpoints(facts, report, total.connections));
    }
    findings
}

/// Names the endpoints whose refusals were retried. That is no warning, because every restart causes some.
fn check_retries(report: &TrafficReport, retried: u64) -> Option<Finding> {
    if retried == 0 {
        return None;
    }
    let mut by_endpoint: Vec<(u64, &str)> =
        report.endpoints.iter().map(|it| (it.figures.unwrap_or_default().retried, it.address.as_str())).collect();
    by_endpoint.retain(|(count, _)| *count > 0);
    by_endpoint.sort_by_key(|(count, _)| std::cmp::Reverse(*count));
    let details = by_endpoint.iter().take(MAX_LISTED).map(|(count, address)| format!("{address} refused {count}"));
    let text = format!("in the last minute, {}", describe_retries(retried));
    Some(Finding::note(text).with_details(details.collect()))
}

/// Warns if NetworkPolicies have denied nearly all attempts of the last minute.
#[must_use]
pub fn check_lockout(total: &TrafficFigures) -> Option<Finding> {
    let attempts = total.connections + total.denied;
    (share(total.denied, attempts) >= MIN_LOCKOUT_SHARE).then(|| {
        let text = format!("NetworkPolicies denied {} of {attempts} connections in the last minute", total.denied);
        Finding::warn(text, "fairlead policy denials")
    })
}

/// Returns whether enough connections have failed for a warning.
pub(super) fn are_failing(facts: &ServiceFacts) -> bool {
    facts.clients.as_deref().is_some_and(|report| failure_share(&total(report)) >= MIN_FAILURE_SHARE)
}

pub(super) fn top_command(facts: &ServiceFacts) -> String {
    format!("fairlead top service {} -n {}", facts.name, facts.namespace)
}

fn describe_failures(figures: &TrafficFigures) -> String {
    let TrafficFigures { refused, unanswered, .. } = figures;
    let connections = figures.connections.max(figures.failures());
    match (refused, unanswered) {
        (_, 0) => format!("{refused} of {} refused", counted_as(connections, "connection was", "connections were")),
        (0, _) => format!("{unanswered} of {} got no answer", counted(connections, "connection")),
        _ => format!(
            "{refused} of {} refused, and {unanswered} got no answer",
            counted_as(connections, "connection was", "connections were")
        ),
    }
}

/// Names the endpoints and the callers with the most failures.
fn failure_details(report: &TrafficReport) -> Vec<String> {
    let describe = |(subject, figures): (String, Option<TrafficFigures>)| {
        let figures = figures.filter(|figures| figures.failures() > 0)?;
        Some(format!("{subject}: {}", describe_failures(&figures)))
    };
    let endpoints = report.endpoints.iter().map(|it| match it.address.as_str() {
        "" => ("for lack of an endpoint".to_owned(), it.figures),
        address => (format!("to {address}"), it.figures),
    });
    let callers = report.callers.iter().map(|it| (format!("from {}", caller_name(it)), it.figures));
    let endpoints = endpoints.filter_map(describe).take(MAX_LISTED);
    endpoints.chain(callers.filter_map(describe).take(MAX_LISTED)).collect()
}

/// Reports the ready endpoints that had none of the Service's `connections`, although their weight is due many.
fn check_idle_endpoints(facts: &ServiceFacts, report: &TrafficReport, connections: u64) -> Option<Finding> {
    let was_tried = |figures: TrafficFigures| figures.connections > 0 || figures.retried > 0;
    let used = report.endpoints.iter().filter(|it| it.figures.is_some_and(was_tried));
    let used_pods: BTreeSet<&str> = used.clone().map(|it| it.pod.as_str()).collect();
    let used_ips: BTreeSet<IpAddr> = used.filter_map(|it| Some(it.address.parse::<SocketAddr>().ok()?.ip())).collect();
    // Pods on one host can share its address, and a dual-stack pod has two, of which its clients may use one.
    let is_used = |endpoint: &Endpoint| match endpoint.pod_name.as_str() {
        "" => endpoint.address.parse().is_ok_and(|ip| used_ips.contains(&ip)),
        pod => used_pods.contains(pod),
    };
    let endpoints = facts.endpoints.iter().flat_map(|record| &record.endpoints);
    let ready = endpoints.filter(|endpoint| EndpointState::of(endpoint).is_ready());
    let by_name: BTreeMap<&str, &Endpoint> = ready.map(|endpoint| (display_name(endpoint), endpoint)).collect();
    let weight = |endpoint: &Endpoint| u64::from(EndpointState::of(endpoint).weight());
    let total_weight: u64 = by_name.values().map(|endpoint| weight(endpoint)).sum();

    let mut idle = Vec::new();
    for (name, endpoint) in by_name {
        let is_due_many = share(weight(endpoint), total_weight) >= share(MIN_EXPECTED_CONNECTIONS, connections);
        if is_due_many && connections > 0 && !is_used(endpoint) {
            idle.push(name);
        }
    }
    if idle.is_empty() {
        return None;
    }
    let text = format!("{} got no traffic in the last minute", counted(idle.len(), "ready endpoint"));
    let mut details: Vec<String> = idle.iter().take(MAX_LISTED).map(ToString::to_string).collect();
    details.push(likely_cause(facts.service.as_ref()).to_owned());
    Some(Finding::note(text).with_details(details))
}

fn display_name(endpoint: &Endpoint) -> &str {
    if endpoint.pod_name.is_empty() { &endpoint.address } else { &endpoint.pod_name }
}

fn likely_cause(service: Option<&Service>) -> &'static str {
    let spec = service.and_then(|service| service.spec.clone()).unwrap_or_default();
    let annotations = service.and_then(|service| service.metadata.as_ref()).map(|metadata| &metadata.annotations);
    if spec.has_client_ip_affinity() {
        "session affinity keeps each client at one endpoint"
    } else if spec.is_internal_traffic_local() || spec.is_external_traffic_local() {
        "the traffic policy Local uses only the endpoints on the node that a connection arrives at"
    } else if spec.traffic_distribution.is_some() {
        "trafficDistribution prefers the endpoints near the clients"
    } else if annotations.is_some_and(|annotations| annotations.contains_key(SCHEDULER)) {
        "the Service's scheduler may send all of a client's connections to one endpoint"
    } else {
        "an endpoint gets none if it has only just become ready, or while nodes have ejected it"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::diagnosis::findings::Level;
    use fairlead_proto::v1::{EndpointTraffic, Endpoints, PortTraffic};
    use std::sync::Arc;

    /// All connections went to the pod `a`. The pod `b` has `idle_weight`.
    fn findings(connections: u64, refused: u64, idle_weight: u32) -> Vec<Finding> {
        let figures = Some(TrafficFigures { connections, refused, ..TrafficFigures::default() });
        let used = EndpointTraffic { address: "10.0.0.1:80".into(), pod: "a".into(), figures, ..Default::default() };
        let ports = vec![PortTraffic { figures, ..PortTraffic::default() }];
        let endpoint =
            |pod: &str, weight| Endpoint { pod_name: pod.into(), ready: true, weight, ..Endpoint::default() };
        let endpoints = vec![endpoint("a", None), endpoint("b", Some(idle_weight))];
        check_clients(&ServiceFacts {
            clients: Some(Arc::new(TrafficReport { ports, endpoints: vec![used], ..TrafficReport::default() })),
            endpoints: Some(Endpoints { endpoints, ..Endpoints::default() }),
            ..ServiceFacts::default()
        })
    }

    #[test]
    fn warns_from_one_failure_in_a_hundred() {
        assert_eq!(findings(101, 1, 0)[0].level, Level::Ok);
        let warning = &findings(20, 20, 0)[0];
        assert_eq!(warning.text, "real clients are failing: in the last minute, 20 of 20 connections were refused");
        assert_eq!(warning.details, ["to 10.0.0.1:80: 20 of 20 connections were refused"]);
    }

    #[test]
    fn names_an_idle_endpoint_unless_chance_or_its_weight_explains_that() {
        assert_eq!(findings(30, 0, 1)[1].details[0], "b");
        assert_eq!(findings(29, 0, 1).len(), 1);
        assert_eq!(findings(1_000, 0, 0).len(), 1);
    }
}
