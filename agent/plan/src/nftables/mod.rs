//! Rule planning for nftables. Services become elements of flat maps, so a change touches only a few elements,
//! regardless of the number of Services.
//!
//! [`Structure`] holds the fixed rules, [`Rules`] holds one compiled Service, [`SharedResources`] tracks what Services
//! share and [`diff`] compares the result with the kernel.
//!
//! Invariants:
//! - After `diff(observed, desired)` is executed, the kernel contains `desired` and a further `diff` is empty.
//! - An incremental update produces the same kernel state as a `diff`.
//! - A change writes O(changed endpoints) elements. In a large Service, each costs O(log n) to compute.
//! - After every transaction, a packet finds either the old or the new endpoint, never neither.

pub mod class;
mod detour;
pub mod diff;
mod excerpt;
mod indexed_rules;
mod jhash;
pub mod op;
mod packed_rules;
mod parse;
mod pick;
pub mod pool;
pub mod rules;
pub mod set;
pub mod shared_resources;
mod slot_table;
pub mod structure;
pub mod trace;

pub use op::Op;
pub use packed_rules::PackedRules;
pub use rules::Rules;
pub use set::{Bytes, Set};
pub use shared_resources::SharedResources;
pub use structure::Structure;

use crate::compile::{Changes, Desired};
use crate::nftables::rules::{Elements, WHOLE_POOLS};
use crate::nftables::shared_resources::ServiceChange;
use crate::plane::{DiffStyle, Plane};
use crate::trace::{Packet, PacketTrace};
use crate::{Family, NodeFacts};
use fairlead_proto::view::ServiceView;
use std::collections::BTreeMap;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::nftables::*;

/// The nftables data plane, which uses a dedicated table in each address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NftablesPlane;

impl Plane for NftablesPlane {
    type Rules = PackedRules;
    type Book = SharedResources;
    type Observed = Observed;
    type Op = Op;

    fn optimized_resources() -> SharedResources {
        SharedResources::optimized()
    }

    fn service(
        view: &ServiceView,
        node_and_zone: (&NodeFacts, &str),
        (old, resources): (Option<&PackedRules>, &mut SharedResources),
    ) -> Option<PackedRules> {
        PackedRules::compile(view, node_and_zone, old, &mut resources.numbers)
    }

    fn step(changes: &Changes<Self>, facts: &NodeFacts, resources: &mut SharedResources) -> (Vec<Op>, bool) {
        let (mut ops, mut complete) = (Vec::new(), true);
        for (name, change) in changes {
            let excerpts = PackedRules::excerpts(change.old.as_deref(), change.new.as_deref());
            let [old, new] = excerpts.each_ref().map(|excerpt| excerpt.as_ref().map(|excerpt| &excerpt.rules));
            let pools =
                excerpts.each_ref().map(|excerpt| excerpt.as_ref().map_or(WHOLE_POOLS, |excerpt| &excerpt.pools));
            complete &= resources.apply_partial_change(ServiceChange { name, old, new }, pools, facts, &mut ops);
        }
        (op::coalesce(ops), complete)
    }

    fn adopt(desired: &mut Desired<Self>, observed: &Observed) {
        diff::adopt(desired, observed);
    }

    fn diff(observed: &Observed, desired: &Desired<Self>, _: DiffStyle) -> Vec<Op> {
        diff::diff(observed, desired)
    }

    fn strays(desired: &Desired<Self>) -> Vec<Op> {
        diff::stray_flow_ops(desired)
    }

    fn uses(desired: &Desired<Self>, family: Family) -> bool {
        desired.book.family(family).in_use
    }

    fn replay(observed: &mut Observed, ops: &[Op]) {
        observed.replay(ops);
    }

    fn render(observed: &Observed, _: &NodeFacts) -> String {
        observed.render()
    }

    fn is_repair(op: &Op) -> bool {
        !matches!(op, Op::Forget(_) | Op::Purge { .. })
    }

    fn trace(observed: &Observed, facts: &NodeFacts, packets: &[Packet]) -> Vec<PacketTrace> {
        trace::trace(observed, facts, packets)
    }
}

/// Fairlead's nftables objects as read from the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observed {
    /// Fairlead's table in each family.
    pub tables: BTreeMap<Family, Table>,
}

/// The contents of one family's table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    /// The set declarations, chains and rules.
    pub structure: Structure,
    /// The elements of the sets and maps.
    pub elements: Elements,
}

impl Observed {
    /// Updates the state as if the kernel had executed `ops`.
    pub fn replay(&mut self, ops: &[Op]) {
        for op in ops {
            self.replay_op(op);
        }
    }

    fn replay_op(&mut self, op: &Op) {
        match op {
            Op::Table { family } => {
                self.tables.entry(*family).or_default();
            }
            Op::DropTable { family } => {
                self.tables.remove(family);
            }
            Op::Forget(_) | Op::Purge { .. } => {}
            Op::Declare { family, name, lines } => {
                self.table_mut(*family).structure.sets.insert(name.clone(), lines.clone());
            }
            Op::Undeclare { family, name } => {
                self.table_mut(*family).structure.sets.remove(name);
            }
            Op::Chain { family, name, lines } => {
                self.table_mut(*family).structure.chains.insert(name.clone(), lines.clone());
            }
            Op::DropChain { family, name } => {
                self.table_mut(*family).structure.chains.remove(name);
            }
            Op::Pick { family, class, chain } => {
                self.table_mut(*family).structure.picks.insert(*class, chain.clone());
            }
            Op::Unpick { family, class } => {
                self.table_mut(*family).structure.picks.remove(class);
            }
            Op::Put { family, set, key, data, .. } => {
                self.table_mut(*family).elements.insert((*set, key.clone()), data.clone());
            }
            Op::Remove { family, set, key } => {
                self.table_mut(*family).elements.remove(&(*set, key.clone()));
            }
        }
    }

    fn table_mut(&mut self, family: Family) -> &mut Table {
        self.tables.entry(family).or_default()
    }

    /// Renders the tables in `nft` syntax.
    #[must_use]
    pub fn render(&self) -> String {
        let mut text = String::new();
        for (family, table) in &self.tables {
            table.render(*family, &mut text);
        }
        text
    }
}

impl Table {
    fn render(&self, family: Family, text: &mut String) {
        text.push_str(&format!("table {} {} {{\n", set::family_name(family), structure::TABLE));
        for (name, lines) in &self.structure.sets {
            let known_set = Set::from_name(name);
            let kind = if known_set.is_none_or(Set::is_map) && !name.starts_with("sticky") { "map" } else { "set" };
            text.push_str(&format!("\t{kind} {name} {{\n"));
            for line in lines {
                text.push_str(&format!("\t\t{line}\n"));
            }
            if let Some(set) = known_set {
                let start = (set, Bytes::none());
                let elements = self.elements.range(start..).take_while(|((element_set, _), _)| *element_set == set);
                let rendered: Vec<_> =
                    elements.map(|((_, key), data)| op::render_element(family, set, key, data)).collect();
                if !rendered.is_empty() {
                    text.push_str(&format!("\t\telements = {{ {} }}\n", rendered.join(",\n\t\t\t     ")));
                }
            }
            if name == structure::PICKS && !self.structure.picks.is_empty() {
                let picks: Vec<_> =
                    self.structure.picks.iter().map(|(class, chain)| format!("{class:x}0:0 : goto {chain}")).collect();
                text.push_str(&format!("\t\telements = {{ {} }}\n", picks.join(", ")));
            }
            text.push_str("\t}\n\n");
        }
        for (name, lines) in &self.structure.chains {
            text.push_str(&format!("\tchain {name} {{\n"));
            for line in lines {
                text.push_str(&format!("\t\t{line}\n"));
            }
            text.push_str("\t}\n\n");
        }
        text.push_str("}\n");
    }
}
