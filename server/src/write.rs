//! Timestamps commands and proposes them to Raft. The proposer supplies the time, because `apply` must not read a
//! clock.

use crate::pki::Identity;
use crate::raft::{Consensus, ProposeError};
use fairlead_proto::internal::v1::{Command, Entry, Outcome, command};
use fairlead_proto::v1::RequestId;
use std::time::{SystemTime, UNIX_EPOCH};

/// Proposes commands to Raft.
#[derive(Clone)]
pub struct Writer {
    consensus: Consensus,
}

impl Writer {
    /// Creates a proposer that submits commands through `consensus`.
    #[must_use]
    pub fn new(consensus: Consensus) -> Self {
        Self { consensus }
    }

    /// Proposes an idempotent command, without a request ID.
    ///
    /// # Errors
    /// Returns a [`ProposeError`] if the command was not proposed or its outcome is unknown.
    pub fn propose(&self, command: command::Kind) -> impl Future<Output = Result<Outcome, ProposeError>> + Send {
        self.consensus.propose(stamp(command, None))
    }

    /// Proposes a command on behalf of `caller`, whose identity is recorded in the entry. A request ID makes retries
    /// safe.
    ///
    /// # Errors
    /// Returns a [`ProposeError`] if the command was not proposed or its outcome is unknown.
    pub fn propose_for(
        &self,
        who: &Identity,
        request_id: Option<RequestId>,
        command: command::Kind,
    ) -> impl Future<Output = Result<Outcome, ProposeError>> + Send {
        self.consensus.propose(Entry { by: who.to_string(), ..stamp(command, request_id) })
    }
}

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
    let at = i64::try_from(at_ms / 1_000).ok().and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
    at.map(|at| at.to_string()).unwrap_or_default()
}
