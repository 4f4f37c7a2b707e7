//! Simulated agents. Each enrolls, opens its own TLS connection and acknowledges every delta, but programs nothing.

use crate::raw_grpc::{CallStream, Connection};
use crate::rest::{Api, Request};
use crate::{Pace, cpu_seconds, milliseconds};
use anyhow::{Context as _, bail};
use fairlead_proto::enroll::enroll_node;
use fairlead_proto::token::JoinToken;
use fairlead_proto::v1::{AgentMessage, Applied, Hello, agent_message};
use futures::{StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

const CONCURRENT_JOINS: usize = 8;
/// Time limit for the next agent to receive a change.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The agents send no heartbeats, so their lease must outlast the benchmark.
const GRACE_SECONDS: u32 = 600;
/// Time for the writes to the Node objects that follow the agents' arrival.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// The fields of a `ServerMessage` needed to acknowledge it. Real agents decode the rest on their own CPUs.
#[derive(Clone, PartialEq, prost::Message)]
struct PartialServerMessage {
    #[prost(message, optional, tag = "2")]
    delta: Option<Delta>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Delta {
    #[prost(uint64, tag = "2")]
    to: u64,
    #[prost(bool, tag = "12")]
    more: bool,
}

/// A complete delta that an agent has received.
struct Delivery {
    agent: usize,
    revision: u64,
    bytes: usize,
    at: Instant,
}

/// The connected agents.
pub struct Agents {
    count: usize,
    deliveries: mpsc::Receiver<anyhow::Result<Delivery>>,
}

impl Agents {
    /// Spreads `count` agents evenly over `servers`, and waits until each has a view.
    pub async fn connect(servers: &[String], token: &JoinToken, count: usize) -> anyhow::Result<Self> {
        let joins = (0..count).map(|agent| join(&servers[agent % servers.len()], token, agent));
        let streams: Vec<CallStream> = futures::stream::iter(joins).buffered(CONCURRENT_JOINS).try_collect().await?;
        let (delivery_tx, deliveries) = mpsc::channel(count * 64);
        for (agent, mut stream) in streams.into_iter().enumerate() {
            let delivery_tx = delivery_tx.clone();
            tokio::spawn(
                async move { while delivery_tx.send(acknowledge_next(&mut stream, agent).await).await.is_ok() {} },
            );
        }
        let mut agents = Self { count, deliveries };
        agents.wait_for(0).await?;
        tokio::time::sleep(SETTLE_TIME).await;
        Ok(agents)
    }

    /// Keeps the agents connected. It returns only with an error.
    pub async fn stay(mut self) -> anyhow::Result<()> {
        println!("ready");
        loop {
            self.deliveries.recv().await.context("all agents have exited")??;
        }
    }

    /// Sends the two writes in turn, and measures from each request until the last agent has received its change.
    pub async fn measure(mut self, api: &Api, writes: &[Request; 2], pace: Pace) -> anyhow::Result<serde_json::Value> {
        let mut connections = Vec::new();
        for index in 0..api.servers.len() {
            connections.push(api.connect(index).await?);
        }
        let (mut latencies, mut bytes, mut previous, cpu_before) = (Vec::new(), 0, 0, cpu_seconds()?);
        for index in 0..pace.changes {
            let started = Instant::now();
            let revision = writes[index % 2].write(&mut connections[index % api.servers.len()]).await?;
            anyhow::ensure!(revision > previous, "a write changed nothing");
            previous = revision;
            let deliveries = self.wait_for(revision).await?;
            latencies.extend(deliveries.iter().map(|delivery| delivery.at - started).max().map(milliseconds));
            bytes += deliveries.iter().map(|delivery| delivery.bytes).sum::<usize>();
            pace.pause().await;
        }
        Ok(serde_json::json!({"latencies_ms": latencies, "bytes": bytes, "cpu_seconds": cpu_seconds()? - cpu_before}))
    }

    /// Returns each agent's first delta that includes `revision`.
    async fn wait_for(&mut self, revision: u64) -> anyhow::Result<Vec<Delivery>> {
        let (mut first, mut reached) = (Vec::with_capacity(self.count), vec![false; self.count]);
        while first.len() < self.count {
            let Ok(Some(delivery)) = tokio::time::timeout(TIMEOUT, self.deliveries.recv()).await else {
                bail!("only {} of {} agents have received revision {revision}", first.len(), self.count);
            };
            let delivery = delivery?;
            if delivery.revision >= revision && !std::mem::replace(&mut reached[delivery.agent], true) {
                first.push(delivery);
            }
        }
        Ok(first)
    }
}

async fn join(server: &str, token: &JoinToken, agent: usize) -> anyhow::Result<CallStream> {
    let node_name = format!("simulated-{agent}");
    let credentials = enroll_node(server, token, &node_name).await?;
    let address = Ipv4Addr::from_bits(Ipv4Addr::new(10, 128, 0, 1).to_bits() + u32::try_from(agent)?);
    let hello = Hello {
        node_name,
        mode: "dry-run".into(),
        renew_seconds: 30,
        grace_seconds: GRACE_SECONDS,
        node_ips: vec![address.to_string()],
        ..Hello::default()
    };
    let hello = AgentMessage { kind: Some(agent_message::Kind::Hello(hello)) };
    let connection = Connection::open_as(server, Some(&credentials)).await?;
    connection.method("/fairlead.v1.NodeSync/Sync")?.start(&hello, false).await
}

async fn acknowledge_next(stream: &mut CallStream, agent: usize) -> anyhow::Result<Delivery> {
    let mut bytes = 0;
    loop {
        let message = stream.recv().await?.with_context(|| format!("the stream of agent {agent} has ended"))?;
        let at = Instant::now();
        bytes += message.len();
        if let Some(Delta { to: revision, more: false }) = PartialServerMessage::decode(message)?.delta {
            let applied = Applied { revision, took_us: 1 };
            stream.send(&AgentMessage { kind: Some(agent_message::Kind::Applied(applied)) })?;
            return Ok(Delivery { agent, revision, bytes, at });
        }
    }
}
