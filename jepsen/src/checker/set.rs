//! Checks the set one member at a time. A member is added once and removed at most once, so it must be absent, then
//! present, then absent. This checker ignores revisions and relations between members; [`super::snapshots`] covers
//! those.
//!
//! Invariant: a member is reported as lost or resurrected only if no timing of its add and remove explains all reads.

use std::collections::{BTreeMap, BTreeSet};

use super::{Findings, is_set, nothing, writers};
use crate::history::{Answer, Call, Operation, Value, Verdict};

/// Checks that every read of the set is consistent with the adds, the removes and real time.
#[must_use]
pub fn set(history: &[Operation]) -> Verdict {
    if !history.iter().any(|op| op.is_done() && is_set(&op.call)) {
        return nothing("operation on the set");
    }
    let added = |call: &Call| if let Call::Add(value) = call { Some(*value) } else { None };
    let adds = match writers(history, added) {
        Ok(adds) => adds,
        Err(verdict) => return verdict,
    };
    let mut state = Sweep { history, adds, ..Sweep::default() };
    state.gather();
    state.run();
    state.findings.verdict()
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
struct Sweep<'a> {
    history: &'a [Operation],
    adds: BTreeMap<Value, usize>,
    /// Invocation time of each member's first remove that may have taken effect.
    removes: BTreeMap<Value, u64>,
    facts: BTreeSet<(u64, Fact, Value)>,
    /// Members that were added and have no remove invoked yet. Reads must contain them.
    present: BTreeMap<Value, usize>,
    /// Members that were added and have a remove invoked. Reads may contain them until they are known to be gone.
    leaving: BTreeMap<Value, usize>,
    /// Members with a remove invoked, possibly before they were known to be added.
    removing: BTreeSet<Value>,
    /// The time from which each member is known to be gone, and the operation that proves it.
    gone: BTreeMap<Value, (u64, usize)>,
    /// The earliest time at which each member is known to have been added, and the operation that proves it.
    seen: BTreeMap<Value, (u64, usize)>,
    findings: Findings,
}

impl Sweep<'_> {
    fn gather(&mut self) {
        for (place, op) in self.history.iter().enumerate() {
            let is_done = match op.answer {
                Answer::Refused(_) => continue,
                Answer::Unknown(_) => false,
                _ => true,
            };
            match op.call {
                Call::Add(value) if is_done => {
                    self.facts.insert((op.returned, Fact::Added, value));
                    self.seen.insert(value, (op.returned, place));
                }
                Call::Remove(value) => {
                    let first = self.removes.entry(value).or_insert(op.called);
                    *first = (*first).min(op.called);
                    self.facts.insert((op.called, Fact::Removing, value));
                    if is_done {
                        let known = self.gone.entry(value).or_insert((op.returned, place));
                        *known = (*known).min((op.returned, place));
                    }
                }
                _ => {}
            }
        }
    }

    fn run(&mut self) {
        let each = self.history.iter().enumerate();
        let mut reads: Vec<(usize, &Operation, BTreeSet<Value>)> = each
            .filter_map(|(place, op)| match &op.answer {
                Answer::Set { members, .. } => Some((place, op, members.iter().copied().collect())),
                _ => None,
            })
            .collect();
        reads.sort_by_key(|(_, op, _)| op.called);
        for (place, op, members) in reads {
            while let Some((_, fact, value)) = self.facts.first().copied().filter(|(time, ..)| *time < op.called) {
                self.facts.pop_first();
                self.learn(fact, value);
            }
            if let Answer::Set { members: listed, .. } = &op.answer
                && listed.len() > members.len()
            {
                self.findings.add("duplicate", &[place], format!("operation {place} returned a member twice"));
            }
            self.check_absent(place, op, &members);
            self.check_present(place, op, &members);
        }
    }

    fn learn(&mut self, fact: Fact, value: Value) {
        let by = self.seen.get(&value).map_or(0, |(_, by)| *by);
        match fact {
            Fact::Added if self.removing.contains(&value) => self.leaving.insert(value, by),
            Fact::Added => self.present.insert(value, by),
            Fact::Removing => {
                self.removing.insert(value);
                self.present.remove(&value).and_then(|by| self.leaving.insert(value, by))
            }
        };
    }

    /// Reports required members that a read lacks, and records members whose absence proves that they were removed.
    fn check_absent(&mut self, place: usize, op: &Operation, members: &BTreeSet<Value>) {
        for (value, by) in self.present.iter().filter(|(value, _)| !members.contains(value)) {
            // A remove that was invoked before the read returned may be ordered before the read.
            if self.removes.get(value).is_some_and(|called| *called <= op.returned) {
                let gone = self.gone.entry(*value).or_insert((op.returned, place));
                *gone = (*gone).min((op.returned, place));
                continue;
            }
            let what = format!("operation {place} is missing {value}, which operation {by} added or read earlier");
            self.findings.add("lost-add", &[place, *by], what);
        }
        for value in self.leaving.keys().filter(|value| !members.contains(value)) {
            let gone = self.gone.entry(*value).or_insert((op.returned, place));
            *gone = (*gone).min((op.returned, place));
        }
        let gone = &self.gone;
        self.leaving.retain(|value, _| gone.get(value).is_none_or(|(since, _)| *since >= op.called));
    }

    /// Reports members in a read that were never added, were not added yet, or were already removed.
    fn check_present(&mut self, place: usize, op: &Operation, members: &BTreeSet<Value>) {
        for value in members {
            let Some((add, adding)) = self.adds.get(value).and_then(|add| Some((*add, self.history.get(*add)?))) else {
                let what = format!("operation {place} read {value}, which was never added");
                self.findings.add("phantom-value", &[place], what);
                continue;
            };
            if matches!(adding.answer, Answer::Refused(_)) {
                let what = format!("operation {place} read {value}, whose add {add} was rejected");
                self.findings.add("refused-write-visible", &[place, add], what);
                continue;
            }
            if adding.called > op.returned {
                let what = format!("operation {place} read {value}, whose add {add} was invoked later");
                self.findings.add("phantom-value", &[place, add], what);
            }
            if let Some((since, by)) = self.gone.get(value).filter(|(since, _)| *since < op.called) {
                let what = format!(
                    "operation {place} read {value}, which operation {by} showed to be removed at time {since}"
                );
                self.findings.add("resurrected", &[place, *by], what);
            }
            let first = self.seen.get(value).copied();
            if first.is_none_or(|(time, _)| op.returned < time) {
                self.seen.insert(*value, (op.returned, place));
                self.facts.insert((op.returned, Fact::Added, *value));
            }
        }
    }
}
