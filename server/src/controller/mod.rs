//! Controllers that run only on the leader.
//!
//! They expire node leases, check that the members' states are consistent, raise the machine version, delete old Events
//! and maintain the `kubernetes` Service.

pub mod apiservers;
pub mod consistency_check;
pub mod events;
pub mod lease;
pub mod overlaps;
pub mod version;

#[doc(hidden)]
pub use crate::compat::controller::*;
