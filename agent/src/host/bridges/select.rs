//! Finds the bridges that need rules. Pure.

use crate::host::bridges::HostState;
use crate::host::forwarding::is_rule_safe_name;
use crate::host::is_engine_bridge_name;
use crate::kernel::network::Interface;
use crate::kernel::snapshot::Link;
use crate::packet::Mac;
use crate::plan::Family;
use std::collections::{BTreeMap, BTreeSet};

/// Kinds of ports that usually lead to one container or virtual machine.
const GUEST_PORTS: [&str; 2] = ["veth", "tun"];

/// The settings of `br_netfilter` for all bridges.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sysctls {
    /// Whether the kernel has the module. Without it, a bridge's own options have no effect.
    pub is_loaded: bool,
    /// Whether it is active, in the order of [`Family::ALL`].
    pub calls: [bool; 2],
    /// Whether it treats a VLAN interface on a bridge as the bridge.
    pub includes_vlans: bool,
}

/// A bridge, or a VLAN interface that stands for one, and the families in which it needs each kind of rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bridge {
    pub index: u32,
    pub name: String,
    pub mac: Mac,
    pub is_promiscuous: bool,
    /// Frames between its ports pass the IP hooks.
    pub filtered: Vec<Family>,
    /// Those of `filtered` in which other hosts are behind one port, so that their Service traffic must be routed.
    pub rerouted: Vec<Family>,
    /// The host forwards only Service traffic. The data plane's guard lets everything pass from this bridge to itself.
    pub guarded: Vec<Family>,
}

/// Whether an interface is a bridge that may need rules. A container engine's has one container on each port.
pub fn is_candidate(interface: &Interface) -> bool {
    interface.is_bridge && !is_engine_bridge_name(&interface.name)
}

/// Returns the bridges that need any rule.
pub fn bridges(links: &BTreeMap<u32, Link>, sysctls: Sysctls, host: &HostState) -> Vec<Bridge> {
    let mut bridges = Vec::new();
    for (index, link) in links {
        if let Some(bridge) = describe(*index, link, links, sysctls, host)
            && (!bridge.filtered.is_empty() || !bridge.guarded.is_empty())
        {
            bridges.push(bridge);
        }
    }
    bridges
}

/// Describes the interface `link`. Returns `None` unless it is a bridge that may need rules, or stands for one.
fn describe(
    index: u32,
    link: &Link,
    links: &BTreeMap<u32, Link>,
    sysctls: Sysctls,
    host: &HostState,
) -> Option<Bridge> {
    // A VLAN interface has its own addresses and routes, but the options and the ports of its bridge.
    let is_vlan = link.kind == "vlan" && sysctls.includes_vlans;
    let bridge_index = if is_vlan { link.parent } else { index };
    let interface = host.network.interfaces.get(&bridge_index)?;
    // The name is written into rules.
    if !is_candidate(interface) || !is_rule_safe_name(&link.name) {
        return None;
    }

    // `br_netfilter` can be turned on for all bridges by a sysctl, or for one by its own option.
    let own_calls = links.get(&bridge_index)?.calls_netfilter;
    let mut filtered = Vec::new();
    for (position, family) in Family::ALL.into_iter().enumerate() {
        let is_active = sysctls.is_loaded && (sysctls.calls[position] || own_calls[position]);
        if is_active && host.families.contains(&family) {
            filtered.push(family);
        }
    }

    let has_uplink = links.values().any(|port| port.master == bridge_index && !GUEST_PORTS.contains(&&*port.kind));
    let rerouted = filtered.iter().copied().filter(|family| reaches_hosts(host, index, *family, has_uplink)).collect();
    Some(Bridge {
        index,
        name: link.name.clone(),
        mac: link.mac?,
        is_promiscuous: link.is_promiscuous,
        filtered,
        rerouted,
        guarded: guarded_families(host, &link.name),
    })
}

/// Returns the families in which the data plane's guard applies to the bridge `name`, but lets packets pass from it to
/// itself.
fn guarded_families(host: &HostState, name: &String) -> Vec<Family> {
    let mut families = Vec::new();
    for guard in &host.guards {
        // A guard without a list of interfaces applies to all.
        let applies = guard.interfaces.as_ref().is_none_or(|interfaces| interfaces.contains(name));
        if applies && guard.bridges.contains(name) && host.families.contains(&guard.family) {
            families.push(guard.family);
        }
    }
    families
}

/// Whether the host routes to other hosts through an interface. The uplink of a host that is itself a container is a veth
/// device, so a gateway or another node counts too.
fn reaches_hosts(host: &HostState, interface: u32, family: Family, has_uplink: bool) -> bool {
    let network = &host.network;
    // Every host may have the same address on a private bridge, so an address that this host has too says nothing.
    let is_behind = |ip: &std::net::IpAddr| {
        Family::from_ip(*ip) == family
            && network.address(*ip).is_none()
            && network.connected(*ip).is_some_and(|own| own.interface == interface)
    };
    let routes = network.routes.iter().filter(|route| route.interface == interface && route.delivers);
    let mut routes = routes.filter(|route| Family::from_ip(route.destination.addr()) == family);
    routes.any(|route| has_uplink || !route.gateways.is_empty()) || host.peers.iter().any(is_behind)
}

/// The addresses at which a frame is for this host. The ports of container engines come and go too often to be listed.
pub fn own_macs(links: &BTreeMap<u32, Link>) -> BTreeSet<Mac> {
    let is_engine_port = |link: &Link| links.get(&link.master).is_some_and(|it| is_engine_bridge_name(&it.name));
    links.values().filter(|link| !is_engine_port(link)).filter_map(|link| link.mac).collect()
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::kernel::network::tests::{host, ips, route};
    use crate::plan::host::TransitGuard;

    const MAC: Mac = [2, 0, 0, 0, 0, 0x11];
    const ACTIVE: Sysctls = Sysctls { is_loaded: true, calls: [true; 2], includes_vlans: false };

    pub fn lan_bridge() -> Bridge {
        Bridge {
            index: 1,
            name: "br0".into(),
            mac: MAC,
            is_promiscuous: false,
            filtered: Family::ALL.to_vec(),
            rerouted: vec![Family::V4],
            guarded: Vec::new(),
        }
    }

    fn link(name: &str, kind: &str, master: u32) -> Link {
        Link { name: name.into(), kind: kind.into(), master, mac: Some(MAC), ..Link::default() }
    }

    /// A host with an IPv4 address on a bridge that has one port of this kind.
    fn bridged(name: &str, port_kind: &str) -> (BTreeMap<u32, Link>, HostState) {
        let network = host(&[(name, "10.0.0.11/24")]).into();
        let links = [(1, link(name, "bridge", 0)), (2, link("port", port_kind, 1))];
        (links.into(), HostState { network, families: Family::ALL.to_vec(), ..HostState::default() })
    }

    #[test]
    fn reroutes_only_where_other_hosts_are_behind_the_bridge() {
        for kind in ["", "bond", "vlan"] {
            let (links, state) = bridged("br0", kind);
            assert_eq!(bridges(&links, ACTIVE, &state), [lan_bridge()], "{kind}");
        }
        let (links, mut state) = bridged("br0", "veth");
        // Every host may have the same address on a private bridge.
        state.peers = ips(&["10.0.0.11", "192.0.2.1"]).into_iter().collect();
        assert_eq!(bridges(&links, ACTIVE, &state), [Bridge { rerouted: Vec::new(), ..lan_bridge() }]);
        let with_peer = HostState { peers: ips(&["10.0.0.12"]).into_iter().collect(), ..state.clone() };
        assert_eq!(bridges(&links, ACTIVE, &with_peer), [lan_bridge()]);
        std::sync::Arc::make_mut(&mut state.network).routes.push(route("0.0.0.0/0", Some("10.0.0.1")));
        assert_eq!(bridges(&links, ACTIVE, &state), [lan_bridge()]);
    }

    #[test]
    fn skips_bridges_of_container_engines() {
        for (name, count) in [("docker0", 0), ("br-0123456789ab", 0), ("br-lan", 1)] {
            let (links, state) = bridged(name, "");
            assert_eq!(bridges(&links, ACTIVE, &state).len(), count, "{name}");
        }
    }

    #[test]
    fn option_of_a_bridge_counts_once_the_module_is_loaded() {
        let (mut links, state) = bridged("br0", "");
        let loaded = Sysctls { is_loaded: true, ..Sysctls::default() };
        assert_eq!(bridges(&links, loaded, &state), []);
        links.get_mut(&1).unwrap().calls_netfilter = [true, false];
        assert_eq!(bridges(&links, loaded, &state), [Bridge { filtered: vec![Family::V4], ..lan_bridge() }]);
        assert_eq!(bridges(&links, Sysctls::default(), &state), []);
    }

    #[test]
    fn vlan_stands_for_its_bridge_only_if_br_netfilter_says_so() {
        let (mut links, state) = bridged("br0", "");
        links.insert(3, Link { parent: 1, ..link("br0.10", "vlan", 0) });
        assert_eq!(bridges(&links, ACTIVE, &state).len(), 1);
        assert_eq!(bridges(&links, Sysctls { includes_vlans: true, ..ACTIVE }, &state).len(), 2);
    }

    #[test]
    fn guards_a_bridge_without_br_netfilter() {
        let (links, mut state) = bridged("br0", "");
        let guard = |name: &str| TransitGuard {
            family: Family::V4,
            interfaces: Some(vec![name.into()]),
            bridges: vec!["br0".into()],
        };
        state.guards = vec![guard("eth1")];
        assert_eq!(bridges(&links, Sysctls::default(), &state), []);
        state.guards = vec![guard("br0")];
        assert_eq!(bridges(&links, Sysctls::default(), &state)[0].guarded, [Family::V4]);
    }
}
