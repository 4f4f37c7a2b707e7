//! Background controllers that keep the replicated state up to date.
//!
//! On the leader, they detect failed nodes and expire their leases, check that the members' states are consistent, raise
//! the machine version, delete old Events and the pods of deleted Nodes, maintain the `kubernetes` Service and write the
//! status of Deployments. Only [`overlaps`] acts on every member, because it inspects the member's own host.

pub mod apiservers;
pub(crate) mod apps;
pub mod consistency_check;
pub mod events;
pub(crate) mod failure_detector;
pub mod lease;
pub(crate) mod orphaned_pods;
pub mod overlaps;
pub mod version;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::controller::*;
