//! The cluster's CAs, each member's certificate files, revocations, and caller identities.
//!
//! There are two CAs, so that no node or user certificate is accepted on the peer port. The `peer` CA secures traffic
//! between members. The `client` CA signs the certificates of nodes, users and the servers' client-facing ports. Both
//! are stored in the replicated state, so every member can sign and backups are complete. A member's own certificates
//! are files.

pub mod authority;
pub mod files;
pub mod identity;
pub mod repair;
pub mod revocation;
pub(crate) mod sightings;

pub use authority::{Purpose, Subject};
pub use identity::Identity;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::pki::*;
