//! Fairlead's API definitions and the pure model shared by servers, agents and the CLI.
//!
//! The model is synchronous and free of IO, clocks and randomness. The crate also holds what the programs share besides
//! it: [`fs`] writes files, [`text`] reads its caller's input, and [`hangs`] reads the clock. The modules behind the `rpc`
//! feature, such as TLS and task supervision, are the only ones that use the network, tokio or tonic.
//!
//! Deliberately injected bugs (the `mutants` feature) and failpoints act on the process and its host. They and network
//! simulation are not available in release builds.

pub mod build_info;
#[cfg(not(without_compat))]
mod compat;
pub mod convert;
pub mod digest;
#[cfg(feature = "rpc")]
pub mod enroll;
pub mod error_chain;
pub mod failpoint;
pub mod fs;
#[cfg(feature = "rpc")]
pub mod half_open;
pub mod hangs;
#[cfg(feature = "rpc")]
pub mod host_check;
pub mod internal;
pub mod json;
pub mod lock;
pub mod manifest;
pub mod metric;
pub mod model;
pub mod mutant;
#[cfg(feature = "rpc")]
pub mod resolve;
#[cfg(feature = "rpc")]
pub mod simulation;
#[cfg(feature = "rpc")]
pub mod tasks;
pub mod text;
#[cfg(feature = "rpc")]
pub mod tls;
pub mod token;
#[cfg(feature = "rpc")]
pub mod trace;
pub mod view;
pub mod wire;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::*;

/// The public API, `fairlead.v1`.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod v1 {
    include!(concat!(env!("OUT_DIR"), "/fairlead.v1.rs"));
}

/// Maximum size in bytes of a gRPC message between cluster components, in either direction. Client requests have a
/// lower limit.
pub const MAX_MESSAGE_BYTES: usize = 64 * 1024 * 1024;

/// The encoded `FileDescriptorSet` of every .proto file, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
