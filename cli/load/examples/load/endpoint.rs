//! Measures the time from an endpoint change to the first connection that reaches the new endpoint.

use super::{apply, bench_service};
use anyhow::{Context as _, ensure};
use fairlead_proto::v1::WaitProgrammedRequest;
use fairlead_proto::v1::cluster_client::ClusterClient;
use fairlead_proto::v1::objects_client::ObjectsClient;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};
use tonic::transport::Channel;

/// Starts the test pod's listener. It stays open throughout, so that only the rules decide whether a connection
/// succeeds.
fn start_pod_listener(address: SocketAddr) -> anyhow::Result<()> {
    let listener = TcpListener::bind(address).with_context(|| format!("pod address {address}"))?;
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            drop(stream)
        }
    });
    Ok(())
}

pub(super) async fn measure_endpoint_change(
    server: &str,
    services: usize,
    rounds: usize,
    address: SocketAddr,
    node: &str,
) -> anyhow::Result<()> {
    start_pod_listener(address)?;
    let channel = Channel::from_shared(format!("http://{server}"))?.tcp_nodelay(true).connect().await?;
    let objects = ObjectsClient::new(channel.clone());
    let mut cluster = ClusterClient::new(channel);
    create_filler_services(&objects, services, node).await?;
    let target = bench_service();
    let response = apply(&objects, &target, false).await?;
    let vip = response
        .object
        .as_ref()
        .and_then(|object| object.as_service())
        .and_then(|service| service.spec.as_ref())
        .map(|spec| spec.cluster_ip.clone());
    let vip: SocketAddr = format!("{}:80", vip.context("the Service has no ClusterIP")?).parse()?;
    apply(&objects, &bench_pod(address, true), false).await?;
    wait_programmed(&mut cluster, 0).await?;
    let (mut write_times, mut programmed_times, mut connect_times) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..rounds {
        let down = apply(&objects, &bench_pod(address, false), true).await?;
        wait_programmed(&mut cluster, down.revision).await?;
        ensure!(
            !can_connect(vip, UNREACHABLE_TIMEOUT),
            "a connection succeeded although the Service has no ready endpoint"
        );
        let started = Instant::now();
        let up = apply(&objects, &bench_pod(address, true), true).await?;
        wait_programmed(&mut cluster, up.revision).await?;
        programmed_times.push(started.elapsed());
    }
    // Make each change as soon as connections reflect the previous one.
    for _ in 0..rounds {
        apply(&objects, &bench_pod(address, false), true).await?;
        tokio::task::spawn_blocking(move || wait_for_reachability(vip, false)).await??;
        let started = Instant::now();
        let connected = tokio::task::spawn_blocking(move || {
            // Connection attempts take CPU from the server and the agent, so wait until the change could have taken
            // effect.
            std::thread::sleep(Duration::from_millis(1));
            wait_for_reachability(vip, true).map(|()| started.elapsed())
        });
        apply(&objects, &bench_pod(address, true), true).await?;
        write_times.push(started.elapsed());
        connect_times.push(connected.await??);
    }
    let results = [
        ("write response", write_times),
        ("programmed (acknowledged)", programmed_times),
        ("first answered connection", connect_times),
    ];
    for (label, mut times) in results {
        times.sort_unstable();
        let millis_at = |index: usize| times.get(index).copied().unwrap_or_default().as_secs_f64() * 1e3;
        println!(
            "{services:6} services: change → {label:26} median {:7.2} ms   max {:7.2} ms   ({rounds} changes)",
            millis_at(times.len() / 2),
            millis_at(times.len() - 1)
        );
    }
    Ok(())
}

/// Connect timeout when the connection is expected to fail.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_millis(200);

/// Connect timeout while waiting for the first success. A SYN that is sent too early is lost, so a longer timeout would
/// dominate the measurement.
const FIRST_CONNECT_TIMEOUT: Duration = Duration::from_millis(3);

fn can_connect(vip: SocketAddr, timeout: Duration) -> bool {
    TcpStream::connect_timeout(&vip, timeout).is_ok()
}

/// Polls until connections to `vip` succeed, or until they fail if `reachable` is false.
fn wait_for_reachability(vip: SocketAddr, reachable: bool) -> anyhow::Result<()> {
    let started = Instant::now();
    while can_connect(vip, if reachable { FIRST_CONNECT_TIMEOUT } else { UNREACHABLE_TIMEOUT }) != reachable {
        ensure!(started.elapsed() < Duration::from_secs(30), "the change did not take effect within 30 s");
        std::thread::sleep(Duration::from_micros(100));
    }
    Ok(())
}

async fn create_filler_services(objects: &ObjectsClient<Channel>, services: usize, node: &str) -> anyhow::Result<()> {
    let mut batch = tokio::task::JoinSet::new();
    for index in 0..services {
        let objects = objects.clone();
        let node = node.to_owned();
        batch.spawn(async move {
            let name = format!("fill-{index}");
            let ip = format!("10.245.{}.{}", index / 250, index % 250 + 1);
            let pod = serde_json::json!({
                "apiVersion": "v1", "kind": "Pod",
                "metadata": {"name": name, "namespace": "default", "labels": {"app": name}},
                "spec": {"containers": [{"name": "c", "image": "none"}]},
                "status": {"podIP": ip, "phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
            });
            let service = serde_json::json!({
                "apiVersion": "v1", "kind": "Service",
                "metadata": {"name": name, "namespace": "default", "annotations": {"node": node}},
                "spec": {"selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]}
            });
            apply(&objects, &pod, false).await?;
            apply(&objects, &service, false).await
        });
        if batch.len() >= 64 {
            batch.join_next().await.context("empty")???;
        }
    }
    while let Some(result) = batch.join_next().await {
        result??;
    }
    Ok(())
}

fn bench_pod(address: SocketAddr, ready: bool) -> serde_json::Value {
    serde_json::json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "measured", "namespace": "default", "labels": {"app": "measured"}},
        "spec": {"containers": [{"name": "c", "image": "none"}]},
        "status": {
            "podIP": address.ip().to_string(), "phase": "Running",
            "conditions": [{"type": "Ready", "status": if ready { "True" } else { "False" }}]
        }
    })
}

async fn wait_programmed(cluster: &mut ClusterClient<Channel>, revision: u64) -> anyhow::Result<()> {
    let request = WaitProgrammedRequest { revision, timeout_ms: 120_000 };
    let response = cluster.wait_programmed(request).await?.into_inner();
    ensure!(response.programmed && response.nodes > 0, "not programmed: {:?}", response.laggards);
    Ok(())
}
