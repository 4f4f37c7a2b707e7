//! The WGL linearizability checker for registers: Wing and Gong's search with Lowe's memoization of (placed operations,
//! state). An operation is *placed* when it is appended to the candidate linearization. Linearizability is a local
//! property, so each register is checked separately. Only values are used, so the checker also catches a cluster whose
//! revisions are wrong but self-consistent.
//!
//! Values are unique, so a register never returns to an earlier state. This prunes almost all choices: unless a CAS was
//! rejected with a conflict, the search never backtracks.
//!
//! Invariant: a choice is pruned only if it cannot lead to a linearization, or if another choice leads to one whenever
//! it does.

mod diagnosis;
mod plan;

use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::lock::ignore_poison;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use self::diagnosis::{Cause, Diagnosis};
use self::plan::{Kind, Op, Plan, State};
use super::{Findings, is_register, nothing_to_check};
use crate::history::{Call, Key, Operation, Verdict};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::checker::wgl::*;

/// Prefix of the rejection reason of a CAS that found a different value. Other rejections reveal nothing about the
/// state.
pub const CONFLICT: &str = "conflict";
/// Maximum number of search steps per register.
pub const BUDGET: u64 = 20_000_000;
/// Minimum history length for a parallel search. Below it, threads cost more than they save.
const PARALLEL_THRESHOLD: usize = 5_000;

/// Checks that each register's operations have an order that explains every response and respects real time. Returns
/// [`Verdict::Unknown`] with the registers whose search exceeded [`BUDGET`] steps.
#[must_use]
pub fn check_registers(history: &[Operation]) -> Verdict {
    check_registers_with_budget(history, BUDGET)
}

/// Like [`check_registers`], with a custom limit of steps per register.
#[must_use]
pub fn check_registers_with_budget(history: &[Operation], budget: u64) -> Verdict {
    let mut keys: BTreeMap<&Key, Vec<usize>> = BTreeMap::new();
    for (index, op) in history.iter().enumerate() {
        if let Call::Write(key, _) | Call::Read(key) | Call::Cas { key, .. } = &op.call {
            keys.entry(key).or_default().push(index);
        }
    }
    if !history.iter().any(|op| op.is_done() && is_register(&op.call)) {
        return nothing_to_check("operation on a register");
    }
    let keys: Vec<(&Key, Vec<usize>)> = keys.into_iter().collect();
    let mut findings = Findings::default();
    let mut unknown = Vec::new();
    for (key, outcome) in search_all(history, &keys, budget) {
        match outcome {
            Outcome::Linearizable => {}
            Outcome::Unknown(reason) => unknown.push(format!("{key}: {reason}")),
            Outcome::NotLinearizable(diagnosis) => {
                findings.add("not-linearizable", &diagnosis.operations(), diagnosis.describe(history, key))
            }
        }
    }
    match findings.verdict() {
        Verdict::Valid if !unknown.is_empty() => Verdict::Unknown(unknown.join("; ")),
        verdict => verdict,
    }
}

fn search_all<'a>(history: &[Operation], keys: &[(&'a Key, Vec<usize>)], budget: u64) -> Vec<(&'a Key, Outcome)> {
    if history.len() < PARALLEL_THRESHOLD {
        return keys.iter().map(|(key, indices)| (*key, search_register(history, indices, budget))).collect();
    }
    let next = AtomicUsize::new(0);
    let outcomes = Mutex::new(Vec::with_capacity(keys.len()));
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from).min(keys.len()) {
            scope.spawn(|| {
                while let Some((key, indices)) = keys.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let outcome = search_register(history, indices, budget);
                    outcomes.locked().push((*key, outcome));
                }
            });
        }
    });
    let mut outcomes = ignore_poison(outcomes.into_inner());
    outcomes.sort_unstable_by_key(|(key, _)| *key);
    outcomes
}

fn search_register(history: &[Operation], indices: &[usize], budget: u64) -> Outcome {
    match Plan::new(history, indices) {
        Ok(plan) => match plan.find_impossible_op() {
            Some(op) => Outcome::NotLinearizable(Diagnosis {
                failed_op: op.history_index,
                cause: Cause::NeverWritten,
                ..Diagnosis::default()
            }),
            None => Search::new(&plan).run(budget),
        },
        Err(reason) => Outcome::Unknown(reason),
    }
}

enum Outcome {
    Linearizable,
    NotLinearizable(Diagnosis),
    Unknown(String),
}

/// The part of the search state that is saved for backtracking, because it cannot be restored from the trail.
#[derive(Clone)]
struct Cursor {
    state: State,
    /// Hash of the set of placed operations, excluding spares.
    hash: u128,
    /// Index of the next event. If it is a return, its operation is not placed yet, so no operation invoked later may
    /// be placed.
    event: usize,
    /// Required operations that have been invoked but not placed.
    pending: Vec<u32>,
    /// Number of the plan's `spare_writes` that are placed.
    spares_placed: usize,
    /// Indices of the first unplaced entry of the plan's `by_returned`, `referenced_blocks` and `conflicts`.
    block: usize,
    referenced_block: usize,
    conflict: usize,
}

/// A choice point that the search can backtrack to.
struct Frame {
    cursor: Cursor,
    /// Length of the search's trail at this point.
    trail: usize,
    choices: Vec<u32>,
}

/// The dead end with the most placed operations, kept for the error report.
struct DeepestDeadEnd {
    placed: usize,
    cursor: Cursor,
    last_placed: Vec<u32>,
    /// A block whose write is pending, and another block that must precede it.
    blocked: Option<(u32, u32)>,
}

enum NextStep {
    Place(u32),
    Choose(Vec<u32>),
    DeadEnd,
}

/// The search over one register. Invariant: IDs, states and blocks come from the plan, so indexing by them cannot fail.
struct Search<'a> {
    plan: &'a Plan,
    cursor: Cursor,
    placed: Vec<bool>,
    /// Per state: the number of unplaced reads, and of unplaced required CAS operations, that observed it.
    reads: Vec<u32>,
    cas: Vec<u32>,
    /// IDs of the placed operations, in order. Backtracking undoes its tail.
    trail: Vec<u32>,
    frames: Vec<Frame>,
    /// The (placed set, state) pairs that failed or are being tried, each with the fewest spare writes used to reach
    /// it. A visit with fewer is still worth trying. A set covers the required and the referenced operations and is
    /// stored as a 128-bit hash: a collision among the at most 2^25 sets of a search is less likely than a memory
    /// error.
    visited: BTreeMap<(u128, State), usize>,
    deepest: Option<DeepestDeadEnd>,
}

impl<'a> Search<'a> {
    fn new(plan: &'a Plan) -> Self {
        let pending = Vec::new();
        let cursor = Cursor {
            state: plan::ABSENT,
            hash: 0,
            event: 0,
            pending,
            spares_placed: 0,
            block: 0,
            referenced_block: 0,
            conflict: 0,
        };
        Self {
            plan,
            cursor,
            placed: vec![false; plan.ops.len()],
            reads: plan.reads.clone(),
            cas: plan.cas.clone(),
            trail: Vec::new(),
            frames: Vec::new(),
            visited: BTreeMap::new(),
            deepest: None,
        }
    }

    fn run(mut self, budget: u64) -> Outcome {
        for _ in 0..budget {
            self.place_read_only_ops();
            if self.cursor.event == self.plan.events.len() {
                // Only required writes with an unknown outcome have no return event. None of them can be unplaced,
                // because the operations that observed them are placed.
                return Outcome::Linearizable;
            }
            match self.next_step() {
                NextStep::Place(id) => self.place(id),
                NextStep::Choose(choices) => {
                    self.frames.push(Frame { cursor: self.cursor.clone(), trail: self.trail.len(), choices });
                    self.backtrack();
                }
                NextStep::DeadEnd => {
                    self.record_dead_end();
                    if !self.backtrack() {
                        return Outcome::NotLinearizable(self.explain());
                    }
                }
            }
        }
        Outcome::Unknown(format!("gave up after {budget} steps with {} operations", self.plan.ops.len()))
    }

    /// Consumes all invocations up to the next unplaced return, and places the reads and conflicts that match the
    /// current state. They do not change the state, so placing them as early as possible is always safe.
    fn place_read_only_ops(&mut self) {
        let plan = self.plan;
        loop {
            while let Some(event) = plan.events.get(self.cursor.event) {
                match (event.is_return, self.placed[event.id as usize]) {
                    (false, false) => self.cursor.pending.push(event.id),
                    (true, false) => break,
                    (_, true) => {}
                }
                self.cursor.event += 1;
            }
            let before = self.trail.len();
            let mut position = 0;
            while let Some(id) = self.cursor.pending.get(position).copied() {
                let fits = match plan.ops[id as usize].kind {
                    Kind::Read(expected) => expected == self.cursor.state,
                    Kind::Conflict(expected) => expected != self.cursor.state,
                    Kind::Write | Kind::Cas(_) => false,
                };
                if fits {
                    self.place(id);
                } else {
                    position += 1;
                }
            }
            if self.trail.len() == before {
                break;
            }
        }
        self.cursor.block = skip_while(self.cursor.block, &plan.by_returned, |block| self.is_started(block));
        self.cursor.referenced_block =
            skip_while(self.cursor.referenced_block, &plan.referenced_blocks, |block| self.is_started(block));
        self.cursor.conflict = skip_while(self.cursor.conflict, &plan.conflicts, |id| self.placed[id as usize]);
    }

    fn is_started(&self, block: u32) -> bool {
        self.placed[self.plan.blocks[block as usize].first as usize]
    }

    fn next_step(&mut self) -> NextStep {
        let state = self.cursor.state as usize;
        if self.reads[state] > 0 || self.cas[state] > 1 {
            return NextStep::DeadEnd;
        }
        let pending = self.cursor.pending.iter().copied();
        if self.cas[state] == 1 {
            let expects_current_state = |id: &u32| self.plan.ops[*id as usize].kind == Kind::Cas(self.cursor.state);
            return pending.clone().find(expects_current_state).map_or(NextStep::DeadEnd, NextStep::Place);
        }
        let block = |id: &u32| self.plan.ops[*id as usize].block;
        let is_write = |id: &u32| self.plan.ops[*id as usize].kind == Kind::Write;
        let mut choices: Vec<u32> =
            pending.clone().filter(|id| is_write(id) && self.predecessor(block(id)).is_none()).collect();
        if let Some(id) = choices.iter().find(|id| self.is_safe(block(id))) {
            return NextStep::Place(*id);
        }
        choices.sort_unstable_by_key(|id| self.plan.blocks[block(id) as usize].min_returned);
        // Conflicts that are still pending need a different state, which an optional write may provide.
        if pending.clone().any(|id| matches!(self.plan.ops[id as usize].kind, Kind::Conflict(_))) {
            self.add_spares(&mut choices);
        }
        match choices.as_slice() {
            [] => NextStep::DeadEnd,
            [only] if self.frames.is_empty() => NextStep::Place(*only),
            _ if self.visit() => NextStep::Choose(choices),
            _ => NextStep::DeadEnd,
        }
    }

    /// Records the current position, and returns whether it is new or was only reached with more spare writes used. All
    /// unreferenced values count as the same state.
    fn visit(&mut self) -> bool {
        let writer = self.cursor.state.checked_sub(1).and_then(|id| self.plan.ops.get(id as usize));
        let state = if writer.is_some_and(Op::is_spare) { plan::NEVER } else { self.cursor.state };
        let fewest = self.visited.entry((self.cursor.hash, state)).or_insert(usize::MAX);
        let is_new = *fewest > self.cursor.spares_placed;
        *fewest = self.cursor.spares_placed.min(*fewest);
        is_new
    }

    /// Returns an unstarted block that must precede `block`, because one of its operations returned before an operation
    /// of `block` was invoked.
    fn predecessor(&self, block: u32) -> Option<u32> {
        let rest = self.plan.by_returned.get(self.cursor.block..).unwrap_or_default();
        let first = rest.iter().copied().find(|other| *other != block && !self.is_started(*other));
        let max_called = self.plan.blocks[block as usize].max_called;
        first.filter(|other| self.plan.blocks[*other as usize].min_returned < max_called)
    }

    /// Returns whether `block`, which has no [`Self::predecessor`], can be placed next without trying alternatives.
    ///
    /// Take any valid order from here and move the block to the front. Real time allows this, and the other blocks
    /// still observe their own states. Only conflicts can become invalid: those that came before the end of the block,
    /// and those that came directly after it and now follow a block whose value they expect. This function rules out
    /// both.
    fn is_safe(&self, block: u32) -> bool {
        let candidate = &self.plan.blocks[block as usize];
        let conflict = self.plan.conflicts.get(self.cursor.conflict);
        if conflict.is_some_and(|id| self.plan.ops[*id as usize].called <= candidate.max_returned) {
            return false;
        }
        let rest = self.plan.referenced_blocks.get(self.cursor.referenced_block..).unwrap_or_default();
        let first = rest.iter().find(|other| **other != block && !self.is_started(**other));
        first.is_none_or(|other| self.plan.blocks[*other as usize].max_called > candidate.min_returned)
    }

    /// Adds optional writes to `choices`. They are only useful directly before a conflict. Among the unreferenced ones,
    /// a CAS is preferred because it is useless in any other state; the plain writes are interchangeable.
    fn add_spares(&self, choices: &mut Vec<u32>) {
        let now = self.plan.events.get(self.cursor.event).map_or(0, |event| event.time);
        let is_available = |id: u32| !self.placed[id as usize] && self.plan.ops[id as usize].called <= now;
        let start = self.plan.spare_cas.partition_point(|(expected, _)| *expected < self.cursor.state);
        let candidates = self.plan.spare_cas.get(start..).unwrap_or_default();
        let mut cas = candidates.iter().take_while(|(expected, _)| *expected == self.cursor.state).map(|(_, id)| *id);
        if let Some(id) = cas.find(|id| is_available(*id)) {
            choices.push(id);
        } else if let Some(id) = self.plan.spare_writes.get(self.cursor.spares_placed).filter(|id| is_available(**id)) {
            choices.push(*id);
        }
        for id in self.plan.optional_referenced.iter().copied().filter(|id| is_available(*id)) {
            match self.plan.ops[id as usize].kind {
                Kind::Cas(expected) if expected != self.cursor.state => {}
                _ => choices.push(id),
            }
        }
    }

    fn place(&mut self, id: u32) {
        let op = &self.plan.ops[id as usize];
        self.placed[id as usize] = true;
        self.trail.push(id);
        if !op.is_spare() {
            self.cursor.hash ^= u128::from(mix(u64::from(id) * 2)) << 64 | u128::from(mix(u64::from(id) * 2 + 1));
        }
        if op.required
            && let Some(position) = self.cursor.pending.iter().position(|other| *other == id)
        {
            self.cursor.pending.swap_remove(position);
        }
        if self.plan.spare_writes.get(self.cursor.spares_placed) == Some(&id) {
            self.cursor.spares_placed += 1;
        }
        match op.kind {
            Kind::Read(expected) => self.reads[expected as usize] -= 1,
            Kind::Cas(expected) if op.required => self.cas[expected as usize] -= 1,
            _ => {}
        }
        if matches!(op.kind, Kind::Write | Kind::Cas(_)) {
            self.cursor.state = id + 1;
        }
    }

    /// Returns to the latest choice point with an untried choice and places it. Returns `false` if there is none.
    fn backtrack(&mut self) -> bool {
        while let Some(frame) = self.frames.last_mut() {
            for id in self.trail.drain(frame.trail..) {
                let op = &self.plan.ops[id as usize];
                self.placed[id as usize] = false;
                match op.kind {
                    Kind::Read(expected) => self.reads[expected as usize] += 1,
                    Kind::Cas(expected) if op.required => self.cas[expected as usize] += 1,
                    _ => {}
                }
            }
            self.cursor.clone_from(&frame.cursor);
            if frame.choices.is_empty() {
                self.frames.pop();
                continue;
            }
            let id = frame.choices.remove(0);
            self.place(id);
            return true;
        }
        false
    }

    fn record_dead_end(&mut self) {
        let placed = self.trail.len();
        if self.deepest.as_ref().is_some_and(|best| best.placed >= placed) {
            return;
        }
        let last = self.trail.iter().rev().take(Diagnosis::MAX_LAST_PLACED).rev().copied().collect();
        let writes = self.cursor.pending.iter().map(|id| &self.plan.ops[*id as usize]);
        let blocks = writes.filter(|op| op.kind == Kind::Write).map(|op| op.block);
        let blocked = blocks.filter_map(|block| Some((block, self.predecessor(block)?)));
        let blocked = blocked.min_by_key(|(block, _)| self.plan.blocks[*block as usize].min_returned);
        self.deepest = Some(DeepestDeadEnd { placed, cursor: self.cursor.clone(), last_placed: last, blocked });
    }

    fn explain(&self) -> Diagnosis {
        let Some(DeepestDeadEnd { placed, cursor, last_placed, blocked }) = &self.deepest else {
            return Diagnosis::default();
        };
        let ops = &self.plan.ops;
        let history_index = |id: &u32| ops[*id as usize].history_index;
        let mut diagnosis = Diagnosis {
            placed: *placed,
            total: ops.iter().filter(|op| op.required).count(),
            failed_op: self.plan.events.get(cursor.event).map_or(0, |event| history_index(&event.id)),
            cause: Cause::NoChoice,
            pending: cursor.pending.iter().map(history_index).collect(),
            last_placed: last_placed.iter().map(history_index).collect(),
        };
        // Reads of this state that were invoked before the next return are placed, so only later ones can be unplaced.
        let is_late = |called: u64| self.plan.events.get(cursor.event).is_some_and(|event| called > event.time);
        let reads = ops.iter().filter(|op| op.kind == Kind::Read(cursor.state) && is_late(op.called));
        let cas = ops.iter().filter(|op| op.required && op.kind == Kind::Cas(cursor.state));
        let dependents: Vec<usize> =
            reads.max_by_key(|op| op.called).into_iter().chain(cas).map(|op| op.history_index).collect();
        let block_ops = |block: u32| ops.iter().filter(move |op| self.plan.block_of(op) == block);
        if !dependents.is_empty() {
            diagnosis.cause = Cause::StateStillNeeded(dependents);
        } else if let Some((block, before)) = blocked
            && let Some(failed_op) = block_ops(*block).max_by_key(|op| op.called)
            && let Some(other) = block_ops(*before).min_by_key(|op| op.returned)
        {
            let write = history_index(&self.plan.blocks[*block as usize].first);
            (diagnosis.failed_op, diagnosis.cause) =
                (failed_op.history_index, Cause::InvokedTooLate { write, other: other.history_index });
        }
        diagnosis
    }
}

fn skip_while(from: usize, list: &[u32], done: impl Fn(u32) -> bool) -> usize {
    let rest = list.get(from..).unwrap_or_default();
    from + rest.iter().take_while(|id| done(**id)).count()
}

/// SplitMix64's mixing function, which maps each input to a pseudorandom number.
fn mix(seed: u64) -> u64 {
    let mut z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
