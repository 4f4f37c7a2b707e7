//! The names and help texts of the server's metrics. A test checks that they match docs/metrics.md and the output of a
//! running server.
//!
//! Counters and histograms are updated where the event occurs. Most gauges are set at scrape time by [`update_gauges`].

use crate::cluster::Nodes;
use crate::machine::State;
use crate::maintenance::certificates::Keeper;
use crate::maintenance::quota::Limits;
use crate::pki::Purpose;
use crate::pki::authority::authorities;
use crate::raft::Consensus;
use crate::runtime::alarms::ALARMS;
use fairlead_proto::metric::{Metric, counter, counters, gauge, histogram};
use fairlead_proto::tls;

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
    histogram("fairlead_storage_commit_seconds", "Duration of one batch of synced writes to the log."),
    gauge("fairlead_storage_free_bytes", "Free bytes on the data directory's disk."),
    gauge(
        "fairlead_storage_min_free_bytes",
        "Minimum free disk space in bytes, set by --min-free-mib. 0 means no minimum.",
    ),
    counters("fairlead_api_requests_total", "gRPC requests from clients, by RPC and status code (0 is OK)."),
    histogram("fairlead_api_request_seconds", "gRPC request latency, until the response or the start of a stream."),
    counters("fairlead_kube_requests_total", "Kubernetes REST API requests, by verb and HTTP status code."),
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
    counters("fairlead_api_writes_total", "Completed writes, by whether they were rejected."),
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
    counters("fairlead_dns_replies_total", "DNS responses, by response code."),
    histogram("fairlead_dns_reply_seconds", "Time taken to answer a batch of DNS queries."),
    counter("fairlead_dns_overload_total", "DNS queries answered with SERVFAIL because of overload."),
    counter("fairlead_dns_unavailable_total", "DNS query batches that failed because no snapshot was fresh enough."),
    counter("fairlead_dns_stale_reads_total", "DNS query batches answered from a snapshot not confirmed by a quorum."),
    gauge("fairlead_dns_snapshot_age_seconds", "Time since a quorum last confirmed the snapshot used for DNS answers."),
];

/// Sets the gauges to their current values.
pub fn sample((consensus, nodes): (&Consensus, &Nodes), limits: Limits, keeper: Option<&Keeper>) {
    let status = consensus.status();
    let snapshot = consensus.local();
    let state = &snapshot.state;
    let is = |condition: bool| f64::from(u8::from(condition));
    let set = |name: &'static str, value: f64| metrics::gauge!(name).set(value);
    metrics::gauge!("fairlead_build_info", "version" => env!("CARGO_PKG_VERSION")).set(1.0);
    set("fairlead_alarms", count(nodes.alarms.list().len() + nodes.own.list().len()));
    set("fairlead_raft_is_leader", is(status.leader == Some(status.id)));
    set("fairlead_raft_has_leader", is(consensus.is_led()));
    set("fairlead_raft_is_voter", is(status.voters.contains(&status.id) && !consensus.is_returning()));
    set("fairlead_raft_members", count(consensus.members().len()));
    set("fairlead_raft_voters", count(status.voters.len()));
    set("fairlead_raft_term", number(status.term));
    set("fairlead_raft_last_log_index", number(status.last_log_index));
    set("fairlead_raft_applied_index", number(status.applied_index));
    set("fairlead_raft_proposals", count(consensus.proposals()));
    set("fairlead_state_revision", number(state.revision()));
    set("fairlead_state_compacted_revision", number(snapshot.history.compacted()));
    set("fairlead_state_objects", count(state.count()));
    set("fairlead_state_bytes", number(state.bytes()));
    set("fairlead_state_machine_version", f64::from(state.machine_version()));
    set("fairlead_storage_free_bytes", number(consensus.free_bytes().unwrap_or(0)));
    set("fairlead_state_quota_bytes", number(limits.quota));
    set("fairlead_storage_min_free_bytes", number(limits.min_free));
    set("fairlead_sync_nodes", count(nodes.local()));
    let expired = state.leases().filter(|lease| lease.expired).count();
    for (lease, nodes) in [("live", state.leases().count() - expired), ("expired", expired)] {
        metrics::gauge!("fairlead_state_nodes", "lease" => lease).set(count(nodes));
    }
    let alarms = nodes.alarms.names().into_iter().chain(nodes.own.names()).collect::<Vec<_>>();
    for name in ALARMS {
        metrics::gauge!("fairlead_alarm_in_force", "alarm" => *name).set(is(alarms.contains(name)));
    }
    certificates(state, keeper);
}

/// Sets the expiry gauges of this member's certificate and of the signing CA, for each [`Purpose`].
fn certificates(state: &State, keeper: Option<&Keeper>) {
    for purpose in Purpose::ALL {
        let own = keeper.map(|keeper| keeper.credentials(purpose).certificate);
        let authority = authorities(state, purpose).pop().map(|authority| authority.certificate_pem);
        for (what, pem) in [(purpose.name().to_owned(), own), (format!("{}-authority", purpose.name()), authority)] {
            if let Some(end) = pem.and_then(|pem| tls::not_after(&pem)) {
                let name = "fairlead_certificate_expiry_timestamp_seconds";
                metrics::gauge!(name, "certificate" => what).set(seconds(end));
            }
        }
    }
}

#[allow(clippy::cast_precision_loss, reason = "metrics tolerate rounding")]
fn seconds(value: i64) -> f64 {
    value as f64
}

#[allow(clippy::cast_precision_loss, reason = "metrics tolerate rounding")]
fn number(value: u64) -> f64 {
    value as f64
}

fn count(value: usize) -> f64 {
    number(value as u64)
}
