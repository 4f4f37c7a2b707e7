//! The tables, chains and rules that both parsers produce.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;

/// The hook priority of connection tracking. Earlier chains see no connection state.
pub const CONNTRACK_PRIORITY: i64 = -200;
/// The hook priority of DNAT. The priority of a NAT chain only orders it among the other NAT chains.
pub const DNAT_PRIORITY: i64 = -100;
/// The bits of the conntrack mark on connections that Fairlead translated.
pub const TRANSLATED_MARK: u128 = crate::plan::host::ADMITTED_FLOW_MARK as u128;

pub const STATE_ESTABLISHED: u128 = 2;
pub const STATE_NEW: u128 = 8;
pub const STATE_UNTRACKED: u128 = 64;
pub const STATUS_DNAT: u128 = 0x20;
pub const TCP_SYN: u128 = 2;
pub const TCP_ACK: u128 = 0x10;

/// The program that manages a table.
#[derive(Clone, Debug)]
pub enum Origin {
    Iptables { program: String, legacy: bool },
    Nftables,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    Ip,
    Ip6,
    Inet,
}

impl Family {
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv6() { Self::Ip6 } else { Self::Ip }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Ip => "ip",
            Self::Ip6 => "ip6",
            Self::Inet => "inet",
        }
    }
}

#[derive(Debug)]
pub struct Table {
    pub origin: Origin,
    pub family: Family,
    pub name: String,
    pub chains: BTreeMap<String, Chain>,
}

#[derive(Debug, Default)]
pub struct Chain {
    pub base: Option<Base>,
    pub rules: Vec<Vec<Step>>,
    /// The chain has a rule that iptables-nft cannot have written.
    pub native: bool,
}

/// The netfilter hooks that are evaluated, in the order in which a packet passes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    Prerouting,
    Input,
    Forward,
    Output,
}

impl Stage {
    pub fn named(name: &str) -> Option<Self> {
        match name.to_ascii_lowercase().as_str() {
            "prerouting" => Some(Self::Prerouting),
            "input" => Some(Self::Input),
            "forward" => Some(Self::Forward),
            "output" => Some(Self::Output),
            _ => None,
        }
    }
}

/// How a base chain is attached to its hook.
#[derive(Clone, Copy, Debug)]
pub struct Base {
    pub stage: Stage,
    pub priority: i64,
    pub nat: bool,
    pub policy_drops: bool,
}

impl Base {
    /// Sorts chains in the order in which the kernel runs them.
    pub fn order(self) -> (Stage, i64, i64) {
        (self.stage, if self.nat { DNAT_PRIORITY } else { self.priority }, self.priority)
    }

    pub fn may_precede_dnat(self) -> bool {
        matches!(self.stage, Stage::Prerouting | Stage::Output) && (self.nat || self.priority <= DNAT_PRIORITY)
    }

    pub fn may_precede_conntrack(self) -> bool {
        self.may_precede_dnat() && !self.nat && self.priority <= CONNTRACK_PRIORITY
    }
}

/// One part of a rule. The parts run from left to right.
#[derive(Clone, Debug)]
pub enum Step {
    /// Ends the rule unless the condition holds.
    Require(Condition),
    Act(Action),
    /// An entry of a verdict map: if the condition does not hold, the rule goes on.
    ActIf(Condition, Action),
}

#[derive(Clone, Debug)]
pub enum Action {
    Accept,
    /// Drop or reject, with the verdict's name.
    Drop(&'static str),
    Return,
    Jump(String),
    Goto(String),
    /// Changes the packet's addresses or ports. `None` if the result is not known.
    Rewrite(Option<Dnat>),
    /// Exempts the packet from connection tracking and continues.
    Untrack,
    /// Clears the bits of `mask` in the packet mark, flips those of `value`, and continues.
    Mark {
        mask: u128,
        value: u128,
    },
    /// May have any verdict.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
pub struct Dnat {
    pub address: IpAddr,
    pub port: DnatPort,
}

#[derive(Clone, Copy, Debug)]
pub enum DnatPort {
    Unchanged,
    Fixed(u16),
    /// Maps the ports from `base` upwards to `first..=last`.
    Shifted {
        first: u16,
        last: u16,
        base: u16,
    },
}

impl Dnat {
    pub fn target(self, original: u16) -> Option<SocketAddr> {
        let port = match self.port {
            DnatPort::Unchanged => original,
            DnatPort::Fixed(port) => port,
            DnatPort::Shifted { first, last, base } => {
                first.checked_add(original.checked_sub(base)?).filter(|port| *port <= last)?
            }
        };
        Some(SocketAddr::new(self.address, port))
    }
}

/// A property of a packet that rules compare as a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    Protocol,
    Source,
    Destination,
    SourcePort,
    DestinationPort,
    TcpFlags,
    State,
    Status,
    ConnectionMark,
    PacketMark,
    /// 0 for a packet from the side that opened the connection, and 1 for a reply.
    Direction,
}

impl Field {
    /// Parses a number, an address or a name as either program prints it for this field.
    pub fn constant(self, text: &str) -> Option<u128> {
        if matches!(self, Self::Source | Self::Destination) {
            return text.parse().ok().map(address_bits);
        }
        if let Ok(number) = text.strip_prefix("0x").map_or(text.parse(), |hex| u128::from_str_radix(hex, 16)) {
            return Some(number);
        }
        let name = text.to_ascii_lowercase();
        let flag = |names: &[&str]| names.iter().position(|known| *known == name).map(|bit| 1 << bit);
        match (self, name.as_str()) {
            (Self::Protocol, "tcp") => Some(6),
            (Self::Protocol, "udp") => Some(17),
            (Self::Protocol, "sctp") => Some(132),
            (Self::State, "untracked") => Some(STATE_UNTRACKED),
            (Self::State, _) => flag(&["invalid", "established", "related", "new"]),
            (Self::Status, _) => flag(&["expected", "seen-reply", "assured", "confirmed", "snat", "dnat"]),
            (Self::Direction, "original") => Some(0),
            (Self::Direction, "reply") => Some(1),
            (Self::TcpFlags, "all") => Some(0x3f),
            (Self::TcpFlags, "none") => Some(0),
            (Self::TcpFlags, _) => flag(&["fin", "syn", "rst", "psh", "ack", "urg", "ecn", "cwr"]),
            _ => None,
        }
    }
}

pub fn address_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// The first and last address of a network.
pub fn network_bounds(network: IpNet) -> (u128, u128) {
    (address_bits(network.network()), address_bits(network.broadcast()))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The source address or the input interface.
    From,
    /// The destination address or the output interface.
    To,
}

#[derive(Clone, Debug)]
pub enum Condition {
    Constant(bool),
    /// May hold or not.
    Unknown,
    Not(Box<Condition>),
    All(Vec<Condition>),
    Any(Vec<Condition>),
    Family(Family),
    /// `field & mask` lies in `low..=high`.
    Within {
        field: Field,
        mask: u128,
        low: u128,
        high: u128,
    },
    Interface {
        side: Side,
        name: String,
        is_prefix: bool,
    },
    /// The address belongs to this host.
    Local(Side),
}

impl Condition {
    pub fn within(field: Field, (low, high): (u128, u128)) -> Self {
        Self::Within { field, mask: u128::MAX, low, high }
    }

    pub fn masked(field: Field, mask: u128, value: u128) -> Self {
        Self::Within { field, mask, low: value, high: value }
    }

    pub fn any_flag(field: Field, flags: u128) -> Self {
        Self::masked(field, flags, 0).negated_if(true)
    }

    /// The packet has the transport protocol with this name or number.
    pub fn protocol(name: &str) -> Self {
        // Both programs print TCP, UDP and SCTP by name or number, so any other name is another protocol.
        Field::Protocol.constant(name).map_or(Self::Constant(false), |id| Self::within(Field::Protocol, (id, id)))
    }

    /// The address has this route type. All evaluated packets are unicast.
    pub fn address_type(side: Side, name: &str) -> Self {
        match name.to_ascii_lowercase().as_str() {
            "local" => Self::Local(side),
            "broadcast" | "multicast" | "anycast" => Self::Constant(false),
            _ => Self::Unknown,
        }
    }

    /// The frame has this link-layer packet type.
    pub fn packet_type(name: &str) -> Self {
        if matches!(name, "broadcast" | "multicast") { Self::Constant(false) } else { Self::Unknown }
    }

    /// Adds the first and last address of each range with which the condition compares the source.
    pub fn add_source_ranges(&self, ranges: &mut Vec<(u128, u128)>) {
        match self {
            Self::Within { field: Field::Source, mask: u128::MAX, low, high } => ranges.push((*low, *high)),
            Self::Not(inner) => inner.add_source_ranges(ranges),
            Self::All(parts) | Self::Any(parts) => parts.iter().for_each(|part| part.add_source_ranges(ranges)),
            _ => {}
        }
    }

    pub fn negated_if(self, negate: bool) -> Self {
        if negate { Self::Not(Box::new(self)) } else { self }
    }
}
