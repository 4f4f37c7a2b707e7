//! Parses the rules that Fairlead generates, for the packet tracer. This is not a general nftables parser.
//!
//! Invariant: a rule with any unrecognized token is rejected as a whole, so a partial parse is never mistaken for the
//! full rule.

use crate::Family;
use crate::host::{ADMITTED_FLOW_MARK, OWN_FLOW_MARK};
use crate::nftables::set::family_name;
use crate::packet_path::marks::RETRY_MARKS;
use crate::service::Protocol;
use ipnet::IpNet;
use std::net::IpAddr;

/// One field of a lookup key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyField {
    /// The source address.
    Source,
    /// The source address ANDed with this netmask.
    MaskedSource(IpAddr),
    /// The last 12 bytes of an IPv6 source address.
    SourceTail,
    /// The current destination address.
    Destination,
    /// The original destination address, before DNAT.
    OriginalDestination,
    /// The transport protocol.
    Protocol,
    /// The current destination port.
    Port,
    /// The original destination port, before DNAT.
    OriginalPort,
    /// The pool tag in `meta priority`, ANDed with this mask.
    PoolTag(u32),
    /// A random number below this modulus: `numgen random`, or a hash of a SYN's port and sequence number.
    Random(u32),
    /// A hash of the source address (`jhash`), as (modulus, seed).
    Hash(u32, u32),
}

/// A statement that ends the evaluation of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Evaluates a chain and then returns to this one.
    Jump(String),
    /// Continues in a chain without returning to this one.
    Goto(String),
    /// Returns to the calling chain.
    Return,
    /// Accepts the packet in this base chain.
    Accept,
    /// Drops the packet silently.
    Drop,
    /// Rejects the packet with a TCP reset or an ICMP error.
    Reject,
    /// Accepts the packet and replaces its source with the node's address.
    Masquerade,
}

/// A match or an action within a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Statement {
    /// Matches a conntrack state; negated if the flag is `true`.
    State(String, bool),
    /// Matches if the destination was translated (`ct status dnat`).
    IsDnat,
    /// Matches if the conntrack mark has [`OWN_FLOW_MARK`]; negated if the flag is `true`.
    ServiceFlow(bool),
    /// Matches a connection's first attempt if the flag is `true`, and otherwise only retries.
    FirstAttempt(bool),
    /// Sets [`ADMITTED_FLOW_MARK`] in the conntrack mark.
    MarkServiceFlow,
    /// Matches the incoming interface. If the flag is `true`, the packet must also leave through it.
    Interface(bool),
    /// Matches if the pool tag in `meta priority` has a class number.
    HasClass,
    /// Matches if the address belongs to the node; negated if the flag is `true`.
    Local(AddressSide, bool),
    /// Matches if the address is in the network; negated if the flag is `true`.
    Net(AddressSide, IpNet, bool),
    /// Matches the transport protocol.
    Protocol(Protocol),
    /// Matches if the named set contains the key.
    InSet(Vec<KeyField>, String),
    /// Looks the key up in the named map and stores the result in `meta priority`.
    LoadPoolTag(Vec<KeyField>, String),
    /// Clears `meta priority`.
    ClearPoolTag,
    /// Looks the key up in the named verdict map and continues in the resulting chain.
    VerdictMap(Vec<KeyField>, String),
    /// Looks the key up in the named map and translates the destination to the result.
    Dnat(Vec<KeyField>, String),
    /// Records the client in the named session affinity map.
    RecordAffinity(String),
    /// Ends the rule with a verdict.
    Verdict(Verdict),
}

/// Selects one of a packet's two addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressSide {
    /// The source address (`saddr`).
    Source,
    /// The destination address (`daddr`).
    Destination,
}

/// Parses a rule into statements. Returns `None` if it uses syntax that Fairlead never generates.
#[must_use]
pub fn parse_rule(family: Family, rule: &str) -> Option<Vec<Statement>> {
    let tokens = tokenize(rule);
    let (mut rest, mut statements) = (tokens.as_slice(), Vec::new());
    while !rest.is_empty() {
        let (statement, after) = parse_statement(family, rest)?;
        statements.push(statement);
        rest = after;
    }
    Some(statements)
}

/// Splits a rule at whitespace. A colon that follows a map name becomes a separate token.
fn tokenize(rule: &str) -> Vec<&str> {
    let needs_split = |token: &'_ str| -> bool { token.starts_with('@') && token.contains(':') };
    let mut tokens = Vec::new();
    for token in rule.split_ascii_whitespace() {
        match token.split_once(':').filter(|_| needs_split(token)) {
            Some((map, next)) => tokens.extend([map, ":", next]),
            None => tokens.push(token),
        }
    }
    tokens
}

type Tokens<'a, 'b> = &'b [&'a str];

fn parse_statement<'a, 'b>(family: Family, tokens: Tokens<'a, 'b>) -> Option<(Statement, Tokens<'a, 'b>)> {
    Some(match tokens {
        ["ct", "state", "!=", state, rest @ ..] => (Statement::State((*state).to_owned(), true), rest),
        ["ct", "state", state, rest @ ..] => (Statement::State((*state).to_owned(), false), rest),
        ["ct", "status", "dnat", rest @ ..] => (Statement::IsDnat, rest),
        ["ct", "mark", "set", "ct", "mark", "|", bits, rest @ ..] if is_mark(bits, ADMITTED_FLOW_MARK) => {
            (Statement::MarkServiceFlow, rest)
        }
        ["ct", "mark", "&", bit, "==", value, rest @ ..] if is_mark(bit, OWN_FLOW_MARK) => {
            (Statement::ServiceFlow(!is_mark(value, OWN_FLOW_MARK)), rest)
        }
        ["ct", "mark", "&", bits, "==", value, rest @ ..] if is_mark(bits, RETRY_MARKS) && is_mark(value, 0) => {
            (Statement::FirstAttempt(true), rest)
        }
        // This excludes one kind of retry, so a first attempt passes.
        ["ct", "mark", "&", bits, "!=", value, rest @ ..] if is_mark(bits, RETRY_MARKS) && !is_mark(value, 0) => {
            (Statement::FirstAttempt(true), rest)
        }
        // A traced packet is no retry, so the rest of such a rule has no effect on it.
        ["ct", "mark", "&", bits, "==", ..] if is_mark(bits, RETRY_MARKS) => (Statement::FirstAttempt(false), &[]),
        ["iifname", name, "oifname", other, rest @ ..] if name == other => (Statement::Interface(true), rest),
        ["iifname", _, rest @ ..] => (Statement::Interface(false), rest),
        ["fib", side, "type", "!=", "local", rest @ ..] => (Statement::Local(parse_side(side)?, true), rest),
        ["fib", side, "type", "local", rest @ ..] => (Statement::Local(parse_side(side)?, false), rest),
        ["meta", "priority", "&", "fff0:0", "!=", "none", rest @ ..] => (Statement::HasClass, rest),
        ["meta", "priority", "set", "none", rest @ ..] => (Statement::ClearPoolTag, rest),
        ["meta", "priority", "set", rest @ ..] => {
            let (key, map, rest) = parse_map_lookup(family, rest)?;
            (Statement::LoadPoolTag(key, map), rest)
        }
        ["dnat", family_token, "to", rest @ ..] if *family_token == family_name(family) => {
            let (key, map, rest) = parse_map_lookup(family, rest)?;
            (Statement::Dnat(key, map), rest)
        }
        ["dnat", "to", rest @ ..] => {
            let (key, map, rest) = parse_map_lookup(family, rest)?;
            let (other, _, rest) = parse_map_lookup(family, rest.strip_prefix(&[":"])?)?;
            (Statement::Dnat(key.clone(), map), (other == key).then_some(rest)?)
        }
        ["update", map, "{", rest @ ..] => {
            let end = rest.iter().position(|token| *token == "}")?;
            (Statement::RecordAffinity(parse_set_name(map)?), rest.get(end + 1..)?)
        }
        _ => return parse_verdict(tokens).or_else(|| parse_comparison(family, tokens)),
    })
}

fn is_mark(token: &str, mark: u32) -> bool {
    token.strip_prefix("0x").and_then(|hex| u32::from_str_radix(hex, 16).ok()) == Some(mark)
}

fn parse_side(token: &str) -> Option<AddressSide> {
    match token {
        "saddr" => Some(AddressSide::Source),
        "daddr" => Some(AddressSide::Destination),
        _ => None,
    }
}

fn parse_set_name(token: &str) -> Option<String> {
    token.strip_prefix('@').map(str::to_owned)
}

fn parse_verdict<'a, 'b>(tokens: Tokens<'a, 'b>) -> Option<(Statement, Tokens<'a, 'b>)> {
    let (verdict, rest) = match tokens {
        ["jump", chain, rest @ ..] => (Verdict::Jump((*chain).to_owned()), rest),
        ["goto", chain, rest @ ..] => (Verdict::Goto((*chain).to_owned()), rest),
        ["return", rest @ ..] => (Verdict::Return, rest),
        ["accept", rest @ ..] => (Verdict::Accept, rest),
        ["drop", rest @ ..] => (Verdict::Drop, rest),
        ["reject", "with", "tcp", "reset", rest @ ..] | ["reject", rest @ ..] => (Verdict::Reject, rest),
        ["masquerade", "fully-random", rest @ ..] => (Verdict::Masquerade, rest),
        _ => return None,
    };
    Some((Statement::Verdict(verdict), rest))
}

/// Parses a key followed by a comparison, a set lookup or a verdict map lookup.
fn parse_comparison<'a, 'b>(family: Family, tokens: Tokens<'a, 'b>) -> Option<(Statement, Tokens<'a, 'b>)> {
    let (key, rest) = parse_key(family, tokens)?;
    let (negated, rest) = match rest {
        ["!=", rest @ ..] => (true, rest),
        ["==", rest @ ..] => (false, rest),
        ["vmap", map, rest @ ..] => return Some((Statement::VerdictMap(key, parse_set_name(map)?), rest)),
        _ => (false, rest),
    };
    let (value, rest) = rest.split_first()?;
    let statement = match (key.as_slice(), parse_set_name(value)) {
        (_, Some(set)) if !negated => Statement::InSet(key, set),
        ([KeyField::Source], None) => Statement::Net(AddressSide::Source, parse_net(value)?, negated),
        ([KeyField::Destination], None) => Statement::Net(AddressSide::Destination, parse_net(value)?, negated),
        ([KeyField::Protocol], None) if !negated => Statement::Protocol(parse_protocol(value)?),
        _ => return None,
    };
    Some((statement, rest))
}

fn parse_net(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

fn parse_protocol(text: &str) -> Option<Protocol> {
    [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].into_iter().find(|protocol| protocol.name() == text)
}

/// Parses `KEY map @MAP`.
fn parse_map_lookup<'a, 'b>(family: Family, tokens: Tokens<'a, 'b>) -> Option<(Vec<KeyField>, String, Tokens<'a, 'b>)> {
    let (key, rest) = parse_key(family, tokens)?;
    match rest {
        ["map", map, rest @ ..] => Some((key, parse_set_name(map)?, rest)),
        _ => None,
    }
}

fn parse_key<'a, 'b>(family: Family, tokens: Tokens<'a, 'b>) -> Option<(Vec<KeyField>, Tokens<'a, 'b>)> {
    let (first, mut rest) = parse_field(family, tokens)?;
    let mut key = vec![first];
    while let [".", more @ ..] = rest {
        let (next, after) = parse_field(family, more)?;
        key.push(next);
        rest = after;
    }
    Some((key, rest))
}

fn parse_field<'a, 'b>(family: Family, tokens: Tokens<'a, 'b>) -> Option<(KeyField, Tokens<'a, 'b>)> {
    let is_family = |family_token: &str| family_token == family_name(family);
    Some(match tokens {
        [family_token, "saddr", "&", mask, rest @ ..] if is_family(family_token) => {
            (KeyField::MaskedSource(mask.parse().ok()?), rest)
        }
        [family_token, "saddr", rest @ ..] if is_family(family_token) => (KeyField::Source, rest),
        [family_token, "daddr", rest @ ..] if is_family(family_token) => (KeyField::Destination, rest),
        ["@nh,96,96", rest @ ..] if family == Family::V6 => (KeyField::SourceTail, rest),
        ["meta", "l4proto", rest @ ..] => (KeyField::Protocol, rest),
        ["th", "dport", rest @ ..] => (KeyField::Port, rest),
        ["ct", "original", family_token, "daddr", rest @ ..] if is_family(family_token) => {
            (KeyField::OriginalDestination, rest)
        }
        ["ct", "original", "proto-dst", rest @ ..] => (KeyField::OriginalPort, rest),
        ["meta", "priority", "&", "f:ffff", rest @ ..] => (KeyField::PoolTag(0x000f_ffff), rest),
        ["meta", "priority", "&", "fff0:0", rest @ ..] => (KeyField::PoolTag(0xfff0_0000), rest),
        ["meta", "priority", rest @ ..] => (KeyField::PoolTag(u32::MAX), rest),
        ["numgen", "random", "mod", count, rest @ ..] => (KeyField::Random(count.parse().ok()?), rest),
        ["jhash", "@th,0,64", "mod", count, "seed", _, rest @ ..] => (KeyField::Random(count.parse().ok()?), rest),
        ["jhash", family_token, "saddr", "mod", count, "seed", seed, rest @ ..] if is_family(family_token) => {
            let seed = u32::from_str_radix(seed.strip_prefix("0x")?, 16).ok()?;
            (KeyField::Hash(count.parse().ok()?, seed), rest)
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeFacts;
    use crate::host::{HostFacts, TransitGuard};
    use crate::nftables::class::Class;
    use crate::nftables::structure::{RequiredFeatures, desired_structure};
    use std::collections::BTreeSet;

    /// Returns examples of the kinds of rule that Fairlead generates.
    fn all_generated_rules(family: Family) -> Vec<String> {
        let plain = Class { protocol: Protocol::Sctp, slots: 3, maglev: false, affinity: None };
        let classes = [plain, Class { affinity: Some(90), ..plain }, Class { maglev: true, ..plain }];
        let required = RequiredFeatures {
            classes: (1..).zip(classes).collect(),
            affinities: BTreeSet::from([90]),
            ranges: BTreeSet::from([0, 24, 32, 128]),
            node_port_ranges: BTreeSet::from([0, 24, 32, 128]),
        };
        let facts = |masquerade_all| NodeFacts {
            local_cidrs: vec!["10.244.0.0/16".parse().unwrap(), "fd00:244::/32".parse().unwrap()],
            service_cidrs: vec!["10.96.0.0/12".parse().unwrap(), "fd00:96::/108".parse().unwrap()],
            servers: Vec::new(),
            masquerade_all,
            host: HostFacts {
                container_networks: vec!["172.17.0.0/16".parse().unwrap(), "fd00:17::/64".parse().unwrap()],
                transit_guards: vec![TransitGuard {
                    family,
                    interfaces: Some(vec!["eth0".to_owned()]),
                    bridges: vec!["br0".to_owned()],
                }],
                ..HostFacts::default()
            },
            ..NodeFacts::default()
        };
        let tables = [false, true].map(|all| desired_structure(family, &facts(all), &required));
        let chains = tables.into_iter().flat_map(|table| table.chains.into_values());
        chains.flatten().filter(|line| !line.starts_with("type ")).collect()
    }

    #[test]
    fn parses_every_generated_rule() {
        for family in Family::ALL {
            let rules = all_generated_rules(family);
            assert!(rules.len() > 80, "{}", rules.len());
            for rule in rules {
                assert!(parse_rule(family, &rule).is_some(), "{rule}");
            }
        }
    }

    #[test]
    fn rejects_rules_with_unsupported_syntax() {
        for rule in [
            "counter packets 0 bytes 0 drop",
            "ip daddr @cluster-ips counter goto reject-it",
            "ip6 daddr @cluster-ips drop",
            "dnat ip to 10.0.0.1:80",
            "meta mark set 0x1",
            "drop comment \"x\"",
            "update @clients-60 { ip saddr : ip daddr",
            "ip daddr != @cluster-ips drop",
            "ip daddr",
        ] {
            assert_eq!(parse_rule(Family::V4, rule), None, "{rule}");
        }
        assert_eq!(parse_rule(Family::V4, ""), Some(Vec::new()));
    }

    #[test]
    fn parses_rules_into_expected_statements() {
        let random_dnat = "meta l4proto tcp dnat ip to meta priority & f:ffff . numgen random mod 3 map @endpoints-tcp";
        assert_eq!(
            parse_rule(Family::V4, random_dnat).unwrap(),
            [
                Statement::Protocol(Protocol::Tcp),
                Statement::Dnat(vec![KeyField::PoolTag(0xf_ffff), KeyField::Random(3)], "endpoints-tcp".into())
            ]
        );
        let guarded = "ip daddr != 127.0.0.0/8 meta l4proto . th dport @guarded-node-ports jump guard-node-ports";
        assert_eq!(
            parse_rule(Family::V4, guarded).unwrap(),
            [
                Statement::Net(AddressSide::Destination, "127.0.0.0/8".parse().unwrap(), true),
                Statement::InSet(vec![KeyField::Protocol, KeyField::Port], "guarded-node-ports".into()),
                Statement::Verdict(Verdict::Jump("guard-node-ports".into())),
            ]
        );
    }
}
