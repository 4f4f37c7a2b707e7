//! Decides whether this node answers for one address, and when it announces or probes. Pure.
//!
//! The node that answers is the *holder*. That is the owner in the view, unless a successor has taken over and the view
//! has yet to catch up. Times are durations since any fixed instant.
//!
//! `states` has the states, each with its data. Events come from the view and the servers (`view`), from other hosts
//! (`network`) and from the timer (`steps`), and change the state through `transitions`. docs/design/load-balancers.md
//! lists every transition in one table; keep the two in step.
//!
//! Invariants:
//! - A node probes the address before it answers, and is silent while a machine that is not a node answers.
//! - Of two holders that hear each other, the one with the lower term stops at once.

mod back_off;
mod network;
mod states;
mod steps;
mod transitions;
mod view;

use crate::load_balancer::announce::role::{Freshness, Role};
use crate::load_balancer::announce::signature::{Fitness, Signature, Term};
use crate::load_balancer::announce::takeover::Holder;
use crate::packet::Mac;
use crate::plan::Family;
use back_off::{BackOff, Damping, Distrust};
use states::{Phase, Standby};
use std::time::Duration;

pub use states::{Cause, State};
pub use steps::{Outgoing, Step, Surroundings};

/// What the servers have yet to learn about an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observation {
    /// This node holds the address, and should become its owner.
    TakenOver,
    /// No foreign machine answers for the address.
    Unused,
    /// This foreign machine answers for it.
    InUse(Mac),
}

/// The state machine of one address.
///
/// Whatever only one state needs is in [`Phase`]. Each other field says why it has to outlive a state.
#[derive(Clone, Debug)]
pub struct Ownership {
    phase: Phase,
    /// Fixed for the life of the address.
    family: Family,
    /// What the view says. It changes in any state.
    role: Role,
    /// When the view last named another owner or generation. A node that has taken over waits for that owner from this
    /// time on, even if it has to probe again in between.
    assigned_at: Duration,
    /// Set while a server should confirm the view. Only a request from that time or later counts. A doubt concerns the
    /// view, so it lasts from one state to the next: it often arises before probing and ends while holding.
    doubted_at: Option<Duration>,
    /// The term that this node answers with, or last did. It never decreases, so that a node that probes again does not
    /// come back with a weaker claim.
    term: Term,
    /// The highest term that another node has claimed. It is collected in every state, to be exceeded on holding.
    heard_term: Option<Term>,
    /// No series of announcements starts before this time. The RFCs limit their rate whatever happens in between.
    announce_after: Duration,
    /// The same for the series that follows a conflict, so it spans successive conflicts.
    defend_after: Duration,
    /// Slows down a node that keeps losing the address, so it spans successive turns as the holder.
    back_off: BackOff,
    /// The same for a node that keeps taking the address because its own path tests fail.
    distrust: Distrust,
    /// Slows down an address that keeps moving, between whichever nodes.
    damping: Damping,
    /// Whether a switch seems to have answered for a former holder. That is heard while probing, and verified after the
    /// announcements.
    suspects_proxy: bool,
    /// Whether the holder from which this node last took over was still answering. It is reported after any later probes.
    has_displaced_live_holder: bool,
}

impl Ownership {
    /// Takes up a role. An owner starts to probe, and a successor stands by.
    pub fn new(now: Duration, role: Role, family: Family, freshness: Freshness) -> Self {
        let holder = Holder::new(role.owner, now);
        let mut ownership = Self {
            phase: Phase::Standby(Standby::new(holder)),
            family,
            role,
            assigned_at: now,
            doubted_at: None,
            term: Term::default(),
            heard_term: None,
            announce_after: now,
            defend_after: now,
            back_off: BackOff::new(now),
            distrust: Distrust::default(),
            damping: Damping::default(),
            suspects_proxy: false,
            has_displaced_live_holder: false,
        };
        if ownership.role.is_owner() {
            ownership.start_as_owner(now, freshness);
        }
        ownership
    }

    pub fn state(&self) -> State {
        self.phase.state()
    }

    pub fn role(&self) -> &Role {
        &self.role
    }

    /// Returns the holder that this node watches, on standby and while it probes for a takeover.
    pub fn watched(&self) -> Option<&Holder> {
        match &self.phase {
            Phase::Standby(standby) => Some(&standby.holder),
            Phase::Probing(probing) => probing.purpose.holder(),
            _ => None,
        }
    }

    /// Returns what this node signs its frames with, or `None` if it does not answer.
    pub fn signature(&self, fitness: Fitness) -> Option<Signature> {
        let fitness = match self.phase {
            Phase::Holding(_) => fitness,
            Phase::HandingOver(_) => Fitness::HandingOver,
            _ => return None,
        };
        Some(Signature { node: self.role.own, term: self.term, fitness, has_failing_clients: false })
    }

    /// Returns the recent moves of the address.
    pub fn damping(&self) -> &Damping {
        &self.damping
    }

    /// Returns whether a server should confirm the view.
    pub fn needs_confirmation(&self) -> bool {
        // A successor that has taken over waits to become the owner instead.
        let can_use_confirmation = self.role.is_owner() || self.state() == State::Standby;
        self.doubted_at.is_some() && can_use_confirmation
    }

    /// Returns whether this node holds the address as its confirmed owner.
    pub fn is_settled(&self) -> bool {
        self.state() == State::Holding && self.role.is_owner() && self.doubted_at.is_none()
    }

    /// Returns whether this node is a backup, and has taken over from a holder that answered but did not serve. The
    /// address must then not return by itself.
    pub fn has_displaced_primary(&self) -> bool {
        self.has_displaced_live_holder && self.role.backups.contains(&self.role.own)
    }

    /// Returns what the servers should be told. Each observation lasts until the view reflects it.
    pub fn observation(&self) -> Option<Observation> {
        if !self.role.is_owner() {
            // With a term from an earlier generation, the servers have since chosen another node, which goes first.
            let is_current = self.term.generation >= self.role.generation;
            let has_taken_over = self.state() == State::Holding && is_current;
            return has_taken_over.then_some(Observation::TakenOver);
        }
        match &self.phase {
            Phase::Unused(_) => Some(Observation::Unused),
            // The foreign machine that the servers know of is gone.
            Phase::Holding(_) if self.role.has_conflict => Some(Observation::Unused),
            Phase::Conflict(conflict) if !self.role.has_conflict && conflict.is_reportable(&self.role) => {
                Some(Observation::InUse(conflict.mac))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests;
