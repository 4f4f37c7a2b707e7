//! Tests container workloads against a mock of the Podman and Docker API, served on a Unix socket.

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, RawQuery, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use fairlead_agent::workload::ScanResult;
use fairlead_agent::workload::containers::watch_containers;
use fairlead_agent::workload::desired::{SourceSnapshot, Workload, WorkloadState};
use fairlead_agent::workload::sockets::Socket;
use fairlead_proto::model::workload::Source;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::net::UnixListener;
use tokio::sync::{broadcast, mpsc};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::BroadcastStream;

/// The state of the mock container engine.
struct EngineState {
    /// Each container's list entry and inspect response.
    containers: Mutex<Vec<(Value, Value)>>,
    /// If set, listing containers fails with status 500.
    failing: Mutex<bool>,
    /// Inspecting a container hangs if its ID starts with `hung`, and fails if it starts with `broken`, while this is set.
    is_sick: Mutex<bool>,
    /// If set, listing containers hangs.
    is_hung: Mutex<bool>,
    /// The response to `/info`.
    info: Value,
    events: broadcast::Sender<String>,
    api: Mutex<Api>,
    /// The paths of the requests that passed the version check.
    accepted: Mutex<Vec<String>>,
}

/// The API versions of an engine, and what a proxy in front of it lets through.
#[derive(Clone)]
struct Api {
    /// The minor versions that the engine accepts.
    versions: RangeInclusive<u32>,
    proxy: Proxy,
    accepts_unversioned: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Proxy {
    None,
    DeniesPing,
    DeniesEvents,
    RemovesHeader,
    DeniesVersionedPaths,
    ClosesOnVersionedPaths,
}

impl Api {
    /// An engine without a proxy that requires a version.
    fn new(versions: RangeInclusive<u32>) -> Self {
        Self { versions, proxy: Proxy::None, accepts_unversioned: false }
    }
}

async fn ping(State(engine): State<Engine>) -> Response {
    let api = engine.api.lock().unwrap().clone();
    match api.proxy {
        Proxy::DeniesPing => StatusCode::FORBIDDEN.into_response(),
        Proxy::RemovesHeader => "OK".into_response(),
        _ => ([("Api-Version", format!("1.{}", api.versions.end()))], "OK").into_response(),
    }
}

async fn check_version(State(engine): State<Engine>, request: Request, next: Next) -> Response {
    let api = engine.api.lock().unwrap().clone();
    let path = request.uri().path().to_owned();
    let minor = path.strip_prefix("/v1.").map(|rest| rest.split_once('/').unwrap().0.parse::<u32>().unwrap());
    if minor.is_some() && api.proxy == Proxy::DeniesVersionedPaths {
        return StatusCode::FORBIDDEN.into_response();
    }
    if minor.is_some() && api.proxy == Proxy::ClosesOnVersionedPaths {
        // Ends the connection's task without a response.
        std::panic::resume_unwind(Box::new(()));
    }
    if !minor.map_or(api.accepts_unversioned, |minor| api.versions.contains(&minor)) {
        return (StatusCode::BAD_REQUEST, json!({"message": "unsupported version"}).to_string()).into_response();
    }
    engine.accepted.lock().unwrap().push(path);
    next.run(request).await
}

type Engine = Arc<EngineState>;

async fn list_containers(State(engine): State<Engine>, RawQuery(query): RawQuery) -> Response {
    if *engine.is_hung.lock().unwrap() {
        return std::future::pending().await;
    }
    if *engine.failing.lock().unwrap() {
        let body = json!({"message": "a container is in a state that nobody knows"}).to_string();
        return (StatusCode::INTERNAL_SERVER_ERROR, body).into_response();
    }
    assert!(query.unwrap().contains("all=1"));
    let summaries: Vec<Value> = engine.containers.lock().unwrap().iter().map(|(summary, _)| summary.clone()).collect();
    Value::from(summaries).to_string().into_response()
}

async fn inspect_container(State(engine): State<Engine>, Path(mut parameters): Path<Vec<String>>) -> Response {
    let id = parameters.pop().unwrap();
    let is_sick = *engine.is_sick.lock().unwrap();
    if is_sick && id.starts_with("hung") {
        return std::future::pending().await;
    }
    if is_sick && id.starts_with("broken") {
        return (StatusCode::INTERNAL_SERVER_ERROR, json!({"message": "layer not found"}).to_string()).into_response();
    }
    let containers = engine.containers.lock().unwrap();
    match containers.iter().find(|(summary, _)| summary["Id"] == id) {
        Some((_, inspected)) => inspected.to_string().into_response(),
        None => (StatusCode::NOT_FOUND, json!({"message": "no such container"}).to_string()).into_response(),
    }
}

async fn stream_events(State(engine): State<Engine>) -> Response {
    if engine.api.lock().unwrap().proxy == Proxy::DeniesEvents {
        return StatusCode::FORBIDDEN.into_response();
    }
    let lines = BroadcastStream::new(engine.events.subscribe()).filter_map(Result::ok);
    Body::from_stream(lines.map(|line| Ok::<_, std::convert::Infallible>(line + "\n"))).into_response()
}

fn mock_engine(info: Value) -> Engine {
    Arc::new(EngineState {
        containers: Mutex::default(),
        failing: Mutex::default(),
        is_sick: Mutex::default(),
        is_hung: Mutex::default(),
        info,
        events: broadcast::channel(16).0,
        api: Mutex::new(Api::new(24..=41)),
        accepted: Mutex::default(),
    })
}

/// Serves the engine's API on `socket` until the returned [`JoinSet`] is dropped.
fn serve(engine: &Engine, socket: &PathBuf) -> JoinSet<()> {
    let routes = Router::new()
        .route("/containers/json", get(list_containers))
        .route("/containers/{id}/json", get(inspect_container))
        .route("/info", get(|State(engine): State<Engine>| async move { engine.info.to_string() }))
        .route("/events", get(stream_events));
    let router = Router::new()
        .nest("/{version}", routes.clone())
        .merge(routes)
        .route_layer(from_fn_with_state(engine.clone(), check_version))
        .route("/_ping", get(ping))
        .with_state(engine.clone());
    let listener = UnixListener::bind(socket).unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let service = TowerToHyperService::new(router.clone());
            connections.spawn(async move {
                let _ = Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service).await;
            });
        }
    });
    tasks
}

/// Returns a container's list entry and inspect response, in the format that Docker and Podman share.
fn container(id: &str, labels: &Value, state: &str, start_time: &str) -> (Value, Value) {
    let summary = json!({"Id": id, "Names": [format!("/{id}")], "Image": "web:1", "Labels": labels, "State": state, "Status": "Up"});
    let inspected = json!({
        "Id": id, "State": {"Status": state, "StartedAt": start_time, "Health": {"Status": ""}},
        "HostConfig": {"NetworkMode": "bridge"},
        "Config": {"StopSignal": "SIGQUIT", "StopTimeout": 3},
        "NetworkSettings": {"Ports": {"80/tcp": [{"HostIp": "0.0.0.0", "HostPort": "8080"}, {"HostIp": "::", "HostPort": "8080"}]}},
    });
    (summary, inspected)
}

/// Receives the workload source's readings, one [`ScanResult`] per scan.
struct ReadingStream(mpsc::Receiver<ScanResult>);

/// Each method discards readings until one matches, and panics after 20 s.
impl ReadingStream {
    async fn wait_for<T>(
        &mut self,
        description: &str,
        mut select: impl FnMut(Result<SourceSnapshot, String>) -> Option<T>,
    ) -> T {
        let result = async {
            loop {
                if let Some(value) = select(self.0.recv().await.unwrap().found) {
                    return value;
                }
            }
        };
        let result = tokio::time::timeout(Duration::from_secs(20), result).await;
        result.unwrap_or_else(|_| panic!("timed out waiting for {description}"))
    }

    async fn wait_for_state(&mut self, name: &str, state: WorkloadState) -> Workload {
        self.wait_for(&format!("{name} {state:?}"), |found| {
            found.ok()?.workloads.into_iter().find(|workload| workload.origin == name && workload.state == state)
        })
        .await
    }
}

#[tokio::test]
async fn follows_container_events_and_reports_engine_failures() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("docker.sock");
    let engine = mock_engine(json!({"ServerVersion": "20.10.24"}));
    let labels = json!({"fairlead.io/name": "web", "fairlead.io/labels.app": "shop", "other": "x"});
    let set_containers = |containers: &[(Value, Value)]| *engine.containers.lock().unwrap() = containers.to_vec();
    let send_event = |action: &str, signal: &str| {
        let attributes = if signal.is_empty() { json!({}) } else { json!({"signal": signal}) };
        let event = json!({"Type": "container", "Action": action, "Actor": {"ID": "c1", "Attributes": attributes}});
        let _ = engine.events.send(event.to_string());
    };
    let (sender, receiver) = mpsc::channel(16);
    let follower = tokio::spawn(watch_containers(
        Socket { source: Source::Docker, path: socket.clone(), scope: String::new() },
        sender,
    ));
    let mut readings = ReadingStream(receiver);
    assert!(readings.wait_for("an error about the missing socket", Result::err).await.contains("docker.sock"));
    let server = serve(&engine, &socket);
    readings.wait_for("an empty reading", |found| found.ok().filter(|found| found.workloads.is_empty())).await;
    // The event stream is opened concurrently with the first reading.
    tokio::time::timeout(Duration::from_secs(10), async {
        while engine.events.receiver_count() == 0 {
            tokio::task::yield_now().await;
        }
    })
    .await
    .unwrap();

    let started_at = Instant::now();
    set_containers(&[
        container("c1", &labels, "running", "t1"),
        container("c2", &json!({"fairlead.io/name": "Bad_Name"}), "running", "t1"),
    ]);
    send_event("start", "");
    let web = readings.wait_for_state("c1", WorkloadState::Running(None)).await;
    assert!(
        started_at.elapsed() < Duration::from_secs(10),
        "took {:?}; the event should trigger a reading before the periodic one",
        started_at.elapsed()
    );
    assert_eq!(web.form.pod.metadata.clone().unwrap().labels["app"], "shop");
    let port = web.form.pod.spec.clone().unwrap().containers[0].ports[0].clone();
    assert_eq!((port.container_port, port.host_port), (80, 8080));
    // Docker sends a `kill` event and lists the container as running until it exits. Only the stop signal (SIGQUIT)
    // counts as stopping.
    send_event("kill", "1");
    send_event("kill", "3");
    readings.wait_for_state("c1", WorkloadState::Stopping).await;
    set_containers(&[container("c1", &labels, "exited", "t1")]);
    send_event("die", "");
    readings.wait_for_state("c1", WorkloadState::Stopped).await;
    set_containers(&[container("c1", &labels, "running", "t2")]);
    send_event("start", "");
    let restarted = readings.wait_for_state("c1", WorkloadState::Running(None)).await;
    assert_ne!(restarted.run, web.run, "a restart must change the run ID");
    // Podman sends no event, but has a `stopping` state that Docker lacks.
    set_containers(&[container("c1", &labels, "stopping", "t2")]);
    readings.wait_for_state("c1", WorkloadState::Stopping).await;
    set_containers(&[container("c1", &labels, "running", "t3")]);
    readings.wait_for_state("c1", WorkloadState::Running(None)).await;

    // A failing or missing engine must produce an error, not an empty list of containers.
    *engine.failing.lock().unwrap() = true;
    assert!(readings.wait_for("an engine error", Result::err).await.contains("500 a container is in a state"));
    *engine.failing.lock().unwrap() = false;
    readings.wait_for_state("c1", WorkloadState::Running(None)).await;
    drop(server);
    std::fs::remove_file(&socket).unwrap();
    readings.wait_for("an error after the socket is removed", Result::err).await;
    set_containers(&[]);
    let _server = serve(&engine, &socket);
    let found = readings.wait_for("a reading after the engine returns", Result::ok).await;
    assert_eq!(
        (found.workloads.len(), found.alive.map(|alive| alive.len())),
        (0, Some(0)),
        "unlisted containers must be treated as removed"
    );
    drop(readings);
    tokio::time::timeout(Duration::from_secs(10), follower).await.unwrap().unwrap();
}

/// Returns a container as Podman 4.3 reports it after `-p 9000-9001:7000-7001`. The list entry contains only the first
/// port of the range.
fn podman_container(number: u8, labels: &Value, state: &str, health: &str) -> (Value, Value) {
    let (mut summary, mut inspected) = container(&format!("c{number}"), labels, state, "t1");
    let first_port = 9000 + u16::from(number) * 10;
    summary["Ports"] = json!([{"PrivatePort": 7000, "PublicPort": first_port, "Type": "tcp"}]);
    summary["NetworkSettings"] =
        json!({"Networks": {"podman": {"IPAddress": format!("10.88.0.{number}"), "Gateway": "10.88.0.1"}}});
    let binding = |port: u16| json!([{"HostIp": "", "HostPort": port.to_string()}]);
    inspected["NetworkSettings"]["Ports"] =
        json!({"7000/tcp": binding(first_port), "7001/tcp": binding(first_port + 1)});
    inspected["State"]["Health"]["Status"] = health.into();
    (summary, inspected)
}

/// Serves `engine` and follows it as a workload source until the returned [`JoinSet`] is dropped.
fn follow_engine(engine: &Engine, dir: &tempfile::TempDir) -> (ReadingStream, JoinSet<()>) {
    let path = dir.path().join("api");
    let (mut tasks, (sender, receiver)) = (serve(engine, &path), mpsc::channel(16));
    tasks.spawn(watch_containers(Socket { source: Source::Podman, path, scope: String::new() }, sender));
    (ReadingStream(receiver), tasks)
}

#[tokio::test]
async fn reports_published_ports_of_live_containers_unless_rootless() {
    for is_rootless in [false, true] {
        let (dir, labels) = (tempfile::tempdir().unwrap(), json!({"fairlead.io/name": "web"}));
        let engine = mock_engine(json!({"BuildahVersion": "1.28.2", "Rootless": is_rootless}));
        *engine.containers.lock().unwrap() = vec![
            podman_container(2, &Value::Null, "running", ""),
            podman_container(3, &labels, "stopping", ""),
            podman_container(4, &labels, "exited", ""),
            podman_container(5, &Value::Null, "exited", ""),
        ];
        let (mut readings, _tasks) = follow_engine(&engine, &dir);
        let found = readings.wait_for("a reading", Result::ok).await;
        assert_eq!((found.workloads.len(), found.problems.len()), (2, 0));
        let published = found.published.map(|ports| {
            ports.iter().map(|port| format!("{}={}", port.host_port, port.container)).collect::<Vec<_>>().join(" ")
        });
        let expected = "9030=10.88.0.3:7000 9031=10.88.0.3:7001 9020=10.88.0.2:7000 9021=10.88.0.2:7001";
        assert_eq!(published.as_deref(), (!is_rootless).then_some(expected));
    }
}

#[tokio::test]
async fn detects_podman_health_change_without_event() {
    let (dir, labels) = (tempfile::tempdir().unwrap(), json!({"fairlead.io/name": "web"}));
    let engine = mock_engine(json!({"BuildahVersion": "1.28.2"}));
    let set_health =
        |health| *engine.containers.lock().unwrap() = vec![podman_container(2, &labels, "running", health)];
    set_health("healthy");
    let (mut readings, _tasks) = follow_engine(&engine, &dir);
    readings.wait_for_state("c2", WorkloadState::Running(None)).await;
    set_health("unhealthy");
    readings
        .wait_for_state("c2", WorkloadState::Running(Some("the container's health check reports unhealthy".into())))
        .await;
}

#[tokio::test]
async fn missing_ports_are_a_problem_only_for_running_containers() {
    let (dir, engine) = (tempfile::tempdir().unwrap(), mock_engine(json!({})));
    let without_ports = |state: &str| {
        let labels = json!({"fairlead.io/name": "web", "fairlead.io/port": "80"});
        let (summary, mut inspected) = container(state, &labels, state, "t1");
        inspected["NetworkSettings"]["Ports"] = json!({});
        (summary, inspected)
    };
    *engine.containers.lock().unwrap() = ["exited", "created", "restarting", "running"].map(without_ports).to_vec();
    let (mut readings, _tasks) = follow_engine(&engine, &dir);
    let found = readings.wait_for("a reading", Result::ok).await;
    assert_eq!(found.problems.iter().map(|(origin, _)| origin.as_str()).collect::<Vec<_>>(), ["running"]);
    assert_eq!(found.alive, Some(["running".to_owned()].into()));
}

#[tokio::test]
async fn containers_that_cannot_be_inspected_keep_their_pods_and_delay_no_other() {
    let (dir, engine) = (tempfile::tempdir().unwrap(), mock_engine(json!({})));
    let running = |id: &str| container(id, &json!({"fairlead.io/name": "web"}), "running", "t1");
    let origins =
        |found: &SourceSnapshot| found.workloads.iter().map(|workload| workload.origin.clone()).collect::<Vec<_>>();
    *engine.containers.lock().unwrap() = ["broken", "hung", "old"].map(running).to_vec();
    let (mut readings, _tasks) = follow_engine(&engine, &dir);
    readings.wait_for("three workloads", |found| (origins(&found.unwrap()).len() == 3).then_some(())).await;

    // More containers hang than are inspected at once, and they come before the new one.
    let starting: BTreeSet<String> = (0..20).map(|number| format!("hung{number}")).collect();
    let ids = starting.iter().map(String::as_str).chain(["broken", "hung", "new"]);
    *engine.is_sick.lock().unwrap() = true;
    *engine.containers.lock().unwrap() = ids.map(running).collect();
    while engine.events.send(json!({"Action": "start"}).to_string()).is_err() {
        tokio::task::yield_now().await;
    }
    let is_updated = |found: &SourceSnapshot| origins(found) == ["broken", "hung", "new"];
    let found = readings.wait_for("the new container", |found| Some(found.unwrap()).filter(is_updated)).await;
    assert!(found.problems.iter().all(|(origin, _)| origin == "broken"), "it waited for a timeout: {found:?}");

    let is_reported = |found: &SourceSnapshot| found.problems.len() == starting.len() + 2;
    let found = readings.wait_for("a problem for each", |found| Some(found.unwrap()).filter(is_reported)).await;
    assert!(found.problems[0].1.contains("500 layer not found") && found.problems[1].1.contains("no response"));
    assert!(is_updated(&found) && found.unknown == starting, "{found:?}");
    assert!(found.alive.unwrap().is_superset(&starting), "their pods from an earlier run of the agent must stay");

    // The list alone tells that a container has stopped.
    engine.containers.lock().unwrap()[starting.len() + 1].0["State"] = "exited".into();
    readings.wait_for_state("hung", WorkloadState::Stopped).await;
    *engine.is_sick.lock().unwrap() = false;
    let is_recovered = |found: &SourceSnapshot| found.problems.is_empty() && found.unknown.is_empty();
    readings.wait_for("the recovery", |found| Some(found.unwrap()).filter(is_recovered)).await;
}

#[tokio::test]
async fn engine_that_hangs_is_reported_and_keeps_its_workloads() {
    let (dir, engine) = (tempfile::tempdir().unwrap(), mock_engine(json!({})));
    *engine.containers.lock().unwrap() = vec![container("web", &json!({"fairlead.io/name": "web"}), "running", "t1")];
    let (mut readings, _tasks) = follow_engine(&engine, &dir);
    readings.wait_for("the workload", |found| found.unwrap().workloads.pop()).await;
    *engine.is_hung.lock().unwrap() = true;
    let found =
        readings.wait_for("the problem", |found| Some(found.unwrap()).filter(|found| !found.problems.is_empty()));
    let found = found.await;
    assert!(found.workloads.len() == 1 && found.problems[0].1.contains("no response"), "{found:?}");
}

/// Waits until the engine has accepted every kind of request with `prefix`, and asserts that it accepted no other.
async fn expect_requests(engine: &Engine, readings: &mut ReadingStream, prefix: &str) {
    let paths = ["/containers/json", "/containers/web/json", "/info", "/events"];
    let expected = BTreeSet::from(paths.map(|path| format!("{prefix}{path}")));
    let accepted = || engine.accepted.lock().unwrap().iter().cloned().collect::<BTreeSet<_>>();
    readings.wait_for(&format!("requests for {prefix}/"), |_| accepted().is_superset(&expected).then_some(())).await;
    assert_eq!(accepted(), expected);
}

fn engine_with_workload(api: Api) -> Engine {
    let engine = mock_engine(json!({}));
    *engine.api.lock().unwrap() = api;
    *engine.containers.lock().unwrap() = vec![container("web", &json!({"fairlead.io/name": "web"}), "running", "t1")];
    engine
}

#[tokio::test]
async fn negotiates_an_api_version_that_engine_and_proxy_accept() {
    let behind = |proxy, versions| Api { proxy, ..Api::new(versions) };
    let lenient = |api| Api { accepts_unversioned: true, ..api };
    let cases = [
        (Api::new(12..=41), "/v1.41"),
        (Api::new(44..=52), "/v1.52"),
        (Api::new(44..=60), "/v1.52"),
        (Api::new(55..=60), "/v1.60"),
        (behind(Proxy::DeniesPing, 44..=52), "/v1.52"),
        (behind(Proxy::RemovesHeader, 44..=60), "/v1.52"),
        (lenient(behind(Proxy::DeniesPing, 12..=41)), ""),
        (lenient(behind(Proxy::DeniesVersionedPaths, 44..=52)), ""),
        (lenient(behind(Proxy::ClosesOnVersionedPaths, 44..=52)), ""),
    ];
    let checks = cases.map(async |(api, prefix)| {
        let dir = tempfile::tempdir().unwrap();
        let engine = engine_with_workload(api);
        let (mut readings, _tasks) = follow_engine(&engine, &dir);
        readings.wait_for("the workload", |found| found.unwrap().workloads.pop()).await;
        expect_requests(&engine, &mut readings, prefix).await;
    });
    futures::future::join_all(checks).await;
}

#[tokio::test]
async fn negotiates_again_after_an_upgrade_or_downgrade() {
    let dir = tempfile::tempdir().unwrap();
    let engine = engine_with_workload(Api::new(12..=41));
    let (mut readings, _tasks) = follow_engine(&engine, &dir);
    expect_requests(&engine, &mut readings, "/v1.41").await;
    // The event stream stays open, as a proxy may keep it, so only the refused requests reveal the change.
    for (versions, prefix) in [(44..=52, "/v1.52"), (24..=43, "/v1.43")] {
        *engine.api.lock().unwrap() = Api::new(versions);
        engine.accepted.lock().unwrap().clear();
        expect_requests(&engine, &mut readings, prefix).await;
    }
}

#[tokio::test]
async fn refused_event_stream_is_reported_with_its_status() {
    let dir = tempfile::tempdir().unwrap();
    let engine = engine_with_workload(Api { proxy: Proxy::DeniesEvents, ..Api::new(24..=41) });
    let (mut readings, _tasks) = follow_engine(&engine, &dir);
    let error = readings.wait_for("the error", Result::err).await;
    assert!(error.ends_with("the event stream ended: 403 Forbidden"), "{error}");
}
