//! Remembers which nodes have held an address, and in what order. Pure.
//!
//! Each of them may still have connections to the address. A node passes the segments of connections that it does not
//! know to the node before it, so they travel back until one knows them. Terms only fall along the way, so nodes that
//! agree on them form no loop.

use crate::load_balancer::announce::signature::{NodeId, Term};
use fairlead_proto::v1::AddressAssignment;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The number of nodes that are remembered: the holder, and the four before it.
const MAX_HOLDERS: usize = 5;

/// The holders of one address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The generation of the last assignment.
    generation: u64,
    /// The highest term of each node.
    terms: BTreeMap<NodeId, Term>,
}

impl History {
    /// Adds the owners that the servers know. They do not know of a takeover that they never accepted.
    pub fn follow(&mut self, assignment: &AddressAssignment) {
        // The address was released and allocated again, or the cluster was restored from a backup.
        if assignment.generation < self.generation {
            self.terms.clear();
        }
        self.generation = assignment.generation;

        let as_owner = |generation| Term { generation, takeovers: 0 };
        if let Some(owner) = assignment.nodes.first() {
            self.record(NodeId::new(owner), as_owner(assignment.generation));
        }
        for former in &assignment.former_owners {
            self.record(NodeId::new(&former.node), as_owner(former.generation));
        }
        // Before machine version 18, the servers name only the last one.
        if assignment.former_owners.is_empty() && !assignment.former_owner.is_empty() {
            self.record(NodeId::new(&assignment.former_owner), as_owner(assignment.generation.saturating_sub(1)));
        }
    }

    /// Records that a node has held the address with this term. Returns whether that is news.
    pub fn record(&mut self, node: NodeId, term: Term) -> bool {
        if self.terms.get(&node).is_some_and(|known| *known >= term) {
            return false;
        }
        self.terms.insert(node, term);
        for oldest in self.latest_first().into_iter().skip(MAX_HOLDERS) {
            self.terms.remove(&oldest);
        }
        self.contains(node)
    }

    pub fn contains(&self, node: NodeId) -> bool {
        self.terms.contains_key(&node)
    }

    /// Returns the holders. Equal terms are ordered as in a contest for the address.
    pub fn latest_first(&self) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.terms.keys().copied().collect();
        nodes.sort_by_key(|node| Reverse((self.terms[node], *node)));
        nodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::FormerOwner;

    fn assignment(owner: &str, generation: u64, former: &[(&str, u64)]) -> AddressAssignment {
        let former =
            former.iter().map(|(node, generation)| FormerOwner { node: (*node).into(), generation: *generation });
        AddressAssignment {
            nodes: vec![owner.into()],
            generation,
            former_owners: former.collect(),
            ..Default::default()
        }
    }

    #[test]
    fn takeover_that_the_servers_never_accepted_stays_in_its_place() {
        let mut history = History::default();
        history.follow(&assignment("n1", 3, &[]));
        assert!(history.record(NodeId::new("n2"), Term { generation: 3, takeovers: 1 }));
        history.follow(&assignment("n3", 4, &[("n1", 3)]));
        assert_eq!(history.latest_first(), ["n3", "n2", "n1"].map(NodeId::new));
        history.follow(&assignment("n1", 5, &[("n3", 4)]));
        assert_eq!(history.latest_first(), ["n1", "n3", "n2"].map(NodeId::new));
    }

    #[test]
    fn keeps_five_holders_and_none_from_an_earlier_allocation() {
        let mut history = History::default();
        for generation in 1..=7 {
            history.follow(&assignment(&format!("n{generation}"), generation, &[]));
        }
        assert_eq!(history.latest_first(), ["n7", "n6", "n5", "n4", "n3"].map(NodeId::new));
        assert!(!history.record(NodeId::new("n1"), Term::default()));
        history.follow(&assignment("n9", 1, &[]));
        assert_eq!(history.latest_first(), [NodeId::new("n9")]);
    }
}
