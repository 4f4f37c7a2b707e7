//! Commands on the member records: names, addresses, and IDs, which are never reused. Raft, not this module, determines
//! which members vote.

use crate::outcome::CommandResult;
use crate::transaction::Transaction;
use crate::{State, outcome};
use fairlead_proto::internal::v1::{
    Member, Rejection, RemoveMember, SetDrained, SetMember, SetMemberOverlaps, rejection::Code,
};
use fairlead_proto::model::{Invalid, host};
use fairlead_proto::v1::WriteEffect;

/// Returns a member ID that is neither in use nor retired: `preferred` if it is free, and otherwise the first free one
/// of `fallback(1)`, `fallback(2)`, and so on.
#[must_use]
pub fn free_id(state: &State, preferred: u64, fallback: impl Fn(u32) -> u64) -> u64 {
    let is_free = |id: &u64| !state.is_retired(*id) && state.members().all(|member| member.id != *id);
    std::iter::once(preferred).chain((1..).map(fallback)).find(is_free).unwrap_or(preferred)
}

/// Adds a joining member, or updates the addresses of an existing one.
pub(super) fn set(txn: &mut Transaction<'_>, set: &SetMember) -> Result<CommandResult, Rejection> {
    let member = set.member.as_ref().ok_or_else(|| outcome::invalid_command(&[Invalid::required("member", "")]))?;
    if txn.state.is_retired(member.id) {
        return Err(rejection(
            Code::Forbidden,
            format!("member {} was removed from the cluster and cannot rejoin with the same ID", member.name),
        ));
    }
    if set.join {
        let collides = |other: &Member| other.id == member.id || other.name == member.name;
        if txn.state.members().any(|other| collides(other) && identity(other) != identity(member)) {
            return Err(rejection(
                Code::AlreadyExists,
                format!("a member with the name or ID of {} already exists", member.name),
            ));
        }
    }
    // Preserve the fields that other commands set. In particular, a member cannot undrain itself.
    let drained = txn.state.members().any(|existing| existing.id == member.id && existing.drained);
    let overlaps = txn.state.member(member.id).map(|existing| existing.overlaps.clone()).unwrap_or_default();
    let old = txn.state.member(member.id).cloned();
    let changed = txn.state.set_member(Member { drained, overlaps, ..member.clone() });
    txn.mark_member(member.id, old.as_ref());
    Ok(CommandResult::configured(changed))
}

/// Returns the part of a member's record that `SetMember` sets.
#[must_use]
pub fn identity(member: &Member) -> Member {
    Member { drained: false, overlaps: Vec::new(), ..member.clone() }
}

/// Replaces the networks of a member's host that overlap a Service range.
pub(super) fn set_overlaps(txn: &mut Transaction<'_>, set: &SetMemberOverlaps) -> Result<CommandResult, Rejection> {
    let Some(member) = txn.state.member(set.id).cloned() else {
        return Err(rejection(Code::NotFound, format!("member {} not found", set.id)));
    };
    let overlaps = host::normalize_overlaps(&set.overlaps);
    Ok(CommandResult::configured(txn.state.set_member(Member { overlaps, ..member })))
}

/// Sets whether a member is drained, which keeps it from being the leader.
pub(super) fn set_drained(txn: &mut Transaction<'_>, set: &SetDrained) -> Result<CommandResult, Rejection> {
    let Some(member) = txn.state.members().find(|member| member.id == set.id).cloned() else {
        return Err(rejection(Code::NotFound, format!("member {} not found", set.id)));
    };
    Ok(CommandResult::configured(txn.state.set_member(Member { drained: set.drained, ..member })))
}

/// Removes a member and retires its ID.
///
/// An ID without a record is retired too: it may be that of an initial member that never started, and so never
/// registered. The leader has already rejected names that neither Raft nor the state knows.
pub(super) fn remove(txn: &mut Transaction<'_>, remove: &RemoveMember) -> Result<CommandResult, Rejection> {
    let old = txn.state.member(remove.id).cloned();
    txn.state.remove_member(remove.id);
    txn.mark_member(remove.id, old.as_ref());
    Ok(CommandResult::effect(WriteEffect::Deleted))
}

fn rejection(code: Code, message: String) -> Rejection {
    Rejection { code: code as i32, message, causes: Vec::new(), key: None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::World;
    use fairlead_proto::internal::v1::command::Kind;

    fn member(id: u64, name: &str) -> Member {
        Member { id, name: name.into(), ..Member::default() }
    }

    #[test]
    fn rejects_reused_id_and_duplicate_name() {
        let mut world = World::new();
        let mut run = |kind: Kind| world.run(kind).outcome.rejection.map(|rejection| rejection.code());
        let join = |member: Member| Kind::SetMember(SetMember { member: Some(member), join: true });
        assert_eq!(run(join(member(1, "a"))), None);
        assert_eq!(run(join(member(1, "a"))), None);
        assert_eq!(run(join(member(2, "a"))), Some(Code::AlreadyExists));
        assert_eq!(run(join(member(1, "b"))), Some(Code::AlreadyExists));
        assert_eq!(run(Kind::RemoveMember(RemoveMember { id: 1 })), None);
        assert_eq!(run(join(member(1, "a"))), Some(Code::Forbidden));
        assert_eq!(
            run(Kind::SetMember(SetMember { member: Some(member(1, "a")), join: false })),
            Some(Code::Forbidden)
        );
        // A member that is removed before it has registered cannot register later.
        assert_eq!(run(Kind::RemoveMember(RemoveMember { id: 3 })), None);
        assert_eq!(run(join(member(3, "c"))), Some(Code::Forbidden));
        assert_eq!(free_id(&world.snapshot.state, 1, |attempt| u64::from(attempt) + 7), 8);
        assert_eq!(free_id(&world.snapshot.state, 5, |_| 0), 5);
    }
}
