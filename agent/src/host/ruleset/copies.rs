//! Evaluates the copies of the host's rules that the agent has installed ahead of the translation.
//!
//! They are read back from the kernel, so the answer holds for what is really there, and does not repeat the reasoning
//! that made them. A copy remembers in a packet mark that it has accepted a packet, so this walk follows that mark.

use super::facts::{Facts, Truth};
use super::model::{Action, Condition, Family, Field, Stage, Step, Table};
use super::{MAX_DUMP, MAX_STEPS, Packet, Ruleset, iptables, nftables};
use crate::kernel::catalog::{HOST_RULES_CHAIN, HOST_RULES_TABLE};
use crate::packet_path::marks::PASSED_MARK;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum nesting depth of jumps that is followed.
const MAX_DEPTH: usize = 40;

/// The values that the mark may have at some point. Empty if no packet gets there.
type Marks = BTreeSet<bool>;

/// The installed copies.
#[derive(Debug, Default)]
pub(crate) struct Copies(Ruleset);

impl Copies {
    /// Adds the copies in the output of `iptables-save -t mangle`.
    pub(crate) fn add_iptables(&mut self, program: &str, is_ipv6: bool, dump: &str) {
        let family = if is_ipv6 { Family::Ip6 } else { Family::Ip };
        let is_copy = |chain: &str| chain.starts_with(HOST_RULES_CHAIN);
        for mut table in iptables::parse_chains(program, family, dump, |chain| is_copy(chain) || chain == "PREROUTING")
        {
            let leads_to_copy =
                |rule: &Vec<Step>| matches!(rule.last(), Some(Step::Act(Action::Jump(to))) if is_copy(to));
            if let Some(prerouting) = table.chains.get_mut("PREROUTING") {
                prerouting.rules.retain(leads_to_copy);
            }
            self.0.tables.push(table);
        }
    }

    /// Adds the output of `nft --json list table` for the table of the copies.
    ///
    /// # Errors
    /// `json` is too large, or is not a listing.
    pub(crate) fn add_nftables(&mut self, json: &str) -> Result<(), String> {
        if json.len() > MAX_DUMP {
            return Err(format!("the table {HOST_RULES_TABLE} is larger than {} MiB", MAX_DUMP >> 20));
        }
        let mut root: Value =
            serde_json::from_str(json).map_err(|error| format!("nft printed invalid JSON: {error}"))?;
        inline_sets(&mut root);
        self.0.tables.extend(nftables::parse_tables(&root, |table| table == HOST_RULES_TABLE)?.active);
        Ok(())
    }

    /// Returns the rules, for the networks that they name.
    pub(crate) fn rules(&self) -> &Ruleset {
        &self.0
    }

    /// Returns whether the copies let `packet` pass, or `None` if that is not certain.
    pub(crate) fn admit(&self, packet: &Packet) -> Option<bool> {
        let mut is_certain = true;
        for entry in self.0.base_chains(&[Stage::Prerouting], packet) {
            let facts =
                Facts { packet, base: entry.base, maybe_untracked: false, is_untracked: false, from_host: false };
            let mut walk = MarkedWalk { table: entry.table, facts, budget: MAX_STEPS, may_drop: false, is_lost: false };
            let survivors = walk.chain(entry.chain, Marks::from([false]), 0);
            if survivors.is_empty() && !walk.is_lost {
                return Some(false);
            }
            is_certain &= !walk.may_drop && !walk.is_lost;
        }
        is_certain.then_some(true)
    }
}

/// Replaces each reference to a named set in a comparison with the set's elements.
fn inline_sets(root: &mut Value) {
    let Some(objects) = root["nftables"].as_array_mut() else { return };
    let mut sets = BTreeMap::new();
    for set in objects.iter().filter_map(|object| object.get("set")) {
        let elements = set.get("elem").cloned().unwrap_or(json!([]));
        sets.extend(set["name"].as_str().map(|name| (format!("@{name}"), json!({"set": elements}))));
    }
    let rules = objects.iter_mut().filter_map(|object| object.pointer_mut("/rule/expr")?.as_array_mut());
    for right in rules.flatten().filter_map(|statement| statement.pointer_mut("/match/right")) {
        if let Some(elements) = right.as_str().and_then(|name| sets.get(name)) {
            right.clone_from(elements);
        }
    }
}

/// The evaluation of one table's copies.
struct MarkedWalk<'a> {
    table: &'a Table,
    facts: Facts<'a>,
    budget: usize,
    may_drop: bool,
    /// Whether the packet may meet something that is not understood, after which anything may happen.
    is_lost: bool,
}

impl MarkedWalk<'_> {
    /// Returns the marks with which the packet may come back from a chain that it enters with `marks`.
    fn chain(&mut self, name: &str, mut marks: Marks, depth: usize) -> Marks {
        let mut returned = Marks::new();
        let Some(chain) = self.table.chains.get(name).filter(|_| depth <= MAX_DEPTH) else {
            self.is_lost = true;
            return returned;
        };
        for rule in &chain.rules {
            self.is_lost |= self.budget == 0;
            if marks.is_empty() || self.is_lost {
                break;
            }
            self.budget -= 1;
            let entering = std::mem::take(&mut marks);
            for mark in entering {
                marks.extend(self.rule(rule, mark, depth, &mut returned));
            }
        }
        returned.extend(marks);
        returned
    }

    /// Returns the marks with which the packet may go on to the next rule. Adds those that leave the chain to `returned`.
    fn rule(&mut self, steps: &[Step], mark: bool, depth: usize, returned: &mut Marks) -> Marks {
        let mut matched = Truth::Yes;
        for step in steps {
            match step {
                Step::Require(condition) => matched = matched.min(self.holds(condition, mark)),
                // The copies have no verdict maps, and one action ends each rule.
                Step::ActIf(..) => self.is_lost = true,
                Step::Act(action) => {
                    let mut next = self.act(action, mark, depth, returned);
                    next.extend((matched == Truth::Maybe).then_some(mark));
                    return next;
                }
            }
            if matched == Truth::No {
                break;
            }
        }
        Marks::from([mark])
    }

    fn act(&mut self, action: &Action, mark: bool, depth: usize, returned: &mut Marks) -> Marks {
        let passed = u128::from(PASSED_MARK);
        match action {
            Action::Jump(chain) => return self.chain(chain, Marks::from([mark]), depth + 1),
            Action::Mark { mask, value } => return Marks::from([(mark && mask & passed == 0) ^ (value & passed != 0)]),
            Action::Goto(chain) => returned.extend(self.chain(chain, Marks::from([mark]), depth + 1)),
            Action::Return => returned.extend([mark]),
            Action::Drop(_) => self.may_drop = true,
            Action::Accept | Action::Rewrite(_) | Action::Untrack | Action::Unknown => self.is_lost = true,
        }
        Marks::new()
    }

    fn holds(&mut self, condition: &Condition, mark: bool) -> Truth {
        let passed = u128::from(PASSED_MARK);
        match condition {
            Condition::Within { field: Field::PacketMark, mask, low, high } if *mask == passed => {
                (*low..=*high).contains(if mark { &passed } else { &0 }).into()
            }
            Condition::Not(inner) => match self.holds(inner, mark) {
                Truth::No => Truth::Yes,
                Truth::Maybe => Truth::Maybe,
                Truth::Yes => Truth::No,
            },
            _ => self.facts.holds(condition, &mut self.budget),
        }
    }
}
