//! Collects what each consumer of the large Service's endpoints has when the pods stop changing: the watchers, each
//! server's EndpointSlices, DNS on servers and agents, and the nodes' kernels.

use super::{Backends, FinalView, HEADLESS_SERVICE, NAMESPACE, POD_NETWORK, backend, record_pods, slices};
use crate::client::CALL_TIMEOUT;
use crate::cluster::Cluster;
use crate::hosts::Host;
use crate::workload::{RunContext, Worker, dataplane, dns};
use anyhow::Context as _;
use fairlead_proto::lock::MutexExt as _;
use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RecordType};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Time limit for all consumers to agree with the pods. It starts again while a watcher is still catching up, which takes
/// long on a busy machine.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Polls each consumer until it agrees with the pods or the time is up, and records its last view. Returns whether
/// all of them agree.
pub(super) async fn record_final_views(worker: &mut Worker, watcher_names: &[String]) -> bool {
    let context = worker.stage.clone();
    let mut progressed_at = Instant::now();
    let mut watched = watched_backends(&context);
    while !context.is_stopped() {
        // A write with an unknown outcome can still take effect, so the pods are listed each time.
        let Some(pods) = record_pods(worker).await else { continue };
        let views = collect_views(&context, &pods, watcher_names).await;
        let sorted = |backends: &Backends| {
            let mut backends = backends.clone();
            backends.sort_unstable();
            backends
        };
        let agrees = |view: &FinalView| view.found.as_ref().is_ok_and(|found| sorted(found) == sorted(&view.expected));
        let has_converged = views.iter().all(agrees);
        let latest = watched_backends(&context);
        if latest != watched {
            watched = latest;
            progressed_at = Instant::now();
        }
        if has_converged || progressed_at.elapsed() >= CONVERGENCE_TIMEOUT {
            context.large_service.locked().final_views.extend(views);
            return has_converged;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    false
}

/// Returns each watcher's copy. Its revision is no sign of progress, because bookmarks advance it for ever.
fn watched_backends(context: &RunContext) -> Vec<Option<Backends>> {
    context.large_service.locked().watchers.values().map(|state| state.backends.clone()).collect()
}

async fn collect_views(context: &RunContext, pods: &Backends, watcher_names: &[String]) -> Vec<FinalView> {
    let cluster = &context.cluster;
    let ready_pods: Backends = pods.iter().copied().filter(|(_, ready)| *ready).collect();
    let mut views = Vec::new();
    let mut add = |source: String, expected: &Backends, found: anyhow::Result<Backends>| {
        views.push(FinalView {
            source,
            expected: expected.clone(),
            found: found.map_err(|error| format!("{error:#}")),
        });
    };
    for name in watcher_names {
        let observed = context.large_service.locked();
        let state = observed.watchers.get(name).cloned().unwrap_or_default();
        let listed_at = observed.pods.keys().next_back().copied().unwrap_or_default();
        let source = format!("{name} ({state}; pods listed at revision {listed_at})");
        add(source, pods, state.backends.context("it has received nothing"));
    }
    let servers: Vec<Host> = cluster.server_hosts().collect();
    let lists: Vec<_> = servers.iter().map(|host| slices::list(cluster, *host)).collect();
    let lists = futures::future::join_all(lists).await;
    for (host, list) in servers.iter().zip(lists) {
        add(format!("EndpointSlices at {}", host.name()), pods, list.map(|slices| slices.backends()));
    }
    // The node failure workload may still have the last agent stopped.
    let agents = (1..=cluster.agents).map(Host::Agent);
    for host in cluster.server_hosts().chain(agents.clone()) {
        add(format!("DNS at {}", host.name()), &ready_pods, resolve(host).await);
    }
    // `nft` starts again after every change of the rules. On a busy machine, it would need minutes to find a gap.
    let _paused = context.rule_changes.write().await;
    for host in agents {
        add(format!("kernel of {}", host.name()), &ready_pods, read_kernel(cluster, host).await);
    }
    views
}

/// Resolves the headless Service over TCP, because the answer is too large for UDP.
async fn resolve(host: Host) -> anyhow::Result<Backends> {
    let mut query = Message::new(1, MessageType::Query, OpCode::Query);
    let name = Name::from_ascii(format!("{HEADLESS_SERVICE}.{NAMESPACE}.svc.cluster.local."))?;
    query.add_query(Query::query(name, RecordType::A));
    let query = query.to_vec()?;
    let exchange = async {
        let mut stream = TcpStream::connect((host.address(), 53)).await?;
        stream.write_u16(u16::try_from(query.len())?).await?;
        stream.write_all(&query).await?;
        let mut answer = vec![0_u8; usize::from(stream.read_u16().await?)];
        stream.read_exact(&mut answer).await?;
        anyhow::Ok(answer)
    };
    let answer = Message::from_vec(&tokio::time::timeout(CALL_TIMEOUT, exchange).await??)?;
    let addresses = answer.answers.iter().filter_map(|record| dns::record_address(&record.data));
    Ok(addresses.map(|address| backend(&address.to_string(), true)).collect())
}

/// Returns the pods whose addresses appear in a node's nftables rules.
async fn read_kernel(cluster: &Cluster, host: Host) -> anyhow::Result<Backends> {
    let addresses = dataplane::addresses_in_rules(cluster, host).await?;
    let pods = addresses.into_iter().filter(|address| address.octets().starts_with(&POD_NETWORK));
    Ok(pods.map(|address| (address, true)).collect())
}
