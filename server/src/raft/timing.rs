//! The heartbeat interval and the election timeout, and the deadlines that follow from them. Pure.

use crate::raft::ConsensusConfig;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Allowed heartbeat intervals. Several checks expect a healthy member to have responded within the last second.
const HEARTBEAT_INTERVALS: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_millis(500);
const MAX_ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum number of heartbeat intervals in the election timeout, so that a few late heartbeats cause no election.
const MIN_HEARTBEATS_PER_TIMEOUT: u32 = 5;

/// How often a leader sends heartbeats, and how long it may be silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    heartbeat_interval: Duration,
    /// The shortest wait before a campaign. The longest is `election_timeout`.
    min_campaign_delay: Duration,
    election_timeout: Duration,
}

/// Error returned for an invalid heartbeat interval or election timeout.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TimingError(String);

impl Default for Timing {
    fn default() -> Self {
        Self::of(&ConsensusConfig::default())
    }
}

impl Timing {
    /// Validates the two settings against each other.
    ///
    /// # Errors
    /// Fails if either is out of range, or if the timeout is shorter than five intervals.
    pub fn new(heartbeat_interval: Duration, election_timeout: Duration) -> Result<Self, TimingError> {
        if !HEARTBEAT_INTERVALS.contains(&heartbeat_interval) {
            let (min, max) = HEARTBEAT_INTERVALS.into_inner();
            let message = format!("--heartbeat-interval must be from {min:?} to {max:?}, not {heartbeat_interval:?}");
            return Err(TimingError(message));
        }
        let min = heartbeat_interval * MIN_HEARTBEATS_PER_TIMEOUT;
        if !(min..=MAX_ELECTION_TIMEOUT).contains(&election_timeout) {
            return Err(TimingError(format!(
                "--election-timeout must be from {min:?} ({MIN_HEARTBEATS_PER_TIMEOUT} times --heartbeat-interval) to \
                 {MAX_ELECTION_TIMEOUT:?}, not {election_timeout:?}"
            )));
        }
        Ok(Self { heartbeat_interval, min_campaign_delay: election_timeout / 2, election_timeout })
    }

    pub(crate) fn of(config: &ConsensusConfig) -> Self {
        Self {
            heartbeat_interval: Duration::from_millis(config.heartbeat_ms.max(1)),
            min_campaign_delay: Duration::from_millis(config.election_ms.0),
            election_timeout: Duration::from_millis(config.election_ms.1.max(1)),
        }
    }

    pub(crate) fn apply_to(self, config: &mut ConsensusConfig) {
        config.heartbeat_ms = millis(self.heartbeat_interval);
        config.election_ms = (millis(self.min_campaign_delay), millis(self.election_timeout));
    }

    /// Returns the interval between a leader's heartbeats.
    #[must_use]
    pub fn heartbeat_interval(self) -> Duration {
        self.heartbeat_interval
    }

    /// Returns how long a silent leader keeps its followers' support.
    #[must_use]
    pub fn election_timeout(self) -> Duration {
        self.election_timeout
    }

    /// Returns the wait before a campaign. `jitter` is from 0 to 1.
    pub(super) fn campaign_delay(self, jitter: f64) -> Duration {
        self.min_campaign_delay + self.election_timeout.saturating_sub(self.min_campaign_delay).mul_f64(jitter)
    }

    /// Returns the deadline of a Raft RPC, which covers a round trip and the receiver's synced writes.
    ///
    /// It must not exceed the time for which `rejoin` waits out the elections in which a member may have voted.
    pub(super) fn rpc_timeout(self) -> Duration {
        2 * self.election_timeout
    }

    /// Returns how long a call to the disk may take before it is a stall. That is far longer than on a slow disk, whose
    /// synced writes the election timeout must cover twice.
    pub(super) fn stall_timeout(self) -> Duration {
        (10 * self.election_timeout).clamp(Duration::from_secs(5), Duration::from_secs(20))
    }

    /// Returns how long a call to the disk may take before the disk is slow. A vote that waits for it has timed out by
    /// then.
    pub(super) fn slow_disk_timeout(self) -> Duration {
        self.rpc_timeout().clamp(Duration::from_secs(2), self.stall_timeout())
    }

    /// Returns how long a link to a running member must fail to count as broken. This outlasts the time for which the
    /// members disagree about one that has just started or stopped.
    pub(super) fn link_timeout(self) -> Duration {
        5 * self.election_timeout.max(Duration::from_secs(1))
    }

    /// Returns the deadline of a check of a link. Its result is known before the link that caused it counts as broken.
    pub(super) fn link_check_timeout(self) -> Duration {
        self.link_timeout() * 3 / 4
    }

    /// Returns how long a leader's links or entries may fail before it steps down. A hand-over has been tried by then,
    /// and a stream of small entries on a new connection.
    pub(super) fn step_down_timeout(self) -> Duration {
        8 * self.election_timeout.max(Duration::from_secs(1))
    }
}

/// Converts a duration to whole milliseconds.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_settings_against_each_other() {
        let new = |heartbeat, election| Timing::new(Duration::from_millis(heartbeat), Duration::from_millis(election));
        assert_eq!(new(100, 1_000), Ok(Timing::default()));
        for (heartbeat, election, flag) in [
            (9, 1_000, "--heartbeat-interval"),
            (501, 9_000, "--heartbeat-interval"),
            (300, 1_499, "--election-timeout must be from 1.5s"),
            (100, 30_001, "--election-timeout"),
        ] {
            assert!(new(heartbeat, election).unwrap_err().to_string().starts_with(flag), "{heartbeat} {election}");
        }
        let (timing, mut config) = (new(300, 1_500).unwrap(), ConsensusConfig::default());
        timing.apply_to(&mut config);
        assert_eq!(Timing::of(&config), timing);
    }
}
