//! Chooses the nodes that announce an address.
//!
//! Every move breaks the connections that pass through the former owner, so a node keeps an address for as long as it
//! is eligible and no other has a better [`Fitness`].

use crate::State;
use crate::balancer_index::entries::{self, Announcer};
use crate::endpoint_hosts::EndpointHosts;
use crate::version::TAKEOVER_VERSION;
use fairlead_proto::model::pool::{MAX_ROUTED_NODES, ROUTED};
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{AddressAssignment, AddressPoolSpec, Kind};
use std::net::IpAddr;

/// The choice of nodes for one address.
pub(super) struct Election<'a> {
    pub state: &'a State,
    pub address: IpAddr,
    spec: &'a AddressPoolSpec,
    routed: bool,
    /// The holders, as `namespace/name`.
    services: Vec<String>,
    /// Where the endpoints of each holder whose `externalTrafficPolicy` is Local are.
    local_endpoints: Vec<EndpointHosts>,
}

/// How well a node that can announce an address is suited to it. Lower is better, and earlier fields weigh more.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Fitness {
    /// ARP and NDP requests do not reach a node on another network.
    pub outside_subnet: bool,
    /// The node has reported that it cannot serve a holder.
    pub unserved: bool,
    pub drained: bool,
    /// A Local holder has only terminating endpoints on the node.
    pub terminating: bool,
}

/// The sort key of a node. Lower is better, and earlier fields weigh more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank<'a> {
    fitness: Fitness,
    is_new: bool,
    /// The position among the successors. The first has probably taken the address over already.
    succession: usize,
    is_no_witness: bool,
    load: usize,
    name: &'a str,
}

impl<'a> Election<'a> {
    pub(super) fn new(state: &'a State, address: IpAddr, spec: &'a AddressPoolSpec, holders: &[ObjectRef]) -> Self {
        let local_holders = holders.iter().filter(|object| object.as_service().is_some_and(entries::is_local));
        let local_endpoints = local_holders.map(|object| {
            let metadata = object.metadata();
            state.endpoint_hosts(&Key::new(Kind::Endpoints, &metadata.namespace, &metadata.name))
        });
        let services = holders.iter().map(|object| object.key().path()).collect();
        Self { state, address, spec, routed: spec.mode == ROUTED, services, local_endpoints: local_endpoints.collect() }
    }

    /// Returns the nodes, ordered by name.
    pub(super) fn nodes(&self, current: &AddressAssignment, witnesses: &[String]) -> Vec<String> {
        let index = self.state.balancers();
        let wanted = if self.routed { MAX_ROUTED_NODES } else { 1 };
        let rank = |(name, node): (&'a str, &'a Announcer)| {
            let is_new = !current.nodes.iter().any(|own| own == name);
            let mut fitness = self.fitness(name, node).filter(|fitness| !(is_new && fitness.drained))?;
            fitness.unserved &= is_new || self.routed || !current.last_resort;
            Some(Rank {
                fitness,
                is_new,
                succession: current.successors.iter().position(|successor| successor == name).unwrap_or(usize::MAX),
                is_no_witness: !witnesses.iter().any(|witness| witness == name),
                load: index.count_announced(name),
                name,
            })
        };
        let incumbents = current.nodes.iter().filter_map(|name| index.named_announcer(name));
        let mut ranked: Vec<Rank<'_>> = incumbents.filter_map(rank).collect();
        if ranked.iter().filter(|rank| rank.fitness == Fitness::default()).count() < wanted {
            ranked = index.announcers().filter_map(rank).collect();
        }
        ranked.sort_unstable();
        let best = ranked.first().map(|rank| rank.fitness);
        let chosen = ranked.into_iter().take(wanted).filter(|rank| Some(rank.fitness) == best);
        let mut nodes: Vec<String> = chosen.map(|rank| rank.name.to_owned()).collect();
        nodes.sort();
        nodes
    }

    /// Returns the fitness of a node, or `None` if it cannot announce the address.
    pub(super) fn fitness(&self, name: &str, node: &Announcer) -> Option<Fitness> {
        let spec = self.spec;
        let supports_mode = if self.routed { node.routed } else { node.layer2 };
        let is_able = supports_mode
            && self.state.is_live(name)
            && spec.node_selector.iter().all(|(label, value)| node.labels.get(label) == Some(value))
            && (spec.interfaces.is_empty() || spec.interfaces.iter().any(|wanted| node.interfaces.contains(wanted)));
        if !is_able {
            return None;
        }
        // Terminating endpoints still serve if they are the last ones. Earlier versions count them only on a drained
        // node, and do not rank by them.
        let ranks_terminating = self.state.machine_version() >= TAKEOVER_VERSION;
        let mut terminating = false;
        for counts in self.local_endpoints.iter().map(|hosts| hosts.on_node(name, self.address.is_ipv6())) {
            if counts.ready == 0 && (counts.serving == 0 || !(ranks_terminating || node.drained)) {
                return None;
            }
            terminating |= ranks_terminating && counts.ready == 0;
        }
        Some(Fitness {
            outside_subnet: !self.routed && !node.has_subnet(self.address),
            unserved: node.fails_any(&self.services),
            drained: node.drained,
            terminating,
        })
    }

    /// Returns true if a node has reported that it cannot serve a holder.
    pub(super) fn is_unserved_on(&self, name: &str) -> bool {
        self.state.balancers().announcer(name).is_some_and(|node| node.fails_any(&self.services))
    }
}
