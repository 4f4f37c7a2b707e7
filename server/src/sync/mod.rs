//! Synchronization of the cluster state to agents over delta streams.
//!
//! This module computes each node's view and its deltas with pure functions, serves one stream per node, records what
//! agents report back, and disconnects them when this server loses its quorum.
//!
//! Agents receive state, not events: a delta takes a view from one revision to another and coalesces all changes in
//! between.

mod address_reports;
pub mod cache_updater;
pub(crate) mod catch_up;
pub mod delta;
pub mod delta_cache;
pub(crate) mod drained_pods;
pub mod drift;
pub mod duplicate_agents;
pub mod encoded_delta;
pub(crate) mod expiry;
mod host_reports;
pub(crate) mod members;
pub(crate) mod node_claims;
pub mod node_progress;
pub(crate) mod paths;
mod pod_reports;
pub(crate) mod policy_items;
pub mod quorum_check;
pub(crate) mod rate_limit;
mod registration;
pub mod service;
pub mod session;
pub mod stream_registry;
pub(crate) mod suspicions;
pub mod view_items;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::sync::*;
