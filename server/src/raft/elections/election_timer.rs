//! Decides when a leader's lease has expired and when to campaign. Pure: the caller supplies time and randomness.
//!
//! Only liveness depends on these decisions. Reads and writes are safe whatever they are.

use crate::raft::Timing;
use std::time::Duration;

/// The resolution of the timer while a decision may be near.
const TICKS_PER_HEARTBEAT: u32 = 4;
/// Its resolution while the leader is being heard.
const CALM_TICKS_PER_TIMEOUT: u32 = 4;

/// What a member's vote makes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) enum Role {
    Leader,
    Follower,
    /// It has voted for a candidate, possibly itself, that has not become the leader yet.
    Electing,
}

/// What happened since the previous tick.
#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct Tick {
    pub(in crate::raft) role: Role,
    /// Whether the vote changed, the leader made contact or, on the leader, a quorum responded.
    pub(in crate::raft) progressed: bool,
    /// How long ago that was.
    pub(in crate::raft) progress_age: Duration,
    pub(in crate::raft) elapsed: Duration,
    /// How much longer an election takes here than with a fast network and disk.
    pub(in crate::raft) allowance: Duration,
    /// A random number from 0 to 1.
    pub(in crate::raft) jitter: f64,
}

/// What to do until the next tick.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::raft) struct Decision {
    /// The current leader no longer has a claim on this member's vote. If it is this member, it refuses writes.
    pub(in crate::raft) lease_expired: bool,
    /// Send no heartbeats, so that followers that can receive from this leader but not reply elect another.
    pub(in crate::raft) pause_heartbeats: bool,
    pub(in crate::raft) campaign: bool,
}

pub(in crate::raft) struct ElectionTimer {
    timing: Timing,
    /// Time since the last progress.
    silence: Duration,
    /// The silence at which the next campaign starts.
    campaign_at: Duration,
    /// Whether the last progress was a vote that has not led to a leader.
    is_electing: bool,
    /// Whether the last tick found a leader that is being heard.
    is_calm: bool,
}

impl ElectionTimer {
    pub(in crate::raft) fn new(timing: Timing, jitter: f64) -> Self {
        Self {
            timing,
            silence: Duration::ZERO,
            campaign_at: timing.campaign_delay(jitter),
            is_electing: false,
            is_calm: false,
        }
    }

    /// Returns the time until the next tick.
    pub(in crate::raft) fn period(&self) -> Duration {
        if self.is_calm {
            self.timing.election_timeout() / CALM_TICKS_PER_TIMEOUT
        } else {
            self.timing.heartbeat_interval() / TICKS_PER_HEARTBEAT
        }
    }

    pub(in crate::raft) fn advance(&mut self, tick: Tick) -> Decision {
        let (timeout, delay) = (self.timing.election_timeout(), self.timing.campaign_delay(tick.jitter));
        // A stall of this member, such as a slow write of its vote, says nothing about the others.
        let elapsed = tick.elapsed.min(self.period().max(self.timing.heartbeat_interval()));
        self.is_calm = tick.progressed && tick.role != Role::Electing;
        if tick.progressed {
            self.silence = tick.progress_age.min(elapsed);
            self.campaign_at = match tick.role {
                Role::Leader | Role::Follower => timeout + delay,
                // The previous election may have been cut short, because another member is slower than this one knows.
                Role::Electing if self.is_electing => timeout + delay + tick.allowance,
                Role::Electing => delay + tick.allowance,
            };
            self.is_electing = tick.role == Role::Electing;
        } else {
            self.silence += elapsed;
        }
        let overdue = self.silence.checked_sub(timeout);
        // Pauses alternate with attempts. Each is as long as a follower needs to campaign.
        let is_pause = overdue.is_some_and(|overdue| (overdue.as_nanos() / (2 * timeout).as_nanos()).is_multiple_of(2));
        let campaign = tick.role != Role::Leader && self.silence >= self.campaign_at;
        if campaign {
            self.campaign_at = self.silence + delay + tick.allowance;
        }
        Decision { lease_expired: overdue.is_some(), pause_heartbeats: tick.role == Role::Leader && is_pause, campaign }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP_MS: u64 = 25;

    fn tick(role: Role) -> Tick {
        Tick {
            role,
            progressed: false,
            progress_age: Duration::ZERO,
            elapsed: Duration::from_millis(STEP_MS),
            allowance: Duration::ZERO,
            jitter: 0.0,
        }
    }

    /// Returns the times in milliseconds, within 6 s of the last progress, at which `flag` becomes set.
    fn onsets(timer: &mut ElectionTimer, tick: Tick, flag: fn(Decision) -> bool) -> Vec<u64> {
        assert_eq!(timer.advance(Tick { progressed: true, ..tick }), Decision::default());
        let mut was_set = false;
        let is_onset = |_: &u64| {
            let is_set = flag(timer.advance(tick));
            !std::mem::replace(&mut was_set, is_set) && is_set
        };
        (1..=6_000 / STEP_MS).map(|step| step * STEP_MS).filter(is_onset).collect()
    }

    fn timer() -> ElectionTimer {
        ElectionTimer::new(Timing::default(), 0.0)
    }

    #[test]
    fn follower_campaigns_after_the_lease_and_a_random_delay() {
        let follower = tick(Role::Follower);
        assert_eq!(onsets(&mut timer(), follower, |decision| decision.lease_expired), [1_000]);
        assert_eq!(onsets(&mut timer(), follower, |decision| decision.campaign)[..2], [1_500, 2_000]);
        let slowest = Tick { jitter: 1.0, allowance: Duration::from_secs(2), ..follower };
        assert_eq!(onsets(&mut timer(), slowest, |decision| decision.campaign), [2_000, 5_000]);
    }

    #[test]
    fn slow_and_repeated_elections_get_more_time() {
        let (mut timer, electing) = (timer(), Tick { allowance: Duration::from_millis(800), ..tick(Role::Electing) });
        assert_eq!(onsets(&mut timer, electing, |decision| decision.campaign)[0], 1_300);
        assert_eq!(onsets(&mut timer, electing, |decision| decision.campaign)[0], 2_300);
        onsets(&mut timer, tick(Role::Follower), |decision| decision.campaign);
        assert_eq!(onsets(&mut timer, electing, |decision| decision.campaign)[0], 1_300);
    }

    #[test]
    fn leader_without_a_quorum_pauses_its_heartbeats_periodically() {
        let leader = tick(Role::Leader);
        assert_eq!(onsets(&mut timer(), leader, |decision| decision.pause_heartbeats), [1_000, 5_000]);
        assert_eq!(onsets(&mut timer(), leader, |decision| decision.lease_expired), [1_000]);
        assert_eq!(onsets(&mut timer(), leader, |decision| decision.campaign), [0; 0]);
    }

    #[test]
    fn rare_ticks_do_not_delay_a_campaign() {
        for last_heartbeat_ms in (1_000..1_300).step_by(10) {
            let last_heartbeat = Duration::from_millis(last_heartbeat_ms);
            let (mut timer, mut now, mut calm_ticks) = (timer(), Duration::ZERO, 0);
            loop {
                let (elapsed, progressed) = (timer.period(), now < last_heartbeat);
                now += elapsed;
                calm_ticks += u32::from(progressed);
                let progress_age = now.saturating_sub(last_heartbeat);
                if timer.advance(Tick { progressed, progress_age, elapsed, ..tick(Role::Follower) }).campaign {
                    break;
                }
            }
            assert!((1_500..1_525).contains(&now.abs_diff(last_heartbeat).as_millis()), "{now:?}");
            assert!(calm_ticks <= 7, "{calm_ticks}");
        }
    }

    #[test]
    fn own_stall_does_not_expire_the_lease() {
        let stalled = Tick { elapsed: Duration::from_secs(60), ..tick(Role::Leader) };
        assert_eq!(timer().advance(stalled), Decision::default());
    }
}
