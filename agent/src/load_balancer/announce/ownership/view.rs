//! How an address reacts to the view, and to the stream from a server.

use super::Ownership;
use super::states::{Announcements, HandingOver, NeighborCaches, Phase};
use crate::failover_timers::ownership::{HANDOVER_PERIOD, PROBE_VALIDITY};
use crate::load_balancer::announce::role::{Freshness, Role};
use crate::load_balancer::announce::signature::NodeId;
use crate::load_balancer::announce::takeover::Holder;
use std::time::Duration;

impl Ownership {
    /// The assignment has changed, and this node still has a role in it.
    pub fn assigned(&mut self, now: Duration, role: Role, freshness: Freshness) {
        let old = std::mem::replace(&mut self.role, role);
        if self.role.has_moved_since(&old) {
            self.assigned_at = now;
        }
        if self.role.is_owner() {
            self.assigned_as_owner(now, &old, freshness);
        } else {
            self.assigned_as_successor(now, &old);
        }
    }

    fn assigned_as_owner(&mut self, now: Duration, old: &Role, freshness: Freshness) {
        let is_move = self.role.has_moved_since(old);
        // No node may answer for a new address, whatever it did before.
        if self.role.is_new && (is_move || !old.is_new) {
            self.start_as_owner(now, freshness);
            return;
        }
        match &self.phase {
            // This node answers already, as after its own takeover, so it need not probe.
            Phase::Holding(_) if is_move => {
                self.adopt_assignment(now, freshness);
                self.reschedule_holder(now);
            }
            // The servers have accepted the report that the address is unused.
            Phase::Unused(unused) if !self.role.is_new => {
                let is_probe_valid = now < unused.since + PROBE_VALIDITY;
                if is_probe_valid && freshness == Freshness::Fresh {
                    self.doubted_at = None;
                    self.hold(now, NeighborCaches::Empty);
                    self.announce(now);
                } else {
                    self.start_as_owner(now, freshness);
                }
            }
            // The assignment comes late. A single probe could miss a busy holder, and move the address twice more.
            Phase::Standby(_) if self.watches_later_holder() => self.dispute(now),
            _ if is_move => self.start_as_owner(now, freshness),
            // The holder may have ceased to be a successor.
            Phase::Standby(_) => self.dispute(now),
            _ => {}
        }
    }

    fn assigned_as_successor(&mut self, now: Duration, old: &Role) {
        match self.phase {
            Phase::Holding(_) if old.is_owner() => self.hand_over(now),
            // A node that has taken over keeps answering, because the new owner may be dead too.
            Phase::Holding(_) | Phase::HandingOver(_) => {}
            _ if self.role.has_moved_since(old) && !self.watches_current_holder() => self.stand_by_for_owner(now),
            _ => {}
        }
    }

    /// Returns whether this node watches the owner, or a node that has taken over from that owner.
    fn watches_current_holder(&self) -> bool {
        let watches_owner = self.watched().is_some_and(|holder| holder.node == self.role.owner);
        watches_owner || self.watches_later_holder()
    }

    /// Returns whether this node watches a node that has taken over since the present assignment.
    fn watches_later_holder(&self) -> bool {
        let signature = self.watched().and_then(Holder::signature);
        signature.is_some_and(|theirs| theirs.term > self.role.term())
    }

    /// This node no longer has a role. `has_owner` says whether another node owns the address.
    pub fn unassigned(&mut self, now: Duration, has_owner: bool) {
        // An owner in doubt had a stale view, so the new owner is long established.
        let was_stale_owner = self.role.is_owner() && self.doubted_at.is_some();
        // With no node in the role, a handover ends in `Released` instead of on standby.
        self.role.owner = NodeId::default();
        self.role.successors.clear();
        match self.phase {
            Phase::Holding(_) if has_owner && !was_stale_owner => self.hand_over(now),
            Phase::HandingOver(_) if has_owner => {}
            _ => self.phase = Phase::Released,
        }
    }

    fn hand_over(&mut self, now: Duration) {
        self.doubted_at = None;
        self.phase = Phase::HandingOver(HandingOver { until: now + HANDOVER_PERIOD });
    }

    /// The stream to the server has ended, so the address may move without this node being told.
    pub fn disconnected(&mut self, now: Duration) {
        if let Phase::Standby(standby) = &mut self.phase {
            standby.holder.doubt_servers();
        }
        if self.is_settled() {
            self.doubted_at = Some(now);
            self.reschedule_holder(now);
        }
    }

    /// A view that holds all changes up to `asked_at` still gives this node its role.
    pub fn confirmed(&mut self, now: Duration, asked_at: Duration) {
        // A request from before the doubt cannot resolve it.
        let covers_doubt = self.doubted_at.is_some_and(|doubted_at| doubted_at <= asked_at);
        if !self.needs_confirmation() || !covers_doubt {
            return;
        }
        self.doubted_at = None;
        if self.is_disputed() {
            // The holder's claims have already shown who answers, so the owner takes the address back without a probe.
            self.hold(now, NeighborCaches::MayBeStale);
            self.announce(now);
            return;
        }
        match &mut self.phase {
            Phase::Holding(holding) => {
                if let Announcements::Withheld { .. } = holding.announcements {
                    self.announce(now);
                }
            }
            Phase::Standby(standby) => standby.holder.confirm(),
            _ => {}
        }
    }

    /// Chooses the next step of a holder that may have become settled, or ceased to be.
    fn reschedule_holder(&mut self, now: Duration) {
        let search_at = self.search_unless_settled(now);
        let Phase::Holding(holding) = &mut self.phase else { return };
        match holding.announcements {
            // The end of the series schedules a search if one is needed then.
            Announcements::Sending { .. } => {}
            Announcements::Done { .. } => holding.announcements = Announcements::Done { search_at },
            Announcements::Withheld { .. } => match search_at {
                Some(search_at) => holding.announcements = Announcements::Withheld { search_at },
                // The doubt that withheld them is over.
                None => self.announce(now),
            },
        }
    }
}
