//! The chains that set and judge the hop limit, by which nodes tell each other about a packet. Pure.
//!
//! A *stamp* says that the sender's rules have allowed the connection. A *probe* is Fairlead's own.
//!
//! Invariant: any process can choose its hop limit. A node with rules therefore takes both marks off what does not deserve
//! them. A node without rules cannot, so a stamp counts only from some nodes, and a probe carries no data.

use super::fixed_chains::{
    IS_IN_ASSOCIATION, IS_LATER_SEGMENT, Layout, NftFamily, POLICY_PROTOCOLS, PORT, is_unwatched, original_port,
    per_family,
};
use super::lost_stamps;
use crate::kernel::keeper::{Set, Table, TableChain};
use crate::packet_path::headers::{CAUGHT_PROBE_SEQUENCE, MAX_HOPS, PROBE_HOP_LIMIT, PROBE_WINDOW, STAMP_HOP_LIMIT};
use crate::packet_path::marks::WATCHED_MARK;
use crate::plan::Family;
use crate::plan::nftables::set::{address_type, family_name};

const USUAL_HOP_LIMIT: u8 = 64;
/// The kinds of the TCP options for Fast Open, with which a SYN's data would reach the program.
const FAST_OPEN_OPTIONS: [u8; 2] = [34, 254];

fn hop_limit(ip: NftFamily) -> &'static str {
    match ip.0 {
        Family::V4 => "ip ttl",
        Family::V6 => "ip6 hoplimit",
    }
}

/// Returns the values with which a packet can arrive that was sent with this hop limit.
fn on_arrival(sent: u8) -> String {
    format!("{}-{sent}", sent - MAX_HOPS)
}

fn is_probe(ip: NftFamily) -> String {
    format!("{} {}", hop_limit(ip), on_arrival(PROBE_HOP_LIMIT))
}

fn connection(ip: NftFamily) -> String {
    format!("{ip} saddr . tcp sport . {ip} daddr . tcp dport")
}

fn route(ip: NftFamily) -> String {
    format!("{ip} saddr . {ip} daddr . udp dport")
}

fn watch() -> String {
    format!("ct mark set ct mark | {WATCHED_MARK:#x}")
}

/// Returns the rules that lead the packets of a role's clients to a chain.
pub(super) fn jump_for(role: &str, chain: &str) -> Vec<String> {
    let rules = |keys| per_family(|ip| format!("{ip} saddr @{role}-{ip}-{keys} jump {chain}"));
    [rules("networks"), rules("addresses")].concat()
}

/// Returns the first rules for a packet. They cover every hop limit that is a mark, or may become one on its way.
pub(super) fn select_marked() -> Vec<String> {
    let (lowest, highest) = (STAMP_HOP_LIMIT - MAX_HOPS, PROBE_HOP_LIMIT + MAX_HOPS);
    per_family(|ip| format!("{} {lowest}-{highest} jump marked", hop_limit(ip)))
}

/// Adds the chains `marked`, `stamp`, `before-audit-ingress` and `before-deny-ingress`, and what they need.
pub(super) fn add_to(table: &mut Table, layout: &Layout) {
    for family in Family::ALL {
        let address = address_type(family);
        let key = format!("type {address} . inet_service . {address} . inet_service;");
        // An element outlasts the half-open connection, and its SYN cookie.
        let declaration = format!("{key} size 65536; flags dynamic,timeout; timeout 3m; gc-interval 15s;");
        table.sets.push(Set::dynamic(&format!("{}-probes", family_name(family)), &declaration));
        // An element outlasts the idle UDP flows from before it.
        let key = format!("type {address} . {address} . inet_service;");
        let declaration = format!("{key} size 65536; flags dynamic,timeout; timeout 3m; gc-interval 15s;");
        table.sets.push(Set::dynamic(&format!("{}-informed", family_name(family)), &declaration));
    }
    table.chains.extend([
        TableChain::regular("marked", marked(layout)),
        TableChain::regular("stamped", jump_for("peer", "stamped-by-peer")),
        TableChain::regular("stamped-by-peer", stamped_by_peer()),
        TableChain::regular("stamped-datagram", stamped_datagram()),
        TableChain::regular("informed", per_family(|ip| format!("update @{ip}-informed {{ {} }}", route(ip)))),
        TableChain::regular("older-flow", older_flow()),
        TableChain::regular("from-peer", from_peer()),
        TableChain::regular("stamp", if layout.may_rewrite_headers { stamp() } else { Vec::new() }),
        TableChain::regular("before-audit-ingress", before_denial(layout, true)),
        TableChain::regular("before-deny-ingress", before_denial(layout, false)),
        TableChain::regular("probe", probe()),
    ]);
}

fn marked(layout: &Layout) -> Vec<String> {
    let mut rules = per_family(|ip| format!("{} <= {STAMP_HOP_LIMIT} jump stamped", hop_limit(ip)));
    for user in &layout.probing_users {
        rules.extend(per_family(|ip| format!("{} meta skuid {user} accept", is_probe(ip))));
    }
    rules.extend(per_family(|ip| format!("{} {ip} saddr @peer-{ip}-networks return", is_probe(ip))));
    if layout.may_rewrite_headers {
        let unmark = |ip: NftFamily| format!("meta l4proto {POLICY_PROTOCOLS} {} set {USUAL_HOP_LIMIT}", hop_limit(ip));
        rules.extend(per_family(unmark));
    }
    rules
}

fn stamped_by_peer() -> Vec<String> {
    let mut rules = vec!["meta l4proto udp jump stamped-datagram".to_owned()];
    rules.extend(lost_stamps::note_arrival());
    rules.push("goto from-peer".to_owned());
    rules
}

/// From now on the flow needs its stamp. The other node may lose its rules, and give the port to a denied client.
fn stamped_datagram() -> Vec<String> {
    // Its node is informed of the policy, so its other flows to that destination need stamps too, if it can set them.
    [vec![watch()], jump_for("restamped", "informed")].concat()
}

/// Returns the rules for a UDP flow that has never had a stamp. It is older than the policy, and passes until the client's
/// node has shown that it knows the policy.
fn older_flow() -> Vec<String> {
    // The mark lasts while a denied client keeps the flow alive, which the element does not.
    let mut rules = per_family(|ip| format!("{} @{ip}-informed {} return", route(ip), watch()));
    rules.extend(jump_for("peer", "from-peer"));
    rules
}

/// The other node has judged the destination that it saw. That says nothing about what is behind a NodePort.
fn from_peer() -> Vec<String> {
    let mut rules = per_family(|ip| format!("ct original {ip} daddr vmap @judged-{ip}-addresses"));
    rules.extend(per_family(|ip| format!("{} vmap @judged-{ip}-ports", original_port(ip))));
    rules.extend(per_family(|ip| format!("ct state untracked {ip} daddr vmap @judged-{ip}-addresses")));
    rules.extend(per_family(|ip| format!("ct state untracked {ip} daddr . {PORT} vmap @judged-{ip}-ports")));
    rules
}

fn stamp() -> Vec<String> {
    // The other node may forget an association, as at a reboot. Any later packet is then the first one there.
    let mut rules = vec![format!("meta l4proto sctp {}", watch())];
    rules.extend(per_family(|ip| {
        let is_no_probe = format!("{} != {}", hop_limit(ip), on_arrival(PROBE_HOP_LIMIT));
        format!("{is_no_probe} meta l4proto {POLICY_PROTOCOLS} {} set {STAMP_HOP_LIMIT} return", hop_limit(ip))
    }));
    rules
}

/// Returns the first rules for a packet that no ingress rule allows.
fn before_denial(layout: &Layout, is_audited: bool) -> Vec<String> {
    let mut rules = Vec::new();
    if layout.may_rewrite_headers {
        rules.extend(per_family(|ip| format!("{0} {STAMP_HOP_LIMIT} {0} set {USUAL_HOP_LIMIT}", hop_limit(ip))));
    }
    rules.push(format!("{IS_IN_ASSOCIATION} ct state established accept"));
    rules.push(format!("meta l4proto udp ct state established {} jump older-flow", is_unwatched()));
    rules.extend(jump_for(if is_audited { "peer" } else { "unstamped" }, "from-peer"));
    if !is_audited {
        let is_more_than_probe = format!("{IS_LATER_SEGMENT} tcp flags & rst == 0");
        rules.extend(per_family(|ip| format!("{is_more_than_probe} {} @{ip}-probes drop", connection(ip))));
    }
    let for_probe = if is_audited { "accept" } else { "jump probe" };
    rules.extend(per_family(|ip| format!("{} {ip} saddr @peer-{ip}-networks {for_probe}", is_probe(ip))));
    for range in &layout.pod_ranges {
        // The pod network drops this probe of its own before it leaves the host.
        let is_caught = format!("tcp window {PROBE_WINDOW} tcp sequence {CAUGHT_PROBE_SEQUENCE} tcp flags == syn");
        rules.push(format!("{} saddr {range} {is_caught} accept", family_name(Family::from_ip(range.addr()))));
    }
    rules
}

/// Admits a SYN, and remembers that its handshake must not be completed.
fn probe() -> Vec<String> {
    // A datagram is data. The connectivity test does without its answer, so this is no denial either.
    let mut rules = vec!["meta l4proto { udp, sctp } drop".to_owned(), format!("{IS_LATER_SEGMENT} return")];
    rules.extend(FAST_OPEN_OPTIONS.map(|kind| format!("tcp option {kind} exists return")));
    rules.push(watch());
    rules.extend(per_family(|ip| format!("update @{ip}-probes {{ {} }} accept", connection(ip))));
    rules
}
