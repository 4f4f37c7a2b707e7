//! Tracks the latest status of each node's agent, both on the server that holds its stream and, through reports, on the
//! leader.
//!
//! The data is in memory only. Silence is measured with this process's monotonic clock from the arrival of the last
//! message; node clocks are never used. A new leader starts with an empty table and gives every node a fresh grace
//! period.

use crate::sync::duplicate_agents::DuplicateAgents;
use fairlead_proto::internal::v1::NodeReport;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::model::workload::Source;
use fairlead_proto::v1::{NodeProgress, WorkloadReport};
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// Maximum number of workload problems retained per node.
const MAX_PROBLEMS: usize = 20;
/// Maximum length of a workload problem, in characters.
const MAX_PROBLEM_CHARS: usize = 500;

/// The latest known status of one node's agent.
#[derive(Clone, Debug)]
pub struct AgentStatus {
    /// The highest revision programmed into the node's kernel.
    pub acknowledged: u64,
    /// The data plane mode.
    pub mode: String,
    /// The reason why the last revision could not be programmed, or empty if there is no error.
    pub error: String,
    /// The agent's version.
    pub version: String,
    /// The agent's metrics address as `host:port`, or empty if unknown.
    pub metrics: String,
    /// Expiry of the agent's certificate in seconds since the Unix epoch, or 0 if unknown.
    pub certificate_ends_s: u64,
    /// How long the agent may be silent before the node is considered dead.
    pub grace: Duration,
    /// When the last message from the agent arrived.
    pub heard: Instant,
    /// The name of the server that holds the node's stream.
    pub server: String,
    /// The agent's latest report on the workloads of its host.
    pub workloads: Option<WorkloadReport>,
    /// An ID that is unique to this run of the agent process, or empty if the agent sent none.
    pub run: String,
    /// The node's address, as reported by that run.
    pub address: String,
}

impl AgentStatus {
    /// Stores a workload report, truncating its problems and dropping unknown sources.
    pub fn set_workloads(&mut self, mut report: WorkloadReport) {
        report.problems.truncate(MAX_PROBLEMS);
        for problem in &mut report.problems {
            *problem = problem.chars().take(MAX_PROBLEM_CHARS).collect();
        }
        report.found.retain(|source, _| Source::from_name(source).is_some());
        self.workloads = Some(report);
    }

    fn to_report(&self, node: String, commit: Option<&String>, now: Instant) -> NodeReport {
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
            commit: commit.cloned().unwrap_or_default(),
        }
    }
}

/// The latest [`AgentStatus`] of each node.
#[derive(Default)]
pub struct ProgressTable {
    table: Mutex<Entries>,
    /// When this member, as leader, started to evaluate leases from this table.
    leader_since: Mutex<Option<Instant>>,
    duplicates: Mutex<DuplicateAgents>,
    changed: Notify,
}

#[derive(Default)]
struct Entries {
    statuses: HashMap<String, AgentStatus>,
    /// The commits that the agents in `statuses` were built from. [`AgentStatus`] is released, and cannot get fields.
    commits: HashMap<String, String>,
    /// Nodes whose status changed since it was last reported.
    changed_nodes: HashSet<String>,
}

impl ProgressTable {
    /// Sets a node's status and wakes the waiters.
    pub fn insert(&self, node: &str, status: AgentStatus) {
        self.table.locked().statuses.insert(node.to_owned(), status);
        self.modify(node, |_| true);
    }

    /// Sets the commit that a node's agent was built from. Call it before [`Self::insert`].
    pub(crate) fn set_commit(&self, node: &str, commit: &str) {
        self.table.locked().commits.insert(node.to_owned(), commit.to_owned());
    }

    /// Modifies the status of a known node and records that it was heard from now.
    pub fn update(&self, node: &str, change: impl FnOnce(&mut AgentStatus)) {
        self.modify(node, |status| {
            status.heard = Instant::now();
            change(status);
            true
        });
    }

    /// Advances a node's acknowledged revision past changes that did not affect it. This does not count as a heartbeat.
    pub fn advance(&self, node: &str, revision: u64) {
        self.modify(node, |status| {
            let advances = status.acknowledged < revision && status.error.is_empty();
            if advances {
                status.acknowledged = revision;
            }
            advances
        });
    }

    /// Modifies the status of a known node. If `change` returns `true`, marks the node as changed and wakes the
    /// waiters.
    fn modify(&self, node: &str, change: impl FnOnce(&mut AgentStatus) -> bool) {
        let mut table = self.table.locked();
        if table.statuses.get_mut(node).is_some_and(change) {
            table.changed_nodes.insert(node.to_owned());
            drop(table);
            self.changed.notify_waiters();
        }
    }

    /// Removes a node whose stream has ended, unless its stream has since moved from `server` to another server.
    pub fn remove(&self, node: &str, server: &str) {
        let Entries { statuses, commits, .. } = &mut *self.table.locked();
        if statuses.get(node).is_some_and(|status| status.server == server) {
            statuses.remove(node);
            commits.remove(node);
        }
    }

    /// Records when this member became the leader. A node that it never hears from counts as silent since then.
    pub fn start_leading(&self, now: Instant) {
        *self.leader_since.locked() = Some(now);
    }

    /// Removes all nodes and resets the start of leadership.
    pub fn clear(&self) {
        *self.table.locked() = Entries::default();
        self.duplicates.locked().clear();
        *self.leader_since.locked() = None;
    }

    /// Calls `f` with the status of all nodes. Updates are blocked while it runs.
    pub fn with_statuses<T>(&self, f: impl FnOnce(&HashMap<String, AgentStatus>) -> T) -> T {
        f(&self.table.locked().statuses)
    }

    /// Returns a future that completes on the first change after this call, even if it is first polled later.
    pub fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Returns the number of nodes in the table.
    #[must_use]
    pub fn len(&self) -> usize {
        self.table.locked().statuses.len()
    }

    /// Returns `true` if the table has no nodes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.table.locked().statuses.is_empty()
    }

    /// Returns a report for every node, to be sent to the leader, and clears the set of changed nodes.
    #[must_use]
    pub fn full_report(&self) -> Vec<NodeReport> {
        let (now, mut table) = (Instant::now(), self.table.locked());
        table.changed_nodes.clear();
        table
            .statuses
            .iter()
            .map(|(node, status)| status.to_report(node.clone(), table.commits.get(node), now))
            .collect()
    }

    /// Returns reports for the nodes that changed since the last call to this method or [`Self::full_report`].
    #[must_use]
    pub fn incremental_report(&self) -> Vec<NodeReport> {
        let (now, Entries { statuses, commits, changed_nodes }) = (Instant::now(), &mut *self.table.locked());
        let report = |node: String| Some(statuses.get(&node)?.to_report(node.clone(), commits.get(&node), now));
        changed_nodes.drain().filter_map(report).collect()
    }

    /// Merges the reports of `server`. If a node has moved to another server, an older report does not replace its
    /// newer status.
    pub fn merge_reports(&self, server: &str, reports: Vec<NodeReport>) {
        let now = Instant::now();
        let (mut table, mut duplicates) = (self.table.locked(), self.duplicates.locked());
        for report in reports {
            let last_heard = now.checked_sub(Duration::from_millis(report.silent_ms)).unwrap_or(now);
            duplicates.record(&report.node, (&report.run, &report.address), report.acknowledged, last_heard);
            let Entries { statuses, commits, .. } = &mut *table;
            let entry = statuses.entry(report.node);
            let is_older = matches!(&entry, Entry::Occupied(existing) if existing.get().server != server && existing.get().heard > last_heard);
            if !is_older {
                if commits.get(entry.key()) != Some(&report.commit) {
                    commits.insert(entry.key().clone(), report.commit);
                }
                entry.insert_entry(AgentStatus {
                    acknowledged: report.acknowledged,
                    mode: report.mode,
                    error: report.error,
                    version: report.version,
                    metrics: report.metrics_address,
                    certificate_ends_s: report.certificate_ends_s,
                    grace: Duration::from_secs(u64::from(report.grace_seconds)),
                    heard: last_heard,
                    server: server.to_owned(),
                    workloads: report.workloads,
                    run: report.run,
                    address: report.address,
                });
            }
        }
        drop((table, duplicates));
        self.changed.notify_waiters();
    }

    /// Returns the alarm message if several agents claim to be the same node.
    #[must_use]
    pub fn duplicate_agents_alarm(&self) -> Option<String> {
        self.duplicates.locked().alarm(Instant::now())
    }

    /// Returns the progress of each node for display. `nodes` maps the cluster's nodes to whether their lease is live.
    #[must_use]
    pub fn progress(&self, nodes: &BTreeMap<String, bool>, revision: u64) -> Vec<NodeProgress> {
        let now = Instant::now();
        let since = *self.leader_since.locked();
        let (table, duplicates) = (self.table.locked(), self.duplicates.locked());
        // With duplicate agents, a revision counts only if all of them have acknowledged it.
        let acknowledged = |name: &str, status: &AgentStatus| {
            duplicates.find(name, now).map_or(status.acknowledged, |(_, common_revision)| common_revision)
        };
        nodes
            .iter()
            .map(|(name, live)| match table.statuses.get(name) {
                Some(status) => NodeProgress {
                    name: name.clone(),
                    live: *live,
                    acknowledged: acknowledged(name, status),
                    lag: revision.saturating_sub(acknowledged(name, status)),
                    mode: status.mode.clone(),
                    error: status.error.clone(),
                    server: status.server.clone(),
                    silent_ms: millis(now.saturating_duration_since(status.heard)),
                    version: status.version.clone(),
                    commit: table.commits.get(name).cloned().unwrap_or_default(),
                    metrics_address: status.metrics.clone(),
                    certificate_ends_s: status.certificate_ends_s,
                    workloads: status.workloads.clone(),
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
    fn older_report_from_other_server_is_ignored() {
        let table = ProgressTable::default();
        table.merge_reports("n1", vec![report("node1", 7, 0)]);
        table.merge_reports("n2", vec![report("node1", 3, 4_000)]);
        assert_eq!(table.with_statuses(|statuses| statuses["node1"].acknowledged), 7);
        table.merge_reports("n1", vec![report("node1", 8, 100)]);
        assert_eq!(
            table.with_statuses(|statuses| statuses["node1"].acknowledged),
            8,
            "a report from the same server always replaces the status"
        );
    }

    #[test]
    fn incremental_report_contains_each_change_once() {
        let table = ProgressTable::default();
        table.merge_reports("n1", vec![report("node1", 7, 0), report("node2", 7, 0)]);
        let summarize = |reports: Vec<NodeReport>| -> Vec<_> {
            let mut pairs: Vec<_> = reports.into_iter().map(|report| (report.node, report.acknowledged)).collect();
            pairs.sort();
            pairs
        };
        table.advance("node2", 8);
        table.advance("node2", 9);
        table.advance("node1", 7);
        assert_eq!(summarize(table.incremental_report()), [("node2".to_owned(), 9)]);
        assert_eq!(summarize(table.incremental_report()), []);
        table.update("node1", |status| status.acknowledged = 9);
        assert_eq!(summarize(table.full_report()), [("node1".to_owned(), 9), ("node2".to_owned(), 9)]);
        assert_eq!(summarize(table.incremental_report()), [], "a full report clears the changes");
    }

    #[test]
    fn unknown_node_is_not_connected_with_full_lag() {
        let nodes = BTreeMap::from([("node1".to_owned(), true)]);
        let progress = ProgressTable::default().progress(&nodes, 9);
        assert_eq!((progress[0].lag, progress[0].error.as_str()), (9, "not connected"));
    }
}
