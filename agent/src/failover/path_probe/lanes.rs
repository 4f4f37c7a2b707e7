//! Chooses the paths that each round probes: one of this node, one of the next node, and at times one of another.
//!
//! "Next" is in name order and wraps around. Every node thus has one that tests it steadily, and is tested by all
//! others now and then, at a cost that does not grow with the cluster.

use super::catalog::{Catalog, keys_after};
use super::failing::Failing;
use super::prober::Prober;
use super::rotation::Rotation;
use super::target::{PlannedPath, Scope, Target};
use fairlead_proto::view::{NamespacedName, NodeView};
use rand::seq::IteratorRandom as _;
use std::collections::BTreeSet;

/// A lane passes over at most this many Services in a round to find one that it can probe.
const MAX_SKIPPED: usize = 8;
/// A lane rests for a round after it has read this many endpoints, so that large Services cost no more.
const ENDPOINTS_PER_ROUND: usize = 500;
/// Where no further failure can be followed, a lane probes only in one of this many rounds.
const ROUNDS_WHEN_FULL: u32 = 8;
/// The other nodes get a turn in one of this many rounds.
const ROUNDS_PER_OTHER_NODE: u32 = 4;
/// The number of nodes after this one whose failures it follows for as long as they last.
const NEAR_NODES: usize = 4;

/// The three lanes, each of which yields at most one path per round.
#[derive(Default)]
pub(super) struct Lanes {
    own: Lane,
    next_node: Lane,
    other_nodes: Lane,
    /// The node whose turn it was in `other_nodes`.
    last_other: Option<String>,
    /// Counts the rounds, and wraps.
    round: u32,
}

/// The other nodes that matter in a round.
pub(super) struct Peers {
    /// The next nodes, the nearest first.
    pub near: Vec<String>,
    /// The node whose turn it is among all but the nearest.
    other: Option<String>,
}

#[derive(Default)]
struct Lane {
    rotation: Rotation,
    /// The endpoints that were read and are not yet paid for. Each round pays for [`ENDPOINTS_PER_ROUND`].
    debt: usize,
}

/// The Service whose turn it is.
struct Candidate {
    name: NamespacedName,
    endpoints: usize,
}

impl Lanes {
    /// Gives changed Services an early turn on this node and on the next, which together covers every node.
    pub fn note_changed(&mut self, services: &BTreeSet<NamespacedName>, catalog: &Catalog) {
        self.own.rotation.note_changed(services.iter());
        let external = services.iter().filter(|name| catalog.is_external(name));
        self.next_node.rotation.note_changed(external);
    }

    /// Returns the peers of a new round.
    pub fn choose_peers(&mut self, view: &NodeView, this_node: &String) -> Peers {
        let following = keys_after(&view.nodes, Some(this_node)).filter(|node| *node != this_node);
        let near: Vec<String> = following.take(NEAR_NODES).cloned().collect();

        self.round = self.round.wrapping_add(1);
        if !self.round.is_multiple_of(ROUNDS_PER_OTHER_NODE) {
            return Peers { near, other: None };
        }
        // Each node begins elsewhere, so that they do not all probe the same one.
        let previous = self.last_other.as_ref().unwrap_or(this_node);
        let has_own_lane = |node: &String| node == this_node || Some(node) == near.first();
        let other = keys_after(&view.nodes, Some(previous)).find(|node| !has_own_lane(node)).cloned();
        self.last_other.clone_from(&other);
        Peers { near, other }
    }

    /// Returns the paths to probe in this round. None of them is known to fail, because those are retested anyway.
    pub fn next_paths(&mut self, prober: &Prober, failing: &Failing, peers: &Peers) -> Vec<PlannedPath> {
        let mut paths = Vec::new();
        if is_worth_probing(&Scope::Own, failing) {
            paths.extend(self.own.next_path(prober, failing, &Scope::Own));
        }

        if let Some(node) = choose_next_node(&peers.near, failing) {
            let scope = Scope::Peer(node.clone());
            if is_worth_probing(&scope, failing) {
                paths.extend(self.next_node.next_path(prober, failing, &scope));
            }
        }

        if let Some(node) = &peers.other {
            let scope = Scope::Peer(node.clone());
            if is_worth_probing(&scope, failing) {
                // Nodes and Services must not advance in step, or some pairs would never meet.
                let skips_a_service: bool = rand::random();
                if skips_a_service {
                    self.other_nodes.rotation.next_external(&prober.catalog.borrow());
                }
                paths.extend(self.other_nodes.next_path(prober, failing, &scope));
            }
        }
        paths
    }
}

/// Returns the nearest node, or in half of the rounds the nearest that is not known to fail.
fn choose_next_node<'a>(near: &'a [String], failing: &Failing) -> Option<&'a String> {
    // The node after a dead one would otherwise have nobody that tests it steadily.
    let working = near.iter().find(|&node| !failing.has_certain(&Scope::Peer(node.clone())));
    if working.is_some() && rand::random() {
        return working;
    }
    near.first()
}

fn is_worth_probing(scope: &Scope, failing: &Failing) -> bool {
    // A full scope still gets some probes, because a broken path may replace one with dead endpoints.
    !failing.is_full(scope) || rand::random_ratio(1, ROUNDS_WHEN_FULL)
}

impl Lane {
    /// Returns a random path of the next Service that has one to probe.
    fn next_path(&mut self, prober: &Prober, failing: &Failing, scope: &Scope) -> Option<PlannedPath> {
        self.debt = self.debt.saturating_sub(ENDPOINTS_PER_ROUND);
        for _ in 0..MAX_SKIPPED {
            if self.debt >= ENDPOINTS_PER_ROUND {
                return None;
            }
            let service = self.next_service(prober, scope)?;
            if service.endpoints == 0 || !prober.is_programmed(&service.name) {
                continue;
            }

            // Listing the paths reads every endpoint.
            self.debt += service.endpoints;
            let paths = prober.targets(&service.name, scope).into_iter().filter_map(Target::into_planned);
            let eligible = paths.filter(|path| {
                // A probe would keep this node's own affinity entry alive for ever.
                let renews_affinity = *scope == Scope::Own && path.plan.backends.are_sticky;
                !renews_affinity && !failing.contains(&path.key)
            });
            if let Some(path) = eligible.choose(&mut rand::rng()) {
                return Some(path);
            }
        }
        None
    }

    fn next_service(&mut self, prober: &Prober, scope: &Scope) -> Option<Candidate> {
        let catalog = prober.catalog.borrow();
        prober.shared.with_view(|view| {
            // Another node's ClusterIPs cannot be reached from here.
            let name = match scope {
                Scope::Own => self.rotation.next(&catalog, view)?,
                Scope::Peer(_) | Scope::Takeover(_) => self.rotation.next_external(&catalog)?,
            };
            let endpoints = view.services.get(&name).map_or(0, |service| service.endpoints.len());
            Some(Candidate { name, endpoints })
        })
    }
}
