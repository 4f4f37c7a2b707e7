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

pub use apply::{By, Refused, apply, last_applied, update};
pub use conflicts::{Conflict, Conflicts};
pub use managers::{Entry, MANAGER_MAX, Managers, Operation, UPDATES_MAX, check_manager, manager_of};
pub use set::{Number, Path, Scalar, Set, Step};
pub use shape::owned;

use serde_json::Value;

/// Maximum nesting depth of an object, a configuration or a `fieldsV1`. It is below `serde_json`'s own limit of 128.
pub const MAX_DEPTH: usize = 100;

/// Returns `true` if `value` is nested at most [`MAX_DEPTH`] levels deep.
fn is_shallow(value: &Value) -> bool {
    fn within(value: &Value, left: usize) -> bool {
        match value {
            Value::Array(items) => left > 0 && items.iter().all(|item| within(item, left - 1)),
            Value::Object(fields) => left > 0 && fields.values().all(|field| within(field, left - 1)),
            _ => true,
        }
    }
    within(value, MAX_DEPTH)
}

#[cfg(test)]
mod tests;
