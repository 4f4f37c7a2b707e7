//! Names and help texts of the agent's metrics.
//!
//! Metrics that kube-proxy also has use its names, so that its dashboards work. A test checks this table against
//! `docs/reference/metrics.md` and against what a running agent exports.

use fairlead_proto::metric::{Metric, counter, gauge, histogram, labelled_counter};
use std::time::SystemTime;

/// Every metric of an agent.
pub const METRICS: &[Metric] = &[
    gauge("fairlead_build_info", "Always 1. The version label holds the Fairlead version."),
    histogram("kubeproxy_sync_proxy_rules_duration_seconds", "Time taken to sync the kernel rules with the view."),
    gauge(
        "kubeproxy_sync_proxy_rules_last_timestamp_seconds",
        "Unix time of the last successful sync of the kernel rules.",
    ),
    gauge(
        "kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds",
        "Unix time at which a sync of the kernel rules was last queued.",
    ),
    counter("kubeproxy_sync_proxy_rules_service_changes_total", "Service changes processed."),
    gauge("fairlead_agent_applied_revision", "Revision that is programmed in the kernel."),
    gauge("fairlead_agent_connected", "1 if the agent is connected to a server, otherwise 0."),
    gauge(
        "fairlead_certificate_expiry_timestamp_seconds",
        "Expiry time of a certificate as a Unix timestamp, by purpose.",
    ),
    counter("fairlead_agent_sync_failures_total", "Failed syncs of the kernel rules. They are retried."),
    counter("fairlead_agent_drift_total", "Repairs of rules that were changed outside the agent."),
    counter("fairlead_agent_stream_ends_total", "Streams to a server that ended or failed to open."),
    counter("fairlead_agent_flows_forgotten_total", "Conntrack entries deleted because their endpoint is gone."),
    histogram("fairlead_agent_flows_look_seconds", "Duration of one scan of the conntrack table."),
    gauge("fairlead_agent_monitored_hosts", "Other nodes' hosts that this agent pings and that respond, at most 2."),
    counter("fairlead_agent_host_suspicions_total", "Times that a monitored host stopped responding."),
    gauge("fairlead_agent_addresses", "LoadBalancer addresses that this node announces or exports, by state."),
    labelled_counter(
        "fairlead_agent_address_packets_total",
        "ARP and NDP packets sent for LoadBalancer addresses, by type.",
    ),
    counter(
        "fairlead_agent_address_conflicts_total",
        "Times that this node yielded an address to another host's claim.",
    ),
    labelled_counter(
        "fairlead_agent_address_takeovers_total",
        "Addresses that this node took over as a successor, by reason.",
    ),
    labelled_counter(
        "fairlead_agent_address_errors_total",
        "Failures to announce, export or filter addresses, by operation.",
    ),
    labelled_counter("fairlead_agent_path_probes_total", "Handshakes that path probes attempted, by kind and outcome."),
    gauge("fairlead_agent_failing_paths", "Service paths on which this node's probes keep failing."),
    gauge("fairlead_agent_ejected_endpoints", "Endpoints that this node has ejected, counted once per Service."),
    labelled_counter("fairlead_agent_ejections_total", "Endpoints that this node ejected from a Service, by reason."),
    counter("fairlead_agent_outlier_probes_total", "Checks of suspected or ejected endpoints, and active checks."),
    counter(
        "fairlead_agent_connections_rescued_total",
        "Pending connections that were released from a failed endpoint.",
    ),
    gauge(
        "fairlead_agent_outlier_active_checks",
        "1 if handshakes cannot be observed, so endpoints are checked actively.",
    ),
    labelled_counter("fairlead_service_connections_total", "New connections and flows, by Service port."),
    labelled_counter(
        "fairlead_service_connection_failures_total",
        "Connections that were refused or got no answer, by Service port and reason.",
    ),
    labelled_counter(
        "fairlead_service_connections_denied_total",
        "Connections that a NetworkPolicy dropped, by Service port.",
    ),
    labelled_counter(
        "fairlead_service_connection_retries_total",
        "Attempts that an endpoint refused and that were tried again, by Service port.",
    ),
    labelled_counter("fairlead_endpoint_connections_total", "New connections and flows, by Service port and endpoint."),
    labelled_counter(
        "fairlead_endpoint_connection_failures_total",
        "Connections that were refused or got no answer, by Service port and endpoint.",
    ),
    labelled_counter(
        "fairlead_endpoint_connection_retries_total",
        "Attempts that an endpoint refused and that were tried again, by Service port and endpoint.",
    ),
    labelled_counter(
        "fairlead_policy_denials_total",
        "Attempts to connect that a NetworkPolicy has denied, or in audit mode would have, by direction and mode.",
    ),
    gauge("fairlead_policy_rules_failing", "1 if the rules of NetworkPolicies are lifted or cannot be installed."),
    gauge("fairlead_agent_connections_uncounted", "1 if this node counts no connections, or not all of them."),
];

/// Returns the current Unix time in seconds, for timestamp metrics.
#[must_use]
pub fn now() -> f64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0.0, |since_epoch| since_epoch.as_secs_f64())
}
