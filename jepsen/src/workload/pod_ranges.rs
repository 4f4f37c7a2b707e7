//! The pod range workload: clients register nodes as agents do, delete them and release their ranges. Together they want
//! more ranges than the pod network has. Each name is used once.

use super::{RunContext, Worker};
use crate::client::CALL_TIMEOUT;
use crate::random::Random;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::network_client::NetworkClient;
use fairlead_proto::v1::node_sync_client::NodeSyncClient;
use fairlead_proto::v1::{
    AgentMessage, Hello, HostReport, Kind, Object, PodNetworkReport, ReleasePodRangesRequest, agent_message,
};
use futures::StreamExt as _;
use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Eight ranges, of which the real agents take three.
pub(crate) const CIDR: &str = "10.244.0.0/21";
const CLIENTS: u8 = 4;
const NODES_PER_CLIENT: usize = 2;
/// How long a registered node keeps its stream, in which the servers store its report.
const STREAM_TIME: Duration = Duration::from_millis(300);

/// What the workload has seen and done.
#[derive(Default)]
pub(crate) struct Observations {
    pub lists: Vec<NodeList>,
    /// When the release of each node's range was first requested.
    pub releases: BTreeMap<String, u64>,
}

/// One linearizable list of the Nodes.
pub(crate) struct NodeList {
    pub revision: u64,
    pub returned: u64,
    /// Each node's name and range.
    pub ranges: Vec<(String, String)>,
}

/// Runs the clients until the run stops.
pub(crate) async fn run(context: Arc<RunContext>, mut random: Random) -> Observations {
    let observations = Mutex::default();
    let workers = (0..CLIENTS).map(|number| Worker::new(context.clone(), random.fork(), number));
    futures::future::join_all(workers.map(|worker| run_client(worker, &observations))).await;
    std::mem::take(&mut observations.locked())
}

async fn run_client(mut worker: Worker, observations: &Mutex<Observations>) {
    let mut nodes = VecDeque::new();
    while !worker.stage.is_stopped() {
        let number = u32::try_from(worker.stage.next_value()).unwrap_or_default();
        let name = format!("r{number}");
        let address = Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 0).to_bits() + number);
        // The node may exist whatever the outcome is.
        let _ = timeout(CALL_TIMEOUT, register(&worker, &name, address)).await;
        nodes.push_back(name);
        record_list(&mut worker, observations).await;
        if nodes.len() >= NODES_PER_CLIENT
            && let Some(name) = nodes.pop_front()
        {
            remove(&mut worker, &name, observations).await;
        }
    }
}

async fn register(worker: &Worker, name: &str, address: Ipv4Addr) -> anyhow::Result<()> {
    let hello = Hello { node_name: name.to_owned(), node_ips: vec![address.to_string()], ..Hello::default() };
    let network = PodNetworkReport { subnets: vec![format!("{address}/32")], ..PodNetworkReport::default() };
    let report = HostReport { pod_network: Some(network), ..HostReport::default() };
    let kinds = [agent_message::Kind::Hello(hello), agent_message::Kind::Host(report)];
    let messages = futures::stream::iter(kinds.map(|kind| AgentMessage { kind: Some(kind) }));
    let mut client = NodeSyncClient::new(worker.stage.cluster.dial(worker.client.host).await?);
    let _stream = client.sync(messages.chain(futures::stream::pending())).await?;
    sleep(STREAM_TIME).await;
    Ok(())
}

/// Deletes a node and, after the others had time to take its range wrongly, releases that.
async fn remove(worker: &mut Worker, name: &str, observations: &Mutex<Observations>) {
    while !worker.stage.is_stopped() {
        let _ = worker.client.delete_object(Kind::Node, ("", name), None).await;
        sleep(Duration::from_millis(worker.random.below(400))).await;
        record_list(worker, observations).await;
        observations.locked().releases.entry(name.to_owned()).or_insert(worker.stage.now());
        let release = async {
            let mut client = NetworkClient::new(worker.stage.cluster.dial(worker.client.host).await?);
            anyhow::Ok(client.release_pod_ranges(ReleasePodRangesRequest { node: name.to_owned() }).await?)
        };
        if let Ok(Ok(_)) = timeout(CALL_TIMEOUT, release).await {
            return record_list(worker, observations).await;
        }
        worker.back_off().await;
    }
}

async fn record_list(worker: &mut Worker, observations: &Mutex<Observations>) {
    let Ok((nodes, revision)) = worker.client.list_objects(Kind::Node, "").await else {
        return worker.back_off().await;
    };
    let ranges_of = |object: &Object| {
        let cidrs = object.as_node().and_then(|node| node.spec.as_ref()).into_iter().flat_map(|spec| &spec.pod_cidrs);
        cidrs.map(|cidr| (object.metadata().name.clone(), cidr.clone())).collect::<Vec<_>>()
    };
    let ranges = nodes.iter().flat_map(ranges_of).collect();
    observations.locked().lists.push(NodeList { revision, returned: worker.stage.now(), ranges });
}
