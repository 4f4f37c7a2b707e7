//! Decides whether a leader's entries are making progress towards a quorum. Pure: the caller supplies the time.
//!
//! A follower is *stuck* while it answers heartbeats and lacks entries, but neither acknowledges one nor receives a part
//! of one. On a slow link it keeps receiving, so it is never stuck for long.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// What the leader sees of a follower that answers its heartbeats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::raft) struct Position {
    /// The last index that it has acknowledged in this term.
    pub(in crate::raft) matched: Option<u64>,
    /// Grows while it receives a large transfer. A new connection starts at zero.
    pub(in crate::raft) transfer_steps: usize,
    /// It is rejoining, or its disk is too slow for an election and would hold up any other leader's entries too.
    pub(in crate::raft) cannot_vote: bool,
}

#[derive(Default)]
struct Follower {
    position: Position,
    stuck_for: Duration,
}

/// Why a leader cannot commit.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::raft) struct Blockage {
    pub(in crate::raft) stuck: BTreeSet<u64>,
    /// Whether the followers that respond and can vote could elect one of them. The leader would not vote for
    /// their shorter logs.
    pub(in crate::raft) can_be_replaced: bool,
}

/// How long each follower has been stuck.
#[derive(Default)]
pub(in crate::raft) struct ReplicationProgress {
    followers: BTreeMap<u64, Follower>,
    responding: BTreeSet<u64>,
}

impl ReplicationProgress {
    /// Records the positions of the followers that respond, `elapsed` after the previous call.
    pub(in crate::raft) fn observe(
        &mut self,
        responding: &BTreeMap<u64, Position>,
        last_index: Option<u64>,
        elapsed: Duration,
    ) {
        self.responding = responding.keys().copied().collect();
        for (id, seen) in responding {
            let follower = self.followers.entry(*id).or_default();
            // A leader that is elected again forgets what was acknowledged, which is no progress.
            let position = Position { matched: seen.matched.or(follower.position.matched), ..*seen };
            let is_receiving = position.transfer_steps > follower.position.transfer_steps;
            let has_advanced = is_receiving || position.matched != follower.position.matched;
            let is_stuck = !has_advanced && position.matched < last_index;
            follower.stuck_for = if is_stuck { follower.stuck_for + elapsed } else { Duration::ZERO };
            follower.position = position;
        }
    }

    /// Returns the blockage if `leader` would have a quorum but for the followers that have been stuck for `limit`.
    pub(in crate::raft) fn blockage(
        &self,
        leader: u64,
        voter_sets: &[BTreeSet<u64>],
        limit: Duration,
    ) -> Option<Blockage> {
        let is_stuck = |id: &u64| self.followers.get(id).is_some_and(|follower| follower.stuck_for >= limit);
        let (stuck, mut working): (BTreeSet<u64>, _) = self.responding.iter().copied().partition(is_stuck);
        working.insert(leader);
        let is_blocked = !is_quorum(voter_sets, &working) && is_quorum(voter_sets, &(&working | &stuck));
        let cannot_vote = |id: &u64| self.followers.get(id).is_some_and(|follower| follower.position.cannot_vote);
        let electorate = self.responding.iter().copied().filter(|id| !cannot_vote(id)).collect();
        is_blocked.then(|| Blockage { stuck, can_be_replaced: is_quorum(voter_sets, &electorate) })
    }
}

/// Returns whether `members` are a majority of each set of voters. There are two sets during a membership change.
pub(in crate::raft) fn is_quorum(voter_sets: &[BTreeSet<u64>], members: &BTreeSet<u64>) -> bool {
    let is_majority = |voters: &BTreeSet<u64>| voters.intersection(members).count() > voters.len() / 2;
    !voter_sets.is_empty() && voter_sets.iter().all(is_majority)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST_INDEX: u64 = 100;
    /// A follower's position at each second, or `None` while it does not respond.
    type Behaviour = fn(u64) -> Option<Position>;
    const STUCK: Behaviour = |_| Some(Position { matched: Some(7), ..Position::default() });
    const CURRENT: Behaviour = |_| Some(Position { matched: Some(LAST_INDEX), ..Position::default() });
    const CATCHING_UP: Behaviour = |second| Some(Position { matched: Some(second / 5), ..Position::default() });
    const RECEIVING: Behaviour =
        |second| Some(Position { matched: Some(7), transfer_steps: second as usize / 5, ..Position::default() });
    const DOWN: Behaviour = |_| None;

    /// Returns the first second at which leader 0 is blocked, and whether it can be replaced then.
    fn first_blockage(followers: &[Behaviour]) -> Option<(u64, bool)> {
        let voters = [(0..=followers.len() as u64).collect()];
        let mut progress = ReplicationProgress::default();
        (0..60).find_map(|second| {
            let responding =
                (1..).zip(followers).filter_map(|(id, behaviour)| Some((id, behaviour(second)?))).collect();
            progress.observe(&responding, Some(LAST_INDEX), Duration::from_secs(1));
            Some((second, progress.blockage(0, &voters, Duration::from_secs(8))?.can_be_replaced))
        })
    }

    #[test]
    fn leader_is_blocked_only_if_no_quorum_makes_progress() {
        assert_eq!(first_blockage(&[STUCK, STUCK]), Some((8, true)));
        assert_eq!(first_blockage(&[STUCK, STUCK, DOWN, CURRENT]), Some((8, true)));
        for working in [CURRENT, CATCHING_UP, RECEIVING] {
            assert_eq!(first_blockage(&[STUCK, working]), None);
        }
        assert_eq!(first_blockage(&[DOWN, DOWN]), None);
        assert_eq!(first_blockage(&[]), None);
    }

    #[test]
    fn leader_that_every_quorum_needs_cannot_be_replaced() {
        assert_eq!(first_blockage(&[STUCK]), Some((8, false)));
        assert_eq!(first_blockage(&[STUCK, DOWN]), Some((8, false)));
    }

    #[test]
    fn followers_with_slow_disks_cannot_replace_the_leader() {
        let slow: Behaviour = |second| Some(Position { cannot_vote: true, ..STUCK(second)? });
        assert_eq!(first_blockage(&[slow, slow]), Some((8, false)));
        assert_eq!(first_blockage(&[slow, STUCK]), Some((8, false)));
        assert_eq!(first_blockage(&[slow, STUCK, STUCK, STUCK]), Some((8, true)));
    }

    #[test]
    fn time_without_responses_does_not_count() {
        let returning: Behaviour = |second| STUCK(second).filter(|_| second == 0 || second > 30);
        assert_eq!(first_blockage(&[returning, returning]), Some((38, true)));
    }

    #[test]
    fn own_reelection_is_no_progress() {
        let forgotten: Behaviour =
            |second| Some(Position { matched: (second % 4 < 2).then_some(7), ..Position::default() });
        assert_eq!(first_blockage(&[forgotten, forgotten]), Some((8, true)));
    }
}
