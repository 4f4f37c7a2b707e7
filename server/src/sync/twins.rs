//! Two agents that say that they are one node: a virtual machine that was cloned, a state directory that was copied. Each would
//! acknowledge what the other one's kernel doesn't hold.
//!
//! A node that starts anew is another run of its agent, too; but of two runs on one host none is heard after the next one began.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// A word may come so much later than it was said.
const LATE: Duration = Duration::from_secs(3);
/// A run that was silent for so long is over.
const OVER: Duration = Duration::from_secs(60);
/// Runs of one node that are kept: an agent that starts over and over is many.
const MOST: usize = 4;

/// One run of an agent.
#[derive(Clone, Debug)]
struct Run {
    id: String,
    address: String,
    first: Instant,
    last: Instant,
    acknowledged: u64,
}

/// Runs of every node's agents that were heard of late.
#[derive(Clone, Debug, Default)]
pub struct Twins(HashMap<String, Vec<Run>>);

impl Twins {
    /// A run of a node's agent was heard then; agents of before say no `id`.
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

    /// Where the agents are that say that they are this node, and what both acknowledged; `None`: it is one.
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

    /// What is wrong, in a sentence.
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
                "several agents say that they are one node: {}; where a host or its state directory was copied, stop the copy's agent, remove that directory and let it join under a name of its own",
                double.join(", ")
            )
        })
    }

    /// Forgets everything.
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
    fn a_run_that_changes_its_address_is_one_agent() {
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
    fn two_that_go_on_beside_each_other_are_told_from_one_that_started_anew() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let mut twins = Twins::default();
        let (first, second) = (("a", "10.0.0.1"), ("b", "10.0.0.2"));
        twins.hear("n", first, (7, at(0)));
        twins.hear("n", first, (7, at(10)));
        // It was started anew; the last word of the run before came late.
        twins.hear("n", second, (7, at(11)));
        twins.hear("n", first, (7, at(13)));
        twins.hear("n", second, (8, at(21)));
        assert_eq!(twins.of("n", at(21)), None);
        // The first one is still there.
        twins.hear("n", first, (5, at(22)));
        assert_eq!(twins.of("n", at(22)), Some((vec!["10.0.0.1", "10.0.0.2"], 5)), "what both have counts");
        assert!(twins.alarm(at(22)).unwrap().contains("n (at 10.0.0.1 and 10.0.0.2)"));
        assert_eq!(twins.alarm(at(90)), None, "both are gone, and nothing more is heard");
        twins.hear("n", second, (9, at(81)));
        assert!(twins.of("n", at(81)).is_some(), "it stopped lately, and may come back");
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
