//! An in-process agent for kernel tests, and a background traffic generator.

use super::net::{Net, PATIENCE};
use fairlead_agent::{Config, Mode};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// An agent that runs in the test process and programs the node's network namespace.
pub struct Agent {
    /// Stops the agent when cancelled.
    pub cancel: CancellationToken,
    task: tokio::task::JoinHandle<Result<(), fairlead_agent::AgentError>>,
}

impl Agent {
    pub fn start(net: &Net, (server, state): (&str, &Path), mode: Mode) -> Self {
        let config = Config {
            node_name: "node1".into(),
            servers: vec![server.to_owned()],
            mode,
            state_dir: state.to_owned(),
            node_ip: Some("192.0.2.1".parse().unwrap()),
            cluster_cidrs: vec!["10.244.0.0/16".parse().unwrap()],
            netns: Some(net.path("node")),
            ..Config::default()
        };
        let cancel = CancellationToken::new();
        Self { task: tokio::spawn(fairlead_agent::run(config, cancel.clone())), cancel }
    }

    pub async fn stop(self) {
        self.cancel.cancel();
        self.task.await.unwrap().unwrap();
    }
}

/// Polls `condition` until it is true. Panics after `limit`.
pub async fn within(what: &str, limit: Duration, holds: impl Fn() -> bool) {
    let begun = Instant::now();
    while !holds() {
        assert!(begun.elapsed() < limit, "timed out after {limit:?} waiting until: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A background thread that opens connections from the external client, one at a time, until it is stopped.
pub struct Traffic {
    goes_on: Arc<AtomicBool>,
    phase: Arc<Mutex<String>>,
    thread: JoinHandle<BTreeMap<String, usize>>,
}

impl Traffic {
    pub fn start(net: Arc<Net>, to: &'static str) -> Self {
        let (goes_on, phase) = (Arc::new(AtomicBool::new(true)), Arc::<Mutex<String>>::default());
        let (asks, now) = (goes_on.clone(), phase.clone());
        let ask = move || {
            let mut seen = BTreeMap::new();
            while asks.load(Ordering::Relaxed) {
                // Among thousands of short connections, one may hit a TIME_WAIT entry and need a second SYN, whatever
                // the rules are.
                for (answer, count) in net.ask_within(PATIENCE, ("out", to), 10) {
                    let said =
                        if answer.starts_with("pod") { answer } else { format!("{answer} in {}", now.lock().unwrap()) };
                    *seen.entry(said).or_default() += count;
                }
            }
            seen
        };
        Self { goes_on, phase, thread: std::thread::spawn(ask) }
    }

    /// Sets the label that is attached to subsequent failures.
    pub fn phase(&self, text: String) {
        *self.phase.lock().unwrap() = text;
    }

    /// Stops the traffic. Asserts that no request failed and that more than `min_requests` were sent.
    pub fn end(self, least: usize) {
        self.goes_on.store(false, Ordering::Relaxed);
        let seen = self.thread.join().unwrap();
        let asked: usize = seen.values().sum();
        let failed: Vec<_> = seen.iter().filter(|(answer, _)| !answer.starts_with("pod")).collect();
        assert!(failed.is_empty(), "failures among {asked} requests: {failed:?}");
        assert!(asked > least, "only {asked} requests were sent");
    }
}
