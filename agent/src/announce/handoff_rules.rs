//! Plans the rules that pass a former holder's connections on to it, after an address has moved. Pure.
//!
//! A TCP segment that is no SYN and belongs to no tracked connection is copied, unchanged, to the former holder's
//! Ethernet address, and the original is dropped before NAT. The former holder still has the connection's state, and
//! replies to the client directly. ICMP errors for path MTU discovery go the same way.
//!
//! The kernel lowers the copy's TTL but does not test it. The rules do, so that a packet cannot circle for ever between
//! two nodes whose views differ.

use crate::kernel::catalog::HANDOFF_CHAIN;
use crate::kernel::keeper::{Chain, Jump, Position, Table, TableChain, needs_no_escaping};
use crate::plan::Family;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// After conntrack, and before any data plane.
const BEFORE_DATA_PLANE: i32 = -160;
/// The TTL of a segment that is returned to the latest holder, by which it is recognized if it comes back. It is enough
/// for all holders and the way to an endpoint, and less than that of a client's packet.
const RETURNED_TTL: u8 = 16;

/// What happens to the segments of unknown connections that arrive for an address on one interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handoff {
    /// The name of the interface.
    pub interface: String,
    pub action: Action,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// They go to the node that has this address on the same network.
    PassTo(IpAddr),
    /// They go to the latest holder, which has this address, and are reset if they come back. A client that has missed
    /// an announcement sends to a former holder, so its segments may not have passed the later ones yet.
    ReturnTo(IpAddr),
    Reset,
}

/// The handoffs of one family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandoffRules {
    family: Family,
    handoffs: Vec<(IpAddr, Handoff)>,
    /// Whether conntrack picks up connections midstream: `nf_conntrack_tcp_loose`.
    is_loose: bool,
}

impl HandoffRules {
    /// Selects the handoffs of `family` that a rule can express. Returns `None` if there are none.
    pub fn new(all: &BTreeMap<IpAddr, Vec<Handoff>>, family: Family, is_loose: bool) -> Option<Self> {
        let mut handoffs = Vec::new();
        for (ip, of_address) in all.iter().filter(|(ip, _)| Family::from_ip(**ip) == family) {
            let expressible = of_address.iter().filter(|handoff| needs_no_escaping(&handoff.interface));
            handoffs.extend(expressible.map(|handoff| (*ip, handoff.clone())));
        }
        if handoffs.is_empty() { None } else { Some(Self { family, handoffs, is_loose }) }
    }

    /// Returns the table of this family.
    pub fn nftables_table(&self) -> Table {
        let is_ipv4 = self.family == Family::V4;
        let ip = if is_ipv4 { "ip" } else { "ip6" };
        let ttl = if is_ipv4 { "ip ttl" } else { "ip6 hoplimit" };
        let too_big = if is_ipv4 { "icmp type destination-unreachable" } else { "icmpv6 type packet-too-big" };

        let mut handoff = Vec::new();
        for (address, Handoff { interface, action }) in &self.handoffs {
            let matches = format!("{ip} daddr {address} iifname \"{interface}\"");
            let send_to = |node| format!("dup to {node} device \"{interface}\" drop");
            let reset = format!("{matches} meta l4proto tcp reject with tcp reset");
            match action {
                Action::PassTo(node) => handoff.push(format!("{matches} {ttl} > 1 {}", send_to(node))),
                Action::ReturnTo(node) => {
                    handoff
                        .push(format!("{matches} {ttl} > {RETURNED_TTL} {ttl} set {RETURNED_TTL} {}", send_to(node)));
                    handoff.push(reset);
                }
                Action::Reset => handoff.push(reset),
            }
        }
        // Conntrack calls a segment of an unknown connection new if it picks it up, which it never does for a FIN or
        // an RST. Other invalid segments belong to a known connection, which must not be reset for them.
        let unknown = if self.is_loose { "new" } else { "new,invalid" };
        let prerouting = vec![
            format!("ct state {unknown} tcp flags & syn == 0 goto handoff"),
            "ct state invalid tcp flags & (fin | rst) != 0 goto handoff".to_owned(),
            format!("ct state invalid {too_big} goto handoff"),
        ];
        let chains = vec![
            TableChain::regular("handoff", handoff),
            TableChain::base("prerouting", "filter hook prerouting", BEFORE_DATA_PLANE, prerouting),
        ];
        Table { sets: Vec::new(), chains }
    }

    /// Returns the same rules as an iptables chain in the `mangle` table, or `None` if it would be empty. That table
    /// cannot reject, so the oldest holder gives unknown segments to its data plane, and an endpoint resets them.
    pub fn iptables_chain(&self) -> Option<Chain> {
        let is_ipv4 = self.family == Family::V4;
        let expiring = if is_ipv4 { "-m ttl --ttl-lt 2" } else { "-m hl --hl-lt 2" };
        let too_big = match self.family {
            Family::V4 => "-p icmp --icmp-type destination-unreachable",
            Family::V6 => "-p icmpv6 --icmpv6-type packet-too-big",
        };
        let mut passing = Vec::new();
        for (address, Handoff { interface, action }) in &self.handoffs {
            let Action::PassTo(node) = action else { continue };
            for packets in ["-p tcp --tcp-flags SYN NONE", too_big] {
                let matches = format!("-d {address} -i {interface} {packets}");
                // TEE sends a copy and lets the original go on.
                passing.push(format!("{matches} -j TEE --gateway {node} --oif {interface}"));
                passing.push(format!("{matches} -j DROP"));
            }
        }
        if passing.is_empty() {
            return None;
        }
        let mut rules = vec!["-m conntrack ! --ctstate NEW,INVALID -j RETURN".to_owned()];
        if self.is_loose {
            rules.push("-p tcp --tcp-flags FIN,RST NONE -m conntrack --ctstate INVALID -j RETURN".to_owned());
        }
        rules.push(format!("{expiring} -j RETURN"));
        rules.extend(passing);
        let jump = Jump { from: "PREROUTING", matches: String::new(), position: Position::Anywhere };
        Some(Chain { name: HANDOFF_CHAIN, rules, jumps: vec![jump] })
    }
}
