//! The gRPC API on the client port.
//!
//! Every call passes through [`guard`], which authenticates, authorizes and limits it. [`objects`] reads, writes and
//! watches objects, [`cluster`] reports cluster and data plane status, and [`status`] maps errors to gRPC statuses.

pub mod access;
pub mod admit;
pub mod answer;
mod authorities;
pub mod authz;
pub mod bearer;
mod bootstrap;
pub mod busy;
mod claims;
pub mod cluster;
pub mod guard;
pub mod list;
pub mod maintenance;
pub mod members;
pub mod objects;
pub mod past;
pub mod served;
pub mod status;
pub mod turns;
mod user_tokens;
pub mod watches;
pub mod workloads;
