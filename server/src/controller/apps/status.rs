//! Computes the status of a Deployment, StatefulSet or DaemonSet from its pods. Pure.
//!
//! Registered pods do not come from the template, so every pod counts as up to date. No count exceeds `spec.replicas`:
//! nothing here removes a surplus pod, and Helm would wait for that forever.

use crate::machine::derive;
use fairlead_proto::v1::{Kind, Node, Object, ObjectMeta};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;

/// The counts of a DaemonSet that Kubernetes writes even when they are zero.
const DAEMON_SET_COUNTS: [&str; 4] =
    ["currentNumberScheduled", "desiredNumberScheduled", "numberMisscheduled", "numberReady"];

/// What a status depends on in one pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Replica {
    node: Box<str>,
    /// When the pod became ready, in Unix seconds, or `None` if it is not ready.
    ready_since: Option<i64>,
}

impl Replica {
    /// Returns `None` for a pod that has finished or is terminating.
    pub(super) fn of(object: &Object) -> Option<Self> {
        let pod = object.as_pod()?;
        if derive::is_finished(pod) || !object.metadata().deletion_timestamp.is_empty() {
            return None;
        }
        let mut conditions = pod.status.iter().flat_map(|status| &status.conditions);
        let ready = conditions.find(|condition| condition.is_readiness() && condition.is_true());
        let ready_since = ready.map(|ready| ready.last_transition_time.parse().map_or(0, jiff::Timestamp::as_second));
        Some(Self { node: derive::node_of(pod).unwrap_or_default().into(), ready_since })
    }
}

/// The inputs of one status.
pub(super) struct Inputs<'a> {
    pub(super) spec: &'a Value,
    /// The stored status.
    pub(super) previous: &'a Value,
    pub(super) replicas: &'a [&'a Replica],
    /// The time in Unix seconds.
    pub(super) now: i64,
}

impl Inputs<'_> {
    /// Returns the status of `object`.
    pub(super) fn status<'n>(&self, object: &Object, nodes: impl Iterator<Item = &'n Node>) -> Value {
        let (mut status, never_omitted): (Value, &[&str]) = match object.object_kind() {
            Kind::DaemonSet => (self.daemon_set(nodes), &DAEMON_SET_COUNTS),
            Kind::StatefulSet => (self.stateful_set(&object.metadata().name), &["replicas", "availableReplicas"]),
            _ => (self.deployment(), &[]),
        };
        if let Some(fields) = status.as_object_mut() {
            fields.retain(|name, value| *value != 0 || never_omitted.contains(&name.as_str()));
        }
        status["observedGeneration"] = object.metadata().generation.into();
        status
    }

    /// Returns when the next pod becomes available only because time passes.
    pub(super) fn next_available_at(&self) -> Option<i64> {
        self.replicas.iter().filter_map(|replica| self.available_at(replica)).filter(|time| *time > self.now).min()
    }

    fn available_at(&self, replica: &Replica) -> Option<i64> {
        let delay = self.spec["minReadySeconds"].as_i64().unwrap_or_default();
        // Without a delay, the clock that stamped the pod does not matter.
        replica.ready_since.map(|since| if delay > 0 { since.saturating_add(delay) } else { i64::MIN })
    }

    fn is_available(&self, replica: &Replica) -> bool {
        self.available_at(replica).is_some_and(|time| time <= self.now)
    }

    fn desired(&self) -> u64 {
        self.spec["replicas"].as_u64().unwrap_or(1)
    }

    fn count(&self, test: impl Fn(&Replica) -> bool) -> u64 {
        (self.replicas.iter().filter(|replica| test(replica)).count() as u64).min(self.desired())
    }

    fn replica_counts(&self) -> Value {
        let registered = self.count(|_| true);
        json!({
            "replicas": registered,
            "updatedReplicas": registered,
            "readyReplicas": self.count(|replica| replica.ready_since.is_some()),
            "availableReplicas": self.count(|replica| self.is_available(replica)),
        })
    }

    fn stateful_set(&self, name: &str) -> Value {
        let digest = Sha256::digest(self.spec["template"].to_string().as_bytes());
        let revision = format!("{name}-{}", data_encoding::HEXLOWER.encode(&digest[..5]));
        let mut status = self.replica_counts();
        status["currentReplicas"] = status["replicas"].clone();
        status["currentRevision"] = revision.as_str().into();
        status["updateRevision"] = revision.into();
        status
    }

    fn deployment(&self) -> Value {
        let (desired, available) = (self.desired(), self.count(|replica| self.is_available(replica)));
        let minimum = desired.saturating_sub(self.max_unavailable());
        let availability = match available >= minimum {
            true => ["True", "MinimumReplicasAvailable", "Deployment has minimum availability."],
            false => ["False", "MinimumReplicasUnavailable", "Deployment does not have minimum availability."],
        };
        let progress = match available == desired {
            true => ["True", "NewReplicaSetAvailable", "All replicas are registered and available."],
            false => {
                ["True", "ReplicaSetUpdated", "Waiting for pods that match the selector to register and be ready."]
            }
        };
        let mut status = self.replica_counts();
        status["unavailableReplicas"] = (desired - available).into();
        status["conditions"] =
            json!([self.condition("Available", availability), self.condition("Progressing", progress)]);
        status
    }

    /// Returns how many replicas an available Deployment may lack.
    fn max_unavailable(&self) -> u64 {
        let limits = &self.spec["strategy"]["rollingUpdate"];
        if limits.is_null() {
            return 0;
        }
        let hundredths = |limit: &Value| match limit.as_str().and_then(|text| text.strip_suffix('%')) {
            Some(percent) => percent.parse::<u64>().unwrap_or_default().saturating_mul(self.desired()),
            None => limit.as_u64().unwrap_or_default().saturating_mul(100),
        };
        match (hundredths(&limits["maxUnavailable"]) / 100, hundredths(&limits["maxSurge"])) {
            // Kubernetes allows one here, because a rollout could not start otherwise.
            (0, 0) => 1,
            (unavailable, _) => unavailable,
        }
    }

    /// Returns a Deployment's condition. Its times change only with its content.
    fn condition(&self, name: &str, [status, reason, message]: [&str; 3]) -> Value {
        let mut conditions = self.previous["conditions"].as_array().into_iter().flatten();
        let same_status = conditions.find(|old| old["type"] == name && old["status"] == status);
        let same_reason = same_status.filter(|old| old["reason"] == reason);
        let now = jiff::Timestamp::from_second(self.now).unwrap_or_default().to_string();
        let time =
            |old: Option<&Value>, field: &str| old.and_then(|old| old[field].as_str()).unwrap_or(&now).to_owned();
        json!({
            "type": name, "status": status, "reason": reason, "message": message,
            "lastTransitionTime": time(same_status, "lastTransitionTime"),
            "lastUpdateTime": time(same_reason, "lastUpdateTime"),
        })
    }

    /// Counts nodes. One pod is expected on each node that matches the template's `nodeSelector`.
    fn daemon_set<'n>(&self, nodes: impl Iterator<Item = &'n Node>) -> Value {
        let required = self.spec["template"]["spec"]["nodeSelector"].as_object();
        let eligible = nodes
            .filter_map(|node| node.metadata.as_ref())
            .filter(|node| required.into_iter().flatten().all(|(key, value)| node_label(node, key) == value.as_str()));
        let eligible: BTreeSet<&str> = eligible.map(|node| node.name.as_str()).collect();
        let count = |is_eligible: bool, test: &dyn Fn(&Replica) -> bool| {
            let nodes = self.replicas.iter().filter(|replica| test(replica)).map(|replica| &*replica.node);
            let nodes = nodes.filter(|node| !node.is_empty() && eligible.contains(node) == is_eligible);
            nodes.collect::<BTreeSet<&str>>().len()
        };
        let (scheduled, available) = (count(true, &|_| true), count(true, &|replica| self.is_available(replica)));
        json!({
            "desiredNumberScheduled": eligible.len(),
            "currentNumberScheduled": scheduled,
            "updatedNumberScheduled": scheduled,
            "numberMisscheduled": count(false, &|_| true),
            "numberReady": count(true, &|replica| replica.ready_since.is_some()),
            "numberAvailable": available,
            "numberUnavailable": eligible.len() - available,
        })
    }
}

/// Returns a node's label. Many manifests require the operating system label that a kubelet sets, so it has a default.
fn node_label<'a>(node: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    node.labels.get(key).map(String::as_str).or_else(|| (key == "kubernetes.io/os").then_some("linux"))
}
