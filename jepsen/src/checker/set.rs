//! Checks the set one member at a time. A member is added once and removed at most once, so it must be absent, then
//! present, then absent. This checker ignores revisions and relations between members; [`super::snapshots`] covers
//! those.
//!
//! Invariant: a member is reported as lost or resurrected only if no timing of its add and remove explains all reads.

use std::collections::{BTreeMap, BTreeSet};

use super::{Findings, index_writers, is_set, nothing_to_check};
use crate::history::{Answer, Call, Operation, Value, Verdict};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::checker::set::*;

/// Checks that every read of the set is consistent with the adds, the removes and real time.
#[must_use]
pub fn check_set(history: &[Operation]) -> Verdict {
    if !history.iter().any(|op| op.is_done() && is_set(&op.call)) {
        return nothing_to_check("operation on the set");
    }
    let added = |call: &Call| if let Call::Add(value) = call { Some(*value) } else { None };
    let adds = match index_writers(history, added) {
        Ok(adds) => adds,
        Err(verdict) => return verdict,
    };
    let mut checker = SetChecker { history, adds, ..SetChecker::default() };
    checker.collect_writes();
    checker.run();
    checker.findings.verdict()
}

/// A fact about a member that holds for all reads invoked after a given time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fact {
    /// The member has been added.
    Added,
    /// A remove of the member has been invoked.
    Removing,
}

/// Visits the reads in invocation order and tracks which members each must contain.
#[derive(Default)]
struct SetChecker<'a> {
    history: &'a [Operation],
    adds: BTreeMap<Value, usize>,
    /// Invocation time of each member's first remove that may have taken effect.
    removes: BTreeMap<Value, u64>,
    facts: BTreeSet<(u64, Fact, Value)>,
    /// Members that were added and have no remove invoked yet. Reads must contain them.
    present: BTreeMap<Value, usize>,
    /// Members that were added and have a remove invoked. Reads may contain them until they are known to be gone.
    maybe_present: BTreeMap<Value, usize>,
    /// Members with a remove invoked, possibly before they were known to be added.
    removing: BTreeSet<Value>,
    /// The time from which each member is known to be gone, and the operation that proves it.
    gone: BTreeMap<Value, (u64, usize)>,
    /// The earliest time at which each member is known to have been added, and the operation that proves it.
    first_seen: BTreeMap<Value, (u64, usize)>,
    findings: Findings,
}

impl SetChecker<'_> {
    fn collect_writes(&mut self) {
        for (index, op) in self.history.iter().enumerate() {
            let is_done = match op.answer {
                Answer::Refused(_) => continue,
                Answer::Unknown(_) => false,
                _ => true,
            };
            match op.call {
                Call::Add(value) if is_done => {
                    self.facts.insert((op.returned, Fact::Added, value));
                    self.first_seen.insert(value, (op.returned, index));
                }
                Call::Remove(value) => {
                    let first = self.removes.entry(value).or_insert(op.called);
                    *first = (*first).min(op.called);
                    self.facts.insert((op.called, Fact::Removing, value));
                    if is_done {
                        let known = self.gone.entry(value).or_insert((op.returned, index));
                        *known = (*known).min((op.returned, index));
                    }
                }
                _ => {}
            }
        }
    }

    fn run(&mut self) {
        let operations = self.history.iter().enumerate();
        let mut reads: Vec<(usize, &Operation, BTreeSet<Value>)> = operations
            .filter_map(|(index, op)| match &op.answer {
                Answer::Set { members, .. } => Some((index, op, members.iter().copied().collect())),
                _ => None,
            })
            .collect();
        reads.sort_by_key(|(_, op, _)| op.called);
        for (index, op, members) in reads {
            while let Some((_, fact, value)) = self.facts.first().copied().filter(|(time, ..)| *time < op.called) {
                self.facts.pop_first();
                self.apply_fact(fact, value);
            }
            if let Answer::Set { members: returned_members, .. } = &op.answer
                && returned_members.len() > members.len()
            {
                self.findings.add("duplicate", &[index], format!("operation {index} returned a member twice"));
            }
            self.check_absent(index, op, &members);
            self.check_present(index, op, &members);
        }
    }

    fn apply_fact(&mut self, fact: Fact, value: Value) {
        let evidence = self.first_seen.get(&value).map_or(0, |(_, evidence)| *evidence);
        match fact {
            Fact::Added if self.removing.contains(&value) => self.maybe_present.insert(value, evidence),
            Fact::Added => self.present.insert(value, evidence),
            Fact::Removing => {
                self.removing.insert(value);
                self.present.remove(&value).and_then(|evidence| self.maybe_present.insert(value, evidence))
            }
        };
    }

    /// Reports required members that a read lacks, and records members whose absence proves that they were removed.
    fn check_absent(&mut self, index: usize, op: &Operation, members: &BTreeSet<Value>) {
        for (value, evidence) in self.present.iter().filter(|(value, _)| !members.contains(value)) {
            // A remove that was invoked before the read returned may be ordered before the read.
            if self.removes.get(value).is_some_and(|called| *called <= op.returned) {
                let gone = self.gone.entry(*value).or_insert((op.returned, index));
                *gone = (*gone).min((op.returned, index));
                continue;
            }
            let message =
                format!("operation {index} is missing {value}, which operation {evidence} added or read earlier");
            self.findings.add("lost-add", &[index, *evidence], message);
        }
        for value in self.maybe_present.keys().filter(|value| !members.contains(value)) {
            let gone = self.gone.entry(*value).or_insert((op.returned, index));
            *gone = (*gone).min((op.returned, index));
        }
        let gone = &self.gone;
        self.maybe_present.retain(|value, _| gone.get(value).is_none_or(|(since, _)| *since >= op.called));
    }

    /// Reports members in a read that were never added, were not added yet, or were already removed.
    fn check_present(&mut self, index: usize, op: &Operation, members: &BTreeSet<Value>) {
        for value in members {
            let Some((add, add_op)) = self.adds.get(value).and_then(|add| Some((*add, self.history.get(*add)?))) else {
                let message = format!("operation {index} read {value}, which was never added");
                self.findings.add("phantom-value", &[index], message);
                continue;
            };
            if matches!(add_op.answer, Answer::Refused(_)) {
                let message = format!("operation {index} read {value}, whose add {add} was rejected");
                self.findings.add("refused-write-visible", &[index, add], message);
                continue;
            }
            if add_op.called > op.returned {
                let message = format!("operation {index} read {value}, whose add {add} was invoked later");
                self.findings.add("phantom-value", &[index, add], message);
            }
            if let Some((since, evidence)) = self.gone.get(value).filter(|(since, _)| *since < op.called) {
                let message = format!(
                    "operation {index} read {value}, which operation {evidence} showed to be removed at time {since}"
                );
                self.findings.add("resurrected", &[index, *evidence], message);
            }
            let first = self.first_seen.get(value).copied();
            if first.is_none_or(|(time, _)| op.returned < time) {
                self.first_seen.insert(*value, (op.returned, index));
                self.facts.insert((op.returned, Fact::Added, *value));
            }
        }
    }
}
