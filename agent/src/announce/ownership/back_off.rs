//! The growing waits that keep an address from moving back and forth between nodes.

use std::time::Duration;

/// The wait after the second loss in a row. It doubles with each further one.
const FIRST_BACK_OFF: Duration = Duration::from_secs(2);
/// The longest wait after a loss, and so the longest that the back-off keeps an address with the wrong node.
const MAX_BACK_OFF: Duration = Duration::from_secs(30);
/// A loss that comes this long after the end of the last wait is unrelated, and counts as the first.
const LOSS_MEMORY: Duration = Duration::from_secs(60);
/// The first duration of [`Distrust`]. It is long because every move ends the connections through the holder.
const FIRST_DISTRUST: Duration = Duration::from_secs(60);
/// Its longest duration. A fault that no move cures then costs one move per node and hour.
const MAX_DISTRUST: Duration = Duration::from_secs(3_600);

/// Makes a node that keeps losing an address wait before it displaces a live holder. A dead one is not protected.
#[derive(Clone, Debug)]
pub struct BackOff {
    /// The number of losses in a row.
    losses: u32,
    until: Duration,
}

impl BackOff {
    pub fn new(now: Duration) -> Self {
        Self { losses: 0, until: now }
    }

    /// Records that this node has lost the address to a higher term.
    pub fn count_loss(&mut self, now: Duration) {
        let is_repeated = self.losses > 0 && now < self.until + LOSS_MEMORY;
        if is_repeated {
            self.losses = self.losses.saturating_add(1);
            self.until = now + doubled(FIRST_BACK_OFF, self.losses - 2).min(MAX_BACK_OFF);
        } else {
            // A single loss is an ordinary failover.
            self.losses = 1;
            self.until = now;
        }
    }

    /// Returns when the wait ends.
    pub fn until(&self) -> Duration {
        self.until
    }

    pub fn is_over(&self, now: Duration) -> bool {
        now >= self.until
    }
}

/// Keeps a node from taking an address over again and again for failed path tests, none of which has passed since.
/// The fault may be in its own firewall, or in all nodes', and then no move helps.
#[derive(Clone, Debug, Default)]
pub struct Distrust {
    takeovers: u32,
    until: Duration,
}

impl Distrust {
    /// Records a takeover that rests on a failed path test.
    pub fn raise(&mut self, now: Duration) {
        self.until = now + doubled(FIRST_DISTRUST, self.takeovers).min(MAX_DISTRUST);
        self.takeovers = self.takeovers.saturating_add(1);
    }

    pub fn is_over(&self, now: Duration) -> bool {
        now >= self.until
    }
}

fn doubled(wait: Duration, times: u32) -> Duration {
    wait.saturating_mul(2_u32.saturating_pow(times))
}
