//! Agents' delta streams: what a node must know (`item`, `delta`, pure), each node's stream (`service`, `session`), what the nodes
//! said back (`board`, `reports`, `host_reports`), and whether they are better off elsewhere (`reach`). State, not events: a view is taken from one
//! revision to another, whatever lies between.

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
