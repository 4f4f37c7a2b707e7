//! Turns what the cluster reports into findings. `fairlead check`, `fairlead why` and `fairlead ui` share it.
//!
//! Each finding states its own severity, and whether it is incomplete or partial. [`health`] rates by those alone.

pub mod app_label;
pub mod check;
pub mod exposure;
pub mod findings;
pub mod health;
pub mod paths;
pub mod policy;
pub mod why;
pub mod workloads;
