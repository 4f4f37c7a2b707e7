//! The fan-out benchmark of `make bench`: how long a write takes to reach many watchers or nodes of one server, and the
//! server's CPU and memory cost for them. It prints results and enforces no thresholds.

mod etcd;
mod lean;

use anyhow::{Context as _, ensure};
use clap::{Parser, Subcommand, ValueEnum};
use fairlead_proto::v1::{
    AgentMessage, Applied, ApplyRequest, CreateRequest, EventType, Hello, Input, Kind, ObjectResponse, UpdateRequest,
    WatchRequest, WriteOptions, agent_message, input,
};
use lean::Line;
use prost::Message as _;
use serde_json::json;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Watchers per connection.
const STREAMS: usize = 500;
/// Maximum number of streams being opened at once, because the server limits each client's requests in flight.
const OPENING: u64 = 256;
/// Time limit for one write to reach all listeners.
const PATIENCE: Duration = Duration::from_secs(60);
/// Lease of the simulated nodes, in seconds. The machine is too busy for a short one.
const GRACE: u32 = 600;

/// Benchmark the fan-out of changes from one server.
#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    what: What,
}

#[derive(Subcommand)]
enum What {
    /// Measure the latency from a write to its event at many watchers
    Watchers {
        /// The store to benchmark
        #[arg(long, value_enum)]
        on: Store,
        /// gRPC address of the server, as HOST:PORT
        #[arg(long)]
        server: String,
        /// Process ID of the server, for measuring its CPU and memory
        #[arg(long)]
        pid: u32,
        /// Comma-separated numbers of watchers to measure
        #[arg(long, value_delimiter = ',', default_value = "1,1000,10000")]
        counts: Vec<usize>,
        /// Number of writes per measurement
        #[arg(long, default_value_t = 60)]
        rounds: u64,
    },
    /// Measure the latency from a pod change to its delta at many simulated nodes
    Nodes {
        /// gRPC address of the server, as HOST:PORT
        #[arg(long)]
        server: String,
        /// Process ID of the server, for measuring its CPU and memory
        #[arg(long)]
        pid: u32,
        /// Comma-separated numbers of nodes to measure
        #[arg(long, value_delimiter = ',', default_value = "1000,5000")]
        counts: Vec<usize>,
        /// Number of pod changes per measurement
        #[arg(long, default_value_t = 200)]
        rounds: u64,
        /// Nodes per connection; a real agent has its own connection
        #[arg(long, default_value = "500")]
        streams: NonZeroUsize,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Store {
    Fairlead,
    Etcd,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    match Args::parse().what {
        What::Watchers { on, server, pid, counts, rounds } => {
            for count in counts {
                watchers(on, (&server, pid), (count, rounds)).await?;
            }
        }
        What::Nodes { server, pid, counts, rounds, streams } => {
            for count in counts {
                nodes((&server, pid), (count, rounds), streams).await?;
            }
        }
    }
    Ok(())
}

async fn connect(server: &str, count: usize) -> anyhow::Result<Vec<Line>> {
    let mut lines = Vec::new();
    for _ in 0..count {
        lines.push(Line::open(server).await?);
    }
    Ok(lines)
}

/// A process's cumulative CPU time and current resident memory.
#[derive(Clone, Copy)]
struct Usage {
    cpu: Duration,
    rss_kib: u64,
}

fn usage(pid: u32) -> anyhow::Result<Usage> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // utime and stime are fields 14 and 15, in hundredths of a second. Field 2 can contain spaces.
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    let ticks = |index: usize| fields.get(index).and_then(|field| field.parse::<u64>().ok()).context("stat");
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let rss = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next()?.parse().ok());
    Ok(Usage { cpu: Duration::from_millis((ticks(11)? + ticks(12)?) * 10), rss_kib: rss.context("VmRSS")? })
}

/// Collects the times at which listeners received each round's change.
struct Heard {
    times: mpsc::UnboundedReceiver<(u64, Instant)>,
}

impl Heard {
    /// Waits until `count` listeners have received `round`. Returns their sorted latencies in milliseconds since
    /// `started`.
    async fn all(&mut self, (round, count): (u64, usize), begun: Instant) -> anyhow::Result<Vec<f64>> {
        let mut heard = Vec::with_capacity(count);
        while heard.len() < count {
            let next = tokio::time::timeout(PATIENCE, self.times.recv()).await;
            let (of, at) = next
                .with_context(|| format!("timed out: only {} of {count} listeners received the change", heard.len()))?
                .context("all listeners have exited")?;
            if of == round {
                heard.push(at.saturating_duration_since(begun).as_secs_f64() * 1e3);
            }
        }
        heard.sort_unstable_by(f64::total_cmp);
        Ok(heard)
    }
}

/// The latencies and the server's resource usage for one number of listeners.
struct Report {
    what: String,
    count: usize,
    before: Usage,
    idle: Usage,
    begun: Usage,
    ended: Usage,
    rounds: u64,
    all: Vec<f64>,
    last: Vec<f64>,
}

impl Report {
    fn print(mut self) {
        self.all.sort_unstable_by(f64::total_cmp);
        self.last.sort_unstable_by(f64::total_cmp);
        let at = |times: &[f64], percent: usize| {
            times.get((times.len() * percent / 100).min(times.len().saturating_sub(1))).copied().unwrap_or(f64::NAN)
        };
        #[allow(clippy::cast_precision_loss, reason = "display only")]
        let (count, rounds, kib) =
            (self.count as f64, self.rounds as f64, self.idle.rss_kib.saturating_sub(self.before.rss_kib) as f64);
        let cpu = self.ended.cpu.saturating_sub(self.begun.cpu).as_secs_f64() * 1e6 / rounds / count;
        println!(
            "{:22} {:6}: write → one of them p50 {:7.2} ms, p99 {:7.2} ms; → the last p50 {:7.2} ms, p99 \
                 {:7.2} ms; server: {cpu:6.1} µs per change and listener, {:6.1} KiB per idle listener, {} MiB \
                 total",
            self.what,
            self.count,
            at(&self.all, 50),
            at(&self.all, 99),
            at(&self.last, 50),
            at(&self.last, 99),
            kib / count,
            self.ended.rss_kib / 1024,
        );
    }
}

async fn watchers(on: Store, (server, pid): (&str, u32), (count, rounds): (usize, u64)) -> anyhow::Result<()> {
    let writer = Line::open(server).await?;
    write(on, &writer, 0).await?;
    let before = usage(pid)?;
    let (tell, times) = mpsc::unbounded_channel();
    let lines = connect(server, count.div_ceil(STREAMS)).await?;
    let opened = Arc::new(AtomicU64::new(0));
    let mut tasks = tokio::task::JoinSet::new();
    for index in 0..count {
        let (line, tell, opened) = (lines[index % lines.len()].clone(), tell.clone(), opened.clone());
        take_turn(&opened, index).await?;
        tasks.spawn(async move {
            match on {
                Store::Fairlead => fairlead_watcher(line, &tell, &opened).await,
                Store::Etcd => etcd_watcher(line, &tell, &opened).await,
            }
        });
    }
    wait_until(&opened, count, &mut tasks).await?;
    let idle = usage(pid)?;
    let (mut heard, mut all, mut last) = (Heard { times }, Vec::new(), Vec::new());
    let begun = usage(pid)?;
    for round in 1..=rounds {
        let start = Instant::now();
        write(on, &writer, round).await?;
        let times = heard.all((round, count), start).await?;
        last.extend(times.last());
        all.extend(times);
    }
    let ended = usage(pid)?;
    let what = format!("{} watchers", if on == Store::Fairlead { "fairlead" } else { "etcd" });
    Report { what, count, before, idle, begun, ended, rounds, all, last }.print();
    tasks.shutdown().await;
    // Give the server time to release the streams.
    tokio::time::sleep(Duration::from_secs(1)).await;
    Ok(())
}

/// Waits until stream `index` can be opened without exceeding [`MAX_OPENING`].
async fn take_turn(opened: &AtomicU64, index: usize) -> anyhow::Result<()> {
    let begun = Instant::now();
    while index as u64 >= opened.load(Ordering::Relaxed) + OPENING {
        ensure!(begun.elapsed() < PATIENCE, "timed out waiting for streams to open; {index} requested");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(())
}

async fn wait_until(
    opened: &AtomicU64,
    count: usize,
    tasks: &mut tokio::task::JoinSet<anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let begun = Instant::now();
    while opened.load(Ordering::Relaxed) < count as u64 {
        ensure!(
            begun.elapsed() < PATIENCE * 2,
            "timed out: only {} of {count} streams are open",
            opened.load(Ordering::Relaxed)
        );
        if let Some(ended) = tasks.try_join_next() {
            ended??;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    Ok(())
}

type Tell = mpsc::UnboundedSender<(u64, Instant)>;

fn service() -> serde_json::Value {
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "fan", "namespace": "default"},
        "spec": {"selector": {"app": "fan"}, "ports": [{"port": 80, "targetPort": 8080}]}
    })
}

async fn apply(line: &Line, object: &serde_json::Value, status: bool) -> anyhow::Result<u64> {
    let input = Some(Input { form: Some(input::Form::ManifestJson(object.to_string())) });
    let options = Some(WriteOptions { status, ..WriteOptions::default() });
    let request = ApplyRequest { input, options };
    Ok(ObjectResponse::decode(line.call("/fairlead.v1.Objects/Apply")?.ask(&request).await?)?.revision)
}

/// Writes the watched object.
async fn write(on: Store, line: &Line, round: u64) -> anyhow::Result<()> {
    if on == Store::Etcd {
        let request = etcd::Request { key: ETCD_KEY.to_vec(), value: lean::payload(round).into_bytes() };
        return line.call("/etcdserverpb.KV/Put")?.ask(&request).await.map(drop);
    }
    let input = lean::service("watched", round);
    if round == 0 {
        // The object may exist already. Any other failure surfaces in the update below.
        let _ =
            line.call("/fairlead.v1.Objects/Create")?.ask(&CreateRequest { input: input.clone(), options: None }).await;
    }
    line.call("/fairlead.v1.Objects/Update")?.ask(&UpdateRequest { input, options: None }).await.map(drop)
}

/// A `WatchResponse` without its object, so that the value is decoded for neither store.
#[derive(Clone, PartialEq, prost::Message)]
struct Event {
    #[prost(enumeration = "EventType", tag = "1")]
    kind: i32,
    #[prost(bool, tag = "4")]
    initial_events_end: bool,
}

async fn fairlead_watcher(line: Line, tell: &Tell, opened: &AtomicU64) -> anyhow::Result<()> {
    let (kind, namespace, name) = (Kind::Service as i32, "default".into(), "watched".into());
    let request = WatchRequest { kind, namespace, name, ..WatchRequest::default() };
    let mut events = line.call("/fairlead.v1.Objects/Watch")?.begin(&request, true).await?;
    let mut round = 0;
    while let Some(event) = events.hear().await? {
        let event = Event::decode(event)?;
        opened.fetch_add(event.initial_events_end.into(), Ordering::Relaxed);
        if event.kind() == EventType::Modified {
            round += 1;
            let _ = tell.send((round, Instant::now()));
        }
    }
    Ok(())
}

/// etcd's `WatchRequest` with a `WatchCreateRequest` for one key.
#[derive(Clone, PartialEq, prost::Message)]
struct EtcdWatch {
    #[prost(message, optional, tag = "1")]
    create: Option<EtcdKey>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct EtcdKey {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

/// The fields of etcd's `WatchResponse` that this benchmark uses.
#[derive(Clone, PartialEq, prost::Message)]
struct EtcdEvents {
    #[prost(bool, tag = "3")]
    created: bool,
    #[prost(message, repeated, tag = "11")]
    events: Vec<etcd::Answer>,
}

const ETCD_KEY: &[u8] = b"/fan";

async fn etcd_watcher(line: Line, tell: &Tell, opened: &AtomicU64) -> anyhow::Result<()> {
    let request = EtcdWatch { create: Some(EtcdKey { key: ETCD_KEY.to_vec() }) };
    let mut answers = line.call("/etcdserverpb.Watch/Watch")?.begin(&request, false).await?;
    let mut round = 0;
    while let Some(answer) = answers.hear().await? {
        let answer = EtcdEvents::decode(answer)?;
        opened.fetch_add(answer.created.into(), Ordering::Relaxed);
        for _ in answer.events {
            round += 1;
            let _ = tell.send((round, Instant::now()));
        }
    }
    Ok(())
}

fn pod(round: u64) -> serde_json::Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "fan", "namespace": "default", "labels": {"app": "fan"}},
        "spec": {"containers": [{"name": "c", "image": "none"}]},
        "status": {
            "podIP": "10.244.9.9", "phase": "Running",
            "conditions": [{"type": "Ready", "status": if round.is_multiple_of(2) { "True" } else { "False" }}]
        }
    })
}

async fn nodes((server, pid): (&str, u32), (count, rounds): (usize, u64), streams: NonZeroUsize) -> anyhow::Result<()> {
    let writer = Line::open(server).await?;
    apply(&writer, &service(), false).await?;
    apply(&writer, &pod(0), false).await?;
    let before = usage(pid)?;
    let (tell, times) = mpsc::unbounded_channel();
    let lines = connect(server, count.div_ceil(streams.get())).await?;
    let (opened, bytes) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let mut tasks = tokio::task::JoinSet::new();
    for index in 0..count {
        let (line, tell) = (lines[index % lines.len()].clone(), tell.clone());
        let counts = (opened.clone(), bytes.clone());
        take_turn(&opened, index).await?;
        tasks.spawn(async move { node(line, index, &tell, counts).await });
    }
    wait_until(&opened, count, &mut tasks).await?;
    // Let the writes of the Node objects, which the new streams cause, settle.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let idle = usage(pid)?;
    let (mut heard, mut all, mut last) = (Heard { times }, Vec::new(), Vec::new());
    let begun = usage(pid)?;
    bytes.store(0, Ordering::Relaxed);
    for round in 1..=rounds {
        let start = Instant::now();
        let revision = apply(&writer, &pod(round), true).await?;
        let times = heard.all((revision, count), start).await?;
        last.extend(times.last());
        all.extend(times);
    }
    let ended = usage(pid)?;
    Report { what: "fairlead nodes".into(), count, before, idle, begun, ended, rounds, all, last }.print();
    let sent = bytes.load(Ordering::Relaxed) / rounds / count as u64;
    println!("{:22} {count:6}: {sent} bytes per change and node; {streams} nodes per connection", "");
    tasks.shutdown().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    Ok(())
}

/// The fields of a `ServerMessage` needed to acknowledge it. The rest is skipped because real nodes decode it on their
/// own CPUs.
#[derive(Clone, PartialEq, prost::Message)]
struct Told {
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

/// Simulates a node that acknowledges every delta without programming anything.
async fn node(
    line: Line,
    index: usize,
    tell: &Tell,
    (opened, bytes): (Arc<AtomicU64>, Arc<AtomicU64>),
) -> anyhow::Result<()> {
    let hello = Hello {
        node_name: format!("fan-{index}"),
        mode: "dry-run".into(),
        renew_seconds: 30,
        grace_seconds: GRACE,
        node_ips: vec![format!("10.{}.{}.{}", 128 + index / 65_536, index / 256 % 256, index % 256)],
        ..Hello::default()
    };
    let hello = AgentMessage { kind: Some(agent_message::Kind::Hello(hello)) };
    let mut talk = line.call("/fairlead.v1.NodeSync/Sync")?.begin(&hello, false).await?;
    let mut first = true;
    while let Some(message) = talk.hear().await? {
        let at = Instant::now();
        bytes.fetch_add(message.len() as u64, Ordering::Relaxed);
        let Some(delta) = Told::decode(message)?.delta else { continue };
        if delta.more {
            continue;
        }
        let applied = Applied { revision: delta.to, took_us: 1 };
        talk.say(&AgentMessage { kind: Some(agent_message::Kind::Applied(applied)) })?;
        if std::mem::take(&mut first) {
            opened.fetch_add(1, Ordering::Relaxed);
        }
        let _ = tell.send((delta.to, at));
    }
    Ok(())
}
