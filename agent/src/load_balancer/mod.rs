//! Attracts the traffic for this node's LoadBalancer addresses.
//!
//! [`announce`] does so with ARP, NDP or exported routes. Where a cloud ignores those, [`address_hook`] runs the
//! administrator's program.

pub(crate) mod address_hook;
pub mod announce;
