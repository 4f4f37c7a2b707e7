//! Plans the rules that pass a former holder's connections on to it, after an address has moved. Pure.
//!
//! A TCP segment that is no SYN and belongs to no tracked connection is copied, unchanged, to the former holder's
//! Ethernet address, and the original is dropped before NAT. The former holder still has the connection's state, and
//! replies to the client directly. ICMP errors for path MTU discovery go the same way.
//!
//! An address often moves because its holder has stopped forwarding. That node then resets a connection whose segments
//! have got stuck in it for [`DEAD_AFTER`], because its client would otherwise wait for minutes.
//!
//! The kernel lowers the copy's TTL but does not test it. The rules do, so that a packet cannot circle for ever between
//! two nodes whose views differ. It is then dropped and not reset, because they soon agree and the client sends it again.

use crate::failover_timers::hosts::DEAD_AFTER;
use crate::kernel::catalog::HANDOFF_CHAIN;
use crate::kernel::keeper::{Chain, Jump, Position, Set, Table, TableChain, needs_no_escaping};
use crate::packet_path::headers::RETURNED_HOP_LIMIT;
use crate::packet_path::stages;
use crate::plan::Family;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// What happens to the segments of unknown connections that arrive for an address on one interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handoff {
    /// The name of the interface.
    pub interface: String,
    pub action: Action,
    /// Whether the address has left this node.
    pub is_former_holder: bool,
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
    /// Whether every invalid segment is passed on, and not only a FIN or an RST.
    passes_invalid: bool,
}

impl HandoffRules {
    /// Selects the handoffs of `family` that a rule can express. Returns `None` if there are none.
    pub fn new(all: &BTreeMap<IpAddr, Vec<Handoff>>, family: Family, passes_invalid: bool) -> Option<Self> {
        let mut handoffs = Vec::new();
        for (ip, of_address) in all.iter().filter(|(ip, _)| Family::from_ip(**ip) == family) {
            let expressible = of_address.iter().filter(|handoff| needs_no_escaping(&handoff.interface));
            handoffs.extend(expressible.map(|handoff| (*ip, handoff.clone())));
        }
        if handoffs.is_empty() { None } else { Some(Self { family, handoffs, passes_invalid }) }
    }

    /// Returns the table of this family.
    pub fn nftables_table(&self) -> Table {
        let is_ipv4 = self.family == Family::V4;
        let ip = if is_ipv4 { "ip" } else { "ip6" };
        let ttl = if is_ipv4 { "ip ttl" } else { "ip6 hoplimit" };
        let too_big = if is_ipv4 { "icmp type destination-unreachable" } else { "icmpv6 type packet-too-big" };

        let mut handoff = Vec::new();
        for (address, Handoff { interface, action, .. }) in &self.handoffs {
            let matches = format!("{ip} daddr {address} iifname \"{interface}\"");
            let send_to = |node| format!("dup to {node} device \"{interface}\" drop");
            let reset = format!("{matches} meta l4proto tcp reject with tcp reset");
            match action {
                Action::PassTo(node) => {
                    handoff.push(format!("{matches} {ttl} > 1 {}", send_to(node)));
                    handoff.push(format!("{matches} drop"));
                }
                Action::ReturnTo(node) => {
                    handoff.push(format!(
                        "{matches} {ttl} > {RETURNED_HOP_LIMIT} {ttl} set {RETURNED_HOP_LIMIT} {}",
                        send_to(node)
                    ));
                    handoff.push(reset);
                }
                Action::Reset => handoff.push(reset),
            }
        }
        // Conntrack calls a segment of an unknown connection new if it picks it up, which it never does for a FIN or
        // an RST.
        let unknown = if self.passes_invalid { "new,invalid" } else { "new" };
        let mut prerouting = vec![
            format!("ct state {unknown} tcp flags & syn == 0 goto handoff"),
            "ct state invalid tcp flags & (fin | rst) != 0 goto handoff".to_owned(),
            format!("ct state invalid {too_big} goto handoff"),
        ];
        let mut table = Table::default();
        if let Some(stuck) = self.stuck_connections() {
            table = stuck;
            prerouting.push(format!("ct state established {ip} daddr @former goto arriving"));
        }
        table.chains.push(TableChain::regular("handoff", handoff));
        table.chains.push(TableChain::base("prerouting", stages::HANDOFF, "prerouting", prerouting));
        table
    }

    /// Returns the sets and chains with which a former holder resets stuck connections, or `None` if this node is none.
    ///
    /// A segment marks its connection as `stuck` on arrival, and removes the mark when it is delivered or sent on.
    /// Doing so for every segment would be slow, so none is marked while its connection is known to be `passing`.
    fn stuck_connections(&self) -> Option<Table> {
        let left = self.handoffs.iter().filter(|(_, handoff)| handoff.is_former_holder);
        let former: BTreeSet<IpAddr> = left.map(|(address, _)| *address).collect();
        if former.is_empty() {
            return None;
        }
        let is_ipv4 = self.family == Family::V4;
        let ip = if is_ipv4 { "ip" } else { "ip6" };
        let address_type = if is_ipv4 { "ipv4_addr" } else { "ipv6_addr" };
        let connections = |name, seconds| {
            let key = format!("type {address_type} . inet_service;");
            Set::dynamic(name, &format!("{key} size 65535; flags dynamic,timeout; timeout {seconds}s;"))
        };
        let sets = vec![
            Set::new("former", &format!("type {address_type};"), former),
            connections("passing", 1),
            connections("just-stuck", DEAD_AFTER.as_secs()),
            // A client repeats a segment after less than that.
            connections("stuck", 180),
        ];

        let client = format!("ct original {ip} saddr . ct original proto-src");
        let arriving = vec![
            format!("meta l4proto tcp {client} @passing accept"),
            format!(
                "meta l4proto tcp {client} != @stuck update @just-stuck {{ {client} }} add @stuck {{ {client} }} accept"
            ),
            format!("meta l4proto tcp {client} @stuck {client} != @just-stuck reject with tcp reset"),
        ];
        let leaving = vec![
            format!("meta l4proto tcp delete @stuck {{ {client} }}"),
            format!("meta l4proto tcp update @passing {{ {client} }}"),
        ];
        let mut chains = vec![TableChain::regular("arriving", arriving), TableChain::regular("leaving", leaving)];
        for hook in ["input", "postrouting"] {
            let rules = vec![format!("ct direction original ct original {ip} daddr @former goto leaving")];
            chains.push(TableChain::base(hook, stages::HANDOFF_PROGRESS, hook, rules));
        }
        Some(Table { sets, chains })
    }

    /// Returns the same rules as an iptables chain in the `mangle` table, or `None` if it would be empty. That table
    /// cannot reject, so a segment that no holder knows goes to the data plane, and an endpoint resets it.
    pub fn iptables_chain(&self) -> Option<Chain> {
        // The name of the match, and of the target.
        let (ttl, set_ttl) = if self.family == Family::V4 { ("ttl", "TTL") } else { ("hl", "HL") };
        let too_big = match self.family {
            Family::V4 => "-p icmp --icmp-type destination-unreachable",
            Family::V6 => "-p icmpv6 --icmpv6-type packet-too-big",
        };
        let mut passing = Vec::new();
        for (address, Handoff { interface, action, .. }) in &self.handoffs {
            let (Action::PassTo(node) | Action::ReturnTo(node)) = action else { continue };
            for packets in ["-p tcp --tcp-flags SYN NONE", too_big] {
                let mut matches = format!("-d {address} -i {interface} {packets}");
                if matches!(action, Action::ReturnTo(_)) {
                    let is_new = format!("-m {ttl} --{ttl}-gt {RETURNED_HOP_LIMIT}");
                    passing.push(format!("{matches} {is_new} -j {set_ttl} --{ttl}-set {RETURNED_HOP_LIMIT}"));
                    matches += &format!(" -m {ttl} --{ttl}-eq {RETURNED_HOP_LIMIT}");
                }
                // TEE sends a copy and lets the original go on.
                passing.push(format!("{matches} -m {ttl} --{ttl}-gt 1 -j TEE --gateway {node} --oif {interface}"));
                passing.push(format!("{matches} -j DROP"));
            }
        }
        if passing.is_empty() {
            return None;
        }
        let mut rules = vec!["-m conntrack ! --ctstate NEW,INVALID -j RETURN".to_owned()];
        if !self.passes_invalid {
            rules.push("-p tcp --tcp-flags FIN,RST NONE -m conntrack --ctstate INVALID -j RETURN".to_owned());
        }
        rules.extend(passing);
        let jump = Jump { from: "PREROUTING", matches: String::new(), position: Position::Anywhere };
        Some(Chain { name: HANDOFF_CHAIN.into(), rules, jumps: vec![jump] })
    }
}
