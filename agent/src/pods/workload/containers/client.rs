//! A client for the few requests of the Docker API that the agent makes.
//!
//! They are made directly, because generated clients accept only Docker's container states and Podman has more
//! (`stopping`).

use super::activation::Activation;
use super::api_version::ApiVersion;
use super::responses::{ContainerSummary, restore_stopping_state};
use bytes::Bytes;
use fairlead_proto::error_chain::root_cause;
use http::{Request, Response, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Time limit of a request about the whole engine.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for inspecting one container.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response body.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// Maximum size of one event.
const MAX_EVENT_BYTES: usize = 256 << 10;

/// An error from a container engine's API. The first field is the socket's path.
#[derive(Debug, thiserror::Error)]
pub(super) enum EngineError {
    #[error("{0}: {1}")]
    Socket(String, std::io::Error),
    #[error("{0}: {1} is stopped")]
    Stopped(String, String),
    #[error("{0}: {1}")]
    Http(String, hyper::Error),
    #[error("{0}: {1} {2}")]
    Status(String, u16, String),
    #[error("{0}: {1}")]
    InvalidMessage(String, String),
    #[error("{0}: no response within {1} s")]
    Timeout(String, u64),
    #[error("{0}: the event stream ended")]
    EventStreamEnded(String),
    #[error("{0}: the event stream ended: {1}")]
    EventStreamFailed(String, String),
}

impl EngineError {
    /// Returns whether the engine does not run, as opposed to one that hangs or answers with errors.
    pub fn is_absence(&self) -> bool {
        let has_ended = matches!(self, Self::Stopped(..) | Self::Http(..) | Self::EventStreamEnded(_));
        has_ended || (matches!(self, Self::Socket(..)) && !self.is_denial())
    }

    pub fn is_denial(&self) -> bool {
        matches!(self, Self::Socket(_, error) if error.kind() == std::io::ErrorKind::PermissionDenied)
    }
}

/// A client for the API at a Unix socket.
#[derive(Clone)]
pub(super) struct EngineClient {
    socket: PathBuf,
    /// The version that requests name. Without one, the engine uses its newest, which Docker has deprecated.
    version: Option<ApiVersion>,
    /// Set for an engine that a connection must not start.
    activation: Option<Arc<Activation>>,
}

impl EngineClient {
    /// Creates a client that names no API version. See [`Self::negotiate`].
    pub fn new(socket: PathBuf, activation: Option<Arc<Activation>>) -> Self {
        Self { socket, version: None, activation }
    }

    /// Returns a client that uses the best API version that the engine at `socket` accepts.
    pub async fn negotiate(&self, socket: PathBuf) -> Result<Self, EngineError> {
        let unversioned = Self::new(socket, self.activation.clone());
        let announced = unversioned.announced_version().await?;
        for version in ApiVersion::candidates(announced) {
            let client = Self { version: Some(version), ..unversioned.clone() };
            if client.is_version_accepted().await? {
                tracing::debug!(socket = client.name(), %version, "negotiated the container engine's API version");
                return Ok(client);
            }
        }
        // A proxy hides the version of an old engine, or allows only paths without a version.
        tracing::debug!(socket = unversioned.name(), "using the container engine's API without a version");
        Ok(unversioned)
    }

    /// Returns the engine's newest API version, or `None` if a proxy denies `/_ping` or removes the header.
    async fn announced_version(&self) -> Result<Option<ApiVersion>, EngineError> {
        let response = match self.get_head("/_ping").await {
            Ok(response) => response,
            // A proxy may deny a request by closing the connection. A broken engine fails the next request too.
            Err(EngineError::Http(..)) => return Ok(None),
            Err(error) => return Err(error),
        };
        // The status does not matter, because an unhealthy engine sends the header too.
        let header = response.headers().get("api-version").and_then(|value| value.to_str().ok());
        Ok(header.and_then(ApiVersion::parse))
    }

    /// Tries this client's version, because `/_ping` tells neither the engine's oldest version nor what a proxy allows.
    /// It asks for the container list, which every usable proxy must pass.
    async fn is_version_accepted(&self) -> Result<bool, EngineError> {
        match self.get_head("/containers/json?all=1&limit=1").await {
            Ok(response) => Ok(!response.status().is_client_error()),
            // As for `/_ping`, this may be a proxy's denial.
            Err(EngineError::Http(..)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    pub fn name(&self) -> String {
        self.socket.display().to_string()
    }

    /// Sends a GET request, and returns the status and headers of its response.
    async fn get_head(&self, path: &str) -> Result<Response<()>, EngineError> {
        let Ok(result) = tokio::time::timeout(REQUEST_TIMEOUT, self.get(path)).await else {
            return Err(EngineError::Timeout(self.name(), REQUEST_TIMEOUT.as_secs()));
        };
        let (response, _connection) = result?;
        Ok(response.map(drop))
    }

    /// Sends a GET request. The connection stays open until the returned [`JoinSet`] is dropped.
    async fn get(&self, path: &str) -> Result<(Response<Incoming>, JoinSet<()>), EngineError> {
        // This precedes every connection, because one that arrives while the engine stops would start it again.
        if let Some(activation) = &self.activation
            && activation.is_stopped().await
        {
            return Err(EngineError::Stopped(self.name(), activation.service()));
        }
        let stream =
            UnixStream::connect(&self.socket).await.map_err(|error| EngineError::Socket(self.name(), error))?;
        let http = |error| EngineError::Http(self.name(), error);
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(http)?;
        let mut connections = JoinSet::new();
        connections.spawn(async move {
            // An error of the connection also fails the request or its body.
            let _ = connection.await;
        });
        let path = match self.version {
            Some(version) => format!("/v{version}{path}"),
            None => path.to_owned(),
        };
        let request = Request::get(path).header(header::HOST, "localhost").body(Empty::<Bytes>::new());
        let request = request.map_err(|error| EngineError::InvalidMessage(self.name(), error.to_string()))?;
        Ok((sender.send_request(request).await.map_err(http)?, connections))
    }

    async fn json(&self, path: &str, timeout: Duration) -> Result<Value, EngineError> {
        let exchange = async {
            let (response, _connection) = self.get(path).await?;
            let status = response.status();
            let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
            let body = body.map_err(|error| EngineError::InvalidMessage(self.name(), error.to_string()))?;
            Ok::<_, EngineError>((status, body.to_bytes()))
        };
        let response = tokio::time::timeout(timeout, exchange).await;
        let (status, body) = response.map_err(|_| EngineError::Timeout(self.name(), timeout.as_secs()))??;
        if !status.is_success() {
            let error_body: Value = serde_json::from_slice(&body).unwrap_or_default();
            let message = error_body["message"].as_str().unwrap_or_default().to_owned();
            return Err(EngineError::Status(self.name(), status.as_u16(), message));
        }
        serde_json::from_slice(&body).map_err(|error| EngineError::InvalidMessage(self.name(), error.to_string()))
    }

    /// Like [`Self::json`], but returns null on a 4xx status, which a filtering proxy may send.
    pub async fn optional_json(&self, path: &str) -> Result<Value, EngineError> {
        match self.json(path, REQUEST_TIMEOUT).await {
            Err(EngineError::Status(_, 400..500, _)) => Ok(Value::Null),
            other => other,
        }
    }

    /// Like [`Self::optional_json`], for podman's own API, which has other versions than Docker's.
    pub async fn optional_podman_json(&self, path: &str) -> Result<Value, EngineError> {
        Self { version: None, ..self.clone() }.optional_json(&format!("/v4.0.0/libpod{path}")).await
    }

    /// Lists the containers, whether they run or not.
    pub async fn list_all(&self) -> Result<Vec<ContainerSummary>, EngineError> {
        let mut list = self.json("/containers/json?all=1", REQUEST_TIMEOUT).await?;
        list.as_array_mut().into_iter().flatten().for_each(restore_stopping_state);
        serde_json::from_value(list).map_err(|error| EngineError::InvalidMessage(self.name(), error.to_string()))
    }

    pub async fn inspect(&self, id: &str) -> Result<Value, EngineError> {
        self.json(&format!("/containers/{}/json", percent_encode(id)), INSPECT_TIMEOUT).await
    }

    /// Like [`Self::inspect`]. For a container that has exited, it adds `State.StoppedByUser` from Podman's own API.
    pub async fn inspect_in_podman(&self, id: &str) -> Result<Value, EngineError> {
        let mut inspected = self.inspect(id).await?;
        if inspected["State"]["Status"] == "exited" {
            let native = self.optional_podman_json(&format!("/containers/{}/json", percent_encode(id))).await;
            inspected["State"]["StoppedByUser"] = native.unwrap_or_default()["State"]["StoppedByUser"].clone();
        }
        Ok(inspected)
    }

    /// Forwards events, one per line, until the stream ends. Ignores `exec_*` events, such as those of health checks.
    ///
    /// # Errors
    /// Returns the cause if the stream was refused or broke.
    pub async fn forward_events(self, event_sender: mpsc::Sender<Event>) -> Result<(), String> {
        let filters = serde_json::json!({"type": ["container", "network"]}).to_string();
        let path = format!("/events?filters={}", percent_encode(&filters));
        // There is no time limit, because an engine may not send the response headers until the first event.
        let (response, _connection) = self.get(&path).await.map_err(|error| error.to_string())?;
        if !response.status().is_success() {
            return Err(response.status().to_string());
        }
        let mut body = response.into_body();
        let mut buffer = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| root_cause(&error))?;
            let Some(data) = frame.data_ref() else { continue };
            buffer.extend_from_slice(data);
            while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = buffer.drain(..=end).collect();
                // An event that cannot be parsed still causes a scan, which finds what has changed.
                let event = serde_json::from_slice::<Event>(&line).unwrap_or_default();
                if !event.action.starts_with("exec_") && event_sender.send(event).await.is_err() {
                    return Ok(());
                }
            }
            if buffer.len() > MAX_EVENT_BYTES {
                return Err(format!("an event has more than {MAX_EVENT_BYTES} bytes"));
            }
        }
        Ok(())
    }
}

/// An event from the `/events` stream.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Event {
    pub action: String,
    pub actor: Actor,
    /// When it happened, in nanoseconds since the epoch.
    #[serde(rename = "timeNano")]
    pub time_nanos: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Actor {
    #[serde(rename = "ID")]
    pub id: String,
    pub attributes: BTreeMap<String, String>,
}

/// Percent-encodes text for use in a URL.
fn percent_encode(text: &str) -> String {
    let encode_byte = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' => char::from(byte).to_string(),
        other => format!("%{other:02X}"),
    };
    text.bytes().map(encode_byte).collect()
}
