//! One server's decisions: whether it is the sender, and which message is due. Pure.
//!
//! A lost quorum differs from other problems. A server that is cut off sees it too, and usually cannot reach the receiver
//! either. So it enters the ledger only once it has been delivered, and is never reported after the fact.

use super::election::{Candidate, Election, sender_among};
use super::ledger::Ledger;
use super::message::{Entry, Event, shorten};
use super::timers::Timers;
use super::{Observation, Problem, QUORUM_KEY};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// The limits of the time between two looks at the cluster.
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(15);
/// Within those limits, the cluster is looked at this often during the delay.
const POLLS_PER_DELAY: u32 = 8;
/// The most time that one look counts for. Nothing is known of a longer gap.
const MAX_STEP: Duration = Duration::from_secs(30);
/// The wait after a first failure. It doubles with each further one.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// The longest text and command that are kept of a problem, in bytes.
const MAX_TEXT_BYTES: usize = 400;
/// The start of the keys of problems with the notifications themselves, which are not sent.
const OWN_KEY_PREFIX: &str = "notifications";

/// What a server tells the other servers. Releases read each other's JSON, so a new field needs a default.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SharedState {
    candidate: Candidate,
    /// The sender that this server reaches, for a server that does not.
    sender: Option<Candidate>,
    ledger: Ledger,
    timers: Timers,
}

/// What the other members said in one round. Those without a working notifier are in neither list.
#[derive(Debug, Default)]
pub struct Responses {
    pub states: Vec<SharedState>,
    /// The IDs of the members that did not respond.
    pub silent: Vec<u64>,
    /// There are several other members, and all are silent.
    pub is_alone: bool,
}

/// The state of a server that has a receiver. `now` is monotonic, and `time` is in seconds since the Unix epoch.
#[derive(Debug, Default)]
pub struct Notifier {
    pub delay: Duration,
    election: Election,
    other_sender: Option<Candidate>,
    is_alone: bool,
    ledger: Ledger,
    timers: Timers,
    /// The lost quorum, if the latest look found it and it is due.
    lost_quorum: Option<Problem>,
    observed_at: Option<Duration>,
    failures: u32,
    retry_at: Duration,
}

impl Notifier {
    pub fn new(id: u64, ledger: Ledger, delay: Duration) -> Self {
        Self { delay, election: Election::new(id), ledger, ..Self::default() }
    }

    pub fn shared_state(&self) -> SharedState {
        let (ledger, timers) = (self.ledger.clone(), self.timers.clone());
        SharedState { candidate: self.election.own, sender: self.other_sender, ledger, timers }
    }

    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    pub fn is_sender(&self) -> bool {
        self.election.may_send
    }

    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Returns how many problems wait for a message.
    pub fn count_pending(&self) -> usize {
        let is_quorum_due = self.timers.present(QUORUM_KEY).is_some_and(|timer| timer.elapsed >= self.delay);
        self.ledger.count_due() + usize::from(is_quorum_due)
    }

    pub fn poll_interval(&self) -> Duration {
        (self.delay / POLLS_PER_DELAY).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
    }

    /// Returns whether a message may be sent soon. The servers then stay in close touch, so that little is lost with the sender.
    pub fn is_busy(&self) -> bool {
        let has_sender = self.is_sender() || self.other_sender.is_some();
        !has_sender || !self.timers.is_empty() || self.count_pending() > 0
    }

    /// Takes in what the other members said after [`Self::shared_state`] was last published.
    pub fn exchange(&mut self, now: Duration, has_quorum: bool, responses: &Responses) {
        let mut others: Vec<Candidate> = responses.states.iter().map(|state| state.candidate).collect();
        self.other_sender = sender_among(others.iter().copied());
        let relayed = responses.states.iter().filter_map(|state| state.sender);
        others.extend(relayed.filter(|sender| responses.silent.contains(&sender.id)));
        self.election.update(now, has_quorum, &others, &responses.silent);
        self.is_alone = responses.is_alone;

        for state in &responses.states {
            self.ledger.merge(&state.ledger);
            if !self.election.own.claims && Some(state.candidate) == self.other_sender {
                self.timers.clone_from(&state.timers);
            }
        }
        if !self.is_sender() {
            self.observed_at = None;
            self.lost_quorum = None;
        }
    }

    /// Returns whether it is time for this server to look at the cluster.
    pub fn should_observe(&self, now: Duration) -> bool {
        self.is_sender() && self.observed_at.is_none_or(|then| now >= then + self.poll_interval())
    }

    /// Takes in a look at the cluster.
    pub fn observe(&mut self, now: Duration, time: i64, mut observation: Observation) {
        let step = self.observed_at.replace(now).map_or(Duration::ZERO, |then| now.saturating_sub(then).min(MAX_STEP));
        let mut problems = std::mem::take(&mut observation.problems);
        self.lost_quorum = None;
        if let Some(problem) = problems.iter().find(|problem| problem.key == QUORUM_KEY) {
            return self.observe_lost_quorum(problem, step);
        }
        self.timers.stop_present(QUORUM_KEY);
        if !self.election.own.has_quorum {
            // The others carry on without this server, and report it.
            return;
        }

        problems.retain(|problem| !problem.key.starts_with(OWN_KEY_PREFIX));
        // Failures get the places first, and win over a warning with the same key.
        problems.sort_by_key(|problem| !problem.is_failure);
        let mut seen = BTreeSet::new();
        problems.retain(|problem| seen.insert(problem.key.clone()));
        problems.retain(|problem| !self.ledger.covers(problem));
        self.observe_new(&problems, &observation, step);
        self.observe_absent(&seen, &observation, step, time);
        self.ledger.expire(time);
    }

    fn observe_lost_quorum(&mut self, problem: &Problem, step: Duration) {
        self.timers.retain_absent(|key| key != QUORUM_KEY);
        if self.ledger.covers(problem) {
            return self.timers.stop_present(QUORUM_KEY);
        }
        let timer = self.timers.count_present(problem, step);
        if timer.elapsed < self.delay {
            return;
        }
        let mut problem = to_record(problem, timer.since);
        if self.ledger.is_announced(QUORUM_KEY) {
            return self.ledger.begin(problem);
        }
        if self.is_alone {
            problem.text += ". The sender reaches no other server, so it may instead be cut off from them";
        }
        self.lost_quorum = Some(problem);
    }

    fn observe_new(&mut self, problems: &[Problem], observation: &Observation, step: Duration) {
        let keys: BTreeSet<&str> = problems.iter().map(|problem| problem.key.as_str()).collect();
        self.timers.recover(step, |key| !keys.contains(key) && observation.would_show(key));
        for problem in problems {
            let timer = self.timers.count_present(problem, step);
            if timer.elapsed >= self.delay && self.ledger.has_room() {
                self.timers.stop_present(&problem.key);
                self.ledger.begin(to_record(problem, timer.since));
            }
        }
    }

    fn observe_absent(&mut self, seen: &BTreeSet<String>, observation: &Observation, step: Duration, time: i64) {
        let mut waiting = BTreeSet::new();
        for key in self.ledger.open_keys().into_iter().filter(|key| !seen.contains(key)) {
            match observation.would_show(&key).then(|| self.timers.count_absent(&key, step, time)) {
                Some(timer) if timer.elapsed >= self.delay => self.ledger.end(&key, timer.since),
                _ => drop(waiting.insert(key)),
            }
        }
        self.timers.retain_absent(|key| waiting.contains(key));
    }

    /// Returns the message to send now. Beginnings go first, so that no end arrives before its beginning.
    pub fn next_message(&self, now: Duration) -> Option<(Event, Vec<Entry>)> {
        if !self.is_sender() || now < self.retry_at {
            return None;
        }
        if let Some(problem) = self.lost_quorum.clone().filter(|problem| !self.ledger.covers(problem)) {
            return Some((Event::Began, vec![Entry { problem, ended: None }]));
        }
        let mut messages = [Event::Began, Event::Ended].into_iter().map(|event| (event, self.ledger.due(event)));
        messages.find(|(_, entries)| self.election.own.has_quorum && !entries.is_empty())
    }

    /// Records that the receiver has accepted a message from [`Self::next_message`].
    pub fn record_delivery(&mut self, event: Event, entries: &[Entry]) {
        for Entry { problem, .. } in entries {
            if event == Event::Began && problem.key == QUORUM_KEY {
                self.timers.stop_present(QUORUM_KEY);
                self.ledger.begin(problem.clone());
            }
            self.ledger.mark_told(&problem.key, event);
        }
        self.forget_failures();
    }

    /// Records a failed attempt, and lets another server make the next one.
    pub fn record_failure(&mut self, now: Duration) {
        let delay = FIRST_RETRY_DELAY.saturating_mul(2_u32.saturating_pow(self.failures));
        self.retry_at = now + delay.min(MAX_RETRY_DELAY);
        self.failures = self.failures.saturating_add(1);
        self.election.resign();
    }

    /// Allows the next attempt at once.
    pub fn forget_failures(&mut self) {
        self.failures = 0;
        self.retry_at = Duration::ZERO;
    }
}

fn to_record(problem: &Problem, began: i64) -> Problem {
    // A part of a command could do something else than the whole.
    let next = problem.next.clone().filter(|next| next.len() <= MAX_TEXT_BYTES);
    Problem { text: shorten(&problem.text, MAX_TEXT_BYTES), next, began, ..problem.clone() }
}
