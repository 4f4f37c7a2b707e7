//! The states of an address, each with the data that exists only in it.

use crate::failover_timers::ownership::{
    CONFLICT_DELAY, FIRST_USE_PROBE_WAIT, NEW_CONFLICT_DELAY, REPEATED_PROBE_WAIT, SINGLE_PROBE_WAIT,
};
use crate::load_balancer::announce::role::Role;
use crate::load_balancer::announce::takeover::{Holder, Reason};
use crate::packet::Mac;
use std::time::Duration;

/// This node's relation to an address: a [`Phase`] without its data, for other modules to compare and log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Standby,
    Probing(Cause),
    Unused,
    Holding,
    HandingOver,
    Conflict(Mac),
    Released,
}

/// The state of an address, with its data.
#[derive(Clone, Debug)]
pub enum Phase {
    /// Silent, and watches the holder.
    Standby(Standby),
    /// Silent, and about to answer unless another host does.
    Probing(Probing),
    /// Silent until the servers have learned that the new address is unused.
    Unused(Unused),
    /// Answers for the address.
    Holding(Holding),
    /// No longer the owner, but answers until the new one does.
    HandingOver(HandingOver),
    /// Silent because a foreign machine answers.
    Conflict(Conflict),
    /// Has nothing more to do with the address.
    Released,
}

impl Phase {
    pub fn state(&self) -> State {
        match self {
            Self::Standby(_) => State::Standby,
            Self::Probing(probing) => State::Probing(probing.purpose.cause()),
            Self::Unused(_) => State::Unused,
            Self::Holding(_) => State::Holding,
            Self::HandingOver(_) => State::HandingOver,
            Self::Conflict(conflict) => State::Conflict(conflict.mac),
            Self::Released => State::Released,
        }
    }
}

/// The data of [`Phase::Standby`].
#[derive(Clone, Debug)]
pub struct Standby {
    /// The other node that answers, as far as this node knows.
    pub holder: Holder,
    pub timer: StandbyTimer,
}

/// What a node on standby does next. The routine probes of a holder, which its addresses share, are in `standby`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StandbyTimer {
    Idle,
    /// Asks the holder about this address out of turn.
    CheckHolder {
        due: Duration,
    },
    /// Starts to take the address back for its owner, when the back-off ends.
    Dispute {
        due: Duration,
    },
}

impl Standby {
    pub fn new(holder: Holder) -> Self {
        Self { holder, timer: StandbyTimer::Idle }
    }
}

/// The data of [`Phase::Probing`].
#[derive(Clone, Debug)]
pub struct Probing {
    pub purpose: Purpose,
    /// The number of probes that are yet to be sent.
    pub probes_left: usize,
    /// When the next probe is sent, or after the last one, when probing ends.
    pub due: Duration,
    /// Whether a node has answered that this one may displace. Clients may use that node, so announcing cannot wait.
    pub has_found_rival: bool,
}

impl Probing {
    /// Starts a series of probes whose first is sent at `start`.
    pub fn new(purpose: Purpose, start: Duration) -> Self {
        Self { probes_left: purpose.probe_plan().count, purpose, due: start, has_found_rival: false }
    }

    /// Records the answer of a node that this one may displace.
    pub fn record_rival(&mut self) {
        self.has_found_rival = true;
        // The answer ends the search, but a foreign machine still gets time to answer too: the wait after one probe,
        // or after all of them on first use.
        let has_probed = self.probes_left < self.purpose.probe_plan().count;
        if has_probed && !matches!(self.purpose, Purpose::FirstUse) {
            self.probes_left = 0;
        }
    }
}

/// Why a node probes an address before it answers.
#[derive(Clone, Debug)]
pub enum Purpose {
    /// The address may belong to another machine.
    FirstUse,
    /// A server has just assigned it.
    Assigned,
    /// Another node may have taken over unnoticed.
    Doubt,
    /// This node is about to take it from `holder`, which it watches until then.
    Takeover { reason: Reason, holder: Holder },
}

/// How an address is probed.
pub struct ProbePlan {
    pub count: usize,
    /// The wait after each probe.
    pub wait: Duration,
}

impl Purpose {
    pub fn probe_plan(&self) -> ProbePlan {
        match self.cause() {
            Cause::FirstUse => ProbePlan { count: 3, wait: FIRST_USE_PROBE_WAIT },
            Cause::Assigned | Cause::HostSilent | Cause::PathFailed | Cause::LinkSilent => {
                ProbePlan { count: 1, wait: SINGLE_PROBE_WAIT }
            }
            Cause::Doubt => ProbePlan { count: 3, wait: REPEATED_PROBE_WAIT },
            Cause::Unanswered | Cause::HolderUnfit => ProbePlan { count: 4, wait: REPEATED_PROBE_WAIT },
        }
    }

    /// Returns the node that is to lose the address, if this is a takeover.
    pub fn holder(&self) -> Option<&Holder> {
        match self {
            Self::Takeover { holder, .. } => Some(holder),
            Self::FirstUse | Self::Assigned | Self::Doubt => None,
        }
    }

    fn cause(&self) -> Cause {
        match self {
            Self::FirstUse => Cause::FirstUse,
            Self::Assigned => Cause::Assigned,
            Self::Doubt => Cause::Doubt,
            Self::Takeover { reason: Reason::HostSilent, .. } => Cause::HostSilent,
            Self::Takeover { reason: Reason::Unanswered, .. } => Cause::Unanswered,
            Self::Takeover { reason: Reason::HolderUnfit, .. } => Cause::HolderUnfit,
            Self::Takeover { reason: Reason::PathFailed, .. } => Cause::PathFailed,
            Self::Takeover { reason: Reason::LinkSilent, .. } => Cause::LinkSilent,
        }
    }
}

/// A [`Purpose`] without its data, for [`State`]. The last five are the [`Reason`]s for a takeover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    FirstUse,
    Assigned,
    Doubt,
    HostSilent,
    Unanswered,
    HolderUnfit,
    PathFailed,
    LinkSilent,
}

impl Cause {
    /// Returns the label in logs and metrics if this is a takeover.
    pub fn takeover_label(self) -> Option<&'static str> {
        match self {
            Self::FirstUse | Self::Assigned | Self::Doubt => None,
            Self::HostSilent => Some("host-silent"),
            Self::Unanswered => Some("unanswered"),
            Self::HolderUnfit => Some("holder-unfit"),
            Self::PathFailed => Some("path-failed"),
            Self::LinkSilent => Some("link-silent"),
        }
    }
}

/// The data of [`Phase::Unused`].
#[derive(Clone, Debug)]
pub struct Unused {
    /// When the probes ended without an answer.
    pub since: Duration,
}

/// The data of [`Phase::Holding`].
#[derive(Clone, Debug)]
pub struct Holding {
    /// When this node began to answer.
    pub since: Duration,
    pub caches: NeighborCaches,
    pub announcements: Announcements,
    /// When a single announcement follows a complete series, for neighbors that have missed it.
    pub reminder_at: Duration,
}

/// What neighbors had cached for the address when this node began to answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NeighborCaches {
    /// The address is new. Nobody waits for its announcement, so those of other addresses go first.
    Empty,
    /// They may name another node.
    MayBeStale,
}

/// How far a holder is with its announcements. Between them, one that is not settled searches for another holder.
#[derive(Clone, Copy, Debug)]
pub enum Announcements {
    /// None has been sent, because the view is in doubt and they could draw clients away from the rightful holder.
    Withheld { search_at: Duration },
    /// A series has begun. `sent` of its frames are out, and the next is `due`.
    Sending { sent: usize, due: Duration },
    /// The series is complete. A settled holder has no search to make.
    Done { search_at: Option<Duration> },
}

/// The data of [`Phase::HandingOver`].
#[derive(Clone, Debug)]
pub struct HandingOver {
    /// When this node falls silent even if the new owner has not been heard.
    pub until: Duration,
}

/// The data of [`Phase::Conflict`].
#[derive(Clone, Debug)]
pub struct Conflict {
    /// The foreign machine that was heard first.
    pub mac: Mac,
    /// Whether an answer in a node's name is known not to come from a switch.
    pub is_verified: bool,
    /// When a foreign machine first answered.
    pub since: Duration,
    /// When one last answered.
    pub heard_at: Duration,
    /// The number of probes since then.
    pub unanswered: usize,
    /// When the next probe is sent, or after the last one, when the machine counts as gone.
    pub due: Duration,
}

impl Conflict {
    /// Returns whether the machine has answered for long enough to tell the servers.
    pub fn is_reportable(&self, role: &Role) -> bool {
        let delay = if role.is_new { NEW_CONFLICT_DELAY } else { CONFLICT_DELAY };
        self.heard_at >= self.since + delay
    }
}
