//! Computes the iptables operations that turn the observed rules into the desired ones.
//!
//! Invariants:
//! - After `diff(observed, desired)` is executed, the kernel contains `desired` and a further `diff` is empty.
//! - Only chains with Fairlead's names, and the jumps to them, are modified.
//! - An incremental update costs O(changed Services).
//! - A chain is written before the rules that send traffic to it, and removed after them. Conntrack entries are deleted
//!   last.

use crate::compile::{Changes, Desired};
use crate::flows::{self, Bindings, FlowSelector};
use crate::iptables::bindings::from_observed as observed_bindings;
use crate::iptables::dispatch::Dispatch;
use crate::iptables::observed::{Observed, ObservedRule};
use crate::iptables::rule::Rule;
use crate::iptables::{ChainNames, FamilyTable, IptablesPlane, Table};
use crate::iptables::{FamilyRules, SharedChain, builtin_jumps, fixed_chains};
use crate::plane::DiffStyle;
use crate::{Family, NodeFacts};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::iptables::diff::*;

/// One iptables operation. A batch of operations is a transaction: chain references are checked when it commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Creates the chain if necessary and replaces its rules.
    Set {
        /// The address family and table.
        space: FamilyTable,
        /// The chain's name.
        chain: String,
        /// The chain's rules, in order.
        rules: Vec<Rule>,
    },
    /// Inserts a rule at the head of a chain.
    Insert {
        /// The address family and table.
        space: FamilyTable,
        /// The chain's name.
        chain: String,
        /// The rule to insert.
        rule: Rule,
    },
    /// Deletes one occurrence of a rule from a chain.
    Delete {
        /// The address family and table.
        space: FamilyTable,
        /// The chain's name.
        chain: String,
        /// The rule to delete, as listed by the kernel.
        line: ObservedRule,
    },
    /// Deletes a chain and its rules. No rule may still jump to it.
    Drop {
        /// The address family and table.
        space: FamilyTable,
        /// The chain's name.
        chain: String,
    },
    /// Deletes the selected conntrack entries.
    Forget(FlowSelector),
}

impl Op {
    /// Returns the table that the operation changes, or `None` for a conntrack deletion.
    #[must_use]
    pub fn space(&self) -> Option<FamilyTable> {
        match self {
            Self::Set { space, .. }
            | Self::Insert { space, .. }
            | Self::Delete { space, .. }
            | Self::Drop { space, .. } => Some(*space),
            Self::Forget(_) => None,
        }
    }
}

/// Returns the operations that turn the `observed` rules into the `desired` ones.
#[must_use]
pub fn diff(observed: &Observed, desired: &Desired<IptablesPlane>, style: DiffStyle) -> Vec<Op> {
    let mut ops = Vec::new();
    for space in FamilyTable::ALL {
        let desired_table = DesiredTable::new(desired, space);
        desired_table.diff_chains(observed, &mut ops);
        desired_table.diff_shared_chains(observed, style, &mut ops);
        desired_table.diff_jumps(observed, &mut ops);
        desired_table.remove_unused_chains(observed, &mut ops);
    }
    for family in Family::ALL {
        let old = observed_bindings(observed, family, &desired.facts.names);
        let new = desired_bindings(desired, family);
        ops.extend(flows::stale_flows(&old, &new, family, &desired.facts).into_iter().map(Op::Forget));
    }
    ops
}

/// Returns the operations that remove all of Fairlead's chains and jumps, and nothing else.
#[must_use]
pub fn cleanup(observed: &Observed, names: &ChainNames) -> Vec<Op> {
    let mut ops = Vec::new();
    for space in FamilyTable::ALL {
        let empty = DesiredTable { space, names, chains: BTreeMap::new(), entries: BTreeMap::new(), jumps: Vec::new() };
        empty.diff_jumps(observed, &mut ops);
        empty.remove_unused_chains(observed, &mut ops);
    }
    for family in Family::ALL {
        let old = observed_bindings(observed, family, names);
        // Without this, UDP and SCTP flows would still be translated by their conntrack entries.
        let stale = flows::stale_flows(&old, &Bindings::new(), family, &NodeFacts::default());
        ops.extend(stale.into_iter().map(Op::Forget));
    }
    ops
}

/// Returns the operations that apply `changes` to a kernel that contains the previously desired rules. They are
/// sufficient only if nothing but Services changed, and assume that no shared chain is split.
#[must_use]
pub fn incremental_ops(changes: &Changes<IptablesPlane>, facts: &NodeFacts) -> Vec<Op> {
    let names = &facts.names;
    let empty = FamilyRules::default();
    let mut ops = Vec::new();
    let mut stale_flows = Vec::new();
    for change in changes.values() {
        for family in Family::ALL {
            let before = change.old.as_ref().map_or(&empty, |rules| rules.family(family));
            let after = change.new.as_ref().map_or(&empty, |rules| rules.family(family));
            diff_service(before, after, family, names, &mut ops);
            let bindings = |rules: &FamilyRules| flows::bindings(&rules.ports);
            stale_flows.extend(flows::stale_flows(&bindings(before), &bindings(after), family, facts));
        }
    }
    ops.extend(stale_flows.into_iter().map(Op::Forget));
    ops
}

/// Returns the conntrack deletions needed after a period in which the kernel was not monitored.
#[must_use]
pub fn stray_flow_ops(desired: &Desired<IptablesPlane>) -> Vec<Op> {
    let for_family = |family| flows::stray_flows(&desired_bindings(desired, family), family, &desired.facts);
    Family::ALL.into_iter().flat_map(for_family).map(Op::Forget).collect()
}

/// Returns the bindings of all Services in `family`.
fn desired_bindings(desired: &Desired<IptablesPlane>, family: Family) -> Bindings {
    flows::bindings(desired.services.values().flat_map(|rules| &rules.family(family).ports))
}

fn diff_service(before: &FamilyRules, after: &FamilyRules, family: Family, names: &ChainNames, ops: &mut Vec<Op>) {
    let nat = FamilyTable::new(family, Table::Nat);
    for (chain, rules) in &after.chains {
        if before.chains.get(chain) != Some(rules) {
            ops.push(Op::Set { space: nat, chain: chain.clone(), rules: rules.clone() });
        }
    }
    for (shared_chain, rule) in after.entries.difference(&before.entries) {
        ops.push(Op::Insert {
            space: FamilyTable::new(family, shared_chain.table()),
            chain: shared_chain.chain(names),
            rule: rule.clone(),
        });
    }
    for (shared_chain, rule) in before.entries.difference(&after.entries) {
        ops.push(Op::Delete {
            space: FamilyTable::new(family, shared_chain.table()),
            chain: shared_chain.chain(names),
            line: rule.clone().into(),
        });
    }
    for chain in before.chains.keys().filter(|chain| !after.chains.contains_key(*chain)) {
        ops.push(Op::Drop { space: nat, chain: chain.clone() });
    }
}

/// The desired contents of one table.
struct DesiredTable<'a> {
    space: FamilyTable,
    names: &'a ChainNames,
    /// Chains whose rules must match exactly and in order.
    chains: BTreeMap<String, Vec<Rule>>,
    /// Shared chains: entries in any order, followed by fixed tail rules.
    entries: BTreeMap<String, (BTreeSet<Rule>, Vec<Rule>)>,
    jumps: Vec<(&'static str, Rule)>,
}

impl<'a> DesiredTable<'a> {
    fn new(desired: &'a Desired<IptablesPlane>, space: FamilyTable) -> Self {
        let names = &desired.facts.names;
        let mut desired_table =
            DesiredTable { space, names, chains: BTreeMap::new(), entries: BTreeMap::new(), jumps: Vec::new() };
        if !desired.book.uses(space.family) {
            return desired_table;
        }
        desired_table.chains = fixed_chains(space, &desired.facts);
        desired_table.jumps = builtin_jumps(space, &desired.facts);
        for shared_chain in SharedChain::ALL.into_iter().filter(|shared_chain| shared_chain.table() == space.table) {
            desired_table.entries.insert(
                shared_chain.chain(names),
                (BTreeSet::new(), shared_chain.node_tail(&desired.facts, space.family)),
            );
        }
        for rules in desired.services.values().map(|rules| rules.family(space.family)) {
            if space.table == Table::Nat {
                desired_table.chains.extend(rules.chains.clone());
            }
            for (shared_chain, rule) in
                rules.entries.iter().filter(|(shared_chain, _)| shared_chain.table() == space.table)
            {
                if let Some((entries, _)) = desired_table.entries.get_mut(&shared_chain.chain(names)) {
                    entries.insert(rule.clone());
                }
            }
        }
        if desired.book.dispatch.is_some() {
            desired_table.split_shared_chains();
        }
        desired_table
    }

    fn split_shared_chains(&mut self) {
        let mut dispatch = Dispatch::default();
        for (shared_chain, (entries, _)) in &mut self.entries {
            entries.retain(|entry| !dispatch.insert(self.space, shared_chain, entry));
        }
        dispatch.lay_out(self.names);
        for (chain, rules) in dispatch.chains(self.names) {
            let (entries, _) = self.entries.entry(chain).or_default();
            entries.extend(rules);
        }
    }

    fn diff_chains(&self, observed: &Observed, ops: &mut Vec<Op>) {
        for (chain, rules) in &self.chains {
            let lines = observed.chain(self.space, chain);
            let unchanged = lines.len() == rules.len()
                && lines.iter().zip(rules).all(|(line, rule)| line.rule.as_ref() == Some(rule));
            if !unchanged || !observed.has_chain(self.space, chain) {
                ops.push(Op::Set { space: self.space, chain: chain.clone(), rules: rules.clone() });
            }
        }
    }

    fn diff_shared_chains(&self, observed: &Observed, style: DiffStyle, ops: &mut Vec<Op>) {
        for (chain, (entries, tail)) in &self.entries {
            let lines = observed.chain(self.space, chain);
            let body_len = lines.len().saturating_sub(tail.len());
            let tail_matches = lines[body_len..].iter().zip(tail).all(|(line, rule)| line.rule.as_ref() == Some(rule))
                && lines.len() >= tail.len();
            let mut missing: BTreeSet<&Rule> = entries.iter().collect();
            // Rules that are unexpected or duplicated.
            let extra: Vec<&ObservedRule> = lines[..body_len]
                .iter()
                .filter(|line| !line.rule.as_ref().is_some_and(|rule| missing.remove(rule)))
                .collect();
            if extra.is_empty() && missing.is_empty() && tail_matches && observed.has_chain(self.space, chain) {
                continue;
            }
            // Each deletion scans the chain, so many deletions cost more than rewriting it.
            let many_deletions = extra.len() > 50 && extra.len() > lines.len() / 4;
            if !tail_matches || many_deletions || style == DiffStyle::Rewrite || !observed.has_chain(self.space, chain)
            {
                let rules = entries.iter().chain(tail).cloned().collect();
                ops.push(Op::Set { space: self.space, chain: chain.clone(), rules });
                continue;
            }
            let (space, chain) = (self.space, chain.clone());
            ops.extend(missing.into_iter().map(|rule| Op::Insert { space, chain: chain.clone(), rule: rule.clone() }));
            ops.extend(extra.into_iter().map(|line| Op::Delete { space, chain: chain.clone(), line: line.clone() }));
        }
    }

    fn diff_jumps(&self, observed: &Observed, ops: &mut Vec<Op>) {
        let mut missing: BTreeSet<(&str, &Rule)> = self.jumps.iter().map(|(chain, rule)| (*chain, rule)).collect();
        let mut stale = Vec::new();
        for (chain, lines) in observed.chains.get(&self.space).into_iter().flatten() {
            if !Observed::is_built_in(chain) {
                continue;
            }
            for line in lines.iter().filter(|line| line.jumps_to().is_some_and(|target| self.names.owns(target))) {
                let is_desired = line.rule.as_ref().is_some_and(|rule| missing.remove(&(chain.as_str(), rule)));
                if !is_desired {
                    stale.push(Op::Delete { space: self.space, chain: chain.clone(), line: line.clone() });
                }
            }
        }
        for (chain, rule) in self.jumps.iter().filter(|(chain, rule)| missing.contains(&(*chain, rule))) {
            ops.push(Op::Insert { space: self.space, chain: (*chain).to_owned(), rule: rule.clone() });
        }
        ops.extend(stale);
    }

    fn remove_unused_chains(&self, observed: &Observed, ops: &mut Vec<Op>) {
        let chains = observed.chains.get(&self.space).into_iter().flat_map(BTreeMap::keys);
        for chain in chains.filter(|chain| self.names.owns(chain)) {
            if !self.chains.contains_key(chain) && !self.entries.contains_key(chain) {
                ops.push(Op::Drop { space: self.space, chain: chain.clone() });
            }
        }
    }
}

impl fmt::Display for Op {
    /// Describes the drift that this operation repairs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Set { space, chain, .. } => {
                write!(f, "chain {chain} in {space} missing or different")
            }
            Self::Insert { space, chain, rule } => {
                write!(f, "rule missing in {chain} in {space}: {rule}")
            }
            Self::Delete { space, chain, line } => {
                write!(f, "unexpected rule in {chain} in {space}: {}", line.text)
            }
            Self::Drop { space, chain } => write!(f, "unexpected chain {chain} in {space}"),
            Self::Forget(flows) => write!(f, "{flows}"),
        }
    }
}
