//! Splits a long shared chain by destination, so that a connection passes dozens of rules and not thousands.
//!
//! A chain with too many entries becomes up to 16 jumps, each to a chain for one range of addresses. That chain is split
//! in turn if it is too long. NodePorts have no address, so the entries of each protocol are split by port.
//!
//! Invariant: the layout depends only on the entries, so incremental updates and a full diff agree.

use crate::iptables::destination_range::{DestinationRange, Field};
use crate::iptables::rule::Rule;
use crate::iptables::{ChainNames, FamilyTable, Op};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included};
use std::sync::Arc;

/// A shared chain with up to this many entries for one field keeps kube-proxy's layout.
const MAX_FLAT_ENTRIES: usize = 128;
/// The chain of a range is split if it has more entries.
const MAX_RANGE_ENTRIES: usize = 48;
/// The most ranges within each other. iptables-nft allows 16 nested jumps, and a Service's own chains need up to six.
const MAX_DEPTH: usize = 7;

/// The layout of all shared chains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Dispatch(BTreeMap<(FamilyTable, String, Field), Tree>);

impl Dispatch {
    /// Turns the operations of an incremental update of kube-proxy's layout into those of this one.
    pub(super) fn redirect(&mut self, flat_ops: Vec<Op>, names: &ChainNames) -> Vec<Op> {
        let mut ops = Vec::new();
        for op in flat_ops {
            let is_taken = match &op {
                Op::Insert { space, chain, rule } => self.insert(*space, chain, rule),
                Op::Delete { space, chain, line } => {
                    line.rule.as_ref().is_some_and(|rule| self.remove(*space, chain, rule))
                }
                Op::Set { .. } | Op::Drop { .. } | Op::Forget(_) => false,
            };
            if !is_taken {
                ops.push(op);
            }
        }
        ops.extend(self.lay_out(names));
        // A chain is written before the rules that jump to it, and removed after them.
        ops.sort_by_key(|op| match op {
            Op::Set { .. } => 0,
            Op::Insert { .. } | Op::Delete { .. } => 1,
            Op::Drop { .. } => 2,
            Op::Forget(_) => 3,
        });
        ops
    }

    /// Adds an entry of `shared_chain`. Returns `false`, and does nothing, if it matches neither an address nor a port.
    pub(super) fn insert(&mut self, space: FamilyTable, shared_chain: &str, entry: &Rule) -> bool {
        let Some((field, value)) = Field::of_entry(entry) else { return false };
        self.tree(space, shared_chain, field).insert(value, entry);
        true
    }

    /// Removes an entry, and returns like [`Self::insert`].
    fn remove(&mut self, space: FamilyTable, shared_chain: &str, entry: &Rule) -> bool {
        let Some((field, value)) = Field::of_entry(entry) else { return false };
        self.tree(space, shared_chain, field).remove(value, entry);
        true
    }

    /// Updates the chains that the changed entries affect, and returns the operations that do so in the kernel.
    pub(super) fn lay_out(&mut self, names: &ChainNames) -> Vec<Op> {
        self.0.values_mut().flat_map(|tree| tree.lay_out(names)).collect()
    }

    /// Returns the name and the rules of each chain, as of the last [`Self::lay_out`]. A shared chain appears once for
    /// each field, with the rules of that field.
    pub(super) fn chains(&self, names: &ChainNames) -> Vec<(String, Vec<Rule>)> {
        let mut chains = Vec::new();
        for tree in self.0.values() {
            chains.extend(tree.chains.iter().map(|(range, chain)| (tree.name(*range, names), chain.cloned_rules())));
        }
        chains
    }

    fn tree(&mut self, space: FamilyTable, shared_chain: &str, field: Field) -> &mut Tree {
        let key = (space, shared_chain.to_owned(), field);
        self.0.entry(key).or_insert_with(|| Tree::new(space, shared_chain, field))
    }
}

/// The entries of one shared chain that match the same field, and the chains that hold them.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Tree {
    space: FamilyTable,
    shared_chain: String,
    /// The range of all values. Its chain is the shared chain itself.
    root: DestinationRange,
    /// The entries by the address or port that they match.
    entries: BTreeMap<u128, BTreeSet<Arc<Rule>>>,
    /// The values whose entries have changed since `chains` was updated.
    changed: BTreeSet<u128>,
    chains: BTreeMap<DestinationRange, Chain>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Chain {
    depth: usize,
    rules: BTreeSet<Arc<Rule>>,
    /// The ranges that `rules` jump to.
    ranges: Vec<DestinationRange>,
}

impl Tree {
    fn new(space: FamilyTable, shared_chain: &str, field: Field) -> Self {
        let root = DestinationRange::all(field);
        Self {
            space,
            shared_chain: shared_chain.to_owned(),
            root,
            entries: BTreeMap::new(),
            changed: BTreeSet::new(),
            chains: BTreeMap::from([(root, Chain::default())]),
        }
    }

    fn insert(&mut self, value: u128, entry: &Rule) {
        self.entries.entry(value).or_default().insert(Arc::new(entry.clone()));
        self.changed.insert(value);
    }

    fn remove(&mut self, value: u128, entry: &Rule) {
        let entries = self.entries.entry(value).or_default();
        entries.remove(entry);
        if entries.is_empty() {
            self.entries.remove(&value);
        }
        self.changed.insert(value);
    }

    fn lay_out(&mut self, names: &ChainNames) -> Vec<Op> {
        let changed = std::mem::take(&mut self.changed);
        let mut ops = Vec::new();
        let mut in_use = BTreeSet::new();
        let mut formerly_used = Vec::new();
        let mut pending = vec![(self.root, 0)];
        while let Some((range, depth)) = pending.pop() {
            in_use.insert(range);
            let old = self.chains.get(&range);
            let has_changed = changed.range(range.values()).next().is_some();
            if !has_changed && old.is_some_and(|old| old.depth == depth) {
                continue;
            }
            let new = self.plan_chain(range, depth, names);
            new.diff(old, self.space, &self.name(range, names), &mut ops);
            pending.extend(new.ranges.iter().map(|inner| (*inner, depth + 1)));
            if let Some(old) = self.chains.insert(range, new) {
                formerly_used.extend(old.ranges);
            }
        }
        while let Some(range) = formerly_used.pop() {
            if !in_use.contains(&range)
                && let Some(chain) = self.chains.remove(&range)
            {
                ops.push(Op::Drop { space: self.space, chain: self.name(range, names) });
                formerly_used.extend(chain.ranges);
            }
        }
        ops
    }

    fn plan_chain(&self, range: DestinationRange, depth: usize, names: &ChainNames) -> Chain {
        let mut chain = Chain { depth, ..Chain::default() };
        let limit = if depth == 0 { MAX_FLAT_ENTRIES } else { MAX_RANGE_ENTRIES };
        let can_split = depth < MAX_DEPTH && range.can_split();
        if !can_split || self.entries_in(range).nth(limit).is_none() {
            chain.rules.extend(self.entries_in(range).cloned());
            return chain;
        }
        for part in self.split(range) {
            // A jump to a single entry would only add a rule.
            if self.entries_in(part).nth(1).is_none() {
                chain.rules.extend(self.entries_in(part).cloned());
                continue;
            }
            chain.rules.insert(Arc::new(part.rule().jump(&self.name(part, names))));
            chain.ranges.push(part);
        }
        chain
    }

    /// Returns the parts of `range` that have entries, each narrowed to the values in it.
    fn split(&self, range: DestinationRange) -> Vec<DestinationRange> {
        let mut parts = Vec::new();
        let (lowest, highest) = range.values().into_inner();
        let mut start = Included(lowest);
        while let Some((&first, _)) = self.entries.range((start, Included(highest))).next() {
            let mut part = range.part_with(first);
            start = Excluded(*part.values().end());
            let last = self.entries.range(part.values()).next_back().map_or(first, |(last, _)| *last);
            while part.can_split() && part.part_with(first).values().contains(&last) {
                part = part.part_with(first);
            }
            parts.push(part);
        }
        parts
    }

    fn entries_in(&self, range: DestinationRange) -> impl Iterator<Item = &Arc<Rule>> {
        self.entries.range(range.values()).flat_map(|(_, entries)| entries)
    }

    fn name(&self, range: DestinationRange, names: &ChainNames) -> String {
        if range == self.root { self.shared_chain.clone() } else { names.range(&self.shared_chain, &range.to_string()) }
    }
}

impl Chain {
    fn cloned_rules(&self) -> Vec<Rule> {
        self.rules.iter().map(|rule| Rule::clone(rule)).collect()
    }

    /// Appends the operations that turn `old` into this chain.
    fn diff(&self, old: Option<&Self>, space: FamilyTable, name: &str, ops: &mut Vec<Op>) {
        let Some(old) = old else {
            ops.push(Op::Set { space, chain: name.to_owned(), rules: self.cloned_rules() });
            return;
        };
        for rule in self.rules.difference(&old.rules) {
            ops.push(Op::Insert { space, chain: name.to_owned(), rule: Rule::clone(rule) });
        }
        for rule in old.rules.difference(&self.rules) {
            ops.push(Op::Delete { space, chain: name.to_owned(), line: Rule::clone(rule).into() });
        }
    }
}
