//! Plans the rules with which a node answers dry probes in place of an endpoint. Pure.
//!
//! A dry probe is translated like a client's SYN. If its endpoint is elsewhere, it then has to pass the node's routes
//! and firewalls. If that is on this host, it is answered before the firewall, which may hold the application's own
//! defences. The answer is a reset. Conntrack never confirms the probe's entry, so nothing remains of it.
//!
//! The nftables rules *mark* the reset with the probe's window, so that a firewall's reset does not pass for an answer.
//! iptables cannot do that.
//!
//! Invariant: no rule matches a client. It would need the probes' window, their options and four bits of their
//! sequence number.

use super::kind::{KIND_MASK, ProbeKind};
use crate::kernel::catalog::PROBES_CHAIN;
use crate::kernel::keeper::{Chain, Jump, Position, Table, TableChain, match_service_flow, needs_no_escaping};
use crate::packet::tcp::PROBE_WINDOW;
use crate::plan::Family;
use crate::plan::host::ADMITTED_FLOW_MARK;
use crate::plan::iptables::rule::service_flow_match;
use crate::plan::nftables::set::family_name;
use crate::traffic::COUNTED_MARK;

const BEFORE_FIREWALLS: i32 = -450;
const AFTER_FIREWALLS: i32 = 450;
/// The size of a probe's TCP header in 32-bit words. Its only option is the maximum segment size.
const HEADER_WORDS: u32 = 6;
/// The conntrack mark by which the output hook recognizes the reset for a dry probe. That reset is no refusal.
const ANSWERED_MARK: u32 = 0xfa11_0000 | ADMITTED_FLOW_MARK | COUNTED_MARK;

/// Returns the table of a family.
pub(super) fn nftables_table(family: Family) -> Table {
    let ip = family_name(family);
    // With `br_netfilter`, the kernel would put a reset straight on the bridge's port, with the endpoint's addresses
    // as its source. The probe itself is therefore sent back, still a SYN, because kernels forbid changing the flags.
    let send_back = [
        format!("{ip} daddr set {ip} saddr"),
        format!("{ip} saddr set ct original {ip} daddr"),
        "tcp dport set tcp sport".to_owned(),
        "tcp sport set ct original proto-dst".to_owned(),
        // A probe's sequence number is even, so this adds one.
        "tcp ackseq set tcp sequence | 1".to_owned(),
        format!("dup to {ip} daddr"),
    ];
    let answer = vec![
        format!("meta iifkind \"bridge\" meta l4proto tcp {}", send_back.join(" ")),
        "meta iifkind \"bridge\" drop".to_owned(),
        format!("meta l4proto tcp ct mark set {ANSWERED_MARK:#x} reject with tcp reset"),
    ];

    let dry_bits = ProbeKind::Dry.sequence_bits();
    let is_dry = format!("tcp flags == syn tcp doff {HEADER_WORDS} tcp sequence & {KIND_MASK:#x} == {dry_bits:#x}");
    let probe = vec![
        // The agent has read this answer from its packet socket. The firewall would log it as a blocked connection.
        format!("{is_dry} tcp ackseq != 0 ct state new drop"),
        format!("{is_dry} tcp ackseq 0 {} goto answer", match_service_flow()),
    ];

    // Every packet of the host passes this rule, and nearly all leave at its first test.
    let select = format!("tcp window {PROBE_WINDOW} goto probe");
    let mark_reset = format!("tcp window 0 ct mark {ANSWERED_MARK:#x} tcp window set {PROBE_WINDOW}");
    let chains = vec![
        TableChain::regular("answer", answer),
        TableChain::regular("probe", probe),
        TableChain::base("input", "filter hook input", BEFORE_FIREWALLS, vec![select.clone()]),
        TableChain::base("forward", "filter hook forward", AFTER_FIREWALLS, vec![select.clone()]),
        TableChain::base("output", "filter hook output", AFTER_FIREWALLS, vec![select, mark_reset]),
    ];
    Table { sets: Vec::new(), chains }
}

/// Returns the same for the `filter` table. `bridges` are the host's bridges that lead to other hosts.
///
/// The chain comes first, because Fairlead's other chains accept Service traffic ahead of the firewall's rules.
pub(super) fn iptables_chain(family: Family, bridges: &[String]) -> Chain {
    let mut rules = Vec::new();
    // A reset on a bridge may come from the endpoint's addresses. Such probes go on, and their sender backs off.
    for bridge in bridges.iter().filter(|name| needs_no_escaping(name)) {
        rules.push(format!("-i {bridge} -m conntrack --ctstate DNAT -j RETURN"));
    }
    // Returns the expression of the `u32` match for the word at this offset of the TCP header.
    let word_at = |offset: u32| match family {
        Family::V4 => format!("0>>22&0x3C@{offset}"),
        Family::V6 => format!("{}", offset + 40),
    };
    let size_and_window = HEADER_WORDS << 28 | u32::from(PROBE_WINDOW);
    let has_window = format!("{}&0xF000FFFF={size_and_window:#x}", word_at(12));
    let has_kind = format!("{}&{KIND_MASK:#x}={:#x}", word_at(4), ProbeKind::Dry.sequence_bits());
    let is_dry = format!("-p tcp -m u32 --u32 {has_window}&&{has_kind}");
    rules.push(format!("{is_dry} {} -j REJECT --reject-with tcp-reset", service_flow_match()));

    let jump = |from| Jump {
        from,
        matches: "-p tcp -m tcp --tcp-flags FIN,SYN,RST,ACK SYN".to_owned(),
        position: Position::First,
    };
    Chain { name: PROBES_CHAIN, rules, jumps: ["INPUT", "FORWARD", "OUTPUT"].map(jump).into() }
}
