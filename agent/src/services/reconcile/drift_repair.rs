//! The reconcile loop's drift handling: schedules drift checks and repairs the differences that they find.
//!
//! Drift is a difference between the kernel and the desired rules, usually from an external change: one that another
//! program has made. A check has two steps, which both run in the background: it reads the kernel, and then compares.
//! The loop goes on updating the kernel meanwhile, and those operations are replayed on what was read.

use crate::kernel::KernelError;
use crate::kernel::time_budget::TimeBudget;
use crate::plan::{Desired, DiffStyle, Plane};
use crate::runtime::last_error::LastError;
use crate::services::reconcile::Reconciler;
use crate::services::reconcile::drift_check::{CHECK_TIME_DIVISOR, CheckOutcome, DriftCheck, cooldown, log_drift};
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
/// Time that drift checks may use in a burst before they are rate-limited.
const CHECK_BURST: Duration = Duration::from_secs(2);

/// Decides when the next drift check starts.
pub(super) struct CheckSchedule {
    /// The interval between checks of a kernel that sends no notifications.
    pub polling_interval: Duration,
    /// Whether the kernel sends notifications of external changes.
    pub has_notifications: bool,
    /// When the next check starts, unless one is still running.
    pub next_at: Instant,
    /// Limits the share of time that checks take.
    budget: TimeBudget,
    /// Earliest start of the next check, as allowed by `budget`.
    cooldown_until: Instant,
    /// Whether the running check does not suffice, so that the next follows after [`RECHECK_DELAY`] instead of a whole
    /// interval. Starting a check clears it.
    recheck_needed: bool,
    /// Whether an external change was notified, and no read that started after it has finished yet.
    awaits_read_of_change: bool,
    /// The error of the last step, so that a repeated error is logged only once.
    last_error: LastError,
}

impl CheckSchedule {
    pub(super) fn new(polling_interval: Duration) -> Self {
        Self {
            polling_interval,
            has_notifications: false,
            next_at: Instant::now() + polling_interval,
            budget: TimeBudget::new(CHECK_TIME_DIVISOR, CHECK_BURST, Instant::now().into()),
            cooldown_until: Instant::now(),
            recheck_needed: false,
            awaits_read_of_change: false,
            last_error: LastError::default(),
        }
    }

    /// Returns the interval between periodic checks.
    fn interval(&self) -> Duration {
        if self.has_notifications { self.polling_interval * NOTIFIED_INTERVAL_FACTOR } else { self.polling_interval }
    }

    /// Returns to the polling interval after notifications have stopped.
    pub(super) fn fall_back_to_polling(&mut self) {
        self.has_notifications = false;
        self.next_at = self.next_at.min(Instant::now() + self.polling_interval);
    }

    /// Brings the next check forward, as far as the cooldown allows.
    pub(super) fn on_external_change(&mut self) {
        // A check that is running may have read the kernel before the change.
        self.recheck_needed = true;
        self.awaits_read_of_change = true;
        let wanted_at = self.next_at.min(Instant::now() + RECHECK_DELAY);
        self.next_at = wanted_at.max(self.cooldown_until);
    }

    /// Decides whether a check must be repeated, given the number of operations that the agent executed during its
    /// read.
    ///
    /// The kernel can skip entries in a read that overlaps an update. If it skips one that another program has added,
    /// the check misses that drift. The first check after an external change is therefore repeated, once, if the agent
    /// changed the kernel during the read.
    fn on_read_finished(&mut self, ops_during_read: usize) {
        if self.recheck_needed {
            // An external change arrived during this read. Another check follows anyway, and that is the first one
            // after the change, so `awaits_read_of_change` stays set for it.
            return;
        }
        if self.awaits_read_of_change {
            self.awaits_read_of_change = false;
            self.recheck_needed = ops_during_read > 0;
        }
    }

    /// Schedules the check after one that took `cost`. It starts after `interval`, or sooner if a recheck is needed,
    /// but never during the cooldown.
    fn schedule_next(&mut self, cost: Duration, interval: Duration) {
        self.cooldown_until = self.budget.spend(cost, cooldown(cost), Instant::now().into()).into();
        let delay = if self.recheck_needed { RECHECK_DELAY } else { interval };
        self.next_at = self.cooldown_until.max(Instant::now() + delay);
    }
}

impl<P: Plane> Reconciler<P> {
    /// Subscribes to the kernel's notifications of external changes, if it supports them.
    pub(super) fn subscribe_to_kernel(&mut self) -> mpsc::Receiver<()> {
        let (sender, notifications) = mpsc::channel(1);
        // The kernel's thread runs until the callback returns `false`, which it does once the loop has ended.
        let callback = move |changed: bool| {
            if changed && sender.try_send(()).is_ok() {
                return true;
            }
            // A full channel is no failure: a notification is already pending.
            !sender.is_closed()
        };
        self.checks.has_notifications = self.kernel.watch(Box::new(callback)).unwrap_or_else(|error| {
            tracing::error!(%error, "failed to subscribe to rule changes; detecting drift by polling only");
            false
        });
        self.checks.next_at = Instant::now() + self.checks.interval();
        if self.checks.has_notifications {
            // Changes between the first sync and the subscription produced no notification.
            self.checks.on_external_change();
        }
        notifications
    }

    /// Starts the check that is due.
    pub(super) fn start_drift_check(&mut self) {
        // This time applies if the check is skipped or abandoned. One that finishes sets its own.
        self.checks.next_at = Instant::now() + self.checks.interval();
        self.checks.recheck_needed = false;
        if !self.in_sync {
            // The full sync that is pending reads the kernel and removes any drift.
            return;
        }
        self.drift_check = Some(DriftCheck::start(self.kernel.clone()));
    }

    /// Continues after a step of the drift check. A read is followed by the comparison. Any other outcome ends the
    /// check: drift is repaired, and the next check is scheduled.
    pub(super) fn on_check_outcome(&mut self, outcome: Result<CheckOutcome<P>, KernelError>) {
        let Some(check) = self.drift_check.take() else {
            return;
        };
        let started = check.started;
        let mut interval = self.checks.interval();
        let is_new_error = self.checks.last_error.update(&outcome).is_some();
        match outcome {
            Ok(CheckOutcome::Observed(observed)) => {
                self.checks.on_read_finished(check.executed_ops.len());
                if let Some(desired) = self.comparable_rules(&check.executed_ops) {
                    // Comparing is slow and must not delay updates, so it works on a copy in the background.
                    let comparison = check.compare(self.kernel.clone(), observed, desired.clone());
                    self.drift_check = Some(comparison);
                    return;
                }
                self.checks.recheck_needed = true;
            }
            Ok(CheckOutcome::InSync) => {}
            Ok(CheckOutcome::Drifted(observed)) => self.repair(observed, &check.executed_ops),
            Err(error) => {
                if is_new_error {
                    tracing::error!(%error, "failed to read the kernel rules; drift cannot be repaired");
                }
                // A notified change may still be undetected, so retry at the shorter interval.
                interval = self.checks.polling_interval;
            }
        }
        self.checks.schedule_next(started.elapsed(), interval);
    }

    /// Returns the desired rules, if a read that lacks `executed_ops` can still be compared with them. It cannot if a
    /// full sync is pending, or if there are too many operations to replay. The check must then be repeated.
    fn comparable_rules(&self, executed_ops: &[P::Op]) -> Option<&Desired<P>> {
        if !self.in_sync || executed_ops.len() >= MAX_OPS_DURING_CHECK {
            return None;
        }
        self.desired.as_ref()
    }

    /// Repairs and reports the differences between `observed` and the desired rules. `executed_ops` are the operations
    /// that the agent executed during the comparison.
    fn repair(&mut self, mut observed: P::Observed, executed_ops: &[P::Op]) {
        let Some(desired) = self.comparable_rules(executed_ops) else {
            self.checks.recheck_needed = true;
            return;
        };
        // The comparison used a copy of the desired rules, which may be outdated, so the diff is computed again.
        P::replay(&mut observed, executed_ops);
        let ops = P::diff(&observed, desired, DiffStyle::Edit);
        if ops.is_empty() {
            return;
        }
        let repairs = log_drift::<P>(&ops);
        let started = Instant::now();
        let result = self.execute(ops);
        // The count is zero if `ops` only deletes conntrack entries, which is a precaution and not a repair.
        if result.is_ok() && repairs.count > 0 {
            self.drift_reports.record(repairs.names, repairs.count);
        }
        self.finish_update(started, result);
    }
}
