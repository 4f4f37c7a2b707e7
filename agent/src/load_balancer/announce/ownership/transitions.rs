//! The changes of state that several events share.

use super::Ownership;
use super::states::{Announcements, Holding, NeighborCaches, Phase, Probing, Purpose, Standby, StandbyTimer};
use crate::failover_timers::agent_stream::MAX_BACKOFF;
use crate::failover_timers::ownership::NEW_OWNER_PATIENCE;
use crate::load_balancer::announce::role::Freshness;
use crate::load_balancer::announce::signature::{Fitness, Signature};
use crate::load_balancer::announce::takeover::Holder;
use std::time::Duration;

/// A new owner leaves the address with a rescuer for this long. The rescuer has to reconnect, wait for the owner in
/// turn, and report its takeover again at its next search.
const RESCUER_PATIENCE: Duration = MAX_BACKOFF.saturating_add(NEW_OWNER_PATIENCE.saturating_mul(2));

/// Towards answering.
impl Ownership {
    /// Starts to probe an address that the view assigns to this node.
    pub(super) fn start_as_owner(&mut self, now: Duration, freshness: Freshness) {
        self.adopt_assignment(now, freshness);
        let purpose = if self.role.is_new || self.role.has_conflict {
            Purpose::FirstUse
        } else if freshness == Freshness::Fresh {
            Purpose::Assigned
        } else {
            Purpose::Doubt
        };
        self.probe(purpose, now);
    }

    /// Raises the term to that of the owner. An assignment that may be stale needs a server's confirmation.
    pub(super) fn adopt_assignment(&mut self, now: Duration, freshness: Freshness) {
        self.term = self.term.max(self.role.term());
        self.doubted_at = match freshness {
            Freshness::Fresh => None,
            Freshness::MayBeStale => Some(now),
        };
    }

    /// Falls silent, and sends the first probe at `start`.
    pub(super) fn probe(&mut self, purpose: Purpose, start: Duration) {
        self.phase = Phase::Probing(Probing::new(purpose, start));
    }

    /// Starts to answer, with a term above every other node's. Announces nothing until [`Self::announce`] is called.
    pub(super) fn hold(&mut self, now: Duration, caches: NeighborCaches) {
        let mut highest = self.heard_term;
        if self.watched().is_some() {
            // The displaced holder may never have been heard. It may then be the owner, with the owner's term.
            highest = highest.max(Some(self.role.term()));
        }
        if let Some(highest) = highest {
            self.term = self.term.max(highest.next());
        }
        self.damping.record_holder(self.role.own, now);
        let announcements = Announcements::Withheld { search_at: now };
        self.phase = Phase::Holding(Holding { since: now, caches, announcements, reminder_at: now });
    }

    /// Makes a holder start a series of announcements, as soon as the last series allows.
    pub(super) fn announce(&mut self, now: Duration) {
        if let Phase::Holding(holding) = &mut self.phase {
            let due = now.max(self.announce_after);
            holding.announcements = Announcements::Sending { sent: 0, due };
        }
    }

    /// Returns `at` as the time of a holder's next search for another, or `None` if it is settled and needs none.
    pub(super) fn search_unless_settled(&self, at: Duration) -> Option<Duration> {
        if self.is_settled() && !self.suspects_proxy { None } else { Some(at) }
    }
}

/// Towards silence.
impl Ownership {
    /// Stands by for the owner in the view, about which nothing is known yet.
    pub(super) fn stand_by_for_owner(&mut self, now: Duration) {
        self.stand_by(now, Holder::new(self.role.owner, now));
    }

    /// Falls silent and watches `holder`. A node that is neither the owner nor a successor releases the address.
    pub(super) fn stand_by(&mut self, now: Duration, holder: Holder) {
        self.doubted_at = None;
        if self.role.is_owner() || self.role.successors.contains(&self.role.own) {
            self.phase = Phase::Standby(Standby::new(holder));
            self.dispute(now);
        } else {
            self.phase = Phase::Released;
        }
    }

    /// Returns whether this node is the owner and on standby, while a node holds the address that the servers will not
    /// make its owner.
    pub(super) fn is_disputed(&self) -> bool {
        let Phase::Standby(Standby { holder, .. }) = &self.phase else { return false };
        // The servers accept a takeover only from a successor, and only if it came after the present assignment.
        let is_successor = self.role.may_keep(holder.node);
        let has_taken_over = holder.signature().is_none_or(|theirs| theirs.term > self.role.term());
        let will_become_owner = is_successor && has_taken_over;
        self.role.is_owner() && !will_become_owner
    }

    /// Returns whether a claim comes from a successor that took over while the servers were away, and serves the
    /// address. When they return, they may choose another owner before they hear of it. Moving again would help nobody.
    pub(super) fn is_rescuer(&self, theirs: Signature) -> bool {
        theirs.term.takeovers > 0 && theirs.fitness == Fitness::Fit && self.role.may_keep(theirs.node)
    }

    /// If the address is disputed, asks for the confirmation with which the owner takes it back.
    pub(super) fn dispute(&mut self, now: Duration) {
        if !self.is_disputed() {
            return;
        }
        let mut due = self.back_off.until();
        let signature = self.watched().and_then(Holder::signature);
        if signature.is_some_and(|theirs| self.is_rescuer(theirs)) {
            due = due.max(self.assigned_at + RESCUER_PATIENCE);
        }
        // A backup that has found fault with this node gets the time to tell the servers.
        if let Some(backup) = self.watched().filter(|holder| self.role.backups.contains(&holder.node)) {
            due = due.max(backup.since + NEW_OWNER_PATIENCE);
        }
        if now >= due {
            // Further claims must not postpone the confirmation forever.
            self.doubted_at.get_or_insert(now);
        } else if let Phase::Standby(standby) = &mut self.phase {
            standby.timer = StandbyTimer::Dispute { due };
        }
    }
}
