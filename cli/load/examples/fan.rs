//! The fan-out benchmark of `make bench`: how long a write takes to reach many watchers of one server, and the server's
//! CPU and memory cost for them. It prints results and enforces no thresholds.

mod etcd;
mod raw_grpc;

use anyhow::{Context as _, ensure};
use clap::{Parser, Subcommand, ValueEnum};
use fairlead_proto::v1::{CreateRequest, EventType, Kind, UpdateRequest, WatchRequest};
use prost::Message as _;
use raw_grpc::Connection;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Watchers per connection.
const WATCHERS_PER_CONNECTION: usize = 500;
/// Maximum number of streams being opened at once, because the server limits each client's requests in flight.
const MAX_OPENING: u64 = 256;
/// Time limit for one write to reach all listeners.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Benchmark the fan-out of changes from one server.
#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    what: Command,
}

#[derive(Subcommand)]
enum Command {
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
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Store {
    Fairlead,
    Etcd,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let Command::Watchers { on, server, pid, counts, rounds } = Args::parse().what;
    for count in counts {
        measure_watchers(on, &server, pid, count, rounds).await?;
    }
    Ok(())
}

async fn connect(server: &str, count: usize) -> anyhow::Result<Vec<Connection>> {
    let mut connections = Vec::new();
    for _ in 0..count {
        connections.push(Connection::open(server).await?);
    }
    Ok(connections)
}

/// A process's cumulative CPU time and current resident memory.
#[derive(Clone, Copy)]
struct Usage {
    cpu: Duration,
    anonymous_kib: u64,
    rss_kib: u64,
}

fn read_usage(pid: u32) -> anyhow::Result<Usage> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // utime and stime are fields 14 and 15, in hundredths of a second. Field 2 can contain spaces.
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    let ticks = |index: usize| fields.get(index).and_then(|field| field.parse::<u64>().ok()).context("stat");
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kib = |field: &'static str| {
        status.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next()?.parse().ok()).context(field)
    };
    let cpu = Duration::from_millis((ticks(11)? + ticks(12)?) * 10);
    Ok(Usage { cpu, anonymous_kib: kib("RssAnon:")?, rss_kib: kib("VmRSS:")? })
}

/// Collects the times at which listeners received each round's change.
struct Deliveries {
    times: mpsc::UnboundedReceiver<(u64, Instant)>,
}

impl Deliveries {
    /// Waits until `count` listeners have received `round`. Returns their sorted latencies in milliseconds since
    /// `started`.
    async fn wait_for_round(&mut self, round: u64, count: usize, started: Instant) -> anyhow::Result<Vec<f64>> {
        let mut latencies = Vec::with_capacity(count);
        while latencies.len() < count {
            let next = tokio::time::timeout(TIMEOUT, self.times.recv()).await;
            let (received_round, received_at) = next
                .with_context(|| {
                    format!("timed out: only {} of {count} listeners received the change", latencies.len())
                })?
                .context("all listeners have exited")?;
            if received_round == round {
                latencies.push(received_at.saturating_duration_since(started).as_secs_f64() * 1e3);
            }
        }
        latencies.sort_unstable_by(f64::total_cmp);
        Ok(latencies)
    }
}

/// The latencies and the server's resource usage for one number of listeners.
struct Report {
    label: String,
    count: usize,
    before: Usage,
    idle: Usage,
    started: Usage,
    ended: Usage,
    rounds: u64,
    latencies: Vec<f64>,
    slowest: Vec<f64>,
}

impl Report {
    fn print(mut self) {
        self.latencies.sort_unstable_by(f64::total_cmp);
        self.slowest.sort_unstable_by(f64::total_cmp);
        let percentile = |times: &[f64], percent: usize| {
            times.get((times.len() * percent / 100).min(times.len().saturating_sub(1))).copied().unwrap_or(f64::NAN)
        };
        #[allow(clippy::cast_precision_loss, reason = "display only")]
        let (count, rounds, kib) = (
            self.count as f64,
            self.rounds as f64,
            self.idle.anonymous_kib.saturating_sub(self.before.anonymous_kib) as f64,
        );
        let cpu = self.ended.cpu.saturating_sub(self.started.cpu).as_secs_f64() * 1e6 / rounds / count;
        println!(
            "{:22} {:6}: write → one of them p50 {:7.2} ms, p99 {:7.2} ms; → the last p50 {:7.2} ms, p99 \
                 {:7.2} ms; server: {cpu:6.1} µs per change and listener, {:6.1} KiB per idle listener, {} MiB \
                 anonymous, {} MiB RSS",
            self.label,
            self.count,
            percentile(&self.latencies, 50),
            percentile(&self.latencies, 99),
            percentile(&self.slowest, 50),
            percentile(&self.slowest, 99),
            kib / count,
            self.ended.anonymous_kib / 1024,
            self.ended.rss_kib / 1024,
        );
    }
}

async fn measure_watchers(store: Store, server: &str, pid: u32, count: usize, rounds: u64) -> anyhow::Result<()> {
    let writer = Connection::open(server).await?;
    write(store, &writer, 0).await?;
    let before = read_usage(pid)?;
    let (delivery_tx, times) = mpsc::unbounded_channel();
    let connections = connect(server, count.div_ceil(WATCHERS_PER_CONNECTION)).await?;
    let opened = Arc::new(AtomicU64::new(0));
    let mut tasks = tokio::task::JoinSet::new();
    for index in 0..count {
        let (connection, delivery_tx, opened) =
            (connections[index % connections.len()].clone(), delivery_tx.clone(), opened.clone());
        wait_for_open_slot(&opened, index).await?;
        tasks.spawn(async move {
            match store {
                Store::Fairlead => fairlead_watcher(connection, &delivery_tx, &opened).await,
                Store::Etcd => etcd_watcher(connection, &delivery_tx, &opened).await,
            }
        });
    }
    wait_until_open(&opened, count, &mut tasks).await?;
    let idle = read_usage(pid)?;
    let (mut deliveries, mut latencies, mut slowest) = (Deliveries { times }, Vec::new(), Vec::new());
    let started = read_usage(pid)?;
    for round in 1..=rounds {
        let start = Instant::now();
        write(store, &writer, round).await?;
        let times = deliveries.wait_for_round(round, count, start).await?;
        slowest.extend(times.last());
        latencies.extend(times);
    }
    let ended = read_usage(pid)?;
    let label = format!("{} watchers", if store == Store::Fairlead { "fairlead" } else { "etcd" });
    Report { label, count, before, idle, started, ended, rounds, latencies, slowest }.print();
    tasks.shutdown().await;
    // Give the server time to release the streams.
    tokio::time::sleep(Duration::from_secs(1)).await;
    Ok(())
}

/// Waits until stream `index` can be opened without exceeding [`MAX_OPENING`].
async fn wait_for_open_slot(opened: &AtomicU64, index: usize) -> anyhow::Result<()> {
    let started = Instant::now();
    while index as u64 >= opened.load(Ordering::Relaxed) + MAX_OPENING {
        ensure!(started.elapsed() < TIMEOUT, "timed out waiting for streams to open; {index} requested");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(())
}

async fn wait_until_open(
    opened: &AtomicU64,
    count: usize,
    tasks: &mut tokio::task::JoinSet<anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let started = Instant::now();
    while opened.load(Ordering::Relaxed) < count as u64 {
        ensure!(
            started.elapsed() < TIMEOUT * 2,
            "timed out: only {} of {count} streams are open",
            opened.load(Ordering::Relaxed)
        );
        if let Some(result) = tasks.try_join_next() {
            result??;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    Ok(())
}

type DeliverySender = mpsc::UnboundedSender<(u64, Instant)>;

/// Writes the watched object.
async fn write(store: Store, connection: &Connection, round: u64) -> anyhow::Result<()> {
    if store == Store::Etcd {
        let request = etcd::Request { key: ETCD_KEY.to_vec(), value: raw_grpc::payload(round).into_bytes() };
        return connection.method("/etcdserverpb.KV/Put")?.unary(&request).await.map(drop);
    }
    let input = raw_grpc::service("watched", round);
    if round == 0 {
        // The object may exist already. Any other failure surfaces in the update below.
        let _ = connection
            .method("/fairlead.v1.Objects/Create")?
            .unary(&CreateRequest { input: input.clone(), options: None })
            .await;
    }
    connection.method("/fairlead.v1.Objects/Update")?.unary(&UpdateRequest { input, options: None }).await.map(drop)
}

/// A `WatchResponse` without its object, so that the value is decoded for neither store.
#[derive(Clone, PartialEq, prost::Message)]
struct Event {
    #[prost(enumeration = "EventType", tag = "1")]
    kind: i32,
    #[prost(bool, tag = "4")]
    initial_events_end: bool,
}

async fn fairlead_watcher(
    connection: Connection,
    delivery_tx: &DeliverySender,
    opened: &AtomicU64,
) -> anyhow::Result<()> {
    let (kind, namespace, name) = (Kind::Service as i32, "default".into(), "watched".into());
    let request = WatchRequest { kind, namespace, name, ..WatchRequest::default() };
    let mut events = connection.method("/fairlead.v1.Objects/Watch")?.start(&request, true).await?;
    let mut round = 0;
    while let Some(event) = events.recv().await? {
        let event = Event::decode(event)?;
        opened.fetch_add(event.initial_events_end.into(), Ordering::Relaxed);
        if event.kind() == EventType::Modified {
            round += 1;
            let _ = delivery_tx.send((round, Instant::now()));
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
    events: Vec<etcd::Response>,
}

const ETCD_KEY: &[u8] = b"/fan";

async fn etcd_watcher(connection: Connection, delivery_tx: &DeliverySender, opened: &AtomicU64) -> anyhow::Result<()> {
    let request = EtcdWatch { create: Some(EtcdKey { key: ETCD_KEY.to_vec() }) };
    let mut responses = connection.method("/etcdserverpb.Watch/Watch")?.start(&request, false).await?;
    let mut round = 0;
    while let Some(response) = responses.recv().await? {
        let response = EtcdEvents::decode(response)?;
        opened.fetch_add(response.created.into(), Ordering::Relaxed);
        for _ in response.events {
            round += 1;
            let _ = delivery_tx.send((round, Instant::now()));
        }
    }
    Ok(())
}
