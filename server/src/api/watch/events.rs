//! Pure functions that describe the changes in the history, both as readable messages and as Kubernetes Events.
//!
//! Invariants:
//! - A description depends only on the change, so it is the same on every server.
//! - A change has at most one Event. Its `resourceVersion` is the change's revision, and its name ends with that
//!   revision.
//! - An Event object that a client wrote is reported as written, and generates no further Event.

use crate::api::list::Selection;
use crate::api::watch::{address_events, skip};
use crate::machine::internal::entries_after;
use crate::machine::large_endpoints::LargeEndpoints;
use crate::machine::{Change, Packed, Snapshot};
use crate::runtime::time::rfc3339;
use fairlead_proto::model::{DEFAULT_NAMESPACE, Key, ObjectRef};
use fairlead_proto::v1::{Condition, Event, HistoryEvent, Kind, Object, ObjectMeta, ObjectReference};
use std::sync::Arc;

/// The value of `source.component` and `reportingComponent` in generated Events.
const REPORTING_COMPONENT: &str = "fairlead-server";

/// Returns a human-readable description of a change.
#[must_use]
pub fn describe_change(change: &Change) -> Option<HistoryEvent> {
    if change.key.kind == Kind::Event {
        return describe_client_event(change);
    }
    if is_unreported(change) {
        return None;
    }
    let title = change.key.kind.title();
    let (event_type, reason, message) = match (&change.old, &change.new) {
        (None, Some(new)) => match new.as_service().and_then(|new| address_events::describe(None, new)) {
            Some((event_type, reason, message)) => (event_type, reason, format!("{title} created; {message}")),
            None => ("Normal", "Created", format!("{title} created")),
        },
        (Some(_), None) => ("Normal", "Deleted", format!("{title} deleted")),
        (Some(old), Some(new)) => match change.key.kind {
            Kind::Endpoints => {
                let (before, after) =
                    (ready_endpoints(old, &change.encoded.old), ready_endpoints(new, &change.encoded.new));
                let event_type = if after == 0 && before > 0 { "Warning" } else { "Normal" };
                let message = if before == after {
                    format!("endpoints changed, {after} of them are ready")
                } else {
                    format!("{before} ready endpoints became {after}")
                };
                (event_type, "EndpointsChanged", message)
            }
            Kind::Pod | Kind::Node => describe_readiness_change(old, new),
            _ => new
                .as_service()
                .and_then(|new| address_events::describe(old.as_service(), new))
                .unwrap_or_else(|| ("Normal", "Updated", format!("{title} updated"))),
        },
        (None, None) => return None,
    };
    Some(HistoryEvent {
        revision: change.revision,
        time: rfc3339(change.at_ms),
        r#type: event_type.to_owned(),
        reason: reason.to_owned(),
        key: Some(change.key.to_wire()),
        message,
    })
}

/// Returns true for a change that has no Event. Viewers read Events but must not learn about Secrets, and Lease
/// renewals, the status updates of records and new successors of addresses would crowd out everything else.
fn is_unreported(change: &Change) -> bool {
    let kind = change.key.kind;
    if !kind.is_record() {
        let [old, new] = [&change.old, &change.new].map(|object| object.as_deref().and_then(Object::as_service));
        return old.zip(new).is_some_and(|(old, new)| address_events::is_bookkeeping(old, new));
    }
    let is_status_update = |(old, new): (&ObjectRef, &ObjectRef)| {
        let (old, new) = (old.metadata(), new.metadata());
        (old.generation, &old.labels, &old.annotations) == (new.generation, &new.labels, &new.annotations)
    };
    kind.info().is_confidential
        || kind == Kind::Lease
        || kind.info().has_status && change.old.as_ref().zip(change.new.as_ref()).is_some_and(is_status_update)
}

/// Describes a write of a client's Event, using its own reason and message and the time of the write.
fn describe_client_event(change: &Change) -> Option<HistoryEvent> {
    let event = change.new.as_ref()?.as_event()?;
    let involved = event.involved_object.clone().unwrap_or_default();
    let kind = Kind::ALL.into_iter().find(|kind| kind.title() == involved.kind)?;
    Some(HistoryEvent {
        revision: change.revision,
        time: rfc3339(change.at_ms),
        r#type: event.r#type.clone(),
        reason: event.reason.clone(),
        key: Some(Key::new(kind, involved.namespace, involved.name).to_wire()),
        message: event.message.clone(),
    })
}

/// Counts the ready endpoints of one version of a change. `object` can be partial.
fn ready_endpoints(object: &Object, encoded: &Option<Packed>) -> usize {
    let endpoints = object.as_endpoints().into_iter().flat_map(|record| &record.endpoints);
    let large = encoded.as_ref().and_then(Packed::as_large);
    large.map_or_else(|| endpoints.filter(|endpoint| endpoint.ready).count(), LargeEndpoints::ready_count)
}

fn describe_readiness_change(old: &Object, new: &Object) -> (&'static str, &'static str, String) {
    let (before, after) = (ready_condition(old), ready_condition(new));
    let title = new.object_kind().title();
    // A node that is not ready can go from a silent agent to an unreachable host, which removes its endpoints.
    let is_new_outage = new.as_node().is_some() && !after.is_true() && before.reason != after.reason;
    if before.status == after.status && !is_new_outage {
        return ("Normal", "Updated", format!("{title} updated"));
    }
    let detail =
        if after.message.is_empty() { after.reason.clone() } else { format!("{}: {}", after.reason, after.message) };
    if after.is_true() {
        ("Normal", "Ready", format!("{title} is ready"))
    } else {
        ("Warning", "NotReady", format!("{title} is not ready: {detail}"))
    }
}

fn ready_condition(object: &Object) -> Condition {
    let conditions = match (object.as_pod(), object.as_node()) {
        (Some(pod), _) => pod.status.as_ref().map(|status| &status.conditions),
        (_, Some(node)) => node.status.as_ref().map(|status| &status.conditions),
        _ => None,
    };
    conditions.and_then(|list| list.iter().find(|condition| condition.is_readiness()).cloned()).unwrap_or_default()
}

/// Returns the Event generated for a change, or `None` if it has none or the changed object is itself an Event.
#[must_use]
pub fn event_for_change(change: &Change) -> Option<ObjectRef> {
    if change.key.kind == Kind::Event {
        return None;
    }
    let description = describe_change(change)?;
    let object = change.new.as_ref().or(change.old.as_ref())?;
    let involved = ObjectReference {
        kind: change.key.kind.title().to_owned(),
        namespace: change.key.namespace.clone(),
        name: change.key.name.clone(),
        uid: object.metadata().uid.clone(),
        api_version: change.key.kind.api_version().to_owned(),
        resource_version: change.revision.to_string(),
        field_path: String::new(),
    };
    let key = event_key(change);
    let metadata = ObjectMeta {
        name: key.name,
        namespace: key.namespace,
        uid: format!("{}-{:016x}", object.metadata().uid, change.revision),
        revision: change.revision,
        creation_timestamp: description.time.clone(),
        ..ObjectMeta::default()
    };
    let event = Event {
        metadata: Some(metadata),
        involved_object: Some(involved),
        reason: description.reason,
        message: description.message,
        r#type: description.r#type,
        count: 1,
        first_timestamp: description.time.clone(),
        last_timestamp: description.time,
        extra_json: format!(
            r#"{{"reportingComponent":"{REPORTING_COMPONENT}","source":{{"component":"{REPORTING_COMPONENT}"}}}}"#
        ),
    };
    Some(Arc::new(event.into()))
}

/// Returns the key of a change's Event.
fn event_key(change: &Change) -> Key {
    let name = format!("{}.{:016x}", change.key.name, change.revision);
    Key::new(Kind::Event, event_namespace(&change.key), name)
}

/// Returns the namespace of an object's Events. As in Kubernetes, it is the default one for a cluster-scoped object.
pub(super) fn event_namespace(key: &Key) -> &str {
    if key.namespace.is_empty() { DEFAULT_NAMESPACE } else { &key.namespace }
}

/// Like [`events`], but yields one item per change: its Event, or `None` if it has none that `selection` might match.
pub(in crate::api) fn screen_events<'a>(
    snapshot: &'a Snapshot,
    until: u64,
    selection: &'a Selection,
) -> impl Iterator<Item = Option<ObjectRef>> + 'a {
    let entries = entries_after(&snapshot.history, snapshot.history.compacted()).into_iter().flatten();
    entries.take_while(move |entry| entry.revision() <= until).map(move |entry| {
        let is_candidate = entry.key().kind != Kind::Event && skip::may_see(selection, &entry);
        if is_candidate { event_for_change(&entry.change()) } else { None }
    })
}

/// Returns the Events generated from the history, oldest first, up to and including revision `until`.
pub fn events(snapshot: &Snapshot, until: u64) -> impl Iterator<Item = ObjectRef> + '_ {
    let changes = snapshot.history.partial_after(snapshot.history.compacted()).into_iter().flatten();
    changes.take_while(move |change| change.revision <= until).filter_map(|change| event_for_change(&change))
}

/// Returns the generated Event with this key, if its change is still in the history.
#[must_use]
pub fn find_event(snapshot: &Snapshot, wanted: &Key) -> Option<ObjectRef> {
    let revision = u64::from_str_radix(wanted.name.rsplit_once('.')?.1, 16).ok()?;
    let change = snapshot.history.partial_after(revision.checked_sub(1)?).ok()?.next()?;
    (wanted.kind == Kind::Event && change.revision == revision && event_key(&change) == *wanted)
        .then(|| event_for_change(&change))?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::list::{PageRequest, Selection, page};
    use crate::api::watch::stream::watch_event;
    use crate::machine::fixtures::{World, delete_command, event as event_of, pod, put_with, service};
    use fairlead_proto::v1::EventType;

    fn list(snapshot: &Snapshot, namespace: &str, fields: &str) -> Vec<ObjectRef> {
        let selection = Selection::parse(Kind::Event, namespace, ("", fields)).unwrap();
        page(snapshot, &[selection], &PageRequest::default()).unwrap().items
    }

    fn reasons(events: &[ObjectRef]) -> Vec<String> {
        events.iter().map(|event| event.as_event().unwrap().reason.clone()).collect()
    }

    #[test]
    fn list_watch_and_get_return_same_events() {
        let mut world = World::newest();
        let from = world.snapshot.state.revision();
        world.run(put_with(service("web").into(), None));
        world.run(delete_command(Kind::Service, "web"));
        let field_selector = "involvedObject.kind=Service,involvedObject.name=web";
        let listed = list(&world.snapshot, "default", field_selector);
        assert_eq!(reasons(&listed), ["Created", "Deleted"]);
        let selection = Selection::parse(Kind::Event, "default", ("", field_selector)).unwrap();
        let changes: Vec<_> = world.snapshot.history.after(from).unwrap().collect();
        let watched: Vec<_> = changes.iter().filter_map(|change| watch_event(&selection, change)).collect();
        assert!(watched.iter().all(|(kind, _)| *kind == EventType::Added));
        assert_eq!(watched.into_iter().map(|(_, event)| event).collect::<Vec<_>>(), listed);
        for event in &listed {
            assert_eq!(find_event(&world.snapshot, &event.key()).as_ref(), Some(event));
        }
        assert_eq!(list(&world.snapshot, "kube-system", field_selector), []);
        let other = Key { name: listed[0].key().name.replace("web", "xeb"), ..listed[0].key() };
        assert_eq!(find_event(&world.snapshot, &other), None);
    }

    #[test]
    fn client_events_are_listed_and_generate_no_event() {
        let mut world = World::newest();
        world.run(put_with(service("web").into(), None));
        world.run(put_with(event_of("web.1").into(), None));
        let listed = list(&world.snapshot, "default", "involvedObject.name=web,reason!=EndpointsChanged");
        assert_eq!(
            reasons(&listed),
            ["Created", "Created", "Probed"],
            "expected one Event each for the Service, its Endpoints and the client"
        );
        let last = world.snapshot.history.after(world.snapshot.state.revision() - 1).unwrap().next().unwrap();
        let history_event = describe_change(&last).unwrap();
        assert_eq!((history_event.reason.as_str(), history_event.key.unwrap().name.as_str()), ("Probed", "web"));
    }

    #[test]
    fn node_that_stays_not_ready_reports_its_new_reason() {
        let node = |reason: &str| {
            let ready = Condition {
                r#type: "Ready".into(),
                status: "Unknown".into(),
                reason: reason.into(),
                ..Condition::default()
            };
            let status = fairlead_proto::v1::NodeStatus { conditions: vec![ready], ..Default::default() };
            Object::from(fairlead_proto::v1::Node { status: Some(status), ..Default::default() })
        };
        let (silent, unreachable) = (node("AgentNotResponding"), node("HostUnreachable"));
        assert_eq!(
            describe_readiness_change(&silent, &unreachable),
            ("Warning", "NotReady", "Node is not ready: HostUnreachable".to_owned())
        );
        assert_eq!(describe_readiness_change(&silent, &silent).1, "Updated");
    }

    #[test]
    fn pagination_returns_each_event_once() {
        let mut world = World::newest();
        for number in 0..7 {
            world.run(put_with(pod(&format!("p{number}"), "x", "").into(), None));
            world.run(put_with(event_of(&format!("e{number}")).into(), None));
        }
        let all = list(&world.snapshot, "", "");
        let selection = Selection::parse(Kind::Event, "", ("", "")).unwrap();
        let (mut paged, mut token) = (Vec::new(), String::new());
        loop {
            let chunk =
                page(&world.snapshot, std::slice::from_ref(&selection), &PageRequest { limit: 3, token, at: None })
                    .unwrap();
            paged.extend(chunk.items);
            token = chunk.token;
            if token.is_empty() {
                break;
            }
            // Changes made between pages must not appear in the list.
            world.run(put_with(pod(&format!("late{}", paged.len()), "x", "").into(), None));
        }
        assert_eq!(paged, all);
        assert!(all.is_sorted_by(|left, right| left.key() < right.key()));
    }
}
