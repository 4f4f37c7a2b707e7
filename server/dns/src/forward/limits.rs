//! The timings and bounds of the forwarder, as one value that tests can change.

use crate::host_resolvers::Policy;
use std::time::Duration;

/// No query takes longer, unless a single timeout does.
const MAX_DEADLINE: Duration = Duration::from_secs(60);

/// The timings and bounds of one forwarder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Limits {
    /// How long the C library waits for one name server: its option `timeout`.
    pub timeout: Duration,
    /// How often the C library goes through its name servers: its option `attempts`.
    pub attempts: u32,
    /// How long a query may be unanswered before its upstream gets a health check.
    pub suspicion_delay: Duration,
    /// How long an upstream may respond to nothing before the next one is asked too.
    pub failover_delay: Duration,
    /// The time before the second copy of an unanswered UDP query. Further ones follow at twice this interval.
    pub retransmit_interval: Duration,
    /// The time between health checks of an upstream that is down.
    pub check_interval: Duration,
    /// The time between loop probes of an upstream that is up.
    pub probe_interval: Duration,
    /// The time between loop probes of an upstream that is down or looping.
    pub retest_interval: Duration,
    /// How long health checks and probes continue after the last query that needed the upstream.
    pub idle_after: Duration,
    /// The time between readings of the host's configuration while no upstream is in use. Otherwise it is
    /// `check_interval`.
    pub refresh_interval: Duration,
    /// Maximum number of distinct questions in flight. A look-up of the C library has two.
    pub questions: usize,
    /// Maximum number of client queries that wait for those questions.
    pub waiting_queries: usize,
    /// Maximum number of cache entries.
    pub cache_entries: usize,
    /// Maximum size of the cache.
    pub cache_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            // The first two are the defaults of the C library.
            timeout: Duration::from_secs(5),
            attempts: 2,
            suspicion_delay: Duration::from_millis(300),
            failover_delay: Duration::from_secs(1),
            retransmit_interval: Duration::from_secs(1),
            check_interval: Duration::from_secs(1),
            probe_interval: Duration::from_secs(30),
            retest_interval: Duration::from_secs(5),
            idle_after: Duration::from_secs(60),
            refresh_interval: Duration::from_secs(5),
            questions: 16_384,
            waiting_queries: 32_768,
            cache_entries: 10_000,
            cache_bytes: 8 * 1024 * 1024,
        }
    }
}

impl Limits {
    /// Returns these limits with the options that the host sets.
    pub fn for_host(self, policy: &Policy) -> Self {
        Self {
            timeout: policy.timeout.unwrap_or(self.timeout),
            attempts: policy.attempts.unwrap_or(self.attempts),
            ..self
        }
    }

    /// Returns how long a question to this many upstreams may take in all. The C library has given up by then.
    pub fn deadline(&self, upstreams: usize) -> Duration {
        // Each attempt, or each upstream if there are more of those, gets a whole timeout.
        let upstreams = u32::try_from(upstreams).unwrap_or(u32::MAX);
        let turns = self.attempts.max(upstreams);
        let longest = MAX_DEADLINE.max(self.timeout);
        self.timeout.saturating_mul(turns).min(longest)
    }
}
