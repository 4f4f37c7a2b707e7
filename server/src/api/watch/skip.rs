//! Rules out changes for a watch or a list of Events without decoding them. Performs no IO.
//!
//! Invariant: a change that is ruled out would have produced no event.

use crate::api::list::Selection;
use crate::api::watch::events;
use crate::machine::internal::HistoryEntry;
use fairlead_proto::model::Key;
use fairlead_proto::v1::Kind;

/// Returns false if `selection` certainly sees nothing of a change.
pub(in crate::api) fn may_see(selection: &Selection, entry: &HistoryEntry<'_>) -> bool {
    let key = entry.key();
    if key.kind == selection.kind {
        may_select_key(selection, key) && entry.may_contain(&selection.required_strings())
    } else {
        selection.kind == Kind::Event && may_select_generated_event(selection, key)
    }
}

fn may_select_key(selection: &Selection, key: &Key) -> bool {
    allows_namespace(selection, &key.namespace)
        && (selection.name.is_empty() || selection.name == key.name)
        && allows_field(selection, "metadata.name", &key.name)
}

/// Returns false if `selection` certainly does not match an Event that is generated for the object at `key`.
fn may_select_generated_event(selection: &Selection, key: &Key) -> bool {
    allows_namespace(selection, events::event_namespace(key))
        && allows_field(selection, "involvedObject.kind", key.kind.title())
        && allows_field(selection, "involvedObject.name", &key.name)
}

fn allows_namespace(selection: &Selection, namespace: &str) -> bool {
    (selection.namespace.is_empty() || selection.namespace == namespace)
        && allows_field(selection, "metadata.namespace", namespace)
}

fn allows_field(selection: &Selection, field: &str, value: &str) -> bool {
    selection.fields.required_value(field).is_none_or(|required| required == value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::watch::stream::watch_event;
    use crate::machine::fixtures::{World, pod, pod_on, put_with, random};
    use crate::machine::internal::entries_after;
    use fairlead_proto::internal::v1::{Command, Entry, command};
    use proptest::prelude::*;

    fn selection(kind: Kind, namespace: &str, labels: &str, fields: &str) -> Selection {
        Selection::parse(kind, namespace, (labels, fields)).unwrap()
    }

    /// Applies a command without the fixture's checks. They decode the events, which are then not searched for text.
    fn apply_unread(world: &mut World, kind: command::Kind) {
        world.snapshot.apply(Entry { command: Some(Command { kind: Some(kind) }), ..Entry::default() });
    }

    #[test]
    fn rules_out_changes_by_key_and_by_missing_text() {
        let mut world = World::newest();
        world.node_up("first-node", "192.0.2.21");
        let before = world.state().revision();
        apply_unread(&mut world, put_with(pod_on("first-node", "web-1", "shop", "10.244.1.1").into(), None));
        let entry = entries_after(&world.snapshot.history, before).unwrap().next().unwrap();
        let cases = [
            (Kind::Pod, "default", "app=shop", "spec.nodeName=first-node", true),
            (Kind::Secret, "", "", "", false),
            (Kind::Pod, "other", "", "", false),
            (Kind::Pod, "", "", "metadata.namespace=other", false),
            (Kind::Pod, "", "", "metadata.name=web", false),
            (Kind::Pod, "", "app=billing", "", false),
            (Kind::Pod, "", "", "spec.nodeName=second-node", false),
            (Kind::Event, "default", "", "involvedObject.kind=Pod,involvedObject.name=web-1", true),
            (Kind::Event, "other", "", "", false),
            (Kind::Event, "", "", "involvedObject.kind=Service", false),
            (Kind::Event, "", "", "involvedObject.name=web-2", false),
        ];
        for (kind, namespace, labels, fields, expected) in cases {
            let seen = may_see(&selection(kind, namespace, labels, fields), &entry);
            assert_eq!(seen, expected, "{kind:?} in {namespace:?} with {labels:?} and {fields:?}");
        }
    }

    #[test]
    fn object_that_leaves_the_selection_is_not_ruled_out() {
        let mut world = World::newest();
        world.create(pod("web-1", "shop", "10.244.1.1"));
        let before = world.state().revision();
        apply_unread(&mut world, put_with(pod("web-1", "billing", "10.244.1.1").into(), None));
        let entry = entries_after(&world.snapshot.history, before).unwrap().next().unwrap();
        assert!(may_see(&selection(Kind::Pod, "", "app=shop", ""), &entry));
    }

    /// Returns selections that are narrowed in each way to the object at `key`, or to its Events.
    fn selections_for(key: &Key) -> [Selection; 4] {
        let by_key = format!("metadata.name={},metadata.namespace={}", key.name, key.namespace);
        let involved = format!("involvedObject.kind={},involvedObject.name={}", key.kind.title(), key.name);
        [
            Selection { name: key.name.clone(), ..selection(key.kind, &key.namespace, "", "") },
            selection(key.kind, "", "app", ""),
            Selection::parse(key.kind, "", ("", &by_key)).unwrap_or_else(|_| selection(key.kind, "", "", "")),
            selection(Kind::Event, "default", "", &involved),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn no_event_is_ruled_out(commands in prop::collection::vec(random::commands(), 1..50)) {
            let mut world = World::newest();
            for command in commands {
                apply_unread(&mut world, command);
            }
            for entry in entries_after(&world.snapshot.history, world.snapshot.history.compacted()).unwrap() {
                let selections = selections_for(entry.key());
                let ruled_out: Vec<_> = selections.iter().filter(|selection| !may_see(selection, &entry)).collect();
                for selection in ruled_out {
                    prop_assert_eq!(watch_event(selection, &entry.change()), None);
                }
            }
        }
    }
}
