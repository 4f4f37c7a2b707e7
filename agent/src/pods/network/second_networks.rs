//! Finds the pods whose default route may lead through another of their engine's networks, as in a Compose project.
//!
//! Such a pod sends to other nodes from its address in that network. The agent cannot change a container's routes, so the
//! rules translate the address instead.

use crate::pods::workload::containers::link::EngineLink;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The pod's address for each of those other addresses.
pub(super) type SecondAddresses = BTreeMap<IpAddr, IpAddr>;

pub(super) fn find(link: &EngineLink) -> SecondAddresses {
    let is_in = |subnets: &[IpNet], ip: &IpAddr| subnets.iter().any(|subnet| subnet.contains(ip));
    let networks = link.networks.borrow().clone();
    let mut found = SecondAddresses::new();
    for (socket, inventory) in link.inventories.borrow().iter() {
        let Some(engine) = networks.get(socket) else { continue };
        let Some(pod_network) = &engine.pod_network else { continue };
        // An engine that restarts hands its addresses out afresh.
        for container in inventory.running.iter().filter(|_| inventory.error.is_none()) {
            for pod in container.addresses.iter().filter(|ip| is_in(&pod_network.subnets, ip)) {
                let is_second = |ip: &&IpAddr| ip.is_ipv4() == pod.is_ipv4() && is_in(&engine.outward_subnets, ip);
                found.extend(container.default_sources.iter().filter(is_second).map(|second| (*second, *pod)));
            }
        }
    }
    found
}
