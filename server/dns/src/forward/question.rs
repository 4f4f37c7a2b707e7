//! The input and the results of forwarding.

use crate::answer::Answer;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, RecordType};

/// A query of class IN, with the flags that change its answer. Names compare without regard to case.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Question {
    /// The queried name. Its case is preserved in the answer.
    pub name: Name,
    /// The queried record type.
    pub kind: RecordType,
    /// The DO flag: the client wants signatures and denial records.
    pub dnssec_ok: bool,
    /// The CD flag: the upstream should not validate signatures.
    pub checking_disabled: bool,
}

impl Question {
    /// Returns a question without flags.
    pub(super) fn plain(name: Name, kind: RecordType) -> Self {
        Self { name, kind, dnssec_ok: false, checking_disabled: false }
    }

    /// Returns the same question about `name` in lower case, so that no client's case reaches the cache.
    pub(super) fn about(&self, name: &Name) -> Self {
        let mut name = name.to_lowercase();
        name.set_fqdn(true);
        Self { name, kind: self.kind, dnssec_ok: self.dnssec_ok, checking_disabled: self.checking_disabled }
    }
}

/// The answer to a forwarded [`Question`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolved {
    /// The records. The code is SERVFAIL if upstreams responded, but none with a usable answer.
    pub answer: Answer,
    /// Whether every upstream that contributed set the AD flag.
    pub authentic_data: bool,
}

impl Resolved {
    pub(super) fn from_code(code: ResponseCode) -> Self {
        Self { answer: Answer::from_code(code), authentic_data: false }
    }
}

/// The reason why a [`Question`] has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// No upstream is configured for the name.
    #[error("no upstream is configured for the name")]
    NoUpstream,
    /// No upstream responded in time.
    #[error("no upstream responded")]
    Unreachable,
    /// The upstreams send queries back to this forwarder.
    #[error("the upstream forwards queries back to this server")]
    Loop,
    /// Too many queries are in flight.
    #[error("too many forwarded queries are in flight")]
    Overload,
}

impl ForwardError {
    /// Returns the value of the `reason` label in metrics.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::NoUpstream => "no_upstream",
            Self::Unreachable => "unreachable",
            Self::Loop => "loop",
            Self::Overload => "overload",
        }
    }
}

/// The part of an answer that the upstreams of one zone provide.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Segment {
    pub resolved: Resolved,
    /// The name at which the CNAME chain leaves the zone, if it does.
    pub next: Option<Name>,
}

/// The result of asking the upstreams of one zone.
pub(super) type Outcome = Result<Segment, ForwardError>;
