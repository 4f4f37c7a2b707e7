//! Whose turn it is to restart a copy of one Service, and which restarts have failed. Does no I/O.
//!
//! The record is kept in a Lease in the Service's namespace, which exists only while the record is not empty.

use fairlead_proto::v1::{Object, TurnUpdate};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The start of the Lease's name, which the Service's name follows.
pub(super) const LEASE_PREFIX: &str = "fairlead-restart-";
/// The annotation of the Lease that has the record, as JSON.
const ANNOTATION: &str = "workload.fairlead.io/restarts";
/// Maximum number of failures in a record. The oldest is forgotten first.
const MAX_FAILURES: usize = 8;

/// A unit, container or Compose project on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Workload {
    pub node: String,
    pub name: String,
    /// The names of its pods that the Service selects.
    pub pods: BTreeSet<String>,
}

impl Workload {
    pub fn is(&self, node: &str, name: &str) -> bool {
        self.node == node && self.name == name
    }

    /// A container and its Compose project have different names, but the same pods.
    fn overlaps(&self, other: &Self) -> bool {
        self.node == other.node && (self.name == other.name || !self.pods.is_disjoint(&other.pods))
    }
}

/// A restart after which the workload did not become ready.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Failure {
    pub workload: Workload,
    pub reason: String,
}

/// What has become of a workload since its restart failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recovery {
    Broken,
    /// It has only just become ready, as a program that keeps crashing does too.
    Unproven,
    /// It is ready, or its node has left the cluster.
    Over,
}

/// What the rules need to know about the other workloads of a record.
pub(super) trait Others {
    /// Returns whether the holder of the turn still runs.
    fn is_alive(&self, holder: &Workload) -> bool;
    fn recovery(&self, workload: &Workload) -> Recovery;
}

/// Why a workload does not get its turn.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    Restarting(Workload),
    Failed(Failure),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    holder: Option<Workload>,
    failures: Vec<Failure>,
}

impl Record {
    /// Returns `None` if the Lease is another program's.
    pub fn from_lease(lease: &Object) -> Option<Self> {
        serde_json::from_str(lease.metadata().annotations.get(ANNOTATION)?).ok()
    }

    /// Returns the manifest of the Lease. Its `renew_time` makes each renewal a new revision.
    pub fn to_lease(&self, namespace: &str, name: &str, renew_time: &str) -> Value {
        let mut spec = json!({"renewTime": renew_time});
        if let Some(holder) = &self.holder {
            spec["holderIdentity"] = json!(holder.node);
        }
        json!({
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": name, "namespace": namespace, "annotations": {ANNOTATION: json!(self).to_string()}},
            "spec": spec,
        })
    }

    pub fn is_empty(&self) -> bool {
        self.holder.is_none() && self.failures.is_empty()
    }

    /// Returns whether a restart of this workload is known to have failed.
    pub fn has_failure_of(&self, workload: &Workload) -> bool {
        self.failures.iter().any(|failure| failure.workload.overlaps(workload))
    }

    /// Drops the failures that are over.
    pub fn forget_repaired(&mut self, others: &impl Others) {
        self.failures.retain(|failure| others.recovery(&failure.workload) != Recovery::Over);
    }

    /// Gives `workload` the turn, unless there is an obstacle.
    pub fn take(&mut self, workload: &Workload, ignore_failures: bool, others: &impl Others) -> Option<Obstacle> {
        let is_other_holder =
            |holder: &&Workload| !holder.is(&workload.node, &workload.name) && others.is_alive(holder);
        if let Some(holder) = self.holder.as_ref().filter(is_other_holder) {
            return Some(Obstacle::Restarting(holder.clone()));
        }
        if !ignore_failures {
            let is_broken = |failure: &&Failure| others.recovery(&failure.workload) == Recovery::Broken;
            if let Some(failure) = self.failures.iter().find(is_broken) {
                return Some(Obstacle::Failed(failure.clone()));
            }
            if let Some(unproven) = self.failures.first() {
                return Some(Obstacle::Restarting(unproven.workload.clone()));
            }
        }
        self.holder = Some(workload.clone());
        None
    }

    /// Renews or ends the turn, or forgets a node's failures. Returns `false` if that workload has nothing to update.
    pub fn update(&mut self, node: &str, name: &str, update: TurnUpdate, reason: &str) -> bool {
        if update == TurnUpdate::Withdrawn {
            let count = self.failures.len();
            self.failures.retain(|failure| failure.workload.node != node);
            return self.failures.len() < count;
        }
        let Some(holder) = self.holder.clone().filter(|holder| holder.is(node, name)) else { return false };
        if update != TurnUpdate::Renew {
            self.holder = None;
        }
        if matches!(update, TurnUpdate::Ready | TurnUpdate::Failed) {
            self.failures.retain(|failure| !failure.workload.overlaps(&holder));
        }
        if update == TurnUpdate::Failed {
            if self.failures.len() >= MAX_FAILURES {
                self.failures.remove(0);
            }
            self.failures.push(Failure { workload: holder, reason: reason.to_owned() });
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Cluster {
        is_holder_alive: bool,
        recovery: Recovery,
    }

    impl Others for Cluster {
        fn is_alive(&self, _: &Workload) -> bool {
            self.is_holder_alive
        }

        fn recovery(&self, _: &Workload) -> Recovery {
            self.recovery
        }
    }

    const BROKEN: Cluster = Cluster { is_holder_alive: true, recovery: Recovery::Broken };

    fn shop(node: &str) -> Workload {
        Workload { node: node.into(), name: "shop.service".into(), pods: [format!("shop-{node}")].into() }
    }

    fn failed_on(node: &str) -> Record {
        let mut record = Record::default();
        assert_eq!(record.take(&shop(node), false, &BROKEN), None);
        assert!(record.update(node, "shop.service", TurnUpdate::Failed, "status 500"));
        record
    }

    #[test]
    fn one_workload_has_the_turn_until_it_is_ready_or_dead() {
        let mut record = Record::default();
        assert_eq!(record.take(&shop("a"), false, &BROKEN), None);
        assert_eq!(record.take(&shop("a"), false, &BROKEN), None, "a repeated request succeeds");
        let neighbour = Workload { name: "shop2.service".into(), ..shop("a") };
        for other in [shop("b"), neighbour] {
            assert_eq!(record.take(&other, true, &BROKEN), Some(Obstacle::Restarting(shop("a"))));
            assert!(!record.update(&other.node, &other.name, TurnUpdate::Ready, ""));
        }
        assert_eq!(record.take(&shop("b"), false, &Cluster { is_holder_alive: false, ..BROKEN }), None);
        assert!(!record.update("a", "shop.service", TurnUpdate::Renew, ""), "the former holder cannot renew");
        assert!(record.update("b", "shop.service", TurnUpdate::Ready, ""));
        assert!(record.is_empty());
    }

    #[test]
    fn failure_refuses_others_until_the_copy_has_proven_ready() {
        let failure = Failure { workload: shop("a"), reason: "status 500".into() };
        for (recovery, expected) in [
            (Recovery::Broken, Some(Obstacle::Failed(failure))),
            (Recovery::Unproven, Some(Obstacle::Restarting(shop("a")))),
            (Recovery::Over, None),
        ] {
            let (mut record, cluster) = (failed_on("a"), Cluster { recovery, ..BROKEN });
            record.forget_repaired(&cluster);
            assert_eq!(record.take(&shop("b"), false, &cluster), expected, "{recovery:?}");
        }
    }

    #[test]
    fn only_the_failed_copy_clears_its_failure() {
        let mut record = failed_on("a");
        assert_eq!(record.take(&shop("b"), true, &BROKEN), None);
        record.update("b", "shop.service", TurnUpdate::Ready, "");
        assert!(record.has_failure_of(&shop("a")) && !record.has_failure_of(&shop("b")));

        let project = Workload { name: "Compose project shop".into(), ..shop("a") };
        for (update, is_cleared) in [(TurnUpdate::Release, false), (TurnUpdate::Ready, true)] {
            assert_eq!(record.take(&project, true, &BROKEN), None);
            record.update("a", &project.name, update, "");
            assert_eq!(record.is_empty(), is_cleared);
        }
    }

    #[test]
    fn node_withdraws_only_its_own_failures() {
        let mut record = failed_on("a");
        assert!(!record.update("b", "any", TurnUpdate::Withdrawn, ""));
        assert!(record.update("a", "any", TurnUpdate::Withdrawn, "") && record.is_empty());
    }

    #[test]
    fn failures_are_bounded() {
        let mut record = Record::default();
        for node in (0..2 * MAX_FAILURES).map(|index| format!("n{index}")) {
            record.take(&shop(&node), true, &BROKEN);
            record.update(&node, "shop.service", TurnUpdate::Failed, "down");
        }
        assert_eq!(record.failures.len(), MAX_FAILURES);
    }
}
