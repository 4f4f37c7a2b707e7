//! Synchronization of the cluster state to agents over delta streams.
//!
//! This module computes each node's view and its deltas with pure functions, serves one stream per node, records what
//! agents report back, and disconnects them when this server loses its quorum.
//!
//! Agents receive state, not events: a delta takes a view from one revision to another and coalesces all changes in
//! between.

pub mod delta;
pub mod delta_cache;
pub mod drift;
pub mod duplicate_agents;
pub mod encoded_delta;
mod host_reports;
pub mod item;
pub mod links;
pub mod newest;
pub mod node_progress;
pub mod quorum_check;
mod reports;
pub mod service;
pub mod session;
