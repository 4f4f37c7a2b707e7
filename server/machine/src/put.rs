//! Executes the Put command: checks preconditions and immutable fields, and sets the server-managed fields. The
//! `service` module allocates addresses and ports.
//!
//! The proposer admitted the object against a state that may be out of date, so it is validated again here against the
//! current state. A Put that changes nothing takes no revision.

use crate::delete::{self, Removable};
use crate::derive;
use crate::transaction::Draft;
use crate::{Done, outcome, service, slices};
use fairlead_proto::internal::v1::{Put, Rejection, put::Precondition};
use fairlead_proto::model::{Invalid, Key, ObjectRef};
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::v1::{EndpointSlice, Kind, NamespaceStatus, Object, WriteEffect, object};
use fairlead_proto::{convert, manifest};

/// Maximum number of client-written Events in the state.
pub const MAX_EVENTS: usize = 8_192;

/// Maximum number of client-written EndpointSlices in the state.
pub const MAX_SLICES: usize = 16_384;
/// Maximum total size of one Service's EndpointSlices, counted as endpoints times ports.
pub const MAX_FROM_SLICES: usize = 20_000;

/// The machine version from which the status part of `extra_json` is written by status updates and only by them. From
/// this version on, status updates also write `managedFields`.
const STATUS_IS_WHOLE: u32 = 5;

/// Executes a Put command.
pub(super) fn put(draft: &mut Draft<'_>, mut put: Put) -> Result<Done, Rejection> {
    let object = put.object.take().filter(|object| object.kind.is_some());
    let Some(object) = object else {
        return Err(outcome::invalid_command(&[Invalid::required("object", "")]));
    };
    let key = object.key();
    if key.name.is_empty() {
        return Err(outcome::invalid(&key, &[Invalid::required("metadata.name", "name or generateName is required")]));
    }
    if key.kind == Kind::Endpoints {
        check_hand_written(draft, &key)?;
    }
    let current = draft.state.get(&key);
    match current {
        None => {
            if matches!(put.precondition, Some(Precondition::ExpectRevision(_) | Precondition::Exists(true))) {
                return Err(outcome::not_found(&key));
            }
            create(draft, &key, *object)
        }
        Some(current) => {
            check_preconditions(&put, &key, (&object, &current))?;
            if put.status_only { update_status(draft, &object, &current) } else { update(draft, *object, &current) }
        }
    }
}

fn check_preconditions(put: &Put, key: &Key, (object, current): (&Object, &ObjectRef)) -> Result<(), Rejection> {
    match put.precondition {
        Some(Precondition::Create(true)) => return Err(outcome::already_exists(key)),
        Some(Precondition::ExpectRevision(revision))
            if revision != current.metadata().revision && !mutant::is_on(Mutant::BlindCas) =>
        {
            return Err(outcome::modified(key));
        }
        _ => {}
    }
    let (given, has) = (&object.metadata().uid, &current.metadata().uid);
    // Without a precondition, the UID was generated in case the Put creates the object, so an update ignores it.
    if put.precondition.is_some() && !given.is_empty() && given != has {
        let why = format!("Precondition failed: UID in precondition: {given}, UID in object meta: {has}");
        return Err(outcome::conflict(key, &why));
    }
    Ok(())
}

fn create(draft: &mut Draft<'_>, key: &Key, mut object: Object) -> Result<Done, Rejection> {
    check_namespace(draft, key)?;
    match &mut object.kind {
        Some(object::Kind::Service(new)) => {
            service::complete(draft.state, new, None).map_err(|refused| refused.about(key))?
        }
        Some(object::Kind::Endpoints(new)) => *new = draft.written_by_hand(std::mem::take(new), (key, None)),
        Some(object::Kind::Namespace(new)) => new.status = Some(NamespaceStatus { phase: "Active".to_owned() }),
        Some(object::Kind::Event(_)) => check_room_for_events(draft, key)?,
        Some(object::Kind::EndpointSlice(new)) => check_room_for_slice(draft, (key, new), true)?,
        Some(object::Kind::Node(new)) => new.host_report.clear(),
        Some(object::Kind::Pod(_)) | None => {}
    }
    if let Some(metadata) = object.metadata_mut() {
        metadata.namespace.clone_from(&key.namespace);
        metadata.creation_timestamp = draft.now();
        metadata.generation = i64::from(key.kind.info().has_generation);
        metadata.revision = 0;
        metadata.deletion_timestamp.clear();
        metadata.deletion_grace_period_seconds = None;
    }
    Ok(written(draft.write(object), WriteEffect::Created))
}

fn update(draft: &mut Draft<'_>, mut object: Object, current: &ObjectRef) -> Result<Done, Rejection> {
    let key = current.key();
    let mut problems = new_finalizers(&object, current);
    keep_server_set(&mut object, current);
    if draft.state.machine_version() >= STATUS_IS_WHOLE {
        object.set_extra_json(manifest::with_part_of(object.extra_json(), current.extra_json(), "status"));
    }
    match (&mut object.kind, &current.kind) {
        (Some(object::Kind::Namespace(new)), Some(object::Kind::Namespace(old))) => new.status.clone_from(&old.status),
        (Some(object::Kind::Node(new)), Some(object::Kind::Node(old))) => {
            new.status.clone_from(&old.status);
            new.host_report.clone_from(&old.host_report);
        }
        (Some(object::Kind::Pod(new)), Some(object::Kind::Pod(old))) => new.status.clone_from(&old.status),
        (Some(object::Kind::Service(new)), Some(object::Kind::Service(old))) => {
            new.status.clone_from(&old.status);
            service::carry_over(new, old, draft.state.stack());
        }
        (Some(object::Kind::Endpoints(new)), Some(object::Kind::Endpoints(old))) => {
            *new = draft.written_by_hand(std::mem::take(new), (&key, Some(old)));
        }
        (Some(object::Kind::EndpointSlice(new)), Some(_)) => check_room_for_slice(draft, (&key, new), false)?,
        _ => {}
    }
    problems.extend(convert::validate_update(&object, current));
    if !problems.is_empty() {
        return Err(outcome::invalid(&key, &problems));
    }
    if let (Some(object::Kind::Service(new)), Some(old)) = (&mut object.kind, current.as_service()) {
        service::complete(draft.state, new, Some(old)).map_err(|refused| refused.about(&key))?;
    }
    if spec_changed(&object, current)
        && let Some(metadata) = object.metadata_mut()
    {
        metadata.generation = metadata.generation.saturating_add(1);
    }
    Ok(finish(draft, object, &key))
}

fn update_status(draft: &mut Draft<'_>, object: &Object, current: &ObjectRef) -> Result<Done, Rejection> {
    let key = current.key();
    let mut new = (**current).clone();
    match (&mut new.kind, &object.kind) {
        (Some(object::Kind::Node(new)), Some(object::Kind::Node(given))) => new.status.clone_from(&given.status),
        (Some(object::Kind::Pod(new)), Some(object::Kind::Pod(given))) => new.status.clone_from(&given.status),
        (Some(object::Kind::Service(new)), Some(object::Kind::Service(given))) => new.status.clone_from(&given.status),
        // A namespace's phase reflects whether it is being deleted, so only the servers set it.
        (Some(object::Kind::Namespace(_)), Some(object::Kind::Namespace(_))) => {}
        _ => {
            return Err(outcome::invalid(&key, &[Invalid::forbidden("status", "objects of this kind have no status")]));
        }
    }
    if draft.state.machine_version() >= STATUS_IS_WHOLE {
        new.set_extra_json(manifest::with_part_of(current.extra_json(), object.extra_json(), "status"));
        let owners = &object.metadata().managed_fields;
        if !owners.is_empty()
            && let Some(metadata) = new.metadata_mut()
        {
            metadata.managed_fields.clone_from(owners);
        }
    }
    Ok(finish(draft, new, &key))
}

/// Writes an updated object, or removes it if it is terminating and nothing blocks its removal any longer.
fn finish(draft: &mut Draft<'_>, object: Object, key: &Key) -> Done {
    let marked = !object.metadata().deletion_timestamp.is_empty();
    if marked && delete::removable(draft.state, &object) == Removable::Now {
        return match draft.remove(key) {
            Some(last) => Done::object(WriteEffect::Deleted, last),
            None => Done::effect(WriteEffect::Unchanged),
        };
    }
    match draft.write(object) {
        Some(written) => Done::object(WriteEffect::Configured, written),
        None => match draft.state.get(key) {
            Some(current) => Done::object(WriteEffect::Unchanged, current),
            None => Done::effect(WriteEffect::Unchanged),
        },
    }
}

fn written(object: Option<ObjectRef>, effect: WriteEffect) -> Done {
    object.map_or_else(|| Done::effect(WriteEffect::Unchanged), |object| Done::object(effect, object))
}

/// Checks that a new object's namespace exists and is not terminating.
fn check_namespace(draft: &Draft<'_>, key: &Key) -> Result<(), Rejection> {
    if !key.kind.is_namespaced() {
        return Ok(());
    }
    if key.namespace.is_empty() {
        return Err(outcome::invalid(key, &[Invalid::required("metadata.namespace", "")]));
    }
    let namespace = Key::new(Kind::Namespace, "", &key.namespace);
    let found = draft.state.peek(&namespace).ok_or_else(|| outcome::not_found(&namespace))?;
    if found.metadata().deletion_timestamp.is_empty() {
        return Ok(());
    }
    let why = format!("unable to create new content in namespace {} because it is being terminated", key.namespace);
    Err(outcome::forbidden(key, &why))
}

/// Enforces [`MAX_EVENTS`], so that a client that creates many Events cannot exhaust the memory.
fn check_room_for_events(draft: &Draft<'_>, key: &Key) -> Result<(), Rejection> {
    if draft.state.count_of(Kind::Event) < MAX_EVENTS {
        return Ok(());
    }
    let why = format!("the limit of {MAX_EVENTS} events is reached");
    let hint = Invalid::forbidden(
        "metadata.name",
        "events expire one hour after their last occurrence; retry later or delete some",
    )
    .to_wire();
    Err(outcome::exhausted(key, &why, hint))
}

/// Enforces [`MAX_SLICES`] and [`MAX_SERVICE_SLICE_SIZE`]. The latter is needed because the endpoints of all of a
/// Service's slices are copied into a single Endpoints object.
fn check_room_for_slice(
    draft: &Draft<'_>,
    (key, slice): (&Key, &EndpointSlice),
    is_new: bool,
) -> Result<(), Rejection> {
    if is_new && draft.state.slice_count() >= MAX_SLICES {
        return Err(outcome::forbidden(
            key,
            &format!("the limit of {MAX_SLICES} EndpointSlices is reached; delete some first"),
        ));
    }
    let Some(service) = slices::service_of(slice) else { return Ok(()) };
    let others = draft.state.slices_of(&key.namespace, service);
    let others = others.filter(|other| other.metadata().name != key.name);
    let size = others.filter_map(|other| other.as_slice().map(slices::size)).sum::<usize>() + slices::size(slice);
    if size <= MAX_FROM_SLICES {
        return Ok(());
    }
    let why = format!(
        "the EndpointSlices of service {service:?} would have {size} endpoints, counting each once per port; \
             the limit is {MAX_FROM_SLICES}"
    );
    Err(outcome::forbidden(key, &why))
}

/// Rejects a client's write to Endpoints that the servers derive from a Service's selector.
pub(super) fn check_hand_written(draft: &Draft<'_>, key: &Key) -> Result<(), Rejection> {
    let service = draft.state.get(&Key::new(Kind::Service, &key.namespace, &key.name));
    if service.as_ref().and_then(|object| object.as_service()).is_some_and(derive::is_derived) {
        let why = format!(
            "they are derived from the selector of service {:?}: change its pods or its selector instead",
            key.name
        );
        return Err(outcome::forbidden(key, &why));
    }
    Ok(())
}

/// Copies the server-managed metadata from the stored object, overriding what the client sent.
fn keep_server_set(object: &mut Object, current: &Object) {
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
fn new_finalizers(object: &Object, current: &Object) -> Vec<Invalid> {
    let old = current.metadata();
    if old.deletion_timestamp.is_empty() {
        return Vec::new();
    }
    let added: Vec<&String> = object.metadata().finalizers.iter().filter(|one| !old.finalizers.contains(one)).collect();
    if added.is_empty() {
        return Vec::new();
    }
    let detail =
        format!("no new finalizers can be added if the object is being deleted, found new finalizers {added:?}");
    vec![Invalid::forbidden("metadata.finalizers", &detail)]
}

fn spec_changed(new: &Object, old: &Object) -> bool {
    let kept_differ = new.extra_json() != old.extra_json();
    match (&new.kind, &old.kind) {
        (Some(object::Kind::Node(new)), Some(object::Kind::Node(old))) => kept_differ || new.spec != old.spec,
        (Some(object::Kind::Pod(new)), Some(object::Kind::Pod(old))) => kept_differ || new.spec != old.spec,
        (Some(object::Kind::Service(new)), Some(object::Kind::Service(old))) => kept_differ || new.spec != old.spec,
        // An EndpointSlice has no `spec`, so all its content counts, as do the labels that select its Service.
        (Some(object::Kind::EndpointSlice(new)), Some(object::Kind::EndpointSlice(was))) => {
            let labels_differ =
                new.metadata.as_ref().map(|it| &it.labels) != was.metadata.as_ref().map(|it| &it.labels);
            kept_differ || labels_differ || new.endpoints != was.endpoints || new.ports != was.ports
        }
        _ => false,
    }
}
