//! Executes the Delete command.
//!
//! An object is either removed immediately or marked as terminating. It stays marked while it has finalizers or, for a
//! pod, while its node's agent still has to stop it. Deleting a namespace deletes its contents in the same entry.

use crate::balancer::pools;
use crate::derive;
use crate::outcome::CommandResult;
use crate::transaction::{MAX_UNIX_SECONDS, Transaction};
use crate::version::LIMITS_VERSION;
use crate::{State, outcome};
use fairlead_proto::internal::v1::{Delete, Rejection};
use fairlead_proto::manifest;
use fairlead_proto::model::{Invalid, Key, ObjectRef};
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::v1::{Kind, NamespaceStatus, Object, ObjectMeta, WriteEffect, object};

/// Kubernetes' default for `terminationGracePeriodSeconds`.
const DEFAULT_GRACE_SECONDS: i64 = 30;

/// Maximum number of EndpointSlices that a rejection message lists.
const MAX_LISTED_SLICES: usize = 3;

/// Whether an object that is marked for deletion can be removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Removable {
    /// It can be removed immediately.
    Now,
    /// It has finalizers, or is a namespace that still contains objects.
    Blocked,
    /// It is a pod that its agent has to stop first.
    AwaitingAgent,
}

/// Executes a Delete command.
pub(super) fn delete(txn: &mut Transaction<'_>, delete: &Delete) -> Result<CommandResult, Rejection> {
    let key = delete.key.as_ref().map(Key::from_wire).filter(|key| key.kind != Kind::Unspecified);
    let Some(key) = key else {
        return Err(outcome::invalid_command(&[Invalid::required("key", "")]));
    };
    let current = txn.state.get(&key).ok_or_else(|| missing_object_rejection(txn.state, &key))?;
    check_delete_preconditions(&delete.expect_uid, delete.expect_revision, &key, &current)?;
    if mutant::is_on(Mutant::SilentDelete) && txn.state.applied_entries().is_multiple_of(16) {
        return Ok(CommandResult::effect(WriteEffect::Deleted));
    }
    match key.kind {
        Kind::Namespace if BUILTIN_NAMESPACES.contains(&key.name.as_str()) => {
            Err(outcome::forbidden(&key, "this namespace may not be deleted"))
        }
        Kind::Namespace => Ok(delete_namespace(txn, &current)),
        Kind::Endpoints => {
            check_endpoints_writable(txn, &key)?;
            check_not_from_slices(txn, &current)?;
            Ok(remove_or_mark(txn, &current, delete.grace_period_seconds))
        }
        Kind::AddressPool => {
            pools::check_unused(txn.state, &key)?;
            Ok(remove_or_mark(txn, &current, delete.grace_period_seconds))
        }
        _ => Ok(remove_or_mark(txn, &current, delete.grace_period_seconds)),
    }
}

/// Returns the rejection for a key that is not in the state. Clients can also see EndpointSlices that are rendered from
/// an Endpoints object; deleting one of those is Forbidden rather than NotFound.
fn missing_object_rejection(state: &State, key: &Key) -> Rejection {
    let mut records = manifest::records_of_slice(&key.name).filter(|_| key.kind == Kind::EndpointSlice);
    match records.find(|record| state.has(&Key::new(Kind::Endpoints, &key.namespace, *record))) {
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
pub fn check_delete_preconditions(uid: &str, revision: u64, key: &Key, current: &ObjectRef) -> Result<(), Rejection> {
    let metadata = current.metadata();
    if !uid.is_empty() && uid != metadata.uid {
        let message = format!("Precondition failed: UID in precondition: {uid}, UID in object meta: {}", metadata.uid);
        return Err(outcome::conflict(key, &message));
    }
    if revision != 0 && revision != metadata.revision {
        let message = format!(
            "Precondition failed: ResourceVersion in precondition: {revision}, ResourceVersion in object meta: {}",
            metadata.revision
        );
        return Err(outcome::conflict(key, &message));
    }
    Ok(())
}

/// Rejects deleting an Endpoints object that exists only for its Service's EndpointSlices, because it would be
/// recreated immediately.
fn check_not_from_slices(txn: &Transaction<'_>, current: &ObjectRef) -> Result<(), Rejection> {
    if !current.as_endpoints().is_some_and(|record| record.from_slices) {
        return Ok(());
    }
    let key = current.key();
    let slices = txn.state.slice_keys_of(&key.namespace, &key.name);
    let names: Vec<String> = slices.map(|slice| slice.name).take(MAX_LISTED_SLICES).collect();
    let message =
        format!("they are generated from EndpointSlices; delete or change those instead ({})", names.join(", "));
    Err(outcome::forbidden(&key, &message))
}

/// Removes an object if possible, and otherwise marks it as terminating.
fn remove_or_mark(txn: &mut Transaction<'_>, current: &ObjectRef, grace: Option<i64>) -> CommandResult {
    let marked = marked_for_deletion(txn, current, grace);
    if removable(txn.state, &marked) == Removable::Now {
        return match txn.remove(&current.key()) {
            Some(removed) => CommandResult::object(WriteEffect::Deleted, removed),
            None => CommandResult::effect(WriteEffect::Unchanged),
        };
    }
    let object = txn.write(marked).unwrap_or_else(|| current.clone());
    CommandResult::object(WriteEffect::Terminating, object)
}

/// Returns whether an object that is marked for deletion can be removed. A pod waits for its agent only while its node
/// is live.
pub(super) fn removable(state: &State, object: &Object) -> Removable {
    let metadata = object.metadata();
    if !metadata.finalizers.is_empty() || (object.as_namespace().is_some() && !state.is_empty_namespace(&metadata.name))
    {
        return Removable::Blocked;
    }
    let node_name = object.as_pod().filter(|pod| !derive::is_finished(pod)).and_then(derive::node_of);
    let graceful = metadata.deletion_grace_period_seconds.is_some_and(|seconds| seconds > 0);
    if graceful && node_name.is_some_and(|node| state.is_live(node)) {
        Removable::AwaitingAgent
    } else {
        Removable::Now
    }
}

/// Returns a copy of the object that is marked for deletion. An existing grace period can be shortened but not
/// extended.
fn marked_for_deletion(txn: &Transaction<'_>, current: &ObjectRef, grace: Option<i64>) -> Object {
    let mut object = (**current).clone();
    let seconds = match current.as_pod() {
        Some(pod) => {
            let pod_grace = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
            let requested = grace.or(pod_grace).unwrap_or(DEFAULT_GRACE_SECONDS);
            // Kubernetes treats a negative grace period as one second.
            if requested < 0 { 1 } else { requested }
        }
        None => 0,
    };
    let timestamp = txn.after_seconds(seconds);
    let Some(metadata) = object.metadata_mut() else {
        return object;
    };
    let is_shorter = metadata.deletion_grace_period_seconds.is_none_or(|old| seconds < old);
    if metadata.deletion_timestamp.is_empty() || is_shorter {
        let earlier = earlier_deadline(metadata, seconds, txn.state.at_ms())
            .filter(|_| txn.state.machine_version() >= LIMITS_VERSION);
        metadata.deletion_timestamp = earlier.unwrap_or(timestamp);
        metadata.deletion_grace_period_seconds = Some(seconds);
    }
    if let Some(object::Kind::Namespace(namespace)) = &mut object.kind {
        namespace.status = Some(NamespaceStatus { phase: "Terminating".to_owned() });
    }
    object
}

/// Returns the deadline of a terminating object with a shorter grace period, which still counts from the first deletion.
/// As in Kubernetes, it is not moved into the past.
fn earlier_deadline(metadata: &ObjectMeta, seconds: i64, now_ms: u64) -> Option<String> {
    let deadline: jiff::Timestamp = metadata.deletion_timestamp.parse().ok()?;
    let old_seconds = metadata.deletion_grace_period_seconds?;
    // The deadline of a grace period of thousands of years has been cut short, and no longer tells its start.
    let start = deadline.as_second().checked_sub(old_seconds).filter(|_| deadline.as_second() < MAX_UNIX_SECONDS)?;
    let earliest = i64::try_from(now_ms / 1000).ok()?.min(deadline.as_second());
    Some(jiff::Timestamp::from_second(start.saturating_add(seconds).max(earliest)).ok()?.to_string())
}

/// Returns the kinds that are deleted after Pods and Services when their namespace is deleted.
fn remaining_kinds() -> impl Iterator<Item = Kind> {
    // The order decides the revisions of the deletions, so it must not change. Kinds that are added later come last.
    const ORDER: [Kind; 5] = [Kind::Pod, Kind::Service, Kind::EndpointSlice, Kind::Endpoints, Kind::Event];
    let later = Kind::ALL.into_iter().filter(|kind| kind.is_namespaced() && !ORDER.contains(kind));
    ORDER.into_iter().skip(2).chain(later)
}

/// Deletes all objects in a namespace. The namespace itself is removed with the last of them.
fn delete_namespace(txn: &mut Transaction<'_>, current: &ObjectRef) -> CommandResult {
    let name = current.metadata().name.clone();
    let objects: Vec<ObjectRef> = [Kind::Pod, Kind::Service]
        .into_iter()
        .flat_map(|kind| txn.state.list(kind, &name).collect::<Vec<_>>())
        .collect();
    let some_remain =
        objects.iter().any(|object| removable(txn.state, &marked_for_deletion(txn, object, None)) != Removable::Now);
    let is_blocked = some_remain || !current.metadata().finalizers.is_empty() || has_remaining_finalizers(txn, &name);
    let terminating = is_blocked.then(|| {
        let marked = marked_for_deletion(txn, current, None);
        txn.write(marked).unwrap_or_else(|| current.clone())
    });
    for object in objects {
        remove_or_mark(txn, &object, None);
    }
    // This removes the Endpoints of the deleted Services. What remains to delete was written by clients.
    txn.reconcile();
    let is_generated =
        |object: &ObjectRef| object.as_endpoints().is_some_and(|record| record.derived || record.from_slices);
    let remaining: Vec<ObjectRef> =
        remaining_kinds().flat_map(|kind| txn.state.list(kind, &name).collect::<Vec<_>>()).collect();
    for object in remaining.iter().filter(|object| !is_generated(object)) {
        remove_or_mark(txn, object, None);
    }
    match terminating {
        Some(terminating) => CommandResult::object(WriteEffect::Terminating, terminating),
        None => match txn.remove(&current.key()) {
            Some(removed) => CommandResult::object(WriteEffect::Deleted, removed),
            None => CommandResult::effect(WriteEffect::Unchanged),
        },
    }
}

/// Returns true if an object of [`remaining_kinds`] has finalizers. Endpoints that belong to a Service do not count,
/// because they are removed with it.
fn has_remaining_finalizers(txn: &Transaction<'_>, namespace: &str) -> bool {
    remaining_kinds().flat_map(|kind| txn.state.list(kind, namespace)).any(|object| {
        let service = Key::new(Kind::Service, namespace, &object.metadata().name);
        let removed_with_service = object.as_endpoints().is_some() && txn.state.has(&service);
        !object.metadata().finalizers.is_empty() && !removed_with_service
    })
}

/// Namespaces that every cluster has and that cannot be deleted.
pub const BUILTIN_NAMESPACES: [&str; 2] = ["default", "kube-system"];

/// Rejects a client's write to Endpoints that the servers derive from a Service's selector.
pub(super) fn check_endpoints_writable(txn: &Transaction<'_>, key: &Key) -> Result<(), Rejection> {
    let service = txn.state.get(&Key::new(Kind::Service, &key.namespace, &key.name));
    if service.as_ref().and_then(|object| object.as_service()).is_some_and(derive::is_derived) {
        let message = format!(
            "they are derived from the selector of service {:?}: change its pods or its selector instead",
            key.name
        );
        return Err(outcome::forbidden(key, &message));
    }
    Ok(())
}
