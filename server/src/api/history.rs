//! Reads past versions of objects from the history. Performs no IO.

use crate::api::authz::{self, Role};
use crate::api::watch::events;
use crate::machine::Snapshot;
use crate::machine::history::Compacted;
use crate::pki::Identity;
use crate::runtime::time::rfc3339;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Kind, ObjectRevision, RevisionsResponse};
use prost::Message as _;
use std::sync::Arc;

/// Maximum number of revisions in one response.
const MAX_REVISIONS: usize = 1_000;
/// How long the objects of a deleted namespace count as just deleted, in milliseconds.
const RECENT_DELETION_MS: u64 = 60_000;
/// Maximum total size of the objects in one response, in bytes. A gRPC message can hold 64 MiB.
const MAX_RESPONSE_BYTES: usize = 32 << 20;

/// Returns the revision up to which the history of `namespace` is hidden from `identity`, or 0 if nothing is hidden.
///
/// A caller with access to one namespace must not see objects from an earlier, deleted namespace of the same name. That
/// includes a cluster-wide viewer who is an editor in the new namespace, and could otherwise read the old Secrets.
#[must_use]
pub fn hidden_through(snapshot: &Snapshot, identity: &Identity, namespace: &str) -> u64 {
    let deleted_at = snapshot.history.namespace_deleted_at(namespace);
    if deleted_at == 0 || *identity == Identity::Unsecured {
        return 0;
    }
    // An administrator reads the same objects as an editor.
    let read_access = |scope| authz::highest_role(&snapshot.state, identity, scope).map(|role| role.min(Role::Editor));
    if read_access("").is_some() && read_access("") == read_access(namespace) { 0 } else { deleted_at }
}

/// Returns the object as of cluster revision `revision`, or `None` if it did not exist then.
///
/// # Errors
/// Returns [`Compacted`] if the history does not reach back that far.
pub fn object_at(snapshot: &Snapshot, key: &Key, revision: u64) -> Result<Option<ObjectRef>, Compacted> {
    // The old value of the first later change is the value at `revision`.
    let next = snapshot.history.partial_object_changes(key, revision)?.next();
    Ok(next.map_or_else(|| current_object(snapshot, key), |change| change.complete_old()))
}

/// Returns the current object. Most Events are derived from the history rather than stored in the state.
#[must_use]
pub fn current_object(snapshot: &Snapshot, key: &Key) -> Option<ObjectRef> {
    snapshot.state.get(key).or_else(|| events::find_event(snapshot, key))
}

/// Returns the last version of an object that was recently deleted together with its namespace.
///
/// This lets a client delete a namespace and then its objects without a `NotFound` error. That works in Kubernetes,
/// where objects outlive the namespace's deletion for a while.
#[must_use]
pub fn deleted_with_namespace(snapshot: &Snapshot, key: &Key, now_ms: u64) -> Option<ObjectRef> {
    let namespace = Key::new(Kind::Namespace, "", &key.namespace);
    let deleted_at = snapshot
        .history
        .namespace_deleted_at(&key.namespace)
        .checked_sub(1)
        .filter(|_| !snapshot.state.has(&namespace))?;
    let namespace_deletion = snapshot.history.object_changes(&namespace, deleted_at).ok()?.next()?;
    let last_change = snapshot.history.partial_object_changes(key, snapshot.history.compacted()).ok()?.last()?;
    let deleted_together = last_change.new.is_none()
        && last_change.at_ms == namespace_deletion.at_ms
        && now_ms.saturating_sub(namespace_deletion.at_ms) < RECENT_DELETION_MS;
    last_change.old.clone().filter(|_| deleted_together)
}

/// Returns the versions of an object after revision `since`, preceded by the version it had when the history begins.
///
/// If they exceed `limit` or `MAX_RESPONSE_BYTES`, only the newest are returned.
#[must_use]
pub fn list_revisions(snapshot: &Snapshot, key: &Key, limit: u32, since: u64) -> RevisionsResponse {
    let compacted = snapshot.history.compacted().max(since);
    let changes: Vec<_> = snapshot.history.partial_object_changes(key, compacted).into_iter().flatten().collect();
    let first = changes.first().map_or_else(|| snapshot.state.get(key), |change| change.complete_old());
    let count = changes.len() + usize::from(first.is_some());
    let initial = first.map(|object| ObjectRevision {
        revision: object.metadata().revision,
        object: Some(Arc::unwrap_or_clone(object)),
        ..ObjectRevision::default()
    });
    // Newest first, so that only the versions that are returned have to be completed.
    let changed = changes.iter().rev().map(|change| ObjectRevision {
        revision: change.revision,
        time: rfc3339(change.at_ms),
        by: change.by.to_string(),
        object: change.complete_new().map(Arc::unwrap_or_clone),
    });
    let limit = if limit == 0 { MAX_REVISIONS } else { MAX_REVISIONS.min(limit as usize) };
    let mut bytes = 0;
    let fits = |version: &ObjectRevision| {
        bytes += version.object.as_ref().map_or(0, |object| object.encoded_len());
        bytes <= MAX_RESPONSE_BYTES
    };
    let mut revisions: Vec<_> = changed.chain(initial).take(limit).take_while(fits).collect();
    revisions.reverse();
    RevisionsResponse { more: revisions.len() < count, revisions, compacted, revision: snapshot.state.revision() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::World;
    use fairlead_proto::v1::{Namespace, ObjectMeta};

    fn namespace(name: &str) -> Namespace {
        let metadata = ObjectMeta { name: name.into(), uid: format!("uid-{name}"), ..ObjectMeta::default() };
        Namespace { metadata: Some(metadata), ..Namespace::default() }
    }

    #[test]
    fn returns_object_as_of_past_revision() {
        let mut world = World::new();
        world.create(namespace("a"));
        world.create(namespace("b"));
        let created = world.snapshot.state.revision();
        let (a, b) = (Key::new(Kind::Namespace, "", "a"), Key::new(Kind::Namespace, "", "b"));
        world.delete(Kind::Namespace, "b");
        let snapshot = &world.snapshot;
        let now = snapshot.state.revision();
        let exists = |key: &Key, revision| object_at(snapshot, key, revision).unwrap().is_some();
        assert!(exists(&b, created) && !exists(&b, now) && !exists(&b, created - 1));
        assert!((created..=now).all(|revision| exists(&a, revision)));
        let versions = list_revisions(snapshot, &b, 0, 0).revisions;
        assert!(versions.last().unwrap().object.is_none() && !versions[0].time.is_empty(), "{versions:?}");
        for pair in versions.windows(2) {
            assert!(pair[0].revision < pair[1].revision);
            let stored = object_at(snapshot, &b, pair[1].revision - 1).unwrap();
            assert_eq!(stored.as_deref(), pair[0].object.as_ref());
        }
        let limited = list_revisions(snapshot, &b, 1, 0);
        assert_eq!((limited.revisions.last(), limited.revisions.len(), limited.more), (versions.last(), 1, true));
        assert!(
            !list_revisions(snapshot, &b, versions.len() as u32, 0).more && !list_revisions(snapshot, &b, 0, 0).more
        );
        assert_eq!(list_revisions(snapshot, &Key::new(Kind::Namespace, "", "c"), 0, 0).revisions, []);
    }
}
