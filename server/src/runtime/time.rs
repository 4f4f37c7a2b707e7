//! Wall-clock time. The proposer stamps each entry, so `apply` never reads a clock.

use fairlead_proto::internal::v1::{Command, Entry, command};
use fairlead_proto::v1::RequestId;
use std::time::{SystemTime, UNIX_EPOCH};

/// Wraps a command in an [`Entry`] with this server's current time.
#[must_use]
pub fn stamp(command: command::Kind, request_id: Option<RequestId>) -> Entry {
    Entry { at_ms: now_ms(), request_id, command: Some(Command { kind: Some(command) }), ..Entry::default() }
}

/// Returns this server's wall-clock time in milliseconds since the Unix epoch.
#[must_use]
pub fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// Formats a Unix time in milliseconds as RFC 3339, truncated to seconds.
#[must_use]
pub fn rfc3339(at_ms: u64) -> String {
    let timestamp = i64::try_from(at_ms / 1_000).ok().and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
    timestamp.map(|timestamp| timestamp.to_string()).unwrap_or_default()
}
