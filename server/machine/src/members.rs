//! Commands on the member records: names, addresses, and IDs, which are never reused. Raft, not this module, determines
//! which members vote.

use crate::transaction::Draft;
use crate::{Done, State, outcome};
use fairlead_proto::internal::v1::{
    Member, Rejection, RemoveMember, SetDrained, SetMember, SetMemberOverlaps, rejection::Code,
};
use fairlead_proto::model::{Invalid, host};
use fairlead_proto::v1::WriteEffect;

/// Returns a member ID that is neither in use nor retired: `preferred` if it is free, and otherwise the first free one
/// of `fallback(1)`, `fallback(2)`, and so on.
#[must_use]
pub fn free_id(state: &State, first: u64, again: impl Fn(u32) -> u64) -> u64 {
    let is_free = |id: &u64| !state.is_retired(*id) && state.members().all(|member| member.id != *id);
    std::iter::once(first).chain((1..).map(again)).find(is_free).unwrap_or(first)
}

/// Adds a joining member, or updates the addresses of an existing one.
pub(super) fn set(draft: &mut Draft<'_>, set: &SetMember) -> Result<Done, Rejection> {
    let member = set.member.as_ref().ok_or_else(|| outcome::invalid_command(&[Invalid::required("member", "")]))?;
    if draft.state.is_retired(member.id) {
        return Err(refused(
            Code::Forbidden,
            format!("member {} was removed from the cluster and cannot rejoin with the same ID", member.name),
        ));
    }
    if set.join {
        let taken = |other: &Member| other.id == member.id || other.name == member.name;
        if draft.state.members().any(|other| taken(other) && identity(other) != identity(member)) {
            return Err(refused(
                Code::AlreadyExists,
                format!("a member with the name or ID of {} already exists", member.name),
            ));
        }
    }
    // Preserve the fields that other commands set. In particular, a member cannot undrain itself.
    let drained = draft.state.members().any(|known| known.id == member.id && known.drained);
    let overlaps = draft.state.member(member.id).map(|known| known.overlaps.clone()).unwrap_or_default();
    Ok(Done::configured(draft.state.set_member(Member { drained, overlaps, ..member.clone() })))
}

/// Returns the part of a member's record that `SetMember` sets.
#[must_use]
pub fn identity(member: &Member) -> Member {
    Member { drained: false, overlaps: Vec::new(), ..member.clone() }
}

/// Replaces the networks of a member's host that overlap a Service range.
pub(super) fn set_overlaps(draft: &mut Draft<'_>, set: &SetMemberOverlaps) -> Result<Done, Rejection> {
    let Some(member) = draft.state.member(set.id).cloned() else {
        return Err(refused(Code::NotFound, format!("member {} not found", set.id)));
    };
    let overlaps = host::normalize_overlaps(&set.overlaps);
    Ok(Done::configured(draft.state.set_member(Member { overlaps, ..member })))
}

/// Sets whether a member is drained, which keeps it from being the leader.
pub(super) fn set_drained(draft: &mut Draft<'_>, set: &SetDrained) -> Result<Done, Rejection> {
    let Some(member) = draft.state.members().find(|member| member.id == set.id).cloned() else {
        return Err(refused(Code::NotFound, format!("member {} not found", set.id)));
    };
    Ok(Done::configured(draft.state.set_member(Member { drained: set.drained, ..member })))
}

/// Removes a member and retires its ID.
pub(super) fn remove(draft: &mut Draft<'_>, remove: &RemoveMember) -> Result<Done, Rejection> {
    if !draft.state.remove_member(remove.id) && !draft.state.is_retired(remove.id) {
        return Err(refused(Code::NotFound, format!("member {} not found", remove.id)));
    }
    Ok(Done::effect(WriteEffect::Deleted))
}

fn refused(code: Code, message: String) -> Rejection {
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
        assert_eq!(free_id(&world.snapshot.state, 1, |round| u64::from(round) + 7), 8);
        assert_eq!(free_id(&world.snapshot.state, 5, |_| 0), 5);
    }
}
