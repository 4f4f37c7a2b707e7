//! Implements `fairlead agent hold`, which delays a unit's stop until no node sends it new connections, and its start
//! until every node does. A unit runs it as its first `ExecStop` and as its `ExecStartPost`.
//!
//! systemd sends the stop signal at the moment it announces the stop, so an agent that only watches is always too late.
//! A hold request returns once the unit's pods are marked for deletion and every live node has programmed that change.
//!
//! The protocol is one request line and one response line over a Unix socket.

use crate::view::shared::Shared;
use crate::workload::Told;
use crate::workload::local::{Local, Locals};
use fairlead_proto::model::workload::Mark;
use fairlead_proto::v1::cluster_client::ClusterClient;
use fairlead_proto::v1::{Pod, WaitProgrammedRequest};
use fairlead_proto::view::NamespacedName;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

/// The name of the socket in the agent's state directory. Only root and the agent's user can connect to it.
pub const SOCKET: &str = "hold.sock";
/// Maximum number of concurrent requests.
const MOST: usize = 64;
/// Maximum length of a request or response, in bytes.
const LINE: u64 = 1_024;
/// Upper limit on a request's timeout.
const LONGEST: Duration = Duration::from_secs(600);
/// How long a request waits for its unit to be discovered as a workload, or for the agent to reconnect to a server.
const SEEN: Duration = Duration::from_secs(3);
/// The prefix of a successful response.
const HELD: &str = "held";

/// The transition of a unit that a hold request delays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    /// The unit is stopping. Waits until it receives no new connections.
    Stop,
    /// The unit is starting. Waits until it receives traffic.
    Start,
}

impl Turn {
    const ALL: [Self; 2] = [Self::Stop, Self::Start];

    fn word(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Start => "start",
        }
    }

    /// Returns whether the pod has reached the awaited state: terminating or deleted for a stop, and ready in the
    /// current run for a start.
    fn is_done(self, pod: Option<&Pod>, local: &Local) -> bool {
        let metadata = pod.and_then(|pod| pod.metadata.as_ref());
        let is_marked = metadata.is_some_and(|metadata| !metadata.deletion_timestamp.is_empty());
        let run = metadata.and_then(|metadata| Mark::read(&metadata.annotations)).map(|mark| mark.run);
        let conditions = pod.and_then(|pod| pod.status.as_ref()).map(|status| status.conditions.as_slice());
        let is_ready = conditions.unwrap_or_default().iter().any(|one| one.r#type == "Ready" && one.status == "True");
        match self {
            Self::Stop => metadata.is_none() || is_marked,
            Self::Start => !is_marked && is_ready && run == Some(local.run.as_str()),
        }
    }
}

/// The state that hold requests are served from.
#[derive(Clone)]
pub struct Holds {
    /// The local workloads, which map a unit to its pods.
    pub told: Told,
    /// The node's view, which has the state of those pods.
    pub shared: Arc<Shared>,
    /// The connection to a server, which tracks the revision that each node has programmed.
    pub channel: watch::Receiver<Option<Channel>>,
}

/// Serves hold requests at `path` until cancelled. If the socket cannot be created, logs a warning and waits for
/// cancellation, so that the agent keeps running.
pub async fn serve(path: PathBuf, holds: Holds, cancel: CancellationToken) {
    let listener = match listen(&path) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::warn!(%error, path = %path.display(), "failed to listen on the hold socket; `fairlead agent hold` will not work");
            return cancel.cancelled().await;
        }
    };
    let mut asked = JoinSet::new();
    loop {
        tokio::select! {
            () = cancel.cancelled() => break,
            accepted = listener.accept(), if asked.len() < MOST => match accepted {
                Ok((stream, _)) => drop(asked.spawn(answer(stream, holds.clone()))),
                // Probably out of file descriptors; retry shortly.
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            },
            Some(_) = asked.join_next() => {}
        }
    }
    let _ = std::fs::remove_file(&path);
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    // The lock on the state directory guarantees that no other agent is using an existing socket.
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

async fn answer(stream: UnixStream, mut holds: Holds) {
    let (reader, mut writer) = stream.into_split();
    let mut line = String::new();
    let mut reader = BufReader::new(reader.take(LINE));
    let read = tokio::time::timeout(Duration::from_secs(5), reader.read_line(&mut line)).await;
    if !matches!(read, Ok(Ok(_))) {
        return;
    }
    let Some((turn, unit, limit)) = question(&line) else { return };
    let held = tokio::time::timeout(limit, holds.hold(turn, unit, limit)).await;
    let text = match held.unwrap_or_else(|_| Err(format!("timed out after {} s", limit.as_secs()))) {
        Ok(pods) => format!("{HELD}: {pods} pods\n"),
        Err(why) => format!("{why}\n"),
    };
    let _ = writer.write_all(text.as_bytes()).await;
}

/// Parses `stop UNIT MILLISECONDS` or `start UNIT MILLISECONDS`.
fn question(line: &str) -> Option<(Turn, &str, Duration)> {
    let mut words = line.split_whitespace();
    let turn = words.next().and_then(|word| Turn::ALL.into_iter().find(|turn| turn.word() == word))?;
    let (unit, millis) = (words.next()?, words.next()?.parse().ok()?);
    Some((turn, unit, Duration::from_millis(millis).min(LONGEST)))
}

impl Holds {
    /// Waits until the unit's pods have reached the awaited state and every live node has programmed it. Returns the
    /// number of pods.
    async fn hold(&mut self, turn: Turn, unit: &str, limit: Duration) -> Result<usize, String> {
        let channel = self.channel.clone();
        tokio::select! {
            held = self.hold_connected(turn, unit, limit) => held,
            () = no_server(channel) => Err("the agent is not connected to a server".to_owned()),
        }
    }

    async fn hold_connected(&mut self, turn: Turn, unit: &str, limit: Duration) -> Result<usize, String> {
        let seen = tokio::time::timeout(SEEN, self.told.wait_for(|told| is_there(turn, unit, told.as_deref())));
        if !matches!(seen.await, Ok(Ok(_))) {
            return Err(format!("unit {unit} is not known as a workload"));
        }
        let mut view = self.shared.subscribe();
        let (revision, pods) = loop {
            view.borrow_and_update();
            let locals = self.told.borrow_and_update().clone().unwrap_or_default();
            let pods: Vec<_> = of(unit, &locals).collect();
            if pods.is_empty() {
                return Ok(0);
            }
            let is_done =
                |name: &NamespacedName, local| self.shared.look(|view| turn.is_done(view.pods.get(name), local));
            if pods.iter().all(|(name, local)| is_done(name, local)) {
                break (self.shared.look(|view| view.revision), pods.len());
            }
            let changed = tokio::select! {
                changed = view.changed() => changed,
                changed = self.told.changed() => changed,
            };
            changed.map_err(|_| "the agent is shutting down".to_owned())?;
        };
        let channel = self.channel.borrow().clone().ok_or("the agent is not connected to a server")?;
        let timeout_ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
        let asked = ClusterClient::new(channel).wait_programmed(WaitProgrammedRequest { revision, timeout_ms }).await;
        let answer = asked.map_err(|status| status.message().to_owned())?.into_inner();
        if answer.programmed {
            return Ok(pods);
        }
        let names: Vec<&str> = answer.laggards.iter().map(|node| node.name.as_str()).take(5).collect();
        Err(format!("nodes that have not programmed the change yet: {}", names.join(", ")))
    }
}

/// Returns once the agent has been disconnected for [`AVAILABILITY_TIMEOUT`]. Shorter interruptions are ignored.
async fn no_server(mut channel: watch::Receiver<Option<Channel>>) {
    loop {
        let ended = channel.wait_for(Option::is_none).await.is_err();
        if ended || tokio::time::timeout(SEEN, channel.wait_for(Option::is_some)).await.is_err() {
            return;
        }
    }
}

/// Returns the workloads that a unit declares or that are bound to it.
fn of<'a>(unit: &'a str, locals: &'a Locals) -> impl Iterator<Item = (&'a NamespacedName, &'a Local)> {
    locals.iter().filter(move |(_, local)| local.unit.as_deref() == Some(unit))
}

/// Returns whether discovery has progressed enough to wait for a unit's pods. A stop needs the first scan of all
/// sources; a start also needs at least one workload for the unit.
fn is_there(turn: Turn, unit: &str, told: Option<&Locals>) -> bool {
    told.is_some_and(|locals| turn == Turn::Stop || of(unit, locals).next().is_some())
}

/// Sends a hold request to the agent that owns `state_dir`, and returns its response.
///
/// # Errors
/// Returns an error if the agent is unreachable, or if it cannot confirm within `timeout` that every live node has
/// programmed the change.
pub async fn ask(state_dir: &Path, (turn, unit): (Turn, &str), limit: Duration) -> io::Result<String> {
    let path = state_dir.join(SOCKET);
    let asked = async {
        let mut stream = UnixStream::connect(&path).await?;
        stream.write_all(format!("{} {unit} {}\n", turn.word(), limit.as_millis()).as_bytes()).await?;
        let mut said = String::new();
        stream.take(LINE).read_to_string(&mut said).await?;
        Ok::<_, io::Error>(said.trim().to_owned())
    };
    // The agent enforces the timeout. This one only guards against an agent that does not respond.
    let said = tokio::time::timeout(limit + Duration::from_secs(1), asked).await;
    let said = said.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    let said = said.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
    if said.starts_with(HELD) { Ok(said) } else { Err(io::Error::other(said)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::model::workload::{HASH, MIRROR, ORIGIN, RUN, SOURCE};
    use fairlead_proto::v1::{Condition, ObjectMeta, PodStatus};

    #[test]
    fn stop_waits_for_deletion_and_start_for_new_run_readiness() {
        let pod = |run: &str, ready: &str, marked: &str| {
            let marks = [(SOURCE, "systemd"), (ORIGIN, "web.service"), (HASH, "1"), (MIRROR, "1"), (RUN, run)];
            let annotations = marks.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
            let metadata = ObjectMeta { annotations, deletion_timestamp: marked.into(), ..ObjectMeta::default() };
            let ready = Condition { r#type: "Ready".into(), status: ready.into(), ..Condition::default() };
            let status = PodStatus { conditions: vec![ready], ..PodStatus::default() };
            Pod { metadata: Some(metadata), status: Some(status), ..Pod::default() }
        };
        let local = Local { run: "r2".into(), ..Local::default() };
        for (pod, stop, start) in [
            (None, true, false),
            (Some(pod("r2", "True", "")), false, true),
            (Some(pod("r2", "False", "")), false, false),
            (Some(pod("r1", "True", "")), false, false),
            (Some(pod("r2", "True", "now")), true, false),
        ] {
            let is_done = |turn: Turn| turn.is_done(pod.as_ref(), &local);
            assert_eq!((is_done(Turn::Stop), is_done(Turn::Start)), (stop, start), "{pod:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn brief_disconnect_is_ignored() {
        let (connected, channel) = watch::channel(None);
        let missed = tokio::spawn(no_server(channel));
        tokio::time::sleep(SEEN / 2).await;
        connected.send_replace(Some(Channel::from_static("http://[::1]:1").connect_lazy()));
        tokio::time::sleep(SEEN * 2).await;
        assert!(!missed.is_finished());
        connected.send_replace(None);
        let begun = tokio::time::Instant::now();
        missed.await.unwrap();
        assert!(begun.elapsed() >= SEEN && begun.elapsed() < SEEN * 2);
    }

    #[test]
    fn parses_requests_and_caps_timeout() {
        assert_eq!(question("stop a.service 5\n"), Some((Turn::Stop, "a.service", Duration::from_millis(5))));
        assert_eq!(question("start a 999999999999").map(|(.., limit)| limit), Some(LONGEST));
        for wrong in ["", "stop", "stop a", "stop a x", "go a 5"] {
            assert_eq!(question(wrong), None, "{wrong}");
        }
    }
}
