//! Checks how a request names its objects.

use crate::api::status;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{Kind, ObjectKey};
use tonic::Status;

/// Converts a wire key, checking that it identifies exactly one object.
pub(in crate::api) fn require_key(key: Option<&ObjectKey>) -> Result<Key, Status> {
    let key = key.map(Key::from_wire).ok_or_else(|| status::bad_request("an object key is required"))?;
    if key.kind == Kind::Unspecified || key.name.is_empty() {
        return Err(status::bad_request("the object key must have a kind and a name"));
    }
    if key.kind.is_namespaced() && key.namespace.is_empty() {
        return Err(status::bad_request(format!("a namespace is required for an object of kind {}", key.kind.title())));
    }
    Ok(key)
}

/// Returns the namespace of a list or watch. It is empty for cluster-scoped kinds, whatever was requested.
pub(in crate::api) fn effective_namespace(kind: Kind, namespace: &str) -> &str {
    if kind.is_namespaced() { namespace } else { "" }
}
