//! Chooses the paths that a query tests: those of the Services that it names, or of a sample of all.

use super::catalog::keys_after;
use super::obstacle::Obstacle;
use super::prober::Prober;
use super::target::{Scope, Target};
use fairlead_proto::model::{assignment, path::MAX_SERVICES};
use fairlead_proto::v1::{PathKind, PathQuery};
use fairlead_proto::view::{NamespacedName, ServiceView};
use std::collections::BTreeSet;

/// Maximum number of Services in a sample.
const MAX_SAMPLE: usize = 64;
/// This many places in a sample go to ClusterIP Services first, however many external ones there are.
const RESERVED_FOR_INTERNAL: usize = 16;
/// Maximum number of other nodes whose paths a query may ask for.
const MAX_PEERS: usize = 4;
/// Maximum number of paths that are tested for one Service in one scope.
const MAX_PATHS_PER_SCOPE: usize = 32;
/// A query takes no further Service once it has this many paths.
const MAX_PATHS: usize = 384;

/// What a query covers.
#[derive(Default)]
pub(super) struct Selection {
    pub targets: Vec<Target>,
    /// The Services that the query names and that have no path.
    pub unserved: Vec<NamespacedName>,
    /// The number of Services for which there was no room.
    pub left_out: usize,
}

/// Remembers where the last sample ended, so that repeated queries come to cover all Services.
#[derive(Default)]
pub(super) struct Selector {
    last_external: Option<NamespacedName>,
    last_internal: Option<NamespacedName>,
}

/// The Services that a query is about.
struct Candidates {
    /// Those that may be tested, in the order in which they are taken.
    names: Vec<NamespacedName>,
    /// The number of all, including those beyond the limit on `names`.
    total: usize,
}

impl Selector {
    /// Chooses the paths for `query`. A sample begins with the Services that are `failing`.
    pub fn select(&mut self, prober: &Prober, query: &PathQuery, failing: &BTreeSet<NamespacedName>) -> Selection {
        let is_sample = query.services.is_empty();
        let candidates = if is_sample { self.sample(prober, failing) } else { named(query) };

        let mut selection = Selection { left_out: candidates.total, ..Selection::default() };
        for name in candidates.names {
            if selection.targets.len() >= MAX_PATHS {
                break;
            }
            let paths = paths_of(prober, &name, &query.peers);
            if is_sample {
                self.advance_to(prober, name);
            } else if paths.is_empty() {
                selection.unserved.push(name);
            }
            selection.targets.extend(paths);
            selection.left_out = selection.left_out.saturating_sub(1);
        }
        selection
    }

    fn sample(&self, prober: &Prober, failing: &BTreeSet<NamespacedName>) -> Candidates {
        let catalog = prober.catalog.borrow();
        prober.shared.with_view(|view| {
            let external = || catalog.external_after(self.last_external.as_ref());
            let all = keys_after(&view.services, self.last_internal.as_ref());
            let internal = all.filter(|name| !catalog.is_external(name));
            // External Services come first, but get the reserved places only if too few others want them.
            let unreserved = MAX_SAMPLE - RESERVED_FOR_INTERNAL;
            let in_turn = external().take(unreserved).chain(internal).chain(external().skip(unreserved));

            let known_failing = failing.iter().filter(|name| view.services.contains_key(*name));
            let others = in_turn.filter(|name| !failing.contains(*name));
            let names = known_failing.chain(others).take(MAX_SAMPLE).cloned().collect();
            Candidates { names, total: view.services.len() }
        })
    }

    fn advance_to(&mut self, prober: &Prober, name: NamespacedName) {
        if prober.catalog.borrow().is_external(&name) {
            self.last_external = Some(name);
        } else {
            self.last_internal = Some(name);
        }
    }
}

fn named(query: &PathQuery) -> Candidates {
    let distinct: BTreeSet<NamespacedName> = query.services.iter().map(|name| NamespacedName::parse(name)).collect();
    let total = distinct.len();
    Candidates { names: distinct.into_iter().take(MAX_SERVICES).collect(), total }
}

/// Returns the paths of a Service through this node, through `peers`, and through the owners that this node succeeds.
fn paths_of(prober: &Prober, name: &NamespacedName, peers: &[String]) -> Vec<Target> {
    let mut paths = paths_in_scope(prober, name, &Scope::Own);
    if !prober.catalog.borrow().is_external(name) {
        return paths;
    }

    let this_node = &prober.facts.node_name;
    let next_node = peers.first();
    let peers: BTreeSet<&String> = peers.iter().filter(|peer| *peer != this_node).take(MAX_PEERS).collect();
    for &peer in &peers {
        for mut path in paths_in_scope(prober, name, &Scope::Peer(peer.clone())) {
            // Endpoints see the peer as the source of all observers' probes, and may limit the rate of each source.
            if let Ok(plan) = &mut path.plan
                && path.key.kind == PathKind::NodePort
            {
                plan.gets_real_probe &= Some(peer) == next_node;
            }
            paths.push(path);
        }
    }

    // The nodes that have an owner as their peer may be on another segment, but its successors are not.
    let Some(item) = prober.shared.with_view(|view| view.services.get(name).map(ServiceView::item)) else {
        return paths;
    };
    for assigned in assignment::from_item(&item) {
        if !assigned.successors.contains(this_node) {
            continue;
        }
        let is_at_address = |Target { key, .. }: &Target| {
            key.kind == PathKind::LoadBalancer && assigned.ip.parse() == Ok(key.address.ip())
        };
        for owner in &assigned.nodes {
            let is_covered = owner == this_node || peers.contains(owner);
            if !is_covered {
                let through_owner = paths_in_scope(prober, name, &Scope::Peer(owner.clone()));
                paths.extend(through_owner.into_iter().filter(is_at_address));
            }
        }
    }
    paths
}

/// Returns the paths in a scope, up to the limit. One beyond it stands for all the others.
fn paths_in_scope(prober: &Prober, name: &NamespacedName, scope: &Scope) -> Vec<Target> {
    let mut paths = prober.targets(name, scope);
    // The paths that can be probed come first, so that the others do not use up the limit.
    paths.sort_by_key(|path| (path.plan.is_err(), path.key.address.port()));
    paths.truncate(MAX_PATHS_PER_SCOPE + 1);
    if let Some(beyond_limit) = paths.get_mut(MAX_PATHS_PER_SCOPE) {
        beyond_limit.plan = Err(Obstacle::TooManyPorts);
    }
    paths
}
