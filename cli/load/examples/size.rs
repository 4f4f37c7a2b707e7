//! The data size benchmark of `make bench`. It loads the same Services and Pods into Fairlead and etcd, and measures
//! how long a restarted server takes to serve a read. It prints results and enforces no thresholds.

mod etcd;

use anyhow::{Context as _, bail};
use clap::{Parser, Subcommand, ValueEnum};
use fairlead_proto::manifest;
use fairlead_proto::model::Key;
use fairlead_proto::v1::objects_client::ObjectsClient;
use fairlead_proto::v1::{CreateRequest, GetRequest, Input, Kind, WriteOptions, input};
use prost::Message as _;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tonic::client::Grpc;
use tonic::transport::Channel;

/// Number of concurrent clients that create objects.
const CLIENTS: usize = 64;
/// Time limit for a server to start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

/// Fill one server with Services and Pods, or measure its startup time.
#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    what: Command,
    /// The store to benchmark
    #[arg(long, value_enum, global = true, default_value = "fairlead")]
    on: Store,
    /// gRPC address of the server, as HOST:PORT
    #[arg(long, global = true, default_value = "127.0.0.1:7400")]
    server: String,
}

#[derive(Subcommand)]
enum Command {
    /// Create Services and the Pods that they select
    Fill {
        /// Number of Services to create
        #[arg(long)]
        services: usize,
        /// Number of Pods to create
        #[arg(long)]
        pods: usize,
    },
    /// Wait until a linearizable read of the last Pod succeeds, and print the elapsed milliseconds
    Ready {
        /// Number of Pods that `fill` created
        #[arg(long)]
        pods: usize,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Store {
    Fairlead,
    Etcd,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let Args { what: command, on, server } = Args::parse();
    match command {
        Command::Fill { services, pods } => fill(on, &server, services, pods).await,
        Command::Ready { pods } => wait_ready(on, &server, pods).await,
    }
}

fn pod_name(index: usize) -> String {
    format!("app-{index:06}-5d59d67564-x7kqz")
}

fn service(index: usize) -> Value {
    let name = format!("app-{index}");
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": "default", "labels": {"app": name}},
        "spec": {"selector": {"app": name}, "ports": [{"name": "http", "port": 80, "targetPort": 8080}]}
    })
}

/// Builds a typical Pod of a small web server, about 1.5 kB.
fn pod(index: usize, services: usize) -> Value {
    let (app, node) = (format!("app-{}", index % services.max(1)), format!("node-{}", index % 500));
    let ip = format!("10.{}.{}.{}", 128 + index / 62_500, index / 250 % 250, index % 250 + 1);
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "name": pod_name(index), "namespace": "default", "labels": {"app": app, "pod-template-hash": "5d59d67564"},
            "annotations": {"prometheus.io/scrape": "true", "prometheus.io/port": "9090"}
        },
        "spec": {
            "nodeName": node, "restartPolicy": "Always", "serviceAccountName": "default", "terminationGracePeriodSeconds": 30,
            "containers": [{
                "name": "web", "image": "registry.example.com/team/web:1.27.3", "imagePullPolicy": "IfNotPresent",
                "ports": [{"name": "http", "containerPort": 8080, "protocol": "TCP"}],
                "env": [{"name": "LOG_LEVEL", "value": "info"}, {"name": "REGION", "value": "north"}],
                "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "256Mi"}},
                "readinessProbe": {"httpGet": {"path": "/ready", "port": 8080}, "periodSeconds": 10},
                "volumeMounts": [{"name": "config", "mountPath": "/etc/web", "readOnly": true}]
            }],
            "volumes": [{"name": "config", "configMap": {"name": "web-config"}}]
        },
        "status": {
            "phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}], "startTime": "2026-01-01T00:00:00Z",
            "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:05Z"}]
        }
    })
}

async fn connect(server: &str) -> anyhow::Result<Channel> {
    let endpoint = Channel::from_shared(format!("http://{server}"))?.tcp_nodelay(true);
    endpoint.connect().await.with_context(|| server.to_owned())
}

async fn fill(store: Store, server: &str, services: usize, pods: usize) -> anyhow::Result<()> {
    let channel = connect(server).await?;
    let started = Instant::now();
    let next = Arc::new(AtomicUsize::new(0));
    let mut clients = tokio::task::JoinSet::new();
    for _ in 0..CLIENTS {
        let (channel, next) = (channel.clone(), next.clone());
        clients.spawn(async move {
            loop {
                let index = next.fetch_add(1, Ordering::Relaxed);
                if index >= services + pods {
                    return anyhow::Ok(());
                }
                let object = if index < services { service(index) } else { pod(index - services, services) };
                write(store, channel.clone(), &object).await?;
            }
        });
    }
    while let Some(result) = clients.join_next().await {
        result??;
    }
    println!("{services} services and {pods} pods in {:.1} s", started.elapsed().as_secs_f64());
    Ok(())
}

/// Creates `object`. etcd gets the same bytes that Fairlead stores, under a Kubernetes-style key.
async fn write(store: Store, channel: Channel, object: &Value) -> anyhow::Result<()> {
    if store == Store::Fairlead {
        let input = Some(Input { form: Some(input::Form::ManifestJson(object.to_string())) });
        let create = CreateRequest { input, options: Some(WriteOptions::default()) };
        ObjectsClient::new(channel).create(create).await?;
        return Ok(());
    }
    let decoded = match manifest::decode(object) {
        Ok(decoded) => decoded.object,
        Err(problems) => bail!("{problems:?}"),
    };
    let request = etcd::Request { key: etcd_key(&decoded.key()), value: decoded.encode_to_vec() };
    let _: etcd::Response = etcd::unary(&mut Grpc::new(channel), "/etcdserverpb.KV/Put", request).await?;
    Ok(())
}

fn etcd_key(key: &Key) -> Vec<u8> {
    format!("/registry/{}/{}/{}", key.kind.plural(), key.namespace, key.name).into_bytes()
}

async fn wait_ready(store: Store, server: &str, pods: usize) -> anyhow::Result<()> {
    let key = Key::new(Kind::Pod, "default", pod_name(pods.saturating_sub(1)));
    let started = Instant::now();
    let read = async || -> anyhow::Result<()> {
        let channel = connect(server).await?;
        if store == Store::Fairlead {
            ObjectsClient::new(channel).get(GetRequest { key: Some(key.to_wire()), ..GetRequest::default() }).await?;
            return Ok(());
        }
        let request = etcd::Request { key: etcd_key(&key), value: Vec::new() };
        let _: etcd::Response = etcd::unary(&mut Grpc::new(channel), "/etcdserverpb.KV/Range", request).await?;
        Ok(())
    };
    while let Err(error) = read().await {
        if started.elapsed() > STARTUP_TIMEOUT {
            return Err(error);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    println!("{:.0}", started.elapsed().as_secs_f64() * 1e3);
    Ok(())
}
