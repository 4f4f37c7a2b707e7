//! Checks that a burst of large writes on slow links makes the cluster slow for a bounded time, and nothing worse.

use super::{anomaly, verdict};
use crate::history::Verdict;
use core::time::Duration;
use std::fmt;

/// Writes succeed again after this time, plus the time that the links need for [`MAX_BACKLOG_BYTES`].
const RECOVERY_TIME: Duration = Duration::from_secs(5);
/// What a leader may have left to send when a client has gone: its own window, or one object from each server.
const MAX_BACKLOG_BYTES: u64 = 3_000_000;
const FOLLOWERS: u64 = 2;
/// What a follower receives for a small operation, and in each second besides.
const BYTES_PER_SMALL_OPERATION: u64 = 2_000;
const IDLE_BYTES_PER_SECOND: u64 = 30_000;

/// One burst and its effects.
#[derive(Clone, Copy)]
pub(crate) struct Burst {
    /// The rate of each server's link.
    pub bytes_per_second: u64,
    /// The size of all its objects.
    pub bytes: u64,
    /// From its start until the cluster had recovered.
    pub took: Duration,
    /// Whether a client that waited for its writes has reported an error.
    pub has_failed: bool,
    /// From the client's end until every server had taken a write.
    pub recovery: Option<Duration>,
    /// The bytes that the followers together have received from other servers.
    pub followers_received: u64,
    pub elections: u64,
    /// The operations of other clients meanwhile.
    pub small_operations: u64,
}

impl fmt::Display for Burst {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { bytes, took, recovery, followers_received, elections, small_operations, .. } = self;
        let mbits = self.bytes_per_second / 125_000;
        write!(f, "{bytes} bytes at {mbits} Mbit/s in {took:.1?}: {followers_received} bytes to the followers, ")?;
        write!(f, "{small_operations} small operations, {elections} elections, recovery {recovery:.1?}")
    }
}

pub(crate) fn check_bursts(bursts: &[Burst]) -> Verdict {
    let mut anomalies = Vec::new();
    for burst in bursts {
        let backlog_ms = 1_000 * FOLLOWERS * burst.bytes.min(MAX_BACKLOG_BYTES) / burst.bytes_per_second;
        let max_recovery = RECOVERY_TIME + Duration::from_millis(backlog_ms);
        let other_bytes =
            burst.small_operations * BYTES_PER_SMALL_OPERATION + burst.took.as_secs() * IDLE_BYTES_PER_SECOND;
        let violations = [
            ("write-impossible", burst.has_failed),
            ("slow-recovery", burst.recovery.is_none_or(|recovery| recovery > max_recovery)),
            ("sent-again", burst.followers_received > FOLLOWERS * (2 * burst.bytes + other_bytes)),
            ("election", burst.elections > 0),
        ];
        let found = violations.into_iter().filter(|(_, is_violated)| *is_violated);
        anomalies.extend(found.map(|(kind, _)| anomaly(kind, burst.to_string())));
    }
    verdict(anomalies)
}

#[cfg(test)]
mod tests {
    use super::super::anomaly_kinds;
    use super::*;

    #[test]
    fn each_bound_is_checked() {
        let good = Burst {
            bytes_per_second: 1_000_000,
            bytes: 8_000_000,
            took: Duration::from_secs(20),
            has_failed: false,
            recovery: Some(Duration::from_secs(11)),
            followers_received: 32_000_000,
            elections: 0,
            small_operations: 100,
        };
        assert_eq!(check_bursts(&[good]), Verdict::Valid);
        let bad = Burst {
            has_failed: true,
            recovery: Some(Duration::from_secs(12)),
            followers_received: 34_000_000,
            elections: 1,
            ..good
        };
        assert_eq!(
            anomaly_kinds(check_bursts(&[bad])),
            ["write-impossible", "slow-recovery", "sent-again", "election"]
        );
    }
}
