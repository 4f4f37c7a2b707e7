//! Decides when the failures of real clients justify probes that reach endpoints. Pure.
//!
//! Dry probes miss what happens after a SYN has left the node, such as a firewall that drops the replies.

use fairlead_proto::view::NamespacedName;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// The pause after the first test. It doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// A subject whose clients have not failed for this long starts again with the shortest pause.
const MEMORY: Duration = Duration::from_secs(60);
/// Each later successor waits this much longer, because the test of the first usually settles the matter.
const DELAY_PER_RANK: Duration = Duration::from_secs(2);
/// Maximum number of subjects.
const MAX_SUBJECTS: usize = 32;

/// Where clients fail.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// At a Service on this node.
    Service(NamespacedName),
    /// At an address that another node holds.
    Address(IpAddr),
}

#[derive(Debug)]
struct Entry {
    reported_at: Instant,
    next_test_at: Instant,
    pause: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Escalation {
    subjects: BTreeMap<Subject, Entry>,
}

impl Escalation {
    /// Records that clients fail, and returns whether a test is due. `rank` is the number of nodes that test first.
    pub fn report(&mut self, subject: Subject, rank: usize, now: Instant) -> bool {
        self.subjects.retain(|_, entry| now < entry.reported_at + MEMORY);
        if self.subjects.len() >= MAX_SUBJECTS && !self.subjects.contains_key(&subject) {
            return false;
        }
        let next_test_at = now + DELAY_PER_RANK * u32::try_from(rank).unwrap_or(0);
        let first = Entry { reported_at: now, next_test_at, pause: FIRST_PAUSE };
        let entry = self.subjects.entry(subject).or_insert(first);
        entry.reported_at = now;
        if now < entry.next_test_at {
            return false;
        }
        entry.next_test_at = now + entry.pause;
        entry.pause = (entry.pause * 2).min(MAX_PAUSE);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_get_rarer_while_clients_keep_failing_and_later_successors_wait() {
        for (rank, expected) in [(0, [0, 2, 6, 14, 30, 60, 90]), (1, [2, 4, 8, 16, 32, 62, 92])] {
            let (mut escalation, start) = (Escalation::default(), Instant::now());
            let subject = Subject::Address([192, 0, 2, 200].into());
            let is_due = |second: &u64| escalation.report(subject.clone(), rank, start + Duration::from_secs(*second));
            assert_eq!(Vec::from_iter((0..100).filter(is_due)), expected);
        }
    }
}
