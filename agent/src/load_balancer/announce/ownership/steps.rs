//! What an address does when its timer is due: probing, announcing and searching for another holder.
//!
//! [`Ownership::next`] tells the packet of a step in advance, so that the step can wait its turn with the pacer.

use super::Ownership;
use super::states::{Announcements, Holding, NeighborCaches, Phase, Probing, Purpose, StandbyTimer, Unused};
use crate::failover_timers::ownership::{DOUBT_PERIOD, NEW_OWNER_PATIENCE};
use crate::load_balancer::announce::role::Freshness;
use crate::load_balancer::announce::signature::Fitness;
use crate::load_balancer::announce::takeover::Reason;
use crate::plan::Family;
use std::time::Duration;

/// Time between the two ARP announcements: ANNOUNCE_INTERVAL of RFC 5227.
const ARP_ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum time from one announcement to the first of another series, and between those of NDP. RFC 4861, section
/// 7.2.6, allows three, at least 1 s apart.
const ANNOUNCEMENT_SPACING: Duration = Duration::from_millis(1_050);
/// The limits of the pause before a reminder, in search intervals. Those are seconds, unless the node has many addresses.
const MIN_REMINDER_SPACING: u32 = 3;
const MAX_REMINDER_SPACING: u32 = 30;
/// Minimum time between two series after conflicts with a foreign machine: DEFEND_INTERVAL of RFC 5227.
const DEFEND_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between the probes of a foreign machine that is not known to stay, or has missed a probe. It is short so
/// that the address is soon served again, or the conflict reported.
pub const CONFLICT_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// A foreign machine is gone after this many unanswered probes.
const CONFLICT_PROBES: usize = 3;
/// Interval at which a step that waits for its handoff is tried again.
const HANDOFF_RETRY: Duration = Duration::from_millis(2);

/// A packet that is due, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outgoing {
    /// Tells all neighbors that the address has moved here.
    Announcement,
    /// Asks who answers for an address that may have to move here.
    Probe,
    /// The same for an address that has no clients yet.
    FirstProbe,
    /// An announcement that may wait. `is_reply` selects the second form of ARP.
    Repetition { is_reply: bool },
    /// Looks for another holder, or for a foreign machine.
    Search,
}

/// The next call of [`Ownership::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    pub due: Duration,
    /// The packet that it sends. A search may turn out to be unnecessary.
    pub outgoing: Option<Outgoing>,
}

impl Step {
    fn sending(outgoing: Outgoing, due: Duration) -> Self {
        Self { due, outgoing: Some(outgoing) }
    }

    fn silent(due: Duration) -> Self {
        Self { due, outgoing: None }
    }
}

/// The circumstances of a step.
#[derive(Clone, Copy, Debug)]
pub struct Surroundings {
    pub now: Duration,
    /// How well this node can serve the address.
    pub fitness: Fitness,
    /// Whether a neighbor on the address's interface has just responded.
    pub is_connected: bool,
    /// Interval between searches for another holder. It grows with the number of addresses.
    pub search_interval: Duration,
    /// Whether the rules that keep the former holder's connections are still missing.
    pub awaits_handoff: bool,
}

impl Ownership {
    /// Returns the next step, or `None` if the address only waits for events.
    pub fn next(&self) -> Option<Step> {
        match &self.phase {
            Phase::Standby(standby) => match standby.timer {
                StandbyTimer::Idle => None,
                StandbyTimer::CheckHolder { due } => Some(Step::sending(Outgoing::Probe, due)),
                StandbyTimer::Dispute { due } => Some(Step::silent(due)),
            },
            Phase::Probing(probing) => Some(next_of_probing(probing)),
            Phase::Holding(holding) => Some(next_of_holding(holding, self.family)),
            Phase::HandingOver(handing_over) => Some(Step::silent(handing_over.until)),
            Phase::Conflict(conflict) if conflict.unanswered < CONFLICT_PROBES => {
                Some(Step::sending(Outgoing::Search, conflict.due))
            }
            Phase::Conflict(conflict) => Some(Step::silent(conflict.due)),
            Phase::Unused(_) | Phase::Released => None,
        }
    }

    /// Takes the step that [`Self::next`] describes, and returns its packet.
    pub fn step(&mut self, surroundings: Surroundings) -> Option<Outgoing> {
        let now = surroundings.now;
        let outgoing = self.next()?.outgoing;
        match &mut self.phase {
            Phase::Standby(standby) => {
                standby.timer = StandbyTimer::Idle;
                self.dispute(now);
            }
            Phase::Probing(probing) if probing.probes_left > 0 => {
                probing.probes_left -= 1;
                probing.due = now + probing.purpose.probe_plan().wait;
            }
            Phase::Probing(probing) if surroundings.awaits_handoff => probing.due = now + HANDOFF_RETRY,
            Phase::Probing(probing) => {
                let finished = probing.clone();
                self.finish_probing(now, &finished);
            }
            Phase::Holding(holding) => match holding.announcements {
                Announcements::Sending { sent: 0, .. } if surroundings.awaits_handoff => {
                    holding.announcements = Announcements::Sending { sent: 0, due: now + HANDOFF_RETRY };
                    return None;
                }
                Announcements::Sending { sent, .. } => self.count_announcement(sent + 1, surroundings),
                Announcements::Done { .. } if outgoing != Some(Outgoing::Search) => {
                    schedule_reminder(holding, surroundings);
                    // A node that hears nobody would not have heard of another holder either.
                    return outgoing.filter(|_| surroundings.is_connected || self.is_settled());
                }
                Announcements::Withheld { .. } | Announcements::Done { .. } => return self.search(surroundings),
            },
            Phase::HandingOver(_) => self.stand_by_for_owner(now),
            Phase::Conflict(conflict) if conflict.unanswered < CONFLICT_PROBES => {
                conflict.unanswered += 1;
                conflict.due = now + CONFLICT_PROBE_INTERVAL;
            }
            Phase::Conflict(_) => self.finish_conflict(now),
            Phase::Unused(_) | Phase::Released => {}
        }
        outgoing
    }

    /// No host has answered the probes that this node has to yield to.
    fn finish_probing(&mut self, now: Duration, probing: &Probing) {
        if self.role.is_new {
            self.phase = Phase::Unused(Unused { since: now });
            return;
        }
        self.hold(now, NeighborCaches::MayBeStale);
        if let Purpose::Takeover { reason, .. } = probing.purpose {
            // The servers know nothing of this, and clients still send to the former holder.
            self.doubted_at = Some(now);
            self.announce(now);
            self.has_displaced_live_holder = !matches!(reason, Reason::HostSilent | Reason::Unanswered);
            if reason == Reason::PathFailed {
                self.distrust.raise(now);
            }
        } else if self.doubted_at.is_none() || probing.has_found_rival {
            self.announce(now);
        }
    }

    /// The foreign machine has stopped answering.
    fn finish_conflict(&mut self, now: Duration) {
        if !self.role.is_owner() {
            self.stand_by_for_owner(now);
            return;
        }
        // A machine that claims the address but ignores probes comes back at once, and must not cause a storm.
        self.announce_after = self.announce_after.max(self.defend_after);
        self.defend_after = self.announce_after.max(now) + DEFEND_INTERVAL;
        self.start_as_owner(now, Freshness::Fresh);
    }

    /// Schedules what follows now that `sent` announcements of a series are out.
    fn count_announcement(&mut self, sent: usize, surroundings: Surroundings) {
        let now = surroundings.now;
        self.announce_after = now + ANNOUNCEMENT_SPACING;
        let search_at = self.search_unless_settled(now + surroundings.search_interval);
        let Phase::Holding(holding) = &mut self.phase else { return };
        schedule_reminder(holding, surroundings);
        holding.announcements = match pause_after(sent, self.family) {
            Some(pause) => Announcements::Sending { sent, due: now + pause },
            None => Announcements::Done { search_at },
        };
    }

    /// The recurring step of a holder that is not the confirmed owner.
    fn search(&mut self, surroundings: Surroundings) -> Option<Outgoing> {
        let Surroundings { now, fitness, is_connected, search_interval, .. } = surroundings;
        // Since this node took over, the servers have chosen another owner, which has not claimed the address.
        let is_superseded = self.term.generation < self.role.generation;
        if is_superseded && now >= self.assigned_at + NEW_OWNER_PATIENCE {
            if !is_connected || fitness != Fitness::Fit {
                // The fault may be this node's, as the servers seem to think.
                self.stand_by_for_owner(now);
                return None;
            }
            // Taking over from that owner too makes this node report its takeover again.
            self.term = self.role.term().next();
        }
        let verifies_proxy = std::mem::take(&mut self.suspects_proxy);
        let next_search = self.search_unless_settled(now + search_interval);
        let Phase::Holding(holding) = &mut self.phase else { return None };
        if let Announcements::Withheld { search_at } = &mut holding.announcements {
            *search_at = now + search_interval;
            // Without successors, no other node can have drawn the clients away.
            let may_have_moved = !self.role.successors.is_empty();
            if may_have_moved && is_connected && now >= holding.since + DOUBT_PERIOD {
                self.announce(now);
            }
        } else {
            holding.announcements = Announcements::Done { search_at: next_search };
        }
        // A confirmation may have arrived since this search was scheduled.
        if self.is_settled() && !verifies_proxy { None } else { Some(Outgoing::Search) }
    }
}

/// The pause is half the time for which the address has been held, so a neighbor that was away is told soon after it
/// returns.
fn schedule_reminder(holding: &mut Holding, surroundings: Surroundings) {
    let Surroundings { now, search_interval, .. } = surroundings;
    let pause = now.saturating_sub(holding.since) / 2;
    holding.reminder_at =
        now + pause.clamp(search_interval * MIN_REMINDER_SPACING, search_interval * MAX_REMINDER_SPACING);
}

fn next_of_probing(probing: &Probing) -> Step {
    if probing.probes_left == 0 {
        return Step::silent(probing.due);
    }
    match probing.purpose {
        Purpose::FirstUse => Step::sending(Outgoing::FirstProbe, probing.due),
        _ => Step::sending(Outgoing::Probe, probing.due),
    }
}

fn next_of_holding(holding: &Holding, family: Family) -> Step {
    match holding.announcements {
        Announcements::Withheld { search_at } => Step::sending(Outgoing::Search, search_at),
        Announcements::Done { search_at: Some(at) } if at <= holding.reminder_at => Step::sending(Outgoing::Search, at),
        Announcements::Done { .. } => Step::sending(Outgoing::Repetition { is_reply: false }, holding.reminder_at),
        Announcements::Sending { sent: 0, due } if holding.caches == NeighborCaches::MayBeStale => {
            Step::sending(Outgoing::Announcement, due)
        }
        Announcements::Sending { sent, due } => {
            // Some devices accept an ARP announcement only in the form of a reply.
            let is_reply = family == Family::V4 && sent == 1;
            Step::sending(Outgoing::Repetition { is_reply }, due)
        }
    }
}

/// Returns the pause after `sent` announcements of a series, or `None` if the series is complete.
fn pause_after(sent: usize, family: Family) -> Option<Duration> {
    match (family, sent) {
        // The reply repeats the first request, and does not count as one of the RFC's two announcements.
        (Family::V4, 1) => Some(Duration::ZERO),
        (Family::V4, 2) => Some(ARP_ANNOUNCE_INTERVAL),
        (Family::V6, 1 | 2) => Some(ANNOUNCEMENT_SPACING),
        _ => None,
    }
}
