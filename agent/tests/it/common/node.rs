//! A dual-stack agent on the test network that a mock server sends Services to.

use super::agent::assert_within;
use super::full_delta;
use super::mock_server::{AgentStream, accept_stream, start_server};
use super::net::{Net, sh};
use fairlead_agent::{AgentError, Config, Mode, RunOptions};
use fairlead_proto::v1::agent_message::Kind;
use fairlead_proto::v1::{Endpoint, ServiceItem};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::{CancellationToken, DropGuard};

/// How long to wait for something that is expected to happen, even in a User-mode Linux guest.
pub const PATIENCE: Duration = Duration::from_secs(40);

/// An agent in the node's namespace, and the server's end of its stream.
pub struct Node {
    pub net: Arc<Net>,
    pub stream: AgentStream,
    revision: u64,
    /// Messages that arrived while another one was awaited.
    pub received: Vec<Kind>,
    /// Stops the agent if an assertion fails. Its threads would otherwise keep the runtime alive.
    cancel: DropGuard,
    agent: tokio::task::JoinHandle<Result<(), AgentError>>,
    _state: tempfile::TempDir,
}

impl Node {
    pub async fn start(net: Arc<Net>, mode: Mode) -> Self {
        let (server, mut streams) = start_server().await;
        let (state, cancel) = (tempfile::tempdir().unwrap(), CancellationToken::new());
        let config = Config {
            node_name: "node1".into(),
            servers: vec![server],
            mode,
            state_dir: state.path().to_owned(),
            node_ip: "192.0.2.1".parse().ok(),
            other_node_ip: "2001:db8::1".parse().ok(),
            cluster_cidrs: vec!["10.244.0.0/16".parse().unwrap(), "fd00:244::/32".parse().unwrap()],
            netns: Some(net.path("node")),
            ..Config::default()
        };
        // Path probes would find a dead endpoint before the clients of a test do.
        let mut options = RunOptions::default();
        options.probe_paths = false;
        let agent = tokio::spawn(fairlead_agent::run_with(config, options, cancel.clone()));
        let cancel = cancel.drop_guard();
        assert_within("the agent connects", PATIENCE, || !streams.is_empty()).await;
        let stream = accept_stream(&mut streams).await;
        stream.send_welcome().await;
        Self { net, stream, revision: 0, received: Vec::new(), cancel, agent, _state: state }
    }

    pub async fn stop(self) -> Arc<Net> {
        drop(self.cancel);
        self.agent.await.unwrap().unwrap();
        self.net
    }

    /// Returns what `select` makes of the first message that it accepts.
    pub async fn expect<T>(&mut self, what: &str, select: impl Fn(&Kind) -> Option<T>) -> T {
        let deadline = tokio::time::Instant::now() + PATIENCE;
        loop {
            if let Some(index) = self.received.iter().position(|message| select(message).is_some()) {
                return select(&self.received.remove(index)).unwrap();
            }
            let message = tokio::time::timeout_at(deadline, self.stream.inbound.recv()).await.ok().flatten();
            self.received.push(message.unwrap_or_else(|| panic!("no {what} among {:?}", self.received)));
        }
    }

    pub async fn program(&mut self, service: (ServiceItem, Vec<Endpoint>)) {
        self.revision += 1;
        let revision = self.revision;
        self.stream.send_delta(full_delta(revision, &[service])).await;
        let is_applied = |message: &Kind| matches!(message, Kind::Applied(applied) if applied.revision == revision);
        self.expect("acknowledgement", |message| is_applied(message).then_some(())).await;
    }

    pub fn run(&self, namespace: &str, line: &str) -> String {
        sh(&format!("ip netns exec {} {line}", self.net.name(namespace)))
    }
}
