//! The record of the problems that have lasted, and of what the receiver has been told of each. Pure.
//!
//! Every server has a copy. Copies are merged problem by problem, because both sides of a partition may write. Changes are
//! ordered by a logical clock, so the hosts' clocks need not agree.

use super::Problem;
use super::message::{Entry, Event};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most problems that are tracked at a time. Further ones wait for a place.
pub const MAX_PROBLEMS: usize = 1_000;
/// How many finished problems are remembered, so that an outdated copy does not bring them back.
const MAX_FINISHED: usize = 100;
/// How long after a problem's end its messages are given up, in seconds.
const GIVE_UP_AFTER_S: i64 = 86_400;

/// The latest message that the receiver has accepted about a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Told {
    Nothing,
    Began,
    Ended,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    problem: Problem,
    ended: Option<i64>,
    told: Told,
    /// The logical time at which this occurrence of the problem was recorded.
    created: u64,
    /// The logical time of the latest change.
    changed: u64,
}

impl Record {
    fn is_open(&self) -> bool {
        self.ended.is_none() && self.told != Told::Ended
    }

    fn due_event(&self) -> Option<Event> {
        match self.told {
            Told::Nothing => Some(Event::Began),
            Told::Began if self.ended.is_some() => Some(Event::Ended),
            Told::Began | Told::Ended => None,
        }
    }

    fn merge(&mut self, other: &Self) {
        let told = (self.created == other.created).then(|| self.told.max(other.told));
        if (other.created, other.changed, other.ended) > (self.created, self.changed, self.ended) {
            self.clone_from(other);
        }
        self.told = told.unwrap_or(self.told);
    }
}

/// One server's copy of the record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    records: BTreeMap<String, Record>,
    clock: u64,
    /// The logical time up to which finished records have been removed.
    forgotten: u64,
}

impl Ledger {
    /// Adds what another server knows.
    pub fn merge(&mut self, other: &Self) {
        self.records.retain(|key, record| record.changed > other.forgotten || other.records.contains_key(key));
        for (key, theirs) in &other.records {
            if let Some(ours) = self.records.get_mut(key) {
                ours.merge(theirs);
            } else if theirs.changed > self.forgotten {
                self.records.insert(key.clone(), theirs.clone());
            }
        }
        self.clock = self.clock.max(other.clock);
        self.forgotten = self.forgotten.max(other.forgotten);
    }

    /// Returns whether `problem` is recorded as lasting. A warning does not cover the failure that it turns into.
    pub fn covers(&self, problem: &Problem) -> bool {
        let record = self.records.get(&problem.key);
        record.is_some_and(|record| record.is_open() && record.problem.is_failure >= problem.is_failure)
    }

    /// Returns whether the receiver has been told that a problem began, but not that it ended.
    pub fn is_announced(&self, key: &str) -> bool {
        self.records.get(key).is_some_and(|record| record.told == Told::Began)
    }

    /// Returns the keys of the problems that have not ended.
    pub fn open_keys(&self) -> Vec<String> {
        self.records.iter().filter(|(_, record)| record.is_open()).map(|(key, _)| key.clone()).collect()
    }

    /// Returns whether another problem can be recorded.
    pub fn has_room(&self) -> bool {
        self.records.values().filter(|record| record.told != Told::Ended).count() < MAX_PROBLEMS
    }

    /// Records that `problem` has begun. If the receiver has not heard of its last end, it just goes on.
    pub fn begin(&mut self, problem: Problem) {
        let now = self.tick();
        match self.records.get_mut(&problem.key) {
            Some(record) if record.told != Told::Ended && record.problem.is_failure >= problem.is_failure => {
                record.ended = None;
                record.changed = now;
            }
            _ => {
                let record = Record { problem, ended: None, told: Told::Nothing, created: now, changed: now };
                self.records.insert(record.problem.key.clone(), record);
            }
        }
    }

    /// Records that a problem ended at `time`.
    pub fn end(&mut self, key: &str, time: i64) {
        let now = self.tick();
        if let Some(record) = self.records.get_mut(key) {
            record.ended = Some(time.max(record.problem.began));
            record.changed = now;
        }
    }

    /// Returns the problems for which `event` has yet to be sent.
    pub fn due(&self, event: Event) -> Vec<Entry> {
        let due = self.records.values().filter(|record| record.due_event() == Some(event));
        due.map(|record| Entry { problem: record.problem.clone(), ended: record.ended }).collect()
    }

    /// Records that the receiver has accepted `event` for a problem.
    pub fn mark_told(&mut self, key: &str, event: Event) {
        let now = self.tick();
        let Some(record) = self.records.get_mut(key) else { return };
        record.changed = now;
        record.told = if event == Event::Ended { Told::Ended } else { Told::Began };
        if record.told == Told::Ended {
            // Only the key matters from here on.
            record.problem = Problem::default();
        }
    }

    /// Gives up the messages that are too old, and forgets the oldest finished problems.
    pub fn expire(&mut self, time: i64) {
        let is_too_old = |record: &Record| record.ended.is_some_and(|ended| time - ended > GIVE_UP_AFTER_S);
        let undelivered = self.records.iter().filter(|(_, record)| record.told != Told::Ended && is_too_old(record));
        for key in undelivered.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.mark_told(&key, Event::Ended);
        }
        let finished = self.records.values().filter(|record| record.told == Told::Ended);
        let mut times: Vec<u64> = finished.map(|record| record.changed).collect();
        times.sort_unstable();
        if let Some(&newest_to_forget) = times.iter().rev().nth(MAX_FINISHED) {
            self.records.retain(|_, record| record.told != Told::Ended || record.changed > newest_to_forget);
            self.forgotten = self.forgotten.max(newest_to_forget);
        }
    }

    /// Returns how many problems the receiver knows of that have not ended.
    pub fn count_announced(&self) -> usize {
        self.records.values().filter(|record| record.is_open() && record.told == Told::Began).count()
    }

    /// Returns how many problems wait for a message.
    pub fn count_due(&self) -> usize {
        self.records.values().filter(|record| record.due_event().is_some()).count()
    }

    fn tick(&mut self) -> u64 {
        self.clock = self.clock.saturating_add(1);
        self.clock
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn announce(ledger: &mut Ledger, key: &str) {
        ledger.begin(Problem { key: key.into(), ..Problem::default() });
        ledger.mark_told(key, Event::Began);
    }

    fn finish(ledger: &mut Ledger, key: &str) {
        ledger.end(key, 0);
        ledger.mark_told(key, Event::Ended);
        ledger.expire(0);
    }

    #[test]
    fn outdated_copy_does_not_bring_back_a_forgotten_problem() {
        let mut current = Ledger::default();
        announce(&mut current, "lasting");
        announce(&mut current, "over");
        let outdated = current.clone();
        finish(&mut current, "over");
        for key in (0..3 * MAX_FINISHED).map(|number| number.to_string()) {
            announce(&mut current, &key);
            finish(&mut current, &key);
        }
        assert_eq!((current.records.len(), current.open_keys()), (MAX_FINISHED + 1, vec!["lasting".to_owned()]));
        for other in [outdated, Ledger::default()] {
            for (mut ours, theirs) in [(current.clone(), &other), (other.clone(), &current)] {
                ours.merge(theirs);
                assert_eq!(ours, current);
            }
        }
    }

    #[test]
    fn messages_are_given_up_a_day_after_the_end() {
        let mut ledger = Ledger::default();
        for key in ["lasting", "over"] {
            ledger.begin(Problem { key: key.into(), ..Problem::default() });
        }
        ledger.end("over", 10);
        ledger.expire(10 + GIVE_UP_AFTER_S);
        assert_eq!(ledger.count_due(), 2);
        ledger.expire(11 + GIVE_UP_AFTER_S);
        assert_eq!((ledger.count_due(), &*ledger.due(Event::Began)[0].problem.key), (1, "lasting"));
    }
}
