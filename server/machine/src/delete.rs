//! Executes the Delete command.
//!
//! An object is either removed immediately or marked as terminating. It stays marked while it has finalizers or, for a
//! pod, while its node's agent still has to stop it. Deleting a namespace deletes its contents in the same entry.

use crate::derive;
use crate::put::check_hand_written;
use crate::transaction::Draft;
use crate::{Done, STANDING_NAMESPACES, State, outcome};
use fairlead_proto::internal::v1::{Delete, Rejection};
use fairlead_proto::manifest;
use fairlead_proto::model::{Invalid, Key, ObjectRef};
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::v1::{Kind, NamespaceStatus, Object, WriteEffect, object};

/// Kubernetes' default for `terminationGracePeriodSeconds`.
const GRACE_SECONDS: i64 = 30;

/// Maximum number of EndpointSlices that a rejection message lists.
const NAMED: usize = 3;

/// Whether an object that is marked for deletion can be removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Removable {
    /// It can be removed immediately.
    Now,
    /// It has finalizers, or is a namespace that still contains objects.
    Held,
    /// It is a pod that its agent has to stop first.
    Graceful,
}

/// Executes a Delete command.
pub(super) fn delete(draft: &mut Draft<'_>, delete: &Delete) -> Result<Done, Rejection> {
    let key = delete.key.as_ref().map(Key::from_wire).filter(|key| key.kind != Kind::Unspecified);
    let Some(key) = key else {
        return Err(outcome::invalid_command(&[Invalid::required("key", "")]));
    };
    let current = draft.state.get(&key).ok_or_else(|| missing(draft.state, &key))?;
    check_expected((&delete.expect_uid, delete.expect_revision), &key, &current)?;
    if mutant::is_on(Mutant::SilentDelete) && draft.state.applied_entries().is_multiple_of(16) {
        return Ok(Done::effect(WriteEffect::Deleted));
    }
    match key.kind {
        Kind::Namespace if STANDING_NAMESPACES.contains(&key.name.as_str()) => {
            Err(outcome::forbidden(&key, "this namespace may not be deleted"))
        }
        Kind::Namespace => Ok(delete_namespace(draft, &current)),
        Kind::Endpoints => {
            check_hand_written(draft, &key)?;
            check_not_from_slices(draft, &current)?;
            Ok(begin(draft, &current, delete.grace_period_seconds))
        }
        _ => Ok(begin(draft, &current, delete.grace_period_seconds)),
    }
}

/// Returns the rejection for a key that is not in the state. Clients can also see EndpointSlices that are rendered from
/// an Endpoints object; deleting one of those is Forbidden rather than NotFound.
fn missing(state: &State, key: &Key) -> Rejection {
    let record = manifest::record_of_slice(&key.name).filter(|_| key.kind == Kind::EndpointSlice);
    match record.filter(|record| state.has(&Key::new(Kind::Endpoints, &key.namespace, *record))) {
        Some(record) => outcome::forbidden(
            key,
            &format!(
                "it is rendered from endpoints {record:?}; change that object or the pods that it is derived from"
            ),
        ),
        None => outcome::not_found(key),
    }
}

/// Checks the UID and revision preconditions of a deletion. An empty UID and revision 0 match any object.
pub fn check_expected((uid, revision): (&str, u64), key: &Key, current: &ObjectRef) -> Result<(), Rejection> {
    let metadata = current.metadata();
    if !uid.is_empty() && uid != metadata.uid {
        let why = format!("Precondition failed: UID in precondition: {uid}, UID in object meta: {}", metadata.uid);
        return Err(outcome::conflict(key, &why));
    }
    if revision != 0 && revision != metadata.revision {
        let why = format!(
            "Precondition failed: ResourceVersion in precondition: {revision}, ResourceVersion in object meta: {}",
            metadata.revision
        );
        return Err(outcome::conflict(key, &why));
    }
    Ok(())
}

/// Rejects deleting an Endpoints object that exists only for its Service's EndpointSlices, because it would be
/// recreated immediately.
fn check_not_from_slices(draft: &Draft<'_>, current: &ObjectRef) -> Result<(), Rejection> {
    if !current.as_endpoints().is_some_and(|record| record.from_slices) {
        return Ok(());
    }
    let key = current.key();
    let slices = draft.state.slice_keys_of(&key.namespace, &key.name);
    let names: Vec<String> = slices.map(|slice| slice.name).take(NAMED).collect();
    let why = format!("they are generated from EndpointSlices; delete or change those instead ({})", names.join(", "));
    Err(outcome::forbidden(&key, &why))
}

/// Removes an object if possible, and otherwise marks it as terminating.
fn begin(draft: &mut Draft<'_>, current: &ObjectRef, grace: Option<i64>) -> Done {
    let marked = mark(draft, current, grace);
    if removable(draft.state, &marked) == Removable::Now {
        return match draft.remove(&current.key()) {
            Some(last) => Done::object(WriteEffect::Deleted, last),
            None => Done::effect(WriteEffect::Unchanged),
        };
    }
    let object = draft.write(marked).unwrap_or_else(|| current.clone());
    Done::object(WriteEffect::Terminating, object)
}

/// Returns whether an object that is marked for deletion can be removed. A pod waits for its agent only while its node
/// is live.
pub(super) fn removable(state: &State, object: &Object) -> Removable {
    let metadata = object.metadata();
    if !metadata.finalizers.is_empty() || (object.as_namespace().is_some() && !state.is_empty_namespace(&metadata.name))
    {
        return Removable::Held;
    }
    let bound = object.as_pod().filter(|pod| !derive::is_finished(pod)).and_then(derive::node_of);
    let graceful = metadata.deletion_grace_period_seconds.is_some_and(|seconds| seconds > 0);
    if graceful && bound.is_some_and(|node| state.is_live(node)) { Removable::Graceful } else { Removable::Now }
}

/// Returns a copy of the object that is marked for deletion. An existing grace period can be shortened but not
/// extended.
fn mark(draft: &Draft<'_>, current: &ObjectRef, grace: Option<i64>) -> Object {
    let mut object = (**current).clone();
    let seconds = match current.as_pod() {
        Some(pod) => {
            let own = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
            let asked = grace.or(own).unwrap_or(GRACE_SECONDS);
            // Kubernetes treats a negative grace period as one second.
            if asked < 0 { 1 } else { asked }
        }
        None => 0,
    };
    let timestamp = draft.after_seconds(seconds);
    let Some(metadata) = object.metadata_mut() else {
        return object;
    };
    let sooner = metadata.deletion_grace_period_seconds.is_none_or(|old| seconds < old);
    if metadata.deletion_timestamp.is_empty() || sooner {
        metadata.deletion_timestamp = timestamp;
        metadata.deletion_grace_period_seconds = Some(seconds);
    }
    if let Some(object::Kind::Namespace(namespace)) = &mut object.kind {
        namespace.status = Some(NamespaceStatus { phase: "Terminating".to_owned() });
    }
    object
}

/// The kinds that are deleted after Pods and Services when their namespace is deleted.
const WRITTEN: [Kind; 3] = [Kind::EndpointSlice, Kind::Endpoints, Kind::Event];

/// Deletes all objects in a namespace. The namespace itself is removed with the last of them.
fn delete_namespace(draft: &mut Draft<'_>, current: &ObjectRef) -> Done {
    let name = current.metadata().name.clone();
    let objects: Vec<ObjectRef> = [Kind::Pod, Kind::Service]
        .into_iter()
        .flat_map(|kind| draft.state.list(kind, &name).collect::<Vec<_>>())
        .collect();
    let remain = objects.iter().any(|object| removable(draft.state, &mark(draft, object, None)) != Removable::Now);
    let held = remain || !current.metadata().finalizers.is_empty() || has_held_others(draft, &name);
    let terminating = held.then(|| {
        let marked = mark(draft, current, None);
        draft.write(marked).unwrap_or_else(|| current.clone())
    });
    for object in objects {
        begin(draft, &object, None);
    }
    // This removes the Endpoints of the deleted Services. What remains to delete was written by clients.
    draft.settle();
    let by_servers =
        |object: &ObjectRef| object.as_endpoints().is_some_and(|record| record.derived || record.from_slices);
    let written: Vec<ObjectRef> =
        WRITTEN.into_iter().flat_map(|kind| draft.state.list(kind, &name).collect::<Vec<_>>()).collect();
    for object in written.iter().filter(|object| !by_servers(object)) {
        begin(draft, object, None);
    }
    match terminating {
        Some(terminating) => Done::object(WriteEffect::Terminating, terminating),
        None => match draft.remove(&current.key()) {
            Some(last) => Done::object(WriteEffect::Deleted, last),
            None => Done::effect(WriteEffect::Unchanged),
        },
    }
}

/// Returns true if an object of [`REMAINING_KINDS`] has finalizers. Endpoints that belong to a Service do not count,
/// because they are removed with it.
fn has_held_others(draft: &Draft<'_>, namespace: &str) -> bool {
    WRITTEN.into_iter().flat_map(|kind| draft.state.list(kind, namespace)).any(|object| {
        let service = Key::new(Kind::Service, namespace, &object.metadata().name);
        let taken = object.as_endpoints().is_some() && draft.state.has(&service);
        !object.metadata().finalizers.is_empty() && !taken
    })
}
