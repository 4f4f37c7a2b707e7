//! Reads past versions of objects from the history. Performs no IO.

use crate::api::authz::{self, Role};
use crate::api::watch::events;
use crate::machine::Snapshot;
use crate::machine::history::Compacted;
use crate::pki::Identity;
use crate::runtime::time::rfc3339;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Kind, Object, ObjectRevision, RevisionsResponse};
use prost::Message as _;
use std::sync::Arc;

/// Maximum number of revisions in one response.
const MAX_REVISIONS: usize = 1_000;
/// How long the objects of a deleted namespace count as just deleted, in milliseconds.
const RECENT_DELETION_MS: u64 = 60_000;
/// Maximum total size of the objects in one response, in bytes. A gRPC message can hold 64 MiB.
const MAX_RESPONSE_BYTES: usize = 32 << 20;
/// What each port of an endpoint adds to that size. A decoded port takes many times the size of its encoding.
const PORT_BYTES: usize = 64;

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
    let last_change =
        snapshot.history.partial_newest_first(snapshot.history.compacted(), |other| other == key).ok()?.next()?;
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
    let changes = snapshot.history.partial_newest_first(compacted, |other| other == key).ok();
    let oldest_change = snapshot.history.partial_object_changes(key, compacted).into_iter().flatten().next();
    let first = oldest_change.map_or_else(|| snapshot.state.get(key), |change| change.complete_old());
    let count = changes.as_ref().map_or(0, ExactSizeIterator::len) + usize::from(first.is_some());
    let initial = first.map(|object| ObjectRevision {
        revision: object.metadata().revision,
        object: Some(Arc::unwrap_or_clone(object)),
        ..ObjectRevision::default()
    });
    // Newest first, so that only the versions that are returned have to be decoded.
    let changed = changes.into_iter().flatten().map(|change| ObjectRevision {
        revision: change.revision,
        time: rfc3339(change.at_ms),
        by: change.by.to_string(),
        object: change.complete_new().map(Arc::unwrap_or_clone),
    });
    let limit = if limit == 0 { MAX_REVISIONS } else { MAX_REVISIONS.min(limit as usize) };
    let mut bytes = 0;
    let fits = |version: &ObjectRevision| {
        bytes += version.object.as_ref().map_or(0, response_bytes);
        bytes <= MAX_RESPONSE_BYTES
    };
    let mut revisions: Vec<_> = changed.chain(initial).take(limit).take_while(fits).collect();
    revisions.reverse();
    RevisionsResponse { more: revisions.len() < count, revisions, compacted, revision: snapshot.state.revision() }
}

/// Returns what an object counts towards [`MAX_RESPONSE_BYTES`].
fn response_bytes(object: &Object) -> usize {
    let endpoints = object.as_endpoints().into_iter().flat_map(|record| &record.endpoints);
    object.encoded_len() + PORT_BYTES * endpoints.map(|endpoint| endpoint.ports.len()).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{World, pod, put_with, service};
    use fairlead_proto::v1::{Namespace, ObjectMeta, ServicePort};

    fn namespace(name: &str) -> Namespace {
        let metadata = ObjectMeta { name: name.into(), uid: format!("uid-{name}"), ..ObjectMeta::default() };
        Namespace { metadata: Some(metadata), ..Namespace::default() }
    }

    #[test]
    fn versions_with_many_ports_are_limited_by_their_decoded_size() {
        let mut world = World::newest();
        for number in 0..20 {
            world.run(put_with(pod(&format!("p{number}"), "web", &format!("10.0.0.{}", number + 1)).into(), None));
        }
        let edits = 30;
        for edit in 0..edits {
            let mut service = service("web");
            let spec = service.spec.as_mut().unwrap();
            let port =
                |number| ServicePort { name: format!("e{edit}-{number}"), port: number, ..spec.ports[0].clone() };
            spec.ports = (1..=1000).map(port).collect();
            world.run(put_with(service.into(), None));
        }
        let response = list_revisions(&world.snapshot, &Key::new(Kind::Endpoints, "default", "web"), 0, 0);
        let objects = response.revisions.iter().map(|version| version.object.as_ref().unwrap());
        let ports = objects.flat_map(|object| &object.as_endpoints().unwrap().endpoints).flat_map(|e| &e.ports);
        assert_eq!(ports.clone().last().unwrap().name.split('-').next().unwrap(), format!("e{}", edits - 1));
        assert!(response.more && ports.count() * PORT_BYTES <= MAX_RESPONSE_BYTES);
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
