//! The matches that [`Rule`](super::Rule) has no field for. Add new ones here.

use crate::Family;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

/// A further condition of a rule. A rule has at most one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ExtraMatch {
    /// Matches a range of destination ports. The rule must have a protocol.
    DestinationPorts(RangeInclusive<u16>),
    /// Matches the last byte of the source address.
    LastSourceByte(Family, u8),
}

impl ExtraMatch {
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

pub(crate) fn last_byte(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(address) => address.octets()[3],
        IpAddr::V6(address) => address.octets()[15],
    }
}

/// Returns the address that is zero except for its last byte.
pub(crate) fn address_of_byte(family: Family, byte: u8) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::from_bits(byte.into()).into(),
        Family::V6 => Ipv6Addr::from_bits(byte.into()).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::iptables::Rule;
    use crate::iptables::parse::parse_rule;
    use crate::service::Protocol;

    #[test]
    fn survives_rendering_and_parsing() {
        for (extra, option) in [
            (ExtraMatch::DestinationPorts(30_000..=30_255), " --dport 30000:30255"),
            (ExtraMatch::LastSourceByte(Family::V4, 7), "-s 0.0.0.7/0.0.0.255 "),
            (ExtraMatch::LastSourceByte(Family::V6, 7), "-s ::7/::ff "),
        ] {
            let text = Rule { protocol: Some(Protocol::Tcp), ..Rule::matching(&extra) }.to_string();
            assert_eq!(parse_rule(&text).unwrap().extra_match(), Some(extra));
            assert_eq!(parse_rule(&text.replace(option, "")), None, "the comment alone is not the match: {text}");
        }
    }
}
