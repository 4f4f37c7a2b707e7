//! The nftables rules of the pod network, which are the same in every data plane. Pure.

use super::bridges::Bridge;
use super::plan::{Plan, Tunnel};
use crate::kernel::keeper::{Set, Table, TableChain};
use crate::packet::format_mac;
use crate::plan::Family;
use crate::plan::host::ADMITTED_FLOW_MARK;
use crate::plan::iptables::rule::MASQUERADE_MARK;
use crate::plan::nftables::set::family_name;
use fairlead_proto::model::pod_network::BRIDGE;
use ipnet::IpNet;

/// After conntrack, and before destination NAT and the host's firewall.
const EARLY: i32 = -140;
/// Before the engines' masquerading.
const BEFORE_SOURCE_NAT: i32 = 90;
/// Before `br_netfilter`.
const BEFORE_BRIDGE_NETFILTER: i32 = -250;
/// The keywords of the two families. They also start the names of each family's sets.
const FAMILIES: [&str; 2] = ["ip", "ip6"];
/// Services and published ports have rules of their own.
const TRANSLATED: &str = "ct status dnat accept";
const KNOWN_CONNECTION: &str = "ct state established,related accept";

/// Returns the one of [`FAMILIES`] that a range belongs to.
fn keyword(range: &IpNet) -> &'static str {
    family_name(Family::from_ip(range.addr()))
}

/// Lets a connection pass the host's iptables rules, as those of Services do.
fn admit() -> String {
    format!("ct mark set ct mark | {ADMITTED_FLOW_MARK:#x}")
}

/// Returns the `inet` table. A change of a peer changes only elements of its sets.
///
/// `other_bridges` are those of the engines' other networks, which a container on several networks may send through.
pub(super) fn table(plan: &Plan, masquerade_all: bool, other_bridges: &[u32]) -> Table {
    let ranges = || plan.peers.values().flat_map(|peer| &peer.cidrs).chain(&plan.cidrs);
    let nodes = || plan.node_addresses.iter();
    let sets = vec![
        Set::new("ip-pods", "type ipv4_addr; flags interval;", ranges().filter(|range| range.addr().is_ipv4())),
        Set::new("ip6-pods", "type ipv6_addr; flags interval;", ranges().filter(|range| range.addr().is_ipv6())),
        Set::new("ip-nodes", "type ipv4_addr;", nodes().filter(|ip| ip.is_ipv4())),
        Set::new("ip6-nodes", "type ipv6_addr;", nodes().filter(|ip| ip.is_ipv6())),
        Set::new("other-bridges", "type iface_index;", other_bridges),
    ];
    let mut chains = vec![
        TableChain::base("prerouting", "filter hook prerouting", EARLY, prerouting(plan)),
        TableChain::base("input", "filter hook input", EARLY, input(plan)),
        TableChain::base("forward", "filter hook forward", EARLY, forward(plan)),
        TableChain::base("source-nat", "nat hook postrouting", BEFORE_SOURCE_NAT, source_nat(plan, masquerade_all)),
    ];
    if plan.tunnel == Tunnel::WireGuard {
        chains.push(TableChain::base("no-clear-text", "filter hook postrouting", EARLY, no_clear_text(plan)));
    }
    Table { sets, chains }
}

/// Returns what a host outside the network still needs of the table: the guard of an engine's network that is left, and
/// that of the `encrypted` ranges.
pub(super) fn remaining_table(has_bridge: bool, encrypted: &[IpNet]) -> Option<Table> {
    let mut chains = Vec::new();
    if has_bridge {
        let guard = vec![KNOWN_CONNECTION.to_owned(), TRANSLATED.to_owned(), close_bridge()];
        chains.push(TableChain::base("forward", "filter hook forward", EARLY, guard));
    }
    if !encrypted.is_empty() {
        let drops = encrypted.iter().map(drop_unrouted).collect();
        chains.push(TableChain::base("no-clear-text", "filter hook postrouting", EARLY, drops));
    }
    if chains.is_empty() { None } else { Some(Table { sets: Vec::new(), chains }) }
}

/// The engine's network is made without the engine's own protection, and can outlast its range.
fn close_bridge() -> String {
    format!("oifname \"{BRIDGE}\" iifname != \"{BRIDGE}\" drop")
}

/// Drops what would follow the default route, as to a deleted node's range. A host's own network in the range is spared.
fn drop_unrouted(range: &IpNet) -> String {
    let ip = keyword(range);
    format!("{ip} daddr {range} rt {ip} nexthop != {range} drop")
}

/// Keeps machines that are not nodes away from the pods, even if they have a route.
fn prerouting(plan: &Plan) -> Vec<String> {
    let is_encrypted = plan.tunnel == Tunnel::WireGuard;
    let mut rules = Vec::new();
    if !is_encrypted {
        rules.push(KNOWN_CONNECTION.to_owned());
    }
    rules.push("iif \"lo\" accept".to_owned());
    rules.push("iif @other-bridges accept".to_owned());
    // A pod's address is forged if the packet does not come from where this host routes that address to.
    for ip in FAMILIES {
        rules.push(format!("{ip} saddr @{ip}-pods fib saddr . iif oif missing drop"));
    }
    // With encryption, not even a packet of a known connection may arrive outside the tunnel, so this comes later.
    if is_encrypted {
        rules.push(KNOWN_CONNECTION.to_owned());
    }
    // Neighbour discovery. Such a packet is never forwarded.
    rules.push("ip6 saddr fe80::/10 accept".to_owned());
    for ip in FAMILIES {
        let from_outside = format!("{ip} daddr @{ip}-pods {ip} saddr != @{ip}-pods");
        if is_encrypted {
            // In the tunnel, a node has an address from its pod range.
            rules.push(format!("{from_outside} drop"));
        } else {
            rules.push(format!("{from_outside} {ip} saddr != @{ip}-nodes drop"));
        }
    }
    rules
}

/// Opens the tunnel's port to the nodes and closes it to all others, and admits the nodes' probes.
fn input(plan: &Plan) -> Vec<String> {
    let port = plan.tunnel.port();
    let mut rules = Vec::new();
    // A node behind NAT sends from an unknown address. That is safe, as WireGuard answers nobody without a known key.
    let is_open_to_all = plan.tunnel == Tunnel::WireGuard && plan.has_nat;
    if !is_open_to_all {
        for ip in FAMILIES {
            rules.push(format!("udp dport {port} {ip} saddr != @{ip}-nodes drop"));
        }
    }
    rules.push(format!("udp dport {port} {}", admit()));
    // A node that has no route to its own pods yet redirects to its gateway, which this host would obey for five minutes.
    // IPv6 ignores such a redirect, because it does not come from the route's gateway address.
    rules.push("icmp type redirect ct original ip daddr @ip-pods drop".to_owned());
    // Other nodes probe the first address of each range, which the tunnel's device has.
    for own in &plan.cidrs {
        let icmp = if own.addr().is_ipv4() { "icmp" } else { "icmpv6" };
        rules.push(format!("{} daddr {} {icmp} type echo-request {}", keyword(own), own.network(), admit()));
    }
    rules
}

/// Admits connections to pods, and keeps the bridge and the tunnel closed to everything else.
fn forward(plan: &Plan) -> Vec<String> {
    let tunnel = plan.tunnel.device();
    let mut rules = Vec::new();
    if plan.tunnel != Tunnel::WireGuard {
        // A container could send VXLAN to another node. Once masqueraded, that would seem to come from this node.
        let port = plan.tunnel.port();
        for ip in FAMILIES {
            rules.push(format!("udp dport {port} {ip} daddr @{ip}-nodes {ip} saddr != @{ip}-nodes drop"));
        }
    }
    // For containers whose MTU is larger than that of the route.
    for range in &plan.cluster_cidrs {
        let is_syn = "tcp flags & (syn | rst) == syn";
        rules.push(format!("{is_syn} {} daddr {range} tcp option maxseg size set rt mtu", keyword(range)));
    }
    rules.push(KNOWN_CONNECTION.to_owned());
    rules.push(TRANSLATED.to_owned());
    // The engine's isolation of its networks applies.
    rules.push("iif @other-bridges accept".to_owned());
    // The prerouting chain has already checked the sender of a packet for this node's pods.
    for own in &plan.cidrs {
        rules.push(format!("{} daddr {own} {} accept", keyword(own), admit()));
    }
    rules.push(close_bridge());
    // The tunnel is no way through this host to other networks.
    rules.push(format!("iifname \"{tunnel}\" drop"));
    for ip in FAMILIES {
        rules.push(format!("{ip} daddr @{ip}-pods {}", admit()));
    }
    rules
}

/// Keeps the source address between pods, and masquerades what leaves or enters the pod network.
fn source_nat(plan: &Plan, masquerade_all: bool) -> Vec<String> {
    // The data plane masquerades such a packet and clears the mark, which the tunnel's outer packet would inherit.
    let mut rules = vec![format!("meta mark & {MASQUERADE_MARK:#x} != 0 return")];
    if masquerade_all {
        // The data plane masquerades all ClusterIP traffic, so the rules below must not preserve its source address.
        rules.push("ct status dnat return".to_owned());
    }
    // The first translation wins, so translating an address to itself keeps the engine from masquerading.
    for own in &plan.cidrs {
        let ip = keyword(own);
        rules.push(format!("{ip} saddr {own} {ip} daddr != {own} {ip} daddr @{ip}-pods snat {ip} to {ip} saddr"));
    }
    // Docker before version 27 does not do this for IPv6.
    for own in &plan.cidrs {
        let ip = keyword(own);
        rules.push(format!("{ip} saddr {own} {ip} daddr != @{ip}-pods fib daddr type unicast masquerade"));
    }
    // The reply to any other source would not return through the tunnel.
    let tunnel = plan.tunnel.device();
    for ip in FAMILIES {
        rules.push(format!("oifname \"{tunnel}\" {ip} saddr != @{ip}-pods masquerade"));
    }
    rules
}

/// Drops pod traffic that would bypass WireGuard because of a missing route or another program's route.
fn no_clear_text(plan: &Plan) -> Vec<String> {
    let mut rules = vec![format!("oifname \"{}\" accept", plan.tunnel.device())];
    for own in &plan.cidrs {
        rules.push(format!("{} daddr {own} accept", keyword(own)));
    }
    for ip in FAMILIES {
        rules.push(format!("{ip} daddr @{ip}-pods drop"));
    }
    rules.extend(plan.cluster_cidrs.iter().map(drop_unrouted));
    rules
}

/// Returns the `bridge` table, which has the host route between its own pods.
///
/// A reply from a Service's endpoint would otherwise cross the bridge without being translated back, unless
/// `br_netfilter` is on. The rule names ports by index, so it matches nothing if the bridge is replaced while no agent runs.
pub(super) fn bridge_table(plan: &Plan, bridge: &Bridge) -> Table {
    let mac = format_mac(bridge.mac);
    let mut rules = Vec::new();
    for own in &plan.cidrs {
        let ip = keyword(own);
        // The host routes for the pods only if the bridge has an address in this node's range of that family.
        let can_route = bridge.subnets.iter().any(|subnet| keyword(subnet) == ip);
        if can_route {
            // `pkttype other` is a frame for another MAC address. Only the protocols of Services are redirected.
            let between_pods = format!("iif @ports meta pkttype other {ip} saddr {own} {ip} daddr {own}");
            let to_host = format!("meta pkttype set host ether daddr set {mac}");
            rules.push(format!("{between_pods} meta l4proto {{ tcp, udp, sctp }} {to_host}"));
        }
    }
    Table {
        sets: vec![Set::new("ports", "type iface_index;", &bridge.ports)],
        chains: vec![TableChain::base("prerouting", "filter hook prerouting", BEFORE_BRIDGE_NETFILTER, rules)],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::keeper::{TableFamily, TableId};
    use crate::pod_network::plan::tests::plan_for;
    use fairlead_proto::v1::PodTransport;

    #[test]
    fn a_new_node_only_adds_its_elements() {
        for transport in [PodTransport::Auto, PodTransport::Wireguard] {
            let nodes = ["10.0.0.1/24", "10.0.0.2/24", "10.1.0.3/24"];
            let [before, after] =
                [2, 3].map(|count| table(&plan_for(transport, &nodes[..count], |_, _| {}), false, &[]));
            let expected = "add element inet t ip-pods { 10.244.2.0/24 }\n\
                            add element inet t ip6-pods { fd00:244:0:2::/64 }\n\
                            add element inet t ip-nodes { 10.1.0.3 }\n";
            assert_eq!(after.script(TableId { family: TableFamily::Inet, name: "t" }, Some(&before)), expected);
        }
    }
}
