//! Executes the Put command: checks preconditions and immutable fields, and sets the server-managed fields. The
//! `service` module allocates addresses and ports.
//!
//! The proposer admitted the object against a state that may be out of date, so it is validated again here against the
//! current state. A Put that changes nothing takes no revision.

use crate::balancer::{moves, pools, status};
use crate::delete::check_endpoints_writable;
use crate::delete::{self, Removable};
use crate::internal::{DRAINED_BY_ITSELF, DRAINED_SINCE};
use crate::outcome::CommandResult;
use crate::quota;
use crate::same_spec::same_spec;
use crate::transaction::Transaction;
use crate::version::{APPLICATIONS_VERSION, OWN_DRAIN_VERSION, PRIORITIES_VERSION};
use crate::{expansion, outcome, service, slices};
use fairlead_proto::convert::record;
use fairlead_proto::internal::v1::{Put, Rejection, put::Precondition};
use fairlead_proto::model::annotations::{DRAIN, MOVE_TO};
use fairlead_proto::model::workload::WorkloadAnnotations;
use fairlead_proto::model::{Invalid, Key, ObjectRef};
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::v1::{EndpointSlice, Kind, NamespaceStatus, Node, Object, WriteEffect, object};
use fairlead_proto::{convert, manifest};

/// Maximum total size of one Service's EndpointSlices, counted as endpoints times ports.
pub const MAX_SERVICE_SLICE_SIZE: usize = 20_000;

/// The machine version from which the status part of `extra_json` is written by status updates and only by them. From
/// this version on, status updates also write `managedFields`.
const STATUS_EXTRAS_VERSION: u32 = 5;

/// Executes a Put command.
pub(super) fn put(txn: &mut Transaction<'_>, by: &str, mut put: Put) -> Result<CommandResult, Rejection> {
    let object = put.object.take().filter(|object| object.kind.is_some());
    let Some(object) = object else {
        return Err(outcome::invalid_command(&[Invalid::required("object", "")]));
    };
    let key = object.key();
    if key.name.is_empty() {
        return Err(outcome::invalid(&key, &[Invalid::required("metadata.name", "name or generateName is required")]));
    }
    if key.kind == Kind::Endpoints {
        check_endpoints_writable(txn, &key)?;
    }
    let current = txn.state.get(&key);
    match current {
        None => {
            if matches!(put.precondition, Some(Precondition::ExpectRevision(_) | Precondition::Exists(true))) {
                return Err(outcome::not_found(&key));
            }
            create(txn, by, &key, *object)
        }
        Some(current) => {
            check_preconditions(&put, &key, &object, &current)?;
            if put.status_only { update_status(txn, &object, &current) } else { update(txn, by, *object, &current) }
        }
    }
}

fn check_preconditions(put: &Put, key: &Key, object: &Object, current: &ObjectRef) -> Result<(), Rejection> {
    match put.precondition {
        Some(Precondition::Create(true)) => return Err(outcome::already_exists(key)),
        Some(Precondition::ExpectRevision(revision))
            if revision != current.metadata().revision && !mutant::is_on(Mutant::BlindCas) =>
        {
            return Err(outcome::modified(key));
        }
        _ => {}
    }
    let (expected_uid, stored_uid) = (&object.metadata().uid, &current.metadata().uid);
    // Without a precondition, the UID was generated in case the Put creates the object, so an update ignores it.
    if put.precondition.is_some() && !expected_uid.is_empty() && expected_uid != stored_uid {
        let message =
            format!("Precondition failed: UID in precondition: {expected_uid}, UID in object meta: {stored_uid}");
        return Err(outcome::conflict(key, &message));
    }
    Ok(())
}

fn create(txn: &mut Transaction<'_>, by: &str, key: &Key, mut object: Object) -> Result<CommandResult, Rejection> {
    check_namespace(txn, key)?;
    expansion::check(txn.state, key, None, &object)?;
    match &mut object.kind {
        Some(object::Kind::Service(new)) => {
            service::complete(txn.state, new, None).map_err(|error| error.into_rejection(key))?;
            status::prepare_create(txn.state, new);
        }
        Some(object::Kind::AddressPool(new)) => pools::complete(txn.state, key, new)?,
        Some(object::Kind::Endpoints(new)) => *new = txn.merge_manual_endpoints(std::mem::take(new), key, None),
        Some(object::Kind::Namespace(new)) => new.status = Some(NamespaceStatus { phase: "Active".to_owned() }),
        Some(object::Kind::EndpointSlice(new)) => check_slice_limits(txn, key, new)?,
        Some(object::Kind::Node(new)) => {
            new.host_report.clear();
            drain_with_cordon(txn, new, &Node::default());
            record_drain(txn, by, new, &Node::default());
        }
        Some(object::Kind::Pod(_) | object::Kind::Event(_)) | None => {}
        Some(_) => record::reset_status(&mut object),
    }
    quota::check_create(txn.state, key, &object, by)?;
    if let Some(metadata) = object.metadata_mut() {
        metadata.namespace.clone_from(&key.namespace);
        metadata.creation_timestamp = txn.now();
        metadata.annotations.remove(MOVE_TO);
        metadata.generation = i64::from(key.kind.info().has_generation);
        metadata.revision = 0;
        metadata.deletion_timestamp.clear();
        metadata.deletion_grace_period_seconds = None;
    }
    Ok(write_result(txn.write(object), WriteEffect::Created))
}

fn update(
    txn: &mut Transaction<'_>,
    by: &str,
    mut object: Object,
    current: &ObjectRef,
) -> Result<CommandResult, Rejection> {
    let key = current.key();
    let mut problems = check_no_new_finalizers(&object, current);
    preserve_server_fields(&mut object, current);
    if txn.state.machine_version() >= STATUS_EXTRAS_VERSION {
        object.set_extra_json(manifest::with_field_from(object.extra_json(), current.extra_json(), "status"));
    }
    match (&mut object.kind, &current.kind) {
        (Some(object::Kind::Namespace(new)), Some(object::Kind::Namespace(old))) => new.status.clone_from(&old.status),
        (Some(object::Kind::Node(new)), Some(object::Kind::Node(old))) => {
            new.status.clone_from(&old.status);
            new.host_report.clone_from(&old.host_report);
            drain_with_cordon(txn, new, old);
            record_drain(txn, by, new, old);
        }
        (Some(object::Kind::Pod(new)), Some(object::Kind::Pod(old))) => new.status.clone_from(&old.status),
        (Some(object::Kind::Service(new)), Some(object::Kind::Service(old))) => {
            new.status.clone_from(&old.status);
            service::keep_allocations(txn.state, new, old);
            status::prepare_update(txn.state, new, old);
        }
        (Some(object::Kind::Endpoints(new)), Some(object::Kind::Endpoints(old))) => {
            *new = txn.merge_manual_endpoints(std::mem::take(new), &key, Some(old));
        }
        (Some(object::Kind::EndpointSlice(new)), Some(_)) => check_slice_limits(txn, &key, new)?,
        _ => {}
    }
    if txn.state.machine_version() >= APPLICATIONS_VERSION
        && is_own_workload(by, &object)
        && is_own_workload(by, current)
    {
        // The pod describes a process that keeps running while its declaration changes, so its spec is mutable.
        problems.extend(convert::validate_create(&object));
    } else {
        problems.extend(convert::validate_update(&object, current));
    }
    if !problems.is_empty() {
        return Err(outcome::invalid(&key, &problems));
    }
    expansion::check(txn.state, &key, Some(current), &object)?;
    if key.kind == Kind::Namespace {
        crate::policy_mode::check_update(txn.state, &object, current)?;
    }
    if let (Some(object::Kind::Service(new)), Some(old)) = (&mut object.kind, current.as_service()) {
        service::complete(txn.state, new, Some(old)).map_err(|error| error.into_rejection(&key))?;
        if let Some(collision) = crate::balancer::allocate::check_shared_ports(txn.state, &key, old, new) {
            return Err(outcome::invalid(&key, &[collision]));
        }
    }
    if let Some(object::Kind::AddressPool(new)) = &mut object.kind {
        pools::complete(txn.state, &key, new)?;
    }
    if spec_changed(&object, current)
        && let Some(metadata) = object.metadata_mut()
    {
        metadata.generation = metadata.generation.saturating_add(1);
    }
    quota::check_resource_quotas(txn.state, &key, Some(current.as_ref()), &object)?;
    match object.metadata_mut().and_then(|metadata| metadata.annotations.remove(MOVE_TO)) {
        Some(node) => write_and_move(txn, object, &key, &node),
        None => Ok(write_or_remove(txn, object, &key)),
    }
}

/// Writes a Service, and moves its LoadBalancer addresses to `node`.
fn write_and_move(
    txn: &mut Transaction<'_>,
    object: Object,
    key: &Key,
    node: &str,
) -> Result<CommandResult, Rejection> {
    // A Put may not be rejected once it has written something, so the move is planned on a copy of the state.
    let mut planned_state = txn.state.clone();
    let mut trial = Transaction::new(&mut planned_state);
    write_or_remove(&mut trial, object.clone(), key);
    trial.reconcile();
    let moves = moves::plan(&planned_state, key, node).map_err(|detail| outcome::forbidden(key, &detail))?;

    let result = write_or_remove(txn, object, key);
    txn.reconcile();
    for (address, assignment) in &moves {
        txn.put_assignment(*address, assignment);
    }
    Ok(if moves.is_empty() { result } else { write_result(txn.state.get(key), WriteEffect::Configured) })
}

/// The annotation of a node that is cordoned because it got the drain mark. `kubectl uncordon` keeps it, while a client
/// that repeats its whole Node leaves out both it and the cordon, and still wants the drain.
const CORDONED_BY_DRAIN: &str = "node.fairlead.io/cordoned-by-drain";

/// Makes a node's drain mark follow a change of `spec.unschedulable`, and the other way round. A cordon that an older
/// version has stored therefore stays without effect.
fn drain_with_cordon(txn: &Transaction<'_>, new: &mut Node, old: &Node) {
    if txn.state.machine_version() < PRIORITIES_VERSION {
        return;
    }
    let [was_cordoned, is_cordoned] = [old, new].map(|node| node.spec.as_ref().is_some_and(|spec| spec.unschedulable));
    let [was_marked, is_marked] = [old, new].map(crate::derive::is_draining);
    let was_cordoned_by_drain = old.metadata.as_ref().is_some_and(|it| it.annotations.contains_key(CORDONED_BY_DRAIN));
    let annotations = &mut new.metadata.get_or_insert_default().annotations;
    let repeats_mark = is_marked && was_cordoned_by_drain && !annotations.contains_key(CORDONED_BY_DRAIN);
    if was_cordoned != is_cordoned && !repeats_mark {
        annotations.remove(CORDONED_BY_DRAIN);
        annotations.remove(DRAIN);
        annotations.extend(is_cordoned.then(|| (DRAIN.to_owned(), "true".to_owned())));
    } else if was_marked != is_marked || repeats_mark {
        annotations.remove(CORDONED_BY_DRAIN);
        annotations.extend(is_marked.then(|| (CORDONED_BY_DRAIN.to_owned(), "true".to_owned())));
        new.spec.get_or_insert_default().unschedulable = is_marked;
    }
}

/// Records when a drain begins, and whether the node begins it itself. Both end with that drain, so they never cover a
/// later one.
fn record_drain(txn: &Transaction<'_>, by: &str, new: &mut Node, old: &Node) {
    if txn.state.machine_version() < OWN_DRAIN_VERSION {
        return;
    }
    let [was_drained, is_drained] = [old, new].map(crate::derive::is_draining);
    let since = match (was_drained, is_drained) {
        (_, false) => None,
        (false, true) => Some(txn.now()),
        (true, true) => old.metadata.as_ref().and_then(|metadata| metadata.annotations.get(DRAINED_SINCE).cloned()),
    };
    let metadata = new.metadata.get_or_insert_default();
    metadata.annotations.remove(DRAINED_SINCE);
    metadata.annotations.extend(since.map(|time| (DRAINED_SINCE.to_owned(), time)));
    if was_drained && is_drained {
        return;
    }
    if is_drained && by.strip_prefix("node:") == Some(metadata.name.as_str()) {
        metadata.annotations.insert(DRAINED_BY_ITSELF.to_owned(), "true".to_owned());
    } else {
        metadata.annotations.remove(DRAINED_BY_ITSELF);
    }
}

/// Returns whether `object` is the pod of a workload on the node that `by`, the author of the entry, names.
fn is_own_workload(by: &str, object: &Object) -> bool {
    let pod_and_node = object.as_pod().zip(by.strip_prefix("node:"));
    pod_and_node.is_some_and(|(pod, node)| WorkloadAnnotations::from_pod(pod, node).is_some())
}

fn update_status(txn: &mut Transaction<'_>, object: &Object, current: &ObjectRef) -> Result<CommandResult, Rejection> {
    let key = current.key();
    let mut new = (**current).clone();
    match (&mut new.kind, &object.kind) {
        (Some(object::Kind::Node(new)), Some(object::Kind::Node(requested))) => {
            new.status.clone_from(&requested.status)
        }
        (Some(object::Kind::Pod(new)), Some(object::Kind::Pod(requested))) => new.status.clone_from(&requested.status),
        (Some(object::Kind::Service(new)), Some(object::Kind::Service(requested))) => {
            new.status.clone_from(&requested.status);
            if let Some(old) = current.as_service() {
                status::prepare_update(txn.state, new, old);
            }
        }
        (Some(object::Kind::AddressPool(_)), _) => {
            return Err(outcome::invalid(
                &key,
                &[Invalid::forbidden("status", "only the servers set a pool's status")],
            ));
        }
        // A namespace's phase reflects whether it is being deleted, so only the servers set it.
        (Some(object::Kind::Namespace(_)), Some(object::Kind::Namespace(_))) => {}
        // A record's status is part of `extra_json`, which is copied below.
        _ if key.kind.is_record() && key.kind.info().has_status => {}
        _ => {
            return Err(outcome::invalid(&key, &[Invalid::forbidden("status", "objects of this kind have no status")]));
        }
    }
    if txn.state.machine_version() >= STATUS_EXTRAS_VERSION {
        new.set_extra_json(manifest::with_field_from(current.extra_json(), object.extra_json(), "status"));
        record::complete_status(&mut new);
        let managed_fields = &object.metadata().managed_fields;
        if !managed_fields.is_empty()
            && let Some(metadata) = new.metadata_mut()
        {
            metadata.managed_fields.clone_from(managed_fields);
        }
    }
    quota::check_resource_quotas(txn.state, &key, Some(current.as_ref()), &new)?;
    Ok(write_or_remove(txn, new, &key))
}

/// Writes an updated object, or removes it if it is terminating and nothing blocks its removal any longer.
fn write_or_remove(txn: &mut Transaction<'_>, object: Object, key: &Key) -> CommandResult {
    let is_terminating = !object.metadata().deletion_timestamp.is_empty();
    if is_terminating && delete::removable(txn.state, &object) == Removable::Now {
        return match txn.remove(key) {
            Some(removed) => CommandResult::object(WriteEffect::Deleted, removed),
            None => CommandResult::effect(WriteEffect::Unchanged),
        };
    }
    match txn.write(object) {
        Some(written) => CommandResult::object(WriteEffect::Configured, written),
        None => match txn.state.get(key) {
            Some(current) => CommandResult::object(WriteEffect::Unchanged, current),
            None => CommandResult::effect(WriteEffect::Unchanged),
        },
    }
}

fn write_result(object: Option<ObjectRef>, effect: WriteEffect) -> CommandResult {
    object.map_or_else(|| CommandResult::effect(WriteEffect::Unchanged), |object| CommandResult::object(effect, object))
}

/// Checks that a new object's namespace exists and is not terminating.
fn check_namespace(txn: &Transaction<'_>, key: &Key) -> Result<(), Rejection> {
    if !key.kind.is_namespaced() {
        return Ok(());
    }
    if key.namespace.is_empty() {
        return Err(outcome::invalid(key, &[Invalid::required("metadata.namespace", "")]));
    }
    let namespace = Key::new(Kind::Namespace, "", &key.namespace);
    let found = txn.state.peek(&namespace).ok_or_else(|| outcome::not_found(&namespace))?;
    if found.metadata().deletion_timestamp.is_empty() {
        return Ok(());
    }
    let message = format!("unable to create new content in namespace {} because it is being terminated", key.namespace);
    Err(outcome::forbidden(key, &message))
}

/// Enforces [`MAX_SERVICE_SLICE_SIZE`], which is needed because the endpoints of all of a
/// Service's slices are copied into a single Endpoints object.
fn check_slice_limits(txn: &Transaction<'_>, key: &Key, slice: &EndpointSlice) -> Result<(), Rejection> {
    let Some(service) = slices::service_of(slice) else { return Ok(()) };
    let others = txn.state.slices_of(&key.namespace, service);
    let others = others.filter(|other| other.metadata().name != key.name);
    let size = others.filter_map(|other| other.as_slice().map(slices::size)).sum::<usize>() + slices::size(slice);
    if size <= MAX_SERVICE_SLICE_SIZE {
        return Ok(());
    }
    let message = format!(
        "the EndpointSlices of service {service:?} would have {size} endpoints, counting each once per port; \
             the limit is {MAX_SERVICE_SLICE_SIZE}"
    );
    Err(outcome::forbidden(key, &message))
}

/// Copies the server-managed metadata from the stored object, overriding what the client sent.
fn preserve_server_fields(object: &mut Object, current: &Object) {
    let old = current.metadata();
    let Some(new) = object.metadata_mut() else {
        return;
    };
    new.namespace.clone_from(&old.namespace);
    new.uid.clone_from(&old.uid);
    new.revision = old.revision;
    new.generation = old.generation;
    new.creation_timestamp.clone_from(&old.creation_timestamp);
    new.deletion_timestamp.clone_from(&old.deletion_timestamp);
    new.deletion_grace_period_seconds = old.deletion_grace_period_seconds;
    if new.generate_name.is_empty() {
        new.generate_name.clone_from(&old.generate_name);
    }
}

/// Reports finalizers that an update adds to an object that is already being deleted.
fn check_no_new_finalizers(object: &Object, current: &Object) -> Vec<Invalid> {
    let old = current.metadata();
    if old.deletion_timestamp.is_empty() {
        return Vec::new();
    }
    let added: Vec<&String> =
        object.metadata().finalizers.iter().filter(|finalizer| !old.finalizers.contains(finalizer)).collect();
    if added.is_empty() {
        return Vec::new();
    }
    let detail =
        format!("no new finalizers can be added if the object is being deleted, found new finalizers {added:?}");
    vec![Invalid::forbidden("metadata.finalizers", &detail)]
}

fn spec_changed(new: &Object, old: &Object) -> bool {
    let extras_differ = new.extra_json() != old.extra_json();
    match (&new.kind, &old.kind) {
        (Some(object::Kind::Node(new)), Some(object::Kind::Node(old))) => extras_differ || new.spec != old.spec,
        (Some(object::Kind::Pod(new)), Some(object::Kind::Pod(old))) => extras_differ || new.spec != old.spec,
        (Some(object::Kind::Service(new)), Some(object::Kind::Service(old))) => extras_differ || !same_spec(old, new),
        (Some(object::Kind::AddressPool(new)), Some(object::Kind::AddressPool(old))) => {
            extras_differ || new.spec != old.spec
        }
        // An EndpointSlice has no `spec`, so all its content counts, as do the labels that select its Service.
        (Some(object::Kind::EndpointSlice(new)), Some(object::Kind::EndpointSlice(old_slice))) => {
            let labels_differ = new.metadata.as_ref().map(|metadata| &metadata.labels)
                != old_slice.metadata.as_ref().map(|metadata| &metadata.labels);
            extras_differ || labels_differ || new.endpoints != old_slice.endpoints || new.ports != old_slice.ports
        }
        _ => new.object_kind().is_record() && record::is_new_generation(new, old),
    }
}
