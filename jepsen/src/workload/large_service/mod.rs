//! The large Service workload: grows and shrinks one Service and flips the readiness of its pods, so that the servers
//! change how they store its endpoints, and split and merge its EndpointSlices. Readers and watchers record what
//! clients see of them.
//!
//! The pods are on no node, so that only this workload changes them. Nothing connects to their addresses.

mod convergence;
mod slices;
mod watchers;

use super::{RunContext, Worker};
use crate::client::Client;
use crate::cluster::POD_PORT;
use crate::hosts::Host;
use crate::random::Random;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::{Condition, Container, Kind, Object, ObjectMeta, Pod, PodSpec, PodStatus};
use serde_json::json;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

/// The namespace of this workload's objects.
pub const NAMESPACE: &str = "jepsen-large";
/// The smallest size of the Service. The servers store its endpoints as one record.
pub const MIN_PODS: usize = 10;
/// The largest size of the Service.
pub const MAX_PODS: usize = 150;
/// The smallest size during an upgrade. The new machine version then has a record to store endpoint by endpoint.
const MIN_PODS_IN_UPGRADE: usize = 50;
/// The sizes after the faults, at each of which all consumers must converge. Above 100 pods, the EndpointSlices are
/// address ranges, which have split at the first size and merged at the second.
const FINAL_SIZES: [usize; 4] = [MAX_PODS, 105, MIN_PODS, 40];
/// The name of the Service, and the `app` label of its pods.
const SERVICE: &str = "large";
/// A headless Service with the same pods, whose DNS name has their addresses.
const HEADLESS_SERVICE: &str = "large-headless";
/// The first three octets of the pods' addresses. The last one is the pod's number.
const POD_NETWORK: [u8; 3] = [10, 245, 0];
/// Pause between two rounds of writes in the fault phase, which keeps the load modest.
const ROUND_PAUSE: Duration = Duration::from_millis(250);

/// Addresses of pods or endpoints, each with its readiness, in any order.
pub type Backends = Vec<(Ipv4Addr, bool)>;

/// A version of the Endpoints object, and the revisions at which a server said that it was current.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointsVersion {
    /// The request and the server, for messages.
    pub source: String,
    /// The revision of the version.
    pub from: u64,
    /// The last revision at which it was current.
    pub until: u64,
    /// Its endpoints.
    pub backends: Backends,
}

/// What one consumer of the endpoints has when the pods have stopped changing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FinalView {
    /// The consumer, for messages.
    pub source: String,
    /// The pods that it must have: all of them, or only the ready ones.
    pub expected: Backends,
    /// What it has, or why that cannot be read.
    pub found: Result<Backends, String>,
}

/// What this workload records.
#[derive(Clone, Debug, Default)]
pub struct Observations {
    /// The lists of the pods, by revision.
    pub pods: BTreeMap<u64, Backends>,
    /// The versions of the Endpoints object from gets, lists and watches.
    pub versions: Vec<EndpointsVersion>,
    /// The revision and the endpoints of each list of EndpointSlices.
    pub slice_lists: Vec<(u64, Backends)>,
    /// The views at each size after the faults.
    pub final_views: Vec<FinalView>,
    /// The current state of each watcher, by name.
    watchers: BTreeMap<String, watchers::WatcherState>,
}

/// A write to the pod with this number.
#[derive(Clone, Copy, Debug)]
enum Change {
    Create(u8, bool),
    SetReady(u8, bool),
    Delete(u8),
}

/// Returns the manifests of the namespace and the Services. The ClusterIP must be allocated before the other workloads
/// use up the range.
pub(crate) fn manifests() -> [String; 3] {
    let service = |name, cluster_ip| {
        let ports = json!([{"port": 80, "targetPort": POD_PORT}]);
        let spec = json!({"clusterIP": cluster_ip, "selector": {"app": SERVICE}, "ports": ports});
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": NAMESPACE}, "spec": spec})
    };
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}});
    [namespace, service(SERVICE, ""), service(HEADLESS_SERVICE, "None")].map(|manifest| manifest.to_string())
}

/// Resizes the Service until the faults have ended, and then through its whole range once more.
pub async fn run(context: Arc<RunContext>, mut random: Random) {
    let watcher_names = watchers::spawn(&context, &mut random);
    // A round takes longer between distant servers, so it has more writes.
    let writers = if context.cluster.is_distant() { 48 } else { 8 };
    let mut writers: Vec<Worker> =
        (0..writers).map(|number| Worker::new(context.clone(), random.fork(), number)).collect();
    let mut reader = Worker::new(context.clone(), random, 1);
    let min_pods = if context.cluster.hosts_to_upgrade().is_empty() { MIN_PODS } else { MIN_PODS_IN_UPGRADE };
    let mut target = MAX_PODS;
    while !context.have_faults_ended() && !context.is_stopped() {
        if run_round(&mut reader, &mut writers, target).await {
            target = if target == MAX_PODS { min_pods } else { MAX_PODS };
        }
        tokio::time::sleep(ROUND_PAUSE).await;
    }
    for target in FINAL_SIZES {
        while !context.is_stopped() && !run_round(&mut reader, &mut writers, target).await {}
        if !convergence::record_final_views(&mut reader, &watcher_names).await {
            return;
        }
    }
}

/// Lists the pods and returns whether there are `target` of them. If not, makes one change per writer.
async fn run_round(reader: &mut Worker, writers: &mut [Worker], target: usize) -> bool {
    reader.switch_to_random_server();
    let (context, host, as_list) = (reader.stage.clone(), reader.client.host, reader.random.chance(50));
    let (pods, ()) = tokio::join!(record_pods(reader), record_endpoints(&context, host, as_list));
    let Some(pods) = pods else { return false };
    tokio::spawn(record_slices(context, host));
    if pods.len() == target {
        return true;
    }
    let changes = plan_changes(&pods, target, writers.len(), &mut reader.random);
    futures::future::join_all(writers.iter_mut().zip(changes).map(|(writer, change)| write(writer, change))).await;
    false
}

/// Returns at most `count` changes of different pods. A quarter flip readiness, and the rest approach `target`.
fn plan_changes(pods: &Backends, target: usize, count: usize, random: &mut Random) -> Vec<Change> {
    let mut present: Vec<(u8, bool)> = pods.iter().map(|(address, ready)| (address.octets()[3], *ready)).collect();
    let mut absent: Vec<u8> = (1..=250).filter(|number| present.iter().all(|(used, _)| used != number)).collect();
    let (flips, mut changes) = (count / 4, Vec::new());
    for _ in 0..pods.len().abs_diff(target).min(count - flips) {
        changes.push(if pods.len() < target {
            Change::Create(absent.swap_remove(random.index(absent.len())), random.chance(80))
        } else {
            Change::Delete(present.swap_remove(random.index(present.len())).0)
        });
    }
    for _ in 0..flips.min(present.len()) {
        let (number, ready) = present.swap_remove(random.index(present.len()));
        changes.push(Change::SetReady(number, !ready));
    }
    changes
}

/// Attempts a change once. Its outcome does not matter, because the next list of the pods shows it.
async fn write(worker: &mut Worker, change: Change) {
    worker.switch_to_random_server();
    let written = match change {
        Change::Create(number, ready) => worker.client.create(pod(number, ready), None).await,
        Change::SetReady(number, ready) => worker.client.update_status(pod(number, ready)).await,
        Change::Delete(number) => worker.client.delete_object(Kind::Pod, (NAMESPACE, &pod_name(number)), None).await,
    };
    if written.is_err() {
        worker.back_off().await;
    }
}

fn pod_name(number: u8) -> String {
    format!("p{number}")
}

fn pod(number: u8, ready: bool) -> Object {
    let metadata = ObjectMeta {
        name: pod_name(number),
        namespace: NAMESPACE.to_owned(),
        labels: [("app".to_owned(), SERVICE.to_owned())].into(),
        ..ObjectMeta::default()
    };
    let container = Container { name: SERVICE.to_owned(), image: SERVICE.to_owned(), ..Container::default() };
    let spec = PodSpec { containers: vec![container], ..PodSpec::default() };
    let status = if ready { "True" } else { "False" }.to_owned();
    let [a, b, c] = POD_NETWORK;
    let status = PodStatus {
        phase: "Running".to_owned(),
        conditions: vec![Condition { r#type: "Ready".to_owned(), status, ..Condition::default() }],
        pod_ip: Ipv4Addr::new(a, b, c, number).to_string(),
        ..PodStatus::default()
    };
    Pod { metadata: Some(metadata), spec: Some(spec), status: Some(status), ..Pod::default() }.into()
}

/// Lists the pods and records them. Backs off and returns `None` if the list fails.
async fn record_pods(worker: &mut Worker) -> Option<Backends> {
    let Ok((objects, revision)) = worker.client.list_objects(Kind::Pod, NAMESPACE).await else {
        worker.back_off().await;
        return None;
    };
    let is_ready = |condition: &Condition| condition.r#type == "Ready" && condition.status == "True";
    let statuses = objects.iter().filter_map(|object| object.as_pod()?.status.as_ref());
    let pods: Backends =
        statuses.map(|status| backend(&status.pod_ip, status.conditions.iter().any(is_ready))).collect();
    worker.stage.large_service.locked().pods.insert(revision, pods.clone());
    Some(pods)
}

/// Reads the Endpoints objects with a list, or the Service's own with a get, and records them.
async fn record_endpoints(context: &RunContext, host: Host, as_list: bool) {
    let mut client = Client::new(&context.cluster, host);
    let read = if as_list {
        client.list_objects(Kind::Endpoints, NAMESPACE).await
    } else {
        let read = client.get_object(Kind::Endpoints, (NAMESPACE, SERVICE)).await;
        read.map(|(object, revision)| (Vec::from_iter(object), revision))
    };
    let Ok((mut objects, until)) = read else { return };
    // A missing object counts as one without endpoints.
    objects.resize_with(objects.len().max(if as_list { 2 } else { 1 }), || {
        fairlead_proto::v1::Endpoints::default().into()
    });
    let source = format!("{} at {}", if as_list { "list" } else { "get" }, host.name());
    let versions = objects.iter().map(|object| EndpointsVersion {
        source: source.clone(),
        from: object.metadata().revision,
        until,
        backends: backends_of(object),
    });
    context.large_service.locked().versions.extend(versions);
}

async fn record_slices(context: Arc<RunContext>, host: Host) {
    if let Ok(slices) = slices::list(&context.cluster, host).await {
        context.large_service.locked().slice_lists.push((slices.revision, slices.backends()));
    }
}

/// Returns the endpoints of an Endpoints object.
fn backends_of(object: &Object) -> Backends {
    let endpoints = object.as_endpoints().into_iter().flat_map(|record| &record.endpoints);
    endpoints.map(|endpoint| backend(&endpoint.address, endpoint.ready)).collect()
}

/// A malformed address becomes 0.0.0.0, which no pod has.
fn backend(address: &str, ready: bool) -> (Ipv4Addr, bool) {
    (address.parse().unwrap_or(Ipv4Addr::UNSPECIFIED), ready)
}
