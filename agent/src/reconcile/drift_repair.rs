//! The reconcile loop's drift handling: schedules drift checks and repairs the differences that they find.

use crate::kernel::KernelError;
use crate::plan::{DiffStyle, Plane};
use crate::reconcile::Reconciler;
use crate::reconcile::drift_check::{CheckOutcome, DriftCheck, cooldown, log_drift};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Multiplier of the check interval for a kernel that sends change notifications. Periodic checks then only guard
/// against missed notifications.
const NOTIFIED_INTERVAL_FACTOR: u32 = 20;
/// Delay between an external change and the next check, since more changes often follow.
const RECHECK_DELAY: Duration = Duration::from_millis(200);
/// A check is discarded if this many operations were executed while it ran.
const MAX_OPS_DURING_CHECK: usize = 100_000;

impl<P: Plane> Reconciler<P> {
    /// Subscribes to the kernel's notifications of external changes, if it supports them.
    pub(super) fn subscribe_to_kernel(&mut self) -> mpsc::Receiver<()> {
        let (sender, notifications) = mpsc::channel(1);
        let callback = move |changed| {
            // If the channel is full, a notification is already pending.
            if changed && sender.try_send(()).is_ok() { true } else { !sender.is_closed() }
        };
        self.has_notifications = self.kernel.watch(Box::new(callback)).unwrap_or_else(|error| {
            tracing::error!(%error, "failed to subscribe to rule changes; detecting drift by polling only");
            false
        });
        self.next_check_at = Instant::now() + self.effective_check_interval();
        if self.has_notifications {
            // Changes between the first sync and the subscription produced no notification.
            self.schedule_recheck();
        }
        notifications
    }

    /// Returns to the normal check interval after notifications have stopped.
    pub(super) fn fall_back_to_polling(&mut self) {
        self.has_notifications = false;
        self.next_check_at = self.next_check_at.min(Instant::now() + self.effective_check_interval());
    }

    /// Returns the interval between periodic drift checks.
    fn effective_check_interval(&self) -> Duration {
        if self.has_notifications { self.check_interval * NOTIFIED_INTERVAL_FACTOR } else { self.check_interval }
    }

    /// Schedules an early drift check after an external change.
    pub(super) fn schedule_recheck(&mut self) {
        (self.recheck_needed, self.repeats_disturbed_check) = (true, true);
        self.next_check_at = self.next_check_at.min(Instant::now() + RECHECK_DELAY).max(self.cooldown_until);
    }

    pub(super) fn start_drift_check(&mut self) {
        self.next_check_at = Instant::now() + self.effective_check_interval();
        self.recheck_needed = false;
        if !self.in_sync {
            return;
        }
        self.drift_check = Some(DriftCheck::start(self.kernel.clone()));
    }

    /// Starts comparing `observed` with a copy of the desired rules in the background, because comparing is slow and
    /// must not delay updates. Returns `false` if the read is outdated and must be repeated.
    fn start_comparison(&mut self, observed: P::Observed, check: DriftCheck<P>) -> bool {
        let is_current = self.in_sync && check.executed_ops.len() < MAX_OPS_DURING_CHECK;
        self.drift_check = self
            .desired
            .as_ref()
            .filter(|_| is_current)
            .map(|desired| check.compare(self.kernel.clone(), observed, desired.clone()));
        self.drift_check.is_some()
    }

    /// Handles a finished step of the drift check: starts the comparison, or repairs drift and schedules the next
    /// check.
    pub(super) fn on_check_outcome(&mut self, outcome: Result<CheckOutcome<P>, KernelError>) {
        let Some(check) = self.drift_check.take() else {
            return;
        };
        let started = check.started;
        let mut interval = self.effective_check_interval();
        let failure = outcome.as_ref().err().map(ToString::to_string);
        let is_new_error = failure != self.last_read_error;
        self.last_read_error = failure;
        match outcome {
            Ok(CheckOutcome::Observed(observed)) => {
                // With a newer notification, this is left to the check that follows it.
                if !self.recheck_needed && std::mem::take(&mut self.repeats_disturbed_check) {
                    self.recheck_needed = !check.executed_ops.is_empty();
                }
                if self.start_comparison(observed, check) {
                    return;
                }
                self.recheck_needed = true;
            }
            Ok(CheckOutcome::InSync) => {}
            Ok(CheckOutcome::Drifted(observed)) => self.repair(observed, &check.executed_ops),
            Err(error) => {
                if is_new_error {
                    tracing::error!(%error, "failed to read the kernel rules; drift cannot be repaired");
                }
                // A notified change may still be undetected, so retry at the shorter interval.
                interval = self.check_interval;
            }
        }
        let cost = started.elapsed();
        self.cooldown_until = self.check_budget.spend(cost, cooldown(cost), Instant::now().into()).into();
        let delay = if self.recheck_needed { RECHECK_DELAY } else { interval };
        self.next_check_at = self.cooldown_until.max(Instant::now() + delay);
    }

    /// Repairs and reports the differences between `observed` and the desired rules.
    fn repair(&mut self, mut observed: P::Observed, executed_ops: &[P::Op]) {
        let Some(desired) = self.desired.as_ref().filter(|_| self.in_sync && executed_ops.len() < MAX_OPS_DURING_CHECK)
        else {
            self.recheck_needed = true;
            return;
        };
        P::replay(&mut observed, executed_ops);
        let ops = P::diff(&observed, desired, DiffStyle::Edit);
        if ops.is_empty() {
            return;
        }
        let (names, count) = log_drift::<P>(&ops);
        let started = Instant::now();
        let result = self.execute(ops);
        if result.is_ok() && count > 0 {
            self.drift_reports.record(names, count);
        }
        self.finish_update(started, result);
    }
}
