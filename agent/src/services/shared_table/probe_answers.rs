//! Plans the rules with which a node answers dry probes in place of an endpoint. Pure.
//!
//! A dry probe is translated like a client's SYN. If its endpoint is elsewhere, it then has to pass the node's routes
//! and firewalls. If that is on this host, it is answered after routing and before the firewall, which may hold the
//! application's own defences. The answer is a reset. Conntrack never confirms the probe's entry, so nothing remains of it.
//!
//! The node's own probes have to pass its OUTPUT firewall, which comes after the shared chain. A NAT chain therefore notes
//! that such a probe has passed, and drops it. Its sender repeats it at once, and the shared chain answers that copy.
//!
//! The nftables rules *mark* the reset with the probe's window, so that a firewall's reset does not pass for an answer.
//! iptables cannot do that.
//!
//! Invariant: no rule matches a client. It would need the probes' window, their options and four bits of their
//! sequence number.

use crate::kernel::catalog::PROBES_CHAIN;
use crate::kernel::keeper::{
    Chain, Jump, Listing, Position, Set, Table, TableChain, match_service_flow, needs_no_escaping,
};
use crate::packet_path::headers::{DRY_PROBE_BITS, PROBE_KIND_MASK, PROBE_WINDOW};
use crate::packet_path::marks::ANSWERED_MARK;
use crate::packet_path::stages;
use crate::plan::Family;
use crate::plan::iptables::rule::service_flow_match;
use crate::plan::nftables::set::family_name;

/// The size of a probe's TCP header in 32-bit words. Its only option is the maximum segment size.
const HEADER_WORDS: u32 = 6;

/// The source ports of the node's own probes that have passed its firewall.
const PASSED: &str = "passed-probes";

/// Returns the rules that lead the probes at `hook` to their chain. Nearly all other packets leave at the first test.
pub(super) fn select(hook: &str) -> Vec<String> {
    let mut rules = vec![format!("tcp window {PROBE_WINDOW} jump probe-{hook}")];
    if hook == "output" {
        rules.push(format!("tcp window 0 ct mark {ANSWERED_MARK:#x} tcp window set {PROBE_WINDOW}"));
    }
    rules
}

/// Matches a dry probe among the segments that have the probes' window.
pub(super) fn is_dry() -> String {
    let has_dry_bits = format!("tcp sequence & {PROBE_KIND_MASK:#x} == {DRY_PROBE_BITS:#x}");
    format!("tcp flags == syn tcp doff {HEADER_WORDS} {has_dry_bits}")
}

/// Adds the chains that [`select`] leads to, and a base chain at each hook that has no shared one.
pub(super) fn add_to(table: &mut Table, family: Family, is_ipvs: bool) {
    table.chains.push(TableChain::regular("answer-probe", answer(family)));
    let is_dry = is_dry();
    let is_probe = format!("{is_dry} tcp ackseq 0 {}", match_service_flow());
    // The agent has read this answer from its packet socket. The firewall would log it as a blocked connection.
    let drop_answer = format!("{is_dry} tcp ackseq != 0 ct state new drop");
    let answer_probe = format!("{is_probe} goto answer-probe");
    let local = vec![drop_answer, answer_probe.clone()];
    table.chains.push(TableChain::regular("probe-input", local.clone()));
    table.chains.push(TableChain::base("input-probes", stages::PROBE_ARRIVAL, "input", select("input")));
    if is_ipvs {
        table.chains.push(TableChain::regular("probe-output", local));
        table.chains.push(TableChain::base("output-probes", stages::IPVS_PROBE_DEPARTURE, "output", select("output")));
        return;
    }

    table.sets.push(Set::dynamic(PASSED, "type inet_service; size 65536; flags dynamic,timeout; timeout 1s;"));
    let repeated = vec![format!("{is_probe} tcp sport @{PASSED} delete @{PASSED} {{ tcp sport }} goto answer-probe")];
    let leaving = vec![format!("tcp window {PROBE_WINDOW} {is_probe} goto probe-passed")];
    // Two rules, because a full set would end the first.
    let passed = vec![format!("update @{PASSED} {{ tcp sport }}"), "drop".to_owned()];
    table.chains.extend([
        TableChain::regular("probe-forward", vec![answer_probe]),
        TableChain::regular("probe-output", repeated),
        TableChain::regular("probe-passed", passed),
        TableChain::base("own-probes", stages::OWN_PROBES, "postrouting", leaving),
    ]);
}

fn answer(family: Family) -> Vec<String> {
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
    vec![
        format!("meta iifkind \"bridge\" meta l4proto tcp {}", send_back.join(" ")),
        "meta iifkind \"bridge\" drop".to_owned(),
        format!("meta l4proto tcp ct mark set {ANSWERED_MARK:#x} reject with tcp reset"),
    ]
}

/// Returns the same for the `filter` table. `bridges` are the host's bridges that lead to other hosts.
///
/// The chain comes first, because Fairlead's other chains accept Service traffic ahead of the firewall's rules.
pub(crate) fn iptables_chain(family: Family, bridges: &[String], listing: &Listing) -> Chain {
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
    let has_kind = format!("{}&{PROBE_KIND_MASK:#x}={DRY_PROBE_BITS:#x}", word_at(4));
    let is_dry = format!("-p tcp -m u32 --u32 {has_window}&&{has_kind}");
    rules.push(format!("{is_dry} {} -j REJECT --reject-with tcp-reset", service_flow_match()));

    let jump = |from| Jump {
        from,
        matches: "-p tcp -m tcp --tcp-flags FIN,SYN,RST,ACK SYN".to_owned(),
        position: Position::First,
    };
    let mut jumps = vec![jump("INPUT"), jump("FORWARD")];
    // At the end of a reload, firewalld inserts a rule that rejects ::1 as the fourth of OUTPUT. Its rule that accepts
    // loopback still comes before that one if the data plane has added a jump meanwhile, but not if there are two.
    if !is_reloading(listing) {
        jumps.push(jump("OUTPUT"));
    }
    Chain { name: PROBES_CHAIN.into(), rules, jumps }
}

/// Returns whether OUTPUT drops every packet, as it does while a firewall reloads its rules.
fn is_reloading(listing: &Listing) -> bool {
    // The second name is that of iptables mode, whose prefix can be configured.
    let is_ours = |rule: &&str| rule.contains("-j FAIRLEAD-") || rule.contains("-FW-NEWOUTPUT");
    listing.has_drop_policy("OUTPUT") && listing.rules("OUTPUT").iter().all(is_ours)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn jumps_from_output(listed: &[&str]) -> bool {
        let chain = iptables_chain(Family::V6, &[], &Listing(listed.join("\n")));
        chain.jumps.iter().any(|jump| jump.from == "OUTPUT")
    }

    #[test]
    fn jump_from_output_waits_for_the_end_of_a_reload() {
        let ipvs_mode = "-A OUTPUT -j FAIRLEAD-OUTPUT";
        let iptables_mode = "-A OUTPUT -m conntrack --ctstate NEW -j KUBE-FW-NEWOUTPUTLTG52ES";
        for data_plane in [ipvs_mode, iptables_mode] {
            assert!(!jumps_from_output(&["-P OUTPUT DROP", data_plane]));
            assert!(jumps_from_output(&["-P OUTPUT DROP", data_plane, "-A OUTPUT -o lo -j ACCEPT"]));
            assert!(jumps_from_output(&["-P OUTPUT ACCEPT", data_plane]));
        }
    }
}
