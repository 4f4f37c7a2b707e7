//! Checks that a revision does not count as programmed while a node cannot have programmed it.

use crate::cluster::Cluster;
use crate::history::{Anomaly, Verdict};
use crate::hosts::Host;
use crate::setup::{AGENTS, apply, service_manifest, wait_programmed};
use anyhow::ensure;
use fairlead_proto::v1::cluster_client::ClusterClient;
use fairlead_proto::v1::{WaitProgrammedRequest, WaitProgrammedResponse};
use std::time::{Duration, Instant};

/// Long enough for the running agents to acknowledge, and much shorter than a node's lease.
const WAIT_MS: u64 = 500;
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates a Service while one agent is paused, and asks whether it is programmed.
pub(super) async fn check_with_paused_agent(cluster: &Cluster) -> anyhow::Result<Verdict> {
    let agent = Host::Agent(1);
    ensure!(cluster.pause(agent), "the agent is not running");
    let response = create_service_and_wait(cluster, agent).await;
    cluster.resume(agent);
    let response = response?;
    wait_programmed(cluster, AGENTS + 1).await?;
    Ok(if response.nodes <= u32::from(AGENTS) {
        Verdict::Unknown("the paused agent's node no longer counted as live".to_owned())
    } else if response.programmed {
        let what = format!("revision {} counted as programmed while an agent was paused", response.revision);
        Verdict::Broken(vec![Anomaly { kind: "programmed-too-soon", what, operations: Vec::new() }])
    } else {
        Verdict::Valid
    })
}

async fn create_service_and_wait(cluster: &Cluster, paused: Host) -> anyhow::Result<WaitProgrammedResponse> {
    let deadline = Instant::now() + STOP_TIMEOUT;
    while !cluster.is_stopped(paused) {
        ensure!(Instant::now() < deadline, "the agent did not stop after SIGSTOP");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let revision = apply(cluster, &service_manifest("while-paused")).await?.metadata().revision;
    let mut client = ClusterClient::new(cluster.dial(Host::Server(1)).await?);
    Ok(client.wait_programmed(WaitProgrammedRequest { revision, timeout_ms: WAIT_MS }).await?.into_inner())
}
