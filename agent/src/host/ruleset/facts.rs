//! What is known about a packet when it reaches a base chain, and whether a condition holds for it.

use fairlead_proto::model::pod_network;
use std::net::IpAddr;

use super::Packet;
use super::model::{
    Base, Condition, Family, Field, STATE_ESTABLISHED, STATE_NEW, STATE_UNTRACKED, STATUS_DNAT, Side, Stage, TCP_ACK,
    TCP_SYN, TRANSLATED_MARK, address_bits,
};

/// A truth value of three-valued logic. In this order, "and" is the minimum and "or" is the maximum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Truth {
    No,
    Maybe,
    Yes,
}

impl From<bool> for Truth {
    fn from(value: bool) -> Self {
        if value { Self::Yes } else { Self::No }
    }
}

/// A number of which only some bits are known. `ones` and `unknown` do not overlap.
#[derive(Clone, Copy)]
struct Bits {
    ones: u128,
    unknown: u128,
}

impl Bits {
    const PORT: Self = Self { ones: 0, unknown: 0xffff };
    const WORD: Self = Self { ones: 0, unknown: 0xffff_ffff };

    fn exactly(ones: u128) -> Self {
        Self { ones, unknown: 0 }
    }

    fn one_flag(flag: u128, set: bool) -> Self {
        Self { ones: if set { flag } else { 0 }, unknown: Self::WORD.unknown & !flag }
    }

    fn within(self, mask: u128, low: u128, high: u128) -> Truth {
        let (ones, unknown) = (self.ones & mask, self.unknown & mask);
        let (min, max) = (ones, ones | unknown);
        if max < low || high < min || (low == high && low & !unknown != ones) {
            Truth::No
        } else if low <= min && max <= high {
            Truth::Yes
        } else {
            Truth::Maybe
        }
    }
}

/// A packet at one base chain.
#[derive(Clone, Copy)]
pub struct Facts<'a> {
    pub packet: &'a Packet,
    pub base: Base,
    /// An earlier rule may have exempted the packet from connection tracking.
    pub maybe_untracked: bool,
    /// Fairlead's own rules have exempted it.
    pub is_untracked: bool,
    /// The source is an address of this host. If it is unknown, it is neither loopback nor link-local.
    pub from_host: bool,
}

impl Facts<'_> {
    /// Evaluates `condition` and takes one from `budget` for each part of it.
    pub fn holds(&self, condition: &Condition, budget: &mut usize) -> Truth {
        *budget = budget.saturating_sub(1);
        match condition {
            Condition::Constant(value) => (*value).into(),
            Condition::Unknown => Truth::Maybe,
            Condition::Not(inner) => match self.holds(inner, budget) {
                Truth::No => Truth::Yes,
                Truth::Maybe => Truth::Maybe,
                Truth::Yes => Truth::No,
            },
            Condition::All(parts) => parts.iter().map(|part| self.holds(part, budget)).min().unwrap_or(Truth::Yes),
            Condition::Any(parts) => parts.iter().map(|part| self.holds(part, budget)).max().unwrap_or(Truth::No),
            Condition::Family(family) => (*family == Family::of(self.packet.destination.ip())).into(),
            Condition::Within { field: Field::Source, mask: u128::MAX, low, high } if self.never_from(*low, *high) => {
                Truth::No
            }
            Condition::Within { field, mask, low, high } => self.bits(*field).within(*mask, *low, *high),
            Condition::Interface { side, name, is_prefix } => match self.interface(*side) {
                Some(actual) if *is_prefix => actual.starts_with(name.as_str()).into(),
                Some(actual) => (actual == name).into(),
                None if self.avoids_loopback() && name == "lo" && !is_prefix => Truth::No,
                None => Truth::Maybe,
            },
            Condition::Local(Side::From) if self.from_host => Truth::Yes,
            Condition::Local(Side::To) if !self.awaits_dnat() => self.packet.destination_is_local.into(),
            Condition::Local(_) => Truth::Maybe,
        }
    }

    /// The packet is on its way to another host or a container, whichever interface it takes.
    fn avoids_loopback(&self) -> bool {
        let is_sent_away = !self.packet.translated && !self.packet.destination_is_local;
        self.base.stage == Stage::Forward || (self.base.stage == Stage::Output && is_sent_away)
    }

    /// The packet enters or leaves the pod network's bridge. Its connection has the mark, although it is not translated.
    fn is_pod_traffic(&self) -> bool {
        [&self.packet.in_interface, &self.packet.out_interface]
            .iter()
            .any(|name| name.as_deref() == Some(pod_network::BRIDGE))
    }

    /// The packet may still have its original destination, which is unknown.
    fn awaits_dnat(&self) -> bool {
        self.packet.translated && self.base.may_precede_dnat()
    }

    /// The range has only loopback or link-local addresses, which an unknown source on this host is not.
    fn never_from(&self, low: u128, high: u128) -> bool {
        let excluded = match self.packet.destination.ip() {
            IpAddr::V4(_) => low >> 24 == 127 && high >> 24 == 127,
            IpAddr::V6(_) => (low, high) == (1, 1) || (low >> 118 == 0x3fa && high >> 118 == 0x3fa),
        };
        self.from_host && self.packet.source.is_none() && excluded
    }

    fn bits(&self, field: Field) -> Bits {
        let packet = self.packet;
        let any_address = if packet.destination.is_ipv6() { Bits { ones: 0, unknown: u128::MAX } } else { Bits::WORD };
        let no_conntrack = self.maybe_untracked || self.base.may_precede_conntrack();
        match field {
            Field::Protocol => Field::Protocol.constant(packet.protocol).map_or(Bits::WORD, Bits::exactly),
            Field::Source => packet.source.map(address_bits).map_or(any_address, Bits::exactly),
            Field::SourcePort => Bits::PORT,
            Field::PacketMark => Bits::WORD,
            Field::Direction if packet.established || no_conntrack || self.is_untracked => Bits::WORD,
            Field::Direction => Bits::exactly(0),
            Field::Destination if self.awaits_dnat() => any_address,
            Field::Destination => Bits::exactly(address_bits(packet.destination.ip())),
            Field::DestinationPort if self.awaits_dnat() => Bits::PORT,
            Field::DestinationPort => Bits::exactly(packet.destination.port().into()),
            Field::TcpFlags if packet.established => Bits::one_flag(TCP_ACK, true),
            // A SYN may carry the two ECN flags.
            Field::TcpFlags => Bits { ones: TCP_SYN, unknown: 0xc0 },
            Field::State if self.is_untracked => Bits::exactly(STATE_UNTRACKED),
            Field::Status | Field::ConnectionMark if self.is_untracked => Bits::exactly(0),
            Field::State | Field::Status | Field::ConnectionMark if no_conntrack => Bits::WORD,
            Field::State => Bits::exactly(if packet.established { STATE_ESTABLISHED } else { STATE_NEW }),
            Field::Status | Field::ConnectionMark if self.awaits_dnat() => Bits::WORD,
            Field::Status => Bits::one_flag(STATUS_DNAT, packet.translated),
            Field::ConnectionMark => Bits::one_flag(TRANSLATED_MARK, packet.translated || self.is_pod_traffic()),
        }
    }

    /// The interface's name, which is empty if the hook has no such interface.
    fn interface(&self, side: Side) -> Option<&str> {
        match (side, self.base.stage) {
            (Side::From, Stage::Output) | (Side::To, Stage::Prerouting | Stage::Input) => Some(""),
            (Side::From, _) => self.packet.in_interface.as_deref(),
            // Output chains see the interface of the route to the original destination, even after DNAT.
            // For an endpoint on this host, a caller can only mean that one.
            (Side::To, Stage::Output) if self.packet.translated => {
                self.packet.out_interface.as_deref().filter(|_| self.packet.destination_is_local)
            }
            (Side::To, Stage::Output) if self.packet.destination_is_local && self.packet.out_interface.is_none() => {
                Some("lo")
            }
            (Side::To, _) => self.packet.out_interface.as_deref(),
        }
    }
}
