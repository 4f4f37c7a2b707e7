//! An Elle-style checker for list appends. Reads reveal the order of each list's appends; that order and real time give
//! a dependency graph; a cycle in the graph means that no valid order exists. Revisions are ignored.
//!
//! Invariant: an edge is added only if every order that explains the responses has it, so every cycle is an anomaly.

mod graph;

use std::collections::{BTreeMap, BTreeSet};

use self::graph::Graph;
use super::{Findings, index_writers, is_list, nothing_to_check};
use crate::history::{Answer, Call, Key, Operation, Value, Verdict};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::checker::append::*;

/// Checks that some order of the appends and list reads explains every response and respects real time.
#[must_use]
pub fn check_lists(history: &[Operation]) -> Verdict {
    if !history.iter().any(|op| op.is_done() && is_list(&op.call)) {
        return nothing_to_check("operation on a list");
    }
    let appended_value = |call: &Call| if let Call::Append(_, value) = call { Some(*value) } else { None };
    let writers = match index_writers(history, appended_value) {
        Ok(writers) => writers,
        Err(verdict) => return verdict,
    };
    let mut checker = ListChecker { history, writers, keys: BTreeMap::new(), findings: Findings::default() };
    checker.collect_operations();
    let keys = std::mem::take(&mut checker.keys);
    for (key, list) in &keys {
        checker.check_values(key, list);
        checker.check_lost(key, list);
    }
    checker.check_cycles(&keys);
    checker.findings.verdict()
}

/// The observations of one list.
#[derive(Default)]
struct ObservedList<'a> {
    /// The longest version that was read. It defines the order of the appends.
    longest: &'a [Value],
    /// Index of the operation that read `longest`.
    longest_read: usize,
    /// The index of each read and the values that it returned.
    reads: Vec<(usize, &'a [Value])>,
    /// Indices of the acknowledged appends.
    acked: Vec<usize>,
}

impl ObservedList<'_> {
    fn is_prefix(&self, values: &[Value]) -> bool {
        self.longest.starts_with(values)
    }
}

type ListsByKey<'a> = BTreeMap<&'a Key, ObservedList<'a>>;

struct ListChecker<'a> {
    history: &'a [Operation],
    writers: BTreeMap<Value, usize>,
    keys: ListsByKey<'a>,
    findings: Findings,
}

impl<'a> ListChecker<'a> {
    fn collect_operations(&mut self) {
        for (index, op) in self.history.iter().enumerate() {
            match (&op.call, &op.answer) {
                (Call::Append(key, _), Answer::Done { .. }) => self.keys.entry(key).or_default().acked.push(index),
                (Call::ReadLists(requested), Answer::Lists { lists, .. }) => {
                    let requested: BTreeSet<&'a Key> = requested.iter().chain(lists.keys()).collect();
                    for key in requested {
                        let values = lists.get(key).map(Vec::as_slice).unwrap_or_default();
                        let list = self.keys.entry(key).or_default();
                        list.reads.push((index, values));
                        if values.len() > list.longest.len() {
                            (list.longest, list.longest_read) = (values, index);
                        }
                    }
                }
                _ => {}
            }
        }
    }

    fn called(&self, index: usize) -> u64 {
        self.history.get(index).map_or(0, |op| op.called)
    }

    fn returned(&self, index: usize) -> u64 {
        self.history.get(index).map_or(u64::MAX, |op| op.returned)
    }

    /// Checks that every read is a prefix of the longest one, and that each value was appended to this list and occurs
    /// once.
    fn check_values(&mut self, key: &Key, list: &ObservedList<'_>) {
        for (index, values) in &list.reads {
            // Checking the longest read covers all of its prefixes.
            if list.is_prefix(values) && *index != list.longest_read {
                continue;
            }
            if !list.is_prefix(values) {
                let offset =
                    values.iter().zip(list.longest).take_while(|(actual, expected)| actual == expected).count();
                let (actual, expected) = (values.get(offset), list.longest.get(offset));
                let message = format!(
                    "{key}: at position {offset}, operation {index} read {actual:?} but operation {} read {expected:?}",
                    list.longest_read
                );
                self.findings.add("incompatible-order", &[*index, list.longest_read], message);
            }
            let mut seen = BTreeSet::new();
            for value in *values {
                if !seen.insert(*value) {
                    let message = format!("{key}: operation {index} read {value} twice");
                    self.findings.add("duplicate", &[*index], message);
                }
                self.check_value(key, *index, *value);
            }
        }
    }

    fn check_value(&mut self, key: &Key, index: usize, value: Value) {
        let Some(writer) = self.writers.get(&value).copied() else {
            let message = format!("{key}: operation {index} read {value}, which was never appended");
            self.findings.add("phantom-value", &[index], message);
            return;
        };
        let Some(Operation { call: Call::Append(target_key, _), answer, .. }) = self.history.get(writer) else {
            return;
        };
        if target_key != key {
            let message =
                format!("{key}: operation {index} read {value}, which operation {writer} appended to {target_key}");
            self.findings.add("phantom-value", &[index, writer], message);
        } else if matches!(answer, Answer::Refused(_)) {
            let message = format!("{key}: operation {index} read {value}, whose append {writer} was rejected");
            self.findings.add("refused-write-visible", &[index, writer], message);
        }
    }

    /// Checks that every read includes all appends that were acknowledged before it was invoked.
    fn check_lost(&mut self, key: &Key, list: &ObservedList<'_>) {
        let positions: BTreeMap<Value, usize> =
            list.longest.iter().zip(0..).map(|(value, offset)| (*value, offset)).collect();
        let mut acked = list.acked.clone();
        acked.sort_by_key(|index| self.returned(*index));
        // For each prefix of `acked`: the highest list position among its appends, and the append at that position.
        let mut furthest: Vec<(usize, usize)> = Vec::with_capacity(acked.len());
        for index in &acked {
            let position = match self.history.get(*index).map(|op| &op.call) {
                Some(Call::Append(_, value)) => positions.get(value).copied().unwrap_or(usize::MAX),
                _ => continue,
            };
            furthest.push(furthest.last().copied().max(Some((position, *index))).unwrap_or_default());
        }
        for (index, values) in &list.reads {
            // A read that is not a prefix has already been reported, and the positions do not apply to it.
            if !list.is_prefix(values) {
                continue;
            }
            let called = self.called(*index);
            let before = acked.partition_point(|append| self.returned(*append) < called);
            let last = before.checked_sub(1).and_then(|offset| furthest.get(offset));
            if let Some((_, lost)) = last.filter(|(position, _)| *position >= values.len()) {
                let message =
                    format!("{key}: operation {index} is missing append {lost}, which was acknowledged earlier");
                self.findings.add("lost-write", &[*index, *lost], message);
            }
        }
    }

    /// Builds the dependency graph and reports its cycles. The first nodes of the graph are the operations.
    fn check_cycles(&mut self, keys: &ListsByKey<'_>) {
        let mut graph = Graph::new(self.history.len());
        for list in keys.values() {
            let appends: Vec<Option<usize>> =
                list.longest.iter().map(|value| self.writers.get(value).copied()).collect();
            // Acknowledged appends that no read observed come after all observed ones.
            let end = graph.add_node();
            let observed: BTreeSet<usize> = appends.iter().copied().flatten().collect();
            for append in list.acked.iter().filter(|append| !observed.contains(append)) {
                graph.add_edge(end, *append);
            }
            let node =
                |offset: usize| if offset < appends.len() { appends.get(offset).copied().flatten() } else { Some(end) };
            for offset in 0..appends.len() {
                if let (Some(current), Some(next)) = (node(offset), node(offset + 1)) {
                    graph.add_edge(current, next);
                }
            }
            for (index, values) in list.reads.iter().filter(|(_, values)| list.is_prefix(values)) {
                if let Some(last) = values.len().checked_sub(1).and_then(&node) {
                    graph.add_edge(last, *index);
                }
                if let Some(next) = node(values.len()) {
                    graph.add_edge(*index, next);
                }
            }
        }
        self.add_real_time(&mut graph);
        for cycle in graph.cycles() {
            let message = format!("operations {cycle:?} form a dependency cycle");
            self.findings.add("cycle", &cycle, message);
        }
    }

    /// Adds real-time edges in O(n log n), using a chain with one node per completion. An operation precedes its own
    /// completion, and follows the last completion before its invocation.
    fn add_real_time(&self, graph: &mut Graph) {
        let ops = self.history.iter().enumerate().filter(|(_, op)| is_list(&op.call));
        let mut completions: Vec<(u64, usize)> =
            ops.clone().filter(|(_, op)| op.is_done()).map(|(index, op)| (op.returned, index)).collect();
        completions.sort_unstable();
        let nodes: Vec<usize> = completions.iter().map(|_| graph.add_node()).collect();
        for (((_, index), node), next) in
            completions.iter().zip(&nodes).zip(nodes.iter().skip(1).map(Some).chain([None]))
        {
            graph.add_edge(*index, *node);
            if let Some(next) = next {
                graph.add_edge(*node, *next);
            }
        }
        for (index, op) in ops {
            let before = completions.partition_point(|(returned, _)| *returned < op.called);
            if let Some(node) = before.checked_sub(1).and_then(|offset| nodes.get(offset)) {
                graph.add_edge(*node, index);
            }
        }
    }
}
