//! Plans the routes that a host without a default route needs. Pure.
//!
//! `connect` fails with "Network is unreachable" before any rule can translate the destination, so some route must cover a
//! Service address. Where it leads does not matter: the packet is routed again after the translation.

use crate::kernel::network::Network;
use crate::plan::Family;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Maximum number of routes that the agent adds.
const MAX_ROUTES: usize = 1_024;

/// The outgoing interface and source address of a route.
pub type Via = (u32, IpAddr);

/// The routes that Fairlead should have.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Destinations that no other route covers.
    pub wanted: BTreeMap<IpNet, Via>,
    /// Destinations that an added route cannot make reachable.
    pub unreachable: Vec<IpNet>,
}

/// Plans routes for the destinations. A family in which the host has no address is left out.
#[must_use]
pub fn plan(network: &Network, node_ips: &[IpAddr], destinations: impl Iterator<Item = IpNet>) -> Plan {
    let via = Family::ALL.map(|family| {
        let mut of_family = node_ips.iter().filter(|ip| Family::from_ip(**ip) == family);
        of_family.find_map(|ip| Some((network.address(*ip)?.interface, *ip)))
    });
    let mut plan = Plan::default();
    for destination in destinations {
        let Some(via) = via[usize::from(destination.addr().is_ipv6())] else { continue };
        match network.route_to(destination) {
            Some(route) if route.delivers => {}
            Some(blackhole) if blackhole.destination == destination => plan.unreachable.push(destination),
            _ if plan.wanted.len() >= MAX_ROUTES => plan.unreachable.push(destination),
            _ => drop(plan.wanted.insert(destination, via)),
        }
    }
    plan
}

/// Returns Fairlead's routes in the main table.
#[must_use]
pub fn installed(network: &Network) -> BTreeMap<IpNet, Option<Via>> {
    let ours = network.routes.iter().filter(|route| route.is_ours && route.is_main);
    ours.map(|route| (route.destination, route.source.map(|source| (route.interface, source)))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::network::Route;
    use crate::kernel::network::tests::{host, ips, route};

    fn planned(routes: Vec<Route>) -> (Vec<String>, usize) {
        let mut network = host(&[("eth0", "10.0.0.11/24")]);
        network.routes.extend(routes);
        let destinations = ["10.96.0.0/12", "fd00:96::/108", "10.0.0.50/32"].map(|net| net.parse().unwrap());
        let plan = plan(&network, &ips(&["10.0.0.11"]), destinations.into_iter());
        (plan.wanted.keys().map(ToString::to_string).collect(), plan.unreachable.len())
    }

    #[test]
    fn adds_route_only_without_usable_host_route() {
        let default = || route("0.0.0.0/0", Some("10.0.0.1"));
        let blackhole = |net| Route { delivers: false, ..route(net, None) };
        let range = || vec!["10.96.0.0/12".to_owned()];
        assert_eq!(planned(vec![]), (range(), 0));
        assert_eq!(planned(vec![Route { is_ours: true, ..route("10.96.0.0/12", None) }]), (range(), 0));
        assert_eq!(planned(vec![default()]), (vec![], 0));
        assert_eq!(planned(vec![default(), blackhole("10.0.0.0/8")]), (range(), 0));
        assert_eq!(planned(vec![default(), blackhole("10.96.0.0/12")]), (vec![], 1));
    }
}
