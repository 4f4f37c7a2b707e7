//! `uncordon` and `drain --undo`: return nodes to service, with the pods of their workloads.
//!
//! A pod that is marked for deletion cannot be restored. It is deleted instead, and its agent creates it again. The
//! servers see from the node's record of drained pods that its connections are to be kept meanwhile.
//!
//! Invariant: a node is reported as back in service only when the recorded pods are ready, and every live node has
//! programmed that. The record lasts until then, so a command that is repeated waits for the same pods.

use super::{Drain, set_drain_mark};
use crate::client::failure::Failure;
use crate::client::output::print;
use crate::client::programmed;
use crate::client::progress::Progress;
use fairlead_proto::model::annotations::DRAIN;
use fairlead_proto::model::workload::WorkloadAnnotations;
use fairlead_proto::v1::{Condition, Object};
use fairlead_proto::view::NamespacedName;
use fairlead_server::internal::{drained_pods, set_drained_pods};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The pause between two looks at the pods.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The reason of a pod that its own agent reports as not ready.
const FAILS_PROBES: &str = "ContainersNotReady";

/// What the end of a drain waits for.
#[derive(Clone, Copy)]
pub(super) struct Wait {
    pub timeout: Duration,
    /// If false, only the nodes' rules are awaited.
    pub for_pods: bool,
}

/// Ends the drain of `nodes`. One whose pods do not return does not keep the others from it.
pub(super) async fn run(drain: &Drain<'_>, nodes: &[&str], wait: Wait) -> Result<(), Failure> {
    for node in nodes {
        drain.require_node(node).await?;
    }
    let mut returning = Vec::new();
    for node in nodes {
        returning.push(ReturningNode::begin(drain, node).await?);
    }
    let deadline = Instant::now() + wait.timeout;
    let mut failures = Vec::new();
    for node in returning {
        failures.extend(node.finish(wait, deadline).await.err());
    }
    Failure::combine(failures)
}

/// Adds those of `pods` to a node's record that are expected to return: the pods of workloads, which their agent creates
/// again, unless they fail their probes already. A standby database, for example, may never pass its probe.
pub(super) fn record_pods<'a>(node: &mut Object, pods: impl Iterator<Item = &'a Object>) {
    let fails_probes = |pod: &Object| readiness(pod).is_some_and(|it| !it.is_true() && it.reason == FAILS_PROBES);
    let mut recorded = drained_pods(node.metadata());
    recorded.extend(pods.filter(|pod| is_workload(pod) && !fails_probes(pod)).map(name_of));
    if let Some(metadata) = node.metadata_mut() {
        set_drained_pods(metadata, &recorded);
    }
}

/// A node whose drain mark has been cleared.
struct ReturningNode<'a> {
    drain: &'a Drain<'a>,
    name: &'a str,
    /// The pods to wait for.
    awaited: BTreeSet<NamespacedName>,
    /// The revision of the latest write.
    revision: u64,
}

impl<'a> ReturningNode<'a> {
    /// Clears the node's mark, and lets its agent replace the terminating pods.
    async fn begin(drain: &'a Drain<'a>, name: &'a str) -> Result<Self, Failure> {
        let pods = match drain.stored_pods_on(name).await {
            // Ending a drain needs no right to list pods.
            Err(failure) if failure.is_forbidden() => None,
            pods => Some(pods?),
        };
        let terminating = || pods.iter().flatten().filter(|pod| is_terminating(pod));
        let clear_mark = |node: &mut Object| {
            // kubectl's cordon or an older release has recorded nothing.
            if node.metadata().annotations.contains_key(DRAIN) {
                record_pods(node, terminating());
            }
            set_drain_mark(node, false);
        };
        let (node, revision) = drain.update_node(name, clear_mark).await?;
        let mut returning = Self { drain, name, awaited: drained_pods(node.metadata()), revision };
        if pods.is_none() {
            eprintln!("Warning: not waiting for the pods on node {name}, because you may not list pods");
            returning.awaited.clear();
        }
        for pod in terminating() {
            if returning.awaited.contains(&name_of(pod)) {
                returning.delete(pod).await?;
            } else if !is_workload(pod) {
                eprintln!(
                    "Warning: pod {} is still terminating, and does not return because it is not a workload of node {name}",
                    name_of(pod)
                );
            }
        }
        Ok(returning)
    }

    async fn delete(&mut self, pod: &Object) -> Result<(), Failure> {
        let metadata = pod.metadata();
        match self.drain.caller.delete_pod(&(metadata.namespace.clone(), metadata.name.clone()), &metadata.uid, 0).await
        {
            Ok((_, revision)) => self.revision = revision,
            // Its grace period has just ended, or its workload has restarted.
            Err(failure) if failure.is_not_found() || failure.is_conflict() => {}
            Err(failure) if failure.is_forbidden() => {
                let name = name_of(pod);
                eprintln!("Warning: pod {name} returns only after its grace period, because you may not delete it");
            }
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    /// Waits for the pods and for the nodes' rules, and removes the record.
    async fn finish(self, wait: Wait, deadline: Instant) -> Result<(), Failure> {
        let session = self.drain.session;
        if wait.for_pods {
            self.wait_for_pods(deadline).await?;
        } else {
            // A node that learned of the deletions only after the record is gone would cut the pods' connections.
            programmed::wait(session, self.revision, wait.timeout).await?;
        }
        let remove_record = |node: &mut Object| {
            // Another drain may have begun, whose record this is.
            if let Some(metadata) = node.metadata_mut().filter(|metadata| !metadata.annotations.contains_key(DRAIN)) {
                set_drained_pods(metadata, &BTreeSet::new());
            }
        };
        // This revision is no older than the one at which the pods were ready.
        let (_, revision) = self.drain.update_node(self.name, remove_record).await?;
        programmed::wait(session, revision, wait.timeout).await?;
        for pod in self.awaited.iter().filter(|_| wait.for_pods) {
            print(&format!("pod/{} ready in {} namespace\n", pod.name, pod.namespace))?;
        }
        print(&format!("node/{} back in service\n", self.name))
    }

    async fn wait_for_pods(&self, deadline: Instant) -> Result<(), Failure> {
        if self.awaited.is_empty() {
            return Ok(());
        }
        let node = self.name;
        let progress = Progress::start(&format!("waiting for the pods on node {node}"));
        loop {
            let missing = describe_missing(&self.awaited, &self.drain.stored_pods_on(node).await?);
            let Some(first) = missing.first() else { return Ok(()) };
            if Instant::now() >= deadline {
                return Err(Failure::local(format!(
                    "node {node} is no longer drained, but timed out waiting for its pods:\n  {}\n\
                     `fairlead check` says why a workload does not run. Repeat the command to wait again, or add \
                     --no-wait if they are not meant to return",
                    missing.join("\n  ")
                )));
            }
            progress.set(format!(
                "waiting for {} of {} pods on node {node}: {first}",
                missing.len(),
                self.awaited.len()
            ));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Says of each `awaited` pod that is not in service why. `pods` are those of its node.
fn describe_missing(awaited: &BTreeSet<NamespacedName>, pods: &[Object]) -> Vec<String> {
    let describe = |name: &NamespacedName| {
        let Some(pod) = pods.iter().find(|pod| name_of(pod) == *name) else {
            return Some(format!("pod {name} does not exist: its workload or the node's agent is not running"));
        };
        match readiness(pod) {
            _ if is_terminating(pod) => Some(format!("pod {name} is still terminating")),
            Some(condition) if condition.is_true() => None,
            Some(condition) => Some(format!("pod {name} is not ready: {}", condition.message)),
            None => Some(format!("pod {name} has not been probed yet")),
        }
    };
    awaited.iter().filter_map(describe).collect()
}

fn name_of(pod: &Object) -> NamespacedName {
    NamespacedName::new(&pod.metadata().namespace, &pod.metadata().name)
}

fn is_workload(pod: &Object) -> bool {
    WorkloadAnnotations::parse(&pod.metadata().annotations).is_some()
}

pub(super) fn is_terminating(pod: &Object) -> bool {
    !pod.metadata().deletion_timestamp.is_empty()
}

fn readiness(pod: &Object) -> Option<&Condition> {
    pod.as_pod()?.status.as_ref()?.conditions.iter().find(|condition| condition.is_readiness())
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::model::workload::{HASH, MIRROR, ORIGIN, SOURCE};
    use fairlead_proto::v1::{Node, ObjectMeta, Pod, PodStatus};

    /// Returns a workload's pod, which is ready unless there is a `reason`.
    fn pod(name: &str, reason: &str) -> Object {
        let annotations = [SOURCE, HASH, MIRROR, ORIGIN].map(|key| (key.to_owned(), "file".to_owned())).into();
        let metadata = ObjectMeta { namespace: "default".into(), name: name.into(), annotations, ..Default::default() };
        let condition = Condition {
            r#type: "Ready".into(),
            status: if reason.is_empty() { "True" } else { "False" }.into(),
            reason: reason.into(),
            message: "HTTP 503".into(),
            ..Condition::default()
        };
        let status = PodStatus { conditions: vec![condition], ..PodStatus::default() };
        Pod { metadata: Some(metadata), status: Some(status), ..Pod::default() }.into()
    }

    #[test]
    fn records_the_workloads_that_do_not_fail_their_probes() {
        let mut applied = pod("applied", "");
        applied.metadata_mut().unwrap().annotations.clear();
        let mut node = Object::from(Node { metadata: Some(ObjectMeta::default()), ..Node::default() });
        record_pods(&mut node, [pod("web", ""), pod("standby", FAILS_PROBES), applied].iter());
        record_pods(&mut node, [pod("rebooting", "NodeShutdown")].iter());
        let recorded: Vec<String> = drained_pods(node.metadata()).into_iter().map(|pod| pod.name).collect();
        assert_eq!(recorded, ["rebooting", "web"]);
    }

    #[test]
    fn only_a_ready_pod_that_is_not_terminating_has_returned() {
        let mut old = pod("c", "");
        old.metadata_mut().unwrap().deletion_timestamp = "2026-01-01T00:00:00Z".into();
        let awaited = ["a", "b", "c", "d"].map(|name| NamespacedName::new("default", name)).into();
        assert_eq!(
            describe_missing(&awaited, &[pod("a", ""), pod("b", FAILS_PROBES), old, pod("other", FAILS_PROBES)]),
            [
                "pod default/b is not ready: HTTP 503",
                "pod default/c is still terminating",
                "pod default/d does not exist: its workload or the node's agent is not running",
            ]
        );
    }
}
