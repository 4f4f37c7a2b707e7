//! A member's own health. This file is pure, and derives the member's state from the observations that `check` makes.
//! `disk_stall` detects a slow or hung disk, and `liveness` answers the watchdog.
//!
//! Everything that depends on a member's health asks here: the health endpoints, stale reads, the endpoints of the
//! `kubernetes` Service, the rules for giving up leadership, and the status.

pub(super) mod check;
mod disk_stall;
pub(super) mod liveness;

use crate::runtime::alarms::is_disk_stalled;
use fairlead_proto::v1::{MemberState, MemberStatus};

/// A member that is merely slow keeps serving for this many checks. Its nodes would all register again elsewhere, which
/// adds entries and handshakes to a cluster that may be overloaded already.
const MAX_LATE_CHECKS: u32 = 3;

/// The condition of a member's storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) enum Storage {
    Working,
    Slow,
    Stalled,
    Failed,
}

/// Whether a member has a usable copy of the cluster's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) enum Data {
    /// It has caught up at some time since it joined or was restored.
    Complete,
    /// It has not applied the entry that initializes the cluster, or that starts the history of a restored one.
    Uninitialized,
    /// It has only the beginning of the log.
    Partial,
    /// It has lost data, and is recovering it.
    Lost,
}

/// How a member's linearizable reads have lately ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::raft) enum Reads {
    /// None has ended since the member started.
    #[default]
    Untried,
    Confirmed,
    /// A quorum has committed entries that the member is still receiving or applying.
    Behind,
    /// A quorum has committed entries that do not reach the member.
    Blocked,
    /// No leader has responded.
    Unanswered,
}

/// The result of one periodic read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) enum Check {
    Confirmed,
    /// The member is making progress, but did not reach the read's index in time.
    Behind,
    /// The same on the leader. No other member would serve its clients better.
    BehindAsLeader,
    Blocked,
    Unanswered,
    /// The read failed while the process lacked CPU time, so the cause is not known.
    Starved,
}

/// Sums up a member's reads.
#[derive(Debug, Default)]
pub(in crate::raft) struct ReadRecord {
    pub(in crate::raft) reads: Reads,
    pub(in crate::raft) has_caught_up: bool,
    /// The checks in a row that were late.
    late_checks: u32,
}

impl ReadRecord {
    /// Starts the record of a member whose stored state shows whether it has ever caught up.
    pub(in crate::raft) fn new(has_caught_up: bool) -> Self {
        Self { has_caught_up, ..Self::default() }
    }

    /// Records that some caller's read has succeeded. A member thus serves again as soon as a leader is elected.
    pub(in crate::raft) fn record_success(&mut self) {
        self.reads = Reads::Confirmed;
        self.has_caught_up = true;
    }

    pub(in crate::raft) fn record_check(&mut self, check: Check) {
        let is_late = matches!(check, Check::Behind | Check::Starved);
        self.late_checks = if is_late { self.late_checks.saturating_add(1) } else { 0 };
        let is_excused = self.reads == Reads::Confirmed && self.late_checks <= MAX_LATE_CHECKS;
        match check {
            Check::Confirmed => self.record_success(),
            Check::Behind | Check::BehindAsLeader | Check::Starved if is_excused => {}
            Check::Behind | Check::BehindAsLeader => self.reads = Reads::Behind,
            Check::Blocked => self.reads = Reads::Blocked,
            Check::Unanswered | Check::Starved => self.reads = Reads::Unanswered,
        }
    }
}

/// What a member knows about its health at one instant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Health {
    pub(in crate::raft) storage: Storage,
    pub(in crate::raft) data: Data,
    pub(in crate::raft) reads: Reads,
    /// Whether large messages have not reached the leader for a long time. Reads are small, and pass.
    pub(in crate::raft) is_leader_link_blocked: bool,
    pub(in crate::raft) hears_leader: bool,
    /// Whether another member said that it serves, in its last response to a ping.
    pub(in crate::raft) is_other_serving: bool,
}

impl Health {
    /// Returns the most serious thing that is wrong, or `Serving`.
    pub(crate) fn state(self) -> MemberState {
        let data_fault = (!self.has_complete_data()).then_some(MemberState::CatchingUp);
        let fault = self.storage_fault().or(data_fault).or(self.quorum_fault());
        fault.unwrap_or(if self.is_disk_slow() { MemberState::SlowDisk } else { MemberState::Serving })
    }

    /// Returns the state that the member's storage causes, if that does not work.
    pub(crate) fn storage_fault(self) -> Option<MemberState> {
        match self.storage {
            Storage::Working | Storage::Slow => None,
            Storage::Stalled => Some(MemberState::Stalled),
            Storage::Failed => Some(MemberState::Failed),
        }
    }

    /// Returns the state of a member that does not keep up with a quorum.
    pub(crate) fn quorum_fault(self) -> Option<MemberState> {
        match self.reads {
            Reads::Confirmed if self.is_leader_link_blocked => Some(MemberState::CutOff),
            Reads::Confirmed => None,
            Reads::Untried | Reads::Behind => Some(MemberState::CatchingUp),
            Reads::Blocked => Some(MemberState::CutOff),
            Reads::Unanswered if self.hears_leader || self.is_other_serving => Some(MemberState::CutOff),
            Reads::Unanswered => Some(MemberState::NoQuorum),
        }
    }

    /// Returns why the member lacks data that the cluster has. A cluster that is not initialized has none.
    pub(crate) fn missing_data(self) -> Option<&'static str> {
        match self.data {
            Data::Complete | Data::Uninitialized => None,
            Data::Partial => Some("this member has not caught up since it joined or was restored"),
            Data::Lost => Some("this member lost its data and is recovering it from the cluster"),
        }
    }

    pub(crate) fn has_complete_data(self) -> bool {
        self.data == Data::Complete
    }

    /// Returns whether an election would time out while it waits for this member's disk.
    pub(in crate::raft) fn is_disk_slow(self) -> bool {
        self.storage != Storage::Working
    }

    /// Returns whether the member may answer from its own state without asking a quorum.
    ///
    /// Stale reads exist for the time when no member can do better. A member that is known to be behind the others
    /// refuses them, because a controller would take a missing object for a deleted one.
    pub(crate) fn allows_stale_reads(self) -> bool {
        match self.state() {
            MemberState::Serving | MemberState::SlowDisk | MemberState::NoQuorum => true,
            MemberState::CatchingUp | MemberState::Unspecified => false,
            MemberState::CutOff | MemberState::Stalled | MemberState::Failed => {
                self.has_complete_data() && self.reads != Reads::Blocked && !self.is_other_serving
            }
        }
    }
}

/// Returns whether a member in this state should get clients.
#[must_use]
pub fn is_serving(state: MemberState) -> bool {
    matches!(state, MemberState::Serving | MemberState::SlowDisk)
}

/// Returns a member's state by its status, or `Unspecified` if it is unreachable.
///
/// Members up to 0.5.0 report no state, and those count as serving unless their disk has stalled.
#[must_use]
pub fn member_state(member: &MemberStatus) -> MemberState {
    match member.state() {
        MemberState::Unspecified if !member.error.is_empty() => MemberState::Unspecified,
        MemberState::Unspecified if is_disk_stalled(member) => MemberState::Stalled,
        MemberState::Unspecified => MemberState::Serving,
        reported => reported,
    }
}

/// Returns the name of a state, for tables.
#[must_use]
pub fn state_name(state: MemberState) -> &'static str {
    match state {
        MemberState::Unspecified => "unknown",
        MemberState::Serving => "serving",
        MemberState::SlowDisk => "slow disk",
        MemberState::CatchingUp => "catching up",
        MemberState::NoQuorum => "no quorum",
        MemberState::CutOff => "cut off",
        MemberState::Stalled => "disk stalled",
        MemberState::Failed => "failed",
    }
}

/// Says in a sentence which state the member `name` is in.
#[must_use]
pub fn describe_state(name: &str, state: MemberState) -> String {
    match state {
        MemberState::Unspecified => format!("the state of {name} is unknown"),
        MemberState::Serving => format!("{name} is serving"),
        MemberState::SlowDisk => format!("the disk of {name} takes seconds for a write"),
        MemberState::CatchingUp => format!("{name} is catching up with the other servers"),
        MemberState::NoQuorum => format!("{name} has no quorum"),
        MemberState::CutOff => format!("{name} is cut off from the leader"),
        MemberState::Stalled => format!("the disk of {name} has stalled"),
        MemberState::Failed => format!("{name} is stopping after an error"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEALTHY: Health = Health {
        storage: Storage::Working,
        data: Data::Complete,
        reads: Reads::Confirmed,
        is_leader_link_blocked: false,
        hears_leader: true,
        is_other_serving: true,
    };
    const ALONE: Health = Health { reads: Reads::Unanswered, hears_leader: false, is_other_serving: false, ..HEALTHY };

    #[test]
    fn state_and_stale_reads_follow_the_observations() {
        use MemberState::{CatchingUp, CutOff, Failed, NoQuorum, Serving, SlowDisk, Stalled};
        for (health, state, allows_stale_reads) in [
            (HEALTHY, Serving, true),
            (Health { storage: Storage::Slow, ..HEALTHY }, SlowDisk, true),
            (Health { storage: Storage::Slow, reads: Reads::Behind, ..HEALTHY }, CatchingUp, false),
            (Health { storage: Storage::Stalled, ..HEALTHY }, Stalled, false),
            (Health { storage: Storage::Stalled, ..ALONE }, Stalled, true),
            (Health { storage: Storage::Failed, ..HEALTHY }, Failed, false),
            (Health { reads: Reads::Untried, ..ALONE }, CatchingUp, false),
            (Health { reads: Reads::Blocked, ..ALONE }, CutOff, false),
            (Health { is_leader_link_blocked: true, ..HEALTHY }, CutOff, false),
            (Health { is_other_serving: true, ..ALONE }, CutOff, false),
            (Health { hears_leader: true, ..ALONE }, CutOff, true),
            (ALONE, NoQuorum, true),
        ] {
            assert_eq!((health.state(), health.allows_stale_reads()), (state, allows_stale_reads), "{health:?}");
        }
    }

    #[test]
    fn member_without_complete_data_never_answers_from_its_own_state() {
        for data in [Data::Uninitialized, Data::Partial, Data::Lost] {
            for base in [HEALTHY, ALONE, Health { storage: Storage::Stalled, ..ALONE }] {
                let health = Health { data, ..base };
                assert!(!health.allows_stale_reads() && !is_serving(health.state()), "{health:?}");
            }
        }
    }

    fn reads_after(checks: &[Check]) -> Reads {
        let mut record = ReadRecord::new(true);
        checks.iter().for_each(|check| record.record_check(*check));
        record.reads
    }

    #[test]
    fn only_a_member_that_was_current_is_excused_for_being_late() {
        use Check::{Behind, BehindAsLeader, Confirmed, Starved, Unanswered};
        assert_eq!(reads_after(&[Confirmed, Behind, Starved, Behind]), Reads::Confirmed);
        assert_eq!(reads_after(&[Confirmed, Behind, Behind, Behind, Behind]), Reads::Behind);
        assert_eq!(reads_after(&[Confirmed, Starved, Starved, Starved, Starved]), Reads::Unanswered);
        assert_eq!(reads_after(&[Confirmed, Behind, Behind, Confirmed, Behind, Behind]), Reads::Confirmed);
        assert_eq!(reads_after(&[&[Confirmed][..], &[BehindAsLeader; 9]].concat()), Reads::Confirmed);
        assert_eq!(reads_after(&[Confirmed, Unanswered]), Reads::Unanswered);
        assert_eq!(reads_after(&[Confirmed, Unanswered, Behind]), Reads::Behind);
        assert_eq!(reads_after(&[BehindAsLeader]), Reads::Behind);
    }

    #[test]
    fn member_of_an_older_release_serves_unless_its_disk_has_stalled() {
        let old = MemberStatus::default();
        assert_eq!(member_state(&old), MemberState::Serving);
        let stalled = MemberStatus { alarm_names: vec!["disk-stall".into()], ..old.clone() };
        assert_eq!(member_state(&stalled), MemberState::Stalled);
        assert_eq!(member_state(&MemberStatus { error: "no response".into(), ..old }), MemberState::Unspecified);
    }
}
