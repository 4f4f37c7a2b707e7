//! IP address families.

use std::net::IpAddr;

/// An IP address family. Each family has its own kernel tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// Both address families.
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// Returns the family of `address`.
    #[must_use]
    pub fn from_ip(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }
}
