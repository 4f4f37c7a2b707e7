//! The reconcile loop's drift detection: when it reads the kernel back, and how it repairs what differs.

use crate::audit::{Audit, Read, name_drift, rest};
use crate::kernel::KernelError;
use crate::plan::{Plane, Style};
use crate::reconcile::Reconcile;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// How many times as long it is for a kernel that tells of changes by others: what it didn't tell is our fault or its.
const TOLD: u32 = 20;
/// Delay between a foreign change and the next reading, since more changes often follow.
const NOTICE_AFTER: Duration = Duration::from_millis(200);
/// Ops remembered during an audit; an audit overtaken by more is thrown away.
const OVERTAKEN: usize = 100_000;

impl<P: Plane> Reconcile<P> {
    /// Listens to the kernel, if it tells of changes by others.
    pub(super) fn watch(&mut self) -> mpsc::Receiver<()> {
        let (to, noticed) = mpsc::channel(1);
        let notice = move |heard| {
            // One that is waiting already says as much.
            if heard && to.try_send(()).is_ok() { true } else { !to.is_closed() }
        };
        self.hears = self.kernel.watch(Box::new(notice)).unwrap_or_else(|error| {
            tracing::error!(%error, "drift is found by reading only");
            false
        });
        self.audit_at = Instant::now() + self.period();
        if self.hears {
            // Of what came between the rules and now nobody told.
            self.notice();
        }
        noticed
    }

    /// The kernel doesn't tell any more: it is read as often as one that never did.
    pub(super) fn listen_no_more(&mut self) {
        self.hears = false;
        self.audit_at = self.audit_at.min(Instant::now() + self.period());
    }

    /// Time between two readings.
    fn period(&self) -> Duration {
        if self.hears { self.audit_every * TOLD } else { self.audit_every }
    }

    /// Schedules an early reading after a foreign change.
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

    /// Compares what was read beside the loop, which copies what it shares: comparing takes long, and a change must not wait.
    /// `false`: so much has changed meanwhile that it must be read again.
    fn compare(&mut self, observed: P::Observed, audit: Audit<P>) -> bool {
        let fits = self.known && audit.since.len() < OVERTAKEN;
        self.audit = self.desired.as_ref().filter(|_| fits).map(|desired| audit.compare(observed, desired.clone()));
        self.audit.is_some()
    }

    /// An audit has read the kernel, or compared it.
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
                    tracing::error!(%error, "the kernel's rules can't be read back, so drift isn't repaired");
                }
                // It may have told of what is still to be found.
                next = self.audit_every;
            }
        }
        let cost = begun.elapsed();
        self.rest_until = self.readings.spend(cost, rest(cost), Instant::now().into()).into();
        let wait = if self.noticed { NOTICE_AFTER } else { next };
        self.audit_at = self.rest_until.max(Instant::now() + wait);
    }

    /// What differs is drift.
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
