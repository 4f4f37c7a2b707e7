//! Renders the totals as metrics. Pure.

use super::services::{PortId, Services};
use super::tally::Counts;
use crate::plan::service::Protocol;
use crate::runtime::metrics::METRICS;
use fairlead_proto::metric::Samples;

/// Up to this many ports have series before their first connection. `rate()` misses the first increase of a series
/// that does not start at zero, but in a large cluster the idle series of all nodes would overload Prometheus.
const MAX_IDLE_PORTS: usize = 500;

pub(super) fn render(services: &Services) -> String {
    render_ports(services) + &render_endpoints(services)
}

fn render_ports(services: &Services) -> String {
    let mut connections = Samples::new("fairlead_service_connections_total");
    let mut failures = Samples::new("fairlead_service_connection_failures_total");
    let mut denied = Samples::new("fairlead_service_connections_denied_total");
    let mut retries = Samples::new("fairlead_service_connection_retries_total");
    let shows_idle_ports = services.port_totals().nth(MAX_IDLE_PORTS).is_none();
    for (name, port, total) in services.port_totals() {
        if total == Counts::default() && !shows_idle_ports {
            continue;
        }
        let port = port_label(port);
        let [namespace, service, port] =
            [("namespace", name.namespace.as_str()), ("service", &name.name), ("port", &port)];
        connections.add(&[namespace, service, port], total.connections);
        failures.add(&[namespace, service, port, ("reason", "refused")], total.refused);
        failures.add(&[namespace, service, port, ("reason", "unanswered")], total.unanswered);
        denied.add(&[namespace, service, port], total.denied);
        retries.add(&[namespace, service, port], total.retried);
    }
    [connections, failures, denied, retries].map(|samples| samples.render(METRICS)).concat()
}

fn render_endpoints(services: &Services) -> String {
    let mut connections = Samples::new("fairlead_endpoint_connections_total");
    let mut failures = Samples::new("fairlead_endpoint_connection_failures_total");
    let mut retries = Samples::new("fairlead_endpoint_connection_retries_total");
    for (name, port, endpoint, total) in services.endpoint_totals() {
        let (port, endpoint) = (port_label(port), endpoint.to_string());
        // The Prometheus Operator sets the label `endpoint` itself.
        let labels =
            [("namespace", name.namespace.as_str()), ("service", &name.name), ("port", &port), ("address", &endpoint)];
        connections.add(&labels, total.connections);
        failures.add(&labels, total.refused + total.unanswered);
        retries.add(&labels, total.retried);
    }
    [connections, failures, retries].map(|samples| samples.render(METRICS)).concat()
}

/// Returns `80` for TCP, and `53/UDP` for another protocol.
fn port_label((number, protocol): PortId) -> String {
    match protocol {
        Protocol::Tcp => number.to_string(),
        other => format!("{number}/{}", other.name().to_uppercase()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::NodeFacts;
    use crate::services::traffic::services::tests::{connection, name, web};
    use fairlead_proto::view::NamespacedName;

    #[test]
    fn idle_ports_have_series_only_in_a_small_cluster() {
        let series = r#"fairlead_service_connections_total{namespace="default",service="web",port="80"}"#;
        let mut services = Services::default();
        for index in 1..MAX_IDLE_PORTS {
            services.update(NamespacedName::new("idle", index.to_string()), Some(web(&[])));
        }
        services.update(name(), Some(web(&["10.0.0.1"])));
        assert!(render(&services).contains(&format!("{series} 0\n")));

        services.record(vec![connection("10.96.0.10:80", "10.0.0.1:8080")], &NodeFacts::default());
        services.update(NamespacedName::new("idle", "one-more"), Some(web(&[])));
        let text = render(&services);
        assert!(text.contains(&format!("{series} 1\n")) && !text.contains("idle"), "{text}");
        assert!(!text.contains("10.244.1.2"), "no label names a client");
    }
}
