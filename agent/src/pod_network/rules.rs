//! The nftables rules of the pod network, which are the same in every data plane. Pure.

use super::plan::{Plan, Tunnel, is_same_family};
use crate::host::inet_table::{Chain, Table};
use crate::plan::host::SERVICE_FLOW_MARK;
use crate::plan::iptables::rule::MASQUERADE_MARK;
use fairlead_proto::model::pod_network::BRIDGE;
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::net::IpAddr;

pub(super) const TABLE: &str = "fairlead-pods";
/// The chain that keeps other machines away from the pods.
pub(super) const GUARD_CHAIN: &str = "prerouting";
pub(super) const SETS: [&str; 5] = ["ip-pods", "ip6-pods", "ip-nodes", "ip6-nodes", "other-bridges"];
const SET_DECLARATIONS: &str = "set ip-pods { type ipv4_addr; flags interval; }
set ip6-pods { type ipv6_addr; flags interval; }
set ip-nodes { type ipv4_addr; }
set ip6-nodes { type ipv6_addr; }
set other-bridges { type iface_index; }
";
/// After conntrack, and before destination NAT and the host's firewall.
const EARLY: i32 = -140;
/// Before the engines' masquerading.
const BEFORE_SOURCE_NAT: i32 = 90;
/// Before `br_netfilter`.
const BEFORE_BRIDGE_NETFILTER: i32 = -250;
const FAMILIES: [&str; 2] = ["ip", "ip6"];
/// Services and published ports have rules of their own.
const TRANSLATED: &str = "ct status dnat accept";
const KNOWN_CONNECTION: &str = "ct state established,related accept";

fn keyword(address: IpAddr) -> &'static str {
    FAMILIES[usize::from(address.is_ipv6())]
}

/// Lets a connection pass the host's iptables rules, as those of Services do.
fn admit() -> String {
    format!("ct mark set ct mark | {SERVICE_FLOW_MARK:#x}")
}

/// Returns the `inet` table. A change of a peer changes only elements of its sets.
///
/// `other_bridges` are those of the engines' other networks, which a container on several networks may send through.
pub(super) fn table(plan: &Plan, masquerade_all: bool, other_bridges: &[u32]) -> Table {
    let ranges = plan.peers.values().flat_map(|peer| &peer.cidrs).chain(&plan.cidrs);
    let ranges = ranges.map(|range| (format!("{}-pods", keyword(range.addr())), range.to_string()));
    let nodes = plan.node_addresses.iter().map(|ip| (format!("{}-nodes", keyword(*ip)), ip.to_string()));
    let mut chains = vec![
        Chain::base(GUARD_CHAIN, "filter hook prerouting", EARLY, prerouting(plan)),
        Chain::base("input", "filter hook input", EARLY, input(plan)),
        Chain::base("forward", "filter hook forward", EARLY, forward(plan)),
        Chain::base("source-nat", "nat hook postrouting", BEFORE_SOURCE_NAT, source_nat(plan, masquerade_all)),
    ];
    if plan.tunnel == Tunnel::WireGuard {
        chains.push(Chain::base("no-clear-text", "filter hook postrouting", EARLY, no_clear_text(plan)));
    }
    let bridges = other_bridges.iter().map(|index| ("other-bridges".to_owned(), index.to_string()));
    Table { sets: SET_DECLARATIONS, chains, elements: ranges.chain(nodes).chain(bridges).collect() }
}

/// Returns what a host outside the network still needs of the table: the guard of an engine's network that is left, and
/// that of the `encrypted` ranges.
pub(super) fn remaining_table(has_bridge: bool, encrypted: &[IpNet]) -> Option<Table> {
    let guard = vec![KNOWN_CONNECTION.to_owned(), TRANSLATED.to_owned(), close_bridge()];
    let guard = has_bridge.then(|| Chain::base("forward", "filter hook forward", EARLY, guard));
    let drops: Vec<_> = encrypted.iter().map(drop_unrouted).collect();
    let drops = (!drops.is_empty()).then(|| Chain::base("no-clear-text", "filter hook postrouting", EARLY, drops));
    let chains: Vec<_> = guard.into_iter().chain(drops).collect();
    (!chains.is_empty()).then(|| Table { sets: "", chains, elements: BTreeSet::new() })
}

/// The engine's network is made without the engine's own protection, and can outlast its range.
fn close_bridge() -> String {
    format!("oifname \"{BRIDGE}\" iifname != \"{BRIDGE}\" drop")
}

/// Drops what would follow the default route, as to a deleted node's range. A host's own network in the range is spared.
fn drop_unrouted(range: &IpNet) -> String {
    let ip = keyword(range.addr());
    format!("{ip} daddr {range} rt {ip} nexthop != {range} drop")
}

/// Keeps machines that are not nodes away from the pods, even if they have a route.
fn prerouting(plan: &Plan) -> Vec<String> {
    let is_encrypted = plan.tunnel == Tunnel::WireGuard;
    let forged = FAMILIES.map(|ip| format!("{ip} saddr @{ip}-pods fib saddr . iif oif missing drop"));
    let mut rules = vec!["iif \"lo\" accept".to_owned(), "iif @other-bridges accept".to_owned()];
    rules.extend(forged);
    // With encryption, not even a packet of a known connection may arrive outside the tunnel.
    rules.insert(if is_encrypted { rules.len() } else { 0 }, KNOWN_CONNECTION.to_owned());
    // Neighbour discovery. Such a packet is never forwarded.
    rules.push("ip6 saddr fe80::/10 accept".to_owned());
    rules.extend(FAMILIES.map(|ip| {
        let unless_node = if is_encrypted { String::new() } else { format!("{ip} saddr != @{ip}-nodes ") };
        format!("{ip} daddr @{ip}-pods {ip} saddr != @{ip}-pods {unless_node}drop")
    }));
    rules
}

/// Opens the tunnel's port to the nodes and closes it to all others, and admits the nodes' probes.
fn input(plan: &Plan) -> Vec<String> {
    let port = plan.tunnel.port();
    // WireGuard answers nobody without a known key.
    let restricted = FAMILIES.iter().filter(|_| !(plan.tunnel == Tunnel::WireGuard && plan.has_nat));
    let mut rules: Vec<_> = restricted.map(|ip| format!("udp dport {port} {ip} saddr != @{ip}-nodes drop")).collect();
    rules.push(format!("udp dport {port} {}", admit()));
    // A node that has no route to its own pods yet redirects to its gateway, which this host would obey for five minutes.
    // IPv6 ignores such a redirect, because it does not come from the route's gateway address.
    rules.push("icmp type redirect ct original ip daddr @ip-pods drop".to_owned());
    rules.extend(plan.cidrs.iter().map(|own| {
        let icmp = if own.addr().is_ipv4() { "icmp" } else { "icmpv6" };
        format!("{} daddr {} {icmp} type echo-request {}", keyword(own.addr()), own.network(), admit())
    }));
    rules
}

fn forward(plan: &Plan) -> Vec<String> {
    let tunnel = plan.tunnel.device();
    let mut rules = vec![
        // For containers whose MTU is too large.
        format!("oifname \"{tunnel}\" tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu"),
        KNOWN_CONNECTION.to_owned(),
        TRANSLATED.to_owned(),
        // The engine's isolation of its networks applies.
        "iif @other-bridges accept".to_owned(),
    ];
    if plan.tunnel != Tunnel::WireGuard {
        // Once masqueraded, such a packet would seem to come from this node.
        let port = plan.tunnel.port();
        rules.splice(
            ..0,
            FAMILIES.map(|ip| format!("udp dport {port} {ip} daddr @{ip}-nodes {ip} saddr != @{ip}-nodes drop")),
        );
    }
    rules.extend(plan.cidrs.iter().map(|own| format!("{} daddr {own} {} accept", keyword(own.addr()), admit())));
    rules.extend([close_bridge(), format!("iifname \"{tunnel}\" drop")]);
    rules.extend(FAMILIES.map(|ip| format!("{ip} daddr @{ip}-pods {}", admit())));
    rules
}

fn source_nat(plan: &Plan, masquerade_all: bool) -> Vec<String> {
    // The data plane masquerades such a packet and clears the mark, which the tunnel's outer packet would inherit.
    let mut rules = vec![format!("meta mark & {MASQUERADE_MARK:#x} != 0 return")];
    rules.extend(masquerade_all.then(|| "ct status dnat return".to_owned()));
    // The first translation wins, so this one keeps the engine from masquerading.
    rules.extend(plan.cidrs.iter().map(|own| {
        let ip = keyword(own.addr());
        format!("{ip} saddr {own} {ip} daddr != {own} {ip} daddr @{ip}-pods snat {ip} to {ip} saddr")
    }));
    // Docker before version 27 does not do this for IPv6.
    rules.extend(plan.cidrs.iter().map(|own| {
        let ip = keyword(own.addr());
        format!("{ip} saddr {own} {ip} daddr != @{ip}-pods fib daddr type unicast masquerade")
    }));
    // The reply to any other source would not return through the tunnel.
    let tunnel = plan.tunnel.device();
    rules.extend(FAMILIES.map(|ip| format!("oifname \"{tunnel}\" {ip} saddr != @{ip}-pods masquerade")));
    rules
}

/// Drops pod traffic that would bypass WireGuard because of a missing route or another program's route.
fn no_clear_text(plan: &Plan) -> Vec<String> {
    let mut rules = vec![format!("oifname \"{}\" accept", plan.tunnel.device())];
    rules.extend(plan.cidrs.iter().map(|own| format!("{} daddr {own} accept", keyword(own.addr()))));
    rules.extend(FAMILIES.map(|ip| format!("{ip} daddr @{ip}-pods drop")));
    rules.extend(plan.cluster_cidrs.iter().map(drop_unrouted));
    rules
}

/// The bridge of this node's pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Bridge {
    pub index: u32,
    pub name: String,
    pub mac: [u8; 6],
    pub mtu: u32,
    pub subnets: Vec<IpNet>,
    /// The interface indexes of its ports.
    pub ports: Vec<u32>,
}

/// Returns the `bridge` table, which has the host route between its own pods.
///
/// A reply from a Service's endpoint would otherwise cross the bridge without being translated back, unless
/// `br_netfilter` is on. The rule names ports by index, so it matches nothing if the bridge is replaced while no agent runs.
pub(super) fn bridge_table(plan: &Plan, bridge: &Bridge) -> Table {
    let mac = bridge.mac.map(|byte| format!("{byte:02x}")).join(":");
    let on_bridge = |own: &&IpNet| bridge.subnets.iter().any(|subnet| is_same_family(subnet.addr(), own.addr()));
    let rules = plan.cidrs.iter().filter(on_bridge).map(|own| {
        let ip = keyword(own.addr());
        format!(
            "iif @ports meta pkttype other {ip} saddr {own} {ip} daddr {own} meta l4proto {{ tcp, udp, sctp }} \
             meta pkttype set host ether daddr set {mac}"
        )
    });
    Table {
        sets: "set ports { type iface_index; }\n",
        chains: vec![Chain::base("prerouting", "filter hook prerouting", BEFORE_BRIDGE_NETFILTER, rules.collect())],
        elements: bridge.ports.iter().map(|port| ("ports".to_owned(), port.to_string())).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_network::plan::tests::plan_for;
    use fairlead_proto::v1::PodTransport;

    #[test]
    fn a_new_node_only_adds_its_elements() {
        for transport in [PodTransport::Auto, PodTransport::Wireguard] {
            let nodes = ["10.0.0.1/24", "10.0.0.2/24", "10.1.0.3/24"];
            let [before, after] =
                [2, 3].map(|count| table(&plan_for(transport, &nodes[..count], |_, _| {}), false, &[]));
            let expected = "add element inet t ip-nodes { 10.1.0.3 }\nadd element inet t ip-pods { 10.244.2.0/24 }\n\
                            add element inet t ip6-pods { fd00:244:0:2::/64 }\n";
            assert_eq!(after.script("t", Some(&before)), expected);
        }
    }
}
