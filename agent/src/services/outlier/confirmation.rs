//! The confirmation of one suspect. Pure; callers pass the time.
//!
//! A suspect is failing if it fails the agent's attempts both before and after another endpoint, the witness, accepts
//! one. A fault of this node would have to spare the witness in between, and an ejection would not help its clients.
//! The attempts are staggered, so that a lost packet confirms nothing.
//!
//! An endpoint on this node that refuses needs no witness if it serves external traffic with the `Local` policy. The
//! address has to move then, also to a node that this one cannot reach.
//!
//! With a patience, a suspect that does not refuse gets that much time first, and the confirmation then starts again.
//!
//! If the suspect accepts an attempt, the caller drops the confirmation, whatever its stage.

use crate::failover_timers::ejection::{MIN_RESPONSE_TIME, STAGGER};
use crate::services::outlier::attempts::{ATTEMPT_TIMEOUT, AttemptId, Attempts};
use crate::services::outlier::detector::{Detector, Reason};
use crate::services::outlier::index::Group;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Number of attempts to a silent suspect before the witness, and after it.
const ATTEMPTS: u32 = 2;
/// Attempts that are older than this when the witness accepts are made again, since a fault may just have ended.
const MAX_ATTEMPT_AGE: Duration = Duration::from_millis(500);
/// A last wait for responses that arrived while this thread was not running.
const FINAL_WAIT: Duration = Duration::from_millis(5);
/// A confirmation without a witness ends after this long.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between the attempts during the patience. They notice an endpoint that starts to refuse.
const PATIENT_INTERVAL: Duration = Duration::from_secs(1);

/// The stages of a confirmation, in the order in which it passes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The suspect has not refused, and gets time to recover.
    Patient { until: Instant },
    /// The first attempts are being made.
    BeforeWitness,
    /// Those have failed or are unanswered, and no other endpoint has accepted since.
    NeedsWitness,
    /// The witness has accepted, and the suspect is tried again.
    AfterWitness {
        witness: SocketAddr,
        /// Only the attempts from this ID on started after the witness accepted.
        first_attempt: AttemptId,
    },
    /// The time of the last attempt is over. See [`FINAL_WAIT`].
    FinalWait,
    /// An attempt has failed with an error that settles the matter.
    Failed(Reason),
}

/// How a confirmation ends, unless the suspect accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Failing(Reason),
    /// No other endpoint accepts either, so the fault may be this node's.
    NoWitness,
}

/// A confirmation in progress.
#[derive(Debug)]
pub(super) struct Confirmation {
    /// Since when a client's SYN has been unanswered, or `None` for an active check.
    pub(super) unanswered_since: Option<Instant>,
    pub(super) started_at: Instant,
    /// Whether the budget knows that it needs a witness.
    pub(super) has_paid_for_witness: bool,
    /// Where a witness may be found.
    pub(super) groups: Vec<Group>,
    /// Attempts with a smaller ID started before this confirmation.
    first_attempt: AttemptId,
    stage: Stage,
    /// The number of attempts that this stage has yet to make.
    attempts_left: u32,
    /// When the next attempt is due, if one is left.
    next_attempt_at: Instant,
    /// When the wait for responses began, if no attempt is left.
    waiting_since: Instant,
}

impl Confirmation {
    /// Starts a confirmation with its first attempt.
    pub(super) fn start(
        suspect: SocketAddr,
        unanswered_since: Option<Instant>,
        groups: Vec<Group>,
        patience: Duration,
        attempts: &mut Attempts,
        now: Instant,
    ) -> Self {
        let first_attempt = attempts.next_id();
        attempts.start(suspect, now);
        let stage = if patience.is_zero() { Stage::BeforeWitness } else { Stage::Patient { until: now + patience } };
        Self {
            has_paid_for_witness: false,
            unanswered_since,
            started_at: now,
            groups,
            first_attempt,
            stage,
            attempts_left: ATTEMPTS - 1,
            next_attempt_at: now + STAGGER,
            waiting_since: now,
        }
    }

    pub(super) fn needs_witness(&self) -> bool {
        self.stage == Stage::NeedsWitness
    }

    /// Records that the suspect has failed the attempt `id`. `is_external_local` says whether it is on this node and
    /// serves external traffic with the `Local` policy.
    pub(super) fn on_failure(&mut self, id: AttemptId, reason: Reason, is_external_local: bool, now: Instant) {
        if matches!(self.stage, Stage::Patient { .. }) && reason == Reason::Refused {
            self.stage = Stage::BeforeWitness;
            self.started_at = now;
        }
        // An error is not a lost packet, so one ends the stage, unless its attempt is older than the stage.
        match self.stage {
            Stage::BeforeWitness if id >= self.first_attempt => {
                if is_external_local && reason == Reason::Refused {
                    self.stage = Stage::Failed(reason);
                } else {
                    self.stage = Stage::NeedsWitness;
                }
            }
            Stage::AfterWitness { first_attempt, .. } if id >= first_attempt => {
                self.stage = Stage::Failed(reason);
            }
            _ => {}
        }
    }

    /// Records that another endpoint of one of the groups has accepted the attempt `id`.
    pub(super) fn on_witness(&mut self, witness: SocketAddr, id: AttemptId, attempts: &Attempts, now: Instant) {
        // A witness must come between the suspect's failures, so its attempt must be later than the suspect's first.
        if !self.needs_witness() || id <= self.first_attempt {
            return;
        }
        self.stage = Stage::AfterWitness { witness, first_attempt: attempts.next_id() };
        self.next_attempt_at = now;
        self.attempts_left = ATTEMPTS;
        if now > self.started_at + MAX_ATTEMPT_AGE {
            // These replace the attempts from before the witness.
            self.attempts_left += ATTEMPTS;
        }
    }

    /// Gives the last attempt the time for which the agent did not run, since it may have left late.
    pub(super) fn postpone(&mut self, delay: Duration) {
        if self.attempts_left == 0 {
            self.waiting_since += delay;
        }
    }

    /// Returns when [`Self::advance`] has something to do.
    pub(super) fn due_at(&self, suspect: SocketAddr, detector: &Detector) -> Instant {
        match self.stage {
            Stage::Patient { until } => until.min(self.waiting_since + PATIENT_INTERVAL),
            Stage::BeforeWitness | Stage::AfterWitness { .. } if self.attempts_left > 0 => self.next_attempt_at,
            // This wait can be short, because its end is no verdict and the attempts stay in flight.
            Stage::BeforeWitness => self.waiting_since + STAGGER,
            Stage::NeedsWitness => self.started_at + WITNESS_TIMEOUT,
            Stage::AfterWitness { witness, .. } => {
                // The suspect may never have been measured, while the witness just was.
                let rtt = detector.rtt(suspect).max(detector.rtt(witness));
                let response_time = (rtt * 2).clamp(MIN_RESPONSE_TIME, ATTEMPT_TIMEOUT);
                self.waiting_since + response_time
            }
            Stage::FinalWait => self.waiting_since + FINAL_WAIT,
            // The verdict is due at once.
            Stage::Failed(_) => self.started_at,
        }
    }

    /// Makes the attempt that is due, moves to the next stage, or returns the verdict. `has_budget` is asked
    /// before an attempt that the verdict does not need.
    pub(super) fn advance(
        &mut self,
        suspect: SocketAddr,
        detector: &Detector,
        has_budget: impl FnOnce() -> bool,
        attempts: &mut Attempts,
        now: Instant,
    ) -> Option<Verdict> {
        if now < self.due_at(suspect, detector) {
            return None;
        }
        match self.stage {
            Stage::Patient { until } if now < until => {
                if has_budget() {
                    attempts.start(suspect, now);
                }
                self.waiting_since = now;
                None
            }
            Stage::Patient { .. } => {
                let groups = std::mem::take(&mut self.groups);
                *self = Self::start(suspect, self.unanswered_since, groups, Duration::ZERO, attempts, now);
                None
            }
            Stage::BeforeWitness | Stage::AfterWitness { .. } if self.attempts_left > 0 => {
                attempts.start(suspect, now);
                self.attempts_left -= 1;
                self.next_attempt_at = now + STAGGER;
                self.waiting_since = now;
                None
            }
            Stage::BeforeWitness => {
                self.stage = Stage::NeedsWitness;
                None
            }
            Stage::NeedsWitness => Some(Verdict::NoWitness),
            Stage::AfterWitness { .. } => {
                self.stage = Stage::FinalWait;
                self.waiting_since = now;
                None
            }
            Stage::FinalWait => Some(Verdict::Failing(Reason::Timeout)),
            Stage::Failed(reason) => Some(Verdict::Failing(reason)),
        }
    }
}
