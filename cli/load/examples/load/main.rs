//! The load generator of `make bench`. It runs the same load against Fairlead and etcd, and measures the time from an
//! endpoint change to the programmed rule and the first successful connection. It prints results and enforces no
//! thresholds.

mod endpoint;
#[path = "../etcd/mod.rs"]
mod etcd;
#[path = "../raw_grpc/mod.rs"]
mod raw_grpc;

use anyhow::{Context as _, ensure};
use clap::{Parser, Subcommand, ValueEnum};
use endpoint::measure_endpoint_change;
use fairlead_proto::tls::{Credentials, SERVER_NAME, Transport, client_config};
use fairlead_proto::v1::cluster_client::ClusterClient;
use fairlead_proto::v1::objects_client::ObjectsClient;
use fairlead_proto::v1::{ApplyRequest, CreateRequest, GetRequest, Input, Kind, UpdateRequest, WriteOptions, input};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use raw_grpc::tls::TlsFlags;
use raw_grpc::{Connection, payload};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tonic::transport::Channel;

/// Measure throughput and latency of servers on loopback or in a network namespace.
#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    what: Command,
    #[command(flatten)]
    tls: TlsFlags,
}

#[derive(Subcommand)]
enum Command {
    /// Run closed-loop clients, each with one request in flight
    Load {
        /// The store to benchmark
        #[arg(long, value_enum)]
        on: Store,
        /// The operation that each client repeats
        #[arg(long, value_enum)]
        op: Op,
        /// Comma-separated addresses of all servers, as HOST:PORT
        #[arg(long, value_delimiter = ',')]
        servers: Vec<String>,
        /// Comma-separated numbers of clients to measure
        #[arg(long, value_delimiter = ',', default_value = "1,16,128,512")]
        clients: Vec<usize>,
        /// Duration of each measurement, in seconds
        #[arg(long, default_value_t = 4)]
        seconds: u64,
        /// Print each measurement as a JSON object
        #[arg(long)]
        json: bool,
    },
    /// Run a no-op gRPC server, as a baseline for the minimum cost of a call
    Nothing {
        /// Address to listen on
        #[arg(long)]
        listen: SocketAddr,
    },
    /// Kill the leader, then print the milliseconds until a write succeeds on another server, and the killed process ID
    Failover {
        /// The store to benchmark
        #[arg(long, value_enum)]
        on: Store,
        /// Comma-separated addresses of all servers, as HOST:PORT
        #[arg(long, value_delimiter = ',')]
        servers: Vec<String>,
        /// Process IDs of the servers, in the same order
        #[arg(long, value_delimiter = ',')]
        pids: Vec<i32>,
        /// Send SIGTERM instead of SIGKILL, and print the longest gap between two writes
        #[arg(long)]
        planned: bool,
    },
    /// Measure the time from an endpoint change until it is programmed and until a connection succeeds
    Endpoint {
        /// gRPC address of the server, as HOST:PORT
        #[arg(long)]
        server: String,
        /// Number of other Services to create first
        #[arg(long, default_value_t = 1000)]
        services: usize,
        /// Number of changes to measure
        #[arg(long, default_value_t = 20)]
        rounds: usize,
        /// Address of the test pod, on this host's loopback interface
        #[arg(long, default_value = "10.244.0.2:8080")]
        pod: SocketAddr,
        /// Node whose agent programs the rules
        #[arg(long, default_value = "bench")]
        node: String,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Store {
    Fairlead,
    Etcd,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Op {
    Write,
    Read,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let tls = args.tls.credentials()?;
    match args.what {
        Command::Load { on, op, servers, clients, seconds, json } => {
            for count in clients {
                let (latencies, elapsed) =
                    measure_load(on, op, &servers, tls.as_ref(), count, Duration::from_secs(seconds)).await?;
                print_results(on, op, count, latencies, elapsed, json);
            }
            Ok(())
        }
        Command::Nothing { listen } => {
            raw_grpc::serve_fixed_response(tokio::net::TcpListener::bind(listen).await?, RESPONSE_BYTES).await
        }
        Command::Failover { on, servers, pids, planned } => {
            measure_failover(on, &servers, tls.as_ref(), &pids, planned).await
        }
        Command::Endpoint { server, services, rounds, pod, node } => {
            measure_endpoint_change(&server, services, rounds, pod, &node).await
        }
    }
}

/// Size of the no-op server's response, about that of a response with the benchmark's Service.
const RESPONSE_BYTES: u32 = 800;

async fn measure_load(
    store: Store,
    op: Op,
    servers: &[String],
    tls: Option<&Credentials>,
    clients: usize,
    duration: Duration,
) -> anyhow::Result<(Vec<Duration>, Duration)> {
    ensure!(!servers.is_empty(), "no servers");
    // Share connections as a client library would: at least one per server, with up to 64 clients each.
    let mut channels = Vec::new();
    for index in 0..clients.div_ceil(64).max(servers.len()) {
        let server = &servers[index % servers.len()];
        channels.push(Connection::open_as(server, tls).await?);
    }
    let stop = Arc::new(AtomicBool::new(false));
    let mut tasks = Vec::new();
    for client in 0..clients {
        let channel = channels[client % channels.len()].clone();
        let stop = stop.clone();
        tasks.push(tokio::spawn(async move {
            match store {
                Store::Fairlead => fairlead_client(channel, op, client, &stop).await,
                Store::Etcd => etcd_client(channel, op, client, &stop).await,
            }
        }));
    }
    let started = Instant::now();
    tokio::time::sleep(duration).await;
    stop.store(true, Ordering::Relaxed);
    let mut latencies = Vec::new();
    for task in tasks {
        latencies.extend(task.await??);
    }
    Ok((latencies, started.elapsed()))
}

fn print_results(store: Store, op: Op, clients: usize, mut latencies: Vec<Duration>, elapsed: Duration, json: bool) {
    latencies.sort_unstable();
    let percentile = |fraction: f64| {
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, clippy::cast_precision_loss)]
        let index = ((latencies.len() as f64 * fraction) as usize).min(latencies.len().saturating_sub(1));
        latencies.get(index).map_or(f64::NAN, |latency| latency.as_secs_f64() * 1e3)
    };
    if json {
        let (count, seconds) = (latencies.len(), elapsed.as_secs_f64());
        let (p50, p99) = (percentile(0.50), percentile(0.99));
        println!("{}", serde_json::json!({"count": count, "seconds": seconds, "p50_ms": p50, "p99_ms": p99}));
        return;
    }
    #[allow(clippy::cast_precision_loss)]
    let rate = latencies.len() as f64 / elapsed.as_secs_f64();
    println!(
        "{:9} {:6} {clients:4} clients {rate:9.0} /s   p50 {:8.2} ms   p99 {:8.2} ms",
        if store == Store::Fairlead { "fairlead" } else { "etcd" },
        if op == Op::Write { "writes" } else { "reads" },
        percentile(0.50),
        percentile(0.99),
    );
}

fn manifest(value: &serde_json::Value) -> Option<Input> {
    Some(Input { form: Some(input::Form::ManifestJson(value.to_string())) })
}

async fn fairlead_client(
    connection: Connection,
    op: Op,
    client: usize,
    stop: &AtomicBool,
) -> anyhow::Result<Vec<Duration>> {
    let name = format!("load-{client}");
    // Start from the time, so that the first write differs from the last one of an earlier run.
    let first_round = u64::try_from(std::time::UNIX_EPOCH.elapsed()?.as_micros())?;
    let service = |round: u64| raw_grpc::service(&name, first_round + round);
    let options = || Some(WriteOptions::default());
    // The object may exist from an earlier run. Any other failure surfaces in the requests below.
    let create = CreateRequest { input: service(0), options: options() };
    let _ = connection.method("/fairlead.v1.Objects/Create")?.unary(&create).await;
    let (mut update, mut get) =
        (connection.method("/fairlead.v1.Objects/Update")?, connection.method("/fairlead.v1.Objects/Get")?);
    let key = fairlead_proto::model::Key::new(Kind::Service, "default", &*name).to_wire();
    let get_request = GetRequest { key: Some(key), ..GetRequest::default() };
    let mut latencies = Vec::new();
    for round in 1.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let started = Instant::now();
        match op {
            Op::Write => update.unary(&UpdateRequest { input: service(round), options: options() }).await?,
            Op::Read => get.unary(&get_request).await?,
        };
        latencies.push(started.elapsed());
    }
    Ok(latencies)
}

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";

async fn etcd_client(
    connection: Connection,
    op: Op,
    client: usize,
    stop: &AtomicBool,
) -> anyhow::Result<Vec<Duration>> {
    let (mut put, mut range) = (connection.method(PUT)?, connection.method(RANGE)?);
    let key = format!("/load/{client}").into_bytes();
    put.unary(&etcd::Request { key: key.clone(), value: payload(0).into_bytes() }).await?;
    let mut latencies = Vec::new();
    for round in 1_u64.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let started = Instant::now();
        match op {
            Op::Write => put.unary(&etcd::Request { key: key.clone(), value: payload(round).into_bytes() }).await?,
            Op::Read => range.unary(&etcd::Request { key: key.clone(), value: Vec::new() }).await?,
        };
        latencies.push(started.elapsed());
    }
    Ok(latencies)
}

/// The fields of etcd's `StatusResponse` that this benchmark uses.
#[derive(Clone, PartialEq, prost::Message)]
struct EtcdStatus {
    #[prost(message, optional, tag = "1")]
    header: Option<EtcdHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct EtcdHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

/// Time limit for one write attempt during a failover.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);
/// How long writes continue after the leader receives SIGTERM.
const HANDOVER_WINDOW: Duration = Duration::from_millis(1_500);

async fn is_leader(store: Store, channel: Channel, server: &str) -> anyhow::Result<bool> {
    if store == Store::Fairlead {
        let status = ClusterClient::new(channel).status(fairlead_proto::v1::StatusRequest {}).await?.into_inner();
        return Ok(status.members.iter().any(|member| member.leader && member.grpc_address == server));
    }
    let mut grpc = tonic::client::Grpc::new(channel);
    let status: EtcdStatus = etcd::unary(&mut grpc, "/etcdserverpb.Maintenance/Status", etcd::Response {}).await?;
    Ok(status.header.is_some_and(|header| header.member_id == status.leader))
}

async fn write_once(store: Store, channel: Channel, round: u64) -> anyhow::Result<()> {
    if store == Store::Fairlead {
        let object = serde_json::json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": "failover", "annotations": {"load": payload(round)}},
            "spec": {"ports": [{"port": 80}]}
        });
        let request = ApplyRequest { input: manifest(&object), options: Some(WriteOptions::default()) };
        ObjectsClient::new(channel).apply(request).await?;
        return Ok(());
    }
    let request = etcd::Request { key: b"/load/failover".to_vec(), value: payload(round).into_bytes() };
    let _: etcd::Response = etcd::unary(&mut tonic::client::Grpc::new(channel), PUT, request).await?;
    Ok(())
}

async fn measure_failover(
    store: Store,
    servers: &[String],
    tls: Option<&Credentials>,
    pids: &[i32],
    planned: bool,
) -> anyhow::Result<()> {
    ensure!(
        servers.len() == pids.len() && servers.len() > 2,
        "at least three servers are required, each with a process ID in --pids"
    );
    let transport = tls.map(client_config).transpose()?.map_or_else(Transport::plain, Transport::tls);
    let mut channels = Vec::new();
    for server in servers {
        let endpoint = Channel::from_shared(format!("http://{server}"))?.tcp_nodelay(true);
        channels.push(transport.connect(endpoint, SERVER_NAME).await?);
    }
    let mut leader = None;
    for (index, server) in servers.iter().enumerate() {
        if is_leader(store, channels[index].clone(), server).await? {
            leader = Some(index);
        }
    }
    let leader = leader.context("no server is the leader")?;
    let followers: Vec<Channel> =
        (0..servers.len()).filter(|index| *index != leader).map(|index| channels[index].clone()).collect();
    for channel in &followers {
        write_once(store, channel.clone(), 0).await?;
    }
    kill(Pid::from_raw(pids[leader]), if planned { Signal::SIGTERM } else { Signal::SIGKILL })?;
    let started = Instant::now();
    // Run one client per remaining server, each retrying immediately.
    let mut clients = tokio::task::JoinSet::new();
    for channel in followers {
        clients.spawn(async move {
            let (mut last_success, mut longest_gap) = (started, Duration::ZERO);
            for round in 1.. {
                if !matches!(
                    tokio::time::timeout(ATTEMPT_TIMEOUT, write_once(store, channel.clone(), round)).await,
                    Ok(Ok(()))
                ) {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    continue;
                }
                (longest_gap, last_success) = (longest_gap.max(last_success.elapsed()), Instant::now());
                if !planned || started.elapsed() > HANDOVER_WINDOW {
                    break;
                }
            }
            longest_gap
        });
        // A second client would write the same object.
        if planned {
            break;
        }
    }
    let first = tokio::time::timeout(Duration::from_secs(60), clients.join_next()).await;
    let downtime = first.context("no write within 60 s")?.context("no client")??;
    println!("{:.1} {}", downtime.as_secs_f64() * 1e3, pids[leader]);
    clients.shutdown().await;
    Ok(())
}

fn bench_service() -> serde_json::Value {
    serde_json::json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "measured", "namespace": "default"},
        "spec": {"selector": {"app": "measured"}, "ports": [{"port": 80, "targetPort": 8080}]}
    })
}

async fn apply(
    objects: &ObjectsClient<Channel>,
    value: &serde_json::Value,
    status: bool,
) -> anyhow::Result<fairlead_proto::v1::ObjectResponse> {
    let options = WriteOptions { status, ..WriteOptions::default() };
    let request = ApplyRequest { input: manifest(value), options: Some(options) };
    Ok(objects.clone().apply(request).await?.into_inner())
}
