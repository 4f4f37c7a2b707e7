//! Loads many pods into a [`State`], which is most of a server's start.
//!
//! Pods arrive in the order of their names, and their index entries therefore in no order at all. Inserting each at once
//! would miss the processor's cache at every level of a tree, so the entries are collected and sorted first.

use super::State;
use super::change::IndexEntries;
use super::pods::AddressClaim;
use fairlead_proto::model::{Key, ObjectRef};
use std::sync::Arc;

/// The index entries of the pods that are stored, but not indexed yet.
#[derive(Default)]
pub(crate) struct PodLoader {
    nodes: Vec<(String, Arc<Key>)>,
    claims: Vec<(AddressClaim, Arc<Key>)>,
    labels: Vec<(u64, Arc<Key>)>,
}

impl PodLoader {
    /// Stores a pod. Returns `false` if `state` had it already, and is therefore invalid now.
    pub(crate) fn add(&mut self, state: &mut State, key: &Key, pod: ObjectRef) -> bool {
        let entries = IndexEntries::for_object(key, &pod, state.rules());
        let shared_key = Arc::new(key.clone());
        self.nodes.extend(entries.node.map(|node| (node, shared_key.clone())));
        self.claims.extend(entries.claims.into_iter().map(|claim| (claim, shared_key.clone())));
        self.labels.extend(entries.labels.into_iter().map(|label| (label, shared_key.clone())));
        let count_before = state.count();
        state.store(key, None, Some(pod));
        state.count() > count_before
    }

    /// Indexes the pods that were added since the last call. Until then, queries do not find them.
    pub(crate) fn index(&mut self, state: &mut State) {
        for entry in take_sorted(&mut self.nodes) {
            state.pods_by_node.insert_mut(entry, ());
        }
        for entry in take_sorted(&mut self.claims) {
            state.pods_by_address.insert_mut(entry, ());
        }
        for (label, key) in take_sorted(&mut self.labels) {
            state.pods_by_label.insert(&key, &[label]);
        }
    }
}

fn take_sorted<T: Ord>(entries: &mut Vec<(T, Arc<Key>)>) -> Vec<(T, Arc<Key>)> {
    let mut entries = std::mem::take(entries);
    // The sort is stable, so the keys keep their order without being compared.
    entries.sort_by(|left, right| left.0.cmp(&right.0));
    entries
}
