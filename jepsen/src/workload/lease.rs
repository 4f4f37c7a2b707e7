//! The node failure workload: kills or pauses a node's agent, then restarts or resumes it. The node's endpoint must be
//! removed, stay removed while the node is silent, and return with the node.

use super::Actor;
use crate::cluster::lock;
use crate::hosts::Host;
use fairlead_proto::v1::Kind;
use std::time::Duration;

/// The name of this workload's Service, which has one endpoint, and the `app` label of its pod.
pub const APP: &str = "lease";
/// Time limit for the endpoint to be removed or to return. This can take long while leaders change.
const PATIENCE: Duration = Duration::from_secs(15);
/// How long to keep the node down and poll after its endpoint was removed.
const GONE: Duration = Duration::from_millis(700);
const BETWEEN: Duration = Duration::from_millis(60);

/// The endpoint's state according to one linearizable read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sight {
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
pub struct Death {
    /// A time just after the agent stopped.
    pub died: u64,
    /// A time just before the agent was restarted or resumed.
    pub revived: u64,
    /// Whether the outage started after the fault phase had ended.
    pub peace: bool,
}

/// Stops the node's agent until its endpoint has been gone for a while, then restores it and waits for the endpoint.
pub async fn die(actor: &mut Actor) {
    let stage = actor.stage.clone();
    let (cluster, host, peace) = (&stage.cluster, stage.cluster.frail(), stage.is_at_peace());
    *lock(&stage.occupied) = format!("waiting for the endpoint of {}", host.name());
    let stands_still = actor.random.chance(50);
    if stands_still {
        cluster.pause(host)
    } else {
        cluster.kill(host)
    };
    let died = stage.now();
    if look_until(actor, false).await {
        let gone = tokio::time::Instant::now();
        while gone.elapsed() < GONE {
            look(actor).await;
        }
    }
    lock(&stage.deaths).push(Death { died, revived: stage.now(), peace });
    cluster.resume(host);
    if let Err(error) = cluster.start(host) {
        eprintln!("  failed to start {}: {error:#}", host.name());
    }
    look_until(actor, true).await;
}

/// Polls until the endpoint's readiness equals `ready`. Returns `false` on timeout or if the run stops.
async fn look_until(actor: &mut Actor, ready: bool) -> bool {
    let begun = tokio::time::Instant::now();
    while begun.elapsed() < PATIENCE && !actor.stage.is_stopped() {
        if look(actor).await == Some(ready) {
            return true;
        }
    }
    false
}

/// Reads the endpoints from a random server and records the observation. Returns whether the endpoint is ready.
async fn look(actor: &mut Actor) -> Option<bool> {
    tokio::time::sleep(BETWEEN).await;
    actor.roam();
    let Host::Server(node) = actor.client.host else { return None };
    let asked = actor.stage.now();
    let (records, _) = actor.client.list((Kind::Endpoints, "default")).await.ok()?;
    let answered = actor.stage.now();
    let (mut ready, mut lost) = (false, Vec::new());
    for record in records.iter().filter_map(|object| object.as_endpoints()) {
        if record.metadata.as_ref().is_some_and(|metadata| metadata.name == APP) {
            ready = record.endpoints.iter().any(|endpoint| endpoint.ready);
        } else {
            lost.extend(record.endpoints.iter().filter(|one| one.lost).map(|one| one.node_name.clone()));
        }
    }
    lock(&actor.stage.sights).push(Sight { node, asked, answered, ready, lost });
    Some(ready)
}
