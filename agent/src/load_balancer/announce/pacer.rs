//! Paces ARP or NDP frames, because switches drop those beyond a rate. Pure.

use crate::plan::Family;
use std::net::IpAddr;
use std::time::Duration;

/// Number of frames that may be sent at once.
const BURST: u32 = 10;
/// At most this many frames count against the budget, so that a flood of replies has no lasting effect.
const MAX_BACKLOG: u32 = 2 * BURST;
/// However many replies are sent, paced frames get one slot in this many.
const GUARANTEED_SHARE: u32 = 4;

/// One budget for ARP and one for NDP.
#[derive(Debug)]
pub struct Pacers {
    ipv4: Pacer,
    ipv6: Pacer,
}

impl Pacers {
    pub fn new(packets_per_second: u32) -> Self {
        Self { ipv4: Pacer::new(packets_per_second), ipv6: Pacer::new(packets_per_second) }
    }

    /// Returns the budget that frames about `ip` count against.
    pub fn for_address(&mut self, ip: IpAddr) -> &mut Pacer {
        if ip.is_ipv4() { &mut self.ipv4 } else { &mut self.ipv6 }
    }

    /// Returns when the next paced frame of a family may be sent.
    pub fn ready_at(&self, family: Family) -> Duration {
        match family {
            Family::V4 => self.ipv4.ready_at(),
            Family::V6 => self.ipv6.ready_at(),
        }
    }
}

/// The budget of one IP family. Every frame counts, but only announcements and probes of addresses wait for it.
#[derive(Debug)]
pub struct Pacer {
    /// The time between two frames at an even rate.
    interval: Duration,
    /// When the frames so far would have been sent at that rate.
    busy_until: Duration,
    /// When the last paced frame was sent.
    last_paced: Duration,
}

impl Pacer {
    fn new(packets_per_second: u32) -> Self {
        let interval = Duration::from_secs(1) / packets_per_second.max(1);
        Self { interval, busy_until: Duration::ZERO, last_paced: Duration::ZERO }
    }

    /// Returns when the next paced frame may be sent.
    fn ready_at(&self) -> Duration {
        let within_burst = self.busy_until.saturating_sub(self.interval * (BURST - 1));
        let guaranteed = self.last_paced + self.interval * GUARANTEED_SHARE;
        within_burst.min(guaranteed)
    }

    /// Counts a frame that has waited for [`Self::ready_at`].
    pub fn spend(&mut self, now: Duration) {
        self.last_paced = now;
        self.count(now);
    }

    /// Counts a frame that could not wait.
    pub fn count(&mut self, now: Duration) {
        // Time that has passed unused is not saved up.
        let start = self.busy_until.max(now);
        let limit = now + self.interval * MAX_BACKLOG;
        self.busy_until = (start + self.interval).min(limit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many paced frames are sent in ten seconds, beside one reply every `reply_interval_ms`.
    fn paced_frames(reply_interval_ms: u64) -> usize {
        let mut pacer = Pacer::new(40);
        let send = |ms: &u64| {
            let now = Duration::from_millis(*ms);
            if ms % reply_interval_ms == 1 {
                pacer.count(now);
            }
            let is_ready = pacer.ready_at() <= now;
            if is_ready {
                pacer.spend(now);
            }
            is_ready
        };
        (0..10_000).filter(send).count()
    }

    #[test]
    fn replies_use_up_the_rate_but_starve_nothing() {
        assert_eq!(paced_frames(20_000), 408);
        assert_eq!(paced_frames(100), 309);
        assert!((100..120).contains(&paced_frames(2)));
    }
}
