//! Decides whether this node answers for one address, and when it announces or probes. Pure.
//!
//! The node that answers is the *holder*. That is the owner in the view, unless a successor has taken over and the view
//! has yet to catch up. Times are durations since any fixed instant.
//!
//! Invariants:
//! - A node probes the address before it answers, and is silent while a machine that is not a node answers.
//! - Of two holders that hear each other, the one with the lower term stops at once.

mod network;
mod steps;

use crate::announce::packet::Mac;
use crate::announce::role::Role;
use crate::announce::signature::{Fitness, Signature, Term};
use crate::announce::takeover::{Cause, Claim, Distrust, Holder};
use std::time::Duration;

/// How long a former holder answers while it waits for the new owner.
const HANDOVER_PERIOD: Duration = Duration::from_secs(2);
/// An address that was found unused needs no further probe for this long.
const PROBE_VALIDITY: Duration = Duration::from_secs(5);
/// A foreign machine is reported once it has answered for this long. That excludes a node of an earlier release that
/// is handing over. For a new address there is none, and [`NEW_CONFLICT_DELAY`] applies.
const CONFLICT_DELAY: Duration = Duration::from_millis(2_500);
const NEW_CONFLICT_DELAY: Duration = Duration::from_millis(500);
/// Interval between the probes of a foreign machine: until it is reported or after a missed one, and otherwise.
const CONFLICT_INTERVALS: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(2));
/// A foreign machine is gone after this many unanswered probes.
const CONFLICT_PROBES: usize = 3;
/// A node that keeps losing an address waits before it displaces a live holder: at first, and at most.
const BACK_OFF: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(30));
/// Losses that are further apart than this do not lengthen the wait.
const LOSS_MEMORY: Duration = Duration::from_secs(60);

/// This node's relation to an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Silent, and watches the holder.
    Standby,
    /// Silent, and about to answer unless another host does.
    Probing(Cause),
    /// Waits for the servers to learn that the new address is unused.
    Unused,
    Holding,
    /// No longer the owner, but answers until the new one does.
    HandingOver,
    /// Silent because this foreign machine answers.
    Conflict(Mac),
    /// Has nothing more to do with the address.
    Released,
}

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

/// What the servers have yet to learn about an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observation {
    TakenOver,
    Unused,
    InUse(Mac),
}

/// The circumstances of a step.
#[derive(Clone, Copy, Debug)]
pub struct Surroundings {
    pub now: Duration,
    pub fitness: Fitness,
    /// Whether a neighbor on the address's interface has just responded.
    pub is_connected: bool,
    /// Interval between searches for another holder. It grows with the number of addresses.
    pub search_interval: Duration,
}

/// The state machine of one address.
#[derive(Clone, Debug)]
pub struct Ownership {
    role: Role,
    is_ipv6: bool,
    state: State,
    entered_at: Duration,
    /// When [`Self::step`] has work next.
    due: Option<Duration>,
    /// Probes or announcements sent in this state.
    sent: usize,
    /// The other node that answers. Meaningful on standby and during a takeover.
    holder: Holder,
    /// The term that this node answers with, and the highest that it has heard from others.
    term: Term,
    heard_term: Option<Term>,
    /// Set while a server should confirm the view. Only a request from that time or later counts.
    doubted_at: Option<Duration>,
    /// Set while a holder has yet to start its announcements. The value says whether it may.
    owes_announcement: Option<bool>,
    /// Whether neighbors may have another node in their cache.
    has_moved: bool,
    announce_after: Duration,
    defend_after: Duration,
    /// When the foreign machine last answered.
    conflict_heard_at: Duration,
    assigned_at: Duration,
    /// The number of recent losses, and the time before which no live holder is displaced.
    losses: u32,
    displace_after: Duration,
    distrust: Distrust,
}

/// Queries.
impl Ownership {
    pub fn state(&self) -> State {
        self.state
    }

    pub fn role(&self) -> &Role {
        &self.role
    }

    /// Returns the holder that this node watches.
    pub fn watched(&self) -> Option<&Holder> {
        let is_takeover = matches!(self.state, State::Probing(cause) if cause.takeover_label().is_some());
        (self.state == State::Standby || is_takeover).then_some(&self.holder)
    }

    /// Returns what this node signs its frames with, or `None` if it does not answer.
    pub fn signature(&self, fitness: Fitness) -> Option<Signature> {
        let fitness = match self.state {
            State::Holding => fitness,
            State::HandingOver => Fitness::HandingOver,
            _ => return None,
        };
        Some(Signature { node: self.role.own, term: self.term, fitness })
    }

    /// Returns whether a server should confirm the view.
    pub fn needs_confirmation(&self) -> bool {
        self.doubted_at.is_some() && (self.role.is_owner() || self.state == State::Standby)
    }

    /// Returns whether this node holds the address as its confirmed owner.
    pub fn is_settled(&self) -> bool {
        self.state == State::Holding && self.role.is_owner() && self.doubted_at.is_none()
    }

    /// Returns what the servers should be told.
    pub fn observation(&self) -> Option<Observation> {
        let delay = if self.role.is_new { NEW_CONFLICT_DELAY } else { CONFLICT_DELAY };
        match (self.state, self.role.is_owner()) {
            (State::Holding, false) if self.term.generation >= self.role.generation => Some(Observation::TakenOver),
            (State::Holding, true) if self.role.has_conflict => Some(Observation::Unused),
            (State::Unused, true) => Some(Observation::Unused),
            (State::Conflict(mac), true)
                if !self.role.has_conflict && self.conflict_heard_at >= self.entered_at + delay =>
            {
                Some(Observation::InUse(mac))
            }
            _ => None,
        }
    }

    /// Returns when [`Self::step`] has to be called next, and the packet that it will return.
    pub fn next(&self) -> Option<(Duration, Option<Outgoing>)> {
        let outgoing = match self.state {
            State::Probing(Cause::FirstUse) if self.sent < Cause::FirstUse.probes().0 => Some(Outgoing::FirstProbe),
            State::Probing(cause) if self.sent < cause.probes().0 => Some(Outgoing::Probe),
            State::Holding if self.owes_announcement != Some(true) => Some(Outgoing::Search),
            State::Holding if self.sent == 0 && self.has_moved => Some(Outgoing::Announcement),
            State::Holding => Some(Outgoing::Repetition { is_reply: !self.is_ipv6 && self.sent == 1 }),
            State::Conflict(_) if self.sent < CONFLICT_PROBES => Some(Outgoing::Search),
            State::Standby if self.sent == 0 => Some(Outgoing::Probe),
            _ => None,
        };
        Some((self.due?, outgoing))
    }
}

/// Events from the view and the servers.
impl Ownership {
    /// Takes up a role. `is_fresh` says that a server has just sent it, as opposed to a saved view.
    pub fn new(now: Duration, role: Role, is_ipv6: bool, is_fresh: bool) -> Self {
        let mut ownership = Self {
            holder: Holder::new(role.owner, now),
            term: Term::default(),
            role,
            is_ipv6,
            state: State::Standby,
            entered_at: now,
            due: None,
            sent: 0,
            heard_term: None,
            doubted_at: None,
            owes_announcement: None,
            has_moved: true,
            announce_after: now,
            defend_after: now,
            conflict_heard_at: now,
            assigned_at: now,
            losses: 0,
            displace_after: now,
            distrust: Distrust::default(),
        };
        if ownership.role.is_owner() {
            ownership.start_as_owner(now, is_fresh);
        }
        ownership
    }

    /// The assignment has changed, and this node still has a role in it.
    pub fn assigned(&mut self, now: Duration, role: Role, is_fresh: bool) {
        let old = std::mem::replace(&mut self.role, role);
        let is_move = (old.owner, old.generation) != (self.role.owner, self.role.generation);
        if is_move {
            self.assigned_at = now;
        }
        match (self.state, self.role.is_owner()) {
            (_, true) if self.role.is_new && (is_move || !old.is_new) => self.start_as_owner(now, is_fresh),
            (State::Holding, true) if is_move => {
                (self.term, self.doubted_at) = (self.term.max(self.role.term()), (!is_fresh).then_some(now));
                self.resume_holding(now);
            }
            (State::Unused, true) if !self.role.is_new && is_fresh && now < self.entered_at + PROBE_VALIDITY => {
                (self.has_moved, self.doubted_at) = (false, None);
                self.hold(now, true);
            }
            (State::Unused | State::HandingOver, true) if !self.role.is_new => self.start_as_owner(now, is_fresh),
            (_, true) if is_move => self.start_as_owner(now, is_fresh),
            (State::Standby, true) => self.dispute(now),
            (_, true) => {}
            // A node that has taken over keeps answering, because the new owner may be dead too.
            (State::Holding, false) if old.is_owner() => self.hand_over(now),
            (State::Holding | State::HandingOver, false) => {}
            (_, false) if is_move => {
                let is_newer = self.holder.signature().is_some_and(|theirs| theirs.term > self.role.term());
                if self.watched().is_none() || (self.holder.node != self.role.owner && !is_newer) {
                    self.holder = Holder::new(self.role.owner, now);
                    self.stand_by(now);
                }
            }
            (_, false) => {}
        }
    }

    /// This node no longer has a role. `has_owner` says whether another node owns the address.
    pub fn unassigned(&mut self, now: Duration, has_owner: bool) {
        self.role.successors.clear();
        let was_owner = std::mem::take(&mut self.role.owner) == self.role.own;
        match self.state {
            // The new owner is long established if the view was stale.
            State::Holding if has_owner && !(was_owner && self.doubted_at.is_some()) => self.hand_over(now),
            State::HandingOver if has_owner => {}
            _ => self.enter(State::Released, now, None),
        }
    }

    /// The stream to the server has ended.
    pub fn disconnected(&mut self, now: Duration) {
        if self.is_settled() {
            self.doubted_at = Some(now);
            self.resume_holding(now);
        }
    }

    /// A view that holds all changes up to `asked_at` still gives this node its role.
    pub fn confirmed(&mut self, now: Duration, asked_at: Duration) {
        if !self.needs_confirmation() || self.doubted_at.take_if(|doubted_at| *doubted_at <= asked_at).is_none() {
            return;
        }
        match self.state {
            State::Holding if self.owes_announcement == Some(false) => self.announce(now),
            State::Standby if self.is_disputed() => {
                self.has_moved = true;
                self.hold(now, true);
            }
            State::Standby => self.holder.is_confirmed = true,
            _ => {}
        }
    }
}

/// Transitions.
impl Ownership {
    fn enter(&mut self, state: State, now: Duration, due: Option<Duration>) {
        (self.state, self.entered_at, self.due, self.sent, self.owes_announcement) = (state, now, due, 0, None);
    }

    fn start_as_owner(&mut self, now: Duration, is_fresh: bool) {
        (self.term, self.has_moved) = (self.term.max(self.role.term()), true);
        self.doubted_at = (!is_fresh).then_some(now);
        let cause = match is_fresh {
            _ if self.role.is_new || self.role.has_conflict => Cause::FirstUse,
            true => Cause::Assigned,
            false => Cause::Doubt,
        };
        self.probe(cause, now, now);
    }

    fn probe(&mut self, cause: Cause, now: Duration, start: Duration) {
        self.enter(State::Probing(cause), now, Some(start));
    }

    fn hold(&mut self, now: Duration, may_announce: bool) {
        let displaced = self.watched().map(|_| self.role.term());
        if let Some(highest) = self.heard_term.max(displaced).filter(|highest| *highest >= self.term) {
            self.term = highest.next();
        }
        if matches!(self.state, State::Probing(_)) && displaced.is_some() {
            (self.doubted_at, self.has_moved) = (Some(now), true);
        }
        if self.state == State::Probing(Cause::PathFailed) {
            self.distrust.raise(now);
        }
        self.enter(State::Holding, now, None);
        self.owes_announcement = Some(false);
        if may_announce { self.announce(now) } else { self.resume_holding(now) }
    }

    /// Starts a series of announcements.
    fn announce(&mut self, now: Duration) {
        (self.owes_announcement, self.sent, self.due) = (Some(true), 0, Some(now.max(self.announce_after)));
    }

    /// Schedules a search for another holder, unless announcements are due anyway or this node is settled.
    fn resume_holding(&mut self, at: Duration) {
        match self.owes_announcement {
            Some(true) => {}
            Some(false) if self.is_settled() => self.announce(at),
            _ => self.due = (!self.is_settled()).then_some(at),
        }
    }

    fn hand_over(&mut self, now: Duration) {
        self.doubted_at = None;
        self.enter(State::HandingOver, now, Some(now + HANDOVER_PERIOD));
    }

    fn follow(&mut self, now: Duration, claim: Claim, theirs: Signature) {
        if self.watched().is_none() || self.holder.node != theirs.node {
            self.holder = Holder::new(theirs.node, now);
        }
        self.holder.hear(claim, now);
        if self.state == State::Standby { self.dispute(now) } else { self.stand_by(now) }
    }

    fn stand_by_for_owner(&mut self, now: Duration) {
        self.holder = Holder::new(self.role.owner, now);
        self.stand_by(now);
    }

    fn stand_by(&mut self, now: Duration) {
        let has_role = self.role.is_owner() || self.role.successors.contains(&self.role.own);
        self.doubted_at = None;
        self.enter(if has_role { State::Standby } else { State::Released }, now, None);
        self.dispute(now);
    }

    /// Returns whether this node owns the address, while a node holds it that the servers will not make its owner.
    fn is_disputed(&self) -> bool {
        let has_taken_over = self.holder.signature().is_none_or(|theirs| theirs.term > self.role.term());
        self.role.is_owner() && !(has_taken_over && self.role.successors.contains(&self.holder.node))
    }

    /// Asks for the confirmation with which the owner takes its address back.
    fn dispute(&mut self, now: Duration) {
        if self.state != State::Standby || !self.is_disputed() {
            return;
        }
        if now >= self.displace_after {
            // Further claims must not postpone the confirmation forever.
            self.doubted_at.get_or_insert(now);
        } else {
            (self.sent, self.due) = (1, Some(self.displace_after));
        }
    }

    fn count_loss(&mut self, now: Duration) {
        let is_repeated = self.losses > 0 && now < self.displace_after + LOSS_MEMORY;
        self.losses = if is_repeated { self.losses.saturating_add(1) } else { 1 };
        let wait = self.losses.checked_sub(2).map(|count| BACK_OFF.0.saturating_mul(2_u32.saturating_pow(count)));
        self.displace_after = now + wait.unwrap_or_default().min(BACK_OFF.1);
    }
}

#[cfg(test)]
mod tests;
