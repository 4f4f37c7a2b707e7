//! Server-side apply: tracks which manager owns each field of an object and merges applied configurations.
//!
//! These are pure functions over `serde_json::Value`, with a `SchemaCursor` as the schema. They follow Kubernetes'
//! structured-merge-diff and apimachinery's `managedfields`. Each kind is assumed to have one version, so nothing is
//! converted.
//!
//! Values are checked against [`MAX_DEPTH`] before any recursive traversal. List items are indexed in ordered maps, so
//! the work per manager is O(n log n) in the size of the object.

mod apply;
mod conflicts;
mod managers;
mod merge;
mod set;
mod shape;
mod stored;

pub use apply::{ApplyError, WriteContext, apply, last_applied, update, update_managers};
pub use conflicts::{Conflict, Conflicts};
pub use managers::{
    MAX_MANAGER_NAME_BYTES, MAX_UPDATE_ENTRIES, ManagedFields, ManagedFieldsEntry, Operation, resolve_manager_name,
    validate_manager_name,
};
pub use set::{FieldPath, FieldSet, Number, PathElement, Scalar};
pub use shape::owned_fields;

use serde_json::Value;

/// Maximum nesting depth of an object, a configuration or a `fieldsV1`. It is below `serde_json`'s own limit of 128.
pub const MAX_DEPTH: usize = 100;

/// Returns `true` if `value` is nested at most [`MAX_DEPTH`] levels deep.
fn is_within_max_depth(value: &Value) -> bool {
    fn fits_depth(value: &Value, remaining: usize) -> bool {
        match value {
            Value::Array(items) => remaining > 0 && items.iter().all(|item| fits_depth(item, remaining - 1)),
            Value::Object(fields) => remaining > 0 && fields.values().all(|field| fits_depth(field, remaining - 1)),
            _ => true,
        }
    }
    fits_depth(value, MAX_DEPTH)
}

#[cfg(test)]
mod tests;
