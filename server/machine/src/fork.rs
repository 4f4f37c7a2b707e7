//! Forks of the history. A restore, a recovery and a repair all continue from a state that may not be the newest that
//! clients have seen.
//!
//! A fork has two steps. [`fork`] runs offline and depends only on its arguments, so members that are restored
//! separately have equal states. The first entry after it starts the new history. That entry's time and random seed
//! choose the history's ID and first revision, so two forks of one state differ.
//!
//! Invariant: no revision is issued between the two steps.

use crate::version::HISTORY_VERSION;
use crate::{DecodeError, Snapshot, apply_partial};
use fairlead_proto::internal::v1::{Command, Entry, SetMachineVersion, command, state_record::Kind};

/// Maximum amount by which a fork raises the revision before its history starts.
const MAX_BUMP: u64 = 1 << 48;

/// What continues from a forked state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Successor {
    /// A new set of members. The member records and deduplication sessions are dropped.
    NewCluster,
    /// The existing member with this ID. The other members' records stay until they are removed.
    Survivor(u64),
}

/// Returns the state from which a new history starts. Its revision is at least `bump` higher, and it has no events.
///
/// # Errors
/// Fails if the records of `snapshot` do not form a valid state.
pub fn fork(snapshot: &Snapshot, successor: Successor, bump: u64) -> Result<Snapshot, DecodeError> {
    let mut state = snapshot.state.clone();
    if state.machine_version() < HISTORY_VERSION {
        let kind = Some(command::Kind::SetMachineVersion(SetMachineVersion { version: HISTORY_VERSION }));
        apply_partial(&mut state, Entry { command: Some(Command { kind }), ..Entry::default() });
    }
    let records = state.records().filter_map(|mut record| {
        match &mut record.kind {
            Some(Kind::Meta(meta)) => {
                meta.revision = meta.revision.saturating_add(bump.clamp(1, MAX_BUMP));
                meta.compacted = meta.revision;
                meta.history_id.clear();
                meta.history_pending = true;
                match successor {
                    Successor::NewCluster => {
                        meta.dedupe_floor = meta.revision - 1;
                        meta.members.clear();
                        meta.retired_members.clear();
                    }
                    Successor::Survivor(id) => meta.retired_members.retain(|retired| *retired != id),
                }
            }
            Some(Kind::Session(_)) if successor == Successor::NewCluster => return None,
            _ => {}
        }
        Some(record)
    });
    Snapshot::from_records(records)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{World, create_command, service};
    use crate::state::forks::{CLOCK_SPREAD, new_history};
    use fairlead_proto::internal::v1::{Member, RemoveMember, SetMember};

    const BUMP: u64 = 1_000_000_000;

    fn origin() -> World {
        let mut world = World::new();
        world.create(service("web"));
        for id in [1, 2] {
            let member = Some(Member { id, name: format!("n{id}"), ..Member::default() });
            world.run(command::Kind::SetMember(SetMember { member, join: false }));
        }
        world
    }

    /// Forks `snapshot` and starts the history with a write.
    fn continued(snapshot: &Snapshot, at_ms: u64, history_seed: u64) -> Snapshot {
        let mut forked = fork(snapshot, Successor::NewCluster, BUMP).unwrap();
        let command = Some(Command { kind: Some(create_command(service(&format!("s{history_seed}")))) });
        let applied = forked.apply(Entry { at_ms, history_seed, command, ..Entry::default() });
        assert_eq!(applied.outcome.rejection, None);
        forked
    }

    #[test]
    fn fork_is_deterministic_and_compacts_everything() {
        let old = origin().snapshot;
        let [new, again] = [(); 2].map(|()| fork(&old, Successor::NewCluster, BUMP).unwrap());
        assert_eq!(new.state.digest_hex(), again.state.digest_hex());
        assert!(new.state.revision() >= old.state.revision() + BUMP);
        assert!(new.state.is_history_pending() && new.history.after(old.state.revision()).is_err());
        assert_eq!((new.state.members().count(), new.state.count()), (0, old.state.count()));
        assert_eq!((new.state.settings(), new.state.machine_version()), (old.state.settings(), HISTORY_VERSION));
        assert_eq!((old.state.history_id(), new.state.history_id()), ("cluster", ""));
    }

    #[test]
    fn survivor_keeps_the_members_and_is_not_retired() {
        let mut world = origin();
        world.run(command::Kind::RemoveMember(RemoveMember { id: 1 }));
        let state = fork(&world.snapshot, Successor::Survivor(1), BUMP).unwrap().state;
        assert!(!state.is_retired(1) && state.member(2).is_some());
    }

    #[test]
    fn first_entry_starts_a_history_that_survives_storage() {
        let world = origin();
        let at_ms = world.now_ms + 5_000;
        let new = continued(&world.snapshot, at_ms, 7);
        assert_eq!(new.history.compacted(), at_ms * 1_000 + 7);
        assert!(new.history.after(new.history.compacted()).unwrap().count() > 0);
        assert!(new.state.is_forked() && !new.state.is_history_pending());
        let loaded = Snapshot::from_records(new.records()).unwrap();
        assert_eq!(loaded.state.digest_hex(), new.state.digest_hex());
        assert_eq!(loaded.state.history_id(), new.state.history_id());
    }

    #[test]
    fn later_forks_of_one_state_start_higher() {
        let world = origin();
        // The bump puts a fork of this state ahead of the clock.
        let forked = continued(&world.snapshot, world.now_ms + 1_000, 1);
        for parent in [&world.snapshot, &forked] {
            let first = continued(parent, world.now_ms + 2_000, CLOCK_SPREAD - 1);
            let second = continued(parent, world.now_ms + 3_000, 2);
            assert!(first.history.compacted() >= parent.state.revision() + BUMP);
            assert!(second.history.after(first.state.revision()).is_err());
            assert_ne!(first.state.history_id(), second.state.history_id());
        }
    }

    #[test]
    fn forks_under_a_wrong_clock_are_far_apart() {
        let world = origin();
        for at_ms in [0, 1_000, world.now_ms, 9_000_000_000_000, u64::MAX] {
            let entry = |history_seed| Entry { at_ms, history_seed, ..Entry::default() };
            let seeds = [0x9e37_79b9_7f4a_7c15, 0x1234_5678_9abc_def0];
            let [(first_id, first), (second_id, second)] =
                seeds.map(|seed| new_history(BUMP, world.now_ms, &entry(seed)));
            assert!(first.min(second) > BUMP && first.max(second) < 1 << 53, "{at_ms}");
            assert!(first.abs_diff(second) > BUMP && first_id != second_id, "{at_ms}");
        }
    }
}
