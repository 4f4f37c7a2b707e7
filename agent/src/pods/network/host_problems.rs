//! Finds what keeps pod traffic from flowing although the plan is installed. Pure.

use super::bridges::{self, Bridge};
use super::engine_network::Engines;
use super::plan::{MIN_IPV6_MTU, Plan, Tunnel};
use crate::host::conditions::{affecting, failing};
use crate::kernel::network::Network;
use crate::pods::workload::containers::networks::FirewallBackend;
use fairlead_proto::model::pod_network::{CONDITION, ENGINE_NETWORK};
use fairlead_proto::v1::HostCondition;
use ipnet::IpNet;

/// An engine cannot change the range or the MTU of a network.
const RECREATE_NETWORK: &str = "remove the network's containers, then: fairlead network create";

/// Returns the first problem, starting with those that affect all of this node's pods.
pub(super) fn find(
    plan: &Plan,
    network: &Network,
    engines: &Engines,
    bridge: Option<&Bridge>,
    manages_firewall: bool,
) -> Option<HostCondition> {
    if let Some(subnet) =
        bridges::engine_subnets(network, engines).into_iter().find(|subnet| !plan.cidrs.contains(subnet))
    {
        let message = format!("the engine's network has the range {subnet}, which is not this node's");
        return Some(failing(CONDITION, "WrongRange", &message, RECREATE_NETWORK));
    }
    // The agent's rules can override Docker's only in iptables.
    let is_overridden = manages_firewall && engines.protection == Some(FirewallBackend::Iptables);
    if engines.protection.is_some() && !is_overridden {
        let message =
            "Docker drops other hosts' packets for this node's pods, because its network is older than Docker 28";
        return Some(failing(CONDITION, "ProtectedNetwork", message, RECREATE_NETWORK));
    }
    let is_link_mtu_known = plan.link_mtu != 0;
    if is_link_mtu_known && plan.path_mtu > plan.link_mtu {
        let Plan { path_mtu, link_mtu, .. } = plan;
        let message = format!("the network's MTU is {path_mtu}, but that of this node's interface {link_mtu}");
        return Some(failing(CONDITION, "LinkMtu", &message, "fairlead network enable --mtu 0"));
    }
    for (node, peer) in &plan.peers {
        for range in &peer.cidrs {
            if let Some(problem) = unreachable_range(plan, network, node, range) {
                return Some(problem);
            }
        }
    }
    let warning = removed_network(engines).or_else(|| too_small_for_ipv6(plan));
    warning.or_else(|| oversized_mtu(plan, engines, bridge))
}

/// Only a warning, because an engine removes only a network in which no container runs.
fn removed_network(engines: &Engines) -> Option<HostCondition> {
    let engine = engines.removed.as_ref()?.engine();
    let message =
        format!("{engine}'s network {ENGINE_NETWORK} has been removed, as by a prune, so no container can start in it");
    let fix = "on that host, run `fairlead network create`, or `fairlead network delete` if it needs no such network";
    Some(affecting(failing(CONDITION, "NetworkRemoved", &message, fix), []))
}

/// Only a warning, because the tunnel's packets pass as fragments wherever the network allows that.
fn too_small_for_ipv6(plan: &Plan) -> Option<HostCondition> {
    let needed = MIN_IPV6_MTU + plan.overhead();
    if !plan.has_ipv6() || !plan.has_tunnel_routes() || plan.path_mtu >= needed {
        return None;
    }
    let mtu = plan.path_mtu;
    let message = format!("this node has the MTU {mtu}, so large IPv6 packets to and from its pods may be lost");
    let fix = format!("raise the MTU of its interface, and of the network if it is set, to at least {needed}");
    Some(affecting(failing(CONDITION, "SmallMtu", &message, &fix), []))
}

/// Checks one pod range of another node.
fn unreachable_range(plan: &Plan, network: &Network, node: &str, range: &IpNet) -> Option<HostCondition> {
    if !plan.routes.contains_key(range) {
        let cause = match plan.tunnel {
            Tunnel::WireGuard => "has no WireGuard key of its own",
            Tunnel::Vxlan { .. } => "has no address in this node's IP family",
        };
        let message = format!("node {node} {cause}, so its pods are unreachable");
        return Some(failing(CONDITION, "NoRoute", &message, ""));
    }
    let own = network.addresses.iter().find(|own| range.contains(&own.net.addr()))?;
    let interface = network.name(own.interface).unwrap_or_default();
    let message = format!("the network {} of {interface} hides the pod range {range} of node {node}", own.net.trunc());
    Some(failing(CONDITION, "Overlap", &message, "give that network another range"))
}

/// Only a warning, because the rules lower TCP's segment size to fit the tunnel.
fn oversized_mtu(plan: &Plan, engines: &Engines, bridge: Option<&Bridge>) -> Option<HostCondition> {
    // An empty bridge may have another MTU than its network.
    let of_bridge = bridge.filter(|bridge| !bridge.ports.is_empty()).map(|bridge| bridge.mtu);
    let mtu = of_bridge.or_else(|| engines.network.as_ref()?.mtu)?;
    let tunnel_mtu = plan.tunnel_mtu();
    if mtu <= tunnel_mtu || !plan.has_tunnel_routes() {
        return None;
    }
    let message =
        format!("the containers have the MTU {mtu}, but the tunnel {tunnel_mtu}, so large UDP packets may be lost");
    let no_services = [];
    Some(affecting(failing(CONDITION, "BridgeMtu", &message, RECREATE_NETWORK), no_services))
}
