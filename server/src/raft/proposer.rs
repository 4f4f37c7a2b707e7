//! Timestamps commands and proposes them to Raft. The proposer supplies the time, because `apply` must not read a
//! clock.

use crate::pki::Identity;
use crate::raft::{Consensus, ProposeError};
use crate::runtime::time::stamp;
use fairlead_proto::internal::v1::{Entry, Outcome, command};
use fairlead_proto::v1::RequestId;

/// Proposes commands to Raft.
#[derive(Clone)]
pub struct Proposer {
    consensus: Consensus,
}

impl Proposer {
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
        caller: &Identity,
        request_id: Option<RequestId>,
        command: command::Kind,
    ) -> impl Future<Output = Result<Outcome, ProposeError>> + Send {
        self.consensus.propose(Entry { by: caller.to_string(), ..stamp(command, request_id) })
    }
}
