//! The REST API benchmark of `make bench`: kubectl-style lists and watches, each compared with the same operation over
//! gRPC. It prints results and enforces no thresholds.

use anyhow::{Context as _, ensure};
use clap::{Parser, ValueEnum};
use fairlead_proto::v1::objects_client::ObjectsClient;
use fairlead_proto::v1::{ApplyRequest, EventType, Input, Kind, ListRequest, WatchRequest, WriteOptions, input};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Bytes;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

/// Benchmark lists and watches over the REST and gRPC APIs of one server.
#[derive(Parser)]
struct Args {
    /// Address of the gRPC API, as HOST:PORT
    #[arg(long)]
    grpc: String,
    /// Address of the REST API, as HOST:PORT; it must serve plaintext
    #[arg(long)]
    https: String,
    /// Process ID of the server, for measuring its CPU time
    #[arg(long)]
    pid: u32,
    /// Number of Services to create and list
    #[arg(long, default_value_t = 100)]
    services: usize,
    /// Number of concurrent list clients
    #[arg(long, default_value_t = 16)]
    clients: usize,
    /// Duration of each list measurement, in seconds
    #[arg(long, default_value_t = 4)]
    seconds: u64,
    /// Number of watchers
    #[arg(long, default_value_t = 1000)]
    watchers: usize,
    /// Number of changes per watch measurement
    #[arg(long, default_value_t = 30)]
    changes: usize,
}

/// The API and response format to measure.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Api {
    Grpc,
    Table,
    Json,
}

impl Api {
    fn name(self) -> &'static str {
        match self {
            Self::Grpc => "gRPC",
            Self::Table => "REST, Table",
            Self::Json => "REST, JSON",
        }
    }
}

const NAMESPACE: &str = "default";
const ACCEPT_TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let mut objects = connect_grpc(&args).await?;
    for index in 0..args.services {
        apply(&mut objects, &format!("kube-{index}"), 0).await?;
    }
    println!("lists of {} services, {} clients", args.services, args.clients);
    let baseline = measure_lists(&args, Api::Grpc).await?;
    for api in [Api::Table, Api::Json] {
        println!("  {:12} {:.2} x gRPC's lists/s", "", measure_lists(&args, api).await? / baseline);
    }
    println!("{} watchers, {} changes", args.watchers, args.changes);
    let baseline = measure_watches(&args, Api::Grpc).await?;
    for api in [Api::Json, Api::Table] {
        println!("  {:12} {:.2} x gRPC's CPU", "", measure_watches(&args, api).await? / baseline);
    }
    Ok(())
}

async fn connect_grpc(args: &Args) -> anyhow::Result<ObjectsClient<tonic::transport::Channel>> {
    let client = ObjectsClient::connect(format!("http://{}", args.grpc)).await?;
    Ok(client.max_decoding_message_size(64 << 20))
}

async fn apply(objects: &mut ObjectsClient<tonic::transport::Channel>, name: &str, round: usize) -> anyhow::Result<()> {
    let manifest = format!(
        r#"{{"apiVersion":"v1","kind":"Service","metadata":{{"name":"{name}","annotations":{{"round":"{round}"}}}},"spec":{{"selector":{{"app":"{name}"}},"ports":[{{"name":"http","port":80,"targetPort":8080}}]}}}}"#
    );
    let input = Some(Input { form: Some(input::Form::ManifestJson(manifest)) });
    objects.apply(ApplyRequest { input, options: Some(WriteOptions::default()) }).await?;
    Ok(())
}

async fn connect_http(args: &Args) -> anyhow::Result<SendRequest<Empty<Bytes>>> {
    let stream = TcpStream::connect(&args.https).await?;
    stream.set_nodelay(true)?;
    let (sender, connection) = handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender)
}

fn build_request(args: &Args, api: Api, query: &str) -> anyhow::Result<hyper::Request<Empty<Bytes>>> {
    let accept = if api == Api::Table { ACCEPT_TABLE } else { "application/json" };
    let uri = format!("/api/v1/namespaces/{NAMESPACE}/services?{query}");
    Ok(hyper::Request::get(uri).header("host", &args.https).header("accept", accept).body(Empty::new())?)
}

/// Runs clients that list continuously, and returns the total number of lists per second.
async fn measure_lists(args: &Args, api: Api) -> anyhow::Result<f64> {
    let completed = Arc::new(AtomicU64::new(0));
    let deadline = Instant::now() + Duration::from_secs(args.seconds);
    let before = cpu_seconds(args.pid)?;
    let mut clients = tokio::task::JoinSet::new();
    for _ in 0..args.clients {
        let completed = completed.clone();
        match api {
            Api::Grpc => {
                let mut objects = connect_grpc(args).await?;
                clients.spawn(async move {
                    while Instant::now() < deadline {
                        let grpc_request = ListRequest {
                            kind: Kind::Service as i32,
                            namespace: NAMESPACE.into(),
                            ..ListRequest::default()
                        };
                        ensure!(!objects.list(grpc_request).await?.into_inner().items.is_empty(), "the list is empty");
                        completed.fetch_add(1, Ordering::Relaxed);
                    }
                    anyhow::Ok(())
                });
            }
            Api::Table | Api::Json => {
                let mut sender = connect_http(args).await?;
                let (https, grpc) = (args.https.clone(), args.grpc.clone());
                let client_args = Args { https, grpc, ..*args };
                clients.spawn(async move {
                    while Instant::now() < deadline {
                        sender.ready().await?;
                        let response = sender.send_request(build_request(&client_args, api, "limit=500")?).await?;
                        ensure!(response.status() == 200, "{}", response.status());
                        let bytes = response.into_body().collect().await?.to_bytes();
                        ensure!(bytes.len() > 1_000, "the list response is too short");
                        completed.fetch_add(1, Ordering::Relaxed);
                    }
                    anyhow::Ok(())
                });
            }
        }
    }
    while let Some(result) = clients.join_next().await {
        result??;
    }
    let count = completed.load(Ordering::Relaxed);
    let cpu_used = cpu_seconds(args.pid)? - before;
    let rate = count as f64 / args.seconds as f64;
    println!(
        "  {:12} {rate:6.0} lists/s, {:5.0} us of server CPU each",
        api.name(),
        cpu_used * 1e6 / count.max(1) as f64
    );
    Ok(rate)
}

/// Delivers changes to many watchers, and returns the server's CPU time per change and watcher in microseconds.
async fn measure_watches(args: &Args, api: Api) -> anyhow::Result<f64> {
    let (event_tx, mut event_rx) = mpsc::unbounded_channel();
    let mut tasks = tokio::task::JoinSet::new();
    // Like real clients, gRPC multiplexes many watches per connection, while HTTP/1.1 needs one connection each.
    let mut channels = Vec::new();
    for _ in 0..args.watchers.div_ceil(500) {
        channels.push(connect_grpc(args).await?);
    }
    for index in 0..args.watchers {
        let event_tx = event_tx.clone();
        match api {
            Api::Grpc => {
                let mut objects = channels[index % channels.len()].clone();
                let grpc_request =
                    WatchRequest { kind: Kind::Service as i32, namespace: NAMESPACE.into(), ..WatchRequest::default() };
                let mut stream = objects.watch(grpc_request).await?.into_inner();
                tasks.spawn(async move {
                    let mut started = false;
                    while let Ok(Some(event)) = stream.message().await {
                        match event.r#type() {
                            EventType::Bookmark => started = true,
                            EventType::Modified if started => drop(event_tx.send(())),
                            _ => {}
                        }
                    }
                });
            }
            Api::Table | Api::Json => {
                let mut sender = connect_http(args).await?;
                sender.ready().await?;
                let query = "watch=true&resourceVersion=0&allowWatchBookmarks=true";
                let response = sender.send_request(build_request(args, api, query)?);
                let mut body = response.await?.into_body();
                tasks.spawn(async move {
                    let _connection = sender;
                    let mut buffer = Vec::new();
                    while let Some(Ok(frame)) = body.frame().await {
                        buffer.extend_from_slice(frame.data_ref().map(Bytes::as_ref).unwrap_or_default());
                        while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                            if buffer.starts_with(b"{\"type\":\"MODIFIED\"") {
                                let _ = event_tx.send(());
                            }
                            buffer.drain(..=end);
                        }
                    }
                });
            }
        }
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    let mut objects = connect_grpc(args).await?;
    let (before, mut times) = (cpu_seconds(args.pid)?, Vec::new());
    for round in 0..args.changes {
        let started = Instant::now();
        apply(&mut objects, "kube-0", 1 + round + api as usize * 10_000).await?;
        for _ in 0..args.watchers {
            tokio::time::timeout(Duration::from_secs(10), event_rx.recv())
                .await?
                .context("all watchers have exited")?;
        }
        times.push(started.elapsed().as_secs_f64() * 1e3);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let cpu_used = (cpu_seconds(args.pid)? - before) * 1e6 / (args.changes * args.watchers) as f64;
    print_watch_results(api, times, cpu_used);
    tasks.shutdown().await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    Ok(cpu_used)
}

fn print_watch_results(api: Api, mut times: Vec<f64>, cpu_used: f64) {
    times.sort_by(f64::total_cmp);
    println!(
        "  {:12} write -> last watcher p50 {:.1} ms, p99 {:.1} ms; {cpu_used:.1} us of server CPU per change and \
             watcher",
        api.name(),
        times[times.len() / 2],
        times[times.len() * 99 / 100],
    );
}

/// Returns the CPU time that a process has used, in seconds.
fn cpu_seconds(pid: u32) -> anyhow::Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let after = stat.rsplit_once(')').context("no such process")?.1;
    let fields: Vec<&str> = after.split_whitespace().collect();
    let ticks: f64 = fields
        .get(11..13)
        .context("too few fields in /proc/PID/stat")?
        .iter()
        .filter_map(|field| field.parse::<f64>().ok())
        .sum();
    Ok(ticks / 100.0)
}
