//! What an assignment means for this node. Pure.

use crate::load_balancer::announce::signature::{NodeId, Term};
use fairlead_proto::v1::AddressAssignment;

/// Whether an assignment can be relied on to be the servers' latest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// A server has just sent it.
    Fresh,
    /// It comes from a saved view or an earlier stream, or it waited while this process did not run.
    MayBeStale,
}

/// The nodes of a Layer2 address, of which this node is one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Role {
    /// This node.
    pub own: NodeId,
    /// The node that the servers have chosen to answer.
    pub owner: NodeId,
    /// The nodes that take over without the servers, in that order.
    pub successors: Vec<NodeId>,
    /// Those of them that only stand in for the owner, because they are drained or have worse endpoints.
    pub backups: Vec<NodeId>,
    /// Rises whenever the owner changes.
    pub generation: u64,
    /// The address is new, and no node may answer for it yet. Only its owner has a role.
    pub is_new: bool,
    /// The servers know that another machine uses the address. Only its owner has a role.
    pub has_conflict: bool,
}

impl Role {
    /// Returns the role of the node `own`, or `None` if it has nothing to do with the address.
    pub fn new(own: &str, assignment: &AddressAssignment) -> Option<Self> {
        if assignment.routed {
            return None;
        }
        let owner = assignment.nodes.first()?;
        let is_new = assignment.probing;
        let has_conflict = !assignment.conflict.is_empty();
        // While the owner is meant to be silent, there is nothing to take over.
        let is_announced = !is_new && !has_conflict;
        let is_successor = is_announced && assignment.successors.iter().any(|name| name == own);
        if owner != own && !is_successor {
            return None;
        }
        Some(Self {
            own: NodeId::new(own),
            owner: NodeId::new(owner),
            successors: assignment.successors.iter().map(|name| NodeId::new(name)).collect(),
            backups: assignment.backups.iter().map(|name| NodeId::new(name)).collect(),
            generation: assignment.generation,
            is_new,
            has_conflict,
        })
    }

    pub fn is_owner(&self) -> bool {
        self.own == self.owner
    }

    /// Returns whether the servers have chosen an owner since `earlier`, even if it is the same node again.
    pub fn has_moved_since(&self, earlier: &Self) -> bool {
        self.owner != earlier.owner || self.generation != earlier.generation
    }

    /// Returns whether the servers accept any takeover by `node`: it is a successor, and as good as the owner.
    pub fn may_keep(&self, node: NodeId) -> bool {
        self.successors.contains(&node) && !self.backups.contains(&node)
    }

    /// Returns the term of the owner.
    pub fn term(&self) -> Term {
        Term { generation: self.generation, takeovers: 0 }
    }

    /// Returns the number of nodes that take over from `holder` before this one. A deposed owner comes last.
    pub fn rank(&self, holder: NodeId) -> u32 {
        let candidates = self.successors.iter().filter(|node| **node != holder);
        let before = candidates.take_while(|node| **node != self.own);
        u32::try_from(before.count()).unwrap_or(u32::MAX)
    }
}
