//! Who serves what: the newest word of every node, on the server that holds its stream and, reported, on the leader.
//!
//! Kept in memory only. Silence is judged by this process's monotonic clock from the moment a word arrived; a node's own
//! clock counts nowhere. A new leader starts with an empty board and gives every node a fresh grace.

use crate::sync::twins::Twins;
use fairlead_proto::internal::v1::NodeReport;
use fairlead_proto::model::workload::Source;
use fairlead_proto::v1::{NodeProgress, WorkloadReport};
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// Problems of a node's workloads that are kept.
const PROBLEMS: usize = 20;
/// Characters of each.
const PROBLEM: usize = 500;

/// The newest word of one node.
#[derive(Clone, Debug)]
pub struct Word {
    /// Highest revision that its kernel serves.
    pub acknowledged: u64,
    /// Kernel mode.
    pub mode: String,
    /// Why the last revision could not be programmed; empty = no error.
    pub error: String,
    /// Agent's version.
    pub version: String,
    /// Where it shows its metrics, host:port; empty = not known.
    pub metrics: String,
    /// When its certificate ends, seconds since the epoch; 0 = not known.
    pub certificate_ends_s: u64,
    /// Silence after which it counts as dead.
    pub grace: Duration,
    /// When it was last heard.
    pub heard: Instant,
    /// Server that holds its stream.
    pub server: String,
    /// What its agent found on its host.
    pub workloads: Option<WorkloadReport>,
    /// Which run of its agent it is; empty = not told.
    pub run: String,
    /// The node's address, as that says.
    pub address: String,
}

impl Word {
    /// Takes what its agent found on its host, as much of it as is kept.
    pub fn take_workloads(&mut self, mut report: WorkloadReport) {
        report.problems.truncate(PROBLEMS);
        for problem in &mut report.problems {
            *problem = problem.chars().take(PROBLEM).collect();
        }
        report.found.retain(|source, _| Source::named(source).is_some());
        self.workloads = Some(report);
    }

    fn report(&self, node: String, now: Instant) -> NodeReport {
        NodeReport {
            node,
            acknowledged: self.acknowledged,
            mode: self.mode.clone(),
            error: self.error.clone(),
            version: self.version.clone(),
            metrics_address: self.metrics.clone(),
            certificate_ends_s: self.certificate_ends_s,
            grace_seconds: u32::try_from(self.grace.as_secs()).unwrap_or(u32::MAX),
            silent_ms: millis(now.saturating_duration_since(self.heard)),
            workloads: self.workloads.clone(),
            run: self.run.clone(),
            address: self.address.clone(),
        }
    }
}

/// A table of nodes' newest words.
#[derive(Default)]
pub struct Board {
    table: Mutex<Table>,
    /// Since when the leader judges by it.
    judged_since: Mutex<Option<Instant>>,
    twins: Mutex<Twins>,
    changed: Notify,
}

#[derive(Default)]
struct Table {
    words: HashMap<String, Word>,
    /// Nodes whose words changed since they were last reported.
    news: HashSet<String>,
}

impl Board {
    /// Takes a node's word and wakes whoever waits.
    pub fn hear(&self, node: &str, word: Word) {
        self.lock().words.insert(node.to_owned(), word);
        self.change(node, |_| true);
    }

    /// Changes a known node's word; `heard` is set to now.
    pub fn update(&self, node: &str, change: impl FnOnce(&mut Word)) {
        self.change(node, |word| {
            word.heard = Instant::now();
            change(word);
            true
        });
    }

    /// A node serves a later revision without having been told: nothing of it concerned the node. Not a sign of life.
    pub fn advance(&self, node: &str, revision: u64) {
        self.change(node, |word| {
            let advances = word.acknowledged < revision && word.error.is_empty();
            if advances {
                word.acknowledged = revision;
            }
            advances
        });
    }

    /// Changes a known node's word, and tells of it if `change` says that it is news.
    fn change(&self, node: &str, change: impl FnOnce(&mut Word) -> bool) {
        let mut table = self.lock();
        if table.words.get_mut(node).is_some_and(change) {
            table.news.insert(node.to_owned());
            drop(table);
            self.changed.notify_waiters();
        }
    }

    /// Forgets a node whose stream is gone, if it is still the stream of `server`.
    pub fn forget(&self, node: &str, server: &str) {
        let words = &mut self.lock().words;
        if words.get(node).is_some_and(|word| word.server == server) {
            words.remove(node);
        }
    }

    /// A leader judges by it from now on: a node that it never hears is silent since then.
    pub fn begin(&self, now: Instant) {
        *self.judged_since.lock().unwrap_or_else(PoisonError::into_inner) = Some(now);
    }

    /// Forgets every node, and that a leader judged.
    pub fn clear(&self) {
        self.lock().words.clear();
        self.lock_twins().clear();
        *self.judged_since.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Looks at every word; nobody is heard meanwhile.
    pub fn look<T>(&self, at: impl FnOnce(&HashMap<String, Word>) -> T) -> T {
        at(&self.lock().words)
    }

    /// When the next word arrives: after this call, not after it is first waited for.
    pub fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// How many nodes it knows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.lock().words.len()
    }

    /// It knows no node.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lock().words.is_empty()
    }

    /// The table as the leader wants it reported.
    #[must_use]
    pub fn reports(&self) -> Vec<NodeReport> {
        let (now, mut table) = (Instant::now(), self.lock());
        table.news.clear();
        table.words.iter().map(|(node, word)| word.report(node.clone(), now)).collect()
    }

    /// What changed of it since this or [`Self::reports`] was last asked.
    #[must_use]
    pub fn news(&self) -> Vec<NodeReport> {
        let (now, Table { words, news }) = (Instant::now(), &mut *self.lock());
        news.drain().filter_map(|node| words.get(&node).map(|word| word.report(node, now))).collect()
    }

    /// Takes another server's report. An older word of a node that moved to a third server doesn't replace a newer one.
    pub fn take_report(&self, server: &str, reports: Vec<NodeReport>) {
        let now = Instant::now();
        let (mut table, mut twins) = (self.lock(), self.lock_twins());
        for report in reports {
            let heard = now.checked_sub(Duration::from_millis(report.silent_ms)).unwrap_or(now);
            twins.hear(&report.node, (&report.run, &report.address), (report.acknowledged, heard));
            let place = table.words.entry(report.node);
            let is_older =
                matches!(&place, Entry::Occupied(known) if known.get().server != server && known.get().heard > heard);
            if !is_older {
                place.insert_entry(Word {
                    acknowledged: report.acknowledged,
                    mode: report.mode,
                    error: report.error,
                    version: report.version,
                    metrics: report.metrics_address,
                    certificate_ends_s: report.certificate_ends_s,
                    grace: Duration::from_secs(u64::from(report.grace_seconds)),
                    heard,
                    server: server.to_owned(),
                    workloads: report.workloads,
                    run: report.run,
                    address: report.address,
                });
            }
        }
        drop((table, twins));
        self.changed.notify_waiters();
    }

    /// Several agents say that they are one node.
    #[must_use]
    pub fn twins(&self) -> Option<String> {
        self.lock_twins().alarm(Instant::now())
    }

    /// The table as users see it. `nodes` are the cluster's nodes and whether their lease is live.
    #[must_use]
    pub fn progress(&self, nodes: &BTreeMap<String, bool>, revision: u64) -> Vec<NodeProgress> {
        let now = Instant::now();
        let since = *self.judged_since.lock().unwrap_or_else(PoisonError::into_inner);
        let (table, twins) = (self.lock(), self.lock_twins());
        // What only one of two agents has is not served by the node.
        let acknowledged =
            |name: &str, word: &Word| twins.of(name, now).map_or(word.acknowledged, |(_, by_all)| by_all);
        nodes
            .iter()
            .map(|(name, live)| match table.words.get(name) {
                Some(word) => NodeProgress {
                    name: name.clone(),
                    live: *live,
                    acknowledged: acknowledged(name, word),
                    lag: revision.saturating_sub(acknowledged(name, word)),
                    mode: word.mode.clone(),
                    error: word.error.clone(),
                    server: word.server.clone(),
                    silent_ms: millis(now.saturating_duration_since(word.heard)),
                    version: word.version.clone(),
                    metrics_address: word.metrics.clone(),
                    certificate_ends_s: word.certificate_ends_s,
                    workloads: word.workloads.clone(),
                    host_conditions: Vec::new(),
                },
                None => NodeProgress {
                    name: name.clone(),
                    live: *live,
                    lag: revision,
                    error: "not connected".to_owned(),
                    silent_ms: since.map_or(0, |since| millis(now.saturating_duration_since(since))),
                    ..NodeProgress::default()
                },
            })
            .collect()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_twins(&self) -> std::sync::MutexGuard<'_, Twins> {
        self.twins.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(node: &str, acknowledged: u64, silent_ms: u64) -> NodeReport {
        NodeReport { node: node.into(), acknowledged, silent_ms, grace_seconds: 5, ..NodeReport::default() }
    }

    #[test]
    fn an_older_word_from_another_server_does_not_replace_a_newer_one() {
        let board = Board::default();
        board.take_report("n1", vec![report("node1", 7, 0)]);
        board.take_report("n2", vec![report("node1", 3, 4_000)]);
        assert_eq!(board.look(|words| words["node1"].acknowledged), 7);
        board.take_report("n1", vec![report("node1", 8, 100)]);
        assert_eq!(board.look(|words| words["node1"].acknowledged), 8, "the same server's word always counts");
    }

    #[test]
    fn what_changed_is_reported_once_and_everything_whenever_it_is_asked_for() {
        let board = Board::default();
        board.take_report("n1", vec![report("node1", 7, 0), report("node2", 7, 0)]);
        let told = |reports: Vec<NodeReport>| -> Vec<_> {
            let mut told: Vec<_> = reports.into_iter().map(|report| (report.node, report.acknowledged)).collect();
            told.sort();
            told
        };
        board.advance("node2", 8);
        board.advance("node2", 9);
        board.advance("node1", 7);
        assert_eq!(told(board.news()), [("node2".to_owned(), 9)]);
        assert_eq!(told(board.news()), []);
        board.update("node1", |word| word.acknowledged = 9);
        assert_eq!(told(board.reports()), [("node1".to_owned(), 9), ("node2".to_owned(), 9)]);
        assert_eq!(told(board.news()), [], "everything was told");
    }

    #[test]
    fn a_node_never_heard_is_not_connected_and_lags_wholly() {
        let nodes = BTreeMap::from([("node1".to_owned(), true)]);
        let progress = Board::default().progress(&nodes, 9);
        assert_eq!((progress[0].lag, progress[0].error.as_str()), (9, "not connected"));
    }
}
