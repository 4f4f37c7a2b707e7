//! An in-process agent for kernel tests, and a background traffic generator.

use super::net::{Net, RESPONSE_TIMEOUT};
use fairlead_agent::{Config, Mode};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio_util::sync::{CancellationToken, DropGuard};

/// An agent that runs in the test process and programs the node's network namespace.
pub struct Agent {
    /// Stops the agent when cancelled.
    pub cancel: CancellationToken,
    task: tokio::task::JoinHandle<Result<(), fairlead_agent::AgentError>>,
    /// Without this, a failed test would hang, because its runtime waits for the threads of the agent.
    _cancel_on_drop: DropGuard,
}

impl Agent {
    pub fn start(net: &Net, server: &str, state: &Path, mode: Mode) -> Self {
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
        let task = tokio::spawn(fairlead_agent::run(config, cancel.clone()));
        Self { task, _cancel_on_drop: cancel.clone().drop_guard(), cancel }
    }

    pub async fn stop(self) {
        self.cancel.cancel();
        self.task.await.unwrap().unwrap();
    }
}

/// Polls `condition` until it is true. Panics after `limit`.
pub async fn assert_within(description: &str, limit: Duration, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < limit, "timed out after {limit:?} waiting until: {description}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A background thread that opens connections from the external client, one at a time, until it is stopped.
pub struct Traffic {
    running: Arc<AtomicBool>,
    phase: Arc<Mutex<String>>,
    thread: JoinHandle<BTreeMap<String, usize>>,
}

impl Traffic {
    pub fn start(net: Arc<Net>, destination: &'static str) -> Self {
        let (running, phase) = (Arc::new(AtomicBool::new(true)), Arc::<Mutex<String>>::default());
        let (keep_running, current_phase) = (running.clone(), phase.clone());
        let send_requests = move || {
            let mut responses = BTreeMap::new();
            while keep_running.load(Ordering::Relaxed) {
                // Among thousands of short connections, one may hit a TIME_WAIT entry and need a second SYN, whatever
                // the rules are.
                for (response, count) in net.count_responses_within(RESPONSE_TIMEOUT, "out", destination, 10) {
                    let label = if response.starts_with("pod") {
                        response
                    } else {
                        format!("{response} in {}", current_phase.lock().unwrap())
                    };
                    *responses.entry(label).or_default() += count;
                }
            }
            responses
        };
        Self { running, phase, thread: std::thread::spawn(send_requests) }
    }

    /// Sets the label that is attached to subsequent failures.
    pub fn set_phase(&self, text: String) {
        *self.phase.lock().unwrap() = text;
    }

    /// Stops the traffic. Asserts that no request failed and that more than `min_requests` were sent.
    pub fn stop_and_verify(self, min_requests: usize) {
        self.running.store(false, Ordering::Relaxed);
        let responses = self.thread.join().unwrap();
        let total: usize = responses.values().sum();
        let failed: Vec<_> = responses.iter().filter(|(response, _)| !response.starts_with("pod")).collect();
        assert!(failed.is_empty(), "failures among {total} requests: {failed:?}");
        assert!(total > min_requests, "only {total} requests were sent");
    }
}
