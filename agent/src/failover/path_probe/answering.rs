//! Remembers how each node answers dry probes, and pauses them where they do not work. Pure.
//!
//! A node of an earlier release has no rules for them, and passes them on to its endpoints.

use super::verdict::{Failure, Tally};
use crate::plan::Family;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The first pause. It is short, because the node may be just about to install or repair its rules.
const FIRST_PAUSE: Duration = Duration::from_secs(5);
/// Every further pause. Five nodes probe one steadily, so together they send its endpoints one SYN in 30 s.
const LONG_PAUSE: Duration = Duration::from_secs(150);
/// Maximum number of entries. Beyond it, all are forgotten.
const MAX_ENTRIES: usize = 4_096;

/// A node in one IP family.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Answerer {
    pub node: String,
    pub family: Family,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Behavior {
    /// Its answers are marked, so any other reset is a refusal.
    Marks,
    /// Its answers look like any reset.
    Resets,
    /// Its dry probes proved nothing, or reached an endpoint.
    Paused { until: Instant },
}

/// What is known about the nodes that have been probed.
#[derive(Debug, Default)]
pub(super) struct Answering {
    nodes: BTreeMap<Answerer, Behavior>,
}

impl Answering {
    /// Returns whether the node has answered the last dry probes itself.
    pub fn is_known_to_answer(&self, node: &Answerer) -> bool {
        matches!(self.nodes.get(node), Some(Behavior::Marks | Behavior::Resets))
    }

    pub fn is_paused(&self, node: &Answerer, now: Instant) -> bool {
        matches!(self.nodes.get(node), Some(Behavior::Paused { until }) if now < *until)
    }

    /// Stops the dry probes of a node for a while.
    pub fn pause(&mut self, node: &Answerer, now: Instant) {
        // Probes that were in flight together count once.
        if self.is_paused(node, now) {
            return;
        }
        let was_paused = matches!(self.nodes.get(node), Some(Behavior::Paused { .. }));
        let pause = if was_paused { LONG_PAUSE } else { FIRST_PAUSE };
        self.set(node, Behavior::Paused { until: now + pause });
    }

    /// Learns from a burst of dry probes, and returns its tally with the resets that were refusals counted as such.
    pub fn record(&mut self, node: &Answerer, tally: Tally, now: Instant) -> Tally {
        let resets = tally.resets;
        let has_reached_endpoint = tally.accepted > resets.marked + resets.plain;
        if has_reached_endpoint {
            self.pause(node, now);
            return tally;
        }
        if resets.marked > 0 {
            self.set(node, Behavior::Marks);
        }
        if resets.plain == 0 {
            return tally;
        }
        if self.nodes.get(node) != Some(&Behavior::Marks) {
            self.set(node, Behavior::Resets);
            return tally;
        }
        let answered = Tally { accepted: resets.marked, retried: tally.retried.min(resets.marked), ..tally };
        answered + Tally::failed(resets.plain, Failure::Refused)
    }

    fn set(&mut self, node: &Answerer, behavior: Behavior) {
        if self.nodes.len() >= MAX_ENTRIES {
            self.nodes.clear();
        }
        self.nodes.insert(node.clone(), behavior);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::path_probe::verdict::Resets;

    fn node() -> Answerer {
        Answerer { node: "n2".into(), family: Family::V4 }
    }

    fn resets(marked: usize, plain: usize) -> Tally {
        Tally { resets: Resets { marked, plain }, ..Tally::accepted(marked + plain) }
    }

    #[test]
    fn plain_reset_is_a_refusal_only_from_a_node_that_marks_its_answers() {
        let (mut answering, now) = (Answering::default(), Instant::now());
        assert_eq!(answering.record(&node(), resets(0, 2), now).failed, 0);
        assert_eq!(answering.record(&node(), resets(1, 0), now).failed, 0);
        let refused = answering.record(&node(), resets(0, 2), now);
        assert_eq!((refused.accepted, refused.failed, refused.failure), (0, 2, Some(Failure::Refused)));
    }

    #[test]
    fn node_that_passes_probes_on_gets_few() {
        let (mut answering, start) = (Answering::default(), Instant::now());
        let mut probed_at = Vec::new();
        for second in 0..400 {
            let now = start + Duration::from_secs(second);
            if !answering.is_paused(&node(), now) {
                answering.record(&node(), Tally::accepted(1), now);
                probed_at.push(second);
            }
        }
        assert_eq!(probed_at, [0, 5, 155, 305]);
    }
}
