//! Follows the history to keep the selected pods of each Deployment, StatefulSet and DaemonSet. Pure.
//!
//! A changed pod is compared only with the selectors that require one of its labels, and with those that require none.
//! No other pod is read. The memory is one small entry for each object and selected pod.

use super::KINDS;
use super::status::{self, Replica};
use crate::machine::{Snapshot, State};
use fairlead_kube::table::format_label_selector;
use fairlead_proto::internal::v1::{Put, put::Precondition};
use fairlead_proto::model::selector::LabelSelector;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Kind, Object};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// Maximum number of statuses computed, and therefore written, in one round.
pub(super) const MAX_STATUSES_PER_ROUND: usize = 128;
const WATCHED_KINDS: [Kind; 5] = [Kind::Pod, Kind::Node, Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet];

/// A namespace, and a label that a selector requires. The label is empty for a selector that requires none.
type IndexKey = (String, String);

/// The pods that one object selects.
struct Selection {
    selector: LabelSelector,
    index_key: IndexKey,
    /// The pods that count as replicas, by name.
    replicas: BTreeMap<String, Replica>,
}

/// The controller's view of the cluster.
#[derive(Default)]
pub(super) struct Tracker {
    /// The revision that the selections reflect, or `None` before the first round.
    revision: Option<u64>,
    selections: BTreeMap<Key, Selection>,
    index: BTreeMap<IndexKey, BTreeSet<Key>>,
    /// The objects whose status may be out of date.
    stale: BTreeSet<Key>,
    /// The object that was last taken from `stale`. Rounds continue after it, so that none starves.
    cursor: Option<Key>,
    /// When a ready pod of each object next reaches `minReadySeconds`, in Unix seconds.
    due: BTreeMap<Key, i64>,
}

impl Tracker {
    /// Returns true if a round at `revision` would have nothing to do.
    pub(super) fn is_idle_at(&self, revision: u64) -> bool {
        self.revision == Some(revision) && self.stale.is_empty() && self.due.is_empty()
    }

    /// Makes a later round compute the object's status again.
    pub(super) fn retry(&mut self, key: Key) {
        self.stale.insert(key);
    }

    /// Runs one round at `now`, in Unix seconds, and returns a write for each status that has changed.
    pub(super) fn plan_writes(&mut self, snapshot: &Snapshot, now: i64) -> Vec<Put> {
        self.catch_up(snapshot);
        self.stale.extend(self.due.iter().filter(|(_, time)| **time <= now).map(|(key, _)| key.clone()));
        let keys: Vec<Key> = std::iter::from_fn(|| self.take_stale()).take(MAX_STATUSES_PER_ROUND).collect();
        keys.iter().filter_map(|key| self.plan_write(&snapshot.state, key, now)).collect()
    }

    fn take_stale(&mut self) -> Option<Key> {
        let start = self.cursor.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.stale.range::<Key, _>((start, Bound::Unbounded)).next().or_else(|| self.stale.first())?.clone();
        self.stale.remove(&next);
        self.cursor = Some(next.clone());
        Some(next)
    }

    fn catch_up(&mut self, snapshot: &Snapshot) {
        let state = &snapshot.state;
        let changed = self.revision.and_then(|since| snapshot.history.objects_of_kinds_at(&WATCHED_KINDS, since).ok());
        let Some(changed) = changed else {
            let stale = KINDS.into_iter().flat_map(|kind| keys_of(state, kind)).collect();
            *self = Self { revision: Some(state.revision()), stale, cursor: self.cursor.take(), ..Self::default() };
            return;
        };
        self.revision = Some(state.revision());
        let mut nodes_changed = false;
        for (key, old) in changed {
            let new = state.get(&key);
            match key.kind {
                Kind::Pod => self.update_pod(&key, old.as_deref(), new.as_deref()),
                Kind::Node => nodes_changed |= labels_of(old.as_ref()) != labels_of(new.as_ref()),
                _ if new.is_some() => self.retry(key),
                _ => self.forget(&key),
            }
        }
        if nodes_changed {
            self.stale.extend(keys_of(state, Kind::DaemonSet));
        }
    }

    fn update_pod(&mut self, pod: &Key, old: Option<&Object>, new: Option<&Object>) {
        let labels = old.into_iter().chain(new).flat_map(|object| &object.metadata().labels);
        let labels: BTreeSet<String> =
            labels.map(|(label, value)| format!("{label}={value}")).chain([String::new()]).collect();
        let replica = new.and_then(Replica::of);
        for label in labels {
            for key in self.index.get(&(pod.namespace.clone(), label)).into_iter().flatten() {
                let Some(selection) = self.selections.get_mut(key) else { continue };
                let is_selected = new.is_some_and(|new| selection.selector.matches(&new.metadata().labels));
                let replica = replica.as_ref().filter(|_| is_selected);
                let previous = match replica {
                    Some(replica) => selection.replicas.insert(pod.name.clone(), replica.clone()),
                    None => selection.replicas.remove(&pod.name),
                };
                if previous.as_ref() != replica {
                    self.stale.insert(key.clone());
                }
            }
        }
    }

    fn forget(&mut self, key: &Key) {
        self.stale.remove(key);
        self.due.remove(key);
        let Some(Selection { index_key, .. }) = self.selections.remove(key) else { return };
        if let Some(keys) = self.index.get_mut(&index_key) {
            keys.remove(key);
            if keys.is_empty() {
                self.index.remove(&index_key);
            }
        }
    }

    /// Finds the pods of a new or changed selector, through the state's label index if it requires a label.
    fn select(&mut self, state: &State, key: &Key, selector: LabelSelector) {
        self.forget(key);
        let labels: Vec<(&str, &str)> = selector.required_labels().collect();
        let candidates: Box<dyn Iterator<Item = _>> = match labels.is_empty() {
            true => Box::new(state.list_stored_after(Kind::Pod, &key.namespace, None)),
            false => Box::new(state.stored_pods_with_labels(&labels, &key.namespace, None)),
        };
        let pods = candidates.map(|(_, stored)| stored.object()).filter(|pod| selector.matches(&pod.metadata().labels));
        let replicas = pods.filter_map(|pod| Some((pod.metadata().name.clone(), Replica::of(&pod)?))).collect();
        // The objects of one application share most labels, so use the label with the fewest selectors.
        let index_keys = labels.iter().map(|(label, value)| (key.namespace.clone(), format!("{label}={value}")));
        let index_key = index_keys.min_by_key(|index_key| self.index.get(index_key).map_or(0, BTreeSet::len));
        let index_key = index_key.unwrap_or_else(|| (key.namespace.clone(), String::new()));
        self.index.entry(index_key.clone()).or_default().insert(key.clone());
        self.selections.insert(key.clone(), Selection { selector, index_key, replicas });
    }

    fn plan_write(&mut self, state: &State, key: &Key, now: i64) -> Option<Put> {
        self.due.remove(key);
        let object = state.get(key)?;
        let fields: Value = serde_json::from_str(object.extra_json()).ok()?;
        // Admission refuses an empty or invalid selector.
        let selector = LabelSelector::parse(&format_label_selector(&fields["spec"]["selector"])).ok()?;
        if self.selections.get(key).is_none_or(|selection| selection.selector != selector) {
            self.select(state, key, selector);
        }
        let replicas: Vec<&Replica> = self.selections.get(key)?.replicas.values().collect();
        let inputs = status::Inputs { spec: &fields["spec"], previous: &fields["status"], replicas: &replicas, now };
        self.due.extend(inputs.next_available_at().map(|time| (key.clone(), time)));
        let status = inputs.status(&object, state.nodes());
        if status == fields["status"] {
            return None;
        }
        let mut update = Object::clone(&object);
        update.set_extra_json(json!({"status": status}).to_string());
        // A status write ignores these, so keep them out of the log.
        let metadata = update.metadata_mut()?;
        metadata.annotations.clear();
        metadata.last_applied.clear();
        metadata.managed_fields.clear();
        let precondition = Some(Precondition::ExpectRevision(object.metadata().revision));
        Some(Put { object: Some(update.into()), precondition, status_only: true })
    }
}

fn keys_of(state: &State, kind: Kind) -> impl Iterator<Item = Key> + '_ {
    state.list_stored_after(kind, "", None).map(|(key, _)| key.clone())
}

fn labels_of(object: Option<&ObjectRef>) -> Option<&BTreeMap<String, String>> {
    object.map(|object| &object.metadata().labels)
}
