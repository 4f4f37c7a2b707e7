//! Discovers containers through a Podman or Docker API socket: the workloads among them, and the published ports of
//! all.
//!
//! A full scan runs after every event and periodically. The container list alone is polled more often, because Podman
//! sends no event when a container begins to stop.
//!
//! The few API requests are made directly, because generated clients accept only Docker's container states and Podman
//! has more (`stopping`).

mod responses;

#[doc(hidden)]
pub use crate::compat::run;

pub use crate::workload::sockets::Sockets;

use crate::plan::published::PublishedPort;
use crate::workload::container::{self, Container};
use crate::workload::desired::{Found, State};
use crate::workload::sockets::Socket;
use crate::workload::{Reading, bindings};
use bytes::Bytes;
use fairlead_proto::model::workload::Source;
use http::{Request, Response, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use responses::{EngineInfo, Listed, signal};
use serde::Deserialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Interval between full scans.
const EVERY: Duration = Duration::from_secs(30);
/// Interval at which the container list is polled while any container is a workload.
const EVERY_LIST: Duration = Duration::from_secs(2);
/// Delay after an event, so that a burst of events causes one scan.
const TOGETHER: Duration = Duration::from_millis(20);
/// Initial and maximum delay before reconnecting to a socket.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Timeout for a response's headers, and again for its body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response body.
const ANSWER: usize = 16 << 20;
/// Maximum size of one event.
const EVENT: usize = 256 << 10;
/// Maximum number of containers that are tracked per socket.
const CONTAINERS: usize = 1_000;
/// Limit on the published ports of one socket that the data plane gets.
const MAX_PUBLISHED: usize = 16_384;
const KILL: i64 = 9;
/// Time beyond its stop timeout after which a container that received its stop signal counts as running again.
const STOP_MARGIN: Duration = Duration::from_secs(10);

/// An error from a container engine's API. The first field is the socket's path.
#[derive(Debug, thiserror::Error)]
enum Unread {
    #[error("{0}: {1}")]
    Socket(String, std::io::Error),
    #[error("{0}: {1}")]
    Http(String, hyper::Error),
    #[error("{0}: {1} {2}")]
    Status(String, u16, String),
    #[error("{0}: {1}")]
    Answer(String, String),
    #[error("{0}: no response within {limit} s", limit = REQUEST_TIMEOUT.as_secs())]
    Slow(String),
    #[error("{0}: the event stream ended")]
    Ended(String),
}

/// A client for the API at a Unix socket.
#[derive(Clone)]
struct Api(PathBuf);

impl Api {
    fn name(&self) -> String {
        self.0.display().to_string()
    }

    /// Sends a GET request. The connection stays open until the returned [`JoinSet`] is dropped.
    async fn get(&self, path: &str, limit: Duration) -> Result<(Response<Incoming>, JoinSet<()>), Unread> {
        let asked = async {
            let stream = UnixStream::connect(&self.0).await.map_err(|error| Unread::Socket(self.name(), error))?;
            let http = |error| Unread::Http(self.name(), error);
            let (mut sender, connection) =
                hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(http)?;
            let mut connections = JoinSet::new();
            connections.spawn(async move {
                let _ = connection.await;
            });
            let request = Request::get(path).header(header::HOST, "localhost").body(Empty::<Bytes>::new());
            let request = request.map_err(|error| Unread::Answer(self.name(), error.to_string()))?;
            Ok((sender.send_request(request).await.map_err(http)?, connections))
        };
        tokio::time::timeout(limit, asked).await.unwrap_or_else(|_| Err(Unread::Slow(self.name())))
    }

    async fn json(&self, path: &str) -> Result<Value, Unread> {
        let (response, _connection) = self.get(path, REQUEST_TIMEOUT).await?;
        let status = response.status();
        let read = tokio::time::timeout(REQUEST_TIMEOUT, Limited::new(response.into_body(), ANSWER).collect()).await;
        let body = read.map_err(|_| Unread::Slow(self.name()))?;
        let body = body.map_err(|error| Unread::Answer(self.name(), error.to_string()))?.to_bytes();
        if !status.is_success() {
            let said: Value = serde_json::from_slice(&body).unwrap_or_default();
            let message = said["message"].as_str().unwrap_or_default().to_owned();
            return Err(Unread::Status(self.name(), status.as_u16(), message));
        }
        serde_json::from_slice(&body).map_err(|error| Unread::Answer(self.name(), error.to_string()))
    }

    /// Like [`Self::json`], but returns null on a 4xx status, which a filtering proxy may send.
    async fn optional_json(&self, path: &str) -> Result<Value, Unread> {
        match self.json(path).await {
            Err(Unread::Status(_, 400..500, _)) => Ok(Value::Null),
            other => other,
        }
    }

    /// Lists the workloads, and after them the other containers that publish a port.
    async fn list(&self) -> Result<Vec<Listed>, Unread> {
        let mut listed: Vec<Listed> = serde_json::from_value(self.json("/containers/json?all=1").await?)
            .map_err(|error| Unread::Answer(self.name(), error.to_string()))?;
        listed.retain(|one| one.is_workload() || one.is_publishing());
        listed.sort_by_key(|one| !one.is_workload());
        listed.truncate(CONTAINERS);
        Ok(listed)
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
    api: Api,
    info: EngineInfo,
    /// Containers by ID, each with its entry in the list.
    known: BTreeMap<String, (Listed, Container)>,
    /// Containers that received their stop signal, by ID: the start time of the run that was signalled, and until when
    /// it counts as stopping.
    stopping: BTreeMap<String, (String, Instant)>,
}

impl Engine {
    fn reading(&self, found: Result<Found, String>) -> Reading {
        Reading { source: self.socket.source, scope: self.socket.scope.clone(), found }
    }

    /// Scans the containers. With `full_scan`, workloads are inspected even if their list entry is unchanged.
    async fn read(&mut self, whole: bool) -> Result<Found, Unread> {
        let list = self.api.list().await?;
        let is_new = |listed: &Listed| self.known.get(&listed.id).is_none_or(|(before, _)| before != listed);
        if !self.info.is_rootless && list.iter().any(|listed| listed.is_publishing() && is_new(listed)) {
            self.info.set_networks(&self.api.optional_json("/networks").await?);
        }
        let (now, mut known) = (Instant::now(), BTreeMap::new());
        for listed in list {
            if let Some(mut one) = self.container(&listed, whole).await? {
                one.is_stopping =
                    self.stopping.get(&one.id).is_some_and(|(run, until)| *run == one.started && *until > now);
                known.insert(one.id.clone(), (listed, one));
            }
        }
        self.known = known;
        self.stopping.retain(|id, (run, _)| self.known.get(id).is_some_and(|(_, one)| one.started == *run));
        Ok(self.found())
    }

    /// Returns a listed container, and inspects it only if necessary. Returns `None` if it was removed after it was
    /// listed.
    async fn container(&self, listed: &Listed, whole: bool) -> Result<Option<Container>, Unread> {
        if let Some((_, same)) =
            self.known.get(&listed.id).filter(|(before, one)| before == listed && one.status == listed.state)
        {
            // Podman 4.3 shows a change of health neither in the list nor as an event.
            let may_differ = whole || (self.info.is_podman && !same.health.is_empty() && same.status == "running");
            if !(listed.is_workload() && may_differ) {
                return Ok(Some(same.clone()));
            }
        }
        if !listed.is_workload() && (!self.info.is_podman || self.info.is_rootless) {
            return Ok(Some(listed.container(&Value::Null, &self.info)));
        }
        match self.api.json(&format!("/containers/{}/json", encoded(&listed.id))).await {
            Ok(inspected) => Ok(Some(listed.container(&inspected, &self.info))),
            Err(Unread::Status(_, 404, _)) => Ok(None),
            // An unrelated container must not hide the workloads.
            Err(Unread::Status(..)) if !listed.is_workload() => Ok(Some(listed.container(&Value::Null, &self.info))),
            Err(error) => Err(error),
        }
    }

    fn workloads(&self) -> impl Iterator<Item = &Container> {
        self.known.values().filter(|(listed, _)| listed.is_workload()).map(|(_, container)| container)
    }

    fn found(&self) -> Found {
        let (mut found, mut alive) = (Found::default(), BTreeSet::new());
        for one in self.workloads() {
            let origin = self.socket.origin(&one.name);
            match container::to_workload(one, origin.clone()) {
                Ok(workload) => found.workloads.push(workload),
                // Docker reports no ports for a container without a process, which is not a mistake in its labels.
                Err(_) if !container::has_process(&one.status) => continue,
                Err(what) => {
                    found.problems.push((origin.clone(), format!("{what} (its pods stay as they are)")));
                    found.unknown.insert(origin.clone());
                }
            }
            if container::state(one) != State::Stopped {
                alive.insert(origin);
            }
        }
        found.alive = Some(alive);
        if !self.info.is_rootless {
            let mut published = self.published();
            if published.len() > MAX_PUBLISHED {
                let what =
                    format!("more than {MAX_PUBLISHED} published ports: Services cannot reach the rest from this node");
                found.problems.push((String::new(), what));
                published.truncate(MAX_PUBLISHED);
            }
            found.published = Some(published);
        }
        found
    }

    /// Returns the published ports in a stable order, those of workloads first.
    fn published(&self) -> Vec<PublishedPort> {
        let (mut labelled, mut others) = (BTreeSet::new(), BTreeSet::new());
        for (listed, one) in self.known.values().filter(|(_, one)| container::has_process(&one.status)) {
            if listed.is_workload() { &mut labelled } else { &mut others }.extend(bindings::forwarded(one));
        }
        // The containers of a Podman pod all report the pod's ports.
        labelled.iter().chain(others.difference(&labelled)).copied().collect()
    }

    /// Records a stop signal. Docker sends a `kill` event for it, but lists the container as running until it exits.
    fn note(&mut self, event: &Event) {
        let Some((_, one)) = self.known.get(&event.actor.id).filter(|_| event.action == "kill") else { return };
        let sent = event.actor.attributes.get("signal").map(|text| Value::from(text.as_str()));
        if signal(sent.as_ref()).is_some_and(|sent| sent == one.stop_signal || sent == KILL) {
            let seconds = u64::try_from(one.stop_seconds).unwrap_or_default();
            let until = Instant::now() + Duration::from_secs(seconds) + STOP_MARGIN;
            self.stopping.insert(one.id.clone(), (one.started.clone(), until));
        }
    }
}

/// Percent-encodes text for use in a URL.
fn encoded(text: &str) -> String {
    let letter = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' => char::from(byte).to_string(),
        other => format!("%{other:02X}"),
    };
    text.bytes().map(letter).collect()
}

/// Scans the containers behind `socket` and sends the results until the receiver is dropped. Reconnects after errors.
pub async fn follow(socket: Socket, readings: mpsc::Sender<Reading>) {
    let (source, api) = (socket.source, Api(socket.path.clone()));
    let mut engine =
        Engine { socket, api, info: EngineInfo::default(), known: BTreeMap::new(), stopping: BTreeMap::new() };
    let (mut wait, mut said) = (BACKOFF.0, String::new());
    loop {
        let begun = Instant::now();
        let ended = tokio::select! {
            () = readings.closed() => return,
            ended = session(&mut engine, &readings) => ended,
        };
        let Err(why) = ended else { return };
        // Podman's API service exits when idle. That does not invalidate the last scan.
        let is_idle = matches!(why, Unread::Ended(_)) && begun.elapsed() > BACKOFF.0;
        let why = why.to_string();
        if !is_idle && said != why {
            tracing::info!(why = why, %source, "cannot scan containers; retrying");
            said.clone_from(&why);
        }
        if !is_idle && readings.send(engine.reading(Err(why))).await.is_err() {
            return;
        }
        wait = if begun.elapsed() > EVERY { BACKOFF.0 } else { (wait * 2).min(BACKOFF.1) };
        tokio::select! {
            () = readings.closed() => return,
            () = tokio::time::sleep(wait) => {}
        }
    }
}

/// Scans containers for the lifetime of one event stream. Returns `Ok` if the receiver was dropped.
async fn session(engine: &mut Engine, readings: &mpsc::Sender<Reading>) -> Result<(), Unread> {
    if !Path::exists(&engine.api.0) {
        return Err(Unread::Socket(engine.api.name(), std::io::ErrorKind::NotFound.into()));
    }
    let api = engine.api.clone();
    let filters = serde_json::json!({"type": ["container", "network"]}).to_string();
    // An engine may not send the response headers until the first event, so open the stream concurrently with the
    // scans.
    let opened = async move { api.get(&format!("/events?filters={}", encoded(&filters)), Duration::MAX).await };
    let (news, mut events) = mpsc::channel(1);
    let mut listener = JoinSet::new();
    listener.spawn(listen(opened, news));
    let info = engine.api.optional_json("/info").await?;
    engine.info = EngineInfo::new(&info);
    engine.info.is_podman |= info.is_null() && engine.socket.source == Source::Podman;
    engine.known.clear();
    let mut read_at = None::<Instant>;
    loop {
        let whole = read_at.is_none_or(|at| at.elapsed() >= EVERY);
        if whole {
            read_at = Some(Instant::now());
        }
        let found = engine.read(whole).await?;
        let every = if engine.workloads().next().is_none() { EVERY } else { EVERY_LIST };
        if readings.send(engine.reading(Ok(found))).await.is_err() {
            return Ok(());
        }
        tokio::select! {
            () = tokio::time::sleep(every) => {}
            event = events.recv() => {
                let Some(event) = event else { return Err(Unread::Ended(engine.api.name())) };
                engine.note(&event);
                read_at = None;
                tokio::time::sleep(TOGETHER).await;
                while let Ok(event) = events.try_recv() {
                    engine.note(&event);
                }
            }
        }
    }
}

/// Forwards events, one per line, until the stream ends. Ignores `exec_*` events, such as those of health checks.
async fn listen(
    opened: impl Future<Output = Result<(Response<Incoming>, JoinSet<()>), Unread>>,
    news: mpsc::Sender<Event>,
) {
    let Ok((response, _connection)) = opened.await else { return };
    let (mut body, mut rest) = (response.into_body(), Vec::new());
    while let Some(Ok(frame)) = body.frame().await {
        let Ok(data) = frame.into_data() else { continue };
        rest.extend_from_slice(&data);
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = rest.drain(..=end).collect();
            let event = serde_json::from_slice::<Event>(&line).unwrap_or_default();
            if !event.action.starts_with("exec_") && news.send(event).await.is_err() {
                return;
            }
        }
        if rest.len() > EVENT {
            return;
        }
    }
}
