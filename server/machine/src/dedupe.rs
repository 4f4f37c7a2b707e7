//! Deduplicates retried writes by request ID.
//!
//! Each client has a session in the state that caches its recent outcomes. Sessions are bounded and are evicted by log
//! position, never by a clock.
//!
//! Invariant: an entry whose request ID was already executed is not executed again. It gets the original outcome, or an
//! `UnknownOutcome` rejection if that was evicted. A rejected entry does not count as executed, so its retry is
//! evaluated afresh. The invariant requires distinguishing a client's first request from a request of an evicted
//! session. `RequestId.since` does that; without it, only a sequence number above 1 identifies an evicted session.

use crate::{State, TouchedRecords, outcome};
use fairlead_proto::internal::v1::Outcome;
use fairlead_proto::model::{Invalid, Key, ObjectRef};
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::v1::RequestId;
use std::sync::Arc;

/// Maximum number of cached outcomes per client. A client must not have more requests than this in flight.
pub const MAX_WRITES_PER_CLIENT: usize = 64;
/// Maximum number of sessions.
pub const MAX_SESSIONS: usize = 4096;
/// Maximum length of a client ID, in bytes.
pub const MAX_CLIENT_ID_BYTES: usize = 64;

/// Returns the response for a request that must not be executed, or `None` if it should be executed.
///
/// A duplicate gets its cached outcome and the current version of its object. A request whose ID is malformed or whose
/// outcome may have been evicted is rejected.
pub(super) fn check_request_id(state: &State, id: Option<&RequestId>) -> Option<(Outcome, Option<ObjectRef>)> {
    let id = id.filter(|id| !id.client.is_empty() && !mutant::is_on(Mutant::NoDedupe))?;
    let reject = |rejection| Some((outcome::rejected(state.revision(), rejection), None));
    if id.client.len() > MAX_CLIENT_ID_BYTES {
        return reject(outcome::invalid_command(&[Invalid::too_long("request_id.client", MAX_CLIENT_ID_BYTES)]));
    }
    if id.sequence == 0 {
        return reject(outcome::invalid_command(&[Invalid::invalid(
            "request_id.sequence",
            0_u64,
            "must be at least 1",
        )]));
    }
    if let Some(cached) = state.cached_outcome(&id.client, id.sequence) {
        let object = cached.key.as_ref().and_then(|key| state.get(&Key::from_wire(key)));
        return Some(((**cached).clone(), object));
    }
    match state.session_header(&id.client) {
        Some(session) if id.sequence <= session.evicted_through => reject(outcome::unknown_outcome()),
        Some(_) => None,
        None if may_have_been_evicted(state, id) => reject(outcome::unknown_outcome()),
        None => None,
    }
}

/// Caches the outcome of an executed request, and evicts the oldest outcomes and sessions that exceed the limits.
pub(super) fn cache_outcome(
    state: &mut State,
    id: Option<&RequestId>,
    outcome: &Outcome,
    touched: &mut TouchedRecords,
) {
    let Some(id) = id.filter(|id| !id.client.is_empty() && outcome.rejection.is_none()) else {
        return;
    };
    let client = &id.client;
    state.put_session_write((client.clone(), id.sequence), Arc::new(outcome.clone()));
    touched.session_writes.insert((client.clone(), id.sequence));
    let mut header = state.session_header(client).unwrap_or_default();
    header.last_used = state.applied_entries();
    while let Some(oldest) = oldest_write_over_limit(state, client) {
        state.remove_session_write(&(client.clone(), oldest));
        touched.session_writes.insert((client.clone(), oldest));
        header.evicted_through = header.evicted_through.max(oldest);
    }
    state.put_session(client, header);
    touched.sessions.insert(client.clone());
    while state.session_count() > MAX_SESSIONS {
        let Some(oldest) = state.oldest_session() else {
            break;
        };
        evict_session(state, &oldest, touched);
    }
}

/// The machine version from which a client without a session counts as new if its `since` is the current revision.
const NEW_CLIENT_RULE_VERSION: u32 = 3;

/// Returns true if a client without a session may have had one that was evicted.
///
/// A client that started at the current revision is treated as new: anything it has executed since then changed
/// nothing, so executing it again is harmless.
fn may_have_been_evicted(state: &State, id: &RequestId) -> bool {
    match id.since {
        0 => id.sequence > 1 && state.dedupe_floor > 0,
        since if since >= state.revision() && state.machine_version() >= NEW_CLIENT_RULE_VERSION => false,
        since => since <= state.dedupe_floor,
    }
}

fn oldest_write_over_limit(state: &State, client: &str) -> Option<u64> {
    let mut writes = state.cached_outcomes(client);
    let oldest = writes.next().map(|(sequence, _)| sequence);
    oldest.filter(|_| writes.count() >= MAX_WRITES_PER_CLIENT)
}

/// Evicts a session and raises the dedupe floor, the highest revision among the outcomes of evicted sessions. A client
/// that saw a later revision before its first write cannot have owned an evicted session.
fn evict_session(state: &mut State, client: &str, touched: &mut TouchedRecords) {
    let writes: Vec<(u64, u64)> =
        state.cached_outcomes(client).map(|(sequence, outcome)| (sequence, outcome.revision)).collect();
    for (sequence, revision) in writes {
        state.dedupe_floor = state.dedupe_floor.max(revision);
        state.remove_session_write(&(client.to_owned(), sequence));
        touched.session_writes.insert((client.to_owned(), sequence));
    }
    state.remove_session(client);
    touched.sessions.insert(client.to_owned());
}
