//! The gRPC face: `objects` (reading, writing, watching), `cluster` (status, programmed, data planes), `admit` (pure
//! admission), `served` (how clients get the objects) and `status` (the one table of errors).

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
