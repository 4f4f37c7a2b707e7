//! Detects several agents that claim to be the same node, e.g. after a virtual machine was cloned or a state directory
//! was copied. Each of them would acknowledge revisions that the other's kernel may lack.
//!
//! A restart also creates a new run of the agent. The difference is that after a restart, the old run is never heard
//! from again.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Maximum expected delay of a report.
const LATE: Duration = Duration::from_secs(3);
/// A run that has been silent for this long is considered ended.
const OVER: Duration = Duration::from_secs(60);
/// Maximum number of runs tracked per node. An agent in a crash loop produces many.
const MOST: usize = 4;

/// One run of an agent process, from its start to its exit.
#[derive(Clone, Debug)]
struct Run {
    id: String,
    address: String,
    first: Instant,
    last: Instant,
    acknowledged: u64,
}

/// The recently active agent runs of each node.
#[derive(Clone, Debug, Default)]
pub struct Twins(HashMap<String, Vec<Run>>);

impl Twins {
    /// Records that run `id` of a node's agent was heard from. Older agents send no run ID and are ignored.
    pub fn hear(&mut self, node: &str, (id, address): (&str, &str), (acknowledged, heard): (u64, Instant)) {
        if id.is_empty() {
            return;
        }
        let Some(runs) = self.0.get_mut(node) else {
            self.0.insert(node.to_owned(), vec![Run::new((id, address), (acknowledged, heard))]);
            return;
        };
        match runs.iter_mut().find(|run| run.id == id) {
            // After an address change, another server may still report the run's previous stream.
            Some(run) if heard < run.last && run.address != address => {}
            Some(run) => {
                (run.last, run.acknowledged) = (run.last.max(heard), acknowledged);
                address.clone_into(&mut run.address);
            }
            None => runs.push(Run::new((id, address), (acknowledged, heard))),
        }
        if runs.len() > 1 {
            let newest = runs.iter().map(|run| run.last).max().unwrap_or(heard);
            runs.retain(|run| newest.saturating_duration_since(run.last) < OVER);
            runs.sort_by_key(|run| std::cmp::Reverse(run.last));
            runs.truncate(MOST);
        }
    }

    /// Returns the addresses of the agents that run concurrently as `node`, and the highest revision that all of them
    /// have acknowledged. Returns `None` if there are no duplicates.
    #[must_use]
    pub fn of(&self, node: &str, now: Instant) -> Option<(Vec<&str>, u64)> {
        let runs = self.0.get(node).filter(|runs| runs.len() > 1)?;
        let runs: Vec<&Run> = runs.iter().filter(|run| now.saturating_duration_since(run.last) < OVER).collect();
        let began = |run: &Run| run.first + LATE;
        let is_double = |run: &&&Run| {
            runs.iter().any(|other| other.id != run.id && run.last > began(other) && other.last > began(run))
        };
        let mut double: Vec<&Run> = runs.iter().filter(is_double).copied().collect();
        double.sort_by_key(|run| run.first);
        let acknowledged = double.iter().map(|run| run.acknowledged).min()?;
        Some((double.into_iter().map(|run| run.address.as_str()).collect(), acknowledged))
    }

    /// Returns the alarm message if any node has duplicate agents.
    #[must_use]
    pub fn alarm(&self, now: Instant) -> Option<String> {
        let mut double: Vec<String> = self
            .0
            .keys()
            .filter_map(|node| Some(format!("{node} (at {})", self.of(node, now)?.0.join(" and "))))
            .collect();
        double.sort();
        (!double.is_empty()).then(|| {
            format!(
                "several agents claim to be the same node: {}; if a host or its state directory was copied, \
                     stop the copy's agent, remove its state directory and join it under a different name",
                double.join(", ")
            )
        })
    }

    /// Removes all recorded runs.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

impl Run {
    fn new((id, address): (&str, &str), (acknowledged, heard): (u64, Instant)) -> Self {
        Self { id: id.to_owned(), address: address.to_owned(), first: heard, last: heard, acknowledged }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_change_is_not_a_duplicate() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let mut twins = Twins::default();
        for second in 1..20 {
            twins.hear("n", ("a", "10.0.0.2"), (9, at(second)));
            twins.hear("n", ("a", "10.0.0.1"), (7, at(0)));
        }
        assert_eq!(twins.of("n", at(20)), None);
        assert_eq!((twins.0["n"][0].address.as_str(), twins.0["n"][0].acknowledged), ("10.0.0.2", 9));
    }

    #[test]
    fn distinguishes_concurrent_agents_from_restart() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let mut twins = Twins::default();
        let (first, second) = (("a", "10.0.0.1"), ("b", "10.0.0.2"));
        twins.hear("n", first, (7, at(0)));
        twins.hear("n", first, (7, at(10)));
        // The agent restarted, and the old run's last report arrived late.
        twins.hear("n", second, (7, at(11)));
        twins.hear("n", first, (7, at(13)));
        twins.hear("n", second, (8, at(21)));
        assert_eq!(twins.of("n", at(21)), None);
        // The first run is still active.
        twins.hear("n", first, (5, at(22)));
        assert_eq!(
            twins.of("n", at(22)),
            Some((vec!["10.0.0.1", "10.0.0.2"], 5)),
            "the lowest acknowledged revision counts"
        );
        assert!(twins.alarm(at(22)).unwrap().contains("n (at 10.0.0.1 and 10.0.0.2)"));
        assert_eq!(twins.alarm(at(90)), None, "both runs have expired");
        twins.hear("n", second, (9, at(81)));
        assert!(twins.of("n", at(81)).is_some(), "a run that stopped recently may still return");
        twins.hear("n", second, (9, at(83)));
        assert_eq!((twins.of("n", at(83)), twins.alarm(at(83))), (None, None));
        for run in 0..100 {
            twins.hear("n", (&run.to_string(), "10.0.0.1"), (1, at(84)));
        }
        assert_eq!(twins.0["n"].len(), MOST);
        twins.hear("old", ("", ""), (1, at(0)));
        assert!(!twins.0.contains_key("old"));
    }
}
