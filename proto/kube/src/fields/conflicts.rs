//! Apply conflicts: fields that a configuration would change but that other managers own.
//!
//! The messages match apimachinery `managedfields/internal/conflict.go`, because clients depend on them.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::ControlFlow;

use serde_json::{Value, json};

use super::managers::{ManagedFieldsEntry, Operation};
use super::set::{FieldPath, FieldSet};

/// The size at which a list of conflicts ends. Each one repeats the path to its field, which can be long.
const MAX_REPORTED_BYTES: usize = 256 * 1024;

/// A field that another manager owns and the configuration would change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The name of the manager that owns the field.
    pub manager: String,
    /// The operation through which the owner acquired the field.
    pub operation: Operation,
    /// The API version that the owner used.
    pub api_version: String,
    /// The time of the owner's last write. Kubernetes does not include it in the message.
    pub time: Option<String>,
    /// The subresource that the owner wrote to, or empty for the main resource.
    pub subresource: String,
    /// The path of the conflicting field.
    pub path: FieldPath,
}

impl Conflict {
    fn describe_owner(&self) -> String {
        let mut text = format!("{:?}", self.manager);
        if !self.subresource.is_empty() {
            text.push_str(&format!(" with subresource {:?}", self.subresource));
        }
        if self.operation == Operation::Update {
            text.push_str(&format!(" using {}", self.api_version));
        }
        text
    }
}

/// The conflicts of one apply request; never empty. Displays as the message of the 409 response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflicts(pub Vec<Conflict>);

impl Conflicts {
    /// Returns the conflicts in the form of a `Status` object's `details.causes`.
    #[must_use]
    pub fn causes(&self) -> Value {
        let cause = |conflict: &Conflict| {
            let (message, field) = (format!("conflict with {}", conflict.describe_owner()), conflict.path.to_string());
            json!({ "reason": "FieldManagerConflict", "message": message, "field": field })
        };
        Value::Array(self.0.iter().map(cause).collect())
    }

    /// Returns one conflict for each field in `written` that one of `owners` owns, up to [`MAX_REPORTED_BYTES`].
    pub(super) fn find(owners: &[&ManagedFieldsEntry], written: &FieldSet) -> Vec<Conflict> {
        let (mut conflicts, mut bytes) = (Vec::new(), 0);
        for entry in owners {
            let flow = entry.fields.intersection(written).visit_paths(&mut Vec::new(), &mut |path| {
                let conflict = Conflict {
                    manager: entry.manager.clone(),
                    operation: entry.operation,
                    api_version: entry.api_version.clone(),
                    time: entry.time.clone(),
                    subresource: entry.subresource.clone(),
                    path,
                };
                bytes += conflict.path.to_string().len() + entry.api_version.len() + entry.subresource.len();
                conflicts.push(conflict);
                if bytes < MAX_REPORTED_BYTES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            if flow.is_break() {
                break;
            }
        }
        conflicts
    }
}

impl fmt::Display for Conflicts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let [conflict] = self.0.as_slice() {
            return write!(
                f,
                "Apply failed with 1 conflict: conflict with {}: {}",
                conflict.describe_owner(),
                conflict.path
            );
        }
        let mut owners: BTreeMap<_, Vec<&Conflict>> = BTreeMap::new();
        for conflict in &self.0 {
            let version = if conflict.operation == Operation::Update { conflict.api_version.as_str() } else { "" };
            owners
                .entry((&conflict.manager, conflict.operation, version, &conflict.subresource))
                .or_default()
                .push(conflict);
        }
        let mut lines = Vec::new();
        for (_, conflicts) in owners {
            lines.extend(conflicts.first().map(|conflict| format!("conflicts with {}:", conflict.describe_owner())));
            lines.extend(conflicts.iter().map(|conflict| format!("- {}", conflict.path)));
        }
        write!(f, "Apply failed with {} conflicts: {}", self.0.len(), lines.join("\n"))
    }
}

impl std::error::Error for Conflicts {}
