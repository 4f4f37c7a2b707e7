//! Chooses the nodes that announce an address.
//!
//! A node keeps an address for as long as it is eligible and no other has a better [`Fitness`]. A shared address goes
//! to a node that serves the most of its Services, so that one without endpoints does not take the others down.

use crate::State;
use crate::balancer_index::entries::{self, Announcer};
use crate::endpoint_hosts::{Counts, EndpointHosts};
use crate::version::{FALLBACKS_VERSION, FALSE_ALARMS_VERSION, RETRIES_VERSION, TAKEOVER_VERSION};
use fairlead_proto::model::pool::{MAX_ROUTED_NODES, ROUTED};
use fairlead_proto::model::{Key, ObjectRef, annotations};
use fairlead_proto::v1::{AddressAssignment, AddressPoolSpec, Kind};
use std::cmp::Reverse;
use std::net::IpAddr;

/// The choice of nodes for one address.
pub(super) struct Election<'a> {
    pub state: &'a State,
    pub address: IpAddr,
    /// The preferred nodes of the first holder by name that has any, or else the pool's.
    pub preferred: Vec<String>,
    spec: &'a AddressPoolSpec,
    pub routed: bool,
    /// Whether the address hook attaches the address. That is assumed if any of the pool's nodes has a hook.
    needs_hook: bool,
    /// Whether any move gives clients with session affinity another endpoint, because all holders are Local too.
    has_local_sessions: bool,
    holders: Vec<Holder>,
}

/// A Service that has the address.
struct Holder {
    /// `namespace/name`.
    name: String,
    /// Where its endpoints are, if its `externalTrafficPolicy` is Local.
    local_endpoints: Option<EndpointHosts>,
}

/// Whether it counts against a node that it reports unserved Services, has only backup endpoints, or is drained.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Drawbacks {
    Counted,
    Ignored,
}

/// How well a node that can announce an address is suited to it. Lower is better, and earlier fields weigh more.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Fitness {
    /// ARP and NDP requests do not reach a node on another network.
    pub outside_subnet: bool,
    /// All holders are Local, and none has a usable endpoint on the node. It can only be a successor, in case a pod
    /// becomes ready while there is no server.
    pub unready: bool,
    /// The number of holders that the node cannot serve, by its own report or for lack of a local endpoint. Before
    /// machine version 18, several count as one.
    pub unserved: usize,
    pub drained: bool,
    /// A Local holder has only terminating endpoints on the node.
    pub terminating: bool,
    /// A Local holder has only backup endpoints on the node, the best of which has this priority.
    pub backup: Option<Reverse<i32>>,
}

impl Fitness {
    /// Returns the part that follows from the cluster's objects, rather than from the node's own reports.
    pub(super) fn of_objects(self) -> Self {
        Self { outside_subnet: false, unserved: 0, ..self }
    }
}

/// The sort key of a node. Lower is better, and earlier fields weigh more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank<'a> {
    fitness: Fitness,
    is_new: bool,
    /// An address without an owner returns to its last one, which may still have its connections.
    is_not_last_owner: bool,
    preference: usize,
    /// The position among the successors. The first has probably taken the address over already.
    succession: usize,
    is_no_witness: bool,
    load: usize,
    name: &'a str,
}

impl<'a> Election<'a> {
    pub(super) fn new(state: &'a State, address: IpAddr, spec: &'a AddressPoolSpec, holders: &[ObjectRef]) -> Self {
        let holder = |object: &ObjectRef| {
            let key = object.key();
            let is_local = object.as_service().is_some_and(entries::is_local);
            let endpoints = Key::new(Kind::Endpoints, &key.namespace, &key.name);
            Holder { name: key.path(), local_endpoints: is_local.then(|| state.endpoint_hosts(&endpoints)) }
        };
        let lists =
            holders.iter().map(|object| (&object.metadata().name, annotations::preferred_nodes(object.metadata())));
        let own_list = lists.filter(|(_, nodes)| !nodes.is_empty()).min();
        let preferred = own_list.map_or_else(|| spec.preferred_nodes.clone(), |(_, nodes)| nodes);
        let routed = spec.mode == ROUTED;
        let has_hook = |(_, node): (&str, &Announcer)| node.address_hook == Some(true) && selects(spec, node);
        let needs_hook = routed && spec.single_owner && state.balancers().announcers().any(has_hook);
        let mut specs = holders.iter().filter_map(|object| object.as_service()?.spec.as_ref());
        let has_local_sessions = specs.all(|spec| spec.is_external_traffic_local() && spec.has_client_ip_affinity());
        let holders = holders.iter().map(holder).collect();
        Self { state, address, preferred, spec, routed, needs_hook, has_local_sessions, holders }
    }

    /// Returns whether nodes that are drained, or lack a ready endpoint, remain a last resort.
    pub(super) fn has_last_resorts(&self) -> bool {
        self.state.machine_version() >= RETRIES_VERSION
    }

    /// Returns whether a node is drained, and a last resort.
    pub(super) fn is_drained_last_resort(&self, name: &str) -> bool {
        self.has_last_resorts() && self.state.balancers().announcer(name).is_some_and(|node| node.drained)
    }

    /// Returns whether the node `other` can announce the address, and is fitter than the node `name`.
    pub(super) fn is_fitter(&self, other: &str, name: &str) -> bool {
        let fitness = |name| self.fitness(name, self.state.balancers().announcer(name)?);
        fitness(other).zip(fitness(name)).is_some_and(|(theirs, own)| theirs < own)
    }

    /// Returns the nodes that are not drained, and to which no other is superior.
    pub(super) fn fittest_nodes(&self) -> Vec<&'a str> {
        let announcers = self.state.balancers().announcers().filter(|(_, node)| !node.drained);
        let able: Vec<_> = announcers.filter_map(|(name, node)| Some((self.fitness(name, node)?, name))).collect();
        let best = able.iter().map(|(fitness, _)| *fitness).min();
        able.into_iter().filter(|(fitness, _)| Some(*fitness) == best).map(|(_, name)| name).collect()
    }

    /// Returns the highest value that [`Fitness::unserved`] can have.
    pub(super) fn max_unserved(&self) -> usize {
        if self.may_serve_some() { self.holders.len() } else { 1 }
    }

    /// Returns true if a node may announce a shared address although it serves only some of the holders.
    fn may_serve_some(&self) -> bool {
        self.state.machine_version() >= FALSE_ALARMS_VERSION
    }

    /// Returns the nodes, ordered by name.
    pub(super) fn nodes(&self, current: &AddressAssignment, witnesses: &[String]) -> Vec<String> {
        let index = self.state.balancers();
        let wanted = if self.routed && !self.spec.single_owner { MAX_ROUTED_NODES } else { 1 };
        let prefers_last_owner = current.nodes.is_empty() && self.state.machine_version() >= FALSE_ALARMS_VERSION;
        let rank = |(name, node): (&'a str, &'a Announcer)| {
            let is_new = !current.nodes.iter().any(|own| own == name);
            let is_last_resort = !is_new && !self.routed && current.last_resort;
            let drawbacks = if is_last_resort { Drawbacks::Ignored } else { Drawbacks::Counted };
            let fitness = if !is_new && self.waits_for(name, node) {
                Fitness::default()
            } else {
                let may_be_drained = !is_new || self.has_last_resorts();
                self.weigh(name, node, drawbacks).filter(|fitness| may_be_drained || !fitness.drained)?
            };
            Some(Rank {
                fitness,
                is_new,
                is_not_last_owner: prefers_last_owner && current.former_owner != name,
                preference: self.preferred.iter().position(|preferred| preferred == name).unwrap_or(usize::MAX),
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
        self.weigh(name, node, Drawbacks::Counted)
    }

    /// Returns the fitness of a node as a successor, for which an endpoint that is not ready is enough.
    pub(super) fn successor_fitness(&self, name: &str, node: &Announcer) -> Option<Fitness> {
        if let Some(fitness) = self.fitness(name, node) {
            return Some(fitness);
        }
        let has_endpoint = |holder| self.counts(holder, name).is_some_and(|counts| counts.total > 0);
        let may_recover = self.has_last_resorts() && self.is_able(name, node) && self.holders.iter().any(has_endpoint);
        may_recover.then(|| Fitness {
            outside_subnet: self.is_outside_subnet(node),
            unready: true,
            drained: node.drained,
            ..Fitness::default()
        })
    }

    pub(super) fn is_outside_subnet(&self, node: &Announcer) -> bool {
        !self.routed && !node.has_subnet(self.address)
    }

    /// Returns whether a node keeps the address through a silence of its host, until it has reported its pods again.
    /// A move would cut the connections of a Routed address, or end local sessions, which no return would undo.
    fn waits_for(&self, name: &str, node: &Announcer) -> bool {
        let version = self.state.machine_version();
        let cuts_connections = self.routed && version >= FALLBACKS_VERSION;
        let ends_sessions = self.has_local_sessions && version >= RETRIES_VERSION;
        if node.drained || !(cuts_connections || ends_sessions) {
            return false;
        }
        let is_unreported = |holder| self.counts(holder, name).is_some_and(|counts| counts.unreachable > 0);
        self.state.may_return(name) || (self.state.is_live(name) && self.holders.iter().any(is_unreported))
    }

    /// Returns the [`Fitness::backup`] of a node.
    pub(super) fn backup_tier(&self, name: &str) -> Option<Reverse<i32>> {
        self.fitness(name, self.state.balancers().announcer(name)?)?.backup
    }

    /// Returns whether a node has only backup endpoints, while another one looks better.
    pub(super) fn is_outranked_backup(&self, name: &str) -> bool {
        self.backup_tier(name).is_some() && !self.fittest_nodes().contains(&name)
    }

    /// Returns whether a node can announce the address, whatever its endpoints are.
    fn is_able(&self, name: &str, node: &Announcer) -> bool {
        let spec = self.spec;
        let supports_mode = if self.routed { node.routed } else { node.layer2 };
        let lacks_hook = self.needs_hook && node.address_hook == Some(false);
        supports_mode
            && !lacks_hook
            && self.state.is_live(name)
            && selects(spec, node)
            && (spec.interfaces.is_empty() || spec.interfaces.iter().any(|wanted| node.interfaces.contains(wanted)))
    }

    fn weigh(&self, name: &str, node: &Announcer, drawbacks: Drawbacks) -> Option<Fitness> {
        if !self.is_able(name, node) {
            return None;
        }

        let mut without_endpoint = 0;
        let mut unserved = 0;
        let mut terminating = false;
        let mut backup = None;
        for holder in &self.holders {
            if self.lacks_endpoint(holder, name, node) {
                without_endpoint += 1;
                unserved += 1;
                continue;
            }
            if drawbacks == Drawbacks::Counted && node.fails(&holder.name) {
                unserved += 1;
            }
            if let Some(counts) = self.counts(holder, name).filter(|counts| counts.ready == 0) {
                let tier = best_backup(&counts, node);
                terminating |= tier.is_none();
                backup = backup.max(tier);
            }
        }
        let serves_none = without_endpoint == self.holders.len();
        if without_endpoint > 0 && (serves_none || !self.may_serve_some()) {
            return None;
        }
        // A drain makes the node's endpoints terminating, so they are excused with it.
        let is_drain_excused = node.drained && drawbacks == Drawbacks::Ignored && self.has_last_resorts();
        Some(Fitness {
            outside_subnet: self.is_outside_subnet(node),
            unready: false,
            unserved: unserved.min(self.max_unserved()),
            drained: node.drained && !is_drain_excused,
            terminating: terminating && !is_drain_excused && self.state.machine_version() >= TAKEOVER_VERSION,
            backup: backup.filter(|_| drawbacks == Drawbacks::Counted),
        })
    }

    /// Returns the numbers of a holder's endpoints on a node, or `None` if its policy is not Local.
    fn counts(&self, holder: &Holder, name: &str) -> Option<Counts> {
        let hosts = holder.local_endpoints.as_ref()?;
        Some(hosts.on_node(name, self.address.is_ipv6()))
    }

    /// Returns true if a holder needs an endpoint on the node, and has none.
    fn lacks_endpoint(&self, holder: &Holder, name: &str, node: &Announcer) -> bool {
        let Some(counts) = self.counts(holder, name) else { return false };
        // Terminating endpoints still serve if they are the last ones. Earlier versions count them only on a drained
        // node.
        let counts_terminating = self.state.machine_version() >= TAKEOVER_VERSION || node.drained;
        let has_terminating = counts_terminating && counts.serving > 0;
        counts.ready == 0 && !has_terminating && best_backup(&counts, node).is_none()
    }

    /// Returns the holders, in order, that lack an endpoint on one of these nodes.
    pub(super) fn holders_without_endpoint(&self, nodes: &[String]) -> Vec<String> {
        let index = self.state.balancers();
        let mut names = Vec::new();
        for holder in &self.holders {
            let mut announcers = nodes.iter().filter_map(|name| index.named_announcer(name));
            if announcers.any(|(name, node)| self.lacks_endpoint(holder, name, node)) {
                names.push(holder.name.clone());
            }
        }
        names.sort();
        names
    }

    /// Returns true if a node has reported that it cannot serve a holder.
    pub(super) fn is_unserved_on(&self, name: &str) -> bool {
        let Some(node) = self.state.balancers().announcer(name) else { return false };
        self.holders.iter().any(|holder| node.fails(&holder.name))
    }
}

/// Returns whether a pool's `nodeSelector` matches a node.
fn selects(spec: &AddressPoolSpec, node: &Announcer) -> bool {
    spec.node_selector.iter().all(|(label, value)| node.labels.get(label) == Some(value))
}

/// Returns the highest priority among a node's backup endpoints, if its agent would use them.
fn best_backup(counts: &Counts, node: &Announcer) -> Option<Reverse<i32>> {
    let priority = counts.backups.keys().next_back()?;
    node.fallbacks.then_some(Reverse(*priority))
}
