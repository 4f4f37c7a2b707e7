//! Revokes a node's earlier certificates when it joins, so that a host that had its name cannot take that back.
//!
//! The Node may have been deleted, and then nothing shows whether there was such a host. Every join therefore does this.

use crate::api::access::AccessService;
use crate::api::idempotency::IdempotencyKey;
use crate::machine::State;
use crate::machine::access::{MAX_RECORDS_PER_KIND, revocation_key};
use crate::machine::version::OPERATIONS_VERSION;
use crate::pki::revocation::{is_revoked, ordered_id, revocations};
use crate::runtime::time::{now_ms, stamp};
use fairlead_proto::internal::v1::{
    AccessRecord, DeleteAccess, JoinToken, PutAccess, Revocation, access_record, command,
};
use fairlead_proto::model::Key;
use fairlead_proto::v1::{EnrollRequest, Kind};
use tonic::Status;

/// Stands for the author of these revocations, which are not listed.
pub(super) const AUTHOR: &str = "join";
/// The other records are left to administrators.
const MAX_REVOCATIONS: usize = MAX_RECORDS_PER_KIND / 2;
const ID_DIGITS: usize = 16;

fn revocation_id(enrollment: &IdempotencyKey) -> String {
    enrollment.derive("revocation ID", ID_DIGITS)
}

fn find<'a>(state: &'a State, node: &str) -> Option<&'a Revocation> {
    let subject = format!("node:{node}");
    revocations(state).find(|revocation| revocation.subject == subject)
}

/// Returns the ID of the node's revocation, if an attempt with one of the keys `enrollment` has made it.
pub(super) fn own_revocation_id(state: &State, node: &str, enrollment: &[IdempotencyKey]) -> Option<String> {
    let id = &find(state, node)?.id;
    enrollment.iter().any(|key| id.ends_with(&revocation_id(key))).then(|| id.clone())
}

/// Refuses a host that has been replaced, and would otherwise join again by itself with the token that it still has.
pub(super) fn check_not_replaced(state: &State, request: &EnrollRequest, token: &JoinToken) -> Result<(), Status> {
    let name = &request.name;
    let is_newer_join =
        |revocation: &Revocation| revocation.made_by == AUTHOR && revocation.made_at_ms > token.made_at_ms;
    if find(state, name).is_some_and(is_newer_join) && is_revoked(state, &request.former_certificate[..].into()) {
        return Err(Status::failed_precondition(format!(
            "another host has joined as node {name:?} since this one; to take the name back, join with a new token"
        )));
    }
    Ok(())
}

impl AccessService {
    pub(super) async fn revoke_predecessors(
        &self,
        state: &State,
        node: &str,
        enrollment: &IdempotencyKey,
    ) -> Result<(), Status> {
        let earlier = find(state, node);
        if state.machine_version() < OPERATIONS_VERSION || (earlier.is_none() && !self.make_room(state).await) {
            return Ok(());
        }
        let revocation = match earlier {
            // An administrator's revocation stays listed, and never depends on a clock.
            Some(earlier) if earlier.made_by != AUTHOR => {
                Revocation { id: revocation_id(enrollment), ..earlier.clone() }
            }
            _ => {
                let made_at_ms = now_ms().max(earlier.map_or(0, |earlier| earlier.made_at_ms.saturating_add(1)));
                let id = ordered_id(made_at_ms, &revocation_id(enrollment));
                Revocation {
                    subject: format!("node:{node}"),
                    id,
                    made_at_ms,
                    made_by: AUTHOR.into(),
                    ..Revocation::default()
                }
            }
        };
        let record = Some(AccessRecord { kind: Some(access_record::Kind::Revocation(revocation)) });
        let put = command::Kind::PutAccess(PutAccess { record, create: false });
        self.propose(&enrollment.with("succession"), put).await?;
        self.require_tls()?.load_revocations(&self.consensus);
        Ok(())
    }

    /// At the limit, deletes the oldest revocation that a join has made for a node that no longer exists. Returns whether
    /// there is room for another.
    async fn make_room(&self, state: &State) -> bool {
        if revocations(state).count() < MAX_REVOCATIONS {
            return true;
        }
        let is_gone = |subject: &str| !state.has(&Key::new(Kind::Node, "", subject.trim_start_matches("node:")));
        let unused =
            revocations(state).filter(|revocation| revocation.made_by == AUTHOR && is_gone(&revocation.subject));
        let Some(oldest) = unused.min_by_key(|revocation| revocation.made_at_ms) else { return false };
        let delete = command::Kind::DeleteAccess(DeleteAccess { key: revocation_key(&oldest.subject) });
        self.consensus.propose(stamp(delete, None)).await.is_ok()
    }
}
