//! Translates the comparisons in nftables JSON into conditions.

use ipnet::IpNet;
use serde_json::Value;

use super::model::{Condition, Family, Field, Side, network_bounds};

/// Transport headers. A rule that reads one applies only to that protocol.
const TRANSPORT_HEADERS: [&str; 12] =
    ["tcp", "udp", "sctp", "udplite", "dccp", "icmp", "icmpv6", "igmp", "esp", "ah", "comp", "gre"];

/// The name and content of an object with exactly one member, the usual form of statements and expressions.
pub fn single_entry(value: &Value) -> Option<(&str, &Value)> {
    let (name, content) = value.as_object().filter(|object| object.len() == 1)?.iter().next()?;
    Some((name, content))
}

/// The left side of a comparison, or the key of a verdict map.
pub struct Key<'a> {
    /// More than one for a concatenation.
    operands: Vec<Operand>,
    /// The protocols whose headers the key reads.
    headers: Vec<&'a str>,
}

#[derive(Clone, Copy)]
enum Operand {
    Number { field: Field, mask: u128 },
    Interface(Side),
    AddressType(Side),
    Family,
    PacketType,
    Unknown,
}

impl<'a> Key<'a> {
    pub fn parse(expression: &'a Value) -> Self {
        let parts = expression["concat"].as_array().map_or(std::slice::from_ref(expression), Vec::as_slice);
        let mut headers = Vec::new();
        let operands = parts.iter().map(|part| operand(part, &mut headers).unwrap_or(Operand::Unknown)).collect();
        Self { operands, headers }
    }

    /// The conditions that nft adds for the headers and does not print: `tcp dport != 22` matches only TCP.
    pub fn dependencies(&self) -> Condition {
        let dependency = |header: &&str| match *header {
            "ip" => Condition::Family(Family::Ip),
            "ip6" => Condition::Family(Family::Ip6),
            "th" => Condition::Constant(true),
            name if TRANSPORT_HEADERS.contains(&name) => Condition::protocol(name),
            _ => Condition::Unknown,
        };
        Condition::All(self.headers.iter().map(dependency).collect())
    }

    pub fn compare(&self, operator: &str, right: &Value) -> Condition {
        let condition = match (operator, self.operands.as_slice()) {
            (_, [Operand::Number { field, mask }]) if right.get("set").is_none() => {
                compare_number(*field, *mask, operator, right)
            }
            ("==" | "in" | "!=", _) => Some(self.is_in(right).negated_if(operator == "!=")),
            _ => None,
        };
        condition.unwrap_or(Condition::Unknown)
    }

    fn is_in(&self, right: &Value) -> Condition {
        match right.get("set") {
            Some(Value::Array(elements)) => Condition::Any(elements.iter().map(|value| self.equals(value)).collect()),
            Some(element) => self.equals(element),
            None => self.equals(right),
        }
    }

    /// The key matches one element of a set or map.
    pub fn equals(&self, element: &Value) -> Condition {
        let element = element.get("elem").map_or(element, |wrapped| &wrapped["val"]);
        let parts = element["concat"].as_array().map_or(std::slice::from_ref(element), Vec::as_slice);
        if parts.len() != self.operands.len() {
            return Condition::Unknown;
        }
        let pairs = self.operands.iter().zip(parts);
        Condition::All(pairs.map(|(operand, value)| equals(*operand, value).unwrap_or(Condition::Unknown)).collect())
    }
}

fn operand<'a>(expression: &'a Value, headers: &mut Vec<&'a str>) -> Option<Operand> {
    let number = |field| Operand::Number { field, mask: u128::MAX };
    let (kind, body) = single_entry(expression)?;
    Some(match (kind, body["key"].as_str()) {
        ("&", _) if body.get(2).is_none() => match operand(&body[0], headers)? {
            Operand::Number { field, mask } => Operand::Number { field, mask: mask & constant(field, &body[1])? },
            _ => return None,
        },
        ("payload", _) if body.get("tunnel").is_none() => {
            let header = body["protocol"].as_str()?;
            headers.push(header);
            number(match (header, body["field"].as_str()?) {
                ("ip" | "ip6", "saddr") => Field::Source,
                ("ip" | "ip6", "daddr") => Field::Destination,
                ("ip", "protocol") | ("ip6", "nexthdr") => Field::Protocol,
                (_, "sport") => Field::SourcePort,
                (_, "dport") => Field::DestinationPort,
                ("tcp", "flags") => Field::TcpFlags,
                _ => return None,
            })
        }
        ("meta", Some("l4proto")) | ("ct", Some("protocol")) => number(Field::Protocol),
        ("meta", Some("nfproto" | "protocol")) => Operand::Family,
        ("meta", Some("iif" | "iifname")) => Operand::Interface(Side::From),
        ("meta", Some("oif" | "oifname")) => Operand::Interface(Side::To),
        ("meta", Some("pkttype")) => Operand::PacketType,
        ("ct", Some("state")) => number(Field::State),
        ("ct", Some("status")) => number(Field::Status),
        ("ct", Some("direction")) => number(Field::Direction),
        ("meta", Some("mark")) => number(Field::PacketMark),
        ("ct", Some("mark")) => number(Field::ConnectionMark),
        ("fib", _) if body["result"] == "type" => {
            match body["flags"].as_array().map_or(std::slice::from_ref(&body["flags"]), Vec::as_slice) {
                [flag] if flag == "saddr" => Operand::AddressType(Side::From),
                [flag] if flag == "daddr" => Operand::AddressType(Side::To),
                _ => return None,
            }
        }
        _ => return None,
    })
}

fn compare_number(field: Field, mask: u128, operator: &str, right: &Value) -> Option<Condition> {
    let has_flags = matches!(field, Field::State | Field::Status | Field::TcpFlags);
    let unmasked = mask == u128::MAX;
    let within = |low, high| Condition::Within { field, mask, low, high };
    Some(match operator {
        "in" | "!" if has_flags && unmasked => {
            Condition::any_flag(field, constant(field, right)?).negated_if(operator == "!")
        }
        // Depending on the version of nft, these mean either "any of the flags" or "exactly the flags".
        "in" if has_flags => return None,
        "==" | "!=" if unmasked && right.is_array() => return None,
        "==" | "in" | "!=" => equals(Operand::Number { field, mask }, right)?.negated_if(operator == "!="),
        "<=" | ">" => within(0, constant(field, right)?).negated_if(operator == ">"),
        ">=" | "<" => within(constant(field, right)?, u128::MAX).negated_if(operator == "<"),
        _ => return None,
    })
}

fn equals(operand: Operand, value: &Value) -> Option<Condition> {
    // A named set, whose elements are not listed, or the catch-all element.
    if value.as_str().is_some_and(|text| text.starts_with('@') || text == "*") {
        return None;
    }
    Some(match (operand, value.as_str()) {
        (Operand::Number { field: Field::Protocol, mask: u128::MAX }, Some(name)) => Condition::protocol(name),
        // nft prints a test of a mark's highest bits like a network.
        (Operand::Number { field: field @ Field::PacketMark, mask }, None) if value.get("prefix").is_some() => {
            let length = u32::try_from(value["prefix"]["len"].as_u64()?).ok()?;
            let high_bits = u32::MAX.checked_shl(u32::BITS.checked_sub(length)?)?;
            Condition::masked(field, mask & u128::from(high_bits), constant(field, &value["prefix"]["addr"])?)
        }
        (Operand::Number { field, mask }, _) => {
            let (low, high) = bounds(field, value)?;
            Condition::Within { field, mask, low, high }
        }
        (Operand::Interface(side), Some(pattern)) if !pattern.contains('\\') => {
            let prefix = pattern.strip_suffix('*');
            Condition::Interface { side, name: prefix.unwrap_or(pattern).to_owned(), is_prefix: prefix.is_some() }
        }
        (Operand::AddressType(side), Some(name)) => Condition::address_type(side, name),
        (Operand::Family, Some("ip" | "ipv4")) => Condition::Family(Family::Ip),
        (Operand::Family, Some("ip6" | "ipv6")) => Condition::Family(Family::Ip6),
        (Operand::PacketType, Some(name)) => Condition::packet_type(name),
        _ => return None,
    })
}

/// The lowest and highest number of a range, a prefix or a single value.
fn bounds(field: Field, value: &Value) -> Option<(u128, u128)> {
    match single_entry(value) {
        Some(("range", ends)) => Some((constant(field, &ends[0])?, constant(field, &ends[1])?)),
        Some(("prefix", prefix)) => {
            let length = prefix["len"].as_u64()?.try_into().ok()?;
            IpNet::new(prefix["addr"].as_str()?.parse().ok()?, length).ok().map(network_bounds)
        }
        _ => constant(field, value).map(|number| (number, number)),
    }
}

/// A number, an address, a name or a union of flags. serde_json limits the nesting to 128 levels.
fn constant(field: Field, value: &Value) -> Option<u128> {
    match value {
        Value::Number(number) => number.as_u64().map(u128::from),
        Value::String(text) => field.constant(text),
        Value::Array(flags) => flags.iter().try_fold(0, |union, flag| Some(union | constant(field, flag)?)),
        _ => constant(field, value.get("|")?),
    }
}
