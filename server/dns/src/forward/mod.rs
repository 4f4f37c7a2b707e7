//! Forwards queries for names outside the cluster to upstream name servers, and caches the answers.
//!
//! These modules do no IO and read no clock:
//! - `config` parses `--dns-upstream`, `limits` holds the timings and bounds, and `question` the shared types.
//! - `wire` encodes queries and matches responses to them.
//! - `chain` drops the records that do not answer the question.
//! - `cache` stores the rest.
//! - `health` tracks whether an upstream is up, down or looping, and `order` decides whose answer counts.
//!
//! These build on them:
//! - `exchange` sends a question to one upstream, over a `connection`.
//! - `name_server` adds health checks and loop probes.
//! - `routes` chooses the upstreams for a name, and `failover` asks them in turn.
//! - `forwarder` is the entry point, `report` adds what diagnostics need, and `bypass` serves this process itself.
//!
//! The caller decides which clients may use the [`Forwarder`].

mod bypass;
mod cache;
mod chain;
mod config;
mod connection;
mod exchange;
mod failover;
mod forwarder;
mod health;
mod limits;
mod name_server;
mod order;
mod question;
mod report;
mod routes;
#[cfg(test)]
mod tests;
mod wire;

pub use bypass::lookup_directly;
pub use config::{ForwardConfig, Upstream, UpstreamError};
pub use forwarder::Forwarder;
pub use question::{ForwardError, Question, Resolved};
