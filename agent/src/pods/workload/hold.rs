//! Implements `fairlead agent hold`, which delays a unit's stop until no node sends it new connections, and its start
//! until every node does. A unit runs it as its first `ExecStop` and as its `ExecStartPost`.
//!
//! systemd sends the stop signal at the moment it announces the stop, so an agent that only watches is always too late.
//! A hold request returns once the unit's pods are marked for deletion and every live node has programmed that change.
//!
//! The protocol is one request line and one response line over a Unix socket. Requests for containers are in
//! `containers`.

mod containers;

pub(super) use containers::rescan;
pub use containers::{ContainerAction, ContainerHold, ContainerSelector};

use crate::cluster::view::shared::SharedView;
use crate::cluster::view::subscription::Interest;
use crate::pods::workload::LocalWorkloadsReceiver;
use crate::pods::workload::containers::link::EngineLink;
use crate::pods::workload::containers::lookup::LookupRequest;
use crate::pods::workload::local::{LocalWorkload, LocalWorkloads};
use crate::pods::workload::unit_name::{self, Aliases};
use containers::ContainerRequest;
use fairlead_proto::model::workload::WorkloadAnnotations;
use fairlead_proto::v1::cluster_client::ClusterClient;
use fairlead_proto::v1::{Pod, WaitProgrammedRequest};
use fairlead_proto::view::NamespacedName;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::workload::hold::*;

/// The name of the socket in the agent's state directory. Only root and the agent's user can connect to it.
pub const SOCKET: &str = "hold.sock";
/// Maximum number of concurrent requests.
const MAX_CONCURRENT_REQUESTS: usize = 64;
/// Maximum length of a request or response, in bytes.
const MAX_LINE_BYTES: u64 = 1_024;
/// Upper limit on a request's timeout.
const MAX_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a request waits for its unit to be discovered as a workload, or for the agent to reconnect to a server.
const AVAILABILITY_TIMEOUT: Duration = Duration::from_secs(3);
/// The prefix of a successful response.
const SUCCESS_PREFIX: &str = "held";
const SHUTTING_DOWN: &str = "the agent is shutting down";
const NOT_CONNECTED: &str = "the agent is not connected to a server";

/// The transition of a unit that a hold request delays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transition {
    /// The unit is stopping. Waits until it receives no new connections.
    Stop,
    /// The unit is starting. Waits until it receives traffic.
    Start,
}

impl Transition {
    const ALL: [Self; 2] = [Self::Stop, Self::Start];

    fn as_str(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Start => "start",
        }
    }

    /// Returns whether the pod has reached the awaited state: terminating or deleted for a stop, and ready in
    /// `current_run` for a start.
    pub(super) fn is_done(self, pod: Option<&Pod>, current_run: &str) -> bool {
        let metadata = pod.and_then(|pod| pod.metadata.as_ref());
        let is_marked = metadata.is_some_and(|metadata| !metadata.deletion_timestamp.is_empty());
        let run = metadata
            .and_then(|metadata| WorkloadAnnotations::parse(&metadata.annotations))
            .map(|annotations| annotations.run);
        let is_ready = pod.is_some_and(|pod| pod.is_ready());
        match self {
            Self::Stop => metadata.is_none() || is_marked,
            Self::Start => !is_marked && is_ready && run == Some(current_run),
        }
    }
}

/// The state that hold requests are served from.
#[derive(Clone)]
pub struct HoldContext {
    /// The local workloads, which map a unit to its pods.
    pub told: LocalWorkloadsReceiver,
    /// The node's view, which has the state of those pods.
    pub shared: Arc<SharedView>,
    /// The connection to a server, which tracks the revision that each node has programmed.
    pub channel: watch::Receiver<Option<Channel>>,
}

/// The unit that a request names.
struct RequestedUnit<'a> {
    name: &'a str,
    aliases: watch::Receiver<Aliases>,
}

impl RequestedUnit<'_> {
    fn has_name(&self, name: &str) -> bool {
        let aliases = self.aliases.borrow();
        let [own, other] = [self.name, name].map(|name| aliases.get(name).map_or(name, String::as_str));
        own == other
    }
}

/// Serves hold requests at `path` until cancelled. If the socket cannot be created, logs a warning and waits for
/// cancellation, so that the agent keeps running.
///
/// A request and a workload may use different `aliases` of a unit, and a request may name the containers of `engines`.
pub(crate) async fn serve_with_sources(
    path: PathBuf,
    context: HoldContext,
    aliases: watch::Receiver<Aliases>,
    engines: EngineLink,
    cancel: CancellationToken,
) {
    let handle = |stream| serve_connection(stream, context.clone(), aliases.clone(), engines.clone());
    if let Err(error) = crate::runtime::local_socket::serve(&path, MAX_CONCURRENT_REQUESTS, handle, &cancel).await {
        tracing::warn!(%error, path = %path.display(), "failed to listen on the hold socket; `fairlead agent hold` will not work");
        cancel.cancelled().await;
    }
}

async fn serve_connection(
    mut stream: UnixStream,
    context: HoldContext,
    aliases: watch::Receiver<Aliases>,
    engines: EngineLink,
) {
    // A client that sends no valid request learns of it from the closed connection.
    let Ok(Ok(line)) = tokio::time::timeout(Duration::from_secs(5), read_line(&mut stream)).await else { return };
    if let Ok(request) = serde_json::from_str::<ContainerRequest>(&line) {
        return request.serve(stream, &context, &engines).await;
    }
    if let Ok(request) = serde_json::from_str::<LookupRequest>(&line) {
        return request.serve(stream, &engines).await;
    }
    let Some((transition, name, timeout)) = parse_request(&line) else { return };
    let unit = &RequestedUnit { name, aliases };
    respond(&mut stream, &context.within(timeout, context.hold_unit(transition, unit, timeout)).await, "").await;
}

async fn read_line(stream: &mut UnixStream) -> io::Result<String> {
    let mut line = String::new();
    BufReader::new(stream.take(MAX_LINE_BYTES)).read_line(&mut line).await?;
    Ok(line)
}

/// Sends the number of pods, or the error.
async fn respond(stream: &mut UnixStream, result: &Result<usize, String>, remark: &str) {
    let text = match result {
        Ok(pods) => format!("{SUCCESS_PREFIX}: {pods} pods{remark}\n"),
        Err(error) => format!("{error}\n"),
    };
    // This fails only if the client has stopped waiting.
    let _ = stream.write_all(text.as_bytes()).await;
}

/// Parses `stop UNIT MILLISECONDS` or `start UNIT MILLISECONDS`.
fn parse_request(line: &str) -> Option<(Transition, &str, Duration)> {
    let mut fields = line.split_whitespace();
    let transition =
        fields.next().and_then(|field| Transition::ALL.into_iter().find(|transition| transition.as_str() == field))?;
    let (unit, millis) = (fields.next()?, fields.next()?.parse().ok()?);
    Some((transition, unit, Duration::from_millis(millis).min(MAX_TIMEOUT)))
}

impl HoldContext {
    /// Runs `work` until the timeout, and only while the agent is connected.
    pub(super) async fn within<T>(
        &self,
        timeout: Duration,
        work: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        tokio::select! {
            result = tokio::time::timeout(timeout, work) => {
                result.unwrap_or_else(|_| Err(format!("timed out after {} s", timeout.as_secs())))
            }
            () = wait_for_disconnect(self.channel.clone()) => Err(NOT_CONNECTED.to_owned()),
        }
    }

    /// Waits until the unit's pods have reached the awaited state and every live node has programmed it. Returns the
    /// number of pods.
    async fn hold_unit(
        &self,
        transition: Transition,
        unit: &RequestedUnit<'_>,
        timeout: Duration,
    ) -> Result<usize, String> {
        let mut told = self.told.clone();
        let discovered = tokio::time::timeout(
            AVAILABILITY_TIMEOUT,
            told.wait_for(|workloads| is_discovered(transition, unit, workloads.as_deref())),
        );
        if !matches!(discovered.await, Ok(Ok(_))) {
            return Err(format!("unit {} is not known as a workload", unit.name));
        }
        let mut view = self.shared.follow(Interest::Revision);
        let (revision, pods) = loop {
            view.mark_seen();
            let locals = told.borrow_and_update().clone().unwrap_or_default();
            let pods: Vec<_> = unit_workloads(unit, &locals).collect();
            if pods.is_empty() {
                return Ok(0);
            }
            let is_done = |name: &NamespacedName, local: &LocalWorkload| {
                self.shared.with_view(|view| transition.is_done(view.pods.get(name), &local.run))
            };
            if pods.iter().all(|(name, local)| is_done(name, local)) {
                break (self.shared.with_view(|view| view.revision), pods.len());
            }
            let changed = tokio::select! {
                () = view.changed() => Ok(()),
                changed = told.changed() => changed,
            };
            changed.map_err(|_| SHUTTING_DOWN)?;
        };
        self.wait_programmed(revision, timeout).await.map(|()| pods)
    }

    /// Waits until every live node has programmed `revision`.
    pub(super) async fn wait_programmed(&self, revision: u64, timeout: Duration) -> Result<(), String> {
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let mut connection = self.channel.clone();
        let result = loop {
            let channel = connection.wait_for(Option::is_some).await.ok().and_then(|channel| channel.clone());
            let mut client = ClusterClient::new(channel.ok_or(NOT_CONNECTED)?);
            tokio::select! {
                biased;
                // The sync stream has left this connection, so the request is repeated on its next one.
                Ok(()) = connection.changed() => {}
                result = client.wait_programmed(WaitProgrammedRequest { revision, timeout_ms }) => break result,
            }
        };
        let response = result.map_err(|status| status.message().to_owned())?.into_inner();
        if response.programmed {
            return Ok(());
        }
        let names: Vec<&str> = response.laggards.iter().map(|node| node.name.as_str()).take(5).collect();
        Err(format!("nodes that have not programmed the change yet: {}", names.join(", ")))
    }
}

/// Returns once the agent has been disconnected for [`AVAILABILITY_TIMEOUT`]. Shorter interruptions are ignored.
async fn wait_for_disconnect(mut channel: watch::Receiver<Option<Channel>>) {
    loop {
        let closed = channel.wait_for(Option::is_none).await.is_err();
        if closed || tokio::time::timeout(AVAILABILITY_TIMEOUT, channel.wait_for(Option::is_some)).await.is_err() {
            return;
        }
    }
}

/// Returns the workloads that a unit declares or that are bound to it.
fn unit_workloads<'a>(
    unit: &'a RequestedUnit<'_>,
    locals: &'a LocalWorkloads,
) -> impl Iterator<Item = (&'a NamespacedName, &'a LocalWorkload)> {
    locals.iter().filter(move |(_, local)| local.unit.as_deref().is_some_and(|name| unit.has_name(name)))
}

/// Returns whether discovery has progressed enough to wait for a unit's pods. A stop needs the first scan of all
/// sources; a start also needs at least one workload for the unit.
fn is_discovered(transition: Transition, unit: &RequestedUnit<'_>, workloads: Option<&LocalWorkloads>) -> bool {
    workloads.is_some_and(|locals| transition == Transition::Stop || unit_workloads(unit, locals).next().is_some())
}

/// Sends a hold request to the agent that owns `state_dir`, and returns its response.
///
/// # Errors
/// Returns an error if the agent is unreachable, or if it cannot confirm within `timeout` that every live node has
/// programmed the change.
pub async fn request_hold(
    state_dir: &Path,
    transition: Transition,
    unit: &str,
    timeout: Duration,
) -> io::Result<String> {
    let unit = unit_name::mangle(unit).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    let request = format!("{} {unit} {}", transition.as_str(), timeout.as_millis());
    Ok(exchange(state_dir, &request, timeout).await?.1)
}

/// Sends a request, and returns the connection and the response if it reports success.
async fn exchange(state_dir: &Path, request: &str, timeout: Duration) -> io::Result<(UnixStream, String)> {
    let path = state_dir.join(SOCKET);
    let attempt = async {
        let mut stream = UnixStream::connect(&path).await?;
        stream.write_all(format!("{request}\n").as_bytes()).await?;
        let response = read_line(&mut stream).await?.trim().to_owned();
        Ok::<_, io::Error>((stream, response))
    };
    // The agent enforces the timeout. This one only guards against an agent that does not respond.
    let result = tokio::time::timeout(timeout + Duration::from_secs(1), attempt).await;
    let result = result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    let (stream, response) =
        result.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
    if response.is_empty() {
        return Err(io::Error::other("the agent did not answer: it has stopped, or is older than this command"));
    }
    if response.starts_with(SUCCESS_PREFIX) { Ok((stream, response)) } else { Err(io::Error::other(response)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::model::workload::{HASH, MIRROR, ORIGIN, RUN, SOURCE};
    use fairlead_proto::v1::{Condition, ObjectMeta, PodStatus};

    pub(super) fn pod(source: &str, origin: &str, run: &str, ready: &str, deletion_timestamp: &str) -> Pod {
        let entries = [(SOURCE, source), (ORIGIN, origin), (HASH, "1"), (MIRROR, "1"), (RUN, run)];
        let annotations = entries.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let metadata =
            ObjectMeta { annotations, deletion_timestamp: deletion_timestamp.into(), ..ObjectMeta::default() };
        let ready = Condition { r#type: "Ready".into(), status: ready.into(), ..Condition::default() };
        let status = PodStatus { conditions: vec![ready], ..PodStatus::default() };
        Pod { metadata: Some(metadata), status: Some(status), ..Pod::default() }
    }

    #[test]
    fn stop_waits_for_deletion_and_start_for_new_run_readiness() {
        let pod = |run: &str, ready: &str, deleted: &str| pod("systemd", "web.service", run, ready, deleted);
        for (pod, stop, start) in [
            (None, true, false),
            (Some(pod("r2", "True", "")), false, true),
            (Some(pod("r2", "False", "")), false, false),
            (Some(pod("r1", "True", "")), false, false),
            (Some(pod("r2", "True", "now")), true, false),
        ] {
            let is_done = |transition: Transition| transition.is_done(pod.as_ref(), "r2");
            assert_eq!((is_done(Transition::Stop), is_done(Transition::Start)), (stop, start), "{pod:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn brief_disconnect_is_ignored() {
        let (connected, channel) = watch::channel(None);
        let disconnect = tokio::spawn(wait_for_disconnect(channel));
        tokio::time::sleep(AVAILABILITY_TIMEOUT / 2).await;
        connected.send_replace(Some(Channel::from_static("http://[::1]:1").connect_lazy()));
        tokio::time::sleep(AVAILABILITY_TIMEOUT * 2).await;
        assert!(!disconnect.is_finished());
        connected.send_replace(None);
        let started_at = tokio::time::Instant::now();
        disconnect.await.unwrap();
        assert!(started_at.elapsed() >= AVAILABILITY_TIMEOUT && started_at.elapsed() < AVAILABILITY_TIMEOUT * 2);
    }

    #[test]
    fn parses_requests_and_caps_timeout() {
        assert_eq!(
            parse_request("stop a.service 5\n"),
            Some((Transition::Stop, "a.service", Duration::from_millis(5)))
        );
        assert_eq!(parse_request("start a 999999999999").map(|(.., timeout)| timeout), Some(MAX_TIMEOUT));
        for invalid in ["", "stop", "stop a", "stop a x", "go a 5"] {
            assert_eq!(parse_request(invalid), None, "{invalid}");
        }
    }
}
