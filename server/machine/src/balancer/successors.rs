//! Chooses the nodes that stand by for an address.
//!
//! A change of the list rewrites the address's Services, so successors stay for as long as they are eligible. A
//! successor probes the owner all the time, so new ones are chosen by owner: a node then stands by for few owners,
//! however many addresses they have. A hash chooses them, because hosts with adjacent names often fail together.

use super::election::{Election, Fitness};
use crate::balancer_index::entries::Announcer;
use fairlead_proto::model::pool::MAX_SUCCESSORS;
use fairlead_proto::v1::AddressAssignment;
use std::collections::BTreeSet;

/// Returns the successors for an assignment that has its new owner and its old successors. They are in the order of
/// their [`Fitness`], and then of preference.
pub(super) fn choose(election: &Election<'_>, assignment: &AddressAssignment) -> Vec<String> {
    let index = election.state.balancers();
    let owner = assignment.nodes.first();
    // An address that has lost its last ready endpoint needs a node for the pod that recovers without servers.
    let awaits_recovery = election.has_last_resorts() && !assignment.never_owned && !assignment.probing;
    if owner.is_none() && !awaits_recovery {
        return Vec::new();
    }
    let owners_node = owner.and_then(|owner| index.announcer(owner));
    let outside_subnet = owners_node.is_some_and(|node| election.is_outside_subnet(node));
    let seed = owner.map_or("", String::as_str);
    let address = election.address.to_string();

    let best = Fitness { outside_subnet, ..Fitness::default() };
    let is_lesser = |fitness: &Fitness| {
        let is_on_network = owner.is_none() || fitness.outside_subnet == outside_subnet;
        let is_in_service = !fitness.drained && !fitness.terminating;
        *fitness != best && is_on_network && (is_in_service || election.has_last_resorts())
    };
    // This visits every node, so it runs only if the best ones do not fill the list.
    let lesser = std::iter::once_with(|| {
        let all = index.announcers().filter_map(|(name, node)| election.successor_fitness(name, node));
        all.filter(is_lesser).collect::<BTreeSet<Fitness>>()
    });

    let mut chosen: Vec<String> = Vec::new();
    for wanted in std::iter::once(best).chain(lesser.flatten()) {
        let is_eligible = |(name, node): &(&str, &Announcer)| {
            let can_take_over = if election.routed { node.fallbacks } else { node.takeover };
            let is_owner = assignment.nodes.iter().any(|owner| owner == name);
            can_take_over && !is_owner && election.successor_fitness(name, node) == Some(wanted)
        };
        let not_preferred = assignment.successors.iter().filter(|name| !election.preferred.contains(name));
        let in_order = election.preferred.iter().chain(not_preferred);
        let kept = in_order.filter_map(|name| index.named_announcer(name)).filter(is_eligible);
        chosen.extend(kept.map(|(name, _)| name.to_owned()));
        if chosen.len() >= MAX_SUCCESSORS {
            break;
        }
        let others = index.announcers().filter(is_eligible).filter(|(name, _)| !chosen.iter().any(|own| own == name));
        let mut added: Vec<(u64, &str)> = others.map(|(name, _)| (hash(seed, name), name)).collect();
        added.sort_unstable();
        added.truncate(MAX_SUCCESSORS - chosen.len());
        // The order differs by address, so that one owner's addresses spread when it fails.
        added.sort_by_key(|(_, name)| hash(&address, name));
        chosen.extend(added.into_iter().map(|(_, name)| name.to_owned()));
    }
    chosen.truncate(MAX_SUCCESSORS);
    chosen
}

/// Returns the successors that only stand in for the owner, which takes the address back from them: those that are
/// drained, or whose endpoints are unready, terminating or of a lower priority, unless the owner is no better.
pub(super) fn backups(election: &Election<'_>, assignment: &AddressAssignment) -> Vec<String> {
    let owner = assignment.nodes.first();
    let successors = assignment.successors.iter();
    if election.has_last_resorts() {
        let standing = |name: &String| {
            let node = election.state.balancers().announcer(name)?;
            Some(election.successor_fitness(name, node)?.of_objects())
        };
        // An owner whose host is silent has no fitness, and one that has just returned no ready endpoint.
        let owners = owner.and_then(standing).filter(|fitness| !fitness.unready).unwrap_or_default();
        return successors.filter(|name| standing(name) > Some(owners)).cloned().collect();
    }
    if election.routed {
        return Vec::new();
    }
    let owners_tier = owner.and_then(|owner| election.backup_tier(owner));
    successors.filter(|name| election.backup_tier(name) > owners_tier).cloned().collect()
}

/// FNV-1a, followed by the finalizer of SplitMix64 so that similar names get unrelated values. Every member must compute
/// the same value, so it can change only with the machine version.
fn hash(seed: &str, name: &str) -> u64 {
    let bytes = seed.bytes().chain([0]).chain(name.bytes());
    let hash =
        bytes.fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}
