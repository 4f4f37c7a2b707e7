//! Plans the nftables table for bridges in nftables and iptables mode. Pure.
//!
//! It has three jobs:
//! - **Rerouting.** `br_netfilter` bridges a frame only if prerouting changed its destination. For a Service packet that
//!   was sent to this host, the last prerouting chain therefore puts the old destination back. The bridge passes the
//!   frame up, and the bridge interface's ingress hook writes the translated destination again, in time for routing.
//! - **Passing frames.** A frame that one machine sends to an external address on another is none of this node's
//!   business. One bit of its destination is inverted while it passes Fairlead's prerouting rules. iptables mode also
//!   drops connections to restricted frontends in the forward hook, so there these are exempted from tracking.
//! - **Guarding.** On a host that does not forward, packets that would be routed from a bridge to itself are dropped.
//!
//! Invariant: a destination is put back only if the ingress hook is still to come, whatever the sysctls are by now. A
//! frame that reaches that hook untracked has bypassed `br_netfilter`, and will pass prerouting afterwards. Its
//! destination MAC address has served its purpose, and is cleared to tell prerouting so.

use crate::host::bridges::Frontend;
use crate::host::bridges::select::Bridge;
use crate::kernel::keeper::{Set, Table, TableChain, match_family, match_service_flow};
use crate::packet::{Mac, format_mac};
use crate::plan::Family;
use crate::plan::nftables::set::family_name;
use std::collections::BTreeSet;

/// The destination of a frame that bypassed `br_netfilter`.
const BYPASSED: Mac = [0; 6];
/// After defragmentation (-400), and before the `raw` table (-300).
const BEFORE_CONNTRACK: i32 = -310;
/// Around the prerouting chains of the data planes (-110 to -90) and of the pool addresses (-80).
const BEFORE_SERVICES: i32 = -111;
const AFTER_SERVICES: i32 = -79;

const PREROUTING: &str = "filter hook prerouting";

/// Returns the table, or `None` if it is not needed.
pub fn plan(
    bridges: &[Bridge],
    own_macs: &BTreeSet<Mac>,
    frontends: &BTreeSet<Frontend>,
    is_iptables: bool,
) -> Option<Table> {
    let mut chains = rerouting_chains(bridges);
    chains.extend(guard_chain(bridges));
    let has_passing_frames = !frontends.is_empty() && bridges.iter().any(|bridge| !bridge.filtered.is_empty());
    if has_passing_frames {
        chains.extend(passing_chains(bridges, is_iptables));
    }
    if chains.is_empty() {
        return None;
    }

    let passing = |family| {
        let in_family = move |frontend: &&Frontend| Family::from_ip(frontend.address.ip()) == family;
        frontends.iter().filter(move |frontend| has_passing_frames && in_family(frontend))
    };
    let addresses = |family| passing(family).map(|frontend| frontend.address.ip());
    let untracked = |family| {
        let restricted = passing(family).filter(|frontend| is_iptables && frontend.is_restricted);
        restricted.map(|Frontend { address, protocol, .. }| {
            format!("{} . {} . {}", address.ip(), protocol.name(), address.port())
        })
    };
    let macs = own_macs.iter().chain([&BYPASSED]).map(|mac| format_mac(*mac));
    let sets = vec![
        Set::new("own-macs", "type ether_addr;", macs),
        Set::new("addresses-ip", "type ipv4_addr;", addresses(Family::V4)),
        Set::new("addresses-ip6", "type ipv6_addr;", addresses(Family::V6)),
        Set::new("untracked-ip", "type ipv4_addr . inet_proto . inet_service;", untracked(Family::V4)),
        Set::new("untracked-ip6", "type ipv6_addr . inet_proto . inet_service;", untracked(Family::V6)),
    ];
    Some(Table { sets, chains })
}

fn rerouting_chains(bridges: &[Bridge]) -> Vec<TableChain> {
    let mut chains = Vec::new();
    let mut dispatch = Vec::new();
    for bridge in bridges.iter().filter(|bridge| !bridge.rerouted.is_empty()) {
        let flow = match_service_flow();
        let mac = format_mac(bridge.mac);
        // By index, because older kernels drop the ingress chain with its device, and another may take the name.
        let to_host = format!("{flow} iif {} ether daddr {mac}", bridge.index);
        dispatch.extend(
            bridge.rerouted.iter().map(|family| format!("{to_host} {} goto untranslate", match_family(*family))),
        );
        let mut rules = vec![format!("ether daddr != {mac} accept"), format!("{flow} goto translate")];
        rules.extend(
            bridge.rerouted.iter().map(|family| format!("ct state invalid {} goto bypassed", match_family(*family))),
        );
        let hook = format!("filter hook ingress device \"{}\"", bridge.name);
        chains.push(TableChain::base(&format!("ingress-{}", bridge.index), &hook, i32::MIN, rules));
    }
    if chains.is_empty() {
        return chains;
    }
    let mut untranslate = Vec::new();
    let mut translate = Vec::new();
    for ip in Family::ALL.map(family_name) {
        for (direction, opposite, nat) in [("original", "reply", "dnat"), ("reply", "original", "snat")] {
            let set = format!("ct direction {direction} ct status {nat} {ip} daddr set ct");
            untranslate.push(format!("{set} {direction} {ip} daddr"));
            translate.push(format!("{set} {opposite} {ip} saddr"));
        }
    }
    let bypassed = vec![
        // Informational messages are never Service traffic, and packet sockets may still want to read them.
        "icmpv6 type >= 128 accept".to_owned(),
        // A frame with a VLAN ID goes on to another interface.
        "@ll,96,16 { 0x8100, 0x88a8 } @ll,112,16 & 0xfff != 0 accept".to_owned(),
        format!("ether daddr set {}", format_mac(BYPASSED)),
    ];
    chains.extend([
        TableChain::regular("untranslate", untranslate),
        TableChain::regular("translate", translate),
        TableChain::regular("bypassed", bypassed),
        TableChain::base("after-prerouting", PREROUTING, i32::MAX, dispatch),
    ]);
    chains
}

/// `br_netfilter` gives every unicast frame the packet type `host`, so `other` marks those with a concealed destination.
fn passing_chains(bridges: &[Bridge], is_iptables: bool) -> Vec<TableChain> {
    let dispatch = |target: &str| {
        let filtered = bridges.iter().filter(|bridge| !bridge.filtered.is_empty());
        let passing = "meta pkttype host ether daddr != @own-macs";
        filtered.map(|bridge| format!("iif {} {passing} goto {target}", bridge.index)).collect()
    };
    let mut conceal = vec!["ct state established,related accept".to_owned()];
    // Another program's NAT rule may have replaced the destination.
    let mut reveal = vec!["meta pkttype set host".to_owned(), "ct status dnat accept".to_owned()];
    let mut untrack = Vec::new();
    for (ip, first_bit) in [("ip", "128.0.0.0"), ("ip6", "8000::")] {
        let invert = format!("{ip} daddr set {ip} daddr ^ {first_bit}");
        conceal.push(format!("{ip} daddr @addresses-{ip} {invert} meta pkttype set other accept"));
        reveal.push(invert);
        untrack.push(format!("{ip} daddr . meta l4proto . th dport @untracked-{ip} notrack"));
        untrack.push(format!("{ip} saddr . meta l4proto . th sport @untracked-{ip} notrack"));
    }
    let mut chains = vec![
        TableChain::regular("conceal", conceal),
        TableChain::regular("reveal", reveal),
        TableChain::base("before-services", PREROUTING, BEFORE_SERVICES, dispatch("conceal")),
        TableChain::base("after-services", PREROUTING, AFTER_SERVICES, vec!["meta pkttype other goto reveal".into()]),
    ];
    if is_iptables {
        chains.push(TableChain::regular("untrack", untrack));
        chains.push(TableChain::base("before-conntrack", PREROUTING, BEFORE_CONNTRACK, dispatch("untrack")));
    }
    chains
}

/// A routed packet still has the header of the frame that brought it, which was addressed to this host.
fn guard_chain(bridges: &[Bridge]) -> Option<TableChain> {
    let drops = bridges.iter().flat_map(|Bridge { index, guarded, .. }| {
        guarded
            .iter()
            .map(move |family| format!("iif {index} oif {index} ether daddr @own-macs {} drop", match_family(*family)))
    });
    let allowed = ["ct state established,related accept".to_owned(), format!("{} accept", match_service_flow())];
    let is_needed = bridges.iter().any(|bridge| !bridge.guarded.is_empty());
    is_needed.then(|| TableChain::base("forward", "filter hook forward", 0, allowed.into_iter().chain(drops).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::bridges::select::tests::lan_bridge;
    use crate::kernel::catalog::BRIDGES_TABLE;
    use crate::kernel::keeper::{TableFamily, TableId};
    use crate::plan::service::Protocol;

    const TABLE: TableId = TableId { family: TableFamily::Inet, name: BRIDGES_TABLE };

    fn frontend(address: &str) -> Frontend {
        Frontend { address: address.parse().unwrap(), protocol: Protocol::Tcp, is_restricted: false }
    }

    fn table(bridge: Bridge, frontends: &[&str]) -> Option<Table> {
        plan(&[bridge], &BTreeSet::new(), &frontends.iter().copied().map(frontend).collect(), false)
    }

    #[test]
    fn only_restricted_frontends_of_iptables_mode_are_untracked() {
        for (is_iptables, is_restricted) in [(false, true), (true, false), (true, true)] {
            let frontends = [Frontend { is_restricted, ..frontend("192.0.2.200:80") }].into();
            let script = plan(&[lan_bridge()], &BTreeSet::new(), &frontends, is_iptables).unwrap().script(TABLE, None);
            assert_eq!(script.contains("{ 192.0.2.200 . tcp . 80 }"), is_iptables && is_restricted, "{script}");
        }
    }

    #[test]
    fn bridge_of_guests_needs_a_table_only_for_external_addresses() {
        let guests = || Bridge { rerouted: Vec::new(), ..lan_bridge() };
        assert_eq!(table(guests(), &[]), None);
        let script = table(guests(), &["192.0.2.200:80"]).unwrap().script(TABLE, None);
        assert!(script.contains("conceal") && !script.contains("ingress"), "{script}");
    }

    #[test]
    fn new_frontend_touches_only_its_elements() {
        let before = table(lan_bridge(), &["192.0.2.200:80"]).unwrap();
        assert_eq!(before.script(TABLE, Some(&before)), "");
        assert_eq!(
            table(lan_bridge(), &["192.0.2.200:80", "192.0.2.201:80"]).unwrap().script(TABLE, Some(&before)),
            "add element inet fairlead-bridges addresses-ip { 192.0.2.201 }\n"
        );
    }

    #[test]
    fn new_mac_address_replaces_the_table() {
        let changed = table(Bridge { mac: [2; 6], ..lan_bridge() }, &[]).unwrap();
        assert!(changed.script(TABLE, table(lan_bridge(), &[]).as_ref()).contains("delete table"));
    }
}
