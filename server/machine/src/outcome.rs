//! Constructors for the rejections that the state machine returns to clients, worded as in Kubernetes.
//!
//! Every member computes the rejection, so it must depend only on the state and the entry.

use fairlead_proto::internal::v1::{Outcome, Rejection, rejection::Code};
use fairlead_proto::model::ObjectRef;
use fairlead_proto::model::{Invalid, Key};
use fairlead_proto::v1::FieldProblem;
use fairlead_proto::v1::WriteEffect;

/// Returns the outcome of a rejected command, which changed nothing.
pub(super) fn rejected(revision: u64, rejection: Rejection) -> Outcome {
    Outcome { revision, key: rejection.key.clone(), rejection: Some(rejection), ..Outcome::default() }
}

/// Returns `services "x" not found`.
pub(super) fn not_found(key: &Key) -> Rejection {
    object_rejection(Code::NotFound, key, format!("{key} not found"))
}

/// Returns `services "x" already exists`.
pub(super) fn already_exists(key: &Key) -> Rejection {
    object_rejection(Code::AlreadyExists, key, format!("{key} already exists"))
}

/// Returns the conflict for an object that changed after the client read it.
pub fn modified(key: &Key) -> Rejection {
    conflict(key, "the object has been modified; please apply your changes to the latest version and try again")
}

/// Returns `Operation cannot be fulfilled on services "x": <detail>`.
pub(super) fn conflict(key: &Key, detail: &str) -> Rejection {
    object_rejection(Code::Conflict, key, format!("Operation cannot be fulfilled on {key}: {detail}"))
}

/// Returns `services "x" is forbidden: <detail>`.
pub(super) fn forbidden(key: &Key, detail: &str) -> Rejection {
    object_rejection(Code::Forbidden, key, format!("{key} is forbidden: {detail}"))
}

/// Returns `Service "x" is invalid: spec.ports[0].port: …`, listing every problem with the object.
pub(super) fn invalid(key: &Key, problems: &[Invalid]) -> Rejection {
    let mut rejection = object_rejection(Code::Invalid, key, String::new());
    rejection.message =
        format!("{} {:?} is invalid: {}", key.kind.qualified(key.kind.title()), key.name, join_problems(problems));
    rejection.causes = problems.iter().map(Invalid::to_wire).collect();
    rejection
}

/// Returns the rejection for an invalid command, as opposed to an invalid object.
pub(super) fn invalid_command(problems: &[Invalid]) -> Rejection {
    Rejection {
        code: Code::Invalid as i32,
        message: format!("the command is invalid: {}", join_problems(problems)),
        causes: problems.iter().map(Invalid::to_wire).collect(),
        key: None,
    }
}

/// Returns the rejection for a full pool or a reached limit. `hint` describes the remedy.
pub(super) fn exhausted(key: &Key, message: &str, hint: FieldProblem) -> Rejection {
    Rejection { causes: vec![hint], ..object_rejection(Code::Exhausted, key, message.to_owned()) }
}

/// Returns the rejection for a command that the active machine version does not support.
pub(super) fn unsupported(detail: &str) -> Rejection {
    Rejection { code: Code::Unsupported as i32, message: detail.to_owned(), causes: Vec::new(), key: None }
}

/// Returns the rejection for a request that is not executed because it may have been executed before.
pub(super) fn unknown_outcome() -> Rejection {
    let message = "the request ID is too old to deduplicate, so it is unknown whether the request was executed; read the \
         object and retry with a new request ID if needed";
    Rejection { code: Code::UnknownOutcome as i32, message: message.to_owned(), causes: Vec::new(), key: None }
}

fn object_rejection(code: Code, key: &Key, message: String) -> Rejection {
    Rejection { code: code as i32, message, causes: Vec::new(), key: Some(key.to_wire()) }
}

/// Joins problems into one message, in Kubernetes' format.
fn join_problems(problems: &[Invalid]) -> String {
    match problems {
        [problem] => problem.to_string(),
        _ => format!("[{}]", problems.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")),
    }
}

/// The result of a successful command, from which the [`Outcome`] is built.
#[derive(Clone, Debug, Default)]
pub(crate) struct CommandResult {
    pub(crate) effect: WriteEffect,
    pub(crate) key: Option<Key>,
    pub(crate) object: Option<ObjectRef>,
}

impl CommandResult {
    pub(crate) fn effect(effect: WriteEffect) -> Self {
        Self { effect, ..Self::default() }
    }

    pub(crate) fn object(effect: WriteEffect, object: ObjectRef) -> Self {
        Self { effect, key: Some(object.key()), object: Some(object) }
    }

    /// Returns the effect `Configured` if `changed` is true, and `Unchanged` otherwise.
    pub(crate) fn configured(changed: bool) -> Self {
        Self::effect(if changed { WriteEffect::Configured } else { WriteEffect::Unchanged })
    }

    pub(crate) fn to_outcome(&self, revision: u64) -> Outcome {
        let key = self.key.as_ref().map(Key::to_wire);
        Outcome { revision, effect: self.effect as i32, key, ..Outcome::default() }
    }
}
