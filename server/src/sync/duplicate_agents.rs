//! Detects several agents that claim to be the same node, e.g. after a virtual machine was cloned or a state directory
//! was copied. Each of them would acknowledge revisions that the other's kernel may lack.
//!
//! A restart also creates a new run of the agent. The difference is that after a restart, the old run is never heard
//! from again.
//!
//! `node_claims` refuses the second agent, so both are heard from only through a server that is too old to do that.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Maximum expected delay of a report.
const MAX_REPORT_DELAY: Duration = Duration::from_secs(3);
/// A run that has been silent for this long is considered ended.
const RUN_EXPIRY: Duration = Duration::from_secs(60);
/// Maximum number of runs tracked per node. An agent in a crash loop produces many.
const MAX_RUNS: usize = 4;

/// One run of an agent process, from its start to its exit.
#[derive(Clone, Debug)]
struct Run {
    id: String,
    address: String,
    first_seen: Instant,
    last_seen: Instant,
    acknowledged: u64,
}

/// The recently active agent runs of each node.
#[derive(Clone, Debug, Default)]
pub struct DuplicateAgents(HashMap<String, Vec<Run>>);

impl DuplicateAgents {
    /// Records that run `id` of a node's agent was heard from. Older agents send no run ID and are ignored.
    pub fn record(&mut self, node: &str, (id, address): (&str, &str), acknowledged: u64, seen_at: Instant) {
        if id.is_empty() {
            return;
        }
        let Some(runs) = self.0.get_mut(node) else {
            self.0.insert(node.to_owned(), vec![Run::new(id, address, acknowledged, seen_at)]);
            return;
        };
        match runs.iter_mut().find(|run| run.id == id) {
            // After an address change, another server may still report the run's previous stream.
            Some(run) if seen_at < run.last_seen && run.address != address => {}
            Some(run) => {
                (run.last_seen, run.acknowledged) = (run.last_seen.max(seen_at), acknowledged);
                address.clone_into(&mut run.address);
            }
            None => runs.push(Run::new(id, address, acknowledged, seen_at)),
        }
        if runs.len() > 1 {
            let newest = runs.iter().map(|run| run.last_seen).max().unwrap_or(seen_at);
            runs.retain(|run| newest.saturating_duration_since(run.last_seen) < RUN_EXPIRY);
            runs.sort_by_key(|run| std::cmp::Reverse(run.last_seen));
            runs.truncate(MAX_RUNS);
        }
    }

    /// Returns the addresses of the agents that run concurrently as `node`, and the highest revision that all of them
    /// have acknowledged. Returns `None` if there are no duplicates.
    #[must_use]
    pub fn find(&self, node: &str, now: Instant) -> Option<(Vec<&str>, u64)> {
        let runs = self.0.get(node).filter(|runs| runs.len() > 1)?;
        let runs: Vec<&Run> =
            runs.iter().filter(|run| now.saturating_duration_since(run.last_seen) < RUN_EXPIRY).collect();
        let overlap_threshold = |run: &Run| run.first_seen + MAX_REPORT_DELAY;
        let is_duplicate = |run: &&&Run| {
            runs.iter().any(|other| {
                other.id != run.id
                    && run.last_seen > overlap_threshold(other)
                    && other.last_seen > overlap_threshold(run)
            })
        };
        let mut duplicates: Vec<&Run> = runs.iter().filter(is_duplicate).copied().collect();
        duplicates.sort_by_key(|run| run.first_seen);
        let acknowledged = duplicates.iter().map(|run| run.acknowledged).min()?;
        Some((duplicates.into_iter().map(|run| run.address.as_str()).collect(), acknowledged))
    }

    /// Returns the alarm message if any node has duplicate agents.
    #[must_use]
    pub fn alarm(&self, now: Instant) -> Option<String> {
        let describe = |node: &String| Some(format!("{node} (at {})", self.find(node, now)?.0.join(" and ")));
        alarm_message(self.0.keys().filter_map(describe).collect())
    }

    /// Removes all recorded runs.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

/// Returns the message of the `twins` alarm about these nodes, each with its agents' addresses, if there are any.
pub(super) fn alarm_message(mut nodes: Vec<String>) -> Option<String> {
    nodes.sort();
    (!nodes.is_empty()).then(|| {
        format!(
            "several agents claim to be the same node: {}; if a host or its state directory was copied, \
             stop the copy's agent, remove its state directory and join it under a different name",
            nodes.join(", ")
        )
    })
}

impl Run {
    fn new(id: &str, address: &str, acknowledged: u64, seen_at: Instant) -> Self {
        Self { id: id.to_owned(), address: address.to_owned(), first_seen: seen_at, last_seen: seen_at, acknowledged }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_change_is_not_a_duplicate() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut agents = DuplicateAgents::default();
        for second in 1..20 {
            agents.record("n", ("a", "10.0.0.2"), 9, at(second));
            agents.record("n", ("a", "10.0.0.1"), 7, at(0));
        }
        assert_eq!(agents.find("n", at(20)), None);
        assert_eq!((agents.0["n"][0].address.as_str(), agents.0["n"][0].acknowledged), ("10.0.0.2", 9));
    }

    #[test]
    fn distinguishes_concurrent_agents_from_restart() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut agents = DuplicateAgents::default();
        let (first, second) = (("a", "10.0.0.1"), ("b", "10.0.0.2"));
        agents.record("n", first, 7, at(0));
        agents.record("n", first, 7, at(10));
        // The agent restarted, and the old run's last report arrived late.
        agents.record("n", second, 7, at(11));
        agents.record("n", first, 7, at(13));
        agents.record("n", second, 8, at(21));
        assert_eq!(agents.find("n", at(21)), None);
        // The first run is still active.
        agents.record("n", first, 5, at(22));
        assert_eq!(
            agents.find("n", at(22)),
            Some((vec!["10.0.0.1", "10.0.0.2"], 5)),
            "the lowest acknowledged revision counts"
        );
        assert!(agents.alarm(at(22)).unwrap().contains("n (at 10.0.0.1 and 10.0.0.2)"));
        assert_eq!(agents.alarm(at(90)), None, "both runs have expired");
        agents.record("n", second, 9, at(81));
        assert!(agents.find("n", at(81)).is_some(), "a run that stopped recently may still return");
        agents.record("n", second, 9, at(83));
        assert_eq!((agents.find("n", at(83)), agents.alarm(at(83))), (None, None));
        for run in 0..100 {
            agents.record("n", (&run.to_string(), "10.0.0.1"), 1, at(84));
        }
        assert_eq!(agents.0["n"].len(), MAX_RUNS);
        agents.record("old", ("", ""), 1, at(0));
        assert!(!agents.0.contains_key("old"));
    }
}
