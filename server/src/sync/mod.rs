//! Synchronization of the cluster state to agents over delta streams.
//!
//! This module computes each node's view and its deltas with pure functions, serves one stream per node, records what
//! agents report back, and disconnects them when this server loses its quorum.
//!
//! Agents receive state, not events: a delta takes a view from one revision to another and coalesces all changes in
//! between.

pub mod board;
pub mod delta;
pub mod drift;
mod host_reports;
pub mod item;
pub mod links;
pub mod newest;
pub mod reach;
mod reports;
pub mod service;
pub mod session;
pub mod stamped;
pub mod told;
pub mod twins;
