//! The timings and bounds of the forwarder, as one value that tests can change.

use std::time::Duration;

#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// How long an upstream may be silent before the next one is asked too.
    pub failover_delay: Duration,
    /// How long a query may take in all. It is below the 5 s after which stub resolvers give up by default.
    pub deadline: Duration,
    /// The time between copies of an unanswered UDP query.
    pub retransmit_interval: Duration,
    /// The time between health checks of an upstream that is down.
    pub check_interval: Duration,
    /// The time between loop probes of an upstream that is up.
    pub probe_interval: Duration,
    /// The time between loop probes of an upstream that is down or looping.
    pub retest_interval: Duration,
    /// How long health checks and probes continue after the last query that needed the upstream.
    pub idle_after: Duration,
    /// The time between readings of the host's resolvers.
    pub refresh_interval: Duration,
    /// Maximum number of distinct questions in flight.
    pub questions: usize,
    /// Maximum number of client queries that wait for those questions.
    pub waiting_queries: usize,
    /// Maximum number of sockets for those questions. It exceeds `questions` to leave room for failover.
    pub sockets: usize,
    /// Maximum number of cache entries.
    pub cache_entries: usize,
    /// Maximum size of the cache.
    pub cache_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            failover_delay: Duration::from_millis(300),
            deadline: Duration::from_secs(3),
            retransmit_interval: Duration::from_secs(1),
            check_interval: Duration::from_secs(1),
            probe_interval: Duration::from_secs(30),
            retest_interval: Duration::from_secs(5),
            idle_after: Duration::from_secs(60),
            refresh_interval: Duration::from_secs(5),
            questions: 256,
            waiting_queries: 4096,
            sockets: 384,
            cache_entries: 10_000,
            cache_bytes: 8 << 20,
        }
    }
}
