//! Detects that this member runs on an older copy of its data directory, such as a restored VM snapshot.
//!
//! Such a member has forgotten votes and acknowledgements, so its vote could elect a leader that lacks committed
//! entries. Nothing in the copy shows that. Each member therefore keeps a data version, which it raises on disk at
//! every start and after its log or vote has changed, and then reports in its greetings. A member that hears of a
//! higher version than it has rejoins as one that lost its data does: it does not vote until it has caught up.
//!
//! Invariant: a version is reported only once it is durable, so a crash is never taken for an older copy. The reverse
//! does not hold: a copy goes unnoticed until a member that heard of a later version responds.

use crate::raft::peers::greeting::{Greeter, Responses};
use crate::raft::{Consensus, StartError};
use crate::storage::data_versions::{DataVersionStore, DataVersions};
use crate::storage::raft_types::LogId;
use crate::storage::{RejoinMarker, Storage, codec};
use fairlead_proto::tasks::log_panic;
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// How long the alarm stays after the member has caught up, which usually takes too little time for anyone to see it.
const ALARM_DURATION: Duration = Duration::from_secs(3_600);

/// Maintains this member's data version, and compares it with what the other members remember.
///
/// It keeps the database open, so only a task that ends on shutdown may own it.
pub(in crate::raft) struct RollbackDetector {
    name: String,
    greeter: Arc<Greeter>,
    store: DataVersionStore,
    marker: RejoinMarker,
    /// The versions that are on disk.
    stored: DataVersions,
    /// The highest version of this member that another has reported.
    reported: u64,
    /// The term and last log index when the version was last raised.
    position: Option<(u64, u64)>,
    phase: Phase,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Current,
    /// The member started without data, so the others are expected to remember a higher version.
    LostData,
    OlderCopy,
    CaughtUp(Instant),
}

impl RollbackDetector {
    /// Checks the data directory with the members that are reachable, before Raft starts. If it is an older copy,
    /// marks `storage` as rejoining and saves their highest vote.
    ///
    /// # Errors
    /// Fails if a storage write fails, or if another process is running as this member.
    pub(in crate::raft) async fn start(
        name: &str,
        greeter: Arc<Greeter>,
        storage: &mut Storage,
    ) -> Result<Self, StartError> {
        let stored = storage.data_versions.clone();
        let mut detector = Self {
            name: name.to_owned(),
            greeter: greeter.clone(),
            store: storage.data_version_store(),
            marker: storage.rejoin_marker(),
            phase: if storage.returning { Phase::LostData } else { Phase::Current },
            stored,
            reported: 0,
            position: None,
        };
        if storage.pristine {
            return Ok(detector);
        }
        // A member that lost all its data has no version until it has caught up.
        if storage.returning && detector.stored.own > 0 {
            detector.enter_older_copy();
        }
        let to_start_error = |error: io::Error| StartError::Raft(error.to_string());
        let responses = greeter.greet_majority().await.map_err(StartError::Founding)?;
        if detector.detect(&responses) {
            storage.mark_rejoining().await.map_err(to_start_error)?;
            let responses = greeter.greet_all().await.map_err(StartError::Founding)?;
            let mut highest = storage.log.read_vote().await.map_err(to_start_error)?;
            for response in responses.values() {
                let vote = response.vote.as_ref().map(codec::decode_vote);
                highest = if vote > highest { vote } else { highest };
            }
            if let Some(vote) = highest {
                storage.log.save_vote(&vote).await.map_err(to_start_error)?;
            }
        } else if !storage.returning && !responses.is_empty() {
            // From here on, a copy that was made while this member was stopped is known to be older.
            detector.save(true).await.map_err(to_start_error)?;
            greeter.greet_majority().await.map_err(StartError::Founding)?;
        }
        Ok(detector)
    }

    /// Acts on a round of greetings while Raft is running.
    ///
    /// # Errors
    /// Fails if a storage write fails.
    pub(in crate::raft) async fn check(&mut self, consensus: &Consensus, responses: &Responses) -> io::Result<()> {
        if self.detect(responses) && !consensus.inner.rejoining.swap(true, Ordering::AcqRel) {
            consensus.update_election_eligibility();
            self.marker.set().await?;
            tokio::spawn(log_panic("rejoin", consensus.clone().finish_rejoin(self.marker.clone())));
        }
        if consensus.is_rejoining() {
            if self.phase == Phase::OlderCopy {
                consensus.elect_newest_log(responses).await;
            }
            return self.save(false).await;
        }
        *self.greeter.required_log_id() = None;
        match self.phase {
            Phase::OlderCopy => {
                self.phase = Phase::CaughtUp(Instant::now());
                self.raise_alarm("it has caught up, and this alarm clears within an hour");
            }
            Phase::LostData if responses.is_empty() => {}
            Phase::CaughtUp(at) if at.elapsed() < ALARM_DURATION => {}
            Phase::CaughtUp(_) | Phase::LostData | Phase::Current => {
                self.phase = Phase::Current;
                self.greeter.alarms.set("rollback", None);
            }
        }
        let status = consensus.status();
        let position = Some((status.term, status.last_log_index));
        // Without witnesses, raising the version would only help an older copy to overtake what they remember.
        let raise = self.reported > self.stored.own || (position != self.position && !responses.is_empty());
        if raise {
            self.position = position;
        }
        self.greeter.versions().seen.retain(|id, _| !consensus.local_snapshot().state.is_retired(*id));
        self.save(raise).await
    }

    /// Returns whether `responses` are the first to show that the data directory is an older copy.
    fn detect(&mut self, responses: &Responses) -> bool {
        self.reported = responses.values().map(|response| response.caller_data_version).fold(self.reported, u64::max);
        if self.reported <= self.stored.own || matches!(self.phase, Phase::LostData | Phase::OlderCopy) {
            return false;
        }
        self.enter_older_copy();
        true
    }

    fn enter_older_copy(&mut self) {
        self.phase = Phase::OlderCopy;
        self.raise_alarm("it does not vote until it has caught up");
    }

    fn raise_alarm(&self, progress: &str) {
        let message = format!(
            "{} is running on an older copy of its data directory, such as a restored VM snapshot; {progress}; \
             acknowledged writes may be lost if it voted before this was noticed or other members were restored too",
            self.name
        );
        self.greeter.alarms.set("rollback", Some(message));
    }

    /// Writes the versions if they have changed. With `raise`, this member's is raised first.
    pub(in crate::raft) async fn save(&mut self, raise: bool) -> io::Result<()> {
        let mut versions = self.greeter.versions().clone();
        if raise {
            versions.own = versions.own.max(self.reported).saturating_add(1);
        }
        if versions != self.stored {
            self.store.save(&versions).await?;
            self.greeter.versions().own = versions.own;
            self.stored = versions;
        }
        Ok(())
    }
}

impl Consensus {
    /// Lets a rejoining member take part in an election if too few voters are left to hold one without it.
    async fn elect_newest_log(&self, responses: &Responses) {
        let own_log_id = self.newest_log_id().await;
        let required = required_log_id(self.inner.id, own_log_id, &self.status().voters, responses);
        *self.inner.greeter.required_log_id() = required;
        if required.is_some()
            && required == own_log_id
            && !self.has_active_leader()
            && let Err(error) = self.inner.raft.trigger().elect(true).await
        {
            tracing::debug!(%error, "failed to trigger an election");
        }
    }
}

/// Returns the newest log ID on any voter, if all have responded and those that are not rejoining are no majority.
///
/// Nobody could be elected then, so nobody would ever catch up. The newest log has every committed entry that is left.
fn required_log_id(own_id: u64, own: Option<LogId>, voters: &BTreeSet<u64>, responses: &Responses) -> Option<LogId> {
    let (mut newest, mut able_to_vote) = (own, 0);
    for id in voters.iter().filter(|id| **id != own_id) {
        let response = responses.get(id).filter(|response| response.vote.is_some())?;
        newest = newest.max(response.last_log_id.as_ref().map(codec::decode_log_id));
        able_to_vote += usize::from(!response.rejoining);
    }
    newest.filter(|_| voters.contains(&own_id) && able_to_vote * 2 <= voters.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::internal::v1::{self as wire, GreetResponse};

    /// Returns the index that member 1 of three, whose log ends at 5, requires. `others` are (ID, index, rejoining).
    fn required_index(others: &[(u64, u64, bool)]) -> Option<u64> {
        let log_id = |index| wire::LogId { term: 1, node_id: 1, index };
        let response = |&(id, index, rejoining): &(u64, u64, bool)| {
            let (vote, last_log_id) = (Some(wire::Vote::default()), Some(log_id(index)));
            (id, GreetResponse { vote, last_log_id, rejoining, ..GreetResponse::default() })
        };
        let own = Some(codec::decode_log_id(&log_id(5)));
        required_log_id(1, own, &[1, 2, 3].into(), &others.iter().map(response).collect()).map(|id| id.index)
    }

    #[test]
    fn older_copy_votes_only_if_it_is_needed_and_has_seen_every_log() {
        assert_eq!(required_index(&[(2, 9, false), (3, 9, false)]), None, "the others can elect a leader");
        assert_eq!(required_index(&[(2, 7, true)]), None, "the silent member may have a newer log");
        assert_eq!(required_index(&[(2, 7, true), (3, 9, false)]), Some(9));
        assert_eq!(required_index(&[(2, 3, true), (3, 4, true)]), Some(5));
    }
}
