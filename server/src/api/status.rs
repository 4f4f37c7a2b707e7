//! Maps every API error to what the caller sees: a gRPC code, a Kubernetes reason and a message.

use crate::api::admission::AdmissionError;
use crate::api::list::ListError;
use crate::raft::{Consensus, ProposeError, ReadError};
use fairlead_proto::internal::v1::{Rejection, rejection};
use fairlead_proto::model::{Invalid, Key};
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::v1::{FieldProblem, Problem};
use prost::Message as _;
use tonic::{Code, Status};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::api::status::*;

/// Builds a status that carries `problem` as its details.
#[must_use]
pub fn status(code: Code, problem: Problem) -> Status {
    let detail = problem.encode_to_vec();
    Status::with_details(code, problem.message, detail.into())
}

/// Converts a state machine rejection into a status.
#[must_use]
pub fn rejected(rejection: Rejection, revision: u64) -> Status {
    use rejection::Code as RejectionCode;
    let (code, reason) = match rejection.code() {
        RejectionCode::NotFound => (Code::NotFound, "NotFound"),
        RejectionCode::AlreadyExists => (Code::AlreadyExists, "AlreadyExists"),
        RejectionCode::Conflict => (Code::Aborted, "Conflict"),
        RejectionCode::Invalid => (Code::InvalidArgument, "Invalid"),
        RejectionCode::Exhausted => (Code::ResourceExhausted, "InternalError"),
        RejectionCode::Forbidden => (Code::PermissionDenied, "Forbidden"),
        RejectionCode::UnknownOutcome => (Code::Unknown, "Timeout"),
        RejectionCode::Unsupported => (Code::Unimplemented, "BadRequest"),
        RejectionCode::Unspecified => (Code::Internal, "InternalError"),
    };
    let unknown_outcome = rejection.code() == RejectionCode::UnknownOutcome;
    status(
        code,
        Problem {
            reason: reason.to_owned(),
            message: rejection.message,
            causes: rejection.causes,
            unknown_outcome,
            revision,
            key: rejection.key,
        },
    )
}

/// Returns an `Invalid` status that lists all of an object's validation errors.
#[must_use]
pub fn invalid(key: &Key, problems: &[Invalid]) -> Status {
    let list = match problems {
        [problem] => problem.to_string(),
        many => format!("[{}]", many.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")),
    };
    let message = format!("{} {:?} is invalid: {list}", key.kind.qualified(key.kind.title()), key.name);
    let causes = problems.iter().map(Invalid::to_wire).collect();
    status(
        Code::InvalidArgument,
        Problem { reason: "Invalid".into(), message, causes, key: Some(key.to_wire()), ..Problem::default() },
    )
}

/// Returns a `BadRequest` status, for a request that is invalid regardless of the state.
#[must_use]
pub fn bad_request(message: impl Into<String>) -> Status {
    status(
        Code::InvalidArgument,
        Problem { reason: "BadRequest".into(), message: message.into(), ..Problem::default() },
    )
}

/// Returns a `NotFound` status for `key`.
#[must_use]
pub fn not_found(key: &Key, revision: u64) -> Status {
    let message = format!("{key} not found");
    status(
        Code::NotFound,
        Problem { reason: "NotFound".into(), message, revision, key: Some(key.to_wire()), ..Problem::default() },
    )
}

/// Returns a `NotFound` status for an object that did not exist at a past revision.
#[must_use]
pub fn not_found_at(key: &Key, revision: u64) -> Status {
    let message = format!("{key} not found at revision {revision}");
    status(
        Code::NotFound,
        Problem { reason: "NotFound".into(), message, revision, key: Some(key.to_wire()), ..Problem::default() },
    )
}

/// Returns an `Expired` status for a read of an object at a revision that is no longer in the history.
#[must_use]
pub fn history_expired(requested: u64, oldest: u64) -> Status {
    let message =
        format!("revision {requested} is no longer in the history; the oldest available revision is {oldest}");
    status(Code::OutOfRange, Problem { reason: "Expired".into(), message, revision: oldest, ..Problem::default() })
}

/// Returns the Kubernetes `Expired` status for a list or watch at a revision that is no longer in the history.
#[must_use]
pub fn compacted(requested: u64, oldest: u64) -> Status {
    let message = format!("too old resource version: {requested} ({oldest})");
    status(Code::OutOfRange, Problem { reason: "Expired".into(), message, revision: oldest, ..Problem::default() })
}

/// Returns an `Expired` status for a revision that the current history has not issued.
pub(super) fn other_history(requested: u64, oldest: u64) -> Status {
    let message = format!("resource version {requested} is from before the cluster was restored or recovered");
    status(Code::OutOfRange, Problem { reason: "Expired".into(), message, revision: oldest, ..Problem::default() })
}

/// Returns the Kubernetes status for a revision that the cluster has not reached.
#[must_use]
pub fn future_revision(requested: u64, current: u64) -> Status {
    let message = format!("Too large resource version: {requested}, current: {current}");
    // client-go uses this cause to distinguish the error from other timeouts, and then lists again.
    let cause = FieldProblem {
        field: String::new(),
        reason: "ResourceVersionTooLarge".into(),
        message: "Too large resource version".into(),
    };
    status(
        Code::DeadlineExceeded,
        Problem { reason: "Timeout".into(), message, causes: vec![cause], revision: current, ..Problem::default() },
    )
}

/// Converts an admission error into a status.
#[must_use]
pub fn admission_failed(error: AdmissionError) -> Status {
    match error {
        AdmissionError::Invalid(key, problems) => invalid(&key, &problems),
        AdmissionError::BadRequest(message) => bad_request(message),
    }
}

/// Converts a list error into a status.
#[must_use]
pub fn list_failed(error: ListError) -> Status {
    match error {
        ListError::BadRequest(message) => bad_request(message),
        ListError::Compacted { asked: requested, oldest } => compacted(requested, oldest),
        ListError::Future { asked: requested, current } => future_revision(requested, current),
    }
}

/// Converts a failed proposal into a status that tells the caller whether the outcome is unknown.
#[must_use]
pub fn proposal_failed(error: &ProposeError) -> Status {
    let (code, reason, unknown_outcome) = match error {
        ProposeError::NotProposed(_) => (Code::Unavailable, "ServiceUnavailable", false),
        ProposeError::Unknown(_) if mutant::is_on(Mutant::UnknownAsRefused) => {
            (Code::Unavailable, "ServiceUnavailable", false)
        }
        ProposeError::Unknown(_) => (Code::Unknown, "Timeout", true),
    };
    status(code, Problem { reason: reason.into(), message: error.to_string(), unknown_outcome, ..Problem::default() })
}

/// Returns a `StorageFull` status for a write that exceeds a storage limit. The write was definitely not executed.
#[must_use]
pub fn storage_full(cause: &str) -> Status {
    let message = format!("storage limit reached: {cause}");
    status(Code::ResourceExhausted, Problem { reason: "StorageFull".into(), message, ..Problem::default() })
}

/// Returns `denied`, or `UNAVAILABLE` if this member is behind the others and so may lack the caller's roles.
pub(super) fn denied_unless_behind(consensus: &Consensus, denied: Status) -> Status {
    let may_lack_roles = denied.code() == Code::PermissionDenied && !consensus.health().allows_stale_reads();
    if may_lack_roles { read_failed(&consensus.refusal()) } else { denied }
}

/// Returns the status for a linearizable read that a quorum did not confirm.
#[must_use]
pub fn read_failed(error: &ReadError) -> Status {
    status(
        Code::Unavailable,
        Problem { reason: "ServiceUnavailable".into(), message: error.to_string(), ..Problem::default() },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_rejections_to_codes_with_details() {
        let table = [
            (rejection::Code::NotFound, Code::NotFound),
            (rejection::Code::AlreadyExists, Code::AlreadyExists),
            (rejection::Code::Conflict, Code::Aborted),
            (rejection::Code::Invalid, Code::InvalidArgument),
            (rejection::Code::Exhausted, Code::ResourceExhausted),
            (rejection::Code::Forbidden, Code::PermissionDenied),
            (rejection::Code::UnknownOutcome, Code::Unknown),
            (rejection::Code::Unsupported, Code::Unimplemented),
        ];
        for (rejection_code, code) in table {
            let status =
                rejected(Rejection { code: rejection_code as i32, message: "m".into(), ..Rejection::default() }, 7);
            assert_eq!(status.code(), code);
            let problem = Problem::decode(status.details()).unwrap();
            assert_eq!((problem.message.as_str(), problem.revision), ("m", 7));
            assert_eq!(problem.unknown_outcome, rejection_code == rejection::Code::UnknownOutcome);
        }
    }

    #[test]
    fn formats_multiple_problems_like_kubernetes() {
        let key = Key::new(fairlead_proto::v1::Kind::Service, "default", "web");
        let problems = [Invalid::required("spec.ports", ""), Invalid::invalid("spec.type", "x", "bad")];
        let status = invalid(&key, &problems);
        assert_eq!(
            status.message(),
            "Service \"web\" is invalid: [spec.ports: Required value, spec.type: Invalid value: \"x\": bad]"
        );
    }
}
