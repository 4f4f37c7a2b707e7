//! Command errors, with kubectl's wording and the exit code for each.
//!
//! A [`Failure`] is printed once, to standard error, when the process exits.
//!
//! Invariant: an unknown outcome is always reported as unknown, with exit code 3.

use crate::console::escape_line;
use fairlead_proto::error_chain::root_cause;
use fairlead_proto::tls;
use fairlead_proto::v1::Problem;
use fairlead_server::api::authz::UNKNOWN_RPC_CAUSE;
use prost::Message as _;
use std::collections::{BTreeMap, BTreeSet};
use tonic::{Code, Status};

/// Exit code for a write whose outcome is unknown.
pub const EXIT_UNKNOWN_OUTCOME: u8 = 3;

/// Exit code for a check or comparison that could not run.
pub const EXIT_NOT_RUN: u8 = 2;

/// The start of the message of an error that the CLI detected itself.
const ERROR_PREFIX: &str = "error: ";

/// The start of most messages about a connection that could not be established.
pub const CONNECT_PREFIX: &str = "Unable to connect to the server: ";

/// Maximum number of kinds that the summary of unserved kinds names.
const MAX_SUMMARY_KINDS: usize = 30;

/// The reason a command failed.
#[derive(Clone, Debug, PartialEq)]
pub enum Failure {
    /// A server rejected the request.
    Server(Box<Problem>),
    /// A server rejected a retry, but an earlier attempt of the same write may still be executed.
    RejectedAfterUnknown(Box<Problem>, String),
    /// The write may or may not have been executed. The message includes its request ID.
    UnknownOutcome(String),
    /// No server was available. The message is printed without a prefix.
    Connection(ConnectionError),
    /// An error detected by the CLI itself, such as bad usage, an unreadable file or a timeout. It is printed with the
    /// prefix `error:`.
    Local(String),
    /// A message that is printed verbatim.
    Plain(String),
    /// A manifest has this kind, which is valid but not served. Several of these are printed as one summary.
    Unserved(String),
    /// Several failures, printed one per line.
    Multiple(Vec<Failure>),
    /// The inner failure prevented a check or comparison from running, so there is no result.
    NotRun(Box<Failure>),
    /// The error has already been printed, or needs no message.
    Silent,
}

/// Why no server was available.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConnectionError {
    pub cause: ConnectionCause,
    pub message: String,
}

/// The causes of a failed connection that commands tell apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConnectionCause {
    /// The server rejected the client certificate in the TLS handshake.
    CertificateRejected,
    /// The server does not have the CA of the join token.
    CaMismatch,
    /// A server accepted the connection, but did not serve the request in time.
    NotServed,
    #[default]
    Other,
}

impl ConnectionCause {
    /// Finds the cause of a transport error, or of a status that one has led to.
    pub fn of(error: &(dyn std::error::Error + 'static)) -> Self {
        if tls::is_certificate_rejection(error) {
            Self::CertificateRejected
        } else if tls::is_ca_mismatch(error) {
            Self::CaMismatch
        } else {
            Self::Other
        }
    }
}

impl From<String> for ConnectionError {
    fn from(message: String) -> Self {
        Self { cause: ConnectionCause::Other, message }
    }
}

impl Failure {
    /// Creates a [`Failure::Connection`] without a particular cause.
    pub fn connection(message: impl Into<String>) -> Self {
        Self::Connection(ConnectionError::from(message.into()))
    }

    /// Creates a [`Failure::Local`].
    pub fn local(message: impl Into<String>) -> Self {
        Self::Local(message.into())
    }

    /// Creates a [`Failure::Server`] from a gRPC status.
    pub fn from_status(status: &Status) -> Self {
        Self::Server(Box::new(problem_from_status(status)))
    }

    /// Combines `failures` into one result.
    ///
    /// # Errors
    /// Fails unless `failures` is empty.
    pub fn combine(mut failures: Vec<Self>) -> Result<(), Self> {
        match failures.len() {
            0 => Ok(()),
            1 => failures.pop().map_or(Ok(()), Err),
            _ => Err(Self::Multiple(failures)),
        }
    }

    /// Returns true if the object does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Server(problem) if problem.reason == "NotFound")
    }

    /// Returns true if the server is too old to have the RPC.
    pub fn is_unknown_rpc(&self) -> bool {
        let Self::Server(problem) = self else { return false };
        // A server that checks permissions denies what it does not know.
        let is_denied = problem.causes.iter().any(|cause| cause.reason == UNKNOWN_RPC_CAUSE);
        is_denied || problem.reason == "MethodNotAllowed"
    }

    /// Returns true if the caller lacks a role.
    pub fn is_forbidden(&self) -> bool {
        matches!(self, Self::Server(problem) if problem.reason == "Forbidden")
    }

    /// Returns true if the server rejected the caller's credentials, in a response or in the TLS handshake.
    pub fn is_unauthorized(&self) -> bool {
        match self {
            Self::Server(problem) => problem.reason == "Unauthorized",
            Self::Connection(error) => error.cause == ConnectionCause::CertificateRejected,
            _ => false,
        }
    }

    /// Returns true if a server accepted a connection, but neither served nor rejected the request.
    pub fn is_not_served(&self) -> bool {
        match self {
            Self::UnknownOutcome(_) => true,
            Self::Connection(error) => error.cause == ConnectionCause::NotServed,
            Self::Multiple(failures) => failures.iter().any(Self::is_not_served),
            Self::NotRun(cause) => cause.is_not_served(),
            _ => false,
        }
    }

    /// Returns true for a conflict, such as a concurrent write or a failed precondition.
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Server(problem) if problem.reason == "Conflict")
    }

    /// Returns true if the requested revision is no longer in the history.
    pub fn is_expired(&self) -> bool {
        matches!(self, Self::Server(problem) if problem.reason == "Expired")
    }

    /// Prefixes the message with the manifest's source, as in `error when creating "STDIN": …`.
    #[must_use]
    pub fn with_source(self, verb: &str, source: &str) -> Self {
        if source.is_empty() {
            return self;
        }
        let add_prefix = |message: String| format!("error when {verb} {source:?}: {message}");
        let prefix_problem = |mut problem: Box<Problem>| {
            problem.message = add_prefix(std::mem::take(&mut problem.message));
            problem
        };
        match self {
            Self::Server(problem) => Self::Server(prefix_problem(problem)),
            Self::RejectedAfterUnknown(problem, detail) => Self::RejectedAfterUnknown(prefix_problem(problem), detail),
            Self::Local(message) => Self::Local(add_prefix(message)),
            Self::UnknownOutcome(message) => Self::UnknownOutcome(add_prefix(message)),
            other => other,
        }
    }

    /// Returns the process exit code for this failure.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::UnknownOutcome(_) | Self::RejectedAfterUnknown(..) => EXIT_UNKNOWN_OUTCOME,
            Self::Multiple(failures) => failures.iter().map(Self::exit_code).max().unwrap_or(1),
            Self::NotRun(_) => EXIT_NOT_RUN,
            _ => 1,
        }
    }

    /// Returns the text for standard error, without a trailing newline.
    pub fn text(&self) -> String {
        match self {
            Self::Server(problem) if problem.reason == "Invalid" => format_invalid(problem),
            other => other.list_entry(),
        }
    }

    /// Like [`Self::text`], for a caller that adds a prefix of its own.
    pub fn text_without_prefix(&self) -> String {
        self.text().trim_start_matches(ERROR_PREFIX).to_owned()
    }

    /// Formats the failure as kubectl does in a list of several errors.
    fn list_entry(&self) -> String {
        match self {
            Self::Server(problem) => format_server_error(problem),
            Self::RejectedAfterUnknown(problem, detail) => {
                format!("{}\nerror: the outcome is unknown: {detail}", format_server_error(problem))
            }
            Self::UnknownOutcome(message) => format!("{ERROR_PREFIX}the outcome is unknown: {message}"),
            Self::Local(message) => format!("{ERROR_PREFIX}{message}"),
            Self::Connection(error) => error.message.clone(),
            Self::Plain(text) => text.clone(),
            Self::Unserved(_) => Self::Multiple(vec![self.clone()]).list_entry(),
            Self::Multiple(failures) => {
                let others = failures.iter().filter(|failure| !matches!(failure, Self::Unserved(_) | Self::Silent));
                let summary = summarize_unserved(failures).map(|summary| format!("{ERROR_PREFIX}{summary}"));
                others.map(Self::list_entry).chain(summary).collect::<Vec<_>>().join("\n")
            }
            Self::NotRun(cause) => cause.list_entry(),
            Self::Silent => String::new(),
        }
    }
}

/// Describes all [`Failure::Unserved`] among `failures` in one line. Returns `None` if there are none.
pub fn summarize_unserved(failures: &[Failure]) -> Option<String> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for failure in failures {
        if let Failure::Unserved(kind) = failure {
            *counts.entry(kind).or_default() += 1;
        }
    }
    let objects = match counts.values().sum::<usize>() {
        0 => return None,
        1 => "1 object of a kind".to_owned(),
        total => format!("{total} objects of kinds"),
    };
    let mut kinds: Vec<String> =
        counts.iter().take(MAX_SUMMARY_KINDS).map(|(kind, count)| format!("{kind} ({count})")).collect();
    if counts.len() > MAX_SUMMARY_KINDS {
        kinds.push(format!("and {} more", counts.len() - MAX_SUMMARY_KINDS));
    }
    Some(format!("skipped {objects} that Fairlead does not serve: {}", kinds.join(", ")))
}

/// Returns the [`Problem`] in the status details, or builds one from the code and message if there is none.
pub fn problem_from_status(status: &Status) -> Problem {
    decode_problem(status).unwrap_or_else(|| Problem {
        reason: reason_for_code(status.code()).to_owned(),
        message: status.message().to_owned(),
        ..Problem::default()
    })
}

/// Returns the [`Problem`] in the status details. Other details, such as a proxy's, say nothing about a write's outcome.
pub fn decode_problem(status: &Status) -> Option<Problem> {
    Problem::decode(status.details()).ok().filter(|problem| !problem.reason.is_empty())
}

fn reason_for_code(code: Code) -> &'static str {
    match code {
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::Aborted | Code::FailedPrecondition => "Conflict",
        Code::InvalidArgument => "BadRequest",
        Code::PermissionDenied => "Forbidden",
        Code::Unauthenticated => "Unauthorized",
        Code::ResourceExhausted => "TooManyRequests",
        Code::OutOfRange => "Expired",
        Code::Unimplemented => "MethodNotAllowed",
        Code::Unavailable => "ServiceUnavailable",
        Code::DeadlineExceeded | Code::Cancelled => "Timeout",
        Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss => "InternalError",
    }
}

fn format_server_error(problem: &Problem) -> String {
    format!("Error from server ({}): {}", problem.reason, escape_line(&problem.message))
}

/// Formats a validation error as `The Service "web" is invalid: …`, with one line per cause if there are several.
fn format_invalid(problem: &Problem) -> String {
    let Some(key) = &problem.key else {
        return format!("The request is invalid: {}", escape_line(&problem.message));
    };
    let prefix = format!("The {} {:?} is invalid", key.kind().title(), key.name);
    let mut seen = BTreeSet::new();
    let causes: Vec<String> = problem
        .causes
        .iter()
        .map(|cause| format!("{}: {}", escape_line(&cause.field), escape_line(&cause.message)))
        .filter(|cause| seen.insert(cause.clone()))
        .collect();
    match causes.as_slice() {
        [] => format!("{prefix}: {}", escape_line(&problem.message)),
        [single] => format!("{prefix}: {single}"),
        multiple => {
            format!("{prefix}: \n{}", multiple.iter().map(|cause| format!("* {cause}")).collect::<Vec<_>>().join("\n"))
        }
    }
}

/// Returns the status message followed by its root cause, if it has one.
#[must_use]
pub fn describe_status(status: &Status) -> String {
    match std::error::Error::source(status) {
        Some(source) => format!("{}: {}", status.message(), root_cause(source)),
        None if status.message().is_empty() => status.code().to_string(),
        None => status.message().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::model::{Invalid, Key};
    use fairlead_proto::v1::Kind;

    fn invalid_failure(causes: &[Invalid]) -> Failure {
        let key = Key::new(Kind::Service, "default", "web");
        let list = causes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let message = if causes.len() == 1 { list } else { format!("[{list}]") };
        let problem = Problem {
            reason: "Invalid".into(),
            message: format!("Service \"web\" is invalid: {message}"),
            causes: causes.iter().map(Invalid::to_wire).collect(),
            key: Some(key.to_wire()),
            ..Problem::default()
        };
        let status = Status::with_details(Code::InvalidArgument, "ignored", problem.encode_to_vec().into());
        Failure::from_status(&status)
    }

    #[test]
    fn validation_errors_match_kubectl() {
        let single_cause = invalid_failure(&[Invalid::required("spec.ports", "")]);
        assert_eq!(single_cause.text(), "The Service \"web\" is invalid: spec.ports: Required value");
        let two_causes = invalid_failure(&[
            Invalid::required("spec.ports", ""),
            Invalid::invalid("spec.type", "x", "bad"),
            Invalid::required("spec.ports", ""),
        ]);
        assert_eq!(
            two_causes.text(),
            "The Service \"web\" is invalid: \n* spec.ports: Required value\n* spec.type: Invalid value: \"x\": bad"
        );
        let combined = Failure::Multiple(vec![single_cause.with_source("creating", "m.yaml"), Failure::local("more")]);
        assert_eq!(
            combined.text(),
            "Error from server (Invalid): error when creating \"m.yaml\": Service \"web\" is invalid: spec.ports: Required value\nerror: more"
        );
        assert_eq!(combined.exit_code(), 1);
    }

    #[test]
    fn server_errors_show_reason_in_parentheses() {
        let status = Status::not_found("services \"none\" not found");
        let failure = Failure::from_status(&status);
        assert!(failure.is_not_found());
        assert_eq!(failure.text(), "Error from server (NotFound): services \"none\" not found");
        assert_eq!(
            failure.with_source("deleting", "STDIN").text(),
            "Error from server (NotFound): error when deleting \"STDIN\": services \"none\" not found"
        );
    }

    #[test]
    fn unknown_outcome_exit_code_takes_precedence() {
        let unknown = Failure::UnknownOutcome("no answer".into());
        assert_eq!(unknown.text(), "error: the outcome is unknown: no answer");
        assert_eq!(Failure::Multiple(vec![Failure::local("x"), unknown]).exit_code(), EXIT_UNKNOWN_OUTCOME);
        assert_eq!(Failure::connection("gone").exit_code(), 1);
        let not_run = Failure::NotRun(Box::new(Failure::connection("gone")));
        assert_eq!((not_run.exit_code(), not_run.text().as_str()), (EXIT_NOT_RUN, "gone"));
        assert!(Failure::combine(Vec::new()).is_ok());
    }

    #[test]
    fn rejected_certificate_is_recognized_by_its_cause() {
        let rejected = ConnectionError { cause: ConnectionCause::CertificateRejected, message: "other words".into() };
        assert!(Failure::Connection(rejected).is_unauthorized());
        assert!(!Failure::connection("a server's peer says: the client certificate was rejected").is_unauthorized());
    }
}
