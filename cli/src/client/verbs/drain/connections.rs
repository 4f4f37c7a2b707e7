//! `drain --wait-for-connections`: waits until the drained pods have no open TCP connection, or their grace period ends.
//!
//! Invariant: it never returns early for lack of an answer. A node that does not count may still have connections.

use super::caller::Caller;
use super::traffic::PodName;
use crate::client::failure::Failure;
use crate::client::fetch::{DEFAULT_CHUNK_SIZE, Filter};
use crate::client::kinds::PODS;
use crate::client::output::print;
use crate::client::progress::Progress;
use fairlead_proto::v1::{DataplaneRequest, OpenConnectionsQuery};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// The pause between two counts. Each makes the nodes read their whole connection tracking table.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits for the connections to the `drained` pods, at most until `grace_end`.
pub(super) async fn wait(caller: &Caller, drained: &BTreeSet<PodName>, grace_end: Instant) -> Result<(), Failure> {
    let mut busy = pods_by_node(caller, drained).await?;
    let progress = Progress::start("waiting for open connections");
    let mut status = String::new();
    loop {
        let counting = count_all(caller, &busy);
        // After the grace period the pods are gone, and a count of 0 would hide that their connections were reset.
        let Ok(counts) = tokio::time::timeout_at(grace_end, counting).await else { break };
        busy.retain(|node, _| counts.get(node) != Some(&Ok(0)));
        if busy.is_empty() {
            drop(progress);
            return print("no connection to the drained pods is open\n");
        }
        status = describe(&counts);
        progress.set(format!("waiting for open connections: {status}"));
        tokio::time::sleep_until(grace_end.min(Instant::now() + POLL_INTERVAL)).await;
        if Instant::now() >= grace_end {
            break;
        }
    }
    drop(progress);
    let last_count = if status.is_empty() { status } else { format!(" ({status})") };
    eprintln!("Warning: the grace period has ended, which resets any connection that is still open{last_count}");
    Ok(())
}

/// Returns `NAMESPACE/NAME` of those `drained` pods that still exist, by node.
async fn pods_by_node(caller: &Caller, drained: &BTreeSet<PodName>) -> Result<BTreeMap<String, Vec<String>>, Failure> {
    let mut by_node = BTreeMap::<_, Vec<_>>::new();
    for namespace in drained.iter().map(|(namespace, _)| namespace).collect::<BTreeSet<_>>() {
        let filter = Filter { namespace: namespace.clone(), chunk_size: DEFAULT_CHUNK_SIZE, ..Filter::default() };
        for object in caller.list_stored(&PODS, &filter).await? {
            let name = &object.metadata().name;
            let Some(spec) = object.as_pod().and_then(|pod| pod.spec.as_ref()) else { continue };
            if !spec.node_name.is_empty() && drained.contains(&(namespace.clone(), name.clone())) {
                by_node.entry(spec.node_name.clone()).or_default().push(format!("{namespace}/{name}"));
            }
        }
    }
    Ok(by_node)
}

/// The number of open connections on each node, or why it is unknown.
type Counts = BTreeMap<String, Result<u32, String>>;

async fn count_all(caller: &Caller, pods_by_node: &BTreeMap<String, Vec<String>>) -> Counts {
    let mut counts = Counts::new();
    for (node, pods) in pods_by_node {
        counts.insert(node.clone(), count(caller, node, pods).await);
    }
    counts
}

async fn count(caller: &Caller, node: &str, pods: &[String]) -> Result<u32, String> {
    let request = DataplaneRequest {
        node: node.to_owned(),
        open_connections: Some(OpenConnectionsQuery { pods: pods.to_vec() }),
        // This keeps an older agent from inspecting its rules instead.
        only_ejections: true,
        ..DataplaneRequest::default()
    };
    let response = caller.count_connections(request).await.map_err(|failure| failure.text_without_prefix())?;
    let answer = response.nodes.into_iter().find_map(|node| node.answer).ok_or("its agent does not answer")?;
    match answer.open_connections {
        Some(open) => Ok(open.connections),
        None if answer.error.is_empty() => Err("its agent or a server is too old to count them".to_owned()),
        None => Err(answer.error),
    }
}

fn describe(counts: &Counts) -> String {
    let describe_node = |(node, count): (&String, &Result<u32, String>)| match count {
        Ok(0) => None,
        Ok(count) => Some(format!("{count} on node {node}")),
        Err(reason) => Some(format!("unknown on node {node}: {reason}")),
    };
    counts.iter().filter_map(describe_node).collect::<Vec<_>>().join("; ")
}
