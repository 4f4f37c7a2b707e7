//! The operator workload: drains the nodes in turn and replaces their pods while clients keep connecting. Between
//! replacements it runs the node failure workload.
//!
//! Invariant: a pod is stopped only after `fairlead drain` reports that it gets no new connections. A refused
//! connection therefore proves that the drain returned too early.

use super::{RunContext, Worker, dataplane, lease};
use crate::client::{pod_manifest, pod_name};
use crate::nemesis::process;
use crate::random::Random;
use fairlead_proto::lock::MutexExt as _;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::workload::operator::*;

/// Grace period for a drained pod's connections. It is longer than any fault can delay the update to a node.
const DRAIN_GRACE: &str = "10s";
/// Delay between attempts of a command.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// Alternates two pod replacements with one node failure, which takes longer, until one more of each has run after the
/// fault phase.
pub async fn run_operator(context: Arc<RunContext>, random: Random) {
    let mut worker = Worker::new(context.clone(), random, 1);
    let (mut agent, mut generation, mut steps_after_faults) = (1, 1, BTreeSet::new());
    for is_replacement in [true, true, false].into_iter().cycle() {
        if context.is_stopped() || steps_after_faults.len() == 2 {
            return;
        }
        if steps_after_faults.contains(&is_replacement) {
            continue;
        }
        let after_faults = context.have_faults_ended();
        if is_replacement {
            replace_pod(&context, agent, generation).await;
            agent = agent % context.cluster.agents + 1;
            generation = if agent == 1 { generation % 249 + 1 } else { generation };
        } else {
            lease::fail_and_recover_node(&mut worker).await;
        }
        steps_after_faults.extend(after_faults.then_some(is_replacement));
    }
}

/// Drains a node, stops its pod, and starts the pod of the next generation.
async fn replace_pod(context: &Arc<RunContext>, agent: u8, generation: u8) {
    let node = format!("a{agent}");
    run_until_success(context, &["drain", "node", &node, "--grace", DRAIN_GRACE, "--timeout", "5s"]).await;
    if context.is_stopped() {
        return;
    }
    dataplane::stop_pod(context, agent);
    run_until_success(context, &["drain", "node", &node, "--undo", "--timeout", "5s"]).await;
    let (name, path) = (pod_name("web", agent, generation), context.cluster.dir.join("pod.json"));
    let started = dataplane::start_pod(context, agent, generation);
    let written = started.and_then(|()| Ok(std::fs::write(&path, pod_manifest("web", agent, generation))?));
    if let Err(error) = written {
        return process::print_line(&format!("failed to start pod {name}: {error:#}"));
    }
    run_until_success(context, &["apply", "-f", &path.to_string_lossy()]).await;
    run_until_success(context, &["wait", &format!("pod/{name}"), "--for=condition=Ready", "--timeout=5s"]).await;
    if !context.is_stopped() {
        context.replaced.fetch_add(1, Ordering::Relaxed);
    }
}

/// Retries a CLI command until it succeeds or the run stops.
async fn run_until_success(context: &Arc<RunContext>, args: &[&str]) {
    while !context.is_stopped() {
        *context.occupied.locked() = args.join(" ");
        let Err(error) = process::run_cli(&context.cluster, args).await else { return };
        *context.occupied.locked() = format!("{error:#}");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
