//! Generates invalid histories for testing the checkers. One operation of a valid history is changed so that it
//! violates a guarantee, whatever happened to the operations with unknown outcomes.
//!
//! Invariant: a mutation is applied only where the history alone proves it invalid. Each function documents its proof.

use std::collections::BTreeMap;

use crate::history::{Answer, Call, Key, Operation, Value};
use crate::random::Random;

/// A kind of consistency violation to insert into a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mutation {
    /// A read returns a value and a revision that are older than a previously acknowledged write.
    StaleRead,
    /// A read returns an older state than an earlier read did.
    ReadWentBack,
    /// A read lacks an acknowledged write, although the read's revision covers it.
    LostWrite,
    /// A write took effect a second time.
    DoubleApply,
    /// A read shows two appends in the wrong order.
    SwappedOrder,
    /// A read returns a value that was never written.
    Phantom,
    /// A read of several lists lacks a change of one list and shows a later change of another.
    TornSnapshot,
    /// A read returns the value of a rejected write.
    ReadOfRefused,
    /// Two changes have the same revision.
    RevisionReused,
    /// A CAS succeeds on a revision that had already been overwritten.
    CasOnOldRevision,
    /// A read returns the value of a write that was invoked after the read returned.
    ReadBeforeWrite,
    /// A set read lacks a member that was added and not removed.
    LostAdd,
    /// A set read contains a member that was removed.
    Resurrected,
}

impl Mutation {
    /// All mutations.
    pub const ALL: [Self; 13] = [
        Self::StaleRead,
        Self::ReadWentBack,
        Self::LostWrite,
        Self::DoubleApply,
        Self::SwappedOrder,
        Self::Phantom,
        Self::TornSnapshot,
        Self::ReadOfRefused,
        Self::RevisionReused,
        Self::CasOnOldRevision,
        Self::ReadBeforeWrite,
        Self::LostAdd,
        Self::Resurrected,
    ];
}

/// Returns a copy of `history` with one operation mutated, selected by `seed`. Returns `None` if the mutation would not
/// be provably invalid anywhere. It examines all pairs of operations, so use short histories.
#[must_use]
pub fn mutate(history: &[Operation], mutation: Mutation, seed: u64) -> Option<Vec<Operation>> {
    let facts = Facts::new(history);
    let mut random = Random::new(seed);
    let (first, second) = (random.index(history.len()), random.index(history.len()));
    let rotated = |offset: usize| history.iter().enumerate().cycle().skip(offset).take(history.len());
    for (index, op) in rotated(first) {
        if !op.is_done() {
            continue;
        }
        for (_, other) in rotated(second) {
            if let Some(changed) = apply_mutation(&facts, mutation, op, other) {
                let mut mutated = history.to_vec();
                *mutated.get_mut(index)? = changed;
                return Some(mutated);
            }
        }
    }
    None
}

fn apply_mutation(facts: &Facts, mutation: Mutation, op: &Operation, other: &Operation) -> Option<Operation> {
    match mutation {
        Mutation::StaleRead => stale_read(facts, op, other),
        Mutation::ReadWentBack => read_went_back(facts, op, other),
        Mutation::LostWrite => lost_write(facts, op, other),
        Mutation::DoubleApply => double_apply(facts, op, other),
        Mutation::SwappedOrder => swapped_order(facts, op, other),
        // A value greater than any that an operation tried to write.
        Mutation::Phantom => with_visible_value(op, None, facts.last_value + 1, op.revision()?),
        Mutation::TornSnapshot => torn_snapshot(facts, op, other),
        Mutation::ReadOfRefused => {
            if !matches!(other.answer, Answer::Refused(_)) {
                return None;
            }
            with_visible_value(op, Some(&other.call), written_value(&other.call)?, op.revision()?)
        }
        Mutation::RevisionReused => revision_reused(op, other),
        Mutation::CasOnOldRevision => cas_on_old_revision(facts, op, other),
        Mutation::ReadBeforeWrite => {
            let revision = acked_revision(other)?;
            if op.returned >= other.called {
                return None;
            }
            with_visible_value(op, Some(&other.call), written_value(&other.call)?, revision)
        }
        Mutation::LostAdd => lost_add(facts, op, other),
        Mutation::Resurrected => match (&op.answer, &other.call) {
            (Answer::Set { .. }, Call::Remove(value))
                if acked_revision(other).is_some() && other.returned < op.called =>
            {
                with_visible_value(op, None, *value, op.revision()?)
            }
            _ => None,
        },
    }
}

/// Lookup tables built from the history before it is mutated.
struct Facts {
    /// By register: revision and value of the writes that are known to have taken effect.
    registers: BTreeMap<Key, BTreeMap<u64, Value>>,
    /// Revisions of the appends that succeeded.
    appends: BTreeMap<Value, u64>,
    /// Invocation time of each member's first remove that may have taken effect.
    removes: BTreeMap<Value, u64>,
    last_value: Value,
}

impl Facts {
    fn new(history: &[Operation]) -> Self {
        let (mut registers, mut appends, mut removes) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        for op in history {
            let (key, value, revision) = match (&op.call, &op.answer) {
                (Call::Write(key, to) | Call::Cas { key, to, .. }, Answer::Done { revision }) => (key, *to, *revision),
                (Call::Read(key), Answer::Value { value: Some((value, revision)), .. }) => (key, *value, *revision),
                (Call::Append(_, value), Answer::Done { revision }) => {
                    appends.insert(*value, *revision);
                    continue;
                }
                (Call::Remove(value), Answer::Done { .. } | Answer::Unknown(_)) => {
                    let first = removes.entry(*value).or_insert(u64::MAX);
                    *first = op.called.min(*first);
                    continue;
                }
                _ => continue,
            };
            let writes: &mut BTreeMap<u64, Value> = registers.entry(key.clone()).or_default();
            writes.insert(revision, value);
        }
        let last_value = history.iter().filter_map(|op| written_value(&op.call)).max().unwrap_or_default();
        Self { registers, appends, removes, last_value }
    }

    /// Returns the value and revision of a register's last write before `revision`.
    fn value_before(&self, key: &Key, revision: u64) -> Option<(Value, u64)> {
        let (write_revision, value) = self.registers.get(key)?.range(..revision).next_back()?;
        Some((*value, *write_revision))
    }
}

/// Returns the value that a call writes.
fn written_value(call: &Call) -> Option<Value> {
    match call {
        Call::Write(_, value) | Call::Cas { to: value, .. } | Call::Append(_, value) | Call::Add(value) => Some(*value),
        _ => None,
    }
}

/// Returns the revision of an acknowledged write.
fn acked_revision(op: &Operation) -> Option<u64> {
    if op.is_write() { op.revision() } else { None }
}

fn register_key(call: &Call) -> Option<&Key> {
    match call {
        Call::Write(key, _) | Call::Cas { key, .. } | Call::Read(key) => Some(key),
        _ => None,
    }
}

fn with_answer(op: &Operation, answer: Answer) -> Operation {
    Operation { answer, ..op.clone() }
}

/// Returns a copy of the read `op` that also shows `value`, written at `write_revision`. If `writer` is given, the read
/// must cover the object that it wrote to.
fn with_visible_value(op: &Operation, writer: Option<&Call>, value: Value, write_revision: u64) -> Option<Operation> {
    let read_revision = op.revision()?.max(write_revision);
    match (&op.call, &op.answer, writer) {
        (Call::Read(key), Answer::Value { .. }, writer)
            if writer.is_none_or(|writer| register_key(writer) == Some(key)) =>
        {
            Some(with_answer(op, Answer::Value { value: Some((value, write_revision)), revision: read_revision }))
        }
        (Call::ReadLists(keys), Answer::Lists { lists, .. }, writer) => {
            let key = match writer {
                None => keys.first()?,
                Some(Call::Append(key, _)) if keys.contains(key) => key,
                Some(_) => return None,
            };
            let mut lists = lists.clone();
            lists.entry(key.clone()).or_default().push(value);
            Some(with_answer(op, Answer::Lists { lists, revision: read_revision }))
        }
        (Call::ReadSet, Answer::Set { members, .. }, None | Some(Call::Add(_))) if !members.contains(&value) => {
            let mut members = members.clone();
            members.push(value);
            members.sort_unstable();
            Some(with_answer(op, Answer::Set { members, revision: read_revision }))
        }
        _ => None,
    }
}

/// Makes a read older than a write that returned before the read was invoked.
fn stale_read(facts: &Facts, op: &Operation, write: &Operation) -> Option<Operation> {
    let (Call::Read(key), write_revision) = (&op.call, acked_revision(write)?) else { return None };
    if register_key(&write.call) != Some(key) || write.returned >= op.called {
        return None;
    }
    Some(with_answer(
        op,
        Answer::Value { value: facts.value_before(key, write_revision), revision: write_revision - 1 },
    ))
}

/// Makes a read older than the value of another read that returned before it was invoked.
fn read_went_back(facts: &Facts, op: &Operation, read: &Operation) -> Option<Operation> {
    let (Call::Read(key), Call::Read(other)) = (&op.call, &read.call) else { return None };
    let Answer::Value { value: Some((_, write_revision)), .. } = read.answer else { return None };
    if key != other || read.returned >= op.called {
        return None;
    }
    Some(with_answer(
        op,
        Answer::Value { value: facts.value_before(key, write_revision), revision: write_revision - 1 },
    ))
}

/// Hides a write from a read. The write returned before the read was invoked, and the read's revision covers it.
fn lost_write(facts: &Facts, op: &Operation, write: &Operation) -> Option<Operation> {
    let (write_revision, lost) = (acked_revision(write)?, written_value(&write.call)?);
    if write.returned >= op.called {
        return None;
    }
    match (&op.call, &op.answer, &write.call) {
        (Call::Read(key), Answer::Value { value, revision }, writer) => {
            let is_shown = register_key(writer) == Some(key) && *value == Some((lost, write_revision));
            is_shown.then(|| {
                with_answer(op, Answer::Value { value: facts.value_before(key, write_revision), revision: *revision })
            })
        }
        (Call::ReadLists(_), Answer::Lists { .. }, Call::Append(key, _)) => without_value(op, key, lost),
        _ => None,
    }
}

fn without_value(op: &Operation, key: &Key, value: Value) -> Option<Operation> {
    let Answer::Lists { lists, revision } = &op.answer else { return None };
    if !lists.get(key)?.contains(&value) {
        return None;
    }
    let mut lists = lists.clone();
    lists.get_mut(key)?.retain(|other| *other != value);
    Some(with_answer(op, Answer::Lists { lists, revision: *revision }))
}

/// Makes a list show an append twice, or a register show a write again at a later revision than was acknowledged.
fn double_apply(facts: &Facts, op: &Operation, write: &Operation) -> Option<Operation> {
    let (write_revision, value) = (acked_revision(write)?, written_value(&write.call)?);
    match (&op.answer, &write.call) {
        (Answer::Lists { lists, revision }, Call::Append(key, _)) if lists.get(key)?.contains(&value) => {
            with_visible_value(op, Some(&write.call), value, *revision)
        }
        (Answer::Value { value: Some((shown, shown_revision)), revision }, writer) => {
            let key = register_key(&op.call)?;
            if register_key(writer) != Some(key)
                || *shown == value
                || facts.value_before(key, *shown_revision)?.1 < write_revision
            {
                return None;
            }
            Some(with_answer(op, Answer::Value { value: Some((value, *shown_revision)), revision: *revision }))
        }
        _ => None,
    }
}

/// Swaps two adjacent values in a list. Both appends were acknowledged, so their revisions prove the order.
fn swapped_order(facts: &Facts, op: &Operation, append: &Operation) -> Option<Operation> {
    let (Answer::Lists { lists, revision }, Call::Append(key, value), Some(_)) =
        (&op.answer, &append.call, acked_revision(append))
    else {
        return None;
    };
    let position = lists.get(key)?.iter().position(|other| other == value)?;
    let before = position.checked_sub(1)?;
    facts.appends.get(lists.get(key)?.get(before)?)?;
    let mut lists = lists.clone();
    lists.get_mut(key)?.swap(before, position);
    Some(with_answer(op, Answer::Lists { lists, revision: *revision }))
}

/// Drops the last append of one list, while another list in the same read shows an append with a later revision.
fn torn_snapshot(facts: &Facts, op: &Operation, append: &Operation) -> Option<Operation> {
    let (Answer::Lists { lists, .. }, Call::Append(key, value), Some(write_revision)) =
        (&op.answer, &append.call, acked_revision(append))
    else {
        return None;
    };
    let is_later = |value: &Value| facts.appends.get(value).is_some_and(|later| *later > write_revision);
    let is_torn = lists.iter().any(|(other, list)| other != key && list.iter().any(is_later));
    if !is_torn || lists.get(key)?.last() != Some(value) {
        return None;
    }
    without_value(op, key, *value)
}

fn revision_reused(op: &Operation, other: &Operation) -> Option<Operation> {
    let (op_revision, revision) = (acked_revision(op)?, acked_revision(other)?);
    (op_revision != revision).then(|| with_answer(op, Answer::Done { revision }))
}

/// Bases a successful CAS on a value that is known to have been overwritten before the CAS took effect.
fn cas_on_old_revision(facts: &Facts, op: &Operation, write: &Operation) -> Option<Operation> {
    let Call::Cas { key, revision, to, .. } = &op.call else { return None };
    if register_key(&write.call) != Some(key) || acked_revision(write)? != *revision {
        return None;
    }
    let (from, revision) = facts.value_before(key, *revision)?;
    Some(Operation { call: Call::Cas { key: key.clone(), from, revision, to: *to }, ..op.clone() })
}

/// Hides a member from a read. Its add returned before the read was invoked, and no remove was invoked before the read
/// returned.
fn lost_add(facts: &Facts, op: &Operation, add: &Operation) -> Option<Operation> {
    let (Answer::Set { members, revision }, Call::Add(value), Some(_)) = (&op.answer, &add.call, acked_revision(add))
    else {
        return None;
    };
    let is_removed = facts.removes.get(value).is_some_and(|called| *called <= op.returned);
    if is_removed || add.returned >= op.called || !members.contains(value) {
        return None;
    }
    let members = members.iter().copied().filter(|member| member != value).collect();
    Some(with_answer(op, Answer::Set { members, revision: *revision }))
}
