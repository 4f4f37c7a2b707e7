//! The server's metrics: their fixed names, and what they say. docs/metrics.md lists them for people; a test keeps the two, and
//! what a running server shows, the same.
//!
//! Counters and histograms are moved where things happen; gauges are read when somebody asks (`sample`).

use crate::controller::lease::ALARMS;
use crate::machine::State;
use crate::nodes::Nodes;
use crate::pki::Purpose;
use crate::pki::keeper::{Keeper, authorities};
use crate::raft::Consensus;
use crate::upkeep::space::Limits;
use fairlead_proto::metric::{Metric, counter, counters, gauge, histogram};
use fairlead_proto::tls;

/// Every metric of a server.
pub const METRICS: &[Metric] = &[
    gauge("fairlead_build_info", "1; its label says the version."),
    gauge("fairlead_alarms", "Alarms in force, as this member knows them."),
    gauge("fairlead_alarm_in_force", "1 if an alarm is in force, by its name."),
    gauge("fairlead_certificate_expiry_timestamp_seconds", "When a certificate ends, by what it is for."),
    gauge("fairlead_raft_is_leader", "1 if this member leads."),
    gauge("fairlead_raft_has_leader", "1 if this member heard a leader within 3 s, or leads a majority."),
    gauge("fairlead_raft_is_voter", "1 if this member votes, 0 if it is a learner or gets its data back."),
    gauge("fairlead_raft_members", "Members, learners included."),
    gauge("fairlead_raft_voters", "Members that vote."),
    gauge("fairlead_raft_term", "Current term."),
    gauge("fairlead_raft_last_log_index", "Index of the last log entry here."),
    gauge("fairlead_raft_applied_index", "Index of the last applied log entry."),
    gauge("fairlead_raft_proposals", "Writes of this member's clients that are not decided yet."),
    counter("fairlead_raft_leader_changes_total", "Times that this member learned of another leader, or of none."),
    counter("fairlead_raft_suspicions_total", "Times that this member asked for votes because its leader had died."),
    gauge("fairlead_state_revision", "Revision of the cluster, as applied here."),
    gauge("fairlead_state_compacted_revision", "Changes at or below this revision are forgotten."),
    gauge("fairlead_state_objects", "Objects."),
    gauge("fairlead_state_bytes", "Encoded bytes of all objects: what the quota is on."),
    gauge("fairlead_state_quota_bytes", "Bytes of objects that --quota-mib allows; 0 = any number."),
    gauge("fairlead_state_nodes", "Nodes, by whether their leases are live or expired."),
    gauge("fairlead_state_machine_version", "Machine version in force."),
    histogram("fairlead_storage_commit_seconds", "Synced writes to the log: time of one group."),
    gauge("fairlead_storage_free_bytes", "Bytes left on the data directory's disk."),
    gauge("fairlead_storage_min_free_bytes", "Bytes that --min-free-mib wants left there; 0 = none."),
    counters("fairlead_api_requests_total", "Calls of clients, by RPC and gRPC code (0 = answered)."),
    histogram("fairlead_api_request_seconds", "Calls of clients: time to the answer, or to a stream's beginning."),
    counters("fairlead_kube_requests_total", "Requests to Kubernetes' API, by verb and HTTP code."),
    histogram(
        "fairlead_kube_request_seconds",
        "Requests to Kubernetes' API: time to the answer, or to a watch's beginning.",
    ),
    counter("fairlead_api_refused_calls_total", "Calls refused at the door: not allowed, or too many at once."),
    counter("fairlead_api_refused_connections_total", "Connections hung up on: too many."),
    counter("fairlead_api_failed_handshakes_total", "Connections to any port without a proper TLS handshake."),
    counter(
        "fairlead_api_replaced_connections_total",
        "Idle connections of a port that made room for others, as it has as many as it takes.",
    ),
    counter("fairlead_api_untaken_answers_total", "Large answers that their clients did not take in time."),
    counters("fairlead_api_writes_total", "Writes that were decided, by whether they were rejected."),
    counter("fairlead_api_audit_errors_total", "Lines that the audit log could not take."),
    gauge("fairlead_watch_watchers", "Watches open here."),
    counter("fairlead_watch_events_total", "Events sent to watchers."),
    counter("fairlead_watch_expired_total", "Watches ended because the event window had passed them."),
    gauge("fairlead_sync_nodes", "Nodes whose streams end here."),
    counter("fairlead_sync_deltas_total", "Deltas sent to nodes."),
    histogram("fairlead_sync_kernel_seconds", "Time that a node's kernel took to take a delta, by the node's word."),
    counters("fairlead_dns_replies_total", "DNS answers, by response code."),
    histogram("fairlead_dns_reply_seconds", "DNS: time from a batch of questions to its answers."),
    counter("fairlead_dns_overload_total", "DNS questions answered SERVFAIL because there were too many."),
    counter("fairlead_dns_unavailable_total", "DNS: batches that no view was fresh enough for."),
    counter("fairlead_dns_stale_reads_total", "DNS: batches answered from a view that no quorum confirmed."),
    gauge("fairlead_dns_snapshot_age_seconds", "DNS: age of the view that answers come from."),
];

/// A metric that is moved for each write, event or delta: it is looked up once.
macro_rules! kept {
    ($kind:ident = $found:expr) => {{
        static KEPT: std::sync::LazyLock<::metrics::$kind> = std::sync::LazyLock::new(|| $found);
        &*KEPT
    }};
}
pub(crate) use kept;

/// Sets the gauges.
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

/// Of each purpose: this member's own certificate, and that of the authority which signs.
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

#[allow(clippy::cast_precision_loss, reason = "a metric")]
fn seconds(value: i64) -> f64 {
    value as f64
}

#[allow(clippy::cast_precision_loss, reason = "a metric")]
fn number(value: u64) -> f64 {
    value as f64
}

fn count(value: usize) -> f64 {
    number(value as u64)
}
