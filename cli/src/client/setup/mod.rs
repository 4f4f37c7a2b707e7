//! The commands `init`, `join` and `leave`, which make this host part of a cluster and take it out again.
//!
//! - `init` and `join` examine the host and decide on a plan, with the help of [`super::installation`].
//! - `install` saves a record of the plan and of the host, and then carries the plan out.
//! - On a host that is set up, `change` derives a new plan from the recorded one, and `install` carries that out too.
//! - `leave` takes the host out of the cluster, and `uninstall` restores what the record describes.
//!
//! Invariant: nothing changes before the record is saved, and every later step can be repeated. Only the run that saved
//! the record undoes it after a failure, because the cluster may have been used since.

mod change;
pub mod init;
mod install;
pub mod join;
pub mod leave;
mod membership;
mod program;
mod uninstall;
mod units;
