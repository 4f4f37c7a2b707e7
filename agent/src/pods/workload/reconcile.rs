//! Compares this node's current pods with the desired ones and plans the writes. Does no I/O.
//!
//! Invariants:
//! - After a plan is applied, the next plan is empty.
//! - A pod without this node's workload annotations is never modified.
//! - A pod whose workload is unknown is left unchanged.
//! - A pod is updated in place unless its run ID or its address changes.

use crate::pods::workload::desired::{AbsenceReason, DesiredPod, DesiredPods, Problem, WorkloadState};
use fairlead_proto::model::workload::WorkloadAnnotations;
use fairlead_proto::v1::Pod;
use fairlead_proto::view::NamespacedName;
use std::collections::{BTreeMap, BTreeSet};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::workload::reconcile::*;

/// Kubernetes' default for `terminationGracePeriodSeconds`.
const DEFAULT_GRACE_SECONDS: i64 = 30;

/// One write to a pod.
#[derive(Clone, Debug, PartialEq)]
pub enum PodOp {
    /// Creates a pod.
    Create(Pod),
    /// Updates a pod's labels, annotations and spec.
    Update {
        /// The UID of the pod to update.
        uid: String,
        /// The desired pod.
        pod: Pod,
    },
    /// Deletes a pod immediately and creates a new one with the same name.
    Replace {
        /// The UID of the pod to delete.
        uid: String,
        /// The desired pod.
        pod: Pod,
    },
    /// Marks a pod for deletion. It receives no new connections and is removed after the grace period.
    Mark {
        /// The pod's UID.
        uid: String,
        /// The grace period, in seconds.
        grace: i64,
    },
    /// Deletes a pod immediately, because its workload has stopped.
    Remove {
        /// The pod's UID.
        uid: String,
    },
}

/// The writes to make, and the problems that prevent others.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// The writes, each with its pod's name. Deletions come first.
    pub ops: Vec<(NamespacedName, PodOp)>,
    /// The problems that an operator must fix.
    pub problems: Vec<Problem>,
}

/// Plans the writes that turn `current_pods` into `desired`. `marked_uids` has the pods that this agent itself marked
/// for deletion.
#[must_use]
pub fn plan_writes(
    desired: &DesiredPods,
    current_pods: &BTreeMap<NamespacedName, Pod>,
    node: &str,
    marked_uids: &BTreeSet<String>,
) -> Plan {
    let mut plan = Plan::default();
    let mut retained_counts: BTreeMap<_, usize> = BTreeMap::new();
    for (name, pod) in current_pods {
        let desired_pod = desired.pods.get(name);
        let Some(annotations) = WorkloadAnnotations::from_pod(pod, node) else {
            plan.problems.extend(
                desired_pod
                    .filter(|desired_pod| is_running(desired_pod))
                    .map(|desired_pod| name_conflict(name, desired_pod)),
            );
            continue;
        };
        let op = match desired_pod {
            Some(desired_pod) => op_for_existing(pod, annotations, marked_uids, desired_pod),
            None => {
                let reason = desired.absence_reason_of(annotations);
                if reason == AbsenceReason::Unknown {
                    *retained_counts.entry(annotations.source).or_default() += 1;
                }
                op_for_orphan(pod, reason)
            }
        };
        plan.ops.extend(op.map(|op| (name.clone(), op)));
    }
    for (source, error) in &desired.unreadable {
        if let Some(count) = retained_counts.get(source).filter(|_| !error.is_empty()) {
            let message = format!("can't be read: {error}; keeping {count} of its pods unchanged for up to 10 minutes");
            plan.problems.push(Problem { source: *source, origin: String::new(), what: message });
        }
    }
    let missing =
        desired.pods.iter().filter(|(name, desired_pod)| is_running(desired_pod) && !current_pods.contains_key(*name));
    plan.ops.extend(missing.map(|(name, desired_pod)| (name.clone(), PodOp::Create(desired_pod.pod.clone()))));
    plan.ops.sort_by_key(|(name, op)| (write_order(op), name.clone()));
    plan
}

fn write_order(op: &PodOp) -> u8 {
    match op {
        PodOp::Remove { .. } => 0,
        PodOp::Mark { .. } => 1,
        PodOp::Replace { .. } => 2,
        PodOp::Update { .. } => 3,
        PodOp::Create(_) => 4,
    }
}

fn is_running(desired_pod: &DesiredPod) -> bool {
    matches!(desired_pod.state, WorkloadState::Running(_))
}

fn name_conflict(name: &NamespacedName, desired_pod: &DesiredPod) -> Problem {
    let message =
        format!("pod {name} already exists and is not a workload of this node: delete it, or rename the workload");
    Problem { source: desired_pod.source, origin: desired_pod.origin.clone(), what: message }
}

/// Returns the write, if any, that brings an existing workload pod to its desired state.
fn op_for_existing(
    pod: &Pod,
    annotations: WorkloadAnnotations<'_>,
    marked_uids: &BTreeSet<String>,
    desired_pod: &DesiredPod,
) -> Option<PodOp> {
    let uid = uid(pod);
    let terminating = is_terminating(pod);
    match desired_pod.state {
        WorkloadState::Stopped => Some(PodOp::Remove { uid }),
        WorkloadState::Stopping if terminating => None,
        WorkloadState::Stopping => Some(mark_for_deletion(pod)),
        // Another client deleted this run's pod. Let the grace period end; the pod is recreated if the workload is
        // still running then.
        WorkloadState::Running(_)
            if terminating && annotations.run == desired_pod.run && !marked_uids.contains(&uid) =>
        {
            None
        }
        WorkloadState::Running(_) if terminating => Some(PodOp::Replace { uid, pod: desired_pod.pod.clone() }),
        WorkloadState::Running(_) => {
            let hash = config_hash(&desired_pod.pod);
            let content_part = |hash: &str| hash.split_once('-').map(|(content, _)| content.to_owned());
            if annotations.hash == hash {
                None
            } else if content_part(annotations.hash) == content_part(&hash)
                || (annotations.run == desired_pod.run && keeps_address(pod, &desired_pod.pod))
            {
                Some(PodOp::Update { uid, pod: desired_pod.pod.clone() })
            } else {
                Some(PodOp::Replace { uid, pod: desired_pod.pod.clone() })
            }
        }
    }
}

/// Returns whether `pod` can stand for `desired` with the addresses in its status, which an update does not change. The
/// probes report the node's address for a workload that declares none.
fn keeps_address(pod: &Pod, desired: &Pod) -> bool {
    let host_network = |pod: &Pod| pod.spec.as_ref().is_some_and(|spec| spec.host_network);
    let addresses = |pod: &Pod| pod.status.as_ref().map(|status| status.pod_ips.clone()).unwrap_or_default();
    host_network(pod) == host_network(desired)
        && (addresses(desired).is_empty() || addresses(desired) == addresses(pod))
}

/// Returns the write, if any, for a pod whose workload is no longer present.
fn op_for_orphan(pod: &Pod, reason: AbsenceReason) -> Option<PodOp> {
    match reason {
        AbsenceReason::Unknown => None,
        AbsenceReason::TakenOut => (!is_terminating(pod)).then(|| mark_for_deletion(pod)),
        AbsenceReason::Dead => Some(PodOp::Remove { uid: uid(pod) }),
    }
}

fn mark_for_deletion(pod: &Pod) -> PodOp {
    let spec_seconds = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
    PodOp::Mark { uid: uid(pod), grace: spec_seconds.unwrap_or(DEFAULT_GRACE_SECONDS).max(0) }
}

fn uid(pod: &Pod) -> String {
    pod.metadata.as_ref().map(|metadata| metadata.uid.clone()).unwrap_or_default()
}

fn is_terminating(pod: &Pod) -> bool {
    pod.metadata.as_ref().is_some_and(|metadata| !metadata.deletion_timestamp.is_empty())
}

fn config_hash(pod: &Pod) -> String {
    let annotations = pod.metadata.as_ref().map(|metadata| &metadata.annotations);
    annotations.and_then(|entries| entries.get(fairlead_proto::model::workload::HASH).cloned()).unwrap_or_default()
}

#[cfg(test)]
mod tests;
