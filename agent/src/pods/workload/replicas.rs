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

/// What the node's present pods mean for the desired ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Owners {
    /// The container that each pod name belongs to, by source and origin.
    containers: BTreeMap<NamespacedName, (Source, String)>,
    /// The run of each pod that a file declares at another address than the node's.
    outside_runs: BTreeMap<NamespacedName, String>,
}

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
        let outside_runs = current_pods.iter().filter_map(|(name, pod)| Some((name.clone(), outside_run(pod, node)?)));
        Self { containers: owners, outside_runs: outside_runs.collect() }
    }

    /// Returns the `workload` of a file with the run that its pod has, if it is a machine outside the cluster. A boot of
    /// this host is no new run of that machine, and a new pod would cut its connections.
    pub(super) fn with_outside_run(&self, workload: &Workload, node: &str) -> Option<Workload> {
        let run = self.outside_runs.get(&pod_name(workload, node))?;
        let has_address = workload.form.pod.status.as_ref().is_some_and(|status| !status.pod_ips.is_empty());
        has_address.then(|| Workload { run: run.clone(), ..workload.clone() })
    }

    fn origin(&self, source: Source, name: &NamespacedName) -> Option<&str> {
        self.containers.get(name).filter(|(owner, _)| *owner == source).map(|(_, origin)| origin.as_str())
    }
}

fn outside_run(pod: &Pod, node: &str) -> Option<String> {
    let annotations = WorkloadAnnotations::from_pod(pod, node).filter(|found| found.source == Source::File)?;
    let status = pod.status.as_ref()?;
    let is_elsewhere = !status.host_ip.is_empty() && status.pod_ip != status.host_ip;
    let is_terminating = pod.metadata.as_ref().is_some_and(|metadata| !metadata.deletion_timestamp.is_empty());
    (is_elsewhere && !is_terminating).then(|| annotations.run.to_owned())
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
