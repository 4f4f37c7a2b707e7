//! The operator workload: drains the nodes in turn and replaces their pods while clients keep connecting. Between
//! replacements it runs the node failure workload.
//!
//! Invariant: a pod is stopped only after `fairlead drain` reports that it gets no new connections. A refused
//! connection therefore proves that the drain returned too early.

use super::{Actor, Stage, dataplane, lease};
use crate::client::{pod_manifest, pod_name};
use crate::cluster::lock;
use crate::nemesis::process;
use crate::random::Random;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Grace period for a drained pod's connections. It is longer than any fault can delay the update to a node.
const GRACE: &str = "10s";
/// Delay between attempts of a command.
const AGAIN: Duration = Duration::from_millis(300);

/// Alternates pod replacements and node failures until one more of each has run after the fault phase.
pub async fn work(stage: Arc<Stage>, random: Random) {
    let mut actor = Actor::new(stage.clone(), random, 1);
    let (mut agent, mut generation, mut in_peace) = (1, 1, 0);
    for replaces in [true, false].into_iter().cycle() {
        if stage.is_stopped() || in_peace == 2 {
            return;
        }
        let peace = stage.is_at_peace();
        if replaces {
            replace(&stage, (agent, generation)).await;
            agent = agent % stage.cluster.agents + 1;
            generation = if agent == 1 { generation % 249 + 1 } else { generation };
        } else {
            lease::die(&mut actor).await;
        }
        in_peace += u8::from(peace);
    }
}

/// Drains a node, stops its pod, and starts the pod of the next generation.
async fn replace(stage: &Arc<Stage>, (agent, generation): (u8, u8)) {
    let node = format!("a{agent}");
    insist(stage, &["drain", "node", &node, "--grace", GRACE, "--timeout", "5s"]).await;
    if stage.is_stopped() {
        return;
    }
    dataplane::end_pod(stage, agent);
    insist(stage, &["drain", "node", &node, "--undo", "--timeout", "5s"]).await;
    let (name, path) = (pod_name("web", (agent, generation)), stage.cluster.dir.join("pod.json"));
    let begun = dataplane::begin_pod(stage, (agent, generation));
    let written = begun.and_then(|()| Ok(std::fs::write(&path, pod_manifest("web", (agent, generation)))?));
    if let Err(error) = written {
        return process::say(&format!("failed to start pod {name}: {error:#}"));
    }
    insist(stage, &["apply", "-f", &path.to_string_lossy()]).await;
    insist(stage, &["wait", &format!("pod/{name}"), "--for=condition=Ready", "--timeout=5s"]).await;
    if !stage.is_stopped() {
        stage.replaced.fetch_add(1, Ordering::Relaxed);
    }
}

/// Retries a CLI command until it succeeds or the run stops.
async fn insist(stage: &Arc<Stage>, words: &[&str]) {
    while !stage.is_stopped() {
        *lock(&stage.occupied) = words.join(" ");
        let Err(error) = process::command(&stage.cluster, words).await else { return };
        *lock(&stage.occupied) = format!("{error:#}");
        tokio::time::sleep(AGAIN).await;
    }
}
