//! The names and help texts of the server's metrics. A test checks that they match docs/reference/metrics.md and the output of a
//! running server.
//!
//! Counters and histograms are updated where the event occurs. Most gauges are set at scrape time by [`update_gauges`].

use crate::cluster::Nodes;
use crate::machine::State;
use crate::maintenance::certificates::MemberCertificates;
use crate::maintenance::quota::Limits;
use crate::pki::Purpose;
use crate::pki::authority::authorities;
use crate::raft::Consensus;
use crate::runtime::alarms::ALARMS;
use fairlead_proto::metric::{Metric, counter, gauge, histogram, labelled_counter};
use fairlead_proto::tls;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::metrics::*;

/// All metrics that a server exports.
pub const METRICS: &[Metric] = &[
    gauge("fairlead_build_info", "Always 1. The version label holds the Fairlead version."),
    gauge("fairlead_alarms", "Number of active alarms known to this member."),
    gauge("fairlead_alarm_in_force", "1 if the named alarm is active, otherwise 0."),
    gauge(
        "fairlead_certificate_expiry_timestamp_seconds",
        "Expiry time of a certificate as a Unix timestamp, by purpose.",
    ),
    gauge("fairlead_raft_is_leader", "1 if this member is the leader."),
    gauge("fairlead_raft_has_leader", "1 if this member heard from a leader within 3 s, or leads a quorum."),
    gauge("fairlead_raft_is_voter", "1 if this member is a voter, 0 if it is a learner or is recovering lost data."),
    gauge("fairlead_raft_members", "Number of members, including learners."),
    gauge("fairlead_raft_voters", "Number of voting members."),
    gauge("fairlead_raft_term", "Current Raft term."),
    gauge("fairlead_raft_last_log_index", "Index of the last entry in this member's log."),
    gauge("fairlead_raft_applied_index", "Index of the last applied log entry."),
    gauge("fairlead_raft_proposals", "Number of pending write proposals from this member's clients."),
    counter("fairlead_raft_leader_changes_total", "Leader changes seen by this member, including loss of the leader."),
    counter("fairlead_raft_suspicions_total", "Elections that this member started after detecting a dead leader."),
    gauge("fairlead_state_revision", "Cluster revision applied on this member."),
    gauge("fairlead_state_compacted_revision", "Revision up to which the history has been compacted."),
    gauge("fairlead_state_objects", "Number of stored objects."),
    gauge("fairlead_state_bytes", "Encoded size of all objects in bytes. The quota applies to this value."),
    gauge("fairlead_state_quota_bytes", "Storage quota in bytes, set by --quota-mib. 0 means unlimited."),
    gauge("fairlead_state_nodes", "Number of nodes, by lease state (live or expired)."),
    gauge("fairlead_state_machine_version", "Machine version in use."),
    gauge(
        "fairlead_service_endpoints",
        "Endpoints of a Service, by state (ready or unready). Terminating and standby ones count as neither.",
    ),
    gauge(
        "fairlead_address_owner",
        "1 for each node that announces a LoadBalancer address. 0, without an owner label, if none does.",
    ),
    gauge("fairlead_address_conflict", "1 if another machine uses a LoadBalancer address, otherwise 0."),
    labelled_counter(
        "fairlead_address_moves_total",
        "Changes of a LoadBalancer address's owner since this member was first scraped.",
    ),
    gauge(
        "fairlead_node_condition_failing",
        "1 for each condition that fails on a live node, by node_name and condition.",
    ),
    gauge(
        "fairlead_workloads_failed",
        "Copies of a workload that have failed or keep restarting, by namespace, workload and node_name.",
    ),
    gauge("fairlead_backup_interval_seconds", "Interval between scheduled backups. 0 if this member saves none."),
    gauge(
        "fairlead_backup_last_timestamp_seconds",
        "When this member's newest backup was last known to be current, as a Unix timestamp. 0 if never.",
    ),
    histogram("fairlead_storage_commit_seconds", "Duration of one batch of synced writes to the log."),
    gauge("fairlead_storage_free_bytes", "Free bytes on the data directory's disk."),
    gauge(
        "fairlead_storage_min_free_bytes",
        "Minimum free disk space in bytes, set by --min-free-mib. 0 means no minimum.",
    ),
    labelled_counter("fairlead_api_requests_total", "gRPC requests from clients, by RPC and status code (0 is OK)."),
    histogram("fairlead_api_request_seconds", "gRPC request latency, until the response or the start of a stream."),
    labelled_counter("fairlead_kube_requests_total", "Kubernetes REST API requests, by verb and HTTP status code."),
    histogram(
        "fairlead_kube_request_seconds",
        "Kubernetes REST API request latency, until the response or the start of a watch.",
    ),
    counter(
        "fairlead_api_refused_calls_total",
        "Requests rejected by access control or by the in-flight request limit.",
    ),
    counter("fairlead_api_refused_connections_total", "Connections closed because the connection limit was reached."),
    counter("fairlead_api_failed_handshakes_total", "Connections to any port that failed the TLS handshake."),
    counter(
        "fairlead_api_replaced_connections_total",
        "Idle connections evicted to admit new ones at a port's connection limit.",
    ),
    counter(
        "fairlead_api_untaken_answers_total",
        "Large responses dropped because the client did not read them in time.",
    ),
    labelled_counter("fairlead_api_writes_total", "Completed writes, by whether they were rejected."),
    counter("fairlead_api_audit_errors_total", "Audit log records that could not be written."),
    gauge("fairlead_watch_watchers", "Number of open watches on this server."),
    counter("fairlead_watch_events_total", "Events sent to watchers."),
    counter("fairlead_watch_expired_total", "Watches ended because the events they needed had been compacted."),
    gauge("fairlead_sync_nodes", "Number of nodes connected to this server."),
    counter("fairlead_sync_deltas_total", "Deltas sent to nodes."),
    histogram(
        "fairlead_sync_kernel_seconds",
        "Time taken to program a delta into the kernel, as reported by the node.",
    ),
    labelled_counter("fairlead_node_host_checks_total", "Host checks that this member ran as the leader, by verdict."),
    labelled_counter("fairlead_node_lease_expiries_total", "Lease expiries that this member committed, by outage."),
    labelled_counter("fairlead_dns_replies_total", "DNS responses, by response code."),
    histogram("fairlead_dns_reply_seconds", "Time taken to answer a batch of DNS queries."),
    counter("fairlead_dns_overload_total", "DNS queries answered with SERVFAIL because of overload."),
    counter("fairlead_dns_unavailable_total", "DNS query batches that failed because no snapshot was fresh enough."),
    counter("fairlead_dns_stale_reads_total", "DNS query batches answered from a snapshot not confirmed by a quorum."),
    gauge("fairlead_dns_snapshot_age_seconds", "Time since a quorum last confirmed the snapshot used for DNS answers."),
];

/// Sets the gauges to their current values.
pub fn update_gauges(consensus: &Consensus, nodes: &Nodes, limits: Limits, certificates: Option<&MemberCertificates>) {
    let status = consensus.status();
    let snapshot = consensus.local_snapshot();
    let state = &snapshot.state;
    let flag = |condition: bool| f64::from(u8::from(condition));
    let set = |name: &'static str, value: f64| metrics::gauge!(name).set(value);
    metrics::gauge!("fairlead_build_info", "version" => env!("CARGO_PKG_VERSION")).set(1.0);
    set("fairlead_alarms", usize_to_f64(nodes.alarms.list().len() + nodes.own.list().len()));
    set("fairlead_raft_is_leader", flag(status.leader == Some(status.id)));
    set("fairlead_raft_has_leader", flag(consensus.has_active_leader()));
    set("fairlead_raft_is_voter", flag(status.voters.contains(&status.id) && !consensus.is_rejoining()));
    set("fairlead_raft_members", usize_to_f64(consensus.members().len()));
    set("fairlead_raft_voters", usize_to_f64(status.voters.len()));
    set("fairlead_raft_term", u64_to_f64(status.term));
    set("fairlead_raft_last_log_index", u64_to_f64(status.last_log_index));
    set("fairlead_raft_applied_index", u64_to_f64(status.applied_index));
    set("fairlead_raft_proposals", usize_to_f64(consensus.in_flight_proposals()));
    set("fairlead_state_revision", u64_to_f64(state.revision()));
    set("fairlead_state_compacted_revision", u64_to_f64(snapshot.history.compacted()));
    set("fairlead_state_objects", usize_to_f64(state.count()));
    set("fairlead_state_bytes", u64_to_f64(state.bytes()));
    set("fairlead_state_machine_version", f64::from(state.machine_version()));
    set("fairlead_storage_free_bytes", u64_to_f64(consensus.free_bytes().unwrap_or(0)));
    set("fairlead_state_quota_bytes", u64_to_f64(limits.quota));
    set("fairlead_storage_min_free_bytes", u64_to_f64(limits.min_free));
    set("fairlead_sync_nodes", usize_to_f64(nodes.local_count()));
    let backups = nodes.backups.borrow().clone();
    set("fairlead_backup_interval_seconds", u64_to_f64(backups.interval_ms) / 1_000.0);
    set("fairlead_backup_last_timestamp_seconds", u64_to_f64(backups.newest_ms) / 1_000.0);
    let expired = state.leases().filter(|lease| lease.expired).count();
    for (lease, nodes) in [("live", state.leases().count() - expired), ("expired", expired)] {
        metrics::gauge!("fairlead_state_nodes", "lease" => lease).set(usize_to_f64(nodes));
    }
    let alarms = nodes.alarms.names().into_iter().chain(nodes.own.names()).collect::<Vec<_>>();
    for name in ALARMS {
        metrics::gauge!("fairlead_alarm_in_force", "alarm" => *name).set(flag(alarms.contains(name)));
    }
    update_certificate_gauges(state, certificates);
}

/// Sets the expiry gauges of this member's certificate and of the signing CA, for each [`Purpose`].
fn update_certificate_gauges(state: &State, certificates: Option<&MemberCertificates>) {
    for purpose in Purpose::ALL {
        let member_pem = certificates.map(|certificates| certificates.credentials(purpose).certificate);
        let ca = authorities(state, purpose).pop().map(|ca| ca.certificate_pem);
        for (label, pem) in [(purpose.name().to_owned(), member_pem), (format!("{}-authority", purpose.name()), ca)] {
            if let Some(not_after) = pem.and_then(|pem| tls::not_after(&pem)) {
                let name = "fairlead_certificate_expiry_timestamp_seconds";
                metrics::gauge!(name, "certificate" => label).set(i64_to_f64(not_after));
            }
        }
    }
}

#[allow(clippy::cast_precision_loss, reason = "metrics tolerate rounding")]
fn i64_to_f64(value: i64) -> f64 {
    value as f64
}

#[allow(clippy::cast_precision_loss, reason = "metrics tolerate rounding")]
fn u64_to_f64(value: u64) -> f64 {
    value as f64
}

fn usize_to_f64(value: usize) -> f64 {
    u64_to_f64(value as u64)
}
