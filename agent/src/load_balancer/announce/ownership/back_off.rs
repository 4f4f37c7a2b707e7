//! The growing waits that keep an address from moving back and forth between nodes.

use crate::load_balancer::announce::signature::NodeId;
use std::collections::VecDeque;
use std::time::Duration;

/// The wait after the second loss in a row. It doubles with each further one.
const FIRST_BACK_OFF: Duration = Duration::from_secs(2);
/// The longest wait after a loss, and so the longest that the back-off keeps an address with the wrong node.
const MAX_BACK_OFF: Duration = Duration::from_secs(30);
/// A loss that comes this long after the end of the last wait is unrelated, and counts as the first.
const LOSS_MEMORY: Duration = Duration::from_secs(60);
/// The first duration of [`Distrust`]. It is long because a move to a broken node is an outage.
const FIRST_DISTRUST: Duration = Duration::from_secs(60);
/// Its longest duration. A fault that no move cures then costs one move per node and hour.
const MAX_DISTRUST: Duration = Duration::from_secs(3_600);

/// [`Damping`] counts the moves of this period.
const MOVE_MEMORY: Duration = Duration::from_secs(600);
/// This many moves in that period are ordinary, as during maintenance.
const ORDINARY_MOVES: usize = 3;
/// The wait after the next move. It doubles with each further one.
const FIRST_DAMPING: Duration = Duration::from_secs(4);
const MAX_DAMPING: Duration = Duration::from_secs(300);
/// More moves than this would not lengthen the wait.
const MAX_MOVES: usize = 11;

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

/// Keeps an address that has moved often with its holder for a while. A dead one is not protected.
#[derive(Clone, Debug, Default)]
pub struct Damping {
    holder: Option<NodeId>,
    /// When the address has moved, the oldest first.
    moves: VecDeque<Duration>,
    until: Duration,
}

impl Damping {
    /// Records who answers for the address.
    pub fn record_holder(&mut self, holder: NodeId, now: Duration) {
        let has_moved = self.holder.replace(holder).is_some_and(|earlier| earlier != holder);
        if !has_moved {
            return;
        }
        self.moves.retain(|at| now < *at + MOVE_MEMORY);
        if self.moves.len() == MAX_MOVES {
            self.moves.pop_front();
        }
        self.moves.push_back(now);
        if let Some(doublings) = self.moves.len().checked_sub(ORDINARY_MOVES + 1) {
            let doublings = u32::try_from(doublings).unwrap_or(u32::MAX);
            self.until = now + doubled(FIRST_DAMPING, doublings).min(MAX_DAMPING);
        }
    }

    /// Returns when the wait ends.
    pub fn until(&self) -> Duration {
        self.until
    }

    /// Returns until when the address counts as moving more often than is ordinary.
    pub fn unstable_until(&self) -> Duration {
        let first_excess = self.moves.iter().rev().nth(ORDINARY_MOVES);
        first_excess.map_or(Duration::ZERO, |at| *at + MOVE_MEMORY)
    }
}

fn doubled(wait: Duration, times: u32) -> Duration {
    wait.saturating_mul(2_u32.saturating_pow(times))
}
