//! Plans the rules that pass the former owner's connections on to it, after an address has moved. Pure.
//!
//! A TCP segment that is no SYN and belongs to no tracked connection is copied, unchanged, to the former owner's
//! Ethernet address, and the original is dropped before NAT. The former owner still has the connection's state, and
//! replies to the client directly. ICMP errors for path MTU discovery go the same way.
//!
//! The kernel lowers the copy's TTL but does not test it. The rules do, so that a packet cannot circle for ever between
//! two nodes whose views differ.

use crate::announce::filter_rules::NextHop;
use crate::kernel::catalog::HANDOFF_CHAIN;
use crate::kernel::keeper::{Chain, Jump, Position, Table, TableChain, needs_no_escaping};
use crate::plan::Family;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// After conntrack, and before any data plane.
const BEFORE_DATA_PLANE: i32 = -160;

/// The handoffs of one family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handoffs {
    family: Family,
    /// The former owner of each address.
    next_hops: BTreeMap<IpAddr, NextHop>,
}

impl Handoffs {
    /// Selects the handoffs of `family` that a rule can express. Returns `None` if there are none.
    pub fn new(all: &BTreeMap<IpAddr, NextHop>, family: Family) -> Option<Self> {
        let mut next_hops = all.clone();
        next_hops.retain(|ip, hop| {
            let is_in_family = Family::from_ip(*ip) == family && Family::from_ip(hop.address) == family;
            is_in_family && needs_no_escaping(&hop.interface)
        });
        if next_hops.is_empty() { None } else { Some(Self { family, next_hops }) }
    }

    /// Returns the table of this family.
    pub fn nftables_table(&self) -> Table {
        let is_ipv4 = self.family == Family::V4;
        let ip = if is_ipv4 { "ip" } else { "ip6" };
        let ttl = if is_ipv4 { "ip ttl" } else { "ip6 hoplimit" };
        let too_big = if is_ipv4 { "icmp type destination-unreachable" } else { "icmpv6 type packet-too-big" };

        let mut handoff = Vec::new();
        for (address, NextHop { address: gateway, interface }) in &self.next_hops {
            handoff.push(format!("{ip} daddr {address} {ttl} > 1 dup to {gateway} device \"{interface}\" drop"));
        }
        let prerouting = vec![
            // Conntrack calls a segment of an unknown connection new if it picks it up midstream, and otherwise invalid.
            "ct state new,invalid tcp flags & syn == 0 goto handoff".to_owned(),
            format!("ct state invalid {too_big} goto handoff"),
        ];
        let chains = vec![
            TableChain::regular("handoff", handoff),
            TableChain::base("prerouting", "filter hook prerouting", BEFORE_DATA_PLANE, prerouting),
        ];
        Table { sets: Vec::new(), chains }
    }

    /// Returns the same rules as an iptables chain in the `mangle` table.
    pub fn iptables_chain(&self) -> Chain {
        let is_ipv4 = self.family == Family::V4;
        let expiring = if is_ipv4 { "-m ttl --ttl-lt 2" } else { "-m hl --hl-lt 2" };
        let too_big = match self.family {
            Family::V4 => "-p icmp --icmp-type destination-unreachable",
            Family::V6 => "-p icmpv6 --icmpv6-type packet-too-big",
        };
        let mut rules = vec!["-m conntrack ! --ctstate NEW,INVALID -j RETURN".to_owned()];
        rules.push(format!("{expiring} -j RETURN"));
        for (address, NextHop { address: gateway, interface }) in &self.next_hops {
            for packets in ["-p tcp --tcp-flags SYN NONE", too_big] {
                // TEE sends a copy and lets the original go on.
                rules.push(format!("-d {address} {packets} -j TEE --gateway {gateway} --oif {interface}"));
                rules.push(format!("-d {address} {packets} -j DROP"));
            }
        }
        let jump = Jump { from: "PREROUTING", matches: String::new(), position: Position::Anywhere };
        Chain { name: HANDOFF_CHAIN, rules, jumps: vec![jump] }
    }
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
}
