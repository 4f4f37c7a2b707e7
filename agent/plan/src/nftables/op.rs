//! Kernel operations for nftables, and their text representation.

use crate::Family;
use crate::flows::FlowSelector;
use crate::nftables::set::{Bytes, POOL_MASK, Set, family_name};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::net::SocketAddr;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::nftables::op::*;

/// One nftables operation.
///
/// A batch is executed in phases:
/// 1. Create and update the structure, in one transaction.
/// 2. Write and remove elements, except for the removals of the next phase.
/// 3. Remove elements from the sets for which [`Set::is_removed_last`] holds.
/// 4. Delete unused structure.
/// 5. Delete session affinity and conntrack entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Creates the family's table.
    Table {
        /// The address family.
        family: Family,
    },
    /// Deletes the family's table and all of its contents.
    DropTable {
        /// The address family.
        family: Family,
    },
    /// Creates a set or map.
    Declare {
        /// The address family.
        family: Family,
        /// The name of the set or map.
        name: String,
        /// Its type and flags, in `nft` syntax.
        lines: Vec<String>,
    },
    /// Deletes a set or map.
    Undeclare {
        /// The address family.
        family: Family,
        /// The name of the set or map.
        name: String,
    },
    /// Creates the chain if necessary and replaces its rules.
    Chain {
        /// The address family.
        family: Family,
        /// The chain's name.
        name: String,
        /// The hook declaration, for a base chain, followed by the rules.
        lines: Vec<String>,
    },
    /// Deletes a chain.
    DropChain {
        /// The address family.
        family: Family,
        /// The chain's name.
        name: String,
    },
    /// Adds an element to the `picks` verdict map, which sends a class to its endpoint selection chain.
    Pick {
        /// The address family.
        family: Family,
        /// The class number.
        class: u16,
        /// The name of the class's chain.
        chain: String,
    },
    /// Removes a class from the `picks` verdict map.
    Unpick {
        /// The address family.
        family: Family,
        /// The class number.
        class: u16,
    },
    /// Adds or replaces an element.
    Put {
        /// The address family.
        family: Family,
        /// The set or map to change.
        set: Set,
        /// The element's key.
        key: Bytes,
        /// The element's data; empty for a set.
        data: Bytes,
        /// Whether an element with this key already exists.
        replaces: bool,
    },
    /// Removes an element.
    Remove {
        /// The address family.
        family: Family,
        /// The set or map to change.
        set: Set,
        /// The element's key.
        key: Bytes,
    },
    /// Deletes the session affinity entries that point to one endpoint of a pool.
    Purge {
        /// The address family.
        family: Family,
        /// The session affinity timeout in seconds, which identifies the maps.
        seconds: u32,
        /// The pool's ID.
        pool: u32,
        /// The endpoint that left the pool.
        endpoint: SocketAddr,
    },
    /// Deletes the selected conntrack entries.
    Forget(FlowSelector),
}

/// Merges all operations on the same element into at most one. This is necessary because a batch is executed by kind of
/// operation, not in the order in which it was generated.
#[must_use]
pub fn coalesce(ops: Vec<Op>) -> Vec<Op> {
    let mut merged: Vec<Option<Op>> = Vec::with_capacity(ops.len());
    let mut positions: BTreeMap<(Family, Set, Bytes), usize> = BTreeMap::new();
    for op in ops {
        let (Op::Put { family, set, key, .. } | Op::Remove { family, set, key }) = &op else {
            merged.push(Some(op));
            continue;
        };
        match positions.entry((*family, *set, key.clone())) {
            Entry::Vacant(entry) => {
                entry.insert(merged.len());
                merged.push(Some(op));
            }
            Entry::Occupied(entry) => {
                let earlier = merged[*entry.get()].take();
                merged[*entry.get()] = merge_ops(earlier, op);
            }
        }
    }
    merged.into_iter().flatten().collect()
}

/// Returns the net effect of two consecutive operations on one element. `None`, as `earlier` or as the result, means
/// that the element was added and removed again.
fn merge_ops(earlier: Option<Op>, op: Op) -> Option<Op> {
    match (earlier, op) {
        (Some(Op::Remove { .. }), Op::Put { family, set, key, data, .. }) => {
            Some(Op::Put { family, set, key, data, replaces: true })
        }
        (Some(Op::Put { replaces, .. }), Op::Put { family, set, key, data, .. }) => {
            Some(Op::Put { family, set, key, data, replaces })
        }
        (Some(Op::Put { replaces: false, .. }), Op::Remove { .. }) => None,
        (_, op) => Some(op),
    }
}

/// Renders an element in `nft` syntax.
#[must_use]
pub fn render_element(family: Family, set: Set, key: &Bytes, data: &Bytes) -> String {
    let mut reader = FieldReader { family, bytes: key, offset: 0 };
    let key = match set {
        Set::Endpoints(_) => [reader.pool(), reader.number()].join(" . "),
        Set::Pools | Set::Sticky(_) => reader.pool(),
        Set::Hairpins => [reader.address(), reader.address()].join(" . "),
        Set::ClusterIps => reader.address(),
        Set::Frontends
        | Set::Outside
        | Set::Masqueraded
        | Set::LocalPolicy
        | Set::Guarded
        | Set::Rejected
        | Set::Dropped => [reader.address(), reader.protocol(), reader.port()].join(" . "),
        Set::Ranges(_) => [reader.address(), reader.protocol(), reader.port(), reader.address()].join(" . "),
        Set::NodePortRanges(_) => [reader.protocol(), reader.port(), reader.address()].join(" . "),
        Set::NodePorts
        | Set::OutsideNodePorts
        | Set::MasqueradedNodePorts
        | Set::LocalPolicyNodePorts
        | Set::GuardedNodePorts
        | Set::RejectedNodePorts
        | Set::DroppedNodePorts => [reader.protocol(), reader.port()].join(" . "),
    };
    let mut reader = FieldReader { family, bytes: data, offset: 0 };
    match set {
        Set::Endpoints(_) => format!("{key} : {} . {}", reader.address(), reader.port()),
        _ if set.is_map() => format!("{key} : {}", reader.pool()),
        _ => key,
    }
}

/// Reads the fields of a key or value in order, and renders each in `nft` syntax.
struct FieldReader<'a> {
    family: Family,
    bytes: &'a Bytes,
    offset: usize,
}

impl FieldReader<'_> {
    fn pool(&mut self) -> String {
        let value = self.bytes.number_at(self.offset).unwrap_or_default();
        self.offset += 4;
        format!("{:x}:{:x}", value >> 16, value & 0xffff)
    }

    fn number(&mut self) -> String {
        let number = self.bytes.number_at(self.offset).unwrap_or_default();
        self.offset += 4;
        number.to_string()
    }

    fn address(&mut self) -> String {
        let address = self.bytes.to_address(self.family, self.offset);
        self.offset += if self.family == Family::V4 { 4 } else { 16 };
        address.map(|address| address.to_string()).unwrap_or_default()
    }

    fn protocol(&mut self) -> String {
        let number = self.bytes.as_slice().get(self.offset).copied().unwrap_or_default();
        self.offset += 4;
        match number {
            6 => "tcp".to_owned(),
            17 => "udp".to_owned(),
            132 => "sctp".to_owned(),
            other => other.to_string(),
        }
    }

    fn port(&mut self) -> String {
        let bytes = self.bytes.as_slice().get(self.offset..self.offset + 2);
        self.offset += 4;
        bytes.map(|bytes| u16::from_be_bytes([bytes[0], bytes[1]]).to_string()).unwrap_or_default()
    }
}

impl fmt::Display for Op {
    /// Describes the drift that this operation repairs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Table { family } => write!(f, "table {} missing", family_name(*family)),
            Self::DropTable { family } => write!(f, "unexpected table {}", family_name(*family)),
            Self::Declare { family, name, .. } => write!(f, "set {name} in {} missing", family_name(*family)),
            Self::Undeclare { family, name } => write!(f, "unexpected set {name} in {}", family_name(*family)),
            Self::Chain { family, name, .. } => {
                write!(f, "chain {name} in {} missing or different", family_name(*family))
            }
            Self::DropChain { family, name } => write!(f, "unexpected chain {name} in {}", family_name(*family)),
            Self::Pick { family, chain, .. } => {
                write!(f, "verdict map entry for chain {chain} in {} missing", family_name(*family))
            }
            Self::Unpick { family, class } => {
                write!(f, "unexpected verdict map entry for class {class} in {}", family_name(*family))
            }
            Self::Put { family, set, key, data, replaces } => {
                let problem = if *replaces { "different" } else { "missing" };
                write!(
                    f,
                    "element {problem} in {} {}: {}",
                    family_name(*family),
                    set.name(),
                    render_element(*family, *set, key, data)
                )
            }
            Self::Remove { family, set, key } => {
                let rendered = render_element(*family, *set, key, &Bytes::none());
                write!(f, "unexpected element in {} {}: {rendered}", family_name(*family), set.name())
            }
            Self::Purge { pool, endpoint, .. } => {
                write!(f, "session affinity entries for {endpoint} in pool {} may be stale", pool & POOL_MASK)
            }
            Self::Forget(flows) => write!(f, "{flows}"),
        }
    }
}
