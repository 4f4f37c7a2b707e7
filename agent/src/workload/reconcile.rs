//! Compares this node's current pods with the desired ones and plans the writes. Does no I/O.
//!
//! Invariants:
//! - After a plan is applied, the next plan is empty.
//! - A pod without this node's workload annotations is never modified.
//! - A pod whose workload is unknown is left unchanged.
//! - A change of labels or annotations updates a pod in place. Only a change of an immutable field or of the run ID
//!   replaces it.

use crate::workload::desired::{Absent, Desired, Problem, State, Wanted};
use fairlead_proto::model::workload::Mark;
use fairlead_proto::v1::Pod;
use fairlead_proto::view::NamespacedName;
use std::collections::{BTreeMap, BTreeSet};

/// Kubernetes' default for `terminationGracePeriodSeconds`.
const GRACE_SECONDS: i64 = 30;

/// One write to a pod.
#[derive(Clone, Debug, PartialEq)]
pub enum Op {
    /// Creates a pod.
    Create(Pod),
    /// Updates a pod's labels and annotations.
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
    pub ops: Vec<(NamespacedName, Op)>,
    /// The problems that an operator must fix.
    pub problems: Vec<Problem>,
}

/// Plans the writes that turn `current_pods` into `desired`. `marked_uids` has the pods that this agent itself marked
/// for deletion.
#[must_use]
pub fn reconcile(
    desired: &Desired,
    have: &BTreeMap<NamespacedName, Pod>,
    (node, marked): (&str, &BTreeSet<String>),
) -> Plan {
    let mut plan = Plan::default();
    let mut left: BTreeMap<_, usize> = BTreeMap::new();
    for (name, pod) in have {
        let wanted = desired.pods.get(name);
        let Some(mark) = Mark::of(pod, node) else {
            plan.problems.extend(wanted.filter(|wanted| is_running(wanted)).map(|wanted| occupied(name, wanted)));
            continue;
        };
        let op = match wanted {
            Some(wanted) => settle(pod, (mark, marked), wanted),
            None => {
                let absent = desired.absent(mark.source, mark.origin);
                if absent == Absent::Unknown {
                    *left.entry(mark.source).or_default() += 1;
                }
                vanish(pod, absent)
            }
        };
        plan.ops.extend(op.map(|op| (name.clone(), op)));
    }
    for (source, why) in &desired.unreadable {
        if let Some(count) = left.get(source).filter(|_| !why.is_empty()) {
            let what = format!("can't be read: {why}; keeping {count} of its pods unchanged for up to 10 minutes");
            plan.problems.push(Problem { source: *source, origin: String::new(), what });
        }
    }
    let missing = desired.pods.iter().filter(|(name, wanted)| is_running(wanted) && !have.contains_key(*name));
    plan.ops.extend(missing.map(|(name, wanted)| (name.clone(), Op::Create(wanted.pod.clone()))));
    plan.ops.sort_by_key(|(name, op)| (rank(op), name.clone()));
    plan
}

fn rank(op: &Op) -> u8 {
    match op {
        Op::Remove { .. } => 0,
        Op::Mark { .. } => 1,
        Op::Replace { .. } => 2,
        Op::Update { .. } => 3,
        Op::Create(_) => 4,
    }
}

fn is_running(wanted: &Wanted) -> bool {
    matches!(wanted.state, State::Running(_))
}

fn occupied(name: &NamespacedName, wanted: &Wanted) -> Problem {
    let what =
        format!("pod {name} already exists and is not a workload of this node: delete it, or rename the workload");
    Problem { source: wanted.source, origin: wanted.origin.clone(), what }
}

/// Returns the write, if any, that brings an existing workload pod to its desired state.
fn settle(pod: &Pod, (mark, marked): (Mark<'_>, &BTreeSet<String>), wanted: &Wanted) -> Option<Op> {
    let uid = uid(pod);
    let is_marked = is_marked(pod);
    match wanted.state {
        State::Stopped => Some(Op::Remove { uid }),
        State::Stopping if is_marked => None,
        State::Stopping => Some(mark_for_deletion(pod)),
        // Another client deleted this run's pod. Let the grace period end; the pod is recreated if the workload is
        // still running then.
        State::Running(_) if is_marked && mark.run == wanted.run && !marked.contains(&uid) => None,
        State::Running(_) if is_marked => Some(Op::Replace { uid, pod: wanted.pod.clone() }),
        State::Running(_) => {
            let hash = hash(&wanted.pod);
            let part = |hash: &str| hash.split_once('-').map(|(lasting, _)| lasting.to_owned());
            if mark.hash == hash {
                None
            } else if part(mark.hash) == part(&hash) {
                Some(Op::Update { uid, pod: wanted.pod.clone() })
            } else {
                Some(Op::Replace { uid, pod: wanted.pod.clone() })
            }
        }
    }
}

/// Returns the write, if any, for a pod whose workload is no longer present.
fn vanish(pod: &Pod, absent: Absent) -> Option<Op> {
    match absent {
        Absent::Unknown => None,
        Absent::TakenOut => (!is_marked(pod)).then(|| mark_for_deletion(pod)),
        Absent::Dead => Some(Op::Remove { uid: uid(pod) }),
    }
}

fn mark_for_deletion(pod: &Pod) -> Op {
    let own = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
    Op::Mark { uid: uid(pod), grace: own.unwrap_or(GRACE_SECONDS).max(0) }
}

fn uid(pod: &Pod) -> String {
    pod.metadata.as_ref().map(|metadata| metadata.uid.clone()).unwrap_or_default()
}

fn is_marked(pod: &Pod) -> bool {
    pod.metadata.as_ref().is_some_and(|metadata| !metadata.deletion_timestamp.is_empty())
}

fn hash(pod: &Pod) -> String {
    let annotations = pod.metadata.as_ref().map(|metadata| &metadata.annotations);
    annotations.and_then(|all| all.get(fairlead_proto::model::workload::HASH).cloned()).unwrap_or_default()
}

#[cfg(test)]
mod tests;
