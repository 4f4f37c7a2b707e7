//! The matches that [`Rule`] has no field for. Add new ones here.
//!
//! Programs construct `Rule`, and every operation of the iptables plane contains it, so it can neither grow nor be replaced.
//! A rule therefore states such a match in its comment. Only this module converts between the two.

use crate::Family;
use crate::iptables::rule::Rule;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

// All other comments start with different fixed words, or with a Service's name.
const PORTS_LABEL: &str = "NodePorts in ";
const SOURCE_BYTE_LABEL: &str = "new clients ending in ";

/// A further condition of a rule. A rule has at most one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ExtraMatch {
    /// Matches a range of destination ports. Requires [`Rule::protocol`].
    DestinationPorts(RangeInclusive<u16>),
    /// Matches the last byte of the source address.
    LastSourceByte(Family, u8),
}

impl ExtraMatch {
    /// Returns the extra match of `rule`, if it has one.
    pub(super) fn of(rule: &Rule) -> Option<Self> {
        let comment = rule.comment.as_deref()?;
        if let Some(ports) = comment.strip_prefix(PORTS_LABEL) {
            rule.protocol?;
            let (first, last) = ports.split_once(':')?;
            return Some(Self::DestinationPorts(first.parse().ok()?..=last.parse().ok()?));
        }
        let address: IpAddr = comment.strip_prefix(SOURCE_BYTE_LABEL)?.parse().ok()?;
        Some(Self::LastSourceByte(Family::from_ip(address), last_byte(address)))
    }

    /// Returns a rule that has only this match.
    pub(super) fn into_rule(self) -> Rule {
        Rule::commented(&match self {
            Self::DestinationPorts(ports) => format!("{PORTS_LABEL}{}:{}", ports.start(), ports.end()),
            Self::LastSourceByte(family, byte) => format!("{SOURCE_BYTE_LABEL}{}", address_of_byte(family, byte)),
        })
    }

    pub(super) fn admits(&self, source: IpAddr, destination: SocketAddr) -> bool {
        match self {
            Self::DestinationPorts(ports) => ports.contains(&destination.port()),
            Self::LastSourceByte(_, byte) => last_byte(source) == *byte,
        }
    }
}

impl fmt::Display for ExtraMatch {
    /// Formats the option and its value, as `iptables-save` does.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DestinationPorts(ports) => write!(f, "--dport {}:{}", ports.start(), ports.end()),
            Self::LastSourceByte(family, byte) => {
                let mask = address_of_byte(*family, u8::MAX);
                write!(f, "-s {}/{mask}", address_of_byte(*family, *byte))
            }
        }
    }
}

fn last_byte(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(address) => address.octets()[3],
        IpAddr::V6(address) => address.octets()[15],
    }
}

/// Returns the address that is zero except for its last byte.
fn address_of_byte(family: Family, byte: u8) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::from_bits(byte.into()).into(),
        Family::V6 => Ipv6Addr::from_bits(byte.into()).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::iptables::parse::parse_rule;
    use crate::service::Protocol;

    #[test]
    fn survives_rendering_and_parsing() {
        for (extra, option) in [
            (ExtraMatch::DestinationPorts(30_000..=30_255), " --dport 30000:30255"),
            (ExtraMatch::LastSourceByte(Family::V4, 7), "-s 0.0.0.7/0.0.0.255 "),
            (ExtraMatch::LastSourceByte(Family::V6, 7), "-s ::7/::ff "),
        ] {
            let text = Rule { protocol: Some(Protocol::Tcp), ..extra.clone().into_rule() }.to_string();
            assert_eq!(ExtraMatch::of(&parse_rule(&text).unwrap()), Some(extra));
            assert_eq!(parse_rule(&text.replace(option, "")), None, "the comment alone is not the match: {text}");
        }
    }
}
