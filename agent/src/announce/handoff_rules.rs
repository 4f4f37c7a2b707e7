//! Plans the rules that pass the former owner's connections on to it, after an address has moved. Pure.
//!
//! A TCP segment that is no SYN and belongs to no tracked connection is copied, unchanged, to the former owner's
//! Ethernet address, and the original is dropped before NAT. The former owner still has the connection's state, and
//! replies to the client directly. ICMP errors for path MTU discovery go the same way.
//!
//! The kernel lowers the copy's TTL but does not test it. The rules do, so that a packet cannot circle for ever between
//! two nodes whose views differ.

use crate::announce::filter_rules::NextHop;
use crate::kernel::linux::HANDOFF_CHAIN;
use crate::plan::Family;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The handoffs of one family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handoffs {
    family: Family,
    next_hops: Vec<(IpAddr, NextHop)>,
}

impl Handoffs {
    /// Selects the handoffs of `family` that a rule can express. Returns `None` if there are none.
    pub fn new(all: &BTreeMap<IpAddr, NextHop>, family: Family) -> Option<Self> {
        let is_plain =
            |name: &str| !name.is_empty() && name.bytes().all(|c| c.is_ascii_graphic() && !b"\"'\\".contains(&c));
        let usable = all.iter().filter(|(ip, hop)| {
            Family::from_ip(**ip) == family && Family::from_ip(hop.address) == family && is_plain(&hop.interface)
        });
        let next_hops: Vec<_> = usable.map(|(ip, hop)| (*ip, hop.clone())).collect();
        (!next_hops.is_empty()).then_some(Self { family, next_hops })
    }

    /// Returns the chains of an nftables table. They run after conntrack, and before any data plane.
    pub fn nftables_chains(&self) -> String {
        let (ip, ttl, too_big) = match self.family {
            Family::V4 => ("ip", "ttl", "icmp type destination-unreachable"),
            Family::V6 => ("ip6", "hoplimit", "icmpv6 type packet-too-big"),
        };
        let rule = |(address, hop): &(IpAddr, NextHop)| {
            format!("  {ip} daddr {address} {ip} {ttl} > 1 dup to {} device \"{}\" drop\n", hop.address, hop.interface)
        };
        let rules: String = self.next_hops.iter().map(rule).collect();
        format!(
            "chain handoff {{
{rules}}}
chain prerouting {{
  type filter hook prerouting priority -160; policy accept;
  ct state new,invalid tcp flags & syn == 0 goto handoff
  ct state invalid {too_big} goto handoff
}}
"
        )
    }

    /// Returns the same as the rules of an iptables chain in the `mangle` table.
    pub fn iptables_rules(&self) -> Vec<String> {
        let (expiring, too_big) = match self.family {
            Family::V4 => ("-m ttl --ttl-lt 2", "-p icmp --icmp-type destination-unreachable"),
            Family::V6 => ("-m hl --hl-lt 2", "-p icmpv6 --icmpv6-type packet-too-big"),
        };
        let mut rules =
            vec!["-m conntrack ! --ctstate NEW,INVALID -j RETURN".to_owned(), format!("{expiring} -j RETURN")];
        for (address, NextHop { address: gateway, interface }) in &self.next_hops {
            for packets in ["-p tcp --tcp-flags SYN NONE", too_big] {
                rules.push(format!("-d {address} {packets} -j TEE --gateway {gateway} --oif {interface}"));
                rules.push(format!("-d {address} {packets} -j DROP"));
            }
        }
        rules
    }
}

/// Returns the input for `iptables-restore --noflush` that gives the chain these `rules`, or removes it if there are
/// none. `listed` is the output of `iptables -t mangle -S`. Unless `has_changed`, a chain with as many rules is kept.
pub fn iptables_update(listed: &str, rules: &[String], has_changed: bool) -> Option<String> {
    let count = |is_match: &dyn Fn(&str) -> bool| listed.lines().filter(|line| is_match(line)).count();
    let (jump, head) = (format!("PREROUTING -j {HANDOFF_CHAIN}"), format!("-A {HANDOFF_CHAIN} "));
    let jumps = count(&|line| line.strip_prefix("-A ") == Some(&jump));
    let is_current = if rules.is_empty() {
        count(&|line| line.strip_prefix("-N ") == Some(HANDOFF_CHAIN)) == 0
    } else {
        !has_changed && jumps == 1 && count(&|line| line.starts_with(&head)) == rules.len()
    };
    // Declaring a chain empties it.
    let mut lines = vec!["*mangle".to_owned(), format!(":{HANDOFF_CHAIN} - [0:0]")];
    lines.extend(rules.iter().map(|rule| format!("{head}{rule}")));
    lines.extend(std::iter::repeat_n(format!("-D {jump}"), jumps));
    lines.push(if rules.is_empty() { format!("-X {HANDOFF_CHAIN}") } else { format!("-I {jump}") });
    (!is_current).then(|| lines.join("\n") + "\nCOMMIT\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaves_out_what_a_rule_cannot_express() {
        let is_planned = |(gateway, interface): (&str, &str)| {
            let hop = NextHop { address: gateway.parse().unwrap(), interface: interface.into() };
            Handoffs::new(&[("192.0.2.200".parse().unwrap(), hop)].into(), Family::V4).is_some()
        };
        let hops = [("192.0.2.1", "eth0.7"), ("2001:db8::1", "eth0"), ("192.0.2.1", "a\"b"), ("192.0.2.1", "")];
        assert_eq!(hops.map(is_planned), [true, false, false, false]);
    }

    #[test]
    fn iptables_chain_is_rewritten_only_if_needed() {
        let rules = ["-j RETURN".to_owned()];
        let chain = "-N FAIRLEAD-HANDOFF\n-A FAIRLEAD-HANDOFF -j RETURN\n";
        let whole = format!("{chain}-A PREROUTING -j FAIRLEAD-HANDOFF\n");
        assert_eq!((iptables_update(&whole, &rules, false), iptables_update("", &[], true)), (None, None));
        assert!(iptables_update(&whole, &rules, true).is_some() && iptables_update(chain, &rules, false).is_some());
        assert_eq!(
            iptables_update(&whole, &[], false).unwrap(),
            "*mangle\n:FAIRLEAD-HANDOFF - [0:0]\n-D PREROUTING -j FAIRLEAD-HANDOFF\n-X FAIRLEAD-HANDOFF\nCOMMIT\n"
        );
    }
}
