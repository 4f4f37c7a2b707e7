//! Tests draining under load, with three servers, an nftables agent in a network namespace, pods that really stop
//! listening, and clients that count every failed request.
//!
//! Requires root, nftables and iproute2, and fails without them.

use crate::common::{Cluster, eventually, text};
use fairlead_agent::{Config, Mode};
use fairlead_testkit::net::{Net, RESPONSE_TIMEOUT, sh};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Output;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// The target number of requests per second, across all clients.
const RATE: u64 = 2_000;
const CLIENTS: u64 = 16;
const WEB: &str = "10.96.0.10:80";
const ECHO: &str = "10.96.0.10:81";

/// An application in a pod. It replies to each connection on port 80 with its name, and echoes on port 81.
struct App {
    name: String,
    /// Stops the listener on port 80.
    shutdown: Option<Box<dyn FnOnce()>>,
}

impl App {
    fn start(net: &Net, name: &str, namespace: &str, ip: &str) -> Self {
        sh(&format!("ip -n {} addr add {ip}/24 dev eth0", net.name(namespace)));
        let (web, echo) = net.inside(namespace, || {
            let listen = |port| TcpListener::bind((ip, port)).unwrap();
            (listen(80), listen(81))
        });
        std::thread::spawn(move || {
            for stream in echo.incoming().flatten() {
                std::thread::spawn(move || std::io::copy(&mut &stream, &mut &stream));
            }
        });
        let (stop, address, path) = (Arc::new(AtomicBool::new(false)), web.local_addr().unwrap(), net.path(namespace));
        let (stop_flag, response) = (stop.clone(), name.to_owned());
        let server_thread = std::thread::spawn(move || serve(&web, &response, &stop_flag));
        let shutdown = move || {
            stop.store(true, Ordering::Relaxed);
            // Unblock `accept`.
            let wake_listener = || drop(TcpStream::connect(address));
            fairlead_agent::kernel::linux::in_namespace(Some(&path), wake_listener).unwrap();
            server_thread.join().unwrap();
        };
        Self { name: name.to_owned(), shutdown: Some(Box::new(shutdown)) }
    }

    /// Shuts down gracefully: responds to pending connections, then stops listening.
    fn shut_down(mut self) {
        self.shutdown.take().unwrap()();
    }
}

fn serve(listener: &TcpListener, name: &str, stop: &AtomicBool) {
    while let Ok((mut stream, _)) = listener.accept() {
        let _ = stream.write_all(name.as_bytes());
        // When stopping, switch to non-blocking mode so that the backlog is served before the loop ends.
        listener.set_nonblocking(stop.load(Ordering::Relaxed)).unwrap();
    }
}

/// The results of the load clients, and the flag that stops them.
#[derive(Default)]
struct LoadStats {
    succeeded: AtomicU64,
    /// The number of requests slow enough to have needed a SYN retransmission.
    slow: AtomicU64,
    failed: Mutex<Vec<String>>,
    stop: AtomicBool,
}

fn start_load(net: &Net, stats: &Arc<LoadStats>) -> Vec<JoinHandle<()>> {
    let interval = Duration::from_micros(1_000_000 * CLIENTS / RATE);
    let client = |_| {
        let (stats, path) = (stats.clone(), net.path("out"));
        std::thread::spawn(move || {
            let send_requests = || {
                let mut next = Instant::now();
                while !stats.stop.load(Ordering::Relaxed) {
                    let started = Instant::now();
                    match request() {
                        Ok(name) if name.starts_with("web-") => {
                            stats.succeeded.fetch_add(1, Ordering::Relaxed);
                        }
                        other => stats.failed.lock().unwrap().push(format!("{other:?} after {:?}", started.elapsed())),
                    }
                    stats.slow.fetch_add(u64::from(started.elapsed() > Duration::from_millis(900)), Ordering::Relaxed);
                    next = (next + interval).max(Instant::now() - interval * 10);
                    std::thread::sleep(next.saturating_duration_since(Instant::now()));
                }
            };
            fairlead_agent::kernel::linux::in_namespace(Some(&path), send_requests).unwrap();
        })
    };
    (0..CLIENTS).map(client).collect()
}

fn request() -> std::io::Result<String> {
    // Among thousands of short connections, one may hit a TIME_WAIT socket and need a SYN retransmission, regardless of
    // the rules.
    let mut stream = TcpStream::connect_timeout(&WEB.parse::<SocketAddr>().unwrap(), RESPONSE_TIMEOUT)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    let mut name = String::new();
    stream.read_to_string(&mut name)?;
    Ok(name)
}

fn echo(stream: &mut TcpStream) -> std::io::Result<()> {
    stream.write_all(b"there?")?;
    stream.read_exact(&mut [0; 6])
}

fn connect(net: &Net) -> TcpStream {
    let mut stream =
        net.inside("out", || TcpStream::connect_timeout(&ECHO.parse().unwrap(), RESPONSE_TIMEOUT).unwrap());
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    echo(&mut stream).unwrap();
    stream
}

fn start_agent(cluster: &Cluster, node: &str, mode: Mode, net: &Net) -> Agent {
    let config = Config {
        node_name: node.into(),
        servers: (0..3).map(|index| cluster.grpc(index)).collect(),
        mode,
        state_dir: cluster.dir.path().join(node),
        node_ip: Some([192, 0, 2, if node == "node1" { 1 } else { 2 }].into()),
        cluster_cidrs: vec!["10.244.0.0/16".parse().unwrap()],
        netns: Some(net.path("node")),
        renew_seconds: 1,
        grace_seconds: 4,
        ..Config::default()
    };
    let cancel = CancellationToken::new();
    let stop = cancel.clone();
    let thread = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        runtime.block_on(fairlead_agent::run(config, stop)).unwrap();
    });
    Agent { cancel, thread: Some(thread) }
}

/// An in-process agent that is stopped on drop.
struct Agent {
    cancel: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.cancel.cancel();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn service() -> &'static str {
    "apiVersion: v1\nkind: Service\nmetadata: {name: web}\nspec:\n  clusterIP: 10.96.0.10\n  selector: {app: web}\n  ports:\n  - {name: web, port: 80}\n  - {name: echo, port: 81}\n"
}

fn pod(name: &str, node: &str, ip: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata:\n  name: {name}\n  labels: {{app: web}}\nspec:\n  nodeName: {node}\n  containers:\n  - name: web\n    image: web\n    readinessProbe:\n      tcpSocket: {{port: 80}}\n      periodSeconds: 1\nstatus: {{podIP: {ip}}}\n"
    )
}

/// Starts a pod and waits until it is an endpoint.
fn run_pod(cluster: &Cluster, net: &Net, number: u8) -> App {
    let (name, namespace) = (format!("web-{number}"), if number % 2 == 1 { "pod1" } else { "pod2" });
    let ip = format!("10.244.{}.{}", if number % 2 == 1 { 1 } else { 2 }, 10 + number);
    let app = App::start(net, &name, namespace, &ip);
    cluster.ok(&["apply", "-f", "-"], &pod(&name, "node1", &ip));
    cluster.ok(&["wait", &format!("pod/{name}"), "--for=condition=Ready", "--timeout=20s"], "");
    app
}

fn combined_output(output: &Output) -> String {
    format!("{}{}", text(&output.stdout), text(&output.stderr))
}

#[test]
fn rolling_replacement_under_load_fails_no_request() {
    const PODS: u8 = 4;
    let net = Net::build("z");
    // Widen the port range to delay source port reuse.
    sh(&format!("ip netns exec {} sysctl -qw net.ipv4.ip_local_port_range=10000\t65000", net.name("out")));
    let cluster = Cluster::start(3);
    let _agent = start_agent(&cluster, "node1", Mode::Nftables, &net);
    eventually("the node is registered", || cluster.run(&["get", "node", "node1"], "").status.success().then_some(()));
    cluster.ok(&["apply", "-f", "-"], service());
    let mut running: Vec<App> = (1..=PODS).map(|number| run_pod(&cluster, &net, number)).collect();
    cluster.ok(&["wait", "svc/web", "--for=programmed"], "");
    let mut long_lived: Vec<TcpStream> = (0..8).map(|_| connect(&net)).collect();

    let stats: Arc<LoadStats> = Arc::default();
    let clients = start_load(&net, &stats);
    let started = Instant::now();
    // Replace every pod at least three times, and continue until 5,000 requests have succeeded.
    let mut number = PODS;
    while number < 4 * PODS || stats.succeeded.load(Ordering::Relaxed) < 5_000 {
        number += 1;
        let app = run_pod(&cluster, &net, number);
        cluster.ok(&["wait", "svc/web", "--for=programmed"], "");
        running.push(app);
        let oldest = running.remove(0);
        let drained = cluster.ok(&["drain", "pod", &oldest.name, "--grace", "60s"], "");
        assert!(drained.contains("no node sends new connections to the drained pods"), "{drained}");
        // Stop the pod as soon as the drain returns, without a delay.
        oldest.shut_down();
    }
    let elapsed = started.elapsed();
    stats.stop.store(true, Ordering::Relaxed);
    clients.into_iter().for_each(|client| client.join().unwrap());
    let (succeeded, slow) = (stats.succeeded.load(Ordering::Relaxed), stats.slow.load(Ordering::Relaxed));
    let failed = stats.failed.lock().unwrap();
    let rate = succeeded as f64 / elapsed.as_secs_f64();
    eprintln!(
        "{succeeded} requests in {elapsed:.1?} ({rate:.0}/s), {slow} with a SYN retransmission, {} failed",
        failed.len()
    );
    assert!(failed.is_empty(), "{} of {succeeded}: {:?}", failed.len(), &failed[..failed.len().min(5)]);
    assert!(succeeded >= 5_000, "{succeeded}");
    for (index, stream) in long_lived.iter_mut().enumerate() {
        echo(stream).unwrap_or_else(|error| panic!("long-lived connection {index}: {error}"));
    }

    // When the grace period ends, connections that are still open to the pod are reset.
    let mut connection = connect(&net);
    let started = Instant::now();
    for app in &running {
        // The last pod is drained too, but the command fails, because no other endpoint can take over.
        let output = cluster.run(&["drain", &format!("pod/{}", app.name), "--grace", "3s", "--force"], "");
        let is_last = app.name == running[running.len() - 1].name;
        assert_eq!(output.status.success(), !is_last, "{}", combined_output(&output));
        assert!(
            !is_last || combined_output(&output).contains("default/web has no other ready endpoint"),
            "{}",
            combined_output(&output)
        );
    }
    let error_kind = loop {
        if let Err(error) = echo(&mut connection) {
            break error.kind();
        }
        assert!(started.elapsed() < Duration::from_secs(20), "the connection outlived its pod's grace period");
        std::thread::sleep(Duration::from_millis(20));
    };
    assert_eq!(error_kind, ErrorKind::ConnectionReset);
    assert!(
        started.elapsed() > Duration::from_secs(2),
        "the connection was reset before the grace period ended: {:?}",
        started.elapsed()
    );
}

#[test]
fn node_drain_can_be_undone_and_silent_node_fails_drain() {
    let net = Net::build("y");
    let cluster = Cluster::start(3);
    let _agent = start_agent(&cluster, "node1", Mode::Nftables, &net);
    let other = start_agent(&cluster, "node2", Mode::DryRun, &net);
    for node in ["node1", "node2"] {
        eventually(node, || cluster.run(&["get", "node", node], "").status.success().then_some(()));
    }
    cluster.ok(&["apply", "-f", "-"], service());
    let _apps = [1, 2].map(|number| run_pod(&cluster, &net, number));
    let ready = || {
        let template = "jsonpath={range .subsets[*].addresses[*]}{.ip} {end}";
        cluster.ok(&["get", "endpoints", "web", "-o", template], "").trim().to_owned()
    };
    assert_eq!(ready(), "10.244.1.11 10.244.2.12");
    for arguments in [&["drain", "node", "node1"][..], &["drain", "--force", "pod", "web-1", "none"]] {
        let refused = cluster.run(arguments, "");
        assert_eq!(refused.status.code(), Some(1), "{}", combined_output(&refused));
        assert_eq!(ready(), "10.244.1.11 10.244.2.12");
    }
    let drained = cluster.run(&["drain", "node", "node1", "--grace", "60s", "--force"], "");
    let text = combined_output(&drained);
    // All pods are on this node, so it may still receive traffic and the drain cannot succeed.
    assert_eq!(drained.status.code(), Some(1), "{text}");
    assert!(text.contains("node/node1 draining") && text.contains("pod/web-1 terminating"), "{text}");
    assert!(text.contains("no other ready endpoint") && text.contains("pod web-1, pod web-2"), "{text}");
    assert_eq!(ready(), "");
    let nodes = cluster.ok(&["get", "nodes"], "");
    assert!(nodes.contains("Ready,SchedulingDisabled"), "{nodes}");
    // A pod created on a drained node does not become an endpoint until the drain is undone.
    let _third = App::start(&net, "web-3", "pod1", "10.244.1.13");
    cluster.ok(&["apply", "-f", "-"], &pod("web-3", "node1", "10.244.1.13"));
    cluster.ok(&["wait", "pod/web-3", "--for=condition=Ready", "--timeout=20s"], "");
    assert_eq!(ready(), "");
    let undone = cluster.run(&["drain", "node", "node1", "--undo"], "");
    let text = combined_output(&undone);
    assert!(undone.status.success() && text.contains("still terminating"), "{text}");
    assert_eq!(ready(), "10.244.1.13");

    // A node that has stopped sending heartbeats may still be running old rules.
    let _fourth = run_pod(&cluster, &net, 4);
    drop(other);
    let live = |name: &str| {
        let status = cluster.status();
        let nodes = status["nodes"].as_array().unwrap().clone();
        nodes.iter().any(|node| node["name"] == name && node["live"] == true)
    };
    eventually("the lease of node2 expires", || (!live("node2")).then_some(()));
    let drained = cluster.run(&["drain", "pod", "web-3", "--grace", "60s"], "");
    let text = combined_output(&drained);
    assert_eq!(drained.status.code(), Some(1), "{text}");
    assert!(text.contains("node2") && text.contains("may still be using the rules of revision"), "{text}");
    assert!(!text.contains("drained: "), "{text}");
    cluster.ok(&["delete", "node", "node2"], "");
    let drained = cluster.ok(&["drain", "pod", "web-3", "--grace", "60s"], "");
    assert!(drained.contains("drained: "), "{drained}");
    for (arguments, fragment) in [
        (["drain", "svc", "web"], "cannot drain services"),
        (["drain", "pod", "none"], "pods \"none\" not found"),
        (["drain", "node", "none"], "nodes \"none\" not found"),
    ] {
        let output = cluster.run(&arguments, "");
        assert_eq!(output.status.code(), Some(1), "{}", combined_output(&output));
        assert!(combined_output(&output).contains(fragment), "{}", combined_output(&output));
    }
}
