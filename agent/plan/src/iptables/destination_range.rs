//! The ranges of addresses and of ports by which `dispatch` splits a shared chain.

use crate::Family;
use crate::iptables::extra_match::ExtraMatch;
use crate::iptables::rule::{NetMatch, Rule};
use crate::service::Protocol;
use ipnet::IpNet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

/// The number of bits by which a range is split.
const SPLIT_BITS: u8 = 4;

/// The part of a packet's destination that a range restricts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Field {
    Address(Family),
    Port(Protocol),
}

impl Field {
    /// Returns the field and the value that an entry of a shared chain matches: its address or, for a NodePort, its
    /// port.
    pub(super) fn of_entry(entry: &Rule) -> Option<(Self, u128)> {
        match entry.destination.map(|destination| destination.net.addr()) {
            Some(IpAddr::V4(address)) => Some((Self::Address(Family::V4), address.to_bits().into())),
            Some(IpAddr::V6(address)) => Some((Self::Address(Family::V6), address.to_bits())),
            None => Some((Self::Port(entry.protocol?), entry.destination_port?.into())),
        }
    }

    fn bits(self) -> u8 {
        match self {
            Self::Address(Family::V4) => 32,
            Self::Address(Family::V6) => 128,
            Self::Port(_) => 16,
        }
    }
}

/// The values of a field that have a common prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DestinationRange {
    field: Field,
    first: u128,
    /// The number of bits after the prefix.
    free_bits: u8,
}

impl DestinationRange {
    /// Returns the range of all values of `field`.
    pub(super) fn all(field: Field) -> Self {
        Self { field, first: 0, free_bits: field.bits() }
    }

    pub(super) fn values(self) -> RangeInclusive<u128> {
        self.first..=self.first | low_bits(self.free_bits)
    }

    pub(super) fn can_split(self) -> bool {
        match self.field {
            Field::Address(_) => self.free_bits > 0,
            // iptables-save would print a range of one port as a plain port, which would look like drift.
            Field::Port(_) => self.free_bits > SPLIT_BITS,
        }
    }

    /// Returns the part of this range that contains `value`. [`Self::can_split`] must hold.
    pub(super) fn part_with(self, value: u128) -> Self {
        let free_bits = self.free_bits - SPLIT_BITS;
        Self { field: self.field, first: value & !low_bits(free_bits), free_bits }
    }

    /// Returns a rule without a target that matches this range.
    #[allow(clippy::cast_possible_truncation, reason = "a value is no wider than its field")]
    pub(super) fn rule(self) -> Rule {
        let address: IpAddr = match self.field {
            Field::Address(Family::V4) => Ipv4Addr::from_bits(self.first as u32).into(),
            Field::Address(Family::V6) => Ipv6Addr::from_bits(self.first).into(),
            Field::Port(protocol) => {
                let last = *self.values().end();
                let ports = ExtraMatch::DestinationPorts(self.first as u16..=last as u16);
                return Rule { protocol: Some(protocol), ..Rule::matching(&ports) };
            }
        };
        let net = IpNet::new_assert(address, self.field.bits() - self.free_bits);
        Rule { destination: Some(NetMatch { negated: false, net }), ..Rule::commented("Services in this range") }
    }
}

impl fmt::Display for DestinationRange {
    /// Formats the text that the name of the range's chain is hashed from.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let field = match self.field {
            Field::Address(_) => "address",
            Field::Port(protocol) => protocol.name(),
        };
        write!(f, "{field} {}/{}", self.first, self.free_bits)
    }
}

/// Returns the number whose lowest `count` bits are set.
fn low_bits(count: u8) -> u128 {
    !u128::MAX.unbounded_shl(count.into())
}
