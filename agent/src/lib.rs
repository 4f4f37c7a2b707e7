//! The node agent: programs the kernel from the latest view of the cluster and reports the status of the node's pods.
//!
//! `sync` applies the servers' deltas to the view, `reconcile` updates the kernel to match it, and `probe` runs the
//! pods' probes. Only `plan` decides what the rules contain, and `kernel` installs them.
//!
//! Invariant: losing the servers, or stopping or restarting the agent, removes no rule.

mod compat;
pub mod config;
pub mod diagnostics;
mod error;
pub mod health;
pub mod host;
pub mod kernel;
pub mod metrics;
pub mod probe;
pub mod reconcile;
mod run;
pub mod sync;
pub mod view;
pub mod workload;

pub use config::{Config, Mode, Security};
pub use run::modes::{clean, resolve as resolve_mode};
