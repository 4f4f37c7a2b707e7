//! The node failure workload: kills or pauses a node's agent, then restarts or resumes it. The node's endpoint must be
//! removed, stay removed while the node is silent, and return with the node.

use super::Worker;
use crate::cluster::lock;
use crate::hosts::Host;
use fairlead_proto::v1::Kind;
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::workload::lease::*;

/// The name of this workload's Service, which has one endpoint, and the `app` label of its pod.
pub const APP: &str = "lease";
/// Time limit for the endpoint to be removed or to return. This can take long while leaders change.
const POLL_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to keep the node down and poll after its endpoint was removed.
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

/// A period in which the node's agent was killed or paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeOutage {
    /// A time just after the agent stopped.
    pub died: u64,
    /// A time just before the agent was restarted or resumed.
    pub revived: u64,
    /// Whether the outage started after the fault phase had ended.
    pub peace: bool,
}

/// Stops the node's agent until its endpoint has been gone for a while, then restores it and waits for the endpoint.
pub async fn fail_and_recover_node(worker: &mut Worker) {
    let context = worker.stage.clone();
    let (cluster, host, peace) = (&context.cluster, context.cluster.lease_test_host(), context.have_faults_ended());
    *lock(&context.occupied) = format!("waiting for the endpoint of {}", host.name());
    let use_pause = worker.random.chance(50);
    if use_pause {
        cluster.pause(host)
    } else {
        cluster.kill(host)
    };
    let died = context.now();
    if poll_until(worker, false).await {
        let removed_at = tokio::time::Instant::now();
        while removed_at.elapsed() < HOLD_DURATION {
            poll_endpoint(worker).await;
        }
    }
    lock(&context.deaths).push(NodeOutage { died, revived: context.now(), peace });
    cluster.resume(host);
    if let Err(error) = cluster.start(host) {
        eprintln!("  failed to start {}: {error:#}", host.name());
    }
    poll_until(worker, true).await;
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
    lock(&worker.stage.sights).push(EndpointObservation { node, asked, answered, ready, lost });
    Some(ready)
}
