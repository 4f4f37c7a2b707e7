//! What an address does when its timer is due: probing, announcing and searching for another holder.

use super::{CONFLICT_INTERVALS, Outgoing, Ownership, State, Surroundings};
use crate::announce::signature::Fitness;
use std::time::Duration;

/// Pauses between the announcements. RFC 5227 has two, 2 s apart. The first is followed by its form as an ARP reply,
/// the only one that some devices accept.
const ARP_PAUSES: [Duration; 2] = [Duration::ZERO, Duration::from_secs(2)];
/// RFC 4861, section 7.2.6, allows three, at least 1 s apart.
const NDP_PAUSES: [Duration; 2] = [ANNOUNCEMENT_SPACING; 2];
/// Minimum time from one announcement to the first of another series.
const ANNOUNCEMENT_SPACING: Duration = Duration::from_millis(1_050);
/// Minimum time between two series after conflicts with a foreign machine: DEFEND_INTERVAL of RFC 5227.
const DEFEND_INTERVAL: Duration = Duration::from_secs(10);
/// A holder in doubt announces after this long if no server confirms it, because a successor may have come and gone.
const DOUBT_PERIOD: Duration = Duration::from_secs(3);
/// A node that has taken over gives the servers' other choice this long to show itself.
const NEW_OWNER_PATIENCE: Duration = Duration::from_millis(1_500);

impl Ownership {
    /// Takes the step that [`Self::next`] describes, and returns its packet.
    pub fn step(&mut self, surroundings: Surroundings) -> Option<Outgoing> {
        let ((_, outgoing), now) = (self.next()?, surroundings.now);
        let sent = self.sent;
        self.sent = sent.saturating_add(1);
        match (self.state, outgoing) {
            (State::Probing(cause), Some(_)) => self.due = Some(now + cause.probes().1),
            (State::Probing(_), None) if self.role.is_new => self.enter(State::Unused, now, None),
            (State::Probing(cause), None) => {
                let is_sure = cause.takeover_label().is_some() || self.doubted_at.is_none();
                self.hold(now, is_sure || self.owes_announcement == Some(true));
            }
            (State::Holding, Some(Outgoing::Search)) => return self.search(surroundings),
            (State::Holding, _) => {
                self.announce_after = now + ANNOUNCEMENT_SPACING;
                self.due = (if self.is_ipv6 { NDP_PAUSES } else { ARP_PAUSES }).get(sent).map(|pause| now + *pause);
                if self.due.is_none() {
                    self.owes_announcement = None;
                    self.resume_holding(now + surroundings.search_interval);
                }
            }
            (State::Conflict(_), Some(_)) => self.due = Some(now + CONFLICT_INTERVALS.0),
            (State::Conflict(_), None) if self.role.is_owner() => {
                self.announce_after = self.announce_after.max(self.defend_after);
                self.defend_after = self.announce_after.max(now) + DEFEND_INTERVAL;
                self.start_as_owner(now, true);
            }
            (State::Standby, _) => {
                self.due = None;
                self.dispute(now);
            }
            _ => self.stand_by_for_owner(now),
        }
        outgoing
    }

    /// The recurring step of a holder that is not the confirmed owner.
    fn search(
        &mut self,
        Surroundings { now, fitness, is_connected, search_interval }: Surroundings,
    ) -> Option<Outgoing> {
        self.due = (!self.is_settled()).then_some(now + search_interval);
        if self.term.generation < self.role.generation && now >= self.assigned_at + NEW_OWNER_PATIENCE {
            if !is_connected || fitness != Fitness::Fit {
                self.stand_by_for_owner(now);
                return None;
            }
            self.term = self.role.term().next();
        }
        let may_have_moved = !self.role.successors.is_empty() && now >= self.entered_at + DOUBT_PERIOD;
        if self.owes_announcement == Some(false) && is_connected && may_have_moved {
            self.announce(now);
        }
        Some(Outgoing::Search).filter(|_| !self.is_settled())
    }
}
