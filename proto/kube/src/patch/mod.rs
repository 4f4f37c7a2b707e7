//! Applies patches to Kubernetes objects: JSON patch (RFC 6902), merge patch (RFC 7396) and strategic merge patch.
//!
//! Invariants:
//! - Patches are applied to a copy, so a rejected patch has no effect.
//! - The result is always a JSON object.
//! - An object or patch nested deeper than [`MAX_DEPTH`] is rejected, as is a JSON patch that would produce one. This
//!   bounds all recursion.

mod client_side_apply;
mod duplicate_keys;
pub(super) mod go_format;
mod json;
mod key;
mod list;
mod merge;
mod strategic;
#[cfg(test)]
mod tests;

use super::schema_cursor::{ListType, SchemaCursor};
use serde_json::{Map, Value};
use std::fmt;

/// Maximum nesting depth of the live object, the patch and the result.
///
/// It is below `serde_json`'s limit of 128. The deepest Kubernetes kind needs fewer than 30 levels.
pub const MAX_DEPTH: usize = 100;

/// Maximum number of operations in a JSON patch (`maxJSONPatchOperations` in Kubernetes' endpoints/handlers/patch.go).
pub const MAX_OPERATIONS: usize = 10_000;

/// Maximum bytes of JSON that the `copy` operations of one JSON patch may add (Kubernetes' `JSONPatchMaxCopyBytes`).
pub const MAX_COPIED_BYTES: u64 = 3 << 20;

/// Maximum number of list items, fields and values that one JSON patch may visit or shift.
pub const MAX_STEPS: u64 = 16 << 20;

/// Kubernetes' generic 422 message (`NewGenericServerResponse` in api/errors), which omits the cause.
const GENERIC_REJECTION_MESSAGE: &str = "the server rejected our request due to an error in our request";

/// The format of a patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchType {
    /// RFC 6902: a list of operations.
    Json,
    /// RFC 7396: the changed fields; lists are replaced.
    Merge,
    /// Strategic merge patch: the changed fields; lists merge according to the schema.
    Strategic,
}

impl PatchType {
    /// Returns the patch type for a `Content-Type` header, ignoring parameters and case (RFC 9110, 8.3.1).
    #[must_use]
    pub fn from_content_type(value: &str) -> Option<Self> {
        let name = value.split(';').next().unwrap_or_default().trim();
        let known = [
            ("application/json-patch+json", Self::Json),
            ("application/merge-patch+json", Self::Merge),
            ("application/strategic-merge-patch+json", Self::Strategic),
        ];
        known.into_iter().find(|(known, _)| name.eq_ignore_ascii_case(known)).map(|(_, patch_type)| patch_type)
    }
}

/// An error returned by [`apply`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PatchError {
    /// The HTTP status: 400 (malformed patch), 413 (too many operations) or 422 (cannot be applied to the object).
    pub code: u16,
    /// The message of the `Status`.
    pub message: String,
    /// The specific cause, if `message` is Kubernetes' generic 422 text.
    pub cause: Option<String>,
}

impl PatchError {
    fn malformed(message: impl Into<String>) -> Self {
        Self { code: 400, message: message.into(), cause: None }
    }

    fn too_large(message: &str) -> Self {
        Self { code: 413, message: format!("Request entity is too large: {message}"), cause: None }
    }

    /// Creates a 422 error for a patch that cannot be applied to the object.
    pub fn unprocessable(message: impl Into<String>) -> Self {
        Self { code: 422, message: message.into(), cause: None }
    }

    /// Creates a 422 error with Kubernetes' generic message and a specific cause.
    fn generic_rejection(cause: impl Into<String>) -> Self {
        Self { code: 422, message: GENERIC_REJECTION_MESSAGE.to_owned(), cause: Some(cause.into()) }
    }
}

impl fmt::Display for PatchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.cause {
            Some(cause) => write!(f, "{}: {cause}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

impl std::error::Error for PatchError {}

/// Returns a copy of `live` with the patch applied.
///
/// `cursor` is the object's schema. Only strategic merge patches use it; without it they replace all lists.
///
/// # Errors
/// Returns a [`PatchError`] if the patch is malformed, cannot be applied to the object or exceeds a limit.
pub fn apply(
    patch_type: PatchType,
    live: &Value,
    patch: &Value,
    cursor: Option<SchemaCursor<'_>>,
) -> Result<Value, PatchError> {
    if exceeds_depth(patch, MAX_DEPTH) {
        return Err(PatchError::malformed(format!("the patch nests more than {MAX_DEPTH} levels deep")));
    }
    if exceeds_depth(live, MAX_DEPTH) {
        return Err(PatchError::generic_rejection(format!("the object nests more than {MAX_DEPTH} levels deep")));
    }
    let patched = match (patch_type, patch) {
        (PatchType::Json, Value::Array(operations)) => json::apply(live, operations)?,
        (PatchType::Merge, Value::Object(_)) => merge::apply(live, patch),
        (PatchType::Strategic, Value::Object(fields)) => strategic::apply(live, fields, cursor)?,
        _ => return Err(root_type_error(patch_type, patch)),
    };
    match patched {
        Value::Object(_) => Ok(patched),
        other => Err(PatchError::generic_rejection(format!(
            "the patch makes the object a JSON {}; it must remain an object",
            go_format::json_type_name(&other)
        ))),
    }
}

/// Returns the error for a patch with the wrong top-level JSON type, worded like Go's decoder to match Kubernetes.
fn root_type_error(patch_type: PatchType, patch: &Value) -> PatchError {
    let actual_type = go_format::json_type_name(patch);
    PatchError::malformed(match patch_type {
        PatchType::Json => {
            format!(
                "error decoding patch: json: cannot unmarshal {actual_type} into Go value of type []handlers.jsonPatchOp"
            )
        }
        PatchType::Merge => {
            format!(
                "error decoding patch: json: cannot unmarshal {actual_type} into Go value of type map[string]interface {{}}"
            )
        }
        PatchType::Strategic => {
            format!("json: cannot unmarshal {actual_type} into Go value of type map[string]interface {{}}")
        }
    })
}

/// Returns `true` if `value` is nested more than `depth` levels deep. Never recurses beyond that depth.
fn exceeds_depth(value: &Value, depth: usize) -> bool {
    let deeper = |inner: &Value| depth.checked_sub(1).is_none_or(|remaining| exceeds_depth(inner, remaining));
    match value {
        Value::Array(items) => depth == 0 || items.iter().any(deeper),
        Value::Object(fields) => depth == 0 || fields.values().any(deeper),
        _ => false,
    }
}

/// Clones the fields of an object. Returns an empty map for any other value.
fn clone_fields(value: &Value) -> Map<String, Value> {
    value.as_object().cloned().unwrap_or_default()
}
