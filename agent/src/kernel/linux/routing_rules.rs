//! Reads and changes policy routing rules over rtnetlink (linux/fib_rules.h).

use crate::kernel::linux::network::{AF_INET, AF_INET6, ROUTE_PROTOCOL, address_family};
use crate::kernel::linux::wire::{
    CREATE, EXCLUSIVE, NetlinkSocket, Request, attributes, find_attribute, parse_address, parse_string, parse_u32,
    put_attribute, put_string,
};
use crate::kernel::network::{RoutingRule, RuleAction, RuleSelector};
use crate::plan::Family;
use ipnet::IpNet;
use netlink_sys::protocols::NETLINK_ROUTE;
use nix::errno::Errno;
use std::io;

const RTM_NEWRULE: u16 = 32;
const RTM_DELRULE: u16 = 33;
const RTM_GETRULE: u16 = 34;
/// Size of `struct fib_rule_hdr`.
const HEADER: usize = 12;

const FRA_SRC: u16 = 2;
const FRA_IIFNAME: u16 = 3;
const FRA_GOTO: u16 = 4;
const FRA_PRIORITY: u16 = 6;
const FRA_FWMARK: u16 = 10;
const FRA_SUPPRESS_PREFIXLEN: u16 = 14;
const FRA_TABLE: u16 = 15;
const FRA_FWMASK: u16 = 16;
const FRA_PROTOCOL: u16 = 21;
/// The attributes of a rule that selects only by source.
const PLAIN: [u16; 5] = [FRA_SRC, FRA_PRIORITY, FRA_SUPPRESS_PREFIXLEN, FRA_TABLE, FRA_PROTOCOL];
const FR_ACT_TO_TBL: u8 = 1;
const FR_ACT_GOTO: u8 = 2;

/// Returns Fairlead's rules, and the foreign ones of the form `from PREFIX lookup TABLE`, in the calling thread's
/// network namespace.
pub(crate) fn list() -> io::Result<Vec<RoutingRule>> {
    let listed = match NetlinkSocket::open(NETLINK_ROUTE)?.dump(RTM_GETRULE, &[0; HEADER]) {
        // The kernel has no policy routing.
        Err(error) if error.raw_os_error() == Some(Errno::EOPNOTSUPP as i32) => Vec::new(),
        listed => listed?,
    };
    Ok(listed.iter().filter_map(|(_, body)| parse(body)).collect())
}

/// Makes `wanted` the only ones among the `installed` rules whose mark has this highest byte.
pub(crate) fn sync(installed: &[RoutingRule], mark_byte: u8, wanted: &[RoutingRule]) -> io::Result<()> {
    let is_managed = |rule: &&RoutingRule| match rule.selector {
        RuleSelector::Mark { value, .. } => value.to_be_bytes()[0] == mark_byte,
        RuleSelector::Source(_) => false,
    };
    let stale = installed.iter().filter(is_managed).filter(|rule| !wanted.contains(rule));
    let missing = wanted.iter().filter(|rule| !installed.contains(rule));
    let deletions = stale.map(|rule| (RTM_DELRULE, 0, rule));
    for (kind, flags, rule) in deletions.chain(missing.map(|rule| (RTM_NEWRULE, CREATE | EXCLUSIVE, rule))) {
        NetlinkSocket::open(NETLINK_ROUTE)?.request(&Request { kind, flags, body: encode(rule) })?;
    }
    Ok(())
}

fn encode(rule: &RoutingRule) -> Vec<u8> {
    let mut body = vec![0; HEADER];
    body[0] = address_family(rule.family);
    body[7] = if matches!(rule.action, RuleAction::Goto(_)) { FR_ACT_GOTO } else { FR_ACT_TO_TBL };
    put_attribute(&mut body, FRA_PROTOCOL, &[ROUTE_PROTOCOL]);
    let mut numbers = vec![(FRA_PRIORITY, rule.priority)];
    if let RuleSelector::Mark { value, mask, interface } = &rule.selector {
        numbers.extend([(FRA_FWMARK, *value), (FRA_FWMASK, *mask)]);
        if let Some(name) = interface {
            put_string(&mut body, FRA_IIFNAME, name);
        }
    }
    match rule.action {
        RuleAction::Lookup(table) => numbers.push((FRA_TABLE, table)),
        RuleAction::LookupWithoutDefault(table) => numbers.extend([(FRA_TABLE, table), (FRA_SUPPRESS_PREFIXLEN, 0)]),
        RuleAction::Goto(priority) => numbers.push((FRA_GOTO, priority)),
    }
    for (kind, value) in numbers {
        put_attribute(&mut body, kind, &value.to_ne_bytes());
    }
    body
}

fn parse(body: &[u8]) -> Option<RoutingRule> {
    let (header, fields) = body.split_at_checked(HEADER)?;
    let number = |kind| parse_u32(find_attribute(fields, kind));
    let family = match header[0] {
        AF_INET => Family::V4,
        AF_INET6 => Family::V6,
        _ => return None,
    };
    let action = match (header[7], find_attribute(fields, FRA_SUPPRESS_PREFIXLEN)) {
        (FR_ACT_GOTO, _) => RuleAction::Goto(number(FRA_GOTO)),
        (FR_ACT_TO_TBL, [0, 0, 0, 0]) => RuleAction::LookupWithoutDefault(number(FRA_TABLE)),
        (FR_ACT_TO_TBL, _) => RuleAction::Lookup(number(FRA_TABLE)),
        _ => return None,
    };
    let selector = if find_attribute(fields, FRA_PROTOCOL) == [ROUTE_PROTOCOL] {
        let interface = Some(parse_string(find_attribute(fields, FRA_IIFNAME))).filter(|name| !name.is_empty());
        RuleSelector::Mark { value: number(FRA_FWMARK), mask: number(FRA_FWMASK), interface }
    } else {
        // The header has the type of service, and flags such as "not".
        let is_plain = header[3] == 0 && header[8..] == [0; 4];
        let is_plain = is_plain && attributes(fields).all(|(kind, _)| PLAIN.contains(&kind));
        let source = IpNet::new(parse_address(find_attribute(fields, FRA_SRC))?, header[2]).ok();
        RuleSelector::Source(source.filter(|_| is_plain)?.trunc())
    };
    Some(RoutingRule { family, priority: number(FRA_PRIORITY), selector, action })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_rules_round_trip() {
        for action in [RuleAction::Lookup(17_400), RuleAction::LookupWithoutDefault(254), RuleAction::Goto(9)] {
            for interface in [None, Some("eth1".to_owned())] {
                let selector = RuleSelector::Mark { value: 0x7d00_0001, mask: u32::MAX, interface };
                let rule = RoutingRule { family: Family::V6, priority: 7, selector, action };
                assert_eq!(parse(&encode(&rule)), Some(rule));
            }
        }
    }

    #[test]
    fn foreign_rule_counts_only_if_it_selects_by_source_alone() {
        let mut body = vec![AF_INET, 0, 24, 0, 100, 0, 0, FR_ACT_TO_TBL, 0, 0, 0, 0];
        put_attribute(&mut body, FRA_TABLE, &100_u32.to_ne_bytes());
        assert_eq!(parse(&body), None);
        put_attribute(&mut body, FRA_SRC, &[192, 0, 2, 0]);
        assert_eq!(parse(&body).unwrap().selector, RuleSelector::Source("192.0.2.0/24".parse().unwrap()));
        put_string(&mut body, FRA_IIFNAME, "eth1");
        assert_eq!(parse(&body), None);
    }
}
