//! Follows which of this node's pods are workloads, so that other pods and status changes cost the controller nothing.
//! Does no I/O.

use crate::pods::workload::desired::DesiredPods;
use fairlead_proto::model::workload::WorkloadAnnotations;
use fairlead_proto::v1::Pod;
use fairlead_proto::view::{NamespacedName, NodeView, ViewChanges};
use std::collections::BTreeMap;

/// The fields of a pod that decide whether it is written: its UID, deletion timestamp and annotations.
type Fingerprint = (String, String, BTreeMap<String, String>);

/// The workload pods of this node.
#[derive(Debug, Default)]
pub(super) struct PodTracker(BTreeMap<NamespacedName, Fingerprint>);

impl PodTracker {
    /// Records the changed pods, and returns whether they may need a write or affect a workload in `desired`.
    pub fn update(&mut self, view: &NodeView, changes: &ViewChanges, node: &str, desired: &DesiredPods) -> bool {
        let mut is_relevant = changes.all;
        if changes.all {
            self.0.clear();
        }
        for name in changes.pods.iter().chain(changes.all.then(|| view.pods.keys()).into_iter().flatten()) {
            is_relevant |= match view.pods.get(name).and_then(|pod| fingerprint(pod, node)) {
                Some(new) => self.0.insert(name.clone(), new.clone()) != Some(new),
                // Another pod with a workload's name is a conflict.
                None => self.0.remove(name).is_some() || desired.pods.contains_key(name),
            };
        }
        is_relevant
    }

    /// Returns the names of the workload pods.
    pub fn names(&self) -> impl Iterator<Item = &NamespacedName> {
        self.0.keys()
    }
}

/// Copies those of the named pods that `view` has.
pub(super) fn copy_pods<'a>(
    view: &NodeView,
    names: impl Iterator<Item = &'a NamespacedName>,
) -> BTreeMap<NamespacedName, Pod> {
    names.filter_map(|name| Some((name.clone(), view.pods.get(name)?.clone()))).collect()
}

fn fingerprint(pod: &Pod, node: &str) -> Option<Fingerprint> {
    WorkloadAnnotations::from_pod(pod, node)?;
    let metadata = pod.metadata.as_ref()?;
    Some((metadata.uid.clone(), metadata.deletion_timestamp.clone(), metadata.annotations.clone()))
}
