//! Creates the initial state of a run: servers, objects, agents, pods and programmed data planes.

use crate::client::pod_manifest;
use crate::client::{Client, service};
use crate::cluster::{Cluster, POD_PORT, lock};
use crate::history::{Call, Operation};
use crate::hosts::Host;
use crate::nemesis::{disk, process};
use crate::scenario::Plan;
use crate::workload::{NAMESPACES, Stage, dataplane, lease, lists, registers};
use anyhow::{Context as _, bail, ensure};
use fairlead_proto::v1::cluster_client::ClusterClient;
use fairlead_proto::v1::objects_client::ObjectsClient;
use fairlead_proto::v1::{ApplyRequest, Input, Object, WaitProgrammedRequest, WriteOptions, input};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Number of agents that faults may target in every run.
pub(crate) const AGENTS: u8 = 2;
/// Time limit for the servers to start, and again for the agents to program their data planes.
const START: Duration = Duration::from_secs(60);

/// Starts the servers, agents and pods and creates the initial objects. Returns the ClusterIP of the `web` Service.
pub(crate) async fn set_up(plan: &Plan, stage: &Arc<Stage>) -> anyhow::Result<IpAddr> {
    let cluster = &stage.cluster;
    if let Some(earlier) = plan.earlier.as_ref().filter(|_| plan.scenario.upgrades()) {
        cluster.begin_with(earlier);
    }
    for host in cluster.server_hosts() {
        let mut environment = plan.environment.clone();
        if plan.scenario.clocks {
            environment.extend(disk::clock_environment(cluster, host)?);
        }
        cluster.set_environment(host, environment);
        cluster.start(host)?;
    }
    let deadline = Instant::now() + START;
    while cluster.leader().await.is_none() {
        ensure!(
            Instant::now() < deadline,
            "no leader was elected; end of the log of n1: {}",
            tail(&cluster.log(Host::Server(1)))
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let mut vip = None;
    let frail = [service_manifest(lease::APP), pod_manifest(lease::APP, (AGENTS + 1, 0))];
    for object in objects().into_iter().chain(frail) {
        // Retry, because the first log entries may not be committed yet.
        let made = loop {
            match apply(cluster, &object).await {
                Ok(made) => break made,
                Err(error) => ensure!(Instant::now() < deadline, "{error:#}: {object}"),
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        };
        let address = made.as_service().and_then(|service| service.spec.as_ref()?.cluster_ip.parse().ok());
        vip = vip.or(address);
    }
    for agent in 1..=AGENTS + 1 {
        if cluster.admin.is_some() {
            let token = process::ask(cluster, &["token", "create", "--single-use"]).await?;
            cluster.keep_token(Host::Agent(agent), &token)?;
        }
        dataplane::begin_pod(stage, (agent, 0))?;
        cluster.set_environment(Host::Agent(agent), plan.environment.clone());
        cluster.start(Host::Agent(agent))?;
    }
    registers_and_lists(stage).await?;
    wait_programmed(cluster, AGENTS + 1).await?;
    vip.context("the web Service has no ClusterIP")
}

/// Returns the manifests of the workload namespaces, the `web` Service, and one pod per node that faults may target.
pub(crate) fn objects() -> Vec<String> {
    let mut objects: Vec<String> = NAMESPACES
        .iter()
        .map(|name| format!(r#"{{"apiVersion":"v1","kind":"Namespace","metadata":{{"name":"{name}"}}}}"#))
        .collect();
    objects.push(service_manifest("web"));
    objects.extend((1..=AGENTS).map(|agent| pod_manifest("web", (agent, 0))));
    objects
}

/// Returns the manifest of a Service that selects the pods labelled `app=<name>`.
fn service_manifest(name: &str) -> String {
    format!(
        r#"{{"apiVersion":"v1","kind":"Service","metadata":{{"name":"{name}"}},"spec":{{"selector":{{"app":"{name}"}},"ports":[{{"port":80,"targetPort":{POD_PORT}}}]}}}}"#
    )
}

/// Waits until `agents` nodes have programmed the current revision.
pub(crate) async fn wait_programmed(cluster: &Cluster, agents: u8) -> anyhow::Result<()> {
    let deadline = Instant::now() + START;
    loop {
        let mut client = ClusterClient::new(cluster.dial(Host::Server(1)).await?);
        let request = WaitProgrammedRequest { revision: 0, timeout_ms: 2_000 };
        let answer = client.wait_programmed(request).await?.into_inner();
        if answer.programmed && answer.nodes == u32::from(agents) {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "timed out waiting for agents to program their data planes: {:?}",
            answer.laggards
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

pub(crate) async fn registers_and_lists(stage: &Arc<Stage>) -> anyhow::Result<()> {
    let mut client = Client::new(&stage.cluster, Host::Server(1));
    for number in 0..registers::KEYS {
        let (key, value, called) = (registers::name(number), stage.value(), stage.now());
        let object = service((registers::SPACE, &key), &value.to_string(), true);
        match client.create(object.into(), None).await {
            Ok(answer) => lock(&stage.history).push(Operation {
                process: u32::MAX,
                node: 1,
                called,
                returned: stage.now(),
                call: Call::Write(key, value),
                answer: registers::write_answer(&answer),
            }),
            Err(failed) => bail!("failed to create register {key}: {failed:?}"),
        }
    }
    for number in 0..lists::KEYS {
        let key = lists::name(number);
        if let Err(failed) = client.create(service((lists::SPACE, &key), "", true).into(), None).await {
            bail!("failed to create list {key}: {failed:?}");
        }
    }
    Ok(())
}

fn tail(path: &Path) -> String {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = text.lines().rev().take(3).collect();
    lines.into_iter().rev().collect::<Vec<_>>().join(" | ")
}
