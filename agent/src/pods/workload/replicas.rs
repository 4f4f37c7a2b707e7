//! Assigns pod names to replicas: containers of one engine that declare the same workload name. Does no I/O.
//!
//! One replica is named `NAME-NODE` and the others `NAME-HASH-NODE`.
//!
//! Invariant: a running container keeps its pod name, whatever other replicas do. The pods themselves record the
//! assignment, so it survives an agent restart.

use crate::pods::workload::desired::{AbsenceReason, DesiredPods, Workload, WorkloadState};
use crate::pods::workload::sockets::ENGINES;
use crate::pods::workload::spec::digest;
use fairlead_proto::model::DEFAULT_NAMESPACE;
use fairlead_proto::model::workload::{Source, WorkloadAnnotations};
use fairlead_proto::v1::Pod;
use fairlead_proto::view::NamespacedName;
use std::collections::{BTreeMap, BTreeSet};

/// Length of the hash in a replica's name.
const HASH_DIGITS: usize = 8;

/// The container that each pod name belongs to, by source and origin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Owners(BTreeMap<NamespacedName, (Source, String)>);

impl Owners {
    /// Reads the owners from the node's pods. `chosen` adds earlier choices whose pods are not in the view yet.
    #[must_use]
    pub fn new(current_pods: &BTreeMap<NamespacedName, Pod>, node: &str, chosen: &DesiredPods) -> Self {
        let mut owners: BTreeMap<_, _> = current_pods
            .iter()
            .filter_map(|(name, pod)| {
                WorkloadAnnotations::from_pod(pod, node)
                    .map(|annotations| (name.clone(), (annotations.source, annotations.origin.to_owned())))
            })
            .collect();
        let with_pod: BTreeSet<(Source, String)> = owners.values().cloned().collect();
        for (name, desired_pod) in &chosen.pods {
            let owner = (desired_pod.source, desired_pod.origin.clone());
            if matches!(desired_pod.state, WorkloadState::Running(_)) && !with_pod.contains(&owner) {
                owners.entry(name.clone()).or_insert(owner);
            }
        }
        owners.retain(|_, (source, _)| ENGINES.contains(source));
        Self(owners)
    }

    fn origin(&self, source: Source, name: &NamespacedName) -> Option<&str> {
        self.0.get(name).filter(|(owner, _)| *owner == source).map(|(_, origin)| origin.as_str())
    }
}

/// Returns an engine's workloads, each with a unique name, in order of precedence. `workloads` is sorted by origin, and
/// `earlier` has the pods of the sources that take precedence over this one.
#[must_use]
pub fn assign_pod_names(
    source: Source,
    workloads: &[&Workload],
    node: &str,
    owners: &Owners,
    earlier: &DesiredPods,
) -> Vec<Workload> {
    let mut groups: BTreeMap<NamespacedName, Vec<&Workload>> = BTreeMap::new();
    for workload in workloads {
        groups.entry(pod_name(workload, node)).or_default().push(workload);
    }
    let mut assigned = Vec::new();
    for (base_name, mut group) in groups {
        if earlier.pods.get(&base_name).is_some_and(|other| other.state != WorkloadState::Stopped) {
            // Each of them is reported as a conflict.
            assigned.extend(group.into_iter().cloned());
            continue;
        }
        let owner = owners.origin(source, &base_name);
        group.sort_by_key(|workload| owner != Some(workload.origin.as_str()));
        let mut is_taken = owner.is_some_and(|origin| earlier.absence_reason(source, origin) == AbsenceReason::Unknown);
        for workload in group {
            let replica = with_hash(workload);
            let is_running = matches!(workload.state, WorkloadState::Running(_));
            if owners.origin(source, &pod_name(&replica, node)) == Some(workload.origin.as_str()) {
                assigned.push(replica);
            } else if owner == Some(workload.origin.as_str()) {
                is_taken = workload.state != WorkloadState::Stopped;
                assigned.push(workload.clone());
            } else if is_running {
                assigned.push(if is_taken { replica } else { workload.clone() });
                is_taken = true;
            } else if !is_taken && workload.state == WorkloadState::Stopped {
                // It has no pod and gets none, but the node's report counts the workload as stopped.
                assigned.push(workload.clone());
            }
        }
    }
    assigned
}

pub(super) fn pod_name(workload: &Workload, node: &str) -> NamespacedName {
    let metadata = workload.form.pod.metadata.clone().unwrap_or_default();
    let namespace = if metadata.namespace.is_empty() { DEFAULT_NAMESPACE } else { &metadata.namespace };
    NamespacedName::new(namespace, format!("{}-{node}", metadata.name))
}

pub(super) fn with_hash(workload: &Workload) -> Workload {
    let mut replica = workload.clone();
    let name = &mut replica.form.pod.metadata.get_or_insert_default().name;
    name.push('-');
    name.extend(digest(workload.origin.as_bytes()).chars().take(HASH_DIGITS));
    replica
}
