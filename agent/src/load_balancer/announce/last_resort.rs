//! Decides whether this node stands in for an address while no server can choose its nodes. Pure.
//!
//! The successors of a Layer2 address normally watch its holder instead. That is impossible if nobody is meant to answer,
//! because the address has no owner or is in conflict.

use crate::cluster::host_table::Verdicts;
use crate::plan::internal::{EndpointState, Rank};
use fairlead_proto::v1::AddressAssignment;
use fairlead_proto::view::{NamespacedName, ServiceView};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The successors of an address that need an endpoint of their own and have no usable one, each with its pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnreadyNodes(BTreeMap<String, BTreeSet<NamespacedName>>);

impl UnreadyNodes {
    /// Finds them for one of the Services of `ip`. The servers list such successors among the `backups`.
    pub fn new(name: &NamespacedName, service: &ServiceView, ip: IpAddr, backups: &[String]) -> Self {
        if backups.is_empty() || !service.item().external_local {
            return Self::default();
        }
        let mut nodes: BTreeMap<_, _> = backups.iter().map(|node| (node.clone(), BTreeSet::new())).collect();
        for endpoint in service.endpoints.on_nodes(|node| backups.iter().any(|backup| backup == node)) {
            let has_family = endpoint.address.contains(':') == ip.is_ipv6();
            let state = EndpointState::of(&endpoint);
            if !has_family || state.weight() == 0 {
                continue;
            }
            if state.rank() > Rank::Unusable {
                nodes.remove(&endpoint.node_name);
            } else if let Some(pods) = nodes.get_mut(&endpoint.node_name) {
                pods.insert(NamespacedName::new(&name.namespace, &endpoint.pod_name));
            }
        }
        Self(nodes)
    }

    /// Leaves the nodes that cannot serve another Service of the same address either.
    pub fn intersect(&mut self, other: &Self) {
        self.0.retain(|node, pods| {
            let Some(others) = other.0.get(node) else { return false };
            pods.extend(others.iter().cloned());
            true
        });
    }

    /// Returns whether a node has nothing to send the address's clients to. Only this node's recovered pods are known.
    pub fn contains(&self, node: &str, verdicts: &Verdicts) -> bool {
        self.0.get(node).is_some_and(|pods| pods.is_disjoint(&verdicts.ready_pods))
    }
}

/// Returns whether the successors of an address have no holder to watch, and act on the verdicts about hosts.
pub fn follows_verdicts(assignment: &AddressAssignment) -> bool {
    let is_unanswered = assignment.nodes.is_empty() || !assignment.conflict.is_empty();
    // No node translates an address that has never been found unused.
    assignment.routed || (is_unanswered && !assignment.probing)
}

/// Returns whether the node `own` has to serve an address, because all nodes before it are dead or have no endpoint, and
/// no server is there to choose others.
pub fn replaces_dead_nodes(
    own: &str,
    assignment: &AddressAssignment,
    unready: &UnreadyNodes,
    verdicts: &Verdicts,
) -> bool {
    let is_dead = |node: &String| verdicts.dead.contains(node);
    let can_serve = |node: &&String| !is_dead(node) && !unready.contains(node, verdicts);
    let is_next = assignment.successors.iter().find(can_serve).is_some_and(|node| node == own);
    follows_verdicts(assignment) && verdicts.is_without_servers && assignment.nodes.iter().all(is_dead) && is_next
}

/// Returns whether all successors are dead, and no server is there to say whether one of them had got the address.
pub fn has_outlived_successors(assignment: &AddressAssignment, verdicts: &Verdicts) -> bool {
    let successors = &assignment.successors;
    verdicts.is_without_servers && !successors.is_empty() && successors.iter().all(|node| verdicts.dead.contains(node))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{Endpoint, ServiceItem};

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(ToString::to_string).collect()
    }

    fn without_servers(dead: &[&str], recovered: &[&str]) -> Verdicts {
        Verdicts {
            dead: names(dead).into_iter().collect(),
            ready_pods: recovered.iter().map(|pod| NamespacedName::new("default", *pod)).collect(),
            is_without_servers: true,
            ..Verdicts::default()
        }
    }

    fn routed() -> AddressAssignment {
        let successors = names(&["n2", "n3"]);
        AddressAssignment { nodes: names(&["n1"]), successors, routed: true, ..AddressAssignment::default() }
    }

    /// Returns the unready nodes of a Local Service that has a pod on n2 and n3, named after its node.
    fn unready(serving: &[&str]) -> UnreadyNodes {
        let endpoint = |node: &str| Endpoint {
            address: "10.0.0.1".into(),
            node_name: node.into(),
            pod_name: node.into(),
            ready: serving.contains(&node),
            ..Endpoint::default()
        };
        let item = ServiceItem { external_local: true, ..ServiceItem::default() };
        let service = ServiceView::new(&item, ["n2", "n3"].into_iter().map(endpoint).collect());
        let name = NamespacedName::new("default", "web");
        UnreadyNodes::new(&name, &service, [192, 0, 2, 1].into(), &names(&["n2", "n3"]))
    }

    fn replacements(assignment: &AddressAssignment, unready: &UnreadyNodes, verdicts: &Verdicts) -> Vec<&'static str> {
        ["n2", "n3"].into_iter().filter(|own| replaces_dead_nodes(own, assignment, unready, verdicts)).collect()
    }

    #[test]
    fn first_successor_with_an_endpoint_replaces_a_dead_owner() {
        for (serving, recovered, expected) in [
            (&["n2", "n3"][..], &[][..], &["n2"][..]),
            (&["n3"], &[], &["n3"]),
            (&[], &[], &[]),
            (&[], &["n3"], &["n3"]),
        ] {
            let verdicts = without_servers(&["n1"], recovered);
            assert_eq!(replacements(&routed(), &unready(serving), &verdicts), expected, "{serving:?} {recovered:?}");
        }
        assert!(replacements(&routed(), &unready(&["n2"]), &without_servers(&[], &[])).is_empty());
    }

    #[test]
    fn layer2_address_is_replaced_only_if_there_is_no_holder_to_watch() {
        let answered = AddressAssignment { routed: false, ..routed() };
        let in_conflict = AddressAssignment { conflict: "02:00:5e:00:53:01".into(), ..answered.clone() };
        let new = AddressAssignment { probing: true, ..in_conflict.clone() };
        let without_owner = AddressAssignment { nodes: Vec::new(), ..answered.clone() };
        let verdicts = without_servers(&["n1"], &[]);
        let is_replaced = |assignment| replaces_dead_nodes("n2", &assignment, &UnreadyNodes::default(), &verdicts);
        assert_eq!([answered, in_conflict, new, without_owner].map(is_replaced), [false, true, false, true]);
    }

    #[test]
    fn node_that_serves_one_service_of_a_shared_address_is_not_unready() {
        let mut both = unready(&[]);
        both.intersect(&unready(&["n3"]));
        assert_eq!(["n2", "n3"].map(|node| both.contains(node, &Verdicts::default())), [true, false]);
    }
}
