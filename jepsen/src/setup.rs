//! Creates the initial state of a run: servers, objects, agents, pods and programmed data planes.

use crate::client::pod_manifest;
use crate::client::{Client, build_service};
use crate::cluster::{Cluster, POD_PORT};
use crate::history::{Call, Operation};
use crate::hosts::Host;
use crate::nemesis::{disk, process};
use crate::random::Random;
use crate::scenario::Plan;
use crate::workload::{
    NAMESPACES, RunContext, Worker, dataplane, failover, large_service, lease, lists, pools, registers,
};
use anyhow::{Context as _, anyhow, bail, ensure};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::model::host::stored_report;
use fairlead_proto::v1::cluster_client::ClusterClient;
use fairlead_proto::v1::objects_client::ObjectsClient;
use fairlead_proto::v1::{ApplyRequest, Input, Kind, Object, WaitProgrammedRequest, WriteOptions, input};
use serde_json::json;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Number of agents that faults may target in every run.
pub(crate) const AGENTS: u8 = 2;
/// Time limit for each of: electing a leader, creating the objects, and programming the data planes.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The context of an error which shows that the servers do not accept writes, although no fault has been injected.
#[derive(Debug)]
pub(crate) struct NoProgress;

impl std::fmt::Display for NoProgress {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("the cluster makes no progress")
    }
}

/// Starts the servers, agents and pods and creates the initial objects. Returns the ClusterIP of the `web` Service.
pub(crate) async fn set_up(plan: &Plan, context: &Arc<RunContext>) -> anyhow::Result<IpAddr> {
    let cluster = &context.cluster;
    start_servers(plan, cluster, cluster.server_hosts()).await?;
    let lease_manifests = [service_manifest(lease::APP), pod_manifest(lease::APP, AGENTS + 1, 0)];
    let vip = create_objects(cluster, lease_manifests.into_iter().chain(large_service::manifests())).await?;
    start_agents(plan, context).await?;
    create_registers_and_lists(context).await.context(NoProgress)?;
    wait_programmed(cluster, AGENTS + 1).await?;
    Ok(vip)
}

/// Starts the founding members, which must include the first server, and waits for a leader.
pub(crate) async fn start_servers(
    plan: &Plan,
    cluster: &Cluster,
    founders: impl Iterator<Item = Host>,
) -> anyhow::Result<()> {
    if let Some(old_binary) = plan.earlier.as_ref().filter(|_| plan.scenario.has_upgrades()) {
        cluster.use_old_binary(old_binary);
    }
    for host in founders {
        let mut environment = plan.environment.clone();
        if plan.scenario.clocks {
            environment.extend(disk::clock_environment(cluster, host)?);
        }
        if let Some(distance) = plan.scenario.distance() {
            cluster.disk(host)?.command(&format!("sync-delay {}", distance.sync_delay.as_millis()))?;
        }
        cluster.set_environment(host, environment);
        cluster.start(host)?;
    }
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    while cluster.leader().await.is_none() {
        if Instant::now() >= deadline {
            let log = log_tail(&cluster.log_path(Host::Server(1)));
            return Err(anyhow!("no leader was elected; end of the log of n1: {log}").context(NoProgress));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Creates the [`initial_manifests`] and `more`. Returns the ClusterIP of the `web` Service.
pub(crate) async fn create_objects(cluster: &Cluster, more: impl Iterator<Item = String>) -> anyhow::Result<IpAddr> {
    let (deadline, mut vip) = (Instant::now() + STARTUP_TIMEOUT, None);
    for manifest in initial_manifests().into_iter().chain(more) {
        // Retry, because the first log entries may not be committed yet.
        let applied = loop {
            match apply(cluster, &manifest).await {
                Ok(applied) => break applied,
                Err(_) if Instant::now() < deadline => {}
                Err(error) => return Err(error.context(manifest).context(NoProgress)),
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        };
        let address = applied.as_service().and_then(|service| service.spec.as_ref()?.cluster_ip.parse().ok());
        vip = vip.or(address);
    }
    vip.context("the web Service has no ClusterIP")
}

/// Starts the agents and one pod on each node.
pub(crate) async fn start_agents(plan: &Plan, context: &Arc<RunContext>) -> anyhow::Result<()> {
    let cluster = &context.cluster;
    for agent in 1..=AGENTS + 1 {
        if cluster.admin.is_some() {
            let token = process::cli_output(cluster, &["token", "create", "--single-use"]).await?;
            cluster.save_token(Host::Agent(agent), &token)?;
        }
        dataplane::start_pod(context, agent, 0)?;
        cluster.set_environment(Host::Agent(agent), plan.environment.clone());
        cluster.start(Host::Agent(agent))?;
    }
    Ok(())
}

/// Creates the failover workload's pool, pods and Services, starts its watchers, and waits until they serve.
pub(crate) async fn set_up_failover(context: &Arc<RunContext>, random: Random) -> anyhow::Result<()> {
    // Keeps these pods' addresses apart from those of the other workloads' pods.
    const GENERATION: u8 = 100;
    let mut worker = Worker::new(context.clone(), random, 1);
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    while !(all_nodes_support_failover(&mut worker).await && pools::create(&mut worker, pools::pool()).await) {
        ensure!(Instant::now() < deadline, "the servers refuse address pools, or an agent does not support failover");
        worker.back_off().await;
    }
    let app = failover::APP;
    for agent in 1..=AGENTS + 1 {
        dataplane::start_pod(context, agent, GENERATION)?;
        apply(&context.cluster, &pod_manifest(app, agent, GENERATION)).await?;
    }
    for (name, policy) in failover::SERVICES {
        let spec = json!({
            "type": "LoadBalancer",
            "externalTrafficPolicy": policy,
            "selector": {"app": app},
            "ports": [{"port": 80, "targetPort": POD_PORT}],
        });
        let manifest = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec});
        apply(&context.cluster, &manifest.to_string()).await?;
    }
    failover::changes::spawn_watchers(context, Kind::Service);
    failover::changes::spawn_watchers(context, Kind::Endpoints);
    failover::settle(&mut worker, None).await;
    Ok(())
}

async fn all_nodes_support_failover(worker: &mut Worker) -> bool {
    let Ok((nodes, _)) = worker.client.list_objects(Kind::Node, "").await else { return false };
    let supports = |node: &Object| stored_report(node.as_node()?).failover;
    nodes.iter().all(|node| supports(node).is_some_and(|support| support.host_checks && support.layer2))
}

/// Returns the manifests of the workload namespaces, the `web` Service, and one pod per node that faults may target.
pub(crate) fn initial_manifests() -> Vec<String> {
    let mut objects: Vec<String> = NAMESPACES
        .iter()
        .chain(&[pools::NAMESPACE])
        .map(|name| format!(r#"{{"apiVersion":"v1","kind":"Namespace","metadata":{{"name":"{name}"}}}}"#))
        .collect();
    objects.push(service_manifest("web"));
    objects.extend((1..=AGENTS).map(|agent| pod_manifest("web", agent, 0)));
    objects
}

/// Returns the manifest of a Service that selects the pods labelled `app=<name>`.
pub(crate) fn service_manifest(name: &str) -> String {
    format!(
        r#"{{"apiVersion":"v1","kind":"Service","metadata":{{"name":"{name}"}},"spec":{{"selector":{{"app":"{name}"}},"ports":[{{"port":80,"targetPort":{POD_PORT}}}]}}}}"#
    )
}

/// Waits until `agents` nodes have programmed the current revision.
pub(crate) async fn wait_programmed(cluster: &Cluster, agents: u8) -> anyhow::Result<()> {
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    loop {
        let mut client = ClusterClient::new(cluster.dial(Host::Server(1)).await?);
        let request = WaitProgrammedRequest { revision: 0, timeout_ms: 2_000 };
        let response = client.wait_programmed(request).await?.into_inner();
        if response.programmed && response.nodes == u32::from(agents) {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "timed out waiting for agents to program their data planes: {:?}",
            response.laggards
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

pub(crate) async fn apply(cluster: &Cluster, manifest: &str) -> anyhow::Result<Object> {
    let mut client = ObjectsClient::new(cluster.dial(Host::Server(1)).await?);
    let request = ApplyRequest {
        input: Some(Input { form: Some(input::Form::ManifestJson(manifest.to_owned())) }),
        options: Some(WriteOptions::default()),
    };
    client.apply(request).await?.into_inner().object.context("the apply response has no object")
}

pub(crate) async fn create_registers_and_lists(context: &Arc<RunContext>) -> anyhow::Result<()> {
    let clients = context.cluster.bulk_clients();
    futures::future::try_join_all((0..clients).map(|first| create_share(context, first, clients))).await?;
    Ok(())
}

/// Creates the registers and lists with the numbers `first`, `first + step` and so on.
async fn create_share(context: &RunContext, first: usize, step: usize) -> anyhow::Result<()> {
    let mut client = Client::new(&context.cluster, Host::Server(1));
    let process = u32::MAX - u32::try_from(first)?;
    for number in (0..registers::KEYS).skip(first).step_by(step) {
        let (key, value, called) = (registers::name(number), context.next_value(), context.now());
        let object = build_service(registers::NAMESPACE, &key, &value.to_string(), true);
        match client.create(object.into(), None).await {
            Ok(response) => context.history.locked().push(Operation {
                process,
                node: 1,
                called,
                returned: context.now(),
                call: Call::Write(key, value),
                answer: registers::write_answer(&response),
            }),
            Err(error) => bail!("failed to create register {key}: {error:?}"),
        }
    }
    for number in (0..lists::KEYS).skip(first).step_by(step) {
        let key = lists::name(number);
        if let Err(error) = client.create(build_service(lists::NAMESPACE, &key, "", true).into(), None).await {
            bail!("failed to create list {key}: {error:?}");
        }
    }
    Ok(())
}

fn log_tail(path: &Path) -> String {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = text.lines().rev().take(3).collect();
    lines.into_iter().rev().collect::<Vec<_>>().join(" | ")
}
