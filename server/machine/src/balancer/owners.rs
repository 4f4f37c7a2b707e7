//! Chooses the nodes that announce an address.
//!
//! Every move breaks the connections that pass through the former owner, so a node keeps an address for as long as it
//! is eligible. The exception is an owner outside the address's subnet, which yields to a node inside it.

use crate::State;
use crate::balancer_index::entries::{self, Announcer};
use crate::endpoint_hosts::EndpointHosts;
use fairlead_proto::model::pool::{MAX_ROUTED_NODES, ROUTED};
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{AddressAssignment, AddressPoolSpec, Kind};
use std::net::IpAddr;

/// Returns the assignment that `holders` should have for an address, or `None` if it is in no pool.
pub(super) fn assignment(
    state: &State,
    address: IpAddr,
    holders: &[ObjectRef],
    witnesses: &[String],
) -> Option<AddressAssignment> {
    let pool = state.address_pool_at(address)?;
    let spec = state.address_pool(pool)?.spec.as_ref()?;
    let ip = address.to_string();
    let mut assignments = holders.iter().filter_map(|object| object.as_service()).flat_map(|held| &held.assignments);
    let current =
        assignments.find(|assignment| assignment.ip == ip).map_or(&[][..], |assignment| &assignment.nodes[..]);
    let local_holders = holders.iter().filter(|object| object.as_service().is_some_and(entries::is_local));
    let local_endpoints = local_holders.map(|object| {
        let metadata = object.metadata();
        state.endpoint_hosts(&Key::new(Kind::Endpoints, &metadata.namespace, &metadata.name))
    });
    let routed = spec.mode == ROUTED;
    let election = Election { state, address, spec, routed, local_endpoints: local_endpoints.collect(), witnesses };
    let nodes = election.nodes(current);
    Some(AddressAssignment {
        ip,
        pool: pool.to_owned(),
        nodes,
        interfaces: spec.interfaces.clone(),
        routed,
        ..Default::default()
    })
}

/// Returns the addresses whose nodes may change because a node's lease or [`Announcer`] has changed: its own, and
/// those for which it may be a better choice than the present one.
pub(super) fn affected_addresses(state: &State, node: &str) -> Vec<IpAddr> {
    let index = state.balancers();
    let mut addresses: Vec<IpAddr> = index.announced_by(node, false).chain(index.announced_by(node, true)).collect();
    let Some(candidate) = index.announcer(node).filter(|announcer| !announcer.drained && state.is_live(node)) else {
        return addresses;
    };
    addresses.extend(index.vacant());
    for name in index.announcing_nodes() {
        let Some(owner) = index.announcer(name) else { continue };
        if owner.drained {
            addresses.extend(index.announced_by(name, false).chain(index.announced_by(name, true)));
        } else if !candidate.subnets.is_subset(&owner.subnets) {
            let is_closer = |address: &IpAddr| has_subnet(candidate, *address) && !has_subnet(owner, *address);
            addresses.extend(index.announced_by(name, false).filter(is_closer));
        }
    }
    addresses
}

fn has_subnet(announcer: &Announcer, address: IpAddr) -> bool {
    announcer.subnets.iter().any(|subnet| subnet.contains(&address))
}

/// The choice of nodes for one address.
struct Election<'a> {
    state: &'a State,
    address: IpAddr,
    spec: &'a AddressPoolSpec,
    routed: bool,
    /// Where the endpoints of each holder whose `externalTrafficPolicy` is Local are.
    local_endpoints: Vec<EndpointHosts>,
    witnesses: &'a [String],
}

/// How well a node that can announce an address is suited to it. Lower is better.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Fitness {
    /// Ranks above `drained`, because ARP and NDP requests do not reach a node on another network.
    outside_subnet: bool,
    drained: bool,
}

impl Election<'_> {
    /// Returns the nodes, ordered by name.
    fn nodes(&self, current: &[String]) -> Vec<String> {
        let index = self.state.balancers();
        let wanted = if self.routed { MAX_ROUTED_NODES } else { 1 };
        let incumbents = current.iter().filter_map(|name| Some((name.as_str(), index.announcer(name)?)));
        let mut ranked: Vec<_> = incumbents.filter_map(|(name, node)| self.rank(name, node, false)).collect();
        if ranked.iter().filter(|(fitness, ..)| *fitness == Fitness::default()).count() < wanted {
            let others =
                index.announcers().filter(|(name, node)| !node.drained && !current.iter().any(|own| own == name));
            ranked.extend(others.filter_map(|(name, node)| self.rank(name, node, true)));
        }
        ranked.sort_unstable();
        let best = ranked.first().map(|(fitness, ..)| *fitness);
        let chosen = ranked.into_iter().take(wanted).filter(|(fitness, ..)| Some(*fitness) == best);
        let mut nodes: Vec<String> = chosen.map(|(.., name)| name.to_owned()).collect();
        nodes.sort();
        nodes
    }

    /// Returns the sort key of a node, or `None` if it cannot announce the address.
    fn rank<'n>(&self, name: &'n str, node: &Announcer, is_new: bool) -> Option<(Fitness, bool, bool, usize, &'n str)> {
        let spec = self.spec;
        let supports_mode = if self.routed { node.routed } else { node.layer2 };
        let is_able = supports_mode
            && self.state.is_live(name)
            && spec.node_selector.iter().all(|(label, value)| node.labels.get(label) == Some(value))
            && (spec.interfaces.is_empty() || spec.interfaces.iter().any(|wanted| node.interfaces.contains(wanted)))
            && self.has_endpoints(name, node);
        if !is_able {
            return None;
        }
        let fitness =
            Fitness { outside_subnet: !self.routed && !has_subnet(node, self.address), drained: node.drained };
        let is_witness = self.witnesses.iter().any(|witness| witness == name);
        Some((fitness, is_new, !is_witness, self.state.balancers().count_announced(name), name))
    }

    /// Returns true if the node can serve every Local holder. A drained node's endpoints are terminating, and still
    /// serve if they are the last ones.
    fn has_endpoints(&self, name: &str, node: &Announcer) -> bool {
        let mut counts = self.local_endpoints.iter().map(|hosts| hosts.on_node(name, self.address.is_ipv6()));
        counts.all(|counts| counts.ready > 0 || (node.drained && counts.serving > 0))
    }
}
