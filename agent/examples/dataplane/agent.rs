//! Benchmarks the real agent process under load: latency from a delta to its acknowledgement, CPU, memory and bytes on
//! the wire. A mock server feeds the agent and coalesces changes like the real one, with at most one unacknowledged
//! delta.

use super::format_percentiles;
use super::services::{full_view, replace_endpoint, vip};
use fairlead_proto::v1::node_sync_server::{NodeSync, NodeSyncServer};
use fairlead_proto::v1::{
    AgentMessage, NodeDelta, ServerMessage, ServiceEndpoints, Welcome, agent_message, server_message,
};
use fairlead_proto::view::NodeView;
use prost::Message as _;
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming};

/// Number of sequential changes, each acknowledged before the next is sent.
const SEQUENTIAL_CHANGES: u32 = 2_000;
/// Pause between sequential changes.
const PAUSE: Duration = Duration::from_millis(5);
/// How long each rate of changes is sustained.
const LOAD_DURATION: Duration = Duration::from_secs(30);
/// Delay between the last change and the final memory sample, long enough for transient memory to be released.
const SETTLE_TIME: Duration = Duration::from_secs(15);
/// Items per message of a full view, the same as real servers send.
const ITEMS_PER_PART: usize = 2_000;
/// A connection that takes longer than this needed a SYN retransmission.
const SYN_RETRANSMIT_THRESHOLD: Duration = Duration::from_millis(900);
/// HTTP/2 and gRPC framing overhead per message, in bytes.
const FRAMING_BYTES: usize = 9 + 5;

/// Benchmarks the `fairlead` binary and prints one row per Service count.
pub fn measure(fairlead: &str, sizes: &[u32]) {
    println!(
        "\n{:22} {:>8}  {:>12} {:>20} {:>22} {:>22} {:>20} {:>14} {:>40} {:>5}",
        "the agent, nftables",
        "services",
        "cold start",
        "endpoint (p50/p99)",
        "20/s (p50/p99, CPU)",
        "1,000/s (p50/p99, CPU)",
        "digest mismatch",
        "lost meanwhile",
        "RssAnon (RSS), MiB",
        "wire"
    );
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    for size in sizes {
        runtime.block_on(measure_size(fairlead, *size));
        super::run("nft delete table ip fairlead", "");
    }
}

async fn measure_size(fairlead: &str, size: u32) {
    let (address, mut streams) = start_mock_server().await;
    let state_dir = std::env::temp_dir().join(format!("fairlead-bench-{}", std::process::id()));
    let mut view = NodeView::default();
    view.fold(&full_view(size)).expect("a view");
    let started = Instant::now();
    let agent = Agent(spawn_agent(fairlead, &address, &state_dir));
    let mut stream = streams.recv().await.expect("the agent's stream");
    stream.send_full_view(&view).await;
    let cold_start = started.elapsed();
    let mut round = 0;
    let mut bytes = Vec::new();
    let mut latencies = Vec::new();
    for _ in 0..SEQUENTIAL_CHANGES {
        tokio::time::sleep(PAUSE).await;
        let mut delta = next_change(&view, size, &mut round);
        apply_and_set_digest(&mut view, &mut delta);
        bytes.push(delta.encoded_len() + FRAMING_BYTES);
        let sent = Instant::now();
        stream.send(delta).await;
        stream.wait_for_ack().await;
        latencies.push(sent.elapsed());
    }
    let slow = stream.run_load(&mut view, size, &mut round, &agent, 20).await;
    let steady = agent.memory();
    let fast = stream.run_load(&mut view, size, &mut round, &agent, 1_000).await;
    let loaded = agent.memory();
    tokio::time::sleep(SETTLE_TIME).await;
    let memory = format!("{steady}/{loaded}/{}", agent.memory());
    // On a digest mismatch, the agent discards its view and requests a full one.
    let mut mismatched = next_change(&view, size, &mut round);
    apply_and_set_digest(&mut view, &mut mismatched);
    mismatched.digest = vec![0; 32];
    let clients = Clients::start();
    let started = Instant::now();
    stream.send(mismatched).await;
    let mut stream = streams.recv().await.expect("another stream");
    stream.send_full_view(&view).await;
    let resync = started.elapsed();
    let (attempts, lost) = clients.stop();
    bytes.sort_unstable();
    println!(
        "{:22} {size:>8}  {:>9.0} ms {:>17} ms {slow:>22} {fast:>22} {:>17.0} ms {lost:>5} of {attempts:>5} {memory:>40} {:>5} B",
        "",
        cold_start.as_secs_f64() * 1e3,
        format_percentiles(latencies),
        resync.as_secs_f64() * 1e3,
        bytes[bytes.len() / 2],
    );
    drop(agent);
    let _ = std::fs::remove_dir_all(&state_dir);
}

fn spawn_agent(fairlead: &str, server: &str, state_dir: &std::path::Path) -> Child {
    Command::new(fairlead)
        .args(["agent", "--insecure", "--server", server, "--node-name", "n", "--mode", "nftables"])
        .args(["--node-ip", "10.244.0.1", "--cluster-cidr", "10.244.0.0/16", "--state-dir"])
        .arg(state_dir)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("the agent")
}

/// The agent process, which is killed on drop.
struct Agent(Child);

impl Agent {
    /// Returns the CPU time used so far.
    fn cpu_time(&self) -> Duration {
        let text = std::fs::read_to_string(format!("/proc/{}/stat", self.0.id())).expect("the agent should be running");
        let ticks: u64 = text
            .rsplit(')')
            .next()
            .expect("fields")
            .split(' ')
            .skip(12)
            .take(2)
            .map(|field| field.parse::<u64>().expect("ticks"))
            .sum();
        // Times are in `USER_HZ` ticks, which is always 100 per second.
        Duration::from_millis(ticks * 10)
    }

    /// Returns the anonymous and the total resident memory in MiB, as `anonymous (total)`.
    fn memory(&self) -> String {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.0.id())).expect("the agent should be running");
        let mib = |field: &str| {
            let value = status.lines().find_map(|line| line.strip_prefix(field)).expect("a field of /proc/PID/status");
            value.trim().trim_end_matches(" kB").parse::<f64>().expect("a number of kB") / 1_024.0
        };
        format!("{:.1} ({:.1})", mib("RssAnon:"), mib("VmRSS:"))
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A thread that connects to the first Service's ClusterIP in a loop.
struct Clients {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<(u32, u32)>,
}

impl Clients {
    fn start() -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let vip = SocketAddr::from((vip(0), 80));
        let thread = std::thread::spawn(move || {
            let (mut attempts, mut lost) = (0, 0);
            while !stopped.load(Ordering::Relaxed) {
                let started = Instant::now();
                let stream = TcpStream::connect_timeout(&vip, Duration::from_secs(3));
                attempts += 1;
                // The kernel retransmits a lost SYN after one second.
                lost += u32::from(stream.is_err() || started.elapsed() > SYN_RETRANSMIT_THRESHOLD);
                std::thread::sleep(Duration::from_micros(500));
            }
            (attempts, lost)
        });
        Self { stop, thread }
    }

    /// Stops the thread. Returns the number of connection attempts and how many of them lost a packet.
    fn stop(self) -> (u32, u32) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the clients")
    }
}

/// Returns a delta that replaces one endpoint, and advances `round`.
fn next_change(view: &NodeView, size: u32, round: &mut u32) -> NodeDelta {
    *round += 1;
    replace_endpoint(view, size, *round)
}

/// Applies `delta` to the server's view and sets its digest to that of the result.
fn apply_and_set_digest(view: &mut NodeView, delta: &mut NodeDelta) {
    view.fold(delta).expect("the delta should apply");
    delta.digest = view.digest();
}

/// The server's end of one sync stream.
struct AgentStream {
    inbound: Streaming<AgentMessage>,
    outbound: mpsc::Sender<Result<ServerMessage, Status>>,
}

impl AgentStream {
    async fn send_message(&self, kind: server_message::Kind) {
        self.outbound.send(Ok(ServerMessage { kind: Some(kind) })).await.expect("an open stream");
    }

    async fn send(&self, delta: NodeDelta) {
        self.send_message(server_message::Kind::Delta(delta)).await;
    }

    /// Sends the welcome and the full view, and waits for the acknowledgement.
    async fn send_full_view(&mut self, view: &NodeView) {
        let welcome = Welcome { cluster_id: "bench".into(), service_cidr: "10.96.0.0/12".into(), ..Welcome::default() };
        self.send_message(server_message::Kind::Welcome(welcome)).await;
        for part in view.parts(ITEMS_PER_PART) {
            self.send(part).await;
        }
        self.wait_for_ack().await;
    }

    async fn wait_for_ack(&mut self) {
        loop {
            match self.inbound.message().await.expect("an open stream").and_then(|message| message.kind) {
                Some(agent_message::Kind::Applied(_)) => return,
                Some(agent_message::Kind::Failed(failed)) => panic!("{}", failed.error),
                _ => {}
            }
        }
    }

    /// Makes `rate` changes per second. Returns the formatted latency from a change to the acknowledgement that covers
    /// it, and the agent's CPU usage as a percentage of one core.
    async fn run_load(&mut self, view: &mut NodeView, size: u32, round: &mut u32, agent: &Agent, rate: u32) -> String {
        let (started, cpu_before) = (Instant::now(), agent.cpu_time());
        let interval = Duration::from_secs(1) / rate;
        let mut times = Vec::new();
        let mut changes = 0;
        while started.elapsed() < LOAD_DURATION {
            tokio::time::sleep_until((started + interval * changes).into()).await;
            let from = view.revision;
            let mut due: Vec<Instant> = Vec::new();
            let mut coalesced = NodeDelta { from: Some(from), ..NodeDelta::default() };
            while started + interval * changes <= Instant::now() {
                due.push(started + interval * changes);
                changes += 1;
                let delta = next_change(view, size, round);
                view.fold(&delta).expect("the delta should apply");
                coalesced.to = delta.to;
                merge(&mut coalesced.endpoints, delta.endpoints);
            }
            coalesced.digest = view.digest();
            self.send(coalesced).await;
            self.wait_for_ack().await;
            times.extend(due.into_iter().map(|due_at| due_at.elapsed()));
        }
        let cpu_percent = (agent.cpu_time() - cpu_before).as_secs_f64() / started.elapsed().as_secs_f64() * 100.0;
        format!("{} ms {cpu_percent:.1} %", format_percentiles(times))
    }
}

/// Coalesces endpoint changes. An endpoint that was added and removed since the last acknowledgement is never sent.
fn merge(into: &mut Vec<ServiceEndpoints>, groups: Vec<ServiceEndpoints>) {
    for group in groups {
        let Some(existing) = into.iter_mut().find(|existing| existing.service == group.service) else {
            into.push(group);
            continue;
        };
        for removed in group.remove {
            let before = existing.upsert.len();
            existing.upsert.retain(|endpoint| endpoint.address != removed.address);
            if existing.upsert.len() == before {
                existing.remove.push(removed);
            }
        }
        existing.upsert.extend(group.upsert);
    }
}

#[derive(Clone)]
struct MockSyncService(mpsc::Sender<AgentStream>);

#[tonic::async_trait]
impl NodeSync for MockSyncService {
    type SyncStream = ReceiverStream<Result<ServerMessage, Status>>;

    async fn sync(&self, request: Request<Streaming<AgentMessage>>) -> Result<Response<Self::SyncStream>, Status> {
        let (outbound, stream) = mpsc::channel(64);
        let _ = self.0.send(AgentStream { inbound: request.into_inner(), outbound }).await;
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

async fn start_mock_server() -> (String, mpsc::Receiver<AgentStream>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("the listener's address").to_string();
    let (streams, received) = mpsc::channel(4);
    let serving = tonic::transport::Server::builder().add_service(NodeSyncServer::new(MockSyncService(streams)));
    // tonic's `tcp_nodelay` setting does not apply to a listener that is passed in.
    let incoming = TcpListenerStream::new(listener).map(|stream| {
        let stream = stream?;
        stream.set_nodelay(true)?;
        Ok::<_, std::io::Error>(stream)
    });
    tokio::spawn(serving.serve_with_incoming(incoming));
    (address, received)
}
