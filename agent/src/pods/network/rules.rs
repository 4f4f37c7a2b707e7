//! The nftables rules of the pod network, which are the same in every data plane. Pure.

use super::bridges::{Bridge, GuestBridge};
use super::plan::{Plan, Tunnel, Via};
use super::probe;
use super::report::DEFAULT_ROUTE_PREFIX;
use super::second_networks::SecondAddresses;
use crate::kernel::keeper::{Set, Table, TableChain, TableFamily};
use crate::packet::format_mac;
use crate::packet_path::stages;
use crate::plan::Family;
use crate::plan::host::{ADMITTED_FLOW_MARK, OWN_FLOW_MARK};
use crate::plan::iptables::rule::MASQUERADE_MARK;
use crate::plan::nftables::set::family_name;
use fairlead_proto::model::pod_network::BRIDGE;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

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

/// What the rules depend on besides the plan.
#[derive(Default)]
pub(super) struct Host {
    pub masquerade_all: bool,
    /// Whether the kernel forbids the rule of [`bridge_table`].
    pub lacks_bridge_table: bool,
    /// The names of the bridge of the engine's network.
    pub engine_bridges: BTreeSet<String>,
    /// The node's ranges in which a bridge has an address.
    pub bridged_ranges: Vec<IpNet>,
    /// A container on several networks may send through these too.
    pub guest_bridges: Vec<GuestBridge>,
    pub second_addresses: SecondAddresses,
    /// Whether containers and their bridges drop IPv4 packets whose replies would take another way.
    pub has_strict_reverse_path: bool,
    /// The networks and hosts that may lie in the pod network's range without being part of it.
    pub foreign_networks: Vec<IpNet>,
    /// Whether the host's firewall lets the tunnel's packets pass if they are not tracked.
    pub allows_untracked_tunnel: bool,
}

/// Returns a set of networks for each family. They may overlap.
fn network_sets(name: &str, networks: impl IntoIterator<Item = IpNet>) -> [Set; 2] {
    let (ipv4, ipv6): (Vec<IpNet>, Vec<IpNet>) = networks.into_iter().partition(|net| net.addr().is_ipv4());
    [
        Set::new(&format!("ip-{name}"), "type ipv4_addr; flags interval;", outermost(ipv4)),
        Set::new(&format!("ip6-{name}"), "type ipv6_addr; flags interval;", outermost(ipv6)),
    ]
}

/// Leaves out the networks that lie in another.
fn outermost(mut networks: Vec<IpNet>) -> Vec<IpNet> {
    networks.sort_by_key(|net| (net.network(), net.prefix_len()));
    networks.dedup_by(|later, earlier| earlier.contains(&*later));
    networks
}

fn address_sets(name: &str, addresses: &BTreeSet<IpAddr>) -> [Set; 2] {
    [
        Set::new(&format!("ip-{name}"), "type ipv4_addr;", addresses.iter().filter(|ip| ip.is_ipv4())),
        Set::new(&format!("ip6-{name}"), "type ipv6_addr;", addresses.iter().filter(|ip| ip.is_ipv6())),
    ]
}

fn sets(plan: &Plan, host: &Host) -> Vec<Set> {
    let guests = || host.guest_bridges.iter();
    let gateway = |via: &Via| match via {
        Via::Direct(gateway) | Via::Vxlan(gateway) => Some(*gateway),
        Via::WireGuard => None,
    };
    let is_in_range = |net: &&IpNet| plan.cluster_cidrs.iter().any(|range| range.contains(*net));

    let mut sets = Vec::new();
    sets.extend(network_sets("pods", plan.peers.values().flat_map(|peer| &peer.cidrs).chain(&plan.cidrs).copied()));
    sets.extend(address_sets("nodes", &plan.node_addresses));
    sets.extend(address_sets("gateways", &plan.routes.values().filter_map(gateway).collect()));
    sets.extend(network_sets("bridged", host.bridged_ranges.iter().copied()));
    sets.extend(network_sets("foreign", host.foreign_networks.iter().filter(is_in_range).copied()));
    sets.extend(network_sets("guests", guests().flat_map(|bridge| bridge.subnets.iter().copied())));
    sets.push(Set::new("other-bridges", "type iface_index;", guests().map(|bridge| bridge.index)));
    let outward = guests().filter(|bridge| bridge.leads_outward);
    sets.push(Set::new("outward-bridges", "type iface_index;", outward.map(|bridge| bridge.index)));
    sets
}

/// Returns the `inet` table. A change of a peer changes only elements of its sets, unless it is the first or the last
/// that needs VXLAN.
pub(super) fn table(plan: &Plan, host: &Host) -> Table {
    let mut chains = vec![
        TableChain::regular("refuse", refuse()),
        TableChain::regular("by-gateway", by_gateway(plan, host)),
        TableChain::regular("second-networks", second_networks(plan, host)),
        TableChain::base("prerouting", stages::POD_GUARD, "prerouting", prerouting(plan, host)),
        TableChain::base("input", stages::POD_GUARD, "input", input(plan, host)),
        TableChain::base("forward", stages::POD_GUARD, "forward", forward(plan, host)),
        TableChain::base("output", stages::POD_GATEWAY, "output", check_gateway(plan)),
        TableChain::base("source-nat", stages::POD_SOURCE_NAT, "postrouting", source_nat(plan, host)),
    ];
    if is_tunnel_untracked(plan, host) {
        // VXLAN gives each inner connection a source port of its own, so each would take two more entries.
        let port = plan.tunnel.port();
        for (hook, side) in [("prerouting", "saddr"), ("output", "daddr")] {
            let untrack = FAMILIES.map(|ip| format!("udp dport {port} {ip} {side} @{ip}-nodes notrack accept"));
            chains.push(TableChain::base(&format!("raw-{hook}"), stages::UNTRACK_TUNNEL, hook, untrack.into()));
        }
    }
    if plan.tunnel == Tunnel::WireGuard {
        chains.push(TableChain::base("no-clear-text", stages::POD_GUARD, "postrouting", no_clear_text(plan)));
    }
    Table { sets: sets(plan, host), chains }
}

fn is_tunnel_untracked(plan: &Plan, host: &Host) -> bool {
    host.allows_untracked_tunnel && plan.routes.values().any(|via| matches!(via, Via::Vxlan(_)))
}

/// An untracked packet is never established, so each one from the tunnel would otherwise pass all rules of a chain.
fn accept_untracked_tunnel(plan: &Plan, host: &Host) -> Option<String> {
    let Tunnel::Vxlan { local, .. } = plan.tunnel else { return None };
    let ip = family_name(Family::from_ip(local));
    let port = plan.tunnel.port();
    is_tunnel_untracked(plan, host)
        .then(|| format!("ct state untracked udp dport {port} {ip} saddr @{ip}-nodes accept"))
}

fn sample_plan() -> Plan {
    let address = IpAddr::from(Ipv4Addr::new(192, 0, 2, 0));
    let range = IpNet::new_assert(address, 24);
    Plan {
        cluster_cidrs: vec![range],
        cidrs: vec![range],
        tunnel: Tunnel::Vxlan { local: address, mac: [0; 6] },
        path_mtu: 0,
        link_mtu: 0,
        peers: BTreeMap::new(),
        routes: BTreeMap::from([(range, Via::Vxlan(address))]),
        neighbours: BTreeMap::new(),
        remotes: BTreeMap::new(),
        wireguard_peers: BTreeMap::new(),
        node_addresses: BTreeSet::from([address]),
        has_nat: false,
    }
}

/// Returns typical tables, with which a host can be tested.
pub(crate) fn sample_tables() -> Vec<(TableFamily, Table)> {
    let host = Host { allows_untracked_tunnel: true, ..Host::default() };
    vec![(TableFamily::Inet, table(&sample_plan(), &host)), (TableFamily::Ip, probe::catcher::table(Family::V4))]
}

/// Returns tables that together have every base chain.
#[cfg(test)]
pub(crate) fn all_tables() -> Vec<(TableFamily, Table)> {
    let encrypted = Plan { tunnel: Tunnel::WireGuard, routes: BTreeMap::new(), ..sample_plan() };
    let subnets = encrypted.cidrs.clone();
    let bridge = Bridge { index: 1, name: BRIDGE.to_owned(), mac: [0; 6], mtu: 0, subnets, ports: Vec::new() };
    let mut tables = sample_tables();
    tables.push((TableFamily::Inet, table(&encrypted, &Host::default())));
    tables.push((TableFamily::Bridge, bridge_table(&encrypted, &bridge)));
    tables
}

/// Makes a pod whose default route leads through another network look and work like any other.
fn second_networks(plan: &Plan, host: &Host) -> Vec<String> {
    // The data plane has marked the connections of such an address to ClusterIPs for masquerading.
    let unmark = format!("meta mark set meta mark & {:#x}", !MASQUERADE_MARK);
    let (mut to_pods, mut from_pods) = (Vec::new(), Vec::new());
    for (second, pod) in &host.second_addresses {
        let Some(own) = plan.cidrs.iter().find(|own| own.contains(pod)) else { continue };
        let ip = keyword(own);
        if host.has_strict_reverse_path && pod.is_ipv4() {
            // The pod takes only packets from its own subnet on that interface.
            to_pods.push(format!("ip daddr {pod} ip saddr != {own} {unmark} masquerade"));
        }
        if !host.masquerade_all {
            // The reply must pass this host to be translated back.
            let bypasses_host = if host.lacks_bridge_table { *own } else { IpNet::from(*pod) };
            from_pods.push(format!("{ip} saddr {second} {ip} daddr != {bypasses_host} {unmark} snat {ip} to {pod}"));
        }
    }
    [to_pods, from_pods].concat()
}

/// Selects the packets for the pod network whose next hop lies outside it.
fn check_gateway(plan: &Plan) -> Vec<String> {
    let rule = |range: &IpNet| {
        let ip = keyword(range);
        // A packet that `br_netfilter` passes from port to port has no real route. That look-up is the slowest test.
        format!("{ip} daddr {range} rt {ip} nexthop != {range} {ip} daddr != @{ip}-bridged jump by-gateway")
    };
    plan.cluster_cidrs.iter().map(rule).collect()
}

/// Keeps packets for absent pods from the default gateway, where they would look like a scan of private networks.
fn by_gateway(plan: &Plan, host: &Host) -> Vec<String> {
    // The site may use addresses of the range behind its gateway, and an administrator there must not be locked out.
    let mut rules = vec!["ct direction reply return".to_owned()];
    for ip in FAMILIES {
        rules.push(format!("rt {ip} nexthop @{ip}-gateways return"));
        rules.push(format!("{ip} daddr @{ip}-foreign return"));
        rules.push(format!("{ip} daddr @{ip}-nodes return"));
    }
    for own in &plan.cidrs {
        rules.push(format!("{} daddr {own} goto refuse", keyword(own)));
    }
    // The route to another node is about to be repaired, so the sender should try again.
    for ip in FAMILIES {
        rules.push(format!("{ip} daddr @{ip}-pods drop"));
    }
    // A route for a larger network than the range is not the default route, but says that such a network exists.
    let is_routed = |range: &&IpNet| {
        host.foreign_networks.iter().any(|net| net.prefix_len() > DEFAULT_ROUTE_PREFIX && net.contains(*range))
    };
    rules.extend(
        plan.cluster_cidrs.iter().filter(is_routed).map(|range| format!("{} daddr {range} return", keyword(range))),
    );
    rules.push("goto refuse".to_owned());
    rules
}

/// The kernel limits the rate of ICMP errors, but not that of resets. A UDP socket would ignore `host-unreachable`.
fn refuse() -> Vec<String> {
    vec!["meta l4proto tcp reject with tcp reset".to_owned(), "reject with icmpx type port-unreachable".to_owned()]
}

/// Returns what a host outside the network still needs of the table: the guard of an engine's network that is left, and
/// that of the `encrypted` ranges.
pub(super) fn remaining_table(engine_bridges: &BTreeSet<String>, encrypted: &[IpNet]) -> Option<Table> {
    let mut chains = Vec::new();
    if !engine_bridges.is_empty() {
        let mut guard = vec![KNOWN_CONNECTION.to_owned(), TRANSLATED.to_owned()];
        guard.extend(engine_bridges.iter().map(|name| close_bridge(name)));
        chains.push(TableChain::base("forward", stages::POD_GUARD, "forward", guard));
    }
    if !encrypted.is_empty() {
        let drops = encrypted.iter().map(drop_unrouted).collect();
        chains.push(TableChain::base("no-clear-text", stages::POD_GUARD, "postrouting", drops));
    }
    if chains.is_empty() { None } else { Some(Table { sets: Vec::new(), chains }) }
}

/// The engine's network is made without the engine's own protection, and can outlast its range.
fn close_bridge(name: &str) -> String {
    format!("oifname \"{name}\" iifname != \"{name}\" drop")
}

/// Drops what would follow the default route, as to a deleted node's range. A host's own network in the range is spared.
fn drop_unrouted(range: &IpNet) -> String {
    let ip = keyword(range);
    format!("{ip} daddr {range} rt {ip} nexthop != {range} drop")
}

/// Keeps machines that are not nodes away from the pods, even if they have a route.
fn prerouting(plan: &Plan, host: &Host) -> Vec<String> {
    let is_encrypted = plan.tunnel == Tunnel::WireGuard;
    let mut rules = Vec::new();
    if !is_encrypted {
        rules.push(KNOWN_CONNECTION.to_owned());
    }
    rules.extend(accept_untracked_tunnel(plan, host));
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
fn input(plan: &Plan, host: &Host) -> Vec<String> {
    let port = plan.tunnel.port();
    // The first reply of a WireGuard peer is not assured yet, so its flow still gets the mark.
    let mut rules = vec!["ct state established ct status assured accept".to_owned()];
    rules.extend(accept_untracked_tunnel(plan, host));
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
        rules.push(format!(
            "{} daddr {} tcp dport {} reject with tcp reset",
            keyword(own),
            own.network(),
            probe::TCP_PORT
        ));
    }
    rules
}

/// Admits connections to pods, and keeps the bridge and the tunnel closed to everything else.
fn forward(plan: &Plan, host: &Host) -> Vec<String> {
    let tunnel = plan.tunnel.device();
    let mut rules = check_gateway(plan);
    // For containers whose MTU is larger than that of the route.
    for range in &plan.cluster_cidrs {
        let is_syn = "tcp flags & (syn | rst) == syn";
        rules.push(format!("{is_syn} {} daddr {range} tcp option maxseg size set rt mtu", keyword(range)));
    }
    rules.push(KNOWN_CONNECTION.to_owned());
    if plan.tunnel != Tunnel::WireGuard {
        // A container could send VXLAN to another node. Once masqueraded, that would seem to come from this node.
        let port = plan.tunnel.port();
        for ip in FAMILIES {
            rules.push(format!("udp dport {port} {ip} daddr @{ip}-nodes {ip} saddr != @{ip}-nodes drop"));
        }
    }
    rules.push(TRANSLATED.to_owned());
    for ip in FAMILIES {
        rules.push(format!("iif @outward-bridges {ip} saddr @{ip}-guests {ip} daddr @{ip}-pods {} accept", admit()));
    }
    // Otherwise the engine's isolation of its networks applies.
    rules.push("iif @other-bridges accept".to_owned());
    // The prerouting chain has already checked the sender of a packet for this node's pods.
    for own in &plan.cidrs {
        rules.push(format!("{} daddr {own} {} accept", keyword(own), admit()));
    }
    // This one is closed before its first packet, even if the agent is stopped then.
    let mut closed = host.engine_bridges.clone();
    closed.insert(BRIDGE.to_owned());
    rules.extend(closed.iter().map(|name| close_bridge(name)));
    // The tunnel is no way through this host to other networks.
    rules.push(format!("iifname \"{tunnel}\" drop"));
    for ip in FAMILIES {
        rules.push(format!("{ip} daddr @{ip}-pods {}", admit()));
    }
    // Where the agent has turned forwarding on, its guard would stop the pods' outbound traffic. The host's firewall
    // still applies to that.
    for own in &plan.cidrs {
        rules.push(format!("{} saddr {own} ct mark set ct mark | {OWN_FLOW_MARK:#x}", keyword(own)));
    }
    rules
}

/// Keeps the source address between pods, and masquerades what leaves or enters the pod network.
fn source_nat(plan: &Plan, host: &Host) -> Vec<String> {
    let mut rules = FAMILIES.map(|ip| format!("{ip} daddr @{ip}-pods jump second-networks")).to_vec();
    // The data plane masquerades such a packet and clears the mark, which the tunnel's outer packet would inherit.
    rules.push(format!("meta mark & {MASQUERADE_MARK:#x} != 0 return"));
    if host.lacks_bridge_table {
        // Only this makes the reply of an endpoint on the client's own bridge pass the host, to be translated back.
        for own in &plan.cidrs {
            let ip = keyword(own);
            rules.push(format!("ct status dnat {ip} saddr {own} {ip} daddr {own} masquerade"));
        }
    }
    if host.masquerade_all {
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
    // Only this host has a route to its other containers.
    for ip in FAMILIES {
        rules.push(format!("{ip} saddr @{ip}-guests {ip} daddr @{ip}-pods masquerade"));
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
        chains: vec![TableChain::base("prerouting", stages::POD_BRIDGE, "prerouting", rules)],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::keeper::{TableFamily, TableId};
    use crate::pods::network::plan::tests::plan_for;
    use fairlead_proto::v1::PodTransport;

    #[test]
    fn a_new_node_only_adds_its_elements() {
        for transport in [PodTransport::Auto, PodTransport::Wireguard] {
            let nodes = ["10.0.0.1/24", "10.0.0.2/24", "10.1.0.3/24"];
            let [before, after] =
                [2, 3].map(|count| table(&plan_for(transport, &nodes[..count], |_, _| {}), &Host::default()));
            let expected = [
                "add element inet t ip-nodes { 10.1.0.3 }",
                "add element inet t ip-pods { 10.244.2.0/24 }",
                "add element inet t ip6-pods { fd00:244:0:2::/64 }",
            ];
            let script = after.script_after(TableId { family: TableFamily::Inet, name: "t" }, Some(&before));
            assert!(script.lines().all(|line| line.starts_with("add element")), "{script}");
            let without_gateways: Vec<_> = script.lines().filter(|line| !line.contains("-gateways")).collect();
            assert_eq!(without_gateways, expected);
        }
    }
}
