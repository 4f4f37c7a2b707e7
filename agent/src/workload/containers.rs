//! Discovers containers through a Podman or Docker API socket: the workloads among them, and the published ports of
//! all.
//!
//! A full scan runs after every event and periodically. The container list alone is polled more often, because Podman
//! sends no event when a container begins to stop.
//!
//! The few API requests are made directly, because generated clients accept only Docker's container states and Podman
//! has more (`stopping`).

mod responses;

pub use crate::workload::sockets::Sockets;

use crate::plan::published::PublishedPort;
use crate::workload::container::{self, Container};
use crate::workload::desired::{SourceSnapshot, WorkloadState};
use crate::workload::sockets::Socket;
use crate::workload::{ScanResult, bindings};
use bytes::Bytes;
use fairlead_proto::model::workload::Source;
use http::{Request, Response, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use responses::{ContainerSummary, EngineInfo, parse_signal};
use serde::Deserialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

#[doc(hidden)]
pub use crate::compat::workload::containers::*;

/// Interval between full scans.
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// Interval at which the container list is polled while any container is a workload.
const LIST_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after an event, so that a burst of events causes one scan.
const DEBOUNCE: Duration = Duration::from_millis(20);
/// Initial and maximum delay before reconnecting to a socket.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Timeout for a response's headers, and again for its body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response body.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// Maximum size of one event.
const MAX_EVENT_BYTES: usize = 256 << 10;
/// Maximum number of containers that are tracked per socket.
const MAX_CONTAINERS: usize = 1_000;
/// Limit on the published ports of one socket that the data plane gets.
const MAX_PUBLISHED: usize = 16_384;
const SIGKILL: i64 = 9;
/// Time beyond its stop timeout after which a container that received its stop signal counts as running again.
const STOP_MARGIN: Duration = Duration::from_secs(10);

/// An error from a container engine's API. The first field is the socket's path.
#[derive(Debug, thiserror::Error)]
enum EngineError {
    #[error("{0}: {1}")]
    Socket(String, std::io::Error),
    #[error("{0}: {1}")]
    Http(String, hyper::Error),
    #[error("{0}: {1} {2}")]
    Status(String, u16, String),
    #[error("{0}: {1}")]
    InvalidMessage(String, String),
    #[error("{0}: no response within {limit} s", limit = REQUEST_TIMEOUT.as_secs())]
    Timeout(String),
    #[error("{0}: the event stream ended")]
    EventStreamEnded(String),
}

/// A client for the API at a Unix socket.
#[derive(Clone)]
struct EngineClient(PathBuf);

impl EngineClient {
    fn name(&self) -> String {
        self.0.display().to_string()
    }

    /// Sends a GET request. The connection stays open until the returned [`JoinSet`] is dropped.
    async fn get(&self, path: &str, timeout: Duration) -> Result<(Response<Incoming>, JoinSet<()>), EngineError> {
        let send_request = async {
            let stream = UnixStream::connect(&self.0).await.map_err(|error| EngineError::Socket(self.name(), error))?;
            let http = |error| EngineError::Http(self.name(), error);
            let (mut sender, connection) =
                hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(http)?;
            let mut connections = JoinSet::new();
            connections.spawn(async move {
                let _ = connection.await;
            });
            let request = Request::get(path).header(header::HOST, "localhost").body(Empty::<Bytes>::new());
            let request = request.map_err(|error| EngineError::InvalidMessage(self.name(), error.to_string()))?;
            Ok((sender.send_request(request).await.map_err(http)?, connections))
        };
        tokio::time::timeout(timeout, send_request).await.unwrap_or_else(|_| Err(EngineError::Timeout(self.name())))
    }

    async fn json(&self, path: &str) -> Result<Value, EngineError> {
        let (response, _connection) = self.get(path, REQUEST_TIMEOUT).await?;
        let status = response.status();
        let collected =
            tokio::time::timeout(REQUEST_TIMEOUT, Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect())
                .await;
        let body = collected.map_err(|_| EngineError::Timeout(self.name()))?;
        let body = body.map_err(|error| EngineError::InvalidMessage(self.name(), error.to_string()))?.to_bytes();
        if !status.is_success() {
            let error_body: Value = serde_json::from_slice(&body).unwrap_or_default();
            let message = error_body["message"].as_str().unwrap_or_default().to_owned();
            return Err(EngineError::Status(self.name(), status.as_u16(), message));
        }
        serde_json::from_slice(&body).map_err(|error| EngineError::InvalidMessage(self.name(), error.to_string()))
    }

    /// Like [`Self::json`], but returns null on a 4xx status, which a filtering proxy may send.
    async fn optional_json(&self, path: &str) -> Result<Value, EngineError> {
        match self.json(path).await {
            Err(EngineError::Status(_, 400..500, _)) => Ok(Value::Null),
            other => other,
        }
    }

    /// Lists the workloads, and after them the other containers that publish a port.
    async fn list(&self) -> Result<Vec<ContainerSummary>, EngineError> {
        let mut summaries: Vec<ContainerSummary> =
            serde_json::from_value(self.json("/containers/json?all=1").await?)
                .map_err(|error| EngineError::InvalidMessage(self.name(), error.to_string()))?;
        summaries.retain(|summary| summary.is_workload() || summary.is_publishing());
        summaries.sort_by_key(|summary| !summary.is_workload());
        summaries.truncate(MAX_CONTAINERS);
        Ok(summaries)
    }
}

/// An event from the `/events` stream.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Event {
    action: String,
    actor: Actor,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Actor {
    #[serde(rename = "ID")]
    id: String,
    attributes: BTreeMap<String, String>,
}

/// Tracks the containers behind one socket.
struct Engine {
    socket: Socket,
    client: EngineClient,
    info: EngineInfo,
    /// Containers by ID, each with its entry in the list.
    containers: BTreeMap<String, (ContainerSummary, Container)>,
    /// Containers that received their stop signal, by ID: the start time of the run that was signalled, and until when
    /// it counts as stopping.
    stopping: BTreeMap<String, (String, Instant)>,
}

impl Engine {
    fn scan_result(&self, snapshot: Result<SourceSnapshot, String>) -> ScanResult {
        ScanResult { source: self.socket.source, scope: self.socket.scope.clone(), found: snapshot }
    }

    /// Scans the containers. With `full_scan`, workloads are inspected even if their list entry is unchanged.
    async fn scan(&mut self, full_scan: bool) -> Result<SourceSnapshot, EngineError> {
        let list = self.client.list().await?;
        let is_new = |summary: &ContainerSummary| {
            self.containers.get(&summary.id).is_none_or(|(previous, _)| previous != summary)
        };
        if !self.info.is_rootless && list.iter().any(|summary| summary.is_publishing() && is_new(summary)) {
            self.info.set_networks(&self.client.optional_json("/networks").await?);
        }
        let (now, mut containers) = (Instant::now(), BTreeMap::new());
        for summary in list {
            if let Some(mut container) = self.load_container(&summary, full_scan).await? {
                container.is_stopping = self
                    .stopping
                    .get(&container.id)
                    .is_some_and(|(started, until)| *started == container.started && *until > now);
                containers.insert(container.id.clone(), (summary, container));
            }
        }
        self.containers = containers;
        self.stopping.retain(|id, (started, _)| {
            self.containers.get(id).is_some_and(|(_, container)| container.started == *started)
        });
        Ok(self.snapshot())
    }

    /// Returns a listed container, and inspects it only if necessary. Returns `None` if it was removed after it was
    /// listed.
    async fn load_container(
        &self,
        summary: &ContainerSummary,
        full_scan: bool,
    ) -> Result<Option<Container>, EngineError> {
        if let Some((_, cached)) = self
            .containers
            .get(&summary.id)
            .filter(|(previous, container)| previous == summary && container.status == summary.state)
        {
            // Podman 4.3 shows a change of health neither in the list nor as an event.
            let may_differ =
                full_scan || (self.info.is_podman && !cached.health.is_empty() && cached.status == "running");
            if !(summary.is_workload() && may_differ) {
                return Ok(Some(cached.clone()));
            }
        }
        if !summary.is_workload() && (!self.info.is_podman || self.info.is_rootless) {
            return Ok(Some(summary.to_container(&Value::Null, &self.info)));
        }
        match self.client.json(&format!("/containers/{}/json", percent_encode(&summary.id))).await {
            Ok(inspected) => Ok(Some(summary.to_container(&inspected, &self.info))),
            Err(EngineError::Status(_, 404, _)) => Ok(None),
            // An unrelated container must not hide the workloads.
            Err(EngineError::Status(..)) if !summary.is_workload() => {
                Ok(Some(summary.to_container(&Value::Null, &self.info)))
            }
            Err(error) => Err(error),
        }
    }

    fn workloads(&self) -> impl Iterator<Item = &Container> {
        self.containers.values().filter(|(summary, _)| summary.is_workload()).map(|(_, container)| container)
    }

    fn snapshot(&self) -> SourceSnapshot {
        let (mut snapshot, mut alive) = (SourceSnapshot::default(), BTreeSet::new());
        for container in self.workloads() {
            let origin = self.socket.origin(&container.name);
            match container::to_workload(container, origin.clone()) {
                Ok(workload) => snapshot.workloads.push(workload),
                // Docker reports no ports for a container without a process, which is not a mistake in its labels.
                Err(_) if !container::has_process(&container.status) => continue,
                Err(message) => {
                    snapshot.problems.push((origin.clone(), format!("{message} (its pods stay as they are)")));
                    snapshot.unknown.insert(origin.clone());
                }
            }
            if container::state(container) != WorkloadState::Stopped {
                alive.insert(origin);
            }
        }
        snapshot.alive = Some(alive);
        if !self.info.is_rootless {
            let mut published = self.published();
            if published.len() > MAX_PUBLISHED {
                let message =
                    format!("more than {MAX_PUBLISHED} published ports: Services cannot reach the rest from this node");
                snapshot.problems.push((String::new(), message));
                published.truncate(MAX_PUBLISHED);
            }
            snapshot.published = Some(published);
        }
        snapshot
    }

    /// Returns the published ports in a stable order, those of workloads first.
    fn published(&self) -> Vec<PublishedPort> {
        let (mut labelled, mut others) = (BTreeSet::new(), BTreeSet::new());
        for (summary, container) in
            self.containers.values().filter(|(_, container)| container::has_process(&container.status))
        {
            if summary.is_workload() { &mut labelled } else { &mut others }
                .extend(bindings::forwarded_ports(container));
        }
        // The containers of a Podman pod all report the pod's ports.
        labelled.iter().chain(others.difference(&labelled)).copied().collect()
    }

    /// Records a stop signal. Docker sends a `kill` event for it, but lists the container as running until it exits.
    fn record_event(&mut self, event: &Event) {
        let Some((_, container)) = self.containers.get(&event.actor.id).filter(|_| event.action == "kill") else {
            return;
        };
        let sent_signal = event.actor.attributes.get("signal").map(|text| Value::from(text.as_str()));
        if parse_signal(sent_signal.as_ref())
            .is_some_and(|sent_signal| sent_signal == container.stop_signal || sent_signal == SIGKILL)
        {
            let seconds = u64::try_from(container.stop_seconds).unwrap_or_default();
            let until = Instant::now() + Duration::from_secs(seconds) + STOP_MARGIN;
            self.stopping.insert(container.id.clone(), (container.started.clone(), until));
        }
    }
}

/// Percent-encodes text for use in a URL.
fn percent_encode(text: &str) -> String {
    let encode_byte = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' => char::from(byte).to_string(),
        other => format!("%{other:02X}"),
    };
    text.bytes().map(encode_byte).collect()
}

/// Scans the containers behind `socket` and sends the results until the receiver is dropped. Reconnects after errors.
pub async fn watch_containers(socket: Socket, scan_sender: mpsc::Sender<ScanResult>) {
    let (source, client) = (socket.source, EngineClient(socket.path.clone()));
    let mut engine =
        Engine { socket, client, info: EngineInfo::default(), containers: BTreeMap::new(), stopping: BTreeMap::new() };
    let (mut backoff, mut last_logged) = (BACKOFF.0, String::new());
    loop {
        let started_at = Instant::now();
        let result = tokio::select! {
            () = scan_sender.closed() => return,
            result = run_session(&mut engine, &scan_sender) => result,
        };
        let Err(error) = result else { return };
        // Podman's API service exits when idle. That does not invalidate the last scan.
        let is_idle = matches!(error, EngineError::EventStreamEnded(_)) && started_at.elapsed() > BACKOFF.0;
        let error = error.to_string();
        if !is_idle && last_logged != error {
            tracing::info!(why = error, %source, "cannot scan containers; retrying");
            last_logged.clone_from(&error);
        }
        if !is_idle && scan_sender.send(engine.scan_result(Err(error))).await.is_err() {
            return;
        }
        backoff = if started_at.elapsed() > FULL_SCAN_INTERVAL { BACKOFF.0 } else { (backoff * 2).min(BACKOFF.1) };
        tokio::select! {
            () = scan_sender.closed() => return,
            () = tokio::time::sleep(backoff) => {}
        }
    }
}

/// Scans containers for the lifetime of one event stream. Returns `Ok` if the receiver was dropped.
async fn run_session(engine: &mut Engine, scan_sender: &mpsc::Sender<ScanResult>) -> Result<(), EngineError> {
    if !Path::exists(&engine.client.0) {
        return Err(EngineError::Socket(engine.client.name(), std::io::ErrorKind::NotFound.into()));
    }
    let client = engine.client.clone();
    let filters = serde_json::json!({"type": ["container", "network"]}).to_string();
    // An engine may not send the response headers until the first event, so open the stream concurrently with the
    // scans.
    let open_stream =
        async move { client.get(&format!("/events?filters={}", percent_encode(&filters)), Duration::MAX).await };
    let (event_sender, mut events) = mpsc::channel(1);
    let mut listener = JoinSet::new();
    listener.spawn(forward_events(open_stream, event_sender));
    let info = engine.client.optional_json("/info").await?;
    engine.info = EngineInfo::new(&info);
    engine.info.is_podman |= info.is_null() && engine.socket.source == Source::Podman;
    engine.containers.clear();
    let mut last_full_scan = None::<Instant>;
    loop {
        let full_scan = last_full_scan.is_none_or(|at| at.elapsed() >= FULL_SCAN_INTERVAL);
        if full_scan {
            last_full_scan = Some(Instant::now());
        }
        let snapshot = engine.scan(full_scan).await?;
        let interval = if engine.workloads().next().is_none() { FULL_SCAN_INTERVAL } else { LIST_POLL_INTERVAL };
        if scan_sender.send(engine.scan_result(Ok(snapshot))).await.is_err() {
            return Ok(());
        }
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            event = events.recv() => {
                let Some(event) = event else { return Err(EngineError::EventStreamEnded(engine.client.name())) };
                engine.record_event(&event);
                last_full_scan = None;
                tokio::time::sleep(DEBOUNCE).await;
                while let Ok(event) = events.try_recv() {
                    engine.record_event(&event);
                }
            }
        }
    }
}

/// Forwards events, one per line, until the stream ends. Ignores `exec_*` events, such as those of health checks.
async fn forward_events(
    open_stream: impl Future<Output = Result<(Response<Incoming>, JoinSet<()>), EngineError>>,
    event_sender: mpsc::Sender<Event>,
) {
    let Ok((response, _connection)) = open_stream.await else { return };
    let (mut body, mut buffer) = (response.into_body(), Vec::new());
    while let Some(Ok(frame)) = body.frame().await {
        let Ok(data) = frame.into_data() else { continue };
        buffer.extend_from_slice(&data);
        while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = buffer.drain(..=end).collect();
            let event = serde_json::from_slice::<Event>(&line).unwrap_or_default();
            if !event.action.starts_with("exec_") && event_sender.send(event).await.is_err() {
                return;
            }
        }
        if buffer.len() > MAX_EVENT_BYTES {
            return;
        }
    }
}
