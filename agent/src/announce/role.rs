//! What an assignment means for this node. Pure.

use crate::announce::signature::{NodeId, Term};
use fairlead_proto::v1::AddressAssignment;

/// The nodes of a Layer2 address, of which this node is one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Role {
    pub own: NodeId,
    pub owner: NodeId,
    pub successors: Vec<NodeId>,
    pub generation: u64,
    /// The address is new, and no node may answer for it yet.
    pub is_new: bool,
    /// The servers know that another machine uses the address.
    pub has_conflict: bool,
}

impl Role {
    /// Returns the role of the node `own`, or `None` if it has nothing to do with the address.
    pub fn new(own: &str, assignment: &AddressAssignment) -> Option<Self> {
        let owner = assignment.nodes.first().filter(|_| !assignment.routed)?;
        let (is_new, has_conflict) = (assignment.probing, !assignment.conflict.is_empty());
        let is_successor = !is_new && !has_conflict && assignment.successors.iter().any(|name| name == own);
        (owner == own || is_successor).then(|| Self {
            own: NodeId::new(own),
            owner: NodeId::new(owner),
            successors: assignment.successors.iter().map(|name| NodeId::new(name)).collect(),
            generation: assignment.generation,
            is_new,
            has_conflict,
        })
    }

    pub fn is_owner(&self) -> bool {
        self.own == self.owner
    }

    /// Returns the term of the owner.
    pub fn term(&self) -> Term {
        Term { generation: self.generation, takeovers: 0 }
    }

    /// Returns the number of nodes that take over from `holder` before this one. A deposed owner comes last.
    pub fn rank(&self, holder: NodeId) -> u32 {
        let before = self.successors.iter().filter(|node| **node != holder).take_while(|node| **node != self.own);
        u32::try_from(before.count()).unwrap_or(u32::MAX)
    }
}
