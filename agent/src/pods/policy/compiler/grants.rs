//! Decides what each destination and each client is granted. Pure.

use super::blocks;
use super::model::{Model, PodId};
use super::ruleset::{Key, Ports};
use crate::plan::service::Protocol;
use fairlead_proto::model::policy::{self, Direction};
use fairlead_proto::v1::PolicyPod;
use fairlead_proto::view::NamespacedName;
use std::collections::{BTreeMap, BTreeSet};

/// A reason to accept a connection. It stays the same while pods come and go.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Grant {
    /// The client is a peer of this ingress rule of the policy.
    IngressPeers { policy: NamespacedName, rule: usize, is_destination_remote: bool },
    /// The packet comes from a node that has such a peer, or may be relaying one.
    NodesOfPeers(NamespacedName, usize),
    /// The other end is in the ranges of this rule's blocks. All chains that need a long list jump to one with this grant.
    Ranges(NamespacedName, Direction, usize),
    /// The policy selects the client for egress.
    Selected(NamespacedName),
    /// The destination is in a block of this egress rule of the policy.
    EgressBlocks(NamespacedName, usize),
    /// The client is this pod. A pod may always reach itself.
    Itself(PodId),
    /// The client is root or the agent. Administrators, readiness probes and Docker's proxy must reach local pods.
    Host,
}

/// The grants for each range of ports. `None` stands for all ports.
pub(super) type Grants = BTreeMap<Option<Ports>, BTreeSet<Grant>>;

/// What an isolated destination or client is granted.
pub(super) struct Isolation {
    pub grants: Grants,
    pub is_audited: bool,
}

/// A pod behind a destination.
struct Owner<'a> {
    id: &'a PodId,
    pod: &'a PolicyPod,
    /// Set if the destination is one port, to the number by which policies name it.
    port: Option<(Protocol, u16)>,
}

fn owners(model: &Model, destination: Key) -> impl Iterator<Item = Owner<'_>> {
    model.destinations.get(&destination).into_iter().flatten().filter_map(move |(id, number)| {
        let port = match destination {
            Key::Port(_, protocol, _) => Some((protocol, *number)),
            _ => None,
        };
        Some(Owner { id, pod: model.pods.get(id)?, port })
    })
}

/// Adds `grant` for the ports that `rule` opens, at a pod or at a plain address.
fn add(grants: &mut Grants, grant: &Grant, rule: &policy::Rule, owner: Option<&Owner<'_>>) {
    let mut open = |ports| grants.entry(ports).or_default().insert(grant.clone());
    let Some(ranges) = rule.ports(owner.map(|owner| owner.pod)) else {
        open(None);
        return;
    };
    for range in ranges {
        let Some(protocol) = Protocol::from_kubernetes(&range.protocol) else { continue };
        match owner.and_then(|owner| owner.port) {
            None => open(Some(Ports { protocol, first: *range.numbers.start(), last: *range.numbers.end() })),
            Some((own_protocol, number)) if own_protocol == protocol && range.numbers.contains(&number) => open(None),
            Some(_) => continue,
        };
    }
}

/// Returns who may call a destination, or `None` if no policy isolates it.
pub(super) fn ingress(model: &Model, destination: Key) -> Option<Isolation> {
    let mut grants = Grants::new();
    let mut is_isolated = false;
    let mut is_audited = true;
    for owner in owners(model, destination) {
        for (name, policy) in model.isolating(owner.pod, Direction::Ingress) {
            is_isolated = true;
            is_audited &= model.is_audited(&name.namespace);
            for (index, rule) in policy.rules(Direction::Ingress).iter().enumerate() {
                let is_destination_remote = !model.is_local(owner.pod);
                let grant = Grant::IngressPeers { policy: name.clone(), rule: index, is_destination_remote };
                add(&mut grants, &grant, rule, Some(&owner));
            }
        }
        if model.is_local(owner.pod) {
            grants.entry(None).or_default().extend([Grant::Host, Grant::Itself(owner.id.clone())]);
        }
    }
    is_isolated.then_some(Isolation { grants, is_audited })
}

/// Returns the nodes whose judgement counts for a destination with these `ingress` grants.
pub(super) fn nodes_of_peers(ingress: &Grants) -> Grants {
    let mut by_node = Grants::new();
    for (ports, grants) in ingress {
        for grant in grants {
            if let Grant::IngressPeers { policy, rule, .. } = grant {
                by_node.entry(*ports).or_default().insert(Grant::NodesOfPeers(policy.clone(), *rule));
            }
        }
    }
    by_node
}

/// Returns which restricted clients may call a destination, and whether that is final. Otherwise [`blocks()`] may still
/// allow a connection. `policies` are those that restrict a local client.
pub(super) fn egress(model: &Model, destination: Key, policies: &BTreeSet<NamespacedName>) -> (Grants, bool) {
    let mut grants = Grants::new();
    let (address, dialled_port) = match destination {
        Key::Address(address) => (address, None),
        Key::Port(address, protocol, port) => (address, Some((protocol, port))),
        _ => return (grants, false),
    };
    // The blocks go by the packet's address and port, which are not always the ones that a policy names.
    let is_disguised = |owner: Owner<'_>| model.is_local(owner.pod) || owner.port != dialled_port;
    let mut is_final = false;
    let needs_blocks = owners(model, destination).any(is_disguised);
    for owner in owners(model, destination) {
        let has_owner = |block| blocks::matches_destination(model, block, owner.pod, address);
        for (name, policy) in policies.iter().filter_map(|name| model.policies.get_key_value(name)) {
            for rule in policy.rules(Direction::Egress) {
                let matches_address = rule.matches_everyone() || rule.blocks().iter().any(has_owner);
                is_final |= matches_address && needs_blocks;
                let is_decided_here = needs_blocks || rule.has_named_port();
                if rule.names_pod(owner.pod, &model.namespaces) || (matches_address && is_decided_here) {
                    add(&mut grants, &Grant::Selected(name.clone()), rule, Some(&owner));
                }
            }
        }
        if model.is_local(owner.pod) {
            // Otherwise the exemption of loopback addresses would open its ports.
            is_final = true;
            if !model.isolating(owner.pod, Direction::Egress).is_empty() {
                grants.entry(None).or_default().insert(Grant::Itself(owner.id.clone()));
            }
        }
    }
    (grants, is_final)
}

/// Returns the addresses that a client may call, or `None` if it is not restricted.
///
/// Pods that share a user get the rights of all, so that one namespace's policy cannot cut off another's pod.
pub(super) fn blocks(model: &Model, client: Key) -> Option<Isolation> {
    let pods = model.clients.get(&client)?.iter().filter_map(|id| model.pods.get(id));
    let mut isolation = None;
    for pod in pods.filter(|pod| model.is_local(pod)) {
        let policies = model.isolating(pod, Direction::Egress);
        if policies.is_empty() {
            return None;
        }
        let isolation = isolation.get_or_insert(Isolation { grants: Grants::new(), is_audited: false });
        isolation.is_audited |= model.is_audited(&pod.namespace);
        for (name, policy) in policies {
            for (index, rule) in policy.rules(Direction::Egress).iter().enumerate() {
                if rule.matches_everyone() || !rule.blocks().is_empty() {
                    add(&mut isolation.grants, &Grant::EgressBlocks(name.clone(), index), rule, None);
                }
            }
        }
    }
    isolation
}
