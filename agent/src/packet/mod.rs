//! Builds, parses, filters and exchanges the packets that the agent writes itself.
//!
//! | Job | Modules |
//! |---|---|
//! | Wire formats | [`ethernet`], [`ip`], [`tcp`], [`arp`], [`ndp`], and the [`checksum`] that they share |
//! | ARP and NDP behind one interface | [`neighbor`] |
//! | Socket filters | [`bpf`] |
//! | Sending and receiving frames | [`socket`], the only module here that does IO |
//!
//! Invariants:
//! - A parser takes any bytes without a panic, and returns `None` for what it does not accept.
//! - Nothing here depends on another module of the agent. What a packet means to a feature belongs to that feature.
//!
//! May use no other folder.

pub mod arp;
pub mod bpf;
pub mod checksum;
pub(crate) mod echo;
pub mod ethernet;
#[cfg(test)]
pub mod fixtures;
pub mod ip;
pub mod ndp;
pub mod neighbor;
pub mod reader;
pub mod socket;
pub mod tcp;

pub use ethernet::{Mac, format_mac};

/// Returns the protocol of Services that has this number in an IP header.
pub(crate) fn protocol_of(number: u8) -> Option<crate::plan::service::Protocol> {
    use crate::plan::service::Protocol;
    match number {
        6 => Some(Protocol::Tcp),
        17 => Some(Protocol::Udp),
        132 => Some(Protocol::Sctp),
        _ => None,
    }
}
