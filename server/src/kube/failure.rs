//! Errors of the REST API, represented as Kubernetes `Status` objects. Pure.

use crate::pki::Identity;
use fairlead_kube::accept::NotAcceptable;
use fairlead_kube::{kinds, patch};
use fairlead_proto::model::{Invalid, Key};
use fairlead_proto::v1::{FieldProblem, Kind, Problem};
use prost::Message as _;
use serde_json::{Map, Value, json};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::kube::failure::*;

/// A failed request, with the contents of its `Status` response.
#[derive(Clone, Debug, PartialEq)]
pub struct Failure {
    /// The HTTP status code.
    pub code: u16,
    /// The machine-readable Kubernetes reason, such as `NotFound`.
    pub reason: String,
    /// The human-readable description.
    pub message: String,
    /// The `details` of the `Status`: the affected object, the causes and any retry delay.
    pub details: Box<Map<String, Value>>,
    /// The `continue` token with which an expired list can proceed at the cost of consistency. Usually empty.
    pub token: String,
}

impl Failure {
    /// Creates a failure without details.
    #[must_use]
    pub fn new(code: u16, reason: &str, message: impl Into<String>) -> Self {
        Self { code, reason: reason.to_owned(), message: message.into(), details: Box::default(), token: String::new() }
    }

    /// Creates a 400 failure for a malformed request.
    #[must_use]
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(400, "BadRequest", message)
    }

    /// Creates a 401 failure for missing or invalid credentials. Like Kubernetes, it does not reveal which.
    #[must_use]
    pub fn unauthorized() -> Self {
        Self::new(401, "Unauthorized", "Unauthorized")
    }

    /// Creates a 404 failure for a path that is not served.
    #[must_use]
    pub fn no_such_path() -> Self {
        Self::new(404, "NotFound", "the server could not find the requested resource")
    }

    /// Creates a 405 failure for a verb that the resource does not support.
    #[must_use]
    pub fn method_not_allowed() -> Self {
        Self::new(405, "MethodNotAllowed", "the server does not allow this method on the requested resource")
    }

    /// Creates a 406 failure for a request that accepts no available format.
    #[must_use]
    pub fn not_acceptable(message: impl Into<String>) -> Self {
        Self::new(406, "NotAcceptable", message)
    }

    /// Creates a 415 failure for an unsupported `Content-Type`. `accepted` lists the supported types.
    #[must_use]
    pub fn unsupported_media_type(accepted: &str) -> Self {
        let message =
            format!("the body of the request was in an unknown format - accepted media types include: {accepted}");
        Self::new(415, "UnsupportedMediaType", message)
    }

    /// Creates a 422 failure for an invalid request option. `options` is the Kubernetes kind of the request's options,
    /// such as `ListOptions`.
    #[must_use]
    pub fn invalid_options(options: &str, problem: &Invalid) -> Self {
        let mut failure = Self::new(422, "Invalid", format!("{options}.meta.k8s.io \"\" is invalid: {problem}"));
        failure.details.insert("group".into(), "meta.k8s.io".into());
        failure.details.insert("kind".into(), options.into());
        failure.details.insert("causes".into(), json!([status_cause(&problem.to_wire())]));
        failure
    }

    /// Tells the client to retry after `seconds`.
    #[must_use]
    pub fn retry_after(mut self, seconds: u32) -> Self {
        self.details.insert("retryAfterSeconds".into(), seconds.into());
        self
    }

    /// Renders the failure as a meta/v1 `Status` object.
    #[must_use]
    pub fn status(&self) -> Value {
        let mut status = json!({
            "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
            "message": self.message, "reason": self.reason,
        });
        if !self.token.is_empty() {
            status["metadata"]["continue"] = self.token.clone().into();
        }
        if !self.details.is_empty() {
            status["details"] = Value::Object((*self.details).clone());
        }
        status["code"] = self.code.into();
        status
    }
}

/// Converts a rejected patch to a [`Failure`]. A 422 always includes a cause, because older clients print only its
/// causes.
#[must_use]
pub fn patch_failure(resource: &kinds::Kind, name: &str, error: patch::PatchError) -> Failure {
    let reason = match error.code {
        413 => "RequestEntityTooLarge",
        422 => "Invalid",
        _ => "BadRequest",
    };
    let mut failure = Failure::new(error.code, reason, error.message.clone());
    if error.code == 422 {
        let message = error.cause.unwrap_or(error.message);
        failure.details.insert("name".into(), name.into());
        failure.details.insert("kind".into(), resource.kind.into());
        let cause = json!({"reason": "FieldValueInvalid", "message": message, "field": "patch"});
        failure.details.insert("causes".into(), json!([cause]));
    }
    failure
}

/// Returns the `Status` object for a successful deletion.
#[must_use]
pub fn delete_success(key: &Key, uid: &str) -> Value {
    let mut details = json!({"name": key.name, "kind": key.kind.plural(), "uid": uid});
    if !key.kind.group().is_empty() {
        details["group"] = key.kind.group().into();
    }
    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": details})
}

/// Returns the HTTP status code for a Kubernetes reason (`StatusReason` in apimachinery's meta/v1).
fn code_for_reason(reason: &str) -> u16 {
    match reason {
        "BadRequest" => 400,
        "Unauthorized" => 401,
        "Forbidden" => 403,
        "NotFound" => 404,
        "AlreadyExists" | "Conflict" => 409,
        "Expired" => 410,
        "Invalid" => 422,
        "TooManyRequests" => 429,
        "ServiceUnavailable" => 503,
        "Timeout" => 504,
        "StorageFull" => 507,
        _ => 500,
    }
}

impl From<NotAcceptable> for Failure {
    fn from(error: NotAcceptable) -> Self {
        Self::not_acceptable(error.to_string())
    }
}

/// Converts a gRPC error. Its [`Problem`] details, if present, already carry the Kubernetes reason.
impl From<tonic::Status> for Failure {
    fn from(status: tonic::Status) -> Self {
        let problem = Problem::decode(status.details()).unwrap_or_default();
        if problem.reason.is_empty() {
            let reason = match status.code() {
                tonic::Code::Unavailable => "ServiceUnavailable",
                tonic::Code::InvalidArgument => "BadRequest",
                _ => "InternalError",
            };
            return Self::new(code_for_reason(reason), reason, status.message());
        }
        let mut failure = Self::new(code_for_reason(&problem.reason), &problem.reason, problem.message);
        if let Some(key) = problem.key.as_ref().map(Key::from_wire).filter(|key| key.kind != Kind::Unspecified) {
            failure.details.insert("name".into(), key.name.clone().into());
            let kind = if problem.reason == "Invalid" { key.kind.title() } else { key.kind.plural() };
            if !key.kind.group().is_empty() {
                failure.details.insert("group".into(), key.kind.group().into());
            }
            failure.details.insert("kind".into(), kind.into());
        }
        if !problem.causes.is_empty() {
            failure.details.insert("causes".into(), problem.causes.iter().map(status_cause).collect());
        }
        match failure.code {
            // Clients retry automatically when given a delay, and a write that may have been executed must not be
            // repeated.
            _ if problem.unknown_outcome => failure,
            503 | 504 | 429 => failure.retry_after(1),
            _ => failure,
        }
    }
}

fn status_cause(problem: &FieldProblem) -> Value {
    let mut cause = json!({"reason": problem.reason, "message": problem.message});
    if !problem.field.is_empty() {
        cause["field"] = problem.field.clone().into();
    }
    cause
}

/// Creates a 404 failure for a missing object.
#[must_use]
pub fn not_found(resource: &kinds::Kind, name: &str) -> Failure {
    let (group, plural) = (resource.group, resource.plural);
    let message = format!("{} {name:?} not found", qualified_name(group, plural));
    with_object_details(group, plural, name, Failure::new(404, "NotFound", message))
}

/// Describes a denied action in the wording of apiserver's `forbiddenMessage`. `location` is the API group and
/// namespace.
#[must_use]
pub fn forbidden_message(identity: &Identity, verb: &str, resource: &str, location: (&str, &str)) -> String {
    let (group, namespace) = location;
    let scope =
        if namespace.is_empty() { "at the cluster scope".into() } else { format!("in the namespace {namespace:?}") };
    format!("User {:?} cannot {verb} resource {resource:?} in API group {group:?} {scope}", identity.username())
}

/// Creates a 403 failure. `resource` is the API group and plural; `name` is empty for a collection.
#[must_use]
pub fn forbidden(resource: (&str, &str), name: &str, reason: &str) -> Failure {
    let (group, plural) = resource;
    let quoted_name = if name.is_empty() { String::new() } else { format!(" {name:?}") };
    let message = format!("{}{quoted_name} is forbidden: {reason}", qualified_name(group, plural));
    with_object_details(group, plural, name, Failure::new(403, "Forbidden", message))
}

/// Returns a resource's group-qualified name, such as `endpointslices.discovery.k8s.io`.
fn qualified_name(group: &str, plural: &str) -> String {
    if group.is_empty() { plural.to_owned() } else { format!("{plural}.{group}") }
}

/// Adds the affected object's name, group and resource to the details of `failure`.
fn with_object_details(group: &str, plural: &str, name: &str, mut failure: Failure) -> Failure {
    for (field, value) in [("name", name), ("group", group), ("kind", plural)] {
        if !value.is_empty() {
            failure.details.insert(field.into(), value.into());
        }
    }
    failure
}

/// Creates a 409 failure for an update that is meant for another object of the same name. `actual` is empty if there is
/// none.
pub(super) fn uid_conflict(resource: &kinds::Kind, name: &str, expected: &str, actual: &str) -> Failure {
    let (group, plural) = (resource.group, resource.plural);
    let message = format!(
        "Operation cannot be fulfilled on {} {name:?}: Precondition failed: UID in precondition: {expected}, \
         UID in object meta: {actual}",
        qualified_name(group, plural)
    );
    with_object_details(group, plural, name, Failure::new(409, "Conflict", message))
}

/// Creates a 409 failure for a name that is already in use.
#[must_use]
pub fn already_exists(resource: &kinds::Kind, name: &str) -> Failure {
    let message = format!("{} {name:?} already exists", qualified_name(resource.group, resource.plural));
    with_object_details(resource.group, resource.plural, name, Failure::new(409, "AlreadyExists", message))
}

/// Returns the 429 failure for a caller who is at one of its limits.
pub(super) fn too_many_requests() -> Failure {
    Failure::new(429, "TooManyRequests", "too many requests, please try again later").retry_after(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::status;

    #[test]
    fn converts_grpc_errors_to_kubernetes_status() {
        let key = Key::new(Kind::Service, "default", "web");
        let failure = Failure::from(status::not_found(&key, 7));
        assert_eq!(
            failure.status(),
            json!({
                "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
                "message": "services \"web\" not found", "reason": "NotFound",
                "details": {"name": "web", "kind": "services"}, "code": 404,
            })
        );
        let failure = Failure::from(status::invalid(&key, &[Invalid::required("spec.ports", "")]));
        assert_eq!(
            failure.status()["details"],
            json!({
                "name": "web", "kind": "Service",
                "causes": [{"reason": "FieldValueRequired", "message": "Required value", "field": "spec.ports"}],
            })
        );
        assert_eq!(failure.code, 422);
        assert_eq!(Failure::from(status::compacted(3, 9)).code, 410);
        let too_new = Failure::from(status::future_revision(9, 3));
        assert_eq!((too_new.code, &too_new.details["retryAfterSeconds"]), (504, &json!(1)));
        let cause = json!({"reason": "ResourceVersionTooLarge", "message": "Too large resource version"});
        assert_eq!(too_new.details["causes"], json!([cause]));
    }

    #[test]
    fn omits_retry_after_for_unknown_outcome() {
        use crate::raft::ProposeError;
        let unknown = Failure::from(status::proposal_failed(&ProposeError::Unknown("cut off".into())));
        assert_eq!((unknown.code, unknown.details.get("retryAfterSeconds")), (504, None));
        let not_proposed = Failure::from(status::proposal_failed(&ProposeError::NotProposed("no leader".into())));
        assert_eq!((not_proposed.code, &not_proposed.details["retryAfterSeconds"]), (503, &json!(1)));
    }

    #[test]
    fn derives_reason_from_grpc_code_without_details() {
        let failure = Failure::from(tonic::Status::unavailable("stopping"));
        assert_eq!((failure.code, failure.reason.as_str()), (503, "ServiceUnavailable"));
        assert_eq!(Failure::from(tonic::Status::internal("x")).code, 500);
    }
}
