//! Names and help texts of the agent's metrics.
//!
//! Metrics that kube-proxy also has use its names, so that its dashboards work. A test checks this table against
//! `docs/metrics.md` and against what a running agent exports.

use fairlead_proto::metric::{Metric, counter, gauge, histogram};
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
];

/// Returns the current Unix time in seconds, for timestamp metrics.
#[must_use]
pub fn now() -> f64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0.0, |since_epoch| since_epoch.as_secs_f64())
}
