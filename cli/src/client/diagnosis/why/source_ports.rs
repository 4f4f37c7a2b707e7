//! Warns if a Service has so many short connections that masquerading runs out of source ports. Pure.
//!
//! A node has 64,512 ports towards one endpoint, and conntrack keeps each for two minutes after its connection. No
//! connection fails at first, so the other findings show nothing.

use super::{MAX_LISTED, ServiceFacts};
use crate::client::diagnosis::findings::Finding;
use crate::client::traffic::{caller_kind, total};
use fairlead_proto::v1::{EndpointTraffic, TrafficReport};

/// With this many connections a minute, three quarters of the ports are in use.
const MIN_CONNECTIONS: u64 = 24_000;

/// Returns nothing unless an endpoint has come close to the limit in the last minute.
pub(super) fn check_source_ports(facts: &ServiceFacts) -> Option<Finding> {
    let report = facts.clients.as_deref()?;
    let spec = facts.service.as_ref()?.spec.as_ref()?;
    // Outside clients keep their own addresses then.
    if spec.is_external_traffic_local() {
        return None;
    }
    let describe = |endpoint: &EndpointTraffic| {
        let connections = masqueraded_connections(report, endpoint);
        (connections >= MIN_CONNECTIONS).then(|| format!("to {}: {connections} connections", endpoint.address))
    };
    let endpoints = report.endpoints.iter().filter(|it| it.protocol == "TCP" && !it.address.is_empty());
    let mut details: Vec<String> = endpoints.filter_map(describe).take(MAX_LISTED).collect();
    if details.is_empty() {
        return None;
    }
    details.push(
        "one node sustains about 32,000 a minute to an endpoint on another host; beyond that, clients wait".into(),
    );
    let text = "source ports may run out: outside clients made very many connections in the last minute";
    let hint = "add endpoints, let the clients reuse their connections, or set externalTrafficPolicy: Local";
    Some(Finding::warn(text, hint).with_details(details))
}

/// Estimates how many of an endpoint's connections came from outside. The report counts callers only for the whole Service.
fn masqueraded_connections(report: &TrafficReport, endpoint: &EndpointTraffic) -> u64 {
    let outside = report.callers.iter().filter(|caller| caller_kind(caller) == "outside");
    let from_outside: u64 = outside.filter_map(|caller| caller.figures).map(|figures| figures.connections).sum();
    let to_endpoint = endpoint.figures.unwrap_or_default().connections;
    to_endpoint.saturating_mul(from_outside).checked_div(total(report).connections).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{CallerTraffic, PortTraffic, Service, ServiceSpec, TrafficFigures};
    use std::sync::Arc;

    /// 60,000 connections are spread evenly over the endpoints.
    fn finding(endpoints: u64, from_outside: u64, policy: &str) -> Option<Finding> {
        let figures = |connections| Some(TrafficFigures { connections, ..TrafficFigures::default() });
        let endpoint = |number| EndpointTraffic {
            address: format!("10.0.0.{number}:80"),
            protocol: "TCP".into(),
            figures: figures(60_000 / endpoints),
            ..EndpointTraffic::default()
        };
        let report = TrafficReport {
            ports: vec![PortTraffic { figures: figures(60_000), ..PortTraffic::default() }],
            endpoints: (1..=endpoints).map(endpoint).collect(),
            callers: vec![
                CallerTraffic { figures: figures(from_outside), ..CallerTraffic::default() },
                CallerTraffic { node: "a".into(), figures: figures(60_000 - from_outside), ..CallerTraffic::default() },
            ],
            ..TrafficReport::default()
        };
        let spec = ServiceSpec { external_traffic_policy: policy.into(), ..ServiceSpec::default() };
        check_source_ports(&ServiceFacts {
            service: Some(Service { spec: Some(spec), ..Service::default() }),
            clients: Some(Arc::new(report)),
            ..ServiceFacts::default()
        })
    }

    #[test]
    fn warns_only_of_many_masqueraded_connections_to_one_endpoint() {
        assert_eq!(finding(1, 60_000, "Cluster").unwrap().details[0], "to 10.0.0.1:80: 60000 connections");
        assert_eq!(finding(3, 60_000, "Cluster"), None);
        assert_eq!(finding(1, 20_000, "Cluster"), None);
        assert_eq!(finding(1, 60_000, "Local"), None);
    }
}
