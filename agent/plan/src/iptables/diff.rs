//! Computes the iptables operations that turn the observed rules into the desired ones.
//!
//! Invariants:
//! - After `diff(observed, desired)` is executed, the kernel contains `desired` and a further `diff` is empty.
//! - Only chains with Fairlead's names, and the jumps to them, are modified.
//! - An incremental update costs O(changed Services).
//! - A chain is written before the rules that send traffic to it, and removed after them. Conntrack entries are deleted
//!   last.

use crate::compile::{Changes, Desired};
use crate::flows::{self, Bindings, Flows};
use crate::iptables::bindings::observed as observed_bindings;
use crate::iptables::observed::{Line, Observed};
use crate::iptables::rule::Rule;
use crate::iptables::{FamilyRules, Shared, fixed, jumps};
use crate::iptables::{IptablesPlane, Names, Space, Table};
use crate::plane::Style;
use crate::{Family, NodeFacts};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// One iptables operation. A batch of operations is a transaction: chain references are checked when it commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Creates the chain if necessary and replaces its rules.
    Set {
        /// The address family and table.
        space: Space,
        /// The chain's name.
        chain: String,
        /// The chain's rules, in order.
        rules: Vec<Rule>,
    },
    /// Inserts a rule at the head of a chain.
    Insert {
        /// The address family and table.
        space: Space,
        /// The chain's name.
        chain: String,
        /// The rule to insert.
        rule: Rule,
    },
    /// Deletes one occurrence of a rule from a chain.
    Delete {
        /// The address family and table.
        space: Space,
        /// The chain's name.
        chain: String,
        /// The rule to delete, as listed by the kernel.
        line: Line,
    },
    /// Deletes a chain and its rules. No rule may still jump to it.
    Drop {
        /// The address family and table.
        space: Space,
        /// The chain's name.
        chain: String,
    },
    /// Deletes the selected conntrack entries.
    Forget(Flows),
}

impl Op {
    /// Returns the table that the operation changes, or `None` for a conntrack deletion.
    #[must_use]
    pub fn space(&self) -> Option<Space> {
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
pub fn diff(observed: &Observed, desired: &Desired<IptablesPlane>, style: Style) -> Vec<Op> {
    let mut ops = Vec::new();
    for space in Space::ALL {
        let wanted = Wanted::of(desired, space);
        wanted.chains(observed, &mut ops);
        wanted.shared(observed, style, &mut ops);
        wanted.jumps(observed, &mut ops);
        wanted.sweep(observed, &mut ops);
    }
    for family in Family::ALL {
        let old = observed_bindings(observed, family, &desired.facts.names);
        let new = bindings(desired, family);
        ops.extend(flows::stale(&old, &new, (family, &desired.facts)).into_iter().map(Op::Forget));
    }
    ops
}

/// Returns the operations that remove all of Fairlead's chains and jumps, and nothing else.
#[must_use]
pub fn cleanup(observed: &Observed, names: &Names) -> Vec<Op> {
    let mut ops = Vec::new();
    for space in Space::ALL {
        let nothing = Wanted { space, names, chains: BTreeMap::new(), entries: BTreeMap::new(), jumps: Vec::new() };
        nothing.jumps(observed, &mut ops);
        nothing.sweep(observed, &mut ops);
    }
    for family in Family::ALL {
        let old = observed_bindings(observed, family, names);
        // Without this, UDP and SCTP flows would still be translated by their conntrack entries.
        let nothing = (&Bindings::new(), (family, &NodeFacts::default()));
        ops.extend(flows::stale(&old, nothing.0, nothing.1).into_iter().map(Op::Forget));
    }
    ops
}

/// Returns the operations that apply `changes` to a kernel that contains the previously desired rules. They are
/// sufficient only if nothing but Services changed.
#[must_use]
pub fn step(changes: &Changes<IptablesPlane>, facts: &NodeFacts) -> Vec<Op> {
    let names = &facts.names;
    let none = FamilyRules::default();
    let mut ops = Vec::new();
    let mut forget = Vec::new();
    for change in changes.values() {
        for family in Family::ALL {
            let before = change.old.as_ref().map_or(&none, |rules| rules.family(family));
            let after = change.new.as_ref().map_or(&none, |rules| rules.family(family));
            service_step(before, after, (family, names), &mut ops);
            let bindings = |rules: &FamilyRules| flows::bindings(&rules.ports);
            forget.extend(flows::stale(&bindings(before), &bindings(after), (family, facts)));
        }
    }
    ops.extend(forget.into_iter().map(Op::Forget));
    ops
}

/// Returns the conntrack deletions needed after a period in which the kernel was not monitored.
#[must_use]
pub fn strays(desired: &Desired<IptablesPlane>) -> Vec<Op> {
    let of = |family| flows::strays(&bindings(desired, family), (family, &desired.facts));
    Family::ALL.into_iter().flat_map(of).map(Op::Forget).collect()
}

/// Returns the bindings of all Services in `family`.
fn bindings(desired: &Desired<IptablesPlane>, family: Family) -> Bindings {
    flows::bindings(desired.services.values().flat_map(|rules| &rules.family(family).ports))
}

fn service_step(before: &FamilyRules, after: &FamilyRules, (family, names): (Family, &Names), ops: &mut Vec<Op>) {
    let nat = Space::new(family, Table::Nat);
    for (chain, rules) in &after.chains {
        if before.chains.get(chain) != Some(rules) {
            ops.push(Op::Set { space: nat, chain: chain.clone(), rules: rules.clone() });
        }
    }
    for (shared, rule) in after.entries.difference(&before.entries) {
        ops.push(Op::Insert {
            space: Space::new(family, shared.table()),
            chain: shared.chain(names),
            rule: rule.clone(),
        });
    }
    for (shared, rule) in before.entries.difference(&after.entries) {
        ops.push(Op::Delete {
            space: Space::new(family, shared.table()),
            chain: shared.chain(names),
            line: rule.clone().into(),
        });
    }
    for chain in before.chains.keys().filter(|chain| !after.chains.contains_key(*chain)) {
        ops.push(Op::Drop { space: nat, chain: chain.clone() });
    }
}

/// The desired contents of one table.
struct Wanted<'a> {
    space: Space,
    names: &'a Names,
    /// Chains whose rules must match exactly and in order.
    chains: BTreeMap<String, Vec<Rule>>,
    /// Shared chains: entries in any order, followed by fixed tail rules.
    entries: BTreeMap<String, (BTreeSet<Rule>, Vec<Rule>)>,
    jumps: Vec<(&'static str, Rule)>,
}

impl<'a> Wanted<'a> {
    fn of(desired: &'a Desired<IptablesPlane>, space: Space) -> Self {
        let names = &desired.facts.names;
        let mut wanted = Wanted { space, names, chains: BTreeMap::new(), entries: BTreeMap::new(), jumps: Vec::new() };
        if !desired.book.uses(space.family) {
            return wanted;
        }
        wanted.chains = fixed(space, &desired.facts);
        wanted.jumps = jumps(space, &desired.facts);
        for shared in Shared::ALL.into_iter().filter(|shared| shared.table() == space.table) {
            wanted
                .entries
                .insert(shared.chain(names), (BTreeSet::new(), shared.node_tail(&desired.facts, space.family)));
        }
        for rules in desired.services.values().map(|rules| rules.family(space.family)) {
            if space.table == Table::Nat {
                wanted.chains.extend(rules.chains.clone());
            }
            for (shared, rule) in rules.entries.iter().filter(|(shared, _)| shared.table() == space.table) {
                if let Some((entries, _)) = wanted.entries.get_mut(&shared.chain(names)) {
                    entries.insert(rule.clone());
                }
            }
        }
        wanted
    }

    fn chains(&self, observed: &Observed, ops: &mut Vec<Op>) {
        for (chain, rules) in &self.chains {
            let lines = observed.chain(self.space, chain);
            let same = lines.len() == rules.len()
                && lines.iter().zip(rules).all(|(line, rule)| line.rule.as_ref() == Some(rule));
            if !same || !observed.has(self.space, chain) {
                ops.push(Op::Set { space: self.space, chain: chain.clone(), rules: rules.clone() });
            }
        }
    }

    fn shared(&self, observed: &Observed, style: Style, ops: &mut Vec<Op>) {
        for (chain, (entries, tail)) in &self.entries {
            let lines = observed.chain(self.space, chain);
            let body = lines.len().saturating_sub(tail.len());
            let tail_holds = lines[body..].iter().zip(tail).all(|(line, rule)| line.rule.as_ref() == Some(rule))
                && lines.len() >= tail.len();
            let mut missing: BTreeSet<&Rule> = entries.iter().collect();
            // Rules that are unexpected or duplicated.
            let extra: Vec<&Line> = lines[..body]
                .iter()
                .filter(|line| !line.rule.as_ref().is_some_and(|rule| missing.remove(rule)))
                .collect();
            if extra.is_empty() && missing.is_empty() && tail_holds && observed.has(self.space, chain) {
                continue;
            }
            // Each deletion scans the chain, so many deletions cost more than rewriting it.
            let many = extra.len() > 50 && extra.len() > lines.len() / 4;
            if !tail_holds || many || style == Style::Rewrite || !observed.has(self.space, chain) {
                let rules = entries.iter().chain(tail).cloned().collect();
                ops.push(Op::Set { space: self.space, chain: chain.clone(), rules });
                continue;
            }
            let (space, chain) = (self.space, chain.clone());
            ops.extend(missing.into_iter().map(|rule| Op::Insert { space, chain: chain.clone(), rule: rule.clone() }));
            ops.extend(extra.into_iter().map(|line| Op::Delete { space, chain: chain.clone(), line: line.clone() }));
        }
    }

    fn jumps(&self, observed: &Observed, ops: &mut Vec<Op>) {
        let mut missing: BTreeSet<(&str, &Rule)> = self.jumps.iter().map(|(chain, rule)| (*chain, rule)).collect();
        let mut stale = Vec::new();
        for (chain, lines) in observed.chains.get(&self.space).into_iter().flatten() {
            if !Observed::is_built_in(chain) {
                continue;
            }
            for line in lines.iter().filter(|line| line.jumps_to().is_some_and(|target| self.names.owns(target))) {
                let wanted = line.rule.as_ref().is_some_and(|rule| missing.remove(&(chain.as_str(), rule)));
                if !wanted {
                    stale.push(Op::Delete { space: self.space, chain: chain.clone(), line: line.clone() });
                }
            }
        }
        for (chain, rule) in self.jumps.iter().filter(|(chain, rule)| missing.contains(&(*chain, rule))) {
            ops.push(Op::Insert { space: self.space, chain: (*chain).to_owned(), rule: rule.clone() });
        }
        ops.extend(stale);
    }

    fn sweep(&self, observed: &Observed, ops: &mut Vec<Op>) {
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
