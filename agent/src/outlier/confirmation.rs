//! The confirmation of one suspect. Pure; callers pass the time.
//!
//! A suspect is failing if it fails the agent's attempts both before and after another endpoint, the witness, accepts
//! one. A fault of this node would have to spare the witness in between, and an ejection would not help its clients.
//! The attempts are staggered, so that a lost packet confirms nothing.
//!
//! An endpoint on this node that refuses needs no witness if it serves external traffic with the `Local` policy. The
//! address has to move then, also to a node that this one cannot reach.

use crate::outlier::attempts::{ATTEMPT_TIMEOUT, AttemptId, Attempts};
use crate::outlier::detector::{Detector, Reason};
use crate::outlier::index::Group;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Number of attempts to a silent suspect before the witness, and after it.
const ATTEMPTS: u32 = 2;
/// Delay from one attempt to the next.
pub(super) const STAGGER: Duration = Duration::from_millis(75);
/// Attempts that are older than this when the witness accepts are made again, since a fault may just have ended.
const MAX_ATTEMPT_AGE: Duration = Duration::from_millis(500);
/// The last attempt gets twice the round-trip time, and at least this long.
const MIN_RESPONSE_TIME: Duration = Duration::from_millis(225);
/// A last wait for responses that arrived while this thread was not running.
const FINAL_WAIT: Duration = Duration::from_millis(5);
/// A confirmation without a witness ends after this long.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Before,
    NeedsWitness,
    /// The witness has accepted. Only the attempts from this ID on count.
    After(SocketAddr, AttemptId),
    FinalWait,
    Failed(Reason),
}

/// How a confirmation ends, unless the suspect accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Failing(Reason),
    NoWitness,
}

/// A confirmation in progress.
#[derive(Debug)]
pub(super) struct Confirmation {
    /// Since when a client's SYN has been unanswered, or `None` for an active check.
    pub(super) unanswered_since: Option<Instant>,
    pub(super) started_at: Instant,
    /// Where a witness may be found.
    pub(super) groups: Vec<Group>,
    first_attempt: AttemptId,
    stage: Stage,
    attempts_left: u32,
    /// When the next attempt is due, or else when the last one was made.
    at: Instant,
}

impl Confirmation {
    /// Starts a confirmation with its first attempt.
    pub(super) fn start(
        suspect: SocketAddr,
        unanswered_since: Option<Instant>,
        groups: Vec<Group>,
        attempts: &mut Attempts,
        now: Instant,
    ) -> Self {
        let first_attempt = attempts.next_id();
        attempts.start(suspect, now);
        let (stage, attempts_left) = (Stage::Before, ATTEMPTS - 1);
        Self { unanswered_since, started_at: now, groups, first_attempt, stage, attempts_left, at: now + STAGGER }
    }

    pub(super) fn needs_witness(&self) -> bool {
        self.stage == Stage::NeedsWitness
    }

    /// Records that the suspect has failed an attempt.
    pub(super) fn on_failure(&mut self, id: AttemptId, reason: Reason, is_external_local: bool) {
        match self.stage {
            Stage::Before if id >= self.first_attempt && is_external_local && reason == Reason::Refused => {
                self.stage = Stage::Failed(reason);
            }
            Stage::Before if id >= self.first_attempt => self.stage = Stage::NeedsWitness,
            Stage::After(_, first) if id >= first => self.stage = Stage::Failed(reason),
            _ => {}
        }
    }

    /// Records that another endpoint of one of the groups has accepted the attempt `id`.
    pub(super) fn on_witness(&mut self, witness: SocketAddr, id: AttemptId, attempts: &Attempts, now: Instant) {
        if self.needs_witness() && id > self.first_attempt {
            self.attempts_left = if now > self.started_at + MAX_ATTEMPT_AGE { 2 * ATTEMPTS } else { ATTEMPTS };
            (self.stage, self.at) = (Stage::After(witness, attempts.next_id()), now);
        }
    }

    /// Gives the last attempt the time for which the agent did not run, since it may have left late.
    pub(super) fn postpone(&mut self, delay: Duration) {
        if self.attempts_left == 0 {
            self.at += delay;
        }
    }

    /// Returns when [`Self::advance`] has something to do.
    pub(super) fn due_at(&self, suspect: SocketAddr, detector: &Detector) -> Instant {
        match self.stage {
            Stage::NeedsWitness => self.started_at + WITNESS_TIMEOUT,
            Stage::Failed(_) => self.started_at,
            Stage::FinalWait => self.at + FINAL_WAIT,
            _ if self.attempts_left > 0 => self.at,
            Stage::Before => self.at + STAGGER,
            Stage::After(witness, _) => {
                let rtt = detector.rtt(suspect).max(detector.rtt(witness));
                self.at + (rtt * 2).clamp(MIN_RESPONSE_TIME, ATTEMPT_TIMEOUT)
            }
        }
    }

    /// Makes the attempt that is due, or returns the verdict.
    pub(super) fn advance(
        &mut self,
        suspect: SocketAddr,
        detector: &Detector,
        attempts: &mut Attempts,
        now: Instant,
    ) -> Option<Verdict> {
        if now < self.due_at(suspect, detector) {
            return None;
        }
        match self.stage {
            Stage::NeedsWitness => return Some(Verdict::NoWitness),
            Stage::Failed(reason) => return Some(Verdict::Failing(reason)),
            Stage::FinalWait => return Some(Verdict::Failing(Reason::Timeout)),
            _ if self.attempts_left > 0 => {
                attempts.start(suspect, now);
                self.attempts_left -= 1;
                self.at = if self.attempts_left > 0 { now + STAGGER } else { now };
            }
            Stage::Before => self.stage = Stage::NeedsWitness,
            Stage::After(..) => (self.stage, self.at) = (Stage::FinalWait, now),
        }
        None
    }
}
