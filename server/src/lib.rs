//! A Fairlead server: consensus, storage, and the gRPC, REST and DNS APIs.
//!
//! The cluster state is a value, and one pure function in [`machine`] changes it. Everything else either proposes a
//! change or renders a snapshot of that value. docs/architecture.md shows which module may import which.

pub mod api;
pub mod cluster;
#[cfg(not(without_compat))]
mod compat;
pub mod config;
pub mod controller;
pub mod dns;
mod error;
pub mod http;
#[doc(hidden)]
pub mod internal;
pub mod kube;
pub mod maintenance;
pub mod metrics;
mod object_metrics;
pub mod pki;
pub mod raft;
mod run;
pub mod runtime;
pub mod storage;
pub mod sync;
pub mod transport;

use fairlead_proto::internal::failover_timers;

pub use config::{Config, RunOptions, TlsConfig};
pub use error::ServerError;
pub use fairlead_server_machine as machine;
pub use run::run_with;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::*;
