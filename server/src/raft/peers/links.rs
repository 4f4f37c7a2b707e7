//! Finds broken links between members, and the leader that they affect least. Pure.
//!
//! A link is one member's ability to open connections to another. A firewall can break it in one direction only, and
//! Raft does not notice that: a leader that can dial out keeps its quorum, although nobody can forward a write to it.

use crate::raft::replication::progress::is_quorum;
use fairlead_proto::internal::v1::PingResponse;
use std::collections::{BTreeMap, BTreeSet};

/// The member that dials, and the member that it dials.
pub(in crate::raft) type Link = (u64, u64);

/// What one member knows about the links in the cluster.
#[derive(Debug, Default)]
pub(in crate::raft) struct Links {
    pub(in crate::raft) own_id: u64,
    /// This member's own report, and the latest one of each member that it reaches.
    pub(in crate::raft) reports: BTreeMap<u64, PingResponse>,
    /// The members that have pinged this one recently.
    pub(in crate::raft) callers: BTreeSet<u64>,
}

impl Links {
    /// Returns the broken links from and to this member. A member that is down has none.
    pub(in crate::raft) fn broken(&self) -> BTreeSet<Link> {
        let is_running = |id: u64| {
            self.reports.contains_key(&id)
                || self.callers.contains(&id)
                || self.reports.values().any(|report| report.reachable.contains(&id))
        };
        let failing = self.reports.iter().flat_map(|(from, report)| report.unreachable.iter().map(|to| (*from, *to)));
        failing.filter(|(from, to)| [*from, *to].contains(&self.own_id) && is_running(*to)).collect()
    }

    /// Returns whether `from` has reported that it reaches `to`.
    pub(in crate::raft) fn reaches(&self, from: u64, to: u64) -> bool {
        self.reports.get(&from).is_some_and(|report| report.reachable.contains(&to))
    }

    /// Returns whether member `id` has reported a slow or stalled disk.
    pub(in crate::raft) fn has_slow_disk(&self, id: u64) -> bool {
        self.reports.get(&id).is_some_and(|report| report.disk_slow || report.disk_stalled)
    }

    /// Returns false if member `id` has reported that it would refuse a vote, or sync it too late.
    pub(in crate::raft) fn can_vote(&self, id: u64) -> bool {
        let is_rejoining = self.reports.get(&id).is_some_and(|report| report.rejoining);
        !is_rejoining && !self.has_slow_disk(id)
    }

    /// Returns the members among `reachable` that also reach this one, and that could vote for it.
    pub(in crate::raft) fn linked_electors(&self, reachable: &[u64]) -> Vec<u64> {
        reachable.iter().copied().filter(|id| self.reaches(*id, self.own_id) && self.can_vote(*id)).collect()
    }

    /// Returns `id` and the members that it has reported as reachable.
    fn reached_by(&self, id: u64) -> BTreeSet<u64> {
        let reachable = self.reports.get(&id).into_iter().flat_map(|report| &report.reachable);
        reachable.copied().chain([id]).collect()
    }

    /// Returns `id` and the members that are known to be linked with it in both directions.
    fn linked_with(&self, id: u64) -> BTreeSet<u64> {
        let mut linked = BTreeSet::from([id]);
        let Some(report) = self.reports.get(&id) else { return linked };
        for other in &report.reachable {
            // What `id` has heard from the other member is older than that member's own report.
            let has_own_report = self.reports.contains_key(other);
            let reaches_back = if has_own_report { self.reaches(*other, id) } else { report.linked.contains(other) };
            if reaches_back {
                linked.insert(*other);
            }
        }
        linked
    }

    /// Returns whether this member is linked in both directions with enough voters for a quorum.
    pub(in crate::raft) fn has_linked_quorum(&self, voter_sets: &[BTreeSet<u64>]) -> bool {
        is_quorum(voter_sets, &self.linked_with(self.own_id))
    }

    /// Returns whether another voter is linked with a quorum that could elect it. That excludes this member, which
    /// would not vote for a shorter log.
    pub(in crate::raft) fn can_be_replaced(&self, voter_sets: &[BTreeSet<u64>]) -> bool {
        let can_vote = |id: &u64| *id != self.own_id && self.can_vote(*id);
        let dials_a_quorum = is_quorum(voter_sets, &self.reached_by(self.own_id));
        let mut candidates = voter_sets.iter().flatten().copied().filter(can_vote);
        candidates.any(|candidate| {
            let mut electorate = self.linked_with(candidate);
            if !dials_a_quorum {
                // This leader cannot even confirm reads, so one that can only dial out would do better.
                electorate.extend(self.reached_by(candidate).into_iter().filter(|id| self.reports.contains_key(id)));
            }
            electorate.retain(can_vote);
            is_quorum(voter_sets, &electorate)
        })
    }

    /// Returns the voter that would be linked to the most voters as the leader, if that is more than this member is.
    ///
    /// An unknown link counts as broken. Each hand-over is therefore a real improvement, and none is ever reversed.
    pub(in crate::raft) fn better_leader(&self, voters: &BTreeSet<u64>) -> Option<u64> {
        let linked = |id: u64| self.linked_with(id).intersection(voters).count();
        let may_lead = |id: &u64| self.reports.get(id).is_some_and(|report| report.may_lead);
        let best = voters.iter().copied().filter(may_lead).max_by_key(|id| linked(*id))?;
        (linked(best) > linked(self.own_id).max(voters.len() / 2)).then_some(best)
    }
}

/// Counts for how many consecutive checks each link has been broken.
#[derive(Debug, Default)]
pub(in crate::raft) struct BrokenChecks(BTreeMap<Link, u32>);

impl BrokenChecks {
    /// Records one check, and returns the links that have been broken for at least `checks`.
    pub(in crate::raft) fn lasting(&mut self, broken: BTreeSet<Link>, checks: u32) -> Vec<Link> {
        let count = |link| (link, self.0.get(&link).map_or(1, |count| count.saturating_add(1)));
        self.0 = broken.into_iter().map(count).collect();
        self.0.iter().filter(|(_, count)| **count >= checks).map(|(link, _)| *link).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::assert_matches;

    /// Returns what `own_id` knows in a cluster of the members `1..=size`.
    fn view(own_id: u64, size: u64, broken: &[Link]) -> Links {
        let works = |from: u64, to: u64| !broken.contains(&(from, to));
        let report = |from: u64| {
            let (reachable, unreachable): (Vec<_>, _) =
                (1..=size).filter(|to| *to != from).partition(|to| works(from, *to));
            let linked = reachable.iter().copied().filter(|to| works(*to, from)).collect();
            (from, PingResponse { reachable, unreachable, linked, may_lead: true, ..PingResponse::default() })
        };
        Links {
            own_id,
            reports: (1..=size).filter(|id| works(own_id, *id)).map(report).collect(),
            callers: (1..=size).filter(|id| *id != own_id && works(*id, own_id)).collect(),
        }
    }

    fn better_leader(own_id: u64, size: u64, broken: &[Link]) -> Option<u64> {
        view(own_id, size, broken).better_leader(&(1..=size).collect())
    }

    /// Returns every combination of broken links between the members `1..=size`.
    fn all_faults(size: u64) -> impl Iterator<Item = Vec<Link>> {
        let pairs = (1..=size).flat_map(|from| (1..=size).map(move |to| (from, to)));
        let links: Vec<Link> = pairs.filter(|(from, to)| from != to).collect();
        (0..1_u32 << links.len())
            .map(move |mask| (0..links.len()).filter(|bit| (mask >> bit) & 1 == 1).map(|bit| links[bit]).collect())
    }

    #[test]
    fn closed_port_is_named_and_its_leader_replaced() {
        let closed = [(2, 1), (3, 1)];
        assert_eq!(view(1, 3, &closed).broken(), closed.into());
        assert_eq!(view(2, 3, &closed).broken(), [(2, 1)].into());
        assert_matches!(better_leader(1, 3, &closed), Some(2 | 3));
        assert_eq!(better_leader(2, 3, &closed), None);
    }

    #[test]
    fn leadership_moves_to_the_member_that_all_reach() {
        assert_eq!(better_leader(1, 3, &[(3, 1)]), Some(2));
        let mut links = view(1, 3, &[(3, 1)]);
        links.reports.get_mut(&2).unwrap().may_lead = false;
        assert_eq!(links.better_leader(&[1, 2, 3].into()), None);
    }

    #[test]
    fn reported_links_work_both_ways_and_lead_to_members_that_can_vote() {
        assert_eq!(view(1, 3, &[]).linked_electors(&[2, 3]), [2, 3]);
        assert_eq!(view(1, 3, &[(2, 1)]).linked_electors(&[2, 3]), [3]);
        let handicaps: [fn(&mut PingResponse); 3] =
            [|it| it.rejoining = true, |it| it.disk_slow = true, |it| it.disk_stalled = true];
        for handicap in handicaps {
            let mut links = view(1, 3, &[]);
            handicap(links.reports.get_mut(&2).unwrap());
            assert_eq!(links.linked_electors(&[2, 3]), [3]);
        }
    }

    #[test]
    fn member_that_is_down_breaks_no_link() {
        let down = [(1, 3), (2, 3), (3, 1), (3, 2)];
        assert_eq!(view(1, 3, &down).broken(), BTreeSet::new());
        assert_eq!(view(1, 3, &[(1, 3), (3, 1)]).broken(), [(1, 3)].into(), "member 2 shows that 3 is running");
    }

    #[test]
    fn leader_stays_if_no_other_member_would_have_a_quorum() {
        assert_eq!(better_leader(1, 2, &[(2, 1)]), None);
        assert_eq!(better_leader(1, 3, &[(2, 1), (1, 3), (2, 3), (3, 1), (3, 2)]), None);
    }

    #[test]
    fn leadership_settles_whichever_links_are_broken() {
        for broken in all_faults(4) {
            let leaders = std::iter::successors(Some(1), |leader| better_leader(*leader, 4, &broken));
            assert!(leaders.take(4).count() < 4, "{broken:?}");
        }
    }

    #[test]
    fn leader_without_a_linked_quorum_gives_way_exactly_if_the_others_are_linked() {
        let voters = [BTreeSet::from([1, 2, 3])];
        for broken in all_faults(3) {
            let is_linked = |a, b| !broken.contains(&(a, b)) && !broken.contains(&(b, a));
            let links = view(1, 3, &broken);
            let has_quorum = is_linked(1, 2) || is_linked(1, 3);
            assert_eq!(links.has_linked_quorum(&voters), has_quorum, "{broken:?}");
            let has_a_report = links.reports.len() > 1;
            let others_do_better = has_a_report && is_linked(2, 3);
            assert_eq!(links.can_be_replaced(&voters), others_do_better, "{broken:?}");
            if !has_quorum {
                assert_eq!(links.better_leader(&voters[0]).is_some(), others_do_better, "{broken:?}");
            }
        }
    }

    #[test]
    fn members_of_older_releases_are_linked_by_both_their_reports() {
        let mut links = view(1, 3, &[(2, 1), (3, 1)]);
        links.reports.values_mut().for_each(|report| report.linked.clear());
        assert!(links.can_be_replaced(&[[1, 2, 3].into()]));
    }

    #[test]
    fn members_that_cannot_vote_replace_no_leader() {
        let closed = || view(1, 3, &[(2, 1), (3, 1)]);
        assert!(!closed().can_be_replaced(&[[1, 2].into()]), "member 3 is a learner");
        let faults: [fn(&mut PingResponse); 3] =
            [|report| report.disk_slow = true, |report| report.disk_stalled = true, |report| report.rejoining = true];
        for fault in faults {
            let mut links = closed();
            fault(links.reports.get_mut(&3).unwrap());
            assert!(!links.can_be_replaced(&[[1, 2, 3].into()]));
        }
    }

    #[test]
    fn leader_on_old_connections_names_them_and_gives_way_to_a_member_that_can_dial() {
        let broken = [(1, 2), (1, 3), (2, 1), (3, 1), (3, 2)];
        let mut links = view(1, 3, &broken);
        for follower in [2, 3] {
            links.reports.insert(follower, view(follower, 3, &broken).reports[&follower].clone());
        }
        assert_eq!(links.broken(), [(1, 2), (1, 3), (2, 1), (3, 1)].into());
        assert!(links.can_be_replaced(&[[1, 2, 3].into()]));
    }

    #[test]
    fn short_interruptions_do_not_add_up() {
        let mut checks = BrokenChecks::default();
        let mut is_lasting = |broken: &[Link]| !checks.lasting(broken.iter().copied().collect(), 2).is_empty();
        assert!(!is_lasting(&[(1, 2)]) && !is_lasting(&[]) && !is_lasting(&[(1, 2)]));
        assert!(is_lasting(&[(1, 2)]) && !is_lasting(&[]));
    }
}
