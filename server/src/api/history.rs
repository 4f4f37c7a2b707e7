//! Reads past versions of objects from the history. Performs no IO.

use crate::api::authz;
use crate::api::watch::events;
use crate::machine::Snapshot;
use crate::machine::history::Compacted;
use crate::pki::Identity;
use crate::runtime::time::rfc3339;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Kind, ObjectRevision, RevisionsResponse};
use prost::Message as _;

/// Maximum number of revisions in one response.
const MOST: usize = 1_000;
/// How long the objects of a deleted namespace count as just deleted, in milliseconds.
const MOMENT_MS: u64 = 60_000;
/// Maximum total size of the objects in one response, in bytes. A gRPC message can hold 64 MiB.
const MOST_BYTES: usize = 32 << 20;

/// Returns the revision up to which the history of `namespace` is hidden from `identity`, or 0 if nothing is hidden.
///
/// A caller with access to one namespace must not see objects from an earlier, deleted namespace of the same name.
#[must_use]
pub fn since(snapshot: &Snapshot, who: &Identity, namespace: &str) -> u64 {
    let ended = snapshot.history.ended(namespace);
    let everywhere = || *who == Identity::Unsecured || authz::highest(&snapshot.state, who, "").is_some();
    if ended == 0 || everywhere() { 0 } else { ended }
}

/// Returns the object as of cluster revision `revision`, or `None` if it did not exist then.
///
/// # Errors
/// Returns [`Compacted`] if the history does not reach back that far.
pub fn at(snapshot: &Snapshot, key: &Key, revision: u64) -> Result<Option<ObjectRef>, Compacted> {
    // The old value of the first later change is the value at `revision`.
    let next = snapshot.history.of(key, revision)?.next();
    Ok(next.map_or_else(|| now(snapshot, key), |change| change.old.clone()))
}

/// Returns the current object. Most Events are derived from the history rather than stored in the state.
#[must_use]
pub fn now(snapshot: &Snapshot, key: &Key) -> Option<ObjectRef> {
    snapshot.state.get(key).or_else(|| events::named(snapshot, key))
}

/// Returns the last version of an object that was recently deleted together with its namespace.
///
/// This lets a client delete a namespace and then its objects without a `NotFound` error. That works in Kubernetes,
/// where objects outlive the namespace's deletion for a while.
#[must_use]
pub fn went_along(snapshot: &Snapshot, key: &Key, now_ms: u64) -> Option<ObjectRef> {
    let namespace = Key::new(Kind::Namespace, "", &key.namespace);
    let ended = snapshot.history.ended(&key.namespace).checked_sub(1).filter(|_| !snapshot.state.has(&namespace))?;
    let end = snapshot.history.of(&namespace, ended).ok()?.next()?;
    let last = snapshot.history.of(key, snapshot.history.compacted()).ok()?.last()?;
    let along = last.new.is_none() && last.at_ms == end.at_ms && now_ms.saturating_sub(end.at_ms) < MOMENT_MS;
    last.old.clone().filter(|_| along)
}

/// Returns the versions of an object after revision `since`, preceded by the version it had when the history begins.
///
/// If they exceed `limit` or `MAX_RESPONSE_BYTES`, only the newest are returned.
#[must_use]
pub fn revisions(snapshot: &Snapshot, key: &Key, (limit, since): (u32, u64)) -> RevisionsResponse {
    let compacted = snapshot.history.compacted().max(since);
    let changes: Vec<_> = snapshot.history.of(key, compacted).into_iter().flatten().collect();
    let first = match changes.first() {
        Some(change) => change.old.clone(),
        None => snapshot.state.get(key),
    };
    let before = first.as_ref().map(|object| (object.metadata().revision, (String::new(), ""), Some(object)));
    let told =
        changes.iter().map(|change| (change.revision, (rfc3339(change.at_ms), &*change.by), change.new.as_ref()));
    let all: Vec<_> = before.into_iter().chain(told).collect();
    let limit = if limit == 0 { MOST } else { MOST.min(limit as usize) };
    let mut bytes = 0;
    let fits = |(_, _, object): &&(u64, (String, &str), Option<&ObjectRef>)| {
        bytes += object.map_or(0, |object| object.encoded_len());
        bytes <= MOST_BYTES
    };
    let newest = all.iter().rev().take(limit).take_while(fits).count();
    let older = all.len() - newest;
    let revisions = all.into_iter().skip(older).map(|(revision, (time, by), object)| ObjectRevision {
        revision,
        time,
        by: by.to_owned(),
        object: object.map(|object| (**object).clone()),
    });
    RevisionsResponse {
        revisions: revisions.collect(),
        compacted,
        revision: snapshot.state.revision(),
        more: older > 0,
    }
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
        let made = world.snapshot.state.revision();
        let (a, b) = (Key::new(Kind::Namespace, "", "a"), Key::new(Kind::Namespace, "", "b"));
        world.delete(Kind::Namespace, "b");
        let snapshot = &world.snapshot;
        let now = snapshot.state.revision();
        let is_there = |key: &Key, revision| at(snapshot, key, revision).unwrap().is_some();
        assert!(is_there(&b, made) && !is_there(&b, now) && !is_there(&b, made - 1));
        assert!((made..=now).all(|revision| is_there(&a, revision)));
        let own = revisions(snapshot, &b, (0, 0)).revisions;
        assert!(own.last().unwrap().object.is_none() && !own[0].time.is_empty(), "{own:?}");
        for pair in own.windows(2) {
            assert!(pair[0].revision < pair[1].revision);
            let kept = at(snapshot, &b, pair[1].revision - 1).unwrap();
            assert_eq!(kept.as_deref(), pair[0].object.as_ref());
        }
        let one = revisions(snapshot, &b, (1, 0));
        assert_eq!((one.revisions.last(), one.revisions.len(), one.more), (own.last(), 1, true));
        assert!(!revisions(snapshot, &b, (own.len() as u32, 0)).more && !revisions(snapshot, &b, (0, 0)).more);
        assert_eq!(revisions(snapshot, &Key::new(Kind::Namespace, "", "c"), (0, 0)).revisions, []);
    }
}
