//! The reconcile loop's drift handling: schedules drift checks and repairs the differences that they find.

use crate::kernel::KernelError;
use crate::plan::{Plane, Style};
use crate::reconcile::Reconcile;
use crate::reconcile::drift_check::{Audit, Read, name_drift, rest};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Multiplier of the check interval for a kernel that sends change notifications. Periodic checks then only guard
/// against missed notifications.
const TOLD: u32 = 20;
/// Delay between an external change and the next check, since more changes often follow.
const NOTICE_AFTER: Duration = Duration::from_millis(200);
/// A check is discarded if this many operations were executed while it ran.
const OVERTAKEN: usize = 100_000;

impl<P: Plane> Reconcile<P> {
    /// Subscribes to the kernel's notifications of external changes, if it supports them.
    pub(super) fn watch(&mut self) -> mpsc::Receiver<()> {
        let (to, noticed) = mpsc::channel(1);
        let notice = move |heard| {
            // If the channel is full, a notification is already pending.
            if heard && to.try_send(()).is_ok() { true } else { !to.is_closed() }
        };
        self.hears = self.kernel.watch(Box::new(notice)).unwrap_or_else(|error| {
            tracing::error!(%error, "failed to subscribe to rule changes; detecting drift by polling only");
            false
        });
        self.audit_at = Instant::now() + self.period();
        if self.hears {
            // Changes between the first sync and the subscription produced no notification.
            self.notice();
        }
        noticed
    }

    /// Returns to the normal check interval after notifications have stopped.
    pub(super) fn listen_no_more(&mut self) {
        self.hears = false;
        self.audit_at = self.audit_at.min(Instant::now() + self.period());
    }

    /// Returns the interval between periodic drift checks.
    fn period(&self) -> Duration {
        if self.hears { self.audit_every * TOLD } else { self.audit_every }
    }

    /// Schedules an early drift check after an external change.
    pub(super) fn notice(&mut self) {
        self.noticed = true;
        self.audit_at = self.audit_at.min(Instant::now() + NOTICE_AFTER).max(self.rest_until);
    }

    pub(super) fn begin_audit(&mut self) {
        self.audit_at = Instant::now() + self.period();
        self.noticed = false;
        if !self.known {
            return;
        }
        self.audit = Some(Audit::begin(self.kernel.clone()));
    }

    /// Starts comparing `observed` with a copy of the desired rules in the background, because comparing is slow and
    /// must not delay updates. Returns `false` if the read is outdated and must be repeated.
    fn compare(&mut self, observed: P::Observed, audit: Audit<P>) -> bool {
        let fits = self.known && audit.since.len() < OVERTAKEN;
        self.audit = self.desired.as_ref().filter(|_| fits).map(|desired| audit.compare(observed, desired.clone()));
        self.audit.is_some()
    }

    /// Handles a finished step of the drift check: starts the comparison, or repairs drift and schedules the next
    /// check.
    pub(super) fn judge(&mut self, read: Result<Read<P>, KernelError>) {
        let Some(audit) = self.audit.take() else {
            return;
        };
        let begun = audit.begun;
        let mut next = self.period();
        let failure = read.as_ref().err().map(ToString::to_string);
        let is_news = failure != self.unreadable;
        self.unreadable = failure;
        match read {
            Ok(Read::Whole(observed)) => {
                if self.compare(observed, audit) {
                    return;
                }
                self.noticed = true;
            }
            Ok(Read::Same) => {}
            Ok(Read::Differs(observed)) => self.repair(observed, &audit.since),
            Err(error) => {
                if is_news {
                    tracing::error!(%error, "failed to read the kernel rules; drift cannot be repaired");
                }
                // A notified change may still be undetected, so retry at the shorter interval.
                next = self.audit_every;
            }
        }
        let cost = begun.elapsed();
        self.rest_until = self.readings.spend(cost, rest(cost), Instant::now().into()).into();
        let wait = if self.noticed { NOTICE_AFTER } else { next };
        self.audit_at = self.rest_until.max(Instant::now() + wait);
    }

    /// Repairs and reports the differences between `observed` and the desired rules.
    fn repair(&mut self, mut observed: P::Observed, since: &[P::Op]) {
        let Some(desired) = self.desired.as_ref().filter(|_| self.known && since.len() < OVERTAKEN) else {
            self.noticed = true;
            return;
        };
        P::replay(&mut observed, since);
        let ops = P::diff(&observed, desired, Style::Edit);
        if ops.is_empty() {
            return;
        }
        let (names, count) = name_drift::<P>(&ops);
        let begun = Instant::now();
        let done = self.execute(ops);
        if done.is_ok() && count > 0 {
            self.drifts.note(names, count);
        }
        self.report(begun, done);
    }
}
