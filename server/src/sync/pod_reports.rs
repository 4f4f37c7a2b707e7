//! Proposes agents' pod status reports to Raft.

use crate::pki::Identity;
use crate::raft::proposer::Proposer;
use fairlead_proto::convert::parse_ip;
use fairlead_proto::internal::v1::{ReportPods, ReportedPod, command};
use fairlead_proto::v1::{PodReadiness, PodStatusReport};
use std::time::Duration;
use tokio::sync::mpsc;

/// Maximum length of the reason of a pod's conditions.
const MAX_REASON_CHARS: usize = 128;

/// Proposes a node's pod reports in order.
///
/// This runs as a separate task from the node's stream, so that heartbeats are still read while there is no leader.
pub(super) async fn report_pods(proposer: Proposer, node: String, mut reports: mpsc::Receiver<PodStatusReport>) {
    let identity = Identity::Node(node.clone());
    while let Some(report) = reports.recv().await {
        let pods = report.pods.into_iter().map(to_reported_pod).collect();
        let command = command::Kind::ReportPods(ReportPods { node: node.clone(), pods });
        // Retry until the outcome is known, because a lost report would leave a dead pod among the endpoints.
        for attempt in 0_u32.. {
            // Boxed, because every idle node has this task.
            match Box::pin(proposer.propose_for(&identity, None, command.clone())).await {
                Ok(outcome) => {
                    if let Some(rejection) = outcome.rejection {
                        tracing::warn!(node, rejection = rejection.message, "pod report rejected");
                    }
                    break;
                }
                Err(error) if reports.is_closed() => {
                    tracing::warn!(node, %error, "dropping uncommitted pod report because its stream closed");
                    return;
                }
                Err(error) => {
                    tracing::warn!(node, %error, attempt, "pod report not committed; retrying");
                    tokio::time::sleep(Duration::from_millis(100 << attempt.min(4))).await;
                }
            }
        }
    }
}

fn to_reported_pod(pod: PodReadiness) -> ReportedPod {
    let is_usable = parse_ip(&pod.pod_ip).is_some_and(|address| !address.is_unspecified() && !address.is_multicast());
    ReportedPod {
        namespace: pod.namespace,
        name: pod.name,
        uid: pod.uid,
        ready: pod.ready,
        reason: pod.reason.chars().take(MAX_REASON_CHARS).collect(),
        message: pod.message,
        pod_ip: if is_usable { pod.pod_ip } else { String::new() },
        terminated: pod.terminated,
        dual_stack_host_ports: pod.dual_stack_host_ports,
    }
}
