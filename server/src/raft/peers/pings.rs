//! What pings have shown about one member, and when it gets the next. Pure; callers pass the time.

use fairlead_proto::internal::v1::PingResponse;
use std::time::{Duration, Instant};

/// Interval between pings to a member that fails, is late or has changed its distance.
pub(in crate::raft) const PING_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between pings to any other member.
pub(in crate::raft) const CALM_PING_INTERVAL: Duration = Duration::from_secs(1);
/// A round trip may differ from the usual one by a quarter of that, plus this much.
const USUAL_JITTER: Duration = Duration::from_millis(10);
/// A heartbeat that has waited this long suggests a dead connection, which only a ping would replace.
const OVERDUE_HEARTBEAT: Duration = Duration::from_millis(50);

/// The last ping to a member and the last one from it.
#[derive(Default)]
pub(in crate::raft) struct Pings {
    /// When the last ping that has ended was sent.
    pub(in crate::raft) sent_at: Option<Instant>,
    /// Set if the last ping was answered, so that the next one does not have to connect first.
    pub(in crate::raft) response: Option<PingResponse>,
    /// Whether it was answered after the usual round trip.
    pub(in crate::raft) was_as_usual: bool,
    pub(in crate::raft) received_at: Option<Instant>,
    /// The number of pings in a row that have timed out.
    pub(in crate::raft) missed: u32,
    /// When the first heartbeat was sent that the member has not answered, unless a ping has ended since.
    pub(in crate::raft) awaits_heartbeat_since: Option<Instant>,
}

impl Pings {
    /// Returns whether to ping now. It is asked once per [`PING_INTERVAL`].
    pub(in crate::raft) fn is_due(&self, now: Instant) -> bool {
        let is_overdue = self.awaits_heartbeat_since.is_some_and(|since| now >= since + OVERDUE_HEARTBEAT);
        let is_recent = self.sent_at.is_some_and(|at| now + PING_INTERVAL / 2 < at + CALM_PING_INTERVAL);
        is_overdue || !is_recent || !self.was_as_usual
    }
}

pub(in crate::raft) fn is_as_usual(round_trip: Duration, usual: Duration) -> bool {
    round_trip.abs_diff(usual) <= usual / 4 + USUAL_JITTER
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_that_answers_as_usual_is_pinged_rarely() {
        let start = Instant::now();
        let first_due = |pings: Pings| (1..9).find(|ticks| pings.is_due(start + PING_INTERVAL * *ticks));
        let calm = || Pings { sent_at: Some(start), was_as_usual: true, ..Pings::default() };
        assert_eq!(first_due(calm()), Some(4));
        assert_eq!(first_due(Pings { was_as_usual: false, ..calm() }), Some(1));
        assert_eq!(first_due(Pings { awaits_heartbeat_since: Some(start + PING_INTERVAL), ..calm() }), Some(2));
        assert!(!is_as_usual(Duration::from_millis(80), Duration::from_millis(1)));
    }
}
