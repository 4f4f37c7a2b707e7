//! Finds what keeps pod traffic from flowing although the plan is installed. Pure.

use super::bridges::{self, Bridge};
use super::plan::{MIN_IPV6_MTU, Plan, Tunnel};
use crate::host::conditions::{affecting, failing};
use crate::kernel::network::Network;
use fairlead_proto::model::pod_network::CONDITION;
use fairlead_proto::v1::HostCondition;
use ipnet::IpNet;

/// An engine cannot change the range or the MTU of a network.
const RECREATE_NETWORK: &str = "remove the network's containers, then: fairlead network create";

/// Returns the first problem, starting with those that affect all of this node's pods.
pub(super) fn find(plan: &Plan, network: &Network, bridge: Option<&Bridge>) -> Option<HostCondition> {
    if let Some(subnet) = bridges::engine_subnets(network).find(|subnet| !plan.cidrs.contains(subnet)) {
        let message = format!("the engine's network has the range {subnet}, which is not this node's");
        return Some(failing(CONDITION, "WrongRange", &message, RECREATE_NETWORK));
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
    too_small_for_ipv6(plan).or_else(|| oversized_bridge(plan, bridge?))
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
fn oversized_bridge(plan: &Plan, bridge: &Bridge) -> Option<HostCondition> {
    let Bridge { name, mtu, ports, .. } = bridge;
    let tunnel_mtu = plan.tunnel_mtu();
    if ports.is_empty() || *mtu <= tunnel_mtu || !plan.has_tunnel_routes() {
        return None;
    }
    let message =
        format!("bridge {name} has the MTU {mtu}, but the tunnel {tunnel_mtu}, so large UDP packets may be lost");
    let no_services = [];
    Some(affecting(failing(CONDITION, "BridgeMtu", &message, RECREATE_NETWORK), no_services))
}
