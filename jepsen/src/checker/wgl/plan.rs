//! Preprocesses one register's operations for the search: maps values to states, determines which operations must have
//! taken effect, and groups them into [`Block`]s. It drops only operations that cannot affect the verdict.
//!
//! Invariant: an ID is an index into `ops`. A state is [`ABSENT`], [`NEVER`], or the ID of the value's writer plus one.
//! All other tables are derived from these, so indexing by them cannot fail.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Answer, Call, Operation, Value};

/// The state of a register, identifying its current value.
pub(super) type State = u32;
/// The register has not been written yet.
pub(super) const ABSENT: State = 0;
/// A value that no operation can have written.
pub(super) const NEVER: State = u32::MAX;

/// The constraint that an operation and its response put on the register's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Accepts any state and replaces it.
    Write,
    /// A CAS that requires this state and replaces it.
    Cas(State),
    /// A read that requires this state.
    Read(State),
    /// A rejected CAS, which requires any state except this one.
    Conflict(State),
}

/// An operation on the register.
#[derive(Debug)]
pub(super) struct Op {
    /// Index of the operation in the history.
    pub history_index: usize,
    pub called: u64,
    /// `u64::MAX` if the outcome is unknown.
    pub returned: u64,
    pub kind: Kind,
    /// Whether the operation must be placed, because it got a response or is known to have taken effect. Other
    /// operations are optional.
    pub required: bool,
    /// The block of a required write or CAS; otherwise `u32::MAX`.
    pub block: u32,
    /// Whether a conflict expects this operation's value or, if the operation is optional, a CAS does.
    pub referenced: bool,
}

impl Op {
    /// Returns whether this is a *spare*: an optional write or CAS whose value is unreferenced. It can only serve to
    /// explain a conflict.
    pub(super) fn is_spare(&self) -> bool {
        !self.required && !self.referenced
    }
}

/// A write, the reads of its value, the CAS on that value, the reads of the CAS's value, and so on. Values are unique,
/// so a state never recurs, and only conflicts can be placed between the operations of a block.
#[derive(Debug)]
pub(super) struct Block {
    /// The write that starts the block.
    pub first: u32,
    /// The earliest return in the block. An operation invoked after this time must follow some operation of the block.
    pub min_returned: u64,
    pub max_called: u64,
    pub max_returned: u64,
    /// Whether a conflict expects one of the block's values.
    pub referenced: bool,
}

/// The invocation or the return of an operation.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Event {
    pub time: u64,
    /// Invocations sort before returns, because events in the same nanosecond are concurrent.
    pub is_return: bool,
    pub id: u32,
}

/// A register's operations, ready for the search.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub ops: Vec<Op>,
    /// The events of the required operations, sorted by time.
    pub events: Vec<Event>,
    /// Per state: the number of reads that observed it.
    pub reads: Vec<u32>,
    /// Per state: the number of required CAS operations that replaced it. More than one is not linearizable.
    pub cas: Vec<u32>,
    pub blocks: Vec<Block>,
    /// Block IDs, sorted by `min_returned`.
    pub by_returned: Vec<u32>,
    /// IDs of the blocks that a conflict references, sorted by `max_called`.
    pub referenced_blocks: Vec<u32>,
    /// IDs of the conflicts, sorted by invocation time.
    pub conflicts: Vec<u32>,
    /// Spare writes, sorted by invocation time. They are interchangeable.
    pub spare_writes: Vec<u32>,
    /// Spare CAS operations, sorted by the state that they require.
    pub spare_cas: Vec<(State, u32)>,
    /// Optional operations whose value is referenced.
    pub optional_referenced: Vec<u32>,
}

enum RawKind {
    Write(Value),
    Cas { from: Value, to: Value },
    Read(Option<Value>),
    Conflict(Value),
}

struct RawOp {
    history_index: usize,
    called: u64,
    returned: u64,
    raw_kind: RawKind,
    required: bool,
}

impl RawOp {
    fn new(history_index: usize, op: &Operation) -> Option<Self> {
        let (raw_kind, required) = match (&op.call, &op.answer) {
            (Call::Write(_, to), Answer::Done { .. }) => (RawKind::Write(*to), true),
            (Call::Write(_, to), Answer::Unknown(_)) => (RawKind::Write(*to), false),
            (Call::Cas { from, to, .. }, Answer::Done { .. }) => (RawKind::Cas { from: *from, to: *to }, true),
            (Call::Cas { from, to, .. }, Answer::Unknown(_)) => (RawKind::Cas { from: *from, to: *to }, false),
            (Call::Cas { from, .. }, Answer::Refused(reason)) if reason.starts_with(super::CONFLICT) => {
                (RawKind::Conflict(*from), true)
            }
            (Call::Read(_), Answer::Value { value, .. }) => (RawKind::Read(value.map(|(value, _)| value)), true),
            _ => return None,
        };
        // Reserve `u64::MAX` for operations that never returned.
        let returned = if matches!(op.answer, Answer::Unknown(_)) { u64::MAX } else { op.returned.min(u64::MAX - 1) };
        Some(Self { history_index, called: op.called, returned, raw_kind, required })
    }

    fn written_value(&self) -> Option<Value> {
        match self.raw_kind {
            RawKind::Write(to) | RawKind::Cas { to, .. } => Some(to),
            RawKind::Read(_) | RawKind::Conflict(_) => None,
        }
    }
}

impl Plan {
    /// Builds the plan for one register, whose operations are at `indices` in the history.
    ///
    /// # Errors
    ///
    /// Fails if two operations write the same value, because the search identifies writes by value.
    pub(super) fn new(history: &[Operation], indices: &[usize]) -> Result<Self, String> {
        let operations =
            indices.iter().filter_map(|history_index| Some((*history_index, history.get(*history_index)?)));
        let mut raw_ops: Vec<RawOp> =
            operations.filter_map(|(history_index, op)| RawOp::new(history_index, op)).collect();
        let mut writers: BTreeMap<Value, usize> = BTreeMap::new();
        for (index, raw) in raw_ops.iter().enumerate() {
            if let Some(value) = raw.written_value()
                && let Some(other) = writers.insert(value, index)
            {
                let other = raw_ops.get(other).map_or(0, |raw| raw.history_index);
                return Err(format!("operations {other} and {} both write {value}: not unique", raw.history_index));
            }
        }
        mark_required(&mut raw_ops, &writers);
        prune(&mut raw_ops);
        let mut plan = Self::default();
        plan.intern(&raw_ops);
        plan.sort_events();
        plan.build_blocks();
        plan.sort_spares();
        Ok(plan)
    }

    fn intern(&mut self, raw_ops: &[RawOp]) {
        let written = raw_ops.iter().zip(1..).filter_map(|(raw, state)| Some((raw.written_value()?, state)));
        let states: BTreeMap<Value, State> = written.collect();
        let state = |value: &Value| states.get(value).copied().unwrap_or(NEVER);
        self.reads = vec![0; raw_ops.len() + 1];
        self.cas = vec![0; raw_ops.len() + 1];
        for raw in raw_ops {
            let kind = match &raw.raw_kind {
                RawKind::Write(_) => Kind::Write,
                RawKind::Cas { from, .. } => Kind::Cas(state(from)),
                RawKind::Read(value) => Kind::Read(value.as_ref().map_or(ABSENT, state)),
                RawKind::Conflict(from) => Kind::Conflict(state(from)),
            };
            match kind {
                Kind::Read(expected) if expected != NEVER => self.reads[expected as usize] += 1,
                Kind::Cas(expected) if expected != NEVER && raw.required => self.cas[expected as usize] += 1,
                _ => {}
            }
            let (history_index, called, returned, required) =
                (raw.history_index, raw.called, raw.returned, raw.required);
            self.ops.push(Op { history_index, called, returned, kind, required, block: u32::MAX, referenced: false });
        }
        for index in 0..self.ops.len() {
            let (Kind::Conflict(expected) | Kind::Cas(expected)) = self.ops[index].kind else { continue };
            let is_conflict = matches!(self.ops[index].kind, Kind::Conflict(_));
            if expected == NEVER || expected == ABSENT {
                continue;
            }
            let writer = &mut self.ops[expected as usize - 1];
            writer.referenced |= is_conflict || !writer.required;
        }
    }

    fn sort_events(&mut self) {
        for (op, id) in self.ops.iter().zip(0..) {
            if op.required {
                self.events.push(Event { time: op.called, is_return: false, id });
                if op.returned != u64::MAX {
                    self.events.push(Event { time: op.returned, is_return: true, id });
                }
            }
            if let Kind::Conflict(_) = op.kind {
                self.conflicts.push(id);
            }
        }
        self.events.sort_unstable();
        self.conflicts.sort_unstable_by_key(|id| self.ops[*id as usize].called);
    }

    fn build_blocks(&mut self) {
        for index in 0..self.ops.len() {
            // Follow the CAS chain back to an operation that has a block or is a plain write, then assign its block to
            // the chain.
            let mut chain = Vec::new();
            let mut next = index;
            while self.ops[next].required && self.ops[next].block == u32::MAX {
                match self.ops[next].kind {
                    // A chain longer than the number of operations is a cycle, which can never be placed.
                    Kind::Cas(expected) if expected != NEVER && expected != ABSENT && chain.len() <= self.ops.len() => {
                        chain.push(next);
                        next = expected as usize - 1;
                    }
                    Kind::Write | Kind::Cas(_) => {
                        self.ops[next].block = self.blocks.len() as u32;
                        self.blocks.push(Block {
                            first: next as u32,
                            min_returned: u64::MAX,
                            max_called: 0,
                            max_returned: 0,
                            referenced: false,
                        });
                    }
                    Kind::Read(_) | Kind::Conflict(_) => break,
                }
            }
            let block = self.ops[next].block;
            for id in chain {
                self.ops[id].block = block;
            }
        }
        self.compute_block_bounds();
    }

    fn compute_block_bounds(&mut self) {
        for index in 0..self.ops.len() {
            let (op, block) = (&self.ops[index], self.block_of(&self.ops[index]));
            let Some(block) = self.blocks.get_mut(block as usize) else { continue };
            block.min_returned = block.min_returned.min(op.returned);
            block.max_called = block.max_called.max(op.called);
            block.referenced |= op.referenced;
            if op.returned != u64::MAX {
                block.max_returned = block.max_returned.max(op.returned);
            }
        }
        let ids = 0..self.blocks.len() as u32;
        self.by_returned = ids.clone().collect();
        self.by_returned.sort_unstable_by_key(|id| self.blocks[*id as usize].min_returned);
        self.referenced_blocks = ids.filter(|id| self.blocks[*id as usize].referenced).collect();
        self.referenced_blocks.sort_unstable_by_key(|id| self.blocks[*id as usize].max_called);
    }

    /// Returns the block of a write, or of the write whose value a read observed.
    pub(super) fn block_of(&self, op: &Op) -> u32 {
        match op.kind {
            Kind::Read(expected) if expected != NEVER && expected != ABSENT => self.ops[expected as usize - 1].block,
            _ => op.block,
        }
    }

    /// Returns an operation that observed a value that no write can have produced, which rules out every order.
    pub(super) fn find_impossible_op(&self) -> Option<&Op> {
        self.ops.iter().find(|op| op.required && matches!(op.kind, Kind::Read(NEVER) | Kind::Cas(NEVER | ABSENT)))
    }

    fn sort_spares(&mut self) {
        for (op, id) in self.ops.iter().zip(0..) {
            match op.kind {
                _ if op.required => {}
                _ if !op.is_spare() => self.optional_referenced.push(id),
                Kind::Write => self.spare_writes.push(id),
                Kind::Cas(expected) => self.spare_cas.push((expected, id)),
                Kind::Read(_) | Kind::Conflict(_) => {}
            }
        }
        self.spare_writes.sort_unstable_by_key(|id| self.ops[*id as usize].called);
        self.spare_cas.sort_unstable_by_key(|(expected, id)| (*expected, self.ops[*id as usize].called));
    }
}

/// Marks a write with an unknown outcome as required if its value was observed: by a read, by a successful CAS, or
/// transitively by a CAS that this function marks as required.
fn mark_required(raw_ops: &mut [RawOp], writers: &BTreeMap<Value, usize>) {
    let mut found: Vec<Value> = Vec::new();
    for raw in raw_ops.iter() {
        match raw.raw_kind {
            RawKind::Read(Some(value)) => found.push(value),
            RawKind::Cas { from, .. } if raw.required => found.push(from),
            _ => {}
        }
    }
    let mut seen: BTreeSet<Value> = BTreeSet::new();
    while let Some(value) = found.pop() {
        if !seen.insert(value) {
            continue;
        }
        if let Some(raw) = writers.get(&value).and_then(|index| raw_ops.get_mut(*index)) {
            raw.required = true;
            if let RawKind::Cas { from, .. } = raw.raw_kind {
                found.push(from);
            }
        }
    }
}

/// Drops the optional writes that cannot explain a conflict.
///
/// This is sound. Suppose that an optional write `u` is part of a valid order. Values are unique, so only `u` produces
/// its state, and no read or successful CAS observed that state. Hence only conflicts can lie between `u` and the next
/// write. If none does, the order is also valid without `u`. If one does, `u` may be its cause, so `u` is kept if any
/// conflict returned after `u` was invoked. The same argument applies to an optional CAS on `u`'s value.
fn prune(raw_ops: &mut Vec<RawOp>) {
    let conflicts = raw_ops.iter().filter(|raw| matches!(raw.raw_kind, RawKind::Conflict(_)));
    let last = conflicts.map(|raw| raw.returned).max();
    raw_ops.retain(|raw| raw.required || last.is_some_and(|last| last >= raw.called));
}
