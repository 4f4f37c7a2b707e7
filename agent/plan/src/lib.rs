//! Rule planning: computes the kernel rules for a node's view, and the operations that install them.
//!
//! [`service`] describes what a Service requires of any data plane. Each [`Plane`] turns that description into rules,
//! and a difference between rules into operations. [`compile()`] does this for a whole view. All of it is pure: no IO,
//! no clock and no randomness.

pub mod chain_names;
pub mod closing;
#[cfg(not(without_compat))]
mod compat;
pub mod ejection;
mod eligibility;
mod endpoint_state;
// Unlike the rest of `compat`, every build needs this.
#[path = "compat/extensions.rs"]
mod extensions;
mod facts;
mod family;
mod first_choice;
pub mod flows;
mod hash;
pub mod host;
#[doc(hidden)]
pub mod internal;
pub mod iptables;
pub mod ipvs;
pub mod nftables;
mod packet_path;
mod patience;
pub mod plane;
mod protocol;
pub mod published;
pub mod release;
mod retry;
pub mod service;
mod service_index;
pub mod slow_start;
mod topology;
pub mod trace;

pub use chain_names::{ChainNames, InvalidPrefix};
pub use facts::NodeFacts;
pub use family::Family;
pub use host::HostFacts;
pub use iptables::IptablesPlane;
pub use ipvs::IpvsPlane;
pub use nftables::NftablesPlane;
pub use plane::compile::{self, Change, Changes, Desired, KernelUpdate, compile};
pub use plane::{DiffStyle, Plane};
pub use topology::Topology;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::*;
