//! Checks that list and set reads are snapshots: a read reflects every change up to its revision and none after it,
//! across all lists that it requests. [`super::witness`] checks registers and real time.
//!
//! Invariant: only acknowledged writes are checked by revision. A write with an unknown outcome may be visible or not.

use std::collections::{BTreeMap, BTreeSet};

use super::{Findings, nothing_to_check};
use crate::history::{Answer, Call, Key, Operation, Value, Verdict};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::checker::snapshots::*;

/// Checks that each list or set read contains exactly the changes up to its revision, with list values in revision
/// order.
#[must_use]
pub fn check_snapshots(history: &[Operation]) -> Verdict {
    let is_read = |op: &Operation| matches!(op.call, Call::ReadLists(_) | Call::ReadSet);
    if !history.iter().any(|op| op.is_done() && is_read(op)) {
        return nothing_to_check("list or set read");
    }
    let mut findings = Findings::default();
    check_lists(history, &mut findings);
    check_set(history, &mut findings);
    findings.verdict()
}

/// The revision and history index of an acknowledged write.
type Change = (u64, usize);

fn check_lists(history: &[Operation], findings: &mut Findings) {
    let mut changes: BTreeMap<&Key, Vec<Change>> = BTreeMap::new();
    let mut appends: BTreeMap<Value, Change> = BTreeMap::new();
    for (index, op) in history.iter().enumerate() {
        if let (Call::Append(key, value), Answer::Done { revision }) = (&op.call, &op.answer) {
            changes.entry(key).or_default().push((*revision, index));
            appends.insert(*value, (*revision, index));
        }
    }
    for list in changes.values_mut() {
        list.sort_unstable();
    }
    for (index, op) in history.iter().enumerate() {
        let (Call::ReadLists(keys), Answer::Lists { lists, revision }) = (&op.call, &op.answer) else { continue };
        for key in keys.iter().collect::<BTreeSet<_>>() {
            let values = lists.get(key).map(Vec::as_slice).unwrap_or_default();
            let observed: Vec<Change> = values.iter().filter_map(|value| appends.get(value).copied()).collect();
            let list_changes = changes.get(key).map(Vec::as_slice).unwrap_or_default();
            let expected_count = list_changes.partition_point(|(write_revision, _)| write_revision <= revision);
            check_list(
                index,
                *revision,
                key,
                &observed,
                list_changes.get(..expected_count).unwrap_or_default(),
                findings,
            );
        }
    }
}

/// Compares the appends that a read observed in one list with the appends up to the read's revision.
fn check_list(
    index: usize,
    read_revision: u64,
    key: &Key,
    observed: &[Change],
    expected: &[Change],
    findings: &mut Findings,
) {
    if observed == expected {
        return;
    }
    let prefix = format!("{key}: operation {index} of revision {read_revision}");
    for ((write_revision, append), (next_revision, next_append)) in
        observed.iter().zip(observed.iter().skip(1)).filter(|(left, right)| left > right)
    {
        let message = format!(
            "{prefix} shows append {append} of revision {write_revision} before {next_append} of revision {next_revision}"
        );
        findings.add("incompatible-order", &[index, *append, *next_append], message);
    }
    let sorted: BTreeSet<&Change> = observed.iter().collect();
    for (write_revision, append) in expected.iter().filter(|change| !sorted.contains(change)) {
        findings.add(
            "torn-snapshot",
            &[index, *append],
            format!("{prefix} lacks append {append} of revision {write_revision}"),
        );
    }
    for (write_revision, append) in sorted.into_iter().filter(|(write_revision, _)| *write_revision > read_revision) {
        findings.add(
            "phantom-value",
            &[index, *append],
            format!("{prefix} shows append {append} of revision {write_revision}"),
        );
    }
}

fn check_set(history: &[Operation], findings: &mut Findings) {
    let mut removes: BTreeMap<Value, Option<Change>> = BTreeMap::new();
    for (index, op) in history.iter().enumerate() {
        match (&op.call, &op.answer) {
            (Call::Remove(value), Answer::Done { revision }) => {
                removes.insert(*value, Some((*revision, index)));
            }
            (Call::Remove(value), Answer::Unknown(_)) => {
                removes.entry(*value).or_insert(None);
            }
            _ => {}
        }
    }
    let mut adds: BTreeMap<Value, Change> = BTreeMap::new();
    let mut events: Vec<(u64, Value, bool)> = Vec::new();
    for (index, op) in history.iter().enumerate() {
        let (Call::Add(value), Answer::Done { revision }) = (&op.call, &op.answer) else { continue };
        adds.insert(*value, (*revision, index));
        match removes.get(value) {
            None => events.push((*revision, *value, true)),
            Some(Some((removed, _))) => events.extend([(*revision, *value, true), (*removed, *value, false)]),
            // The outcome of the remove is unknown, so no read is required to contain this member.
            Some(None) => {}
        }
    }
    events.sort_unstable();
    let mut reads: Vec<(u64, usize, BTreeSet<Value>)> = Vec::new();
    for (index, op) in history.iter().enumerate() {
        if let Answer::Set { members, revision } = &op.answer {
            reads.push((*revision, index, members.iter().copied().collect()));
        }
    }
    reads.sort_unstable();
    let mut events = events.into_iter().peekable();
    let mut expected: BTreeSet<Value> = BTreeSet::new();
    for (read_revision, index, members) in reads {
        while let Some((_, value, is_add)) = events.next_if(|(write_revision, ..)| *write_revision <= read_revision) {
            if is_add {
                expected.insert(value);
            } else {
                expected.remove(&value);
            }
        }
        for value in expected.difference(&members) {
            let (write_revision, add) = adds.get(value).copied().unwrap_or_default();
            let message = format!(
                "operation {index} of revision {read_revision} lacks {value}, added by {add} at revision {write_revision}"
            );
            findings.add("lost-add", &[index, add], message);
        }
        for value in &members {
            if let Some((write_revision, add)) =
                adds.get(value).filter(|(write_revision, _)| *write_revision > read_revision)
            {
                let message = format!(
                    "operation {index} of revision {read_revision} shows {value}, added by {add} at revision {write_revision}"
                );
                findings.add("phantom-value", &[index, *add], message);
            }
            if let Some((write_revision, remove)) =
                removes.get(value).copied().flatten().filter(|(write_revision, _)| *write_revision <= read_revision)
            {
                let message = format!(
                    "operation {index} of revision {read_revision} shows {value}, removed by {remove} at {write_revision}"
                );
                findings.add("resurrected", &[index, remove], message);
            }
        }
    }
}
