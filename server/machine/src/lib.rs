//! The replicated state machine: the cluster [`State`] and [`apply()`], the pure function that changes it.
//!
//! Invariants, which the tests check against randomly generated command sequences:
//! - [`apply()`] is total and deterministic. It uses no clock, randomness, IO or unordered map, and it can reject an
//!   entry but cannot fail. Two servers that applied the same entries have the same digest.
//! - Revisions have no gaps within a history (see [`fork`]). An entry that changes k objects takes k consecutive
//!   revisions, with each cause before its effects.
//! - The pools match the Services. Every ClusterIP and NodePort in use has exactly one owner, and no others are
//!   allocated.
//! - The Endpoints of a Service with a selector equal [`derive::derive`] of its pods and nodes. The Endpoints of every
//!   Service end with the endpoints from its EndpointSlices (see [`slices`]).
//! - A LoadBalancer address belongs to one Service, or to Services that may share it, and has at most one owner.
//! - `from_records(records(s)) == s`, with the same digest.

pub mod access;
mod access_commands;
pub mod address_reports;
pub mod allocate;
mod applied;
mod apply;
mod balancer;
mod balancer_index;
mod change;
mod chunked_queue;
pub mod clock;
mod conflicts;
mod dedupe;
mod delete;
pub mod derive;
mod endpoint_hosts;
mod endpoint_size;
pub mod expansion;
mod families;
pub mod fork;
pub mod history;
mod host_reports;
pub mod hosts;
#[doc(hidden)]
pub mod internal;
mod label_index;
pub mod large_endpoints;
pub mod members;
mod node_addresses;
mod nodes;
mod outages;
mod outcome;
mod outside_machines;
mod packed;
pub mod pod_network;
mod pod_network_commands;
mod policy_mode;
mod put;
mod quota;
pub mod ranges;
mod readdress;
mod records;
pub mod reservations;
mod same_spec;
mod service;
pub mod slices;
mod snapshot;
mod state;
mod tiers;
mod transaction;
pub mod version;

#[cfg(not(without_compat))]
mod compat;
#[cfg(any(test, feature = "fixtures"))]
#[allow(missing_docs, clippy::expect_used, clippy::new_without_default, clippy::panic, clippy::unwrap_used)]
pub mod fixtures;
#[cfg(test)]
mod tests;

pub use applied::{Applied, TouchedRecords};
pub use apply::{apply, apply_partial};
pub use change::{Change, Encoded};
pub use delete::{BUILTIN_NAMESPACES, check_delete_preconditions};
pub use derive::{ADDRESS_CONFLICT, CIDR_CONFLICT, IPV6_CONFLICT};
pub use outcome::modified;
pub use packed::{Packed, StoredObject, is_stored_decoded};
pub use records::DecodeError;
pub use snapshot::Snapshot;
pub use state::{FORMAT_VERSION, Settings, State};
pub use version::MACHINE_VERSION;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::*;
