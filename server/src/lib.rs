//! A Fairlead server: consensus, state, and the faces that read and change it.
//!
//! The cluster is a value (`machine`); every change to it is one pure function; everything else proposes a change or
//! renders the value.

pub mod api;
pub mod cluster;
pub mod config;
pub mod controller;
mod error;
pub mod http;
pub mod kube;
pub mod maintenance;
pub mod metrics;
pub mod pki;
pub mod raft;
pub mod storage;
pub mod sync;

mod run;
pub mod runtime;
pub mod transport;

pub use config::{Config, TlsConfig};
pub use error::ServerError;
pub use run::run;
