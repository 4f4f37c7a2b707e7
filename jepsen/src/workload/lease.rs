//! The node failure workload: kills or pauses a node's agent and stops its pod, then restores both. The node's endpoint
//! must be removed, stay removed while the node is silent, and return with the node. It must not be removed while only
//! the agent is stopped.

use super::failover::changes::View;
use super::{Worker, dataplane};
use crate::hosts::Host;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::model::host::stored_report;
use fairlead_proto::v1::Kind;
use std::time::Duration;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::workload::lease::*;

/// The name of this workload's Service, which has one endpoint, and the `app` label of its pod.
pub const APP: &str = "lease";
/// Time limit for the endpoint to be removed or to return. This can take long while leaders change.
const POLL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to keep the node down and poll after the cluster has reacted.
const HOLD_DURATION: Duration = Duration::from_millis(700);
const POLL_INTERVAL: Duration = Duration::from_millis(60);

/// The endpoint's state according to one linearizable read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointObservation {
    /// The server that was queried, numbered from 1.
    pub node: u8,
    /// When the request was sent.
    pub asked: u64,
    /// When the response arrived.
    pub answered: u64,
    /// Whether the endpoint was ready.
    pub ready: bool,
    /// The nodes of other Services' endpoints that were declared dead. Must always be empty.
    pub lost: Vec<String>,
}

/// A period in which the node's agent was killed or paused. Its pod was stopped too, if the servers check hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeOutage {
    /// A time just after the node stopped.
    pub died: u64,
    /// A time just before the agent was restarted or resumed.
    pub revived: u64,
    /// Whether the outage started after the fault phase had ended.
    pub peace: bool,
}

/// A period after the fault phase in which the node's agent was killed or paused, but its pod accepted connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SilentAgent {
    /// A time just after the agent stopped.
    pub began: u64,
    /// A time just before the pod stopped.
    pub ended: u64,
    /// Whether the Node was marked not ready in time.
    pub marked_not_ready: bool,
}

/// Stops the node's agent and pod until its endpoint has been gone for a while, then restores them and waits for the
/// endpoint. After the fault phase, the pod outlives the agent's lease in half of the runs.
pub async fn fail_and_recover_node(worker: &mut Worker) {
    let context = worker.stage.clone();
    let (cluster, host, peace) = (&context.cluster, context.cluster.lease_test_host(), context.have_faults_ended());
    *context.occupied.locked() = format!("waiting for the endpoint of {}", host.name());
    // Without host checks, the endpoint must be removed even though its pod keeps running.
    let stops_pod = !cluster.detection.lease_only;
    let pod_outlives_lease = stops_pod
        && peace
        && worker.random.chance(50)
        && poll_until(worker, true).await
        && allows_host_checks(worker, host).await;
    let use_pause = worker.random.chance(50);
    if use_pause {
        cluster.pause(host)
    } else {
        cluster.kill(host)
    };
    if pod_outlives_lease {
        observe_silent_agent(worker, host).await;
    }
    if stops_pod {
        dataplane::stop_pod(&context, cluster.agents + 1);
    }
    let died = context.now();
    if poll_until(worker, false).await {
        hold(worker).await;
    }
    context.deaths.locked().push(NodeOutage { died, revived: context.now(), peace });
    cluster.resume(host);
    let pod_started = if stops_pod { dataplane::start_pod(&context, cluster.agents + 1, 0) } else { Ok(()) };
    if let Err(error) = pod_started.and(cluster.start(host)) {
        eprintln!("  failed to start {}: {error:#}", host.name());
    }
    poll_until(worker, true).await;
}

/// Returns whether the servers know that they may check the node's host. During an upgrade they do not know it yet.
async fn allows_host_checks(worker: &mut Worker, host: Host) -> bool {
    let Ok((nodes, _)) = worker.client.list_objects(Kind::Node, "").await else { return false };
    let node = nodes.iter().find(|node| node.metadata().name == host.name()).and_then(|node| node.as_node());
    node.and_then(|node| stored_report(node).failover).is_some_and(|support| support.host_checks)
}

/// Polls the endpoint until the Node has been not ready for a while, and records the period.
async fn observe_silent_agent(worker: &mut Worker, host: Host) {
    let context = worker.stage.clone();
    let (began, started, mut marked_not_ready) = (context.now(), tokio::time::Instant::now(), false);
    while !marked_not_ready && started.elapsed() < POLL_TIMEOUT {
        poll_endpoint(worker).await;
        marked_not_ready = View::latest(&context.failover.changes.locked()).outages.contains_key(&host.name());
    }
    hold(worker).await;
    context.silences.locked().push(SilentAgent { began, ended: context.now(), marked_not_ready });
}

/// Polls the endpoint for [`HOLD_DURATION`].
async fn hold(worker: &mut Worker) {
    let started = tokio::time::Instant::now();
    while started.elapsed() < HOLD_DURATION {
        poll_endpoint(worker).await;
    }
}

/// Polls until the endpoint's readiness equals `ready`. Returns `false` on timeout or if the run stops.
async fn poll_until(worker: &mut Worker, ready: bool) -> bool {
    let started = tokio::time::Instant::now();
    while started.elapsed() < POLL_TIMEOUT && !worker.stage.is_stopped() {
        if poll_endpoint(worker).await == Some(ready) {
            return true;
        }
    }
    false
}

/// Reads the endpoints from a random server and records the observation. Returns whether the endpoint is ready.
async fn poll_endpoint(worker: &mut Worker) -> Option<bool> {
    tokio::time::sleep(POLL_INTERVAL).await;
    worker.switch_to_random_server();
    let Host::Server(node) = worker.client.host else { return None };
    let asked = worker.stage.now();
    let (records, _) = worker.client.list_objects(Kind::Endpoints, "default").await.ok()?;
    let answered = worker.stage.now();
    let (mut ready, mut lost) = (false, Vec::new());
    for record in records.iter().filter_map(|object| object.as_endpoints()) {
        if record.metadata.as_ref().is_some_and(|metadata| metadata.name == APP) {
            ready = record.endpoints.iter().any(|endpoint| endpoint.ready);
        } else {
            lost.extend(
                record
                    .endpoints
                    .iter()
                    .filter(|other_endpoint| other_endpoint.lost)
                    .map(|other_endpoint| other_endpoint.node_name.clone()),
            );
        }
    }
    worker.stage.sights.locked().push(EndpointObservation { node, asked, answered, ready, lost });
    Some(ready)
}
