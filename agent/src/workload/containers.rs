//! Containers, over podman's or docker's API socket: the workloads among them and the published ports of all. Read at every
//! event and every so often; the list alone, more often, for podman tells of no stop that begins.
//!
//! A few requests of the API are all that is needed, so they are made here: its generated clients take only the states that
//! docker knows, and podman has more of them (`stopping`).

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

/// Between two readings of everything.
const EVERY: Duration = Duration::from_secs(30);
/// Between two looks at the list, while some container is a workload.
const EVERY_LIST: Duration = Duration::from_secs(2);
/// Events so close together are one.
const TOGETHER: Duration = Duration::from_millis(20);
/// First and longest wait before a socket is tried again.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// How long the API may take for an answer.
const LIMIT: Duration = Duration::from_secs(10);
/// Largest answer, and longest event, bytes.
const ANSWER: usize = 16 << 20;
const EVENT: usize = 256 << 10;
/// Containers that are looked at.
const CONTAINERS: usize = 1_000;
/// Limit on the published ports of one socket that the data plane gets.
const MAX_PUBLISHED: usize = 16_384;
const KILL: i64 = 9;
/// What a container that was told to stop gets beyond its own time before it counts as running again.
const STOP_MARGIN: Duration = Duration::from_secs(10);

/// Why the API can't be read.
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
    #[error("{0}: no answer within {limit} s", limit = LIMIT.as_secs())]
    Slow(String),
    #[error("{0}: the stream of events ended")]
    Ended(String),
}

/// The API behind a socket.
#[derive(Clone)]
struct Api(PathBuf);

impl Api {
    fn name(&self) -> String {
        self.0.display().to_string()
    }

    /// Asks; the connection lives as long as what is in the set.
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
        let (response, _connection) = self.get(path, LIMIT).await?;
        let status = response.status();
        let read = tokio::time::timeout(LIMIT, Limited::new(response.into_body(), ANSWER).collect()).await;
        let body = read.map_err(|_| Unread::Slow(self.name()))?;
        let body = body.map_err(|error| Unread::Answer(self.name(), error.to_string()))?.to_bytes();
        if !status.is_success() {
            let said: Value = serde_json::from_slice(&body).unwrap_or_default();
            let message = said["message"].as_str().unwrap_or_default().to_owned();
            return Err(Unread::Status(self.name(), status.as_u16(), message));
        }
        serde_json::from_slice(&body).map_err(|error| Unread::Answer(self.name(), error.to_string()))
    }

    /// Like [`Self::json`], but returns null if the request is refused, as a filtering proxy may do.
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

/// An event of the API.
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

/// Containers, as they are read.
struct Engine {
    socket: Socket,
    api: Api,
    info: EngineInfo,
    /// Containers by id, each with its entry in the list.
    known: BTreeMap<String, (Listed, Container)>,
    /// Those that were told to stop: in which run, and until when that counts.
    stopping: BTreeMap<String, (String, Instant)>,
}

impl Engine {
    fn reading(&self, found: Result<Found, String>) -> Reading {
        Reading { source: self.socket.source, scope: self.socket.scope.clone(), found }
    }

    /// Reads the containers: all there is to them, or what the list tells.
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

    /// Returns a listed container, and inspects it only if necessary. `None` means that it has been removed since.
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

    /// docker tells of the signal that stops a container, and shows it as running until it has stopped.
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

/// Percent-encoded, for a query.
fn encoded(text: &str) -> String {
    let letter = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' => char::from(byte).to_string(),
        other => format!("%{other:02X}"),
    };
    text.bytes().map(letter).collect()
}

/// Reads containers until nobody listens any more.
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
        // podman's service ends when it idles; what was read is no older for that.
        let is_idle = matches!(why, Unread::Ended(_)) && begun.elapsed() > BACKOFF.0;
        let why = why.to_string();
        if !is_idle && said != why {
            tracing::info!(why, %source, "containers are not looked at");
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

/// One stream of events, to its end. `Ok`: nobody listens any more.
async fn session(engine: &mut Engine, readings: &mpsc::Sender<Reading>) -> Result<(), Unread> {
    if !Path::exists(&engine.api.0) {
        return Err(Unread::Socket(engine.api.name(), std::io::ErrorKind::NotFound.into()));
    }
    let api = engine.api.clone();
    let filters = serde_json::json!({"type": ["container", "network"]}).to_string();
    // An engine may answer with the first event, and not before: it is waited for beside the readings.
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

/// Reads events line by line, until their stream ends. Commands within a container, as health checks are, are no news.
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
