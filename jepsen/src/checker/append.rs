//! An Elle-style checker for list appends. Reads reveal the order of each list's appends; that order and real time give
//! a dependency graph; a cycle in the graph means that no valid order exists. Revisions are ignored.
//!
//! Invariant: an edge is added only if every order that explains the responses has it, so every cycle is an anomaly.

mod graph;

use std::collections::{BTreeMap, BTreeSet};

use self::graph::Graph;
use super::{Findings, is_list, nothing, writers};
use crate::history::{Answer, Call, Key, Operation, Value, Verdict};

/// Checks that some order of the appends and list reads explains every response and respects real time.
#[must_use]
pub fn lists(history: &[Operation]) -> Verdict {
    if !history.iter().any(|op| op.is_done() && is_list(&op.call)) {
        return nothing("operation on a list");
    }
    let written = |call: &Call| if let Call::Append(_, value) = call { Some(*value) } else { None };
    let writers = match writers(history, written) {
        Ok(writers) => writers,
        Err(verdict) => return verdict,
    };
    let mut lists = Lists { history, writers, keys: BTreeMap::new(), findings: Findings::default() };
    lists.gather();
    let keys = std::mem::take(&mut lists.keys);
    for (key, list) in &keys {
        lists.check_values(key, list);
        lists.check_lost(key, list);
    }
    lists.check_cycles(&keys);
    lists.findings.verdict()
}

/// The observations of one list.
#[derive(Default)]
struct List<'a> {
    /// The longest version that was read. It defines the order of the appends.
    longest: &'a [Value],
    /// Index of the operation that read `longest`.
    by: usize,
    /// The index of each read and the values that it returned.
    reads: Vec<(usize, &'a [Value])>,
    /// Indices of the acknowledged appends.
    acked: Vec<usize>,
}

impl List<'_> {
    fn is_prefix(&self, values: &[Value]) -> bool {
        self.longest.starts_with(values)
    }
}

type Keys<'a> = BTreeMap<&'a Key, List<'a>>;

struct Lists<'a> {
    history: &'a [Operation],
    writers: BTreeMap<Value, usize>,
    keys: Keys<'a>,
    findings: Findings,
}

impl<'a> Lists<'a> {
    fn gather(&mut self) {
        for (place, op) in self.history.iter().enumerate() {
            match (&op.call, &op.answer) {
                (Call::Append(key, _), Answer::Done { .. }) => self.keys.entry(key).or_default().acked.push(place),
                (Call::ReadLists(asked), Answer::Lists { lists, .. }) => {
                    let asked: BTreeSet<&'a Key> = asked.iter().chain(lists.keys()).collect();
                    for key in asked {
                        let values = lists.get(key).map(Vec::as_slice).unwrap_or_default();
                        let list = self.keys.entry(key).or_default();
                        list.reads.push((place, values));
                        if values.len() > list.longest.len() {
                            (list.longest, list.by) = (values, place);
                        }
                    }
                }
                _ => {}
            }
        }
    }

    fn called(&self, place: usize) -> u64 {
        self.history.get(place).map_or(0, |op| op.called)
    }

    fn returned(&self, place: usize) -> u64 {
        self.history.get(place).map_or(u64::MAX, |op| op.returned)
    }

    /// Checks that every read is a prefix of the longest one, and that each value was appended to this list and occurs
    /// once.
    fn check_values(&mut self, key: &Key, list: &List<'_>) {
        for (place, values) in &list.reads {
            // Checking the longest read covers all of its prefixes.
            if list.is_prefix(values) && *place != list.by {
                continue;
            }
            if !list.is_prefix(values) {
                let at = values.iter().zip(list.longest).take_while(|(one, two)| one == two).count();
                let (one, two) = (values.get(at), list.longest.get(at));
                let what = format!(
                    "{key}: at position {at}, operation {place} read {one:?} but operation {} read {two:?}",
                    list.by
                );
                self.findings.add("incompatible-order", &[*place, list.by], what);
            }
            let mut seen = BTreeSet::new();
            for value in *values {
                if !seen.insert(*value) {
                    let what = format!("{key}: operation {place} read {value} twice");
                    self.findings.add("duplicate", &[*place], what);
                }
                self.check_value(key, *place, *value);
            }
        }
    }

    fn check_value(&mut self, key: &Key, place: usize, value: Value) {
        let Some(writer) = self.writers.get(&value).copied() else {
            let what = format!("{key}: operation {place} read {value}, which was never appended");
            self.findings.add("phantom-value", &[place], what);
            return;
        };
        let Some(Operation { call: Call::Append(to, _), answer, .. }) = self.history.get(writer) else { return };
        if to != key {
            let what = format!("{key}: operation {place} read {value}, which operation {writer} appended to {to}");
            self.findings.add("phantom-value", &[place, writer], what);
        } else if matches!(answer, Answer::Refused(_)) {
            let what = format!("{key}: operation {place} read {value}, whose append {writer} was rejected");
            self.findings.add("refused-write-visible", &[place, writer], what);
        }
    }

    /// Checks that every read includes all appends that were acknowledged before it was invoked.
    fn check_lost(&mut self, key: &Key, list: &List<'_>) {
        let positions: BTreeMap<Value, usize> = list.longest.iter().zip(0..).map(|(value, at)| (*value, at)).collect();
        let mut acked = list.acked.clone();
        acked.sort_by_key(|place| self.returned(*place));
        // For each prefix of `acked`: the highest list position among its appends, and the append at that position.
        let mut furthest: Vec<(usize, usize)> = Vec::with_capacity(acked.len());
        for place in &acked {
            let position = match self.history.get(*place).map(|op| &op.call) {
                Some(Call::Append(_, value)) => positions.get(value).copied().unwrap_or(usize::MAX),
                _ => continue,
            };
            furthest.push(furthest.last().copied().max(Some((position, *place))).unwrap_or_default());
        }
        for (place, values) in &list.reads {
            // A read that is not a prefix has already been reported, and the positions do not apply to it.
            if !list.is_prefix(values) {
                continue;
            }
            let called = self.called(*place);
            let before = acked.partition_point(|append| self.returned(*append) < called);
            let last = before.checked_sub(1).and_then(|at| furthest.get(at));
            if let Some((_, lost)) = last.filter(|(position, _)| *position >= values.len()) {
                let what = format!("{key}: operation {place} is missing append {lost}, which was acknowledged earlier");
                self.findings.add("lost-write", &[*place, *lost], what);
            }
        }
    }

    /// Builds the dependency graph and reports its cycles. The first nodes of the graph are the operations.
    fn check_cycles(&mut self, keys: &Keys<'_>) {
        let mut graph = Graph::new(self.history.len());
        for list in keys.values() {
            let appends: Vec<Option<usize>> =
                list.longest.iter().map(|value| self.writers.get(value).copied()).collect();
            // Acknowledged appends that no read observed come after all observed ones.
            let end = graph.add_node();
            let shown: BTreeSet<usize> = appends.iter().copied().flatten().collect();
            for append in list.acked.iter().filter(|append| !shown.contains(append)) {
                graph.add_edge(end, *append);
            }
            let node = |at: usize| if at < appends.len() { appends.get(at).copied().flatten() } else { Some(end) };
            for at in 0..appends.len() {
                if let (Some(one), Some(next)) = (node(at), node(at + 1)) {
                    graph.add_edge(one, next);
                }
            }
            for (place, values) in list.reads.iter().filter(|(_, values)| list.is_prefix(values)) {
                if let Some(last) = values.len().checked_sub(1).and_then(&node) {
                    graph.add_edge(last, *place);
                }
                if let Some(next) = node(values.len()) {
                    graph.add_edge(*place, next);
                }
            }
        }
        self.add_real_time(&mut graph);
        for cycle in graph.cycles() {
            let what = format!("operations {cycle:?} form a dependency cycle");
            self.findings.add("cycle", &cycle, what);
        }
    }

    /// Adds real-time edges in O(n log n), using a chain with one node per completion. An operation precedes its own
    /// completion, and follows the last completion before its invocation.
    fn add_real_time(&self, graph: &mut Graph) {
        let ops = self.history.iter().enumerate().filter(|(_, op)| is_list(&op.call));
        let mut moments: Vec<(u64, usize)> =
            ops.clone().filter(|(_, op)| op.is_done()).map(|(place, op)| (op.returned, place)).collect();
        moments.sort_unstable();
        let nodes: Vec<usize> = moments.iter().map(|_| graph.add_node()).collect();
        for (((_, place), node), next) in moments.iter().zip(&nodes).zip(nodes.iter().skip(1).map(Some).chain([None])) {
            graph.add_edge(*place, *node);
            if let Some(next) = next {
                graph.add_edge(*node, *next);
            }
        }
        for (place, op) in ops {
            let before = moments.partition_point(|(returned, _)| *returned < op.called);
            if let Some(node) = before.checked_sub(1).and_then(|at| nodes.get(at)) {
                graph.add_edge(*node, place);
            }
        }
    }
}
