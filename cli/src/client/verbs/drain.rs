//! The `drain` command: stops new connections to pods, or to all pods on a node. Open connections continue until the
//! grace period ends. A node's LoadBalancer addresses move in the same revision that marks it. The command returns once
//! every node has programmed the change, and the addresses that moved have been announced.
//!
//! Invariant: it names every way by which new connections may still reach a drained pod. If a node lags or has stopped
//! sending heartbeats, a Service has no other endpoint, or an address has no other node, it exits with 1. Clients that
//! bypass a LoadBalancer get only a warning. A drain that would leave a Service's clients without any endpoint is
//! refused before anything is changed.

mod caller;
mod connections;
pub mod cordon;
mod traffic;
mod undo;

use crate::client::failure::Failure;
use crate::client::fetch::{DEFAULT_CHUNK_SIZE, Filter};
use crate::client::kinds::{ENDPOINTS, NODES, PODS, Resource, SERVICES};
use crate::client::output::print;
use crate::client::targets::{self, Targets};
use crate::client::{Session, programmed};
use crate::options::{GlobalOptions, duration};
use caller::Caller;
use clap::Args;
use fairlead_proto::model::{Key, annotations};
use fairlead_proto::v1::{Kind, Object, WriteEffect, object};
use fairlead_server::machine::internal::{DRAINED_BY_ITSELF, is_outside_machine};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;
use traffic::{
    ON_SAME_NODE, PodName, RemainingTraffic, describe_pods_in_use, loses_last_endpoint, moved_addresses,
    ties_clients_to_a_node,
};

/// Maximum number of attempts to update a node when concurrent writes conflict.
const MAX_ATTEMPTS: u32 = 8;

/// Flags of `drain`.
#[derive(Args, Debug)]
pub struct DrainArgs {
    /// What to drain: the names of hosts, or pod NAME…, node NAME…, pod/NAME or node/NAME
    #[arg(value_name = "[KIND] NAME", required = true)]
    targets: Vec<String>,
    /// How long open connections may continue before the pods are deleted, such as 30s or 5m; less than 1s counts as 1s
    #[arg(long, default_value = "30s", value_parser = duration::parse)]
    grace: Duration,
    /// Maximum time to wait for all nodes to program the change, and with --undo for the pods to be ready; 0 checks
    /// once, and a negative value waits up to a week
    #[arg(long, default_value = "30s", value_parser = duration::parse_wait, allow_hyphen_values = true)]
    timeout: Duration,
    /// Return drained nodes to service, and wait until the pods of their workloads are ready and in use again
    #[arg(long)]
    undo: bool,
    /// With --undo, do not wait for the pods, as when a workload was removed during the drain
    #[arg(long, requires = "undo")]
    no_wait: bool,
    /// Return only when the pods have no open TCP connection, or the grace period has ended
    #[arg(long, conflicts_with = "undo")]
    wait_for_connections: bool,
    /// Drain even the last endpoints of a Service
    #[arg(long, conflicts_with = "undo")]
    force: bool,
}

/// Runs `drain`.
///
/// # Errors
/// Returns every failure that occurred. After an error, new connections may still reach the pods.
pub async fn run(global: &GlobalOptions, args: &DrainArgs) -> Result<(), Failure> {
    let targets = parse_targets(&args.targets)?;
    let (mut pods, mut nodes) = (Vec::new(), Vec::new());
    if targets.named.is_empty() {
        return Err(targets::no_resources_failure());
    }
    for (resource, name) in &targets.named {
        match resource.kind {
            Kind::Pod => pods.push(name.as_str()),
            Kind::Node => nodes.push(name.as_str()),
            _ => {
                return Err(Failure::local(format!(
                    "cannot drain {}: only pods and nodes can be drained",
                    resource.plural
                )));
            }
        }
    }
    if args.undo && !pods.is_empty() {
        return Err(Failure::local(
            "--undo applies only to nodes; a pod that is marked for deletion cannot be restored",
        ));
    }
    let caller = &Caller::new(global, &nodes)?;
    let drain = Drain { caller, session: caller.session(), grace: Some(args.grace) };
    if args.undo {
        return undo::run(&drain, &nodes, undo::Wait { timeout: args.timeout, for_pods: !args.no_wait }).await;
    }
    let leaving = drain.find_pods(&pods, &nodes).await?;
    if !args.force {
        drain.require_other_endpoints(&leaving).await?;
    }
    let grace_end = Instant::now() + Duration::from_secs(grace_seconds(args.grace).into());
    let drained = drain.run(&pods, &nodes, args.timeout).await?;
    if args.wait_for_connections {
        connections::wait(caller, &drained, grace_end).await?;
    }
    Ok(())
}

/// Like [`Targets::parse`], but names without a kind are those of nodes.
fn parse_targets(arguments: &[String]) -> Result<Targets, Failure> {
    let starts_with_kind = match arguments {
        // A host may have the name of a kind that cannot be drained, such as `pool`.
        [only] => Resource::parse(only).is_ok_and(|resource| matches!(resource.kind, Kind::Node | Kind::Pod)),
        [first, ..] => Resource::parse(first).is_ok(),
        [] => false,
    };
    if starts_with_kind || arguments.iter().any(|word| word.contains(['/', ','])) {
        return Targets::parse(arguments);
    }
    Targets::parse(&[&[NODES.singular.to_owned()], arguments].concat())
}

/// A grace period of 0 would delete a pod immediately and cut its connections.
fn grace_seconds(grace: Duration) -> u32 {
    u32::try_from(grace.as_secs_f64().ceil() as u64).unwrap_or(u32::MAX).max(1)
}

struct Drain<'a> {
    caller: &'a Caller,
    session: &'a Session,
    /// The time after which the pods are deleted. `None` for a cordon, which keeps them.
    grace: Option<Duration>,
}

impl Drain<'_> {
    /// Returns the pods to drain. Fails if a target does not exist.
    async fn find_pods(&self, pods: &[&str], nodes: &[&str]) -> Result<BTreeSet<PodName>, Failure> {
        let mut leaving = BTreeSet::new();
        for &name in pods {
            self.caller.get_object(&Key::new(Kind::Pod, self.session.namespace.as_str(), name)).await?;
            leaving.insert((self.session.namespace.clone(), name.to_owned()));
        }
        for &name in nodes {
            self.require_node(name).await?;
            leaving.extend(self.pods_on_node(name).await?);
        }
        Ok(leaving)
    }

    /// Fails if there is no such node. The name may be a pod's or a Service's, because the kind can be left out.
    async fn require_node(&self, name: &str) -> Result<(), Failure> {
        match self.caller.get_object(&Key::new(Kind::Node, "", name)).await {
            Err(failure) if failure.is_not_found() => {
                let hint =
                    "hint: `fairlead get hosts` lists the hosts; a pod is drained with `fairlead drain pod NAME`";
                Err(Failure::Multiple(vec![failure, Failure::Plain(hint.to_owned())]))
            }
            result => result.map(drop),
        }
    }

    /// Fails if the clients of a Service would have no endpoint left.
    async fn require_other_endpoints(&self, leaving: &BTreeSet<PodName>) -> Result<(), Failure> {
        let mut failures = Vec::new();
        for namespace in leaving.iter().map(|(namespace, _)| namespace).collect::<BTreeSet<_>>() {
            let filter = Filter { namespace: namespace.clone(), chunk_size: DEFAULT_CHUNK_SIZE, ..Filter::default() };
            let mut local = self.caller.list_stored(&SERVICES, &filter).await?;
            local.retain(|object| {
                let spec = object.as_service().and_then(|service| service.spec.as_ref());
                spec.is_some_and(ties_clients_to_a_node)
            });
            for record in self.caller.list_stored(&ENDPOINTS, &filter).await? {
                let is_local = local.iter().any(|service| service.metadata().name == record.metadata().name);
                if record.as_endpoints().is_some_and(|record| loses_last_endpoint(record, leaving, is_local)) {
                    let qualifier = if is_local { ON_SAME_NODE } else { "" };
                    failures.push(Failure::local(format!(
                        "service {} has no other ready endpoint{qualifier}, so nothing was changed; start another \
                         replica, or pass --force",
                        record.key().path()
                    )));
                }
            }
        }
        Failure::combine(failures)
    }

    /// Drains the pods and the nodes, and returns all pods that this has marked.
    async fn run(&self, pods: &[&str], nodes: &[&str], timeout: Duration) -> Result<BTreeSet<PodName>, Failure> {
        let mut revision = 0;
        let mut failures = Vec::new();
        // Mark the nodes first: the mark changes all of a node's endpoints at once, and also covers pods created later.
        let mut marked_nodes = Vec::new();
        for node in nodes {
            match self.mark_node(node).await {
                Ok(write_revision) => {
                    revision = revision.max(write_revision);
                    marked_nodes.push(*node);
                }
                Err(failure) => failures.push(failure),
            }
        }
        let mut to_drain: Vec<PodName> =
            pods.iter().map(|name| (self.session.namespace.clone(), (*name).to_owned())).collect();
        for node in &marked_nodes {
            to_drain.extend(
                self.pods_on_node(node).await?.into_iter().filter(|pod| !to_drain.contains(pod)).collect::<Vec<_>>(),
            );
        }
        let mut drained = BTreeSet::new();
        for pod in to_drain {
            let Some(grace) = self.grace else {
                drained.insert(pod);
                continue;
            };
            match self.terminate_pod(&pod, grace).await {
                Ok(write_revision) => {
                    revision = revision.max(write_revision);
                    drained.insert(pod);
                }
                // A pod that was found through its node and has been deleted since needs no drain.
                Err(failure) if failure.is_not_found() && !nodes.is_empty() && !pods.contains(&pod.1.as_str()) => {}
                Err(failure) => failures.push(failure),
            }
        }
        let mut exception = "";
        if revision > 0 {
            let mut moved = BTreeSet::new();
            let mut remaining = Vec::new();
            match programmed::wait_strict(self.session, revision, timeout).await {
                Ok(_) => remaining = self.remaining_traffic(&drained, &mut moved).await?,
                Err(failure) => failures.push(failure),
            }
            for traffic in remaining {
                match traffic {
                    RemainingTraffic::Clients(message) => failures.push(Failure::local(message)),
                    RemainingTraffic::BypassingLoadBalancer(message) => {
                        eprintln!("Warning: {message}");
                        exception = ", except as warned";
                    }
                }
            }
            failures.extend(self.addresses_still_on(&marked_nodes, &mut moved).await?);
            if !moved.is_empty() {
                programmed::wait_for_announcements(moved.len()).await;
            }
        }
        Failure::combine(failures)?;
        print(&format!(
            "drained: no node sends new connections to the drained pods{exception} (revision {revision})\n"
        ))?;
        Ok(drained)
    }

    /// Marks a node as drained, and records the pods that have to return. Returns the revision of the change.
    async fn mark_node(&self, name: &str) -> Result<u64, Failure> {
        let pods = self.stored_pods_on(name).await?;
        let mark = |node: &mut Object| {
            set_drain_mark(node, true);
            undo::record_pods(node, pods.iter().filter(|pod| !undo::is_terminating(pod)));
        };
        let (_, revision) = self.update_node(name, mark).await?;
        let state = if self.grace.is_some() { "draining" } else { "cordoned" };
        print(&format!("node/{name} {state}\n"))?;
        Ok(revision)
    }

    /// Applies `change` to a node. Returns the result, and the revision at which it is in effect.
    async fn update_node(&self, name: &str, change: impl Fn(&mut Object)) -> Result<(Object, u64), Failure> {
        let key = Key::new(Kind::Node, "", name);
        let mut attempt = 1;
        loop {
            let mut object = self.caller.get_object(&key).await?;
            change(&mut object);
            match self.caller.update_node(&object).await {
                Ok(revision) => return Ok((object, revision)),
                Err(failure) if failure.is_conflict() && attempt < MAX_ATTEMPTS => attempt += 1,
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Returns the pods that a drain of `node` takes out of service. A machine that the node only probes is not among them.
    async fn stored_pods_on(&self, node: &str) -> Result<Vec<Object>, Failure> {
        let filter =
            Filter { fields: format!("spec.nodeName={node}"), chunk_size: DEFAULT_CHUNK_SIZE, ..Filter::default() };
        let mut pods = self.caller.list_stored(&PODS, &filter).await?;
        let node = self.caller.get_object(&Key::new(Kind::Node, "", node)).await?;
        let is_outside =
            |pod: &Object| pod.as_pod().zip(node.as_node()).is_some_and(|(pod, node)| is_outside_machine(pod, node));
        pods.retain(|pod| !is_outside(pod));
        Ok(pods)
    }

    async fn pods_on_node(&self, node: &str) -> Result<Vec<PodName>, Failure> {
        let pods = self.stored_pods_on(node).await?;
        Ok(pods
            .iter()
            .map(Object::metadata)
            .map(|metadata| (metadata.namespace.clone(), metadata.name.clone()))
            .collect())
    }

    /// Marks a pod for deletion. Returns the revision at which the change is in effect.
    async fn terminate_pod(&self, pod: &PodName, grace: Duration) -> Result<u64, Failure> {
        let ((namespace, name), seconds) = (pod, i64::from(grace_seconds(grace)));
        let (effect, revision) = self.caller.delete_pod(pod, "", seconds).await?;
        print(&match effect {
            WriteEffect::Unchanged if matches!(self.caller, Caller::Node(_)) => {
                format!("pod/{name} out of service in {namespace} namespace; it stays, because a user has created it\n")
            }
            WriteEffect::Terminating => {
                format!("pod/{name} terminating in {namespace} namespace (grace {seconds}s)\n")
            }
            _ => format!("pod/{name} deleted from {namespace} namespace immediately: no live agent manages it\n"),
        })?;
        Ok(revision)
    }

    /// Returns a failure for each LoadBalancer address that one of `nodes` still announces. Adds those that have left
    /// them to `moved`.
    async fn addresses_still_on(&self, nodes: &[&str], moved: &mut BTreeSet<String>) -> Result<Vec<Failure>, Failure> {
        if nodes.is_empty() {
            return Ok(Vec::new());
        }
        let fields = "spec.type=LoadBalancer".to_owned();
        let filter = Filter { fields, chunk_size: DEFAULT_CHUNK_SIZE, ..Filter::default() };
        let mut failures = Vec::new();
        for object in self.caller.list_stored(&SERVICES, &filter).await? {
            for assignment in object.as_service().iter().flat_map(|service| &service.assignments) {
                moved.extend(nodes.contains(&assignment.former_owner.as_str()).then(|| assignment.ip.clone()));
                let owners = assignment.nodes.iter().filter(|node| nodes.contains(&node.as_str()));
                failures.extend(owners.map(|node| {
                    Failure::local(format!(
                        "address {} of service {} stays on node {node}: no other node can announce it",
                        assignment.ip,
                        object.key().path()
                    ))
                }));
            }
        }
        Ok(failures)
    }

    /// Describes each Service that still sends new connections to a drained pod. Adds the addresses that have left such
    /// a pod's node to `moved`.
    async fn remaining_traffic(
        &self,
        drained: &BTreeSet<PodName>,
        moved: &mut BTreeSet<String>,
    ) -> Result<Vec<RemainingTraffic>, Failure> {
        let namespaces: BTreeSet<&String> = drained.iter().map(|(namespace, _)| namespace).collect();
        let mut remaining = Vec::new();
        for namespace in namespaces {
            let filter = Filter { namespace: namespace.clone(), chunk_size: DEFAULT_CHUNK_SIZE, ..Filter::default() };
            let services = self.caller.list_stored(&SERVICES, &filter).await?;
            let records = self.caller.list_stored(&ENDPOINTS, &filter).await?;
            for service in services.iter().filter_map(Object::as_service) {
                let name = service.metadata.as_ref().map_or("", |metadata| metadata.name.as_str());
                let record =
                    records.iter().find(|record| record.metadata().name == name).and_then(Object::as_endpoints);
                let Some(record) = record else { continue };
                moved.extend(moved_addresses(service, record, drained).map(|assignment| assignment.ip.clone()));
                remaining.extend(describe_pods_in_use(&format!("{namespace}/{name}"), service, record, drained));
            }
        }
        Ok(remaining)
    }
}

fn set_drain_mark(object: &mut Object, drained: bool) {
    if let Some(metadata) = object.metadata_mut() {
        if drained {
            metadata.annotations.insert(annotations::DRAIN.to_owned(), "true".to_owned());
            // A user takes over a drain that the node has begun, so that the node cannot end it.
            metadata.annotations.remove(DRAINED_BY_ITSELF);
        } else {
            metadata.annotations.remove(annotations::DRAIN);
        }
    }
    if let Some(object::Kind::Node(node)) = &mut object.kind {
        node.spec.get_or_insert_default().unschedulable = drained;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{Node, ObjectMeta};

    #[test]
    fn names_without_a_kind_are_nodes() {
        for (line, expected) in [
            ("host1", "node/host1"),
            ("host1 host2", "node/host1 node/host2"),
            ("pool", "node/pool"),
            ("host host1", "node/host1"),
            ("node node", "node/node"),
            ("pod web-1", "pod/web-1"),
            ("host/a pod/b", "node/a pod/b"),
            ("service web", "service/web"),
            ("node", ""),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let named = parse_targets(&words).unwrap().named;
            let paths: Vec<String> = named.iter().map(|(kind, name)| format!("{}/{name}", kind.singular)).collect();
            assert_eq!(paths.join(" "), expected, "{line}");
        }
        assert!(parse_targets(&[String::new()]).unwrap_err().text().contains("may not be empty"));
    }

    #[test]
    fn sets_and_clears_drain_mark() {
        let mut object = Object::from(Node { metadata: Some(ObjectMeta::default()), ..Node::default() });
        let before = object.clone();
        set_drain_mark(&mut object, true);
        assert_eq!(object.metadata().annotations["fairlead.io/drain"], "true");
        assert!(object.as_node().unwrap().spec.as_ref().unwrap().unschedulable);
        set_drain_mark(&mut object, false);
        assert_eq!(object.metadata(), before.metadata());
        assert!(!object.as_node().unwrap().spec.as_ref().unwrap().unschedulable);
    }
}
