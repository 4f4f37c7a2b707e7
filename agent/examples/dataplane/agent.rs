//! Benchmarks the real agent process under load: latency from a delta to its acknowledgement, CPU, memory and bytes on
//! the wire. A mock server feeds the agent and coalesces changes like the real one, with at most one unacknowledged
//! delta.

use super::services::{all, replace, vip};
use super::spread;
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
const ALONE: u32 = 2_000;
/// Pause between sequential changes.
const PAUSE: Duration = Duration::from_millis(5);
/// How long each rate of changes is sustained.
const LOAD: Duration = Duration::from_secs(30);
/// Delay between the last change and the final memory sample, long enough for transient memory to be released.
const REST: Duration = Duration::from_secs(15);
/// Items per message of a full view, the same as real servers send.
const PART: usize = 2_000;
/// A connection that takes longer than this needed a SYN retransmission.
const SECOND_SYN: Duration = Duration::from_millis(900);
/// HTTP/2 and gRPC framing overhead per message, in bytes.
const FRAMING: usize = 9 + 5;

/// Benchmarks the `fairlead` binary and prints one row per Service count.
pub fn measure(fairlead: &str, sizes: &[u32]) {
    println!(
        "\n{:22} {:>8}  {:>12} {:>20} {:>22} {:>22} {:>20} {:>14} {:>18} {:>5}",
        "the agent, nftables",
        "services",
        "cold start",
        "endpoint (p50/p99)",
        "20/s (p50/p99, CPU)",
        "1,000/s (p50/p99, CPU)",
        "digest mismatch",
        "lost meanwhile",
        "memory",
        "wire"
    );
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    for size in sizes {
        runtime.block_on(one(fairlead, *size));
        super::run("nft delete table ip fairlead", "");
    }
}

async fn one(fairlead: &str, size: u32) {
    let (address, mut streams) = server().await;
    let state = std::env::temp_dir().join(format!("fairlead-bench-{}", std::process::id()));
    let mut view = NodeView::default();
    view.fold(&all(size)).expect("a view");
    let begun = Instant::now();
    let agent = Agent(start(fairlead, &address, &state));
    let mut line = streams.recv().await.expect("the agent's stream");
    line.full(&view).await;
    let cold = begun.elapsed();
    let mut round = 0;
    let mut bytes = Vec::new();
    let mut alone = Vec::new();
    for _ in 0..ALONE {
        tokio::time::sleep(PAUSE).await;
        let mut delta = change(&view, size, &mut round);
        stamp(&mut view, &mut delta);
        bytes.push(delta.encoded_len() + FRAMING);
        let sent = Instant::now();
        line.send(delta).await;
        line.applied().await;
        alone.push(sent.elapsed());
    }
    let slow = line.load(&mut view, (size, &mut round), (&agent, 20)).await;
    let steady = agent.memory();
    let fast = line.load(&mut view, (size, &mut round), (&agent, 1_000)).await;
    let loaded = agent.memory();
    tokio::time::sleep(REST).await;
    let memory = format!("{steady:.1}/{loaded:.1}/{:.1} MiB", agent.memory());
    // On a digest mismatch, the agent discards its view and requests a full one.
    let mut wrong = change(&view, size, &mut round);
    stamp(&mut view, &mut wrong);
    wrong.digest = vec![0; 32];
    let clients = Clients::start();
    let begun = Instant::now();
    line.send(wrong).await;
    let mut line = streams.recv().await.expect("another stream");
    line.full(&view).await;
    let resync = begun.elapsed();
    let (made, lost) = clients.stop();
    bytes.sort_unstable();
    println!(
        "{:22} {size:>8}  {:>9.0} ms {:>17} ms {slow:>22} {fast:>22} {:>17.0} ms {lost:>5} of {made:>5} {memory:>18} {:>5} B",
        "",
        cold.as_secs_f64() * 1e3,
        spread(alone),
        resync.as_secs_f64() * 1e3,
        bytes[bytes.len() / 2],
    );
    drop(agent);
    let _ = std::fs::remove_dir_all(&state);
}

fn start(fairlead: &str, server: &str, state: &std::path::Path) -> Child {
    Command::new(fairlead)
        .args(["agent", "--insecure", "--server", server, "--node-name", "n", "--mode", "nftables"])
        .args(["--node-ip", "10.244.0.1", "--cluster-cidr", "10.244.0.0/16", "--state-dir"])
        .arg(state)
        .env("_RJEM_MALLOC_CONF", allocator())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("the agent")
}

/// Returns the allocator settings from the agent's systemd unit.
fn allocator() -> &'static str {
    let unit = include_str!("../../../deploy/systemd/fairlead-agent.service");
    unit.lines().find_map(|line| line.strip_prefix("Environment=_RJEM_MALLOC_CONF=")).expect("settings in the unit")
}

/// The agent process, which is killed on drop.
struct Agent(Child);

impl Agent {
    /// Returns the CPU time used so far.
    fn cpu(&self) -> Duration {
        let text = std::fs::read_to_string(format!("/proc/{}/stat", self.0.id())).expect("the agent should be running");
        let ticks: u64 = text
            .rsplit(')')
            .next()
            .expect("fields")
            .split(' ')
            .skip(12)
            .take(2)
            .map(|word| word.parse::<u64>().expect("ticks"))
            .sum();
        // Times are in `USER_HZ` ticks, which is always 100 per second.
        Duration::from_millis(ticks * 10)
    }

    /// Returns the resident memory in MiB.
    fn memory(&self) -> f64 {
        let text =
            std::fs::read_to_string(format!("/proc/{}/status", self.0.id())).expect("the agent should be running");
        let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("VmRSS in /proc/PID/status");
        line.trim().trim_end_matches(" kB").parse::<f64>().expect("kB") / 1_024.0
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
            let (mut made, mut lost) = (0, 0);
            while !stopped.load(Ordering::Relaxed) {
                let begun = Instant::now();
                let stream = TcpStream::connect_timeout(&vip, Duration::from_secs(3));
                made += 1;
                // The kernel retransmits a lost SYN after one second.
                lost += u32::from(stream.is_err() || begun.elapsed() > SECOND_SYN);
                std::thread::sleep(Duration::from_micros(500));
            }
            (made, lost)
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
fn change(view: &NodeView, size: u32, round: &mut u32) -> NodeDelta {
    *round += 1;
    replace(view, size, *round)
}

/// Applies `delta` to the server's view and sets its digest to that of the result.
fn stamp(view: &mut NodeView, delta: &mut NodeDelta) {
    view.fold(delta).expect("the delta should apply");
    delta.digest = view.digest();
}

/// The server's end of one sync stream.
struct Line {
    inbound: Streaming<AgentMessage>,
    outbound: mpsc::Sender<Result<ServerMessage, Status>>,
}

impl Line {
    async fn say(&self, kind: server_message::Kind) {
        self.outbound.send(Ok(ServerMessage { kind: Some(kind) })).await.expect("an open stream");
    }

    async fn send(&self, delta: NodeDelta) {
        self.say(server_message::Kind::Delta(delta)).await;
    }

    /// Sends the welcome and the full view, and waits for the acknowledgement.
    async fn full(&mut self, view: &NodeView) {
        let welcome = Welcome { cluster_id: "bench".into(), service_cidr: "10.96.0.0/12".into(), ..Welcome::default() };
        self.say(server_message::Kind::Welcome(welcome)).await;
        for part in view.parts(PART) {
            self.send(part).await;
        }
        self.applied().await;
    }

    async fn applied(&mut self) {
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
    async fn load(
        &mut self,
        view: &mut NodeView,
        (size, round): (u32, &mut u32),
        (agent, rate): (&Agent, u32),
    ) -> String {
        let (begun, cpu) = (Instant::now(), agent.cpu());
        let step = Duration::from_secs(1) / rate;
        let mut times = Vec::new();
        let mut made = 0;
        while begun.elapsed() < LOAD {
            tokio::time::sleep_until((begun + step * made).into()).await;
            let from = view.revision;
            let mut due: Vec<Instant> = Vec::new();
            let mut coalesced = NodeDelta { from: Some(from), ..NodeDelta::default() };
            while begun + step * made <= Instant::now() {
                due.push(begun + step * made);
                made += 1;
                let delta = change(view, size, round);
                view.fold(&delta).expect("the delta should apply");
                coalesced.to = delta.to;
                merge(&mut coalesced.endpoints, delta.endpoints);
            }
            coalesced.digest = view.digest();
            self.send(coalesced).await;
            self.applied().await;
            times.extend(due.into_iter().map(|at| at.elapsed()));
        }
        let share = (agent.cpu() - cpu).as_secs_f64() / begun.elapsed().as_secs_f64() * 100.0;
        format!("{} ms {share:.1} %", spread(times))
    }
}

/// Coalesces endpoint changes. An endpoint that was added and removed since the last acknowledgement is never sent.
fn merge(into: &mut Vec<ServiceEndpoints>, groups: Vec<ServiceEndpoints>) {
    for group in groups {
        let Some(old) = into.iter_mut().find(|old| old.service == group.service) else {
            into.push(group);
            continue;
        };
        for gone in group.remove {
            let before = old.upsert.len();
            old.upsert.retain(|endpoint| endpoint.address != gone.address);
            if old.upsert.len() == before {
                old.remove.push(gone);
            }
        }
        old.upsert.extend(group.upsert);
    }
}

#[derive(Clone)]
struct Service(mpsc::Sender<Line>);

#[tonic::async_trait]
impl NodeSync for Service {
    type SyncStream = ReceiverStream<Result<ServerMessage, Status>>;

    async fn sync(&self, request: Request<Streaming<AgentMessage>>) -> Result<Response<Self::SyncStream>, Status> {
        let (outbound, stream) = mpsc::channel(64);
        let _ = self.0.send(Line { inbound: request.into_inner(), outbound }).await;
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

async fn server() -> (String, mpsc::Receiver<Line>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("the listener's address").to_string();
    let (streams, received) = mpsc::channel(4);
    let serving = tonic::transport::Server::builder().add_service(NodeSyncServer::new(Service(streams)));
    // tonic's `tcp_nodelay` setting does not apply to a listener that is passed in.
    let incoming = TcpListenerStream::new(listener).map(|stream| {
        let stream = stream?;
        stream.set_nodelay(true)?;
        Ok::<_, std::io::Error>(stream)
    });
    tokio::spawn(serving.serve_with_incoming(incoming));
    (address, received)
}
