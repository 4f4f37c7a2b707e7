//! The node conditions about LoadBalancer addresses. Each exists only while something is wrong. Pure.

use crate::host::conditions::{ADDRESS_LINKS, ADDRESSES_STABLE, affecting, failing};
use crate::load_balancer::announce::assignments::{Assigned, Assignments};
use crate::load_balancer::announce::interfaces::Interfaces;
use crate::load_balancer::announce::signature::NodeId;
use crate::load_balancer::announce::standby::Hosts;
use fairlead_proto::v1::HostCondition;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// Returns a warning about the addresses of this node that keep moving, if there are any.
pub fn stability(unstable: &BTreeSet<IpAddr>) -> Option<HostCondition> {
    let first = unstable.first()?;
    let mut message = format!("the address {first} has moved more than 3 times in 10 minutes");
    if unstable.len() > 1 {
        message = format!("{message}, as have {} more", unstable.len() - 1);
    }
    message += "; a node that is alive now keeps it for longer";
    let fix = "fairlead get events; if hosts pause, set the annotation fairlead.io/failover-patience";
    Some(affecting(failing(ADDRESSES_STABLE, "Flapping", &message, fix), []))
}

/// Returns a failure if an address belongs on an interface without a carrier, and its owner is not on that network
/// either. The servers know only the interfaces that work, so they take the address for one that is routed to the nodes.
pub fn links(assignments: &Assignments, interfaces: &Interfaces, hosts: &Hosts) -> Option<HostCondition> {
    // A healthy node need not visit every address of the cluster.
    if !interfaces.has_lost_carrier() {
        return None;
    }
    let mut condition = None;
    let mut services = BTreeSet::new();
    for Assigned { ip, service, assignment } in assignments.iter() {
        if assignment.routed || !assignment.interfaces.is_empty() {
            continue;
        }
        let Some((interface, subnet)) = interfaces.without_carrier(ip) else { continue };
        // `hosts` does not have this node.
        let owner = assignment.nodes.first().and_then(|name| hosts.nodes.get(&NodeId::new(name)));
        if owner.is_some_and(|owner| owner.addresses.iter().any(|address| subnet.contains(address))) {
            continue;
        }
        services.insert(service);
        condition.get_or_insert_with(|| {
            let message = format!("{interface} has no carrier, and no other node serves {ip} on its network {subnet}");
            let fix = format!("repair the link of {interface}, or connect another node to {subnet}");
            failing(ADDRESS_LINKS, "NoCarrier", &message, &fix)
        });
    }
    Some(affecting(condition?, services))
}
