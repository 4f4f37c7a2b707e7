//! Decides when a member campaigns, and when a leader gives up its leadership.
//!
//! `timers` sends heartbeats and starts elections when `election_timer` says so. `fast_failover` replaces a crashed
//! leader sooner. A leader transfers its role in `hand_over`, as a `drained` one must, or falls silent in `step_down`.

mod drained;
mod election_timer;
pub(super) mod fast_failover;
mod hand_over;
mod step_down;
mod timers;
