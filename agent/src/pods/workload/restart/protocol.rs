//! How `fairlead restart` and a unit's companion talk to the agent: lines of JSON over a Unix socket.
//!
//! The client sends a [`Request`], and the agent answers with [`Event`]s. After [`Event::Drained`], the client restarts the
//! workload. If it wants to learn the result, it then sends an empty line.

use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

/// The name of the socket in the agent's state directory. Only root and the agent's user can connect to it.
pub const SOCKET: &str = "restart.sock";
/// The agent sends an event at least this often.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum length of a request or an event, in bytes.
const MAX_LINE_BYTES: u64 = 64 * 1_024;

/// What the user has named.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// Whichever of the others has this name.
    Any(String),
    /// A systemd unit.
    Unit(String),
    /// A container, or those with this `fairlead.io/name` label.
    Container(String),
    /// The containers of a Compose project.
    ComposeProject(String),
}

/// Why the client asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// `fairlead restart` is about to restart the workload.
    Deploy(DeployOptions),
    /// `fairlead restart` has lost its connection while it restarted the workload, and wants to know the result.
    Confirm(DeployOptions),
    /// systemd is about to restart the unit.
    UnitRestart,
    /// systemd is about to stop the unit.
    UnitStop,
}

/// The flags of `fairlead restart`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeployOptions {
    /// Whether to go on although another copy's restart has failed, or no turn can be had.
    pub force: bool,
    /// Whether the user's own command restarts the workload, and so may create it.
    pub has_command: bool,
    /// How long open connections may take to end. By default, the pods' grace period.
    pub grace: Option<Duration>,
    /// How long the new copy may take to become ready.
    pub timeout: Duration,
    /// How long it must then stay ready.
    pub min_ready: Duration,
}

/// The client's first line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The workload.
    pub target: Target,
    /// What is about to happen to it.
    pub purpose: Purpose,
}

/// Something that the host's own tools can restart, and whose log they can show.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Program {
    /// A systemd unit.
    Unit(String),
    /// A container.
    Container {
        /// `docker` or `podman`.
        engine: String,
        /// The engine's socket, unless it is the first of its kind.
        socket: Option<PathBuf>,
        /// The container's name.
        name: String,
    },
}

impl std::fmt::Display for Program {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Unit(name) => f.write_str(name),
            Self::Container { name, .. } => write!(f, "container {name}"),
        }
    }
}

/// What the agent tells the client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// The agent still works on the request.
    Heartbeat,
    /// A step has begun.
    Step(String),
    /// Something went wrong, but the restart goes on.
    Warning(String),
    /// These programs can be restarted now.
    Drained(Vec<Program>),
    /// The new copy is in service. This is the last event.
    Ready(String),
    /// The request has failed. This is the last event.
    Failed {
        /// What happened, and what to do.
        message: String,
        /// The programs whose logs may show the cause.
        programs: Vec<Program>,
    },
}

/// Reads a line. It is empty if the other end has closed the connection.
pub(super) async fn read_line(reader: impl AsyncBufRead + Unpin) -> io::Result<String> {
    let mut line = String::new();
    reader.take(MAX_LINE_BYTES).read_line(&mut line).await?;
    Ok(line)
}

/// The client's end of a request. Dropping it before [`Event::Drained`] withdraws the request.
#[derive(Debug)]
pub struct Connection(BufReader<UnixStream>);

impl Connection {
    /// Sends a request to the agent that owns `state_dir`.
    ///
    /// # Errors
    /// Fails if the agent does not listen.
    pub async fn open(state_dir: &Path, request: &Request) -> io::Result<Self> {
        let mut stream = UnixStream::connect(state_dir.join(SOCKET)).await?;
        stream.write_all(format!("{}\n", serde_json::to_string(request)?).as_bytes()).await?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Returns the next event. Not cancel safe.
    ///
    /// # Errors
    /// Fails if the agent has closed the connection, or is silent for longer than `patience`.
    pub async fn next(&mut self, patience: Duration) -> io::Result<Event> {
        let silent = |_| io::Error::new(io::ErrorKind::TimedOut, "the agent does not answer");
        let line = tokio::time::timeout(patience, read_line(&mut self.0)).await.map_err(silent)??;
        if line.is_empty() {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the agent has closed the connection"));
        }
        Ok(serde_json::from_str(&line)?)
    }

    /// Tells the agent that the workload was restarted.
    ///
    /// # Errors
    /// Fails if the agent has closed the connection.
    pub async fn report_restarted(&mut self) -> io::Result<()> {
        self.0.get_mut().write_all(b"\n").await
    }
}
