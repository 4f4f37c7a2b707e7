//! The names and help texts of the DNS metrics, which servers and agents both export.

use fairlead_proto::metric::{Metric, counter, gauge, histogram, labelled_counter};
use hickory_proto::op::ResponseCode;
use metrics::{Counter, Histogram};

/// The metrics that this crate records.
pub const METRICS: &[Metric] = &[
    labelled_counter("fairlead_dns_replies_total", "DNS responses, by response code."),
    histogram("fairlead_dns_reply_seconds", "Time taken to answer a batch of DNS queries."),
    counter("fairlead_dns_overload_total", "DNS queries answered with SERVFAIL because of overload."),
    counter("fairlead_dns_unavailable_total", "DNS query batches that failed because no snapshot was fresh enough."),
    counter("fairlead_dns_stale_reads_total", "DNS query batches answered from a snapshot not confirmed by a quorum."),
    gauge("fairlead_dns_snapshot_age_seconds", "Time since a quorum last confirmed the snapshot used for DNS answers."),
    labelled_counter(
        "fairlead_dns_forward_requests_total",
        "Client queries sent to an upstream, by result (answered, rejected or unanswered).",
    ),
    labelled_counter(
        "fairlead_dns_forward_failures_total",
        "Client queries that could not be forwarded, by reason (no_upstream, unreachable, loop or overload).",
    ),
    gauge("fairlead_dns_forward_upstreams", "Number of upstreams, by state (up, down or looping)."),
    counter("fairlead_dns_cache_hits_total", "Lookups of forwarded names that were answered from the cache."),
    counter("fairlead_dns_cache_misses_total", "Lookups of forwarded names that were not in the cache."),
    gauge("fairlead_dns_cache_entries", "Number of entries in the cache of forwarded answers."),
    gauge("fairlead_dns_cache_bytes", "Size of the cache of forwarded answers in bytes."),
];

/// The response codes that have their own label. All others count as `OTHER`.
const CODES: [(ResponseCode, &str); 4] = [
    (ResponseCode::NoError, "NOERROR"),
    (ResponseCode::NXDomain, "NXDOMAIN"),
    (ResponseCode::ServFail, "SERVFAIL"),
    (ResponseCode::Refused, "REFUSED"),
];

/// The handles of the metrics that every query updates, so that they are looked up only once.
pub(crate) struct ReplyMetrics {
    replies: [Counter; CODES.len()],
    pub seconds: Histogram,
    pub overload: Counter,
    pub unavailable: Counter,
    pub stale: Counter,
}

impl ReplyMetrics {
    pub fn new() -> Self {
        Self {
            replies: CODES.map(|(_, code)| metrics::counter!("fairlead_dns_replies_total", "code" => code)),
            seconds: metrics::histogram!("fairlead_dns_reply_seconds"),
            overload: metrics::counter!("fairlead_dns_overload_total"),
            unavailable: metrics::counter!("fairlead_dns_unavailable_total"),
            stale: metrics::counter!("fairlead_dns_stale_reads_total"),
        }
    }

    pub fn count_reply(&self, code: ResponseCode) {
        match CODES.iter().position(|(known, _)| *known == code) {
            Some(index) => self.replies[index].increment(1),
            None => metrics::counter!("fairlead_dns_replies_total", "code" => "OTHER").increment(1),
        }
    }
}
