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
enum Face {
    Grpc,
    Table,
    Json,
}

impl Face {
    fn name(self) -> &'static str {
        match self {
            Self::Grpc => "gRPC",
            Self::Table => "REST, Table",
            Self::Json => "REST, JSON",
        }
    }
}

const SPACE: &str = "default";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let mut objects = grpc(&args).await?;
    for number in 0..args.services {
        apply(&mut objects, &format!("kube-{number}"), 0).await?;
    }
    println!("lists of {} services, {} clients", args.services, args.clients);
    let beside = lists(&args, Face::Grpc).await?;
    for face in [Face::Table, Face::Json] {
        println!("  {:12} {:.2} x gRPC's lists/s", "", lists(&args, face).await? / beside);
    }
    println!("{} watchers, {} changes", args.watchers, args.changes);
    let beside = watches(&args, Face::Grpc).await?;
    for face in [Face::Json, Face::Table] {
        println!("  {:12} {:.2} x gRPC's CPU", "", watches(&args, face).await? / beside);
    }
    Ok(())
}

async fn grpc(args: &Args) -> anyhow::Result<ObjectsClient<tonic::transport::Channel>> {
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

async fn connect(args: &Args) -> anyhow::Result<SendRequest<Empty<Bytes>>> {
    let stream = TcpStream::connect(&args.https).await?;
    stream.set_nodelay(true)?;
    let (sender, connection) = handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender)
}

fn request(args: &Args, face: Face, query: &str) -> anyhow::Result<hyper::Request<Empty<Bytes>>> {
    let accept = if face == Face::Table { TABLE } else { "application/json" };
    let uri = format!("/api/v1/namespaces/{SPACE}/services?{query}");
    Ok(hyper::Request::get(uri).header("host", &args.https).header("accept", accept).body(Empty::new())?)
}

/// Runs clients that list continuously, and returns the total number of lists per second.
async fn lists(args: &Args, face: Face) -> anyhow::Result<f64> {
    let done = Arc::new(AtomicU64::new(0));
    let until = Instant::now() + Duration::from_secs(args.seconds);
    let before = cpu(args.pid)?;
    let mut clients = tokio::task::JoinSet::new();
    for _ in 0..args.clients {
        let done = done.clone();
        match face {
            Face::Grpc => {
                let mut objects = grpc(args).await?;
                clients.spawn(async move {
                    while Instant::now() < until {
                        let asked = ListRequest {
                            kind: Kind::Service as i32,
                            namespace: SPACE.into(),
                            ..ListRequest::default()
                        };
                        ensure!(!objects.list(asked).await?.into_inner().items.is_empty(), "the list is empty");
                        done.fetch_add(1, Ordering::Relaxed);
                    }
                    anyhow::Ok(())
                });
            }
            Face::Table | Face::Json => {
                let mut sender = connect(args).await?;
                let (https, grpc) = (args.https.clone(), args.grpc.clone());
                let own = Args { https, grpc, ..*args };
                clients.spawn(async move {
                    while Instant::now() < until {
                        sender.ready().await?;
                        let answer = sender.send_request(request(&own, face, "limit=500")?).await?;
                        ensure!(answer.status() == 200, "{}", answer.status());
                        let bytes = answer.into_body().collect().await?.to_bytes();
                        ensure!(bytes.len() > 1_000, "the list response is too short");
                        done.fetch_add(1, Ordering::Relaxed);
                    }
                    anyhow::Ok(())
                });
            }
        }
    }
    while let Some(ended) = clients.join_next().await {
        ended??;
    }
    let count = done.load(Ordering::Relaxed);
    let spent = cpu(args.pid)? - before;
    let rate = count as f64 / args.seconds as f64;
    println!(
        "  {:12} {rate:6.0} lists/s, {:5.0} us of server CPU each",
        face.name(),
        spent * 1e6 / count.max(1) as f64
    );
    Ok(rate)
}

/// Delivers changes to many watchers, and returns the server's CPU time per change and watcher in microseconds.
async fn watches(args: &Args, face: Face) -> anyhow::Result<f64> {
    let (heard, mut news) = mpsc::unbounded_channel();
    let mut watching = tokio::task::JoinSet::new();
    // Like real clients, gRPC multiplexes many watches per connection, while HTTP/1.1 needs one connection each.
    let mut channels = Vec::new();
    for _ in 0..args.watchers.div_ceil(500) {
        channels.push(grpc(args).await?);
    }
    for number in 0..args.watchers {
        let heard = heard.clone();
        match face {
            Face::Grpc => {
                let mut objects = channels[number % channels.len()].clone();
                let asked =
                    WatchRequest { kind: Kind::Service as i32, namespace: SPACE.into(), ..WatchRequest::default() };
                let mut stream = objects.watch(asked).await?.into_inner();
                watching.spawn(async move {
                    let mut begun = false;
                    while let Ok(Some(event)) = stream.message().await {
                        match event.r#type() {
                            EventType::Bookmark => begun = true,
                            EventType::Modified if begun => drop(heard.send(())),
                            _ => {}
                        }
                    }
                });
            }
            Face::Table | Face::Json => {
                let mut sender = connect(args).await?;
                sender.ready().await?;
                let answer =
                    sender.send_request(request(args, face, "watch=true&resourceVersion=0&allowWatchBookmarks=true")?);
                let mut body = answer.await?.into_body();
                watching.spawn(async move {
                    let _connection = sender;
                    let mut left = Vec::new();
                    while let Some(Ok(frame)) = body.frame().await {
                        left.extend_from_slice(frame.data_ref().map(Bytes::as_ref).unwrap_or_default());
                        while let Some(end) = left.iter().position(|byte| *byte == b'\n') {
                            if left.starts_with(b"{\"type\":\"MODIFIED\"") {
                                let _ = heard.send(());
                            }
                            left.drain(..=end);
                        }
                    }
                });
            }
        }
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    let mut objects = grpc(args).await?;
    let (before, mut times) = (cpu(args.pid)?, Vec::new());
    for round in 0..args.changes {
        let begun = Instant::now();
        apply(&mut objects, "kube-0", 1 + round + face as usize * 10_000).await?;
        for _ in 0..args.watchers {
            tokio::time::timeout(Duration::from_secs(10), news.recv()).await?.context("all watchers have exited")?;
        }
        times.push(begun.elapsed().as_secs_f64() * 1e3);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let spent = (cpu(args.pid)? - before) * 1e6 / (args.changes * args.watchers) as f64;
    told(face, times, spent);
    watching.shutdown().await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    Ok(spent)
}

fn told(face: Face, mut times: Vec<f64>, spent: f64) {
    times.sort_by(f64::total_cmp);
    println!(
        "  {:12} write -> last watcher p50 {:.1} ms, p99 {:.1} ms; {spent:.1} us of server CPU per change and \
             watcher",
        face.name(),
        times[times.len() / 2],
        times[times.len() * 99 / 100],
    );
}

/// Returns the CPU time that a process has used, in seconds.
fn cpu(pid: u32) -> anyhow::Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let after = stat.rsplit_once(')').context("no such process")?.1;
    let fields: Vec<&str> = after.split_whitespace().collect();
    let ticks: f64 = fields
        .get(11..13)
        .context("too few fields in /proc/PID/stat")?
        .iter()
        .filter_map(|one| one.parse::<f64>().ok())
        .sum();
    Ok(ticks / 100.0)
}
