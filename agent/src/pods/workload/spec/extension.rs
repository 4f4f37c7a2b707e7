//! The probe fields that Kubernetes does not have: `tcpSocket.send`, `tcpSocket.expect`, `tcpSocket.halfOpen` and
//! `periodMilliseconds`. Does no I/O.
//!
//! Invariant: `send` may hold a password, so it never appears in a written pod, a hash or a message.

use fairlead_proto::model::Invalid;
use fairlead_proto::v1::Pod;
use serde_json::{Map, Value};

/// Maximum length of `send` and of `expect`, in bytes.
const MAX_TEXT_BYTES: usize = 1_024;
/// The field for a period that is shorter than `periodSeconds` can express.
pub const PERIOD_FIELD: &str = "periodMilliseconds";
/// Ends the hash annotation of a pod whose `tcpSocket` probe is incomplete without its declaration.
pub const EXCHANGE_MARK: &str = "-expect";

/// Which of a container's probes is meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum ProbeKind {
    /// The readiness probe.
    Readiness,
    /// The startup probe.
    Startup,
}

/// What a `tcpSocket` probe sends, and what the response must contain.
#[derive(Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Exchange {
    /// The request; empty if the server speaks first.
    pub send: Vec<u8>,
    /// The expected bytes.
    pub expect: Vec<u8>,
}

impl std::fmt::Debug for Exchange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Exchange").finish_non_exhaustive()
    }
}

/// The additional fields of one probe.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ProbeExtension {
    /// The name of the probe's container.
    pub container: String,
    /// Which of its probes has the fields.
    pub kind: ProbeKind,
    /// `tcpSocket.send` and `tcpSocket.expect`.
    pub exchange: Option<Exchange>,
    /// `tcpSocket.halfOpen`.
    pub is_half_open: bool,
    /// `periodMilliseconds`.
    pub period_ms: Option<u64>,
}

/// Removes the additional fields from a Pod manifest and returns them.
pub(super) fn extract(manifest: &mut Value) -> Result<Vec<ProbeExtension>, Invalid> {
    let mut extensions = Vec::new();
    for list in ["containers", "initContainers"] {
        let containers = manifest.pointer_mut(&format!("/spec/{list}")).and_then(Value::as_array_mut);
        for (index, container) in containers.into_iter().flatten().enumerate() {
            let name = container["name"].as_str().unwrap_or_default().to_owned();
            for (kind, key) in [(ProbeKind::Readiness, "readinessProbe"), (ProbeKind::Startup, "startupProbe")] {
                let Some(probe) = container.get_mut(key).and_then(Value::as_object_mut) else { continue };
                let field = format!("spec.{list}[{index}].{key}");
                let is_half_open = take_half_open(probe, &field)?;
                let exchange = take_exchange(probe, &field)?;
                let period_ms = take_period(probe, &field)?;
                if is_half_open || exchange.is_some() || period_ms.is_some() {
                    let container = name.clone();
                    extensions.push(ProbeExtension { container, kind, exchange, is_half_open, period_ms });
                }
            }
        }
    }
    Ok(extensions)
}

fn take_half_open(probe: &mut Map<String, Value>, field: &str) -> Result<bool, Invalid> {
    let Some(socket) = probe.get_mut("tcpSocket").and_then(Value::as_object_mut) else { return Ok(false) };
    let field = format!("{field}.tcpSocket.halfOpen");
    match socket.remove("halfOpen") {
        None | Some(Value::Null | Value::Bool(false)) => Ok(false),
        Some(Value::Bool(true)) if socket.contains_key("expect") => {
            Err(Invalid::forbidden(field, "may not be combined with send and expect"))
        }
        Some(Value::Bool(true)) => Ok(true),
        Some(_) => Err(Invalid::forbidden(field, "must be true or false, without quotes")),
    }
}

fn take_exchange(probe: &mut Map<String, Value>, field: &str) -> Result<Option<Exchange>, Invalid> {
    let Some(socket) = probe.get_mut("tcpSocket").and_then(Value::as_object_mut) else { return Ok(None) };
    // Decoding ignores keys without a value. `{port: 1, expect:OK}` would then pass as soon as it connects.
    let is_exchange = socket.keys().any(|key| key.starts_with("send") || key.starts_with("expect"));
    let is_stray = |key: &str| !matches!(key, "host" | "port" | "send" | "expect");
    if is_exchange && socket.iter().any(|(key, value)| value.is_null() && is_stray(key)) {
        let message = "a key has no value; put a space after each colon, and quote text that has a comma";
        return Err(Invalid::forbidden(format!("{field}.tcpSocket"), message));
    }
    let mut take = |key: &str| {
        let field = format!("{field}.tcpSocket.{key}");
        match socket.remove(key) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::String(text)) => match unescape(&text) {
                Some(bytes) if bytes.len() > MAX_TEXT_BYTES => Err(Invalid::too_long(field, MAX_TEXT_BYTES)),
                Some(bytes) => Ok(Some(bytes)),
                None => Err(Invalid::forbidden(field, r"a backslash must start \r, \n, \t, \\ or \xHH")),
            },
            Some(_) => Err(Invalid::forbidden(field, "must be a string; add quotes")),
        }
    };
    match (take("send")?, take("expect")?) {
        (None, None) if !is_exchange => Ok(None),
        (send, Some(expect)) if !expect.is_empty() => Ok(Some(Exchange { send: send.unwrap_or_default(), expect })),
        _ => Err(Invalid::required(format!("{field}.tcpSocket.expect"), "the text that the response must contain")),
    }
}

/// Replaces `periodMilliseconds` with the nearest `periodSeconds`.
fn take_period(probe: &mut Map<String, Value>, field: &str) -> Result<Option<u64>, Invalid> {
    let Some(value) = probe.remove(PERIOD_FIELD).filter(|value| !value.is_null()) else { return Ok(None) };
    let field = format!("{field}.{PERIOD_FIELD}");
    if let Some(other) =
        ["periodSeconds", "exec"].into_iter().find(|key| probe.get(*key).is_some_and(|it| !it.is_null()))
    {
        return Err(Invalid::forbidden(field, &format!("may not be combined with {other}")));
    }
    probe.insert("periodSeconds".to_owned(), 1.into());
    match value.as_u64() {
        Some(period @ 100..=999) => Ok(Some(period)),
        None if value.is_string() => Err(Invalid::forbidden(field, "must be an integer, without quotes or a unit")),
        _ => Err(Invalid::forbidden(field, "must be an integer from 100 to 999")),
    }
}

/// Replaces escape sequences. Returns `None` if one is invalid.
fn unescape(text: &str) -> Option<Vec<u8>> {
    let (mut bytes, mut rest) = (Vec::new(), text.bytes());
    while let Some(byte) = rest.next() {
        if byte != b'\\' {
            bytes.push(byte);
            continue;
        }
        bytes.push(match rest.next()? {
            b'r' => b'\r',
            b'n' => b'\n',
            b't' => b'\t',
            b'\\' => b'\\',
            b'x' => *data_encoding::HEXLOWER_PERMISSIVE.decode(&[rest.next()?, rest.next()?]).ok()?.first()?,
            _ => return None,
        });
    }
    Some(bytes)
}

/// Stores the extensions with a declared pod, in a field that no manifest sets or shows. [`super::build_pod`] clears it.
pub(super) fn attach(pod: &mut Pod, extensions: &[ProbeExtension]) {
    pod.metadata.get_or_insert_default().last_applied =
        if extensions.is_empty() { String::new() } else { serde_json::json!(extensions).to_string() };
}

/// Returns the extensions of a declared pod.
pub fn attached(pod: &Pod) -> Vec<ProbeExtension> {
    pod.metadata.as_ref().and_then(|metadata| serde_json::from_str(&metadata.last_applied).ok()).unwrap_or_default()
}

/// Returns whether any of the probes sends or expects data.
pub fn has_exchange(extensions: &[ProbeExtension]) -> bool {
    extensions.iter().any(|extension| extension.exchange.is_some())
}
