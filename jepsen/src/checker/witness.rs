//! Checks a history using its revisions as a witness of the order of operations. Verifying a given order needs no
//! search and takes O(n log n). Registers are replayed in that order, and real time is checked for operations of every
//! kind.
//!
//! Invariant: [`Verdict::Valid`] means that the revision order is a linearization of the registers. Rejected operations
//! are not checked here; [`super::wgl`] covers them.

use std::collections::BTreeMap;

use super::{Findings, index_writers, nothing_to_check};
use crate::history::{Answer, Call, Key, Operation, Value, Verdict};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::checker::witness::*;

/// Verifies the revision order: no revision is used twice, each CAS matched the latest write, each read saw the latest
/// write up to its own revision, and no operation has an older revision than one that returned before it was invoked.
#[must_use]
pub fn check_revision_order(history: &[Operation]) -> Verdict {
    if !history.iter().any(Operation::is_done) {
        return nothing_to_check("operation");
    }
    let written_value = |call: &Call| match call {
        Call::Write(_, value) | Call::Cas { to: value, .. } => Some(*value),
        _ => None,
    };
    let writers = match index_writers(history, written_value) {
        Ok(writers) => writers,
        Err(verdict) => return verdict,
    };
    let revisions = history.iter().map(|op| if op.is_write() { op.revision() } else { None }).collect();
    let observed = vec![false; history.len()];
    let mut witness = Witness { history, writers, revisions, observed, findings: Findings::default() };
    let replayable = witness.resolve_writers();
    witness.check_unique_revisions();
    witness.replay(&replayable);
    witness.check_real_time();
    witness.findings.verdict()
}

/// The highest revision among some operations, and the index of the operation that has it.
type LatestOperation = Option<(u64, usize)>;

struct Witness<'a> {
    history: &'a [Operation],
    writers: BTreeMap<Value, usize>,
    /// By history index: the revision of each write that is known to have taken effect. For a write with an unknown
    /// outcome, it is inferred from the operations that observed its value.
    revisions: Vec<Option<u64>>,
    /// By history index: whether any operation observed this write's value.
    observed: Vec<bool>,
    findings: Findings,
}

/// Returns the key, value and write revision that a read or a successful CAS observed.
fn observed_value(op: &Operation) -> Option<(&Key, Value, u64)> {
    match (&op.call, &op.answer) {
        (Call::Read(key), Answer::Value { value: Some((value, revision)), .. }) => Some((key, *value, *revision)),
        (Call::Cas { key, from, revision, .. }, Answer::Done { .. }) => Some((key, *from, *revision)),
        _ => None,
    }
}

impl<'a> Witness<'a> {
    /// Looks up the writer of each observed value, which reveals whether and when writes with unknown outcomes took
    /// effect. Returns which operations can be replayed; the others have been reported as anomalies.
    fn resolve_writers(&mut self) -> Vec<bool> {
        let mut replayable = vec![true; self.history.len()];
        for ((index, op), replayable) in self.history.iter().enumerate().zip(&mut replayable) {
            if let Some((key, value, revision)) = observed_value(op)
                && let Err((kind, writer, message)) = self.resolve_writer(op, key, value, revision)
            {
                *replayable = false;
                let operations: Vec<usize> = std::iter::once(index).chain(writer).collect();
                self.findings.add(kind, &operations, format!("operation {index} found {value} in {key}, {message}"));
            }
        }
        replayable
    }

    fn resolve_writer(
        &mut self,
        op: &Operation,
        key: &Key,
        value: Value,
        revision: u64,
    ) -> Result<(), (&'static str, Option<usize>, String)> {
        let Some(writer) = self.writers.get(&value).copied() else {
            return Err(("phantom-value", None, "which was never written".to_owned()));
        };
        let Some(write) = self.history.get(writer) else { return Ok(()) };
        let written_key = match &write.call {
            Call::Write(written_key, _) | Call::Cas { key: written_key, .. } => written_key,
            _ => return Ok(()),
        };
        if written_key != key {
            return Err(("phantom-value", Some(writer), format!("which operation {writer} wrote to {written_key}")));
        }
        if matches!(write.answer, Answer::Refused(_)) {
            return Err(("refused-write-visible", Some(writer), format!("whose write {writer} was rejected")));
        }
        if op.revision().is_some_and(|op_revision| op_revision < revision) {
            let message = format!("of revision {revision}, which is newer than the operation's own revision");
            return Err(("phantom-value", Some(writer), message));
        }
        let Some(known) = self.revisions.get_mut(writer) else { return Ok(()) };
        if let Some(known) = known.filter(|known| *known != revision) {
            let message = format!("of revision {revision}, but operation {writer} wrote it at revision {known}");
            return Err(("phantom-value", Some(writer), message));
        }
        *known = Some(revision);
        if let Some(observed) = self.observed.get_mut(writer) {
            *observed = true;
        }
        Ok(())
    }

    fn check_unique_revisions(&mut self) {
        let entries = self.revisions.iter().enumerate();
        let mut sorted: Vec<(u64, usize)> =
            entries.filter_map(|(index, revision)| Some(((*revision)?, index))).collect();
        sorted.sort_unstable();
        for ((left, first), (right, second)) in sorted.iter().zip(sorted.iter().skip(1)) {
            if left == right {
                let message = format!("operations {first} and {second} both have revision {left}");
                self.findings.add("revision-reused", &[*first, *second], message);
            }
        }
    }

    /// Compares the value that each operation observed with the latest write before it.
    fn replay(&mut self, replayable: &[bool]) {
        let mut writes: BTreeMap<&Key, Vec<(u64, usize, Value)>> = BTreeMap::new();
        for (index, (op, revision)) in self.history.iter().zip(&self.revisions).enumerate() {
            if let (Call::Write(key, value) | Call::Cas { key, to: value, .. }, Some(revision)) = (&op.call, revision) {
                writes.entry(key).or_default().push((*revision, index, *value));
            }
        }
        for list in writes.values_mut() {
            list.sort_unstable();
        }
        for ((index, op), replayable) in self.history.iter().enumerate().zip(replayable) {
            let (Some(op_revision), true) = (op.revision(), *replayable) else { continue };
            let (key, before) = match &op.call {
                Call::Read(key) => (key, op_revision.saturating_add(1)),
                Call::Cas { key, .. } => (key, op_revision),
                _ => continue,
            };
            let list = writes.get(key).map(Vec::as_slice).unwrap_or_default();
            let newest = list.partition_point(|(revision, ..)| *revision < before).checked_sub(1);
            let newest = newest.and_then(|position| list.get(position));
            if newest.map(|(revision, _, value)| (*value, *revision))
                != observed_value(op).map(|(_, value, write_revision)| (value, write_revision))
            {
                self.report_replay(index, op, newest.map(|(revision, write, _)| (*revision, *write)));
            }
        }
    }

    fn report_replay(&mut self, index: usize, op: &Operation, newest: LatestOperation) {
        let actual = observed_value(op).map_or_else(
            || "nothing".to_owned(),
            |(_, value, write_revision)| format!("{value} of revision {write_revision}"),
        );
        let missed = newest.map_or_else(String::new, |(write_revision, write)| {
            format!(" instead of the write by operation {write} of revision {write_revision}")
        });
        let op_revision = op.revision().unwrap_or_default();
        let message = format!("operation {index} of revision {op_revision} found {actual}{missed}");
        let was_observed = newest.and_then(|(_, write)| self.observed.get(write)).copied().unwrap_or(true);
        let kind = match op.call {
            Call::Cas { .. } => "wrong-cas",
            _ if was_observed => "stale-read",
            _ => "lost-write",
        };
        let operations: Vec<usize> = std::iter::once(index).chain(newest.map(|(_, write)| write)).collect();
        self.findings.add(kind, &operations, message);
    }

    /// Checks real time: a read's revision is at least that of every operation that returned before it was invoked, and
    /// a write's revision is higher.
    fn check_real_time(&mut self) {
        let revision = |index: usize, op: &Operation| {
            if op.is_write() { self.revisions.get(index).copied().flatten() } else { op.revision() }
        };
        let entries = self.history.iter().enumerate().filter_map(|(index, op)| Some((index, op, revision(index, op)?)));
        let mut by_call: Vec<(usize, &'a Operation, u64)> = entries.collect();
        let mut by_return = by_call.clone();
        by_call.sort_by_key(|(_, op, _)| op.called);
        // An operation with an unknown outcome never returned, even if its revision was inferred.
        by_return.retain(|(_, op, _)| op.is_done());
        by_return.sort_by_key(|(_, op, _)| op.returned);
        let mut returned = by_return.into_iter().peekable();
        let (mut newest, mut newest_write): (LatestOperation, LatestOperation) = (None, None);
        for (index, op, op_revision) in by_call {
            while let Some((other, other_op, revision)) = returned.next_if(|(_, other, _)| other.returned < op.called) {
                newest = newest.max(Some((revision, other)));
                if other_op.is_write() {
                    newest_write = newest_write.max(Some((revision, other)));
                }
            }
            let is_old = |earlier_revision: &(u64, usize)| {
                op_revision < earlier_revision.0 || (op_revision == earlier_revision.0 && op.is_write())
            };
            let (kind, earlier) = match (newest_write.filter(is_old), newest.filter(is_old)) {
                (Some(write), _) if !op.is_write() => ("stale-read", write),
                (_, Some(any)) => ("revision-went-back", any),
                _ => continue,
            };
            let (earlier_revision, other) = earlier;
            let message = format!(
                "operation {index} has revision {op_revision}, but operation {other} returned earlier with revision {earlier_revision}"
            );
            self.findings.add(kind, &[index, other], message);
        }
    }
}
